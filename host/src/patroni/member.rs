//! Checks whether a member's configuration file (`patroni.yml`) fits the new node that its Patroni will
//! take over, before anything is changed. A missing setting is fine if Patroni's own default fits.

use std::net::IpAddr;
use std::path::Path;

use pgleap_common::patroni::{Address, Config};
use pgleap_proto::agent::Complaint;
use pgleap_proto::node::{Node, Patroni};

use super::validator::{Validator, port};
use crate::pg::hba::{self, AllowedClients, Answers, OwnPatroni, Refused};

/// Patroni's default superuser (its `validator.py`).
const SUPERUSER: &str = "postgres";
/// PostgreSQL's default socket directories: its own, and those of Debian and others.
const USUAL_SOCKETS: [&str; 3] = ["/var/run/postgresql", "/run/postgresql", "/tmp"];

/// Everything that is wrong with the file, in the file's order. If the list is empty, Patroni may take the
/// node over.
pub fn validate(file: &Config, path: &str, node: &Node, patroni: &Patroni) -> Vec<Complaint> {
    let mut validator = Validator::new(path);
    if file.scope != patroni.scope {
        validator.differs("scope", &file.scope, &patroni.scope);
    }
    validator.rest(file, patroni);
    validator.first(file);
    validator.places(file, node);
    validator.sessions(file, node);
    if file.has_hba {
        validator.rules(file, node);
    }
    validator.finish()
}

impl Validator<'_> {
    fn differs(&mut self, key: &str, found: &str, wanted: &str) {
        let what = if found.is_empty() {
            format!("{key} is missing")
        } else {
            format!("{key} is {found}, which does not match the fleet file")
        };
        self.report(what, format!("Set {key} to {wanted}, or correct the fleet file."));
    }

    fn rest(&mut self, file: &Config, patroni: &Patroni) {
        // The rules of the fleet file have checked this address.
        let Ok(wanted) = patroni.rest.parse::<Address>() else { return };
        let Some(found) = &file.rest else {
            return self.report(
                "restapi.connect_address is missing".to_owned(),
                format!("Set restapi.connect_address to {}.", wanted.host_port()),
            );
        };
        // A name and an address cannot be compared. After Patroni has started, the agent asks which cluster
        // answers there.
        let address = |host: &str| host.parse::<IpAddr>().ok().filter(|address| !address.is_unspecified());
        let elsewhere = match (address(&found.host), address(&wanted.host)) {
            (Some(found), Some(wanted)) => found != wanted,
            _ => false,
        };
        if elsewhere || found.port != wanted.port || found.tls != wanted.tls {
            self.report(
                format!("restapi is at {found}, but rest in the fleet file is {wanted}"),
                "Make restapi.connect_address match, and use https if and only if restapi.certfile is set.",
            );
        }
    }

    /// Checks `bootstrap.dcs`. The first leader makes the dynamic configuration from it, and no later change
    /// could undo some of its settings.
    fn first(&mut self, file: &Config) {
        if file.first.standby_cluster {
            self.report(
                "bootstrap.dcs.standby_cluster would make it a standby of another cluster".to_owned(),
                "Remove standby_cluster: the new cluster receives changes by logical replication.",
            );
        }
    }

    /// Checks the rules for clients. Patroni writes the client authentication file from them, and pgleap
    /// makes its fence from them.
    fn rules(&mut self, file: &Config, node: &Node) {
        let superuser = vec![node.superuser.clone()];
        let over_tcp = if file.use_unix_socket { Vec::new() } else { superuser.clone() };
        let addresses = ["127.0.0.1", "::1", node.address.as_str()]
            .into_iter()
            .filter_map(|address| address.parse().ok());
        let patroni = OwnPatroni { users: superuser, over_tcp, addresses: addresses.collect() };
        let kept = AllowedClients {
            superuser: node.superuser.clone(),
            patroni,
            major: node.major,
            ..AllowedClients::default()
        };
        match hba::narrowed(&file.hba.join("\n"), &kept, &Answers::new()) {
            // Only the server knows groups, and included files may come with the data. Both are asked later.
            Ok(_) | Err(Refused::Unknown { .. } | Refused::OtherFile { .. }) => {}
            Err(refused) => {
                self.report(format!("postgresql.pg_hba: {refused}"), "Correct postgresql.pg_hba.")
            }
        }
    }

    fn places(&mut self, file: &Config, node: &Node) {
        if !same(&file.data_dir, &node.data_dir) {
            self.differs("postgresql.data_dir", &file.data_dir, &node.data_dir);
        }
        let config_dir = match Path::new(&node.config_file).parent() {
            Some(parent) if !node.config_file.is_empty() => parent.to_string_lossy().into_owned(),
            _ => node.data_dir.clone(),
        };
        let found = if file.config_dir.is_empty() { &file.data_dir } else { &file.config_dir };
        if !same(found, &config_dir) && (!file.config_dir.is_empty() || !same(&config_dir, &node.data_dir)) {
            self.differs("postgresql.config_dir", &file.config_dir, &config_dir);
        }
        if !same(&file.bin_dir, &node.bin_dir) {
            self.differs("postgresql.bin_dir", &file.bin_dir, &node.bin_dir);
        }
        for (key, found) in [("listen", &file.listen), ("connect_address", &file.connect_address)] {
            if port(found) != Some(node.port) {
                self.differs(&format!("the port of postgresql.{key}"), found, &node.port.to_string());
            }
        }
    }

    /// Checks that the agent can reach the server as Patroni runs it.
    fn sessions(&mut self, file: &Config, node: &Node) {
        let superuser = if file.superuser.is_empty() { SUPERUSER } else { &file.superuser };
        if superuser != node.superuser {
            self.differs("postgresql.authentication.superuser.username", superuser, &node.superuser);
        }
        let set = [&file.parameters, &file.first.parameters]
            .into_iter()
            .find_map(|parameters| parameters.get("unix_socket_directories"))
            .map(String::as_str)
            .unwrap_or_default();
        let is_usual = set.is_empty() && USUAL_SOCKETS.iter().any(|usual| same(usual, &node.socket_dir));
        if !is_usual && !set.split(',').any(|one| same(one.trim(), &node.socket_dir)) {
            self.differs("postgresql.parameters.unix_socket_directories", set, &node.socket_dir);
        }
    }
}

fn same(a: &str, b: &str) -> bool {
    // Compares components, so that a slash at the end does not matter.
    Path::new(a) == Path::new(b)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::patroni::validator::testing::{self, assert_each_edit_is_reported};

    const PATH: &str = "/etc/patroni.yml";
    const FILE: &str = "
scope: ledger18
name: n1
restapi:
  listen: 0.0.0.0:8008
  connect_address: 10.0.0.3:8008
bootstrap:
  dcs:
    ttl: 30
    postgresql:
      parameters: {wal_level: logical, max_connections: 300, hot_standby: on}
postgresql:
  listen: '*:5433'
  connect_address: 10.0.0.3:5433
  data_dir: /srv/18/ledger/
  bin_dir: /usr/lib/postgresql/18/bin
  use_unix_socket: true
  authentication:
    superuser: {username: admin}
  parameters:
    unix_socket_directories: '/tmp, /run/ledger'
";

    fn node() -> Node {
        Node { bin_dir: "/usr/lib/postgresql/18/bin/".into(), ..testing::node(18) }
    }

    fn validated(file: &str, node: &Node) -> Vec<Complaint> {
        let patroni = Patroni { scope: "ledger18".into(), rest: "http://10.0.0.3:8008".into() };
        validate(&Config::parse(file, "patroni.yml").unwrap(), PATH, node, &patroni)
    }

    #[test]
    fn valid_files_are_accepted() {
        assert_eq!(validated(FILE, &node()), Vec::new());
        // Missing settings have the defaults of Patroni and PostgreSQL.
        let file = FILE.replace("superuser: {username: admin}", "replication: {username: r}");
        let file =
            file.replace("    unix_socket_directories: '/tmp, /run/ledger'\n", "    wal_keep_size: 1GB\n");
        let usual = Node { superuser: "postgres".into(), socket_dir: "/var/run/postgresql".into(), ..node() };
        assert_eq!(validated(&file, &usual), Vec::new());
        // Patroni may connect over TCP, which is its default.
        assert_eq!(validated(&FILE.replace("  use_unix_socket: true\n", ""), &node()), Vec::new());
        // With rules for clients, in the member's own file and in the dynamic configuration.
        let rules = "pg_hba: [local all all peer, host all all all md5]\n";
        let file = FILE.replace("  parameters:\n", &format!("  {rules}  parameters:\n"));
        let file = file.replace("      parameters", &format!("      {rules}      parameters"));
        assert_eq!(validated(&file.replace("  use_unix_socket: true\n", ""), &node()), Vec::new());
        // A name does not show which host it belongs to.
        assert_eq!(
            validated(&FILE.replace("connect_address: 10.0.0.3:8008", "connect_address: db3:8008"), &node()),
            Vec::new()
        );
    }

    #[test]
    fn each_problem_is_reported_with_its_key_and_hint() {
        let wrong = [
            ("scope: ledger18", "scope: ledger", "scope is ledger,", "ledger18"),
            (
                "  connect_address: 10.0.0.3:8008",
                "  connect_address: 10.0.0.4:8008",
                "restapi is at http://10.0.0.4:8008",
                "restapi.connect_address",
            ),
            (
                "  connect_address: 10.0.0.3:8008",
                "  connect_address: 10.0.0.3:8009",
                "restapi is at",
                "restapi.connect_address",
            ),
            (
                "  connect_address: 10.0.0.3:8008",
                "  certfile: /c\n  connect_address: 10.0.0.3:8008",
                "restapi is at https",
                "restapi.certfile",
            ),
            (
                "  listen: 0.0.0.0:8008\n  connect_address: 10.0.0.3:8008",
                "  keyfile: x",
                "restapi.connect_address is missing",
                "10.0.0.3:8008",
            ),
            ("    ttl: 30", "    standby_cluster: {host: a}", "standby_cluster", "standby_cluster"),
            (
                "  parameters:\n",
                "  pg_hba: [host all all all md5]\n  parameters:\n",
                "admin",
                "postgresql.pg_hba",
            ),
            (
                "data_dir: /srv/18/ledger/",
                "data_dir: /srv/15/ledger",
                "postgresql.data_dir is /srv/15",
                "/srv/18/ledger",
            ),
            (
                "  data_dir",
                "  config_dir: /etc/x\n  data_dir",
                "postgresql.config_dir is /etc/x",
                "/srv/18/ledger",
            ),
            ("  bin_dir: /usr/lib/postgresql/18/bin\n", "", "postgresql.bin_dir is missing", "18/bin"),
            ("18/bin", "15/bin", "postgresql.bin_dir is", "18/bin"),
            ("listen: '*:5433'", "listen: '*:5432'", "the port of postgresql.listen", "5433"),
            (
                "connect_address: 10.0.0.3:5433",
                "connect_address: 10.0.0.3:5432",
                "the port of postgresql.connect_address",
                "5433",
            ),
            ("{username: admin}", "{username: root}", "superuser.username is root", "admin"),
            ("/tmp, /run/ledger", "/tmp", "unix_socket_directories is /tmp", "/run/ledger"),
        ];
        assert_each_edit_is_reported(PATH, FILE, |file| validated(file, &node()), &wrong);
    }

    #[test]
    fn a_configuration_outside_the_data_directory_is_patronis_too() {
        let outside = Node { config_file: "/etc/postgresql/18/ledger/postgresql.conf".into(), ..node() };
        assert!(validated(FILE, &outside)[0].cure.contains("/etc/postgresql/18/ledger"));
        let file = FILE.replace("  data_dir", "  config_dir: /etc/postgresql/18/ledger\n  data_dir");
        assert_eq!(validated(&file, &outside), Vec::new());
    }
}
