//! Decides which of HAProxy's services, exporters and scheduled backups follow the cluster that accepts writes, and
//! describes them to the agent, to systemd and in the plan.

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs};

use pgleap_common::patroni::Address;
use pgleap_core::fleet::ClusterSpec;
use pgleap_host::balancer::Route;
use pgleap_proto::fleet::Finding;
use pgleap_proto::node::Node;
use pgleap_system::addresses::own_addresses;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::installation::{self, Backend, Haproxy, Listener, Server, Serves};

use super::clients::Pooler;
use super::findings::{Change, Kind, Topic};
use super::member::Member;
use super::schedules::{self, Schedule};
use super::{UNITS, exporters, haproxy, word};

const RELAY: &str = "/run/pgleap-haproxy.sock";

/// Roles that can monitor, and can write to no table beyond those that `pg_monitor` itself was granted.
const IS_HARMLESS: &str = "SELECT NOT rolsuper AND NOT rolcreaterole AND pg_has_role(r.oid, 'pg_read_all_stats', 'MEMBER') \
      AND NOT EXISTS (SELECT FROM pg_roles a, pg_class c WHERE pg_has_role(r.oid, a.oid, 'MEMBER') \
        AND c.relkind IN ('r', 'p', 'v') AND c.relpersistence <> 't' \
        AND (has_any_column_privilege(a.oid, c.oid, 'INSERT, UPDATE') OR has_table_privilege(a.oid, c.oid, 'DELETE, TRUNCATE')) \
        AND NOT has_table_privilege('pg_monitor', c.oid, 'DELETE, INSERT, UPDATE')) \
    FROM pg_roles r WHERE rolname = $1";

/// What only root can find out.
#[derive(Debug)]
pub(super) struct Surroundings {
    pub haproxy: haproxy::Found,
    exporters: Vec<exporters::Found>,
    pub schedules: BTreeSet<Schedule>,
}

impl Surroundings {
    pub async fn find() -> Result<Surroundings> {
        Ok(Surroundings {
            haproxy: haproxy::find().await,
            exporters: exporters::find().await?,
            schedules: schedules::find().await?,
        })
    }
}

/// What the playbook reports and installs.
#[derive(Debug, Default)]
pub(super) struct Effects {
    pub findings: Vec<Finding>,
    pub changes: Vec<Change>,
    /// Root's files, by path.
    pub files: Vec<(String, String)>,
}

impl Effects {
    pub fn unit(&mut self, name: &str, text: String, effect: &str) {
        self.changes.push(Kind::Units.change(name, effect));
        self.files.push((format!("{UNITS}/{name}"), text));
    }
}

fn listener(node: &Node) -> Result<Listener> {
    let (patroni, context) =
        (node.patroni.clone().unwrap_or_default(), || format!("invalid address of node {}", node.name));
    let rest: Address = patroni.rest.parse().with_context(context)?;
    Ok(Listener {
        address: node.address.clone(),
        port: node.port.try_into().with_context(context)?,
        patroni,
        rest_port: rest.port,
    })
}

pub(super) fn members(cluster: &ClusterSpec) -> Result<Vec<installation::Member>> {
    let new = Vec::from_iter(
        cluster.new.nodes.iter().chain(&cluster.new.later).map(|node| cluster.served_node(node)),
    );
    let member = |old: Node| {
        let own = new.iter().find(|node| node.host == old.host);
        let mut spare = listener(own.or(new.first()).unwrap_or(&old))?;
        let old_listener = listener(&old)?;
        if own.is_none() {
            spare.address.clone_from(&old.address);
            spare.patroni.rest = format!(
                "{}:{}",
                old_listener.patroni.rest.rsplit_once(':').unwrap_or_default().0,
                spare.rest_port
            );
        }
        let is_seeded = cluster.new.nodes.iter().any(|node| node.host == old.host);
        Ok(installation::Member { host: old.host, old: old_listener, new: spare, is_seeded })
    };
    cluster.old.nodes.iter().map(|node| member(cluster.old_node(node))).collect()
}

fn addresses(name: &str) -> Vec<IpAddr> {
    (name, 0).to_socket_addrs().into_iter().flatten().map(|at| at.ip()).collect()
}

/// The backends that lead to the cluster. `own` is this host.
pub(super) fn haproxy(
    member: &Member,
    (own, members): (&str, &[installation::Member]),
    poolers: &[Pooler],
    effects: &mut Effects,
) -> Option<Haproxy> {
    let haproxy::Found { services, runtime } = &member.surroundings.haproxy;
    let is_pooler = |port: u32| poolers.iter().any(|pooler| pooler.port() == port);
    let member_of = |route: &Route| {
        let ip = route.address.ip();
        members
            .iter()
            .find(|one| addresses(&one.old.address).contains(&ip) || one.host == own && ip.is_loopback())
    };
    let (mut backends, mut does_all_follow) = (Vec::new(), true);
    for service in services {
        let is_direct = service.targets.contains(&member.node.port);
        let routes = runtime.iter().flat_map(|api| &api.routes).filter(|route| route.backend == service.name);
        let routes = Vec::from_iter(routes.filter_map(|route| Some((route, member_of(route)?))));
        if !is_direct && !service.targets.iter().copied().any(is_pooler)
            || runtime.is_some() && routes.is_empty()
        {
            continue;
        }
        let checks_patroni = |(route, one): &(&Route, &installation::Member)| {
            route.check_port == one.old.rest_port && is_direct == (route.address.port() == one.old.port)
        };
        let follows = !routes.is_empty() && routes.iter().all(checks_patroni);
        let hint = "Give HAProxy, 2.4 or later, a \"stats socket\" with \"level admin\", and have it check Patroni with \"check port\".";
        let name = format!("HAProxy's service {} on port {}", service.name, service.port);
        let effect = match (is_direct, follows) {
            (true, true) => {
                "Follows the cluster that accepts writes. Its clients reconnect once at each switchover or rollback, and at the finish"
            }
            (true, false) => {
                does_all_follow = false;
                let message = format!(
                    "{name} cannot follow: its clients would not reach the primary from a switchover until \"finish\""
                );
                effects.findings.push(Topic::Clients.warning(message, hint));
                "Stays on the old cluster until the finish"
            }
            (false, true) => "Unchanged. Its poolers follow the cluster that accepts writes",
            (false, false) => {
                "Unchanged. Its poolers follow the cluster that accepts writes, but writers need a leader in the old cluster too"
            }
        };
        effects.changes.push(Kind::Clients.change(name, effect));
        let server = |(route, one): (&Route, &installation::Member)| Server {
            name: route.server.clone(),
            address: route.address.ip(),
            host: one.host.clone(),
        };
        let servers = routes.into_iter().map(server).collect();
        backends.extend(follows.then(|| Backend {
            name: service.name.clone(),
            is_direct,
            serves: service.serves,
            servers,
        }));
    }
    let api = runtime.as_ref().filter(|_| !backends.is_empty())?;
    let user = word(&member.service.user).ok()?;
    let description = "[Unit]\nDescription=Lets pgleap's agent move HAProxy's servers between two ports\n";
    effects.unit(
        "pgleap-haproxy.socket",
        format!(
            "{description}[Socket]\nListenStream={RELAY}\nSocketUser={user}\nSocketMode=0600\nRemoveOnStop=yes\n[Install]\nWantedBy=sockets.target\n"
        ),
        "Takes the agent's commands for HAProxy",
    );
    effects.unit(
        "pgleap-haproxy.service",
        format!(
            "{description}StartLimitIntervalSec=0\n[Service]\nExecStart=/usr/bin/pgleap-agent relay --config /etc/pgleap/agent.toml\n\
             StandardInput=socket\nStandardOutput=journal\nCapabilityBoundingSet=CAP_DAC_OVERRIDE\nNoNewPrivileges=yes\n\
             ProtectSystem=strict\nProtectHome=yes\nRestrictAddressFamilies=AF_UNIX\n"
        ),
        "Runs as root, and passes on only the commands that move this cluster's servers between their old and new ports",
    );
    effects.unit(
        "pgleap-haproxy-stand-in.service",
        format!(
            "[Unit]\nDescription=Moves HAProxy's servers while pgleap's agent is down\nStartLimitIntervalSec=0\n[Service]\nUser={user}\n\
             ExecStart=/usr/bin/pgleap-agent follow --config /etc/pgleap/agent.toml\nRestart=always\nRestartSec=1s\n\
             NoNewPrivileges=yes\nProtectSystem=strict\nProtectHome=yes\n[Install]\nWantedBy=multi-user.target\n"
        ),
        "Keeps HAProxy's services at the cluster that accepts writes while the agent is down",
    );
    Some(Haproxy {
        socket: api.socket.clone().into(),
        relay: RELAY.to_owned(),
        uid: api.uid.filter(|_| does_all_follow),
        backends,
    })
}

/// Whether clients of this service reach the new cluster after a switchover.
pub(super) fn moves(backend: &Backend, members: &[installation::Member]) -> bool {
    backend.serves != Serves::Standbys || members.iter().filter(|one| one.is_seeded).count() > 1
}

/// The exporters of this member that can follow, and their roles that a fence can admit.
pub(super) async fn exporters(
    member: &Member,
    effects: &mut Effects,
) -> Result<(Vec<exporters::Found>, Vec<String>)> {
    let (mut following, mut roles) = (Vec::new(), Vec::new());
    for found @ exporters::Found { unit, login, listen, spare } in &member.surroundings.exporters {
        let Some(login) = login else {
            effects.findings.push(Topic::Exporters.warning(
                format!(
                    "{unit} cannot follow a switchover, because its connection string or command is unknown"
                ),
                "Start it directly, with one connection string in DATA_SOURCE_NAME or PG_EXPORTER_URL.",
            ));
            continue;
        };
        let is_own = |ip: &IpAddr| ip.is_loopback() || own_addresses().contains(ip);
        let is_socket = login.host.is_empty() || login.host.starts_with('/');
        if u32::from(login.port) != member.node.port
            || !is_socket && !addresses(&login.host).iter().any(is_own)
        {
            continue;
        }
        if is_harmless(member, &login.role).await? {
            effects
                .changes
                .push(Kind::Roles.change(&login.role, "The fence admits it from the server's own host"));
            roles.push(login.role.clone());
        } else if !is_socket || login.role != member.node.superuser {
            effects.findings.push(Topic::Exporters.warning(
                format!("a fenced primary rejects role {} of {unit}, and a switchover needs consent for its sessions", login.role),
                "Give the exporter a member of pg_monitor that cannot write to tables.",
            ));
        }
        effects.changes.extend([
            Kind::Clients.change(
                format!("{unit} on port {listen}"),
                "Restarts at each switchover or rollback, and watches the cluster that accepts writes",
            ),
            Kind::Units.change(
                format!("{unit}.d/zz-pgleap.conf"),
                "Starts the exporter with the port of that cluster",
            ),
            Kind::Units.change(found.twin(), "A second exporter for the cluster that accepts no writes"),
            Kind::Ports.change(spare, "That exporter; add it to your scrape targets"),
        ]);
        effects.findings.push(Topic::Exporters.note(
            format!(
                "scrape port {spare} for the cluster that accepts no writes, which is the new one at first"
            ),
            "",
        ));
        following.push(found.clone());
    }
    Ok((following, roles))
}

async fn is_harmless(member: &Member, role: &str) -> Result<bool> {
    let context = || format!("could not read the privileges of role {role}");
    let databases =
        member.session.query("SELECT datname::text FROM pg_database WHERE datallowconn", &[]).await;
    for database in databases.with_context(context)? {
        let session = pgleap_postgres::sql::connect(&member.node, database.get(0)).await?;
        if !session
            .query_opt(IS_HARMLESS, &[&role])
            .await
            .with_context(context)?
            .is_some_and(|row| row.get(0))
        {
            return Ok(false);
        }
    }
    Ok(true)
}
