//! Determines how a PgBouncer logs in to its servers. It has a pool for each user seen since it started.

use std::collections::BTreeSet;
use std::path::Path;

use pgleap_common::tls::certificates;
use pgleap_proto::agent::{Login, PoolerLogins};
use pgleap_system::error::Result;

use super::ini::pairs;
use super::repoint::reached;
use super::{Ends, PgBouncerDriver, status};
use crate::pooler::console::column;
use crate::pooler::endpoint::route;

impl PgBouncerDriver {
    pub(super) async fn logins_of_pools(&mut self, ends: &Ends) -> Result<PoolerLogins> {
        let (from, to) = self.places(ends);
        let files = self.files()?;
        let shown = self.databases(&files).await?;
        let console = self.control().await?;
        let settings = status::settings(console).await?;
        let pools = console.run("SHOW POOLS").await?;
        let setting = |name: &str| settings.get(name).map_or("", String::as_str);
        // A file that the agent may not read may have any password.
        let passwords = match setting("auth_file") {
            "" => Some(String::new()),
            path => std::fs::read_to_string(path).ok(),
        };
        let explicit: BTreeSet<String> = files.entries().map(|(entry, _)| entry.name.clone()).collect();
        let moved = files.moved_entries(self.beside(), self.rule(&from, &to));
        let (mut logins, remote_user) = (Vec::new(), self.rule(&from, &to).remote_auth_user);
        // After a failover, a member's pooler may have to reach another host.
        let remote = self.new_nodes().find(|node| node.host != self.config.host && !to.others.is_empty());
        for (name, entry) in &moved {
            let original = files.entries().filter(|(entry, _)| entry.name == *name).last();
            let Some((_, original)) = original.filter(|(_, original)| original != entry) else { continue };
            let [before, after] = [original, entry].map(|value| reached(value).0.unwrap_or_default());
            let [before, after] = ends.routes(&self.config, &before, &after).await;
            // Each route, and whether the remote `auth_user` takes it.
            let mut routes = vec![(after, to.socket_dir.is_none())];
            if let Some(node) = remote {
                routes.push((Some(route(&self.config, node, &node.address, false).await), true));
            }
            // Right before a pause, and after that of a rollback, it logs in on the pooler's own host.
            if !remote_user.is_empty() && remote.is_some() {
                routes.push((before.clone(), true));
            }
            let mut pairs = pairs(entry).unwrap_or_default();
            pairs.retain(|pair| pair.key != "auth_user" || pair.value != remote_user);
            let option =
                |key| pairs.iter().rfind(|pair| pair.key == key).map_or(setting(key), |pair| &pair.value);
            let (auth_user, mut users) = (option("auth_user"), BTreeSet::new());
            for database in
                shown.iter().filter(|it| it.name == *name || name == "*" && !explicit.contains(&it.name))
            {
                let own = pools.iter().filter(|row| column(row, "database") == Some(&database.name));
                users.extend(own.filter_map(|row| Some((column(row, "user")?, database.database.as_str()))));
            }
            // It has no pool before the first client.
            if !auth_user.is_empty() && users.is_empty() && ["", name].contains(&option("auth_dbname")) {
                users.extend(
                    [option("dbname"), name, "postgres"]
                        .into_iter()
                        .find(|it| !["", "*"].contains(it))
                        .map(|it| (auth_user, it)),
                );
            }
            for (user, database) in users {
                for (after, is_remote) in &routes {
                    let there = if *is_remote && !remote_user.is_empty() { remote_user } else { auth_user };
                    let user = if [auth_user, remote_user].contains(&user) { there } else { user };
                    logins.push(Login {
                        user: user.to_owned(),
                        database: database.to_owned(),
                        before: before.clone(),
                        after: after.clone(),
                        is_new: user == remote_user,
                        // The playbook adds the remote user's, except with `--check`.
                        lacks_password: option("password").is_empty()
                            && !(user == remote_user && self.config.installation.preview.is_some())
                            && passwords.as_ref().is_some_and(|text| lacks_password(text, user, there)),
                    });
                }
            }
        }
        let authorities = certificates(Path::new(setting("server_tls_ca_file")));
        Ok(PoolerLogins {
            logins,
            sslmode: setting("server_tls_sslmode").to_owned(),
            authorities: authorities.into_iter().map(|authority| authority.subject).collect(),
            has_certificate: !setting("server_tls_cert_file").is_empty(),
            ..PoolerLogins::default()
        })
    }
}

const SCRAM: &str = "SCRAM-SHA-256$";

/// `auth_user` looks up the secrets of all others. No client proves its own, so a SCRAM secret is of no use for it.
pub(super) fn lacks_password(auth_file: &str, user: &str, auth_user: &str) -> bool {
    let is_usable = |secret: String| !secret.is_empty() && (user != auth_user || !secret.starts_with(SCRAM));
    (auth_user.is_empty() || user == auth_user) && !secret(auth_file, user).is_some_and(is_usable)
}

/// The password of a user, if the file has it in plain text.
pub(super) fn plain_password(auth_file: &str, user: &str) -> Option<String> {
    let is_md5 = |secret: &str| secret.len() == 35 && secret.starts_with("md5");
    secret(auth_file, user).filter(|secret| !secret.starts_with(SCRAM) && !is_md5(secret))
}

/// The second field of a user's last line.
fn secret(auth_file: &str, user: &str) -> Option<String> {
    let name = super::quoted(user);
    let mut behind = auth_file.lines().filter_map(|line| line.trim_start().strip_prefix(&name));
    let field = behind.rfind(|behind| behind.starts_with([' ', '\t']))?.trim_start().strip_prefix('"')?;
    Some(field.replace("\"\"", "\0").split('"').next()?.replace('\0', "\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_password_is_none() {
        let text = "\"app\" \"\"\"x\"\n\"trusted\" \"\"\n;\"gone\" \"x\"\n\"a\"\"b\" \"md5x\"\n";
        let found = ["app", "a\"b", "trusted", "gone", "a", "ap"].map(|user| !lacks_password(text, user, ""));
        assert_eq!(found, [true, true, false, false, false, false]);
    }

    #[test]
    fn only_plain_text_is_a_password() {
        let text =
            format!("\"a\" \"old\"\n\"a\" \"x\"\"y\" ignored\n\"b\" \"md5{:032}\"\n\"c\" \"{SCRAM}1\"", 0);
        assert_eq!(
            ["a", "b", "c", "d"].map(|user| plain_password(&text, user)),
            [Some("x\"y".into()), None, None, None]
        );
    }

    #[test]
    fn auth_user_needs_its_own_password() {
        let files = ["", r#""pool" "SCRAM-SHA-256$4096:x""#, r#""pool" "plain""#];
        assert_eq!(files.map(|text| lacks_password(text, "pool", "pool")), [true, true, false]);
        assert!(!lacks_password("", "app", "pool"));
    }
}
