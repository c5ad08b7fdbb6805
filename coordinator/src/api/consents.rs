//! Blockers of a switchover: changes for clients and for durability that the operator has to accept.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use pgleap_common::synchronous;
use pgleap_proto::agent::{InspectReply, InspectRequest, ServerFacts};
use pgleap_proto::fleet::Blocker;
use pgleap_proto::{Code, Diagnostic};

use super::Api;
use super::blockers::{blocker, first_items};
use crate::driver::waivers::untrusted_code;
use pgleap_core::apply_health::{NO_QUORUM, NO_SYNCHRONOUS_STANDBY};
use pgleap_core::check::{
    APPLY_PRIVILEGES, DIRECT_CLIENTS, Group, Logins, UntrustedCode, direct_clients, replicated,
};
use pgleap_core::plan::{Side, TrafficTopology, by_host};

/// The source archives its WAL, and the target does not.
pub(super) const NO_ARCHIVE: &str = "no-archive";
/// A pooler logs in to the source, and the target would reject it.
pub(super) const POOLER_LOGINS: &str = "pooler-logins";
/// Longest wait for the agent of a pooler's host.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before clients that seem to be direct are checked again: a pooler may have closed a session between
/// two replies.
const RECHECK_DELAY: Duration = Duration::from_millis(500);
/// A blocker asks for clients or roles by name up to this length.
const MAX_NAMES_BYTES: usize = 180;

impl Api {
    /// The clients that would lose access, because no declared pooler redirects them.
    pub(super) async fn direct_clients(
        &self,
        topology: &TrafficTopology,
        to: Side,
        source: &ServerFacts,
        accepted: &[String],
    ) -> Result<Option<Blocker>, Diagnostic> {
        let (poolers, replies) = (topology.poolers.len(), self.pooler_facts(topology).await);
        let mut first = direct_clients(source, replies.iter(), poolers).unwrap_or_default();
        let declared = poolers
            + replies.iter().filter(|reply| reply.proxy.as_ref().is_some_and(|it| it.follows)).count();
        first.retain(|group, _| declared == 0 || !group.is_named(accepted));
        let (from, address) = (to.other(), topology.address(to));
        let consent =
            |found: &BTreeMap<Group, usize>| direct_clients_blocker(found, declared, from, &address);
        // Without a pooler, every client is direct, including those that are not connected at this moment.
        if declared == 0 || first.is_empty() {
            return Ok(consent(&first));
        }
        tokio::time::sleep(RECHECK_DELAY).await;
        let source = self.primary_facts(topology, to.other()).await?;
        let mut again =
            direct_clients(&source, self.pooler_facts(topology).await.iter(), poolers).unwrap_or_default();
        again.retain(|group, _| first.contains_key(group));
        Ok(consent(&again))
    }

    /// The code that the source would run with other owners' privileges.
    pub(super) fn reaching_code(
        &self,
        cluster: &str,
        source: &ServerFacts,
        accepted: &[String],
    ) -> Option<Blocker> {
        let code = Vec::from_iter(replicated(source).flat_map(|database| database.reaching_code.clone()));
        let UntrustedCode { error, functions, accept } =
            untrusted_code(&self.raft, cluster, &code, accepted)?;
        let items = first_items(functions.iter().cloned(), functions.len());
        Some(by_name(blocker(error, Some(APPLY_PRIVILEGES), items), accept))
    }

    /// Facts about every declared pooler whose agent responds. Without any, the members may have an HAProxy that follows.
    async fn pooler_facts(&self, topology: &TrafficTopology) -> Vec<InspectReply> {
        let members =
            topology.nodes.iter().filter(|(side, at)| *side == Side::Old && at.what.patroni.is_some());
        let members = members
            .filter(|_| topology.poolers.is_empty())
            .map(|(_, at)| (&*at.host, &*at.agent, Vec::new()));
        let hosts = Vec::from_iter(by_host(&topology.poolers).chain(members));
        let calls = hosts.into_iter().map(|(host, agent, poolers)| async move {
            let request = InspectRequest { poolers, ..InspectRequest::default() };
            let mut client = self.agents.client(host, agent).await.ok()?;
            let reply = tokio::time::timeout(RPC_TIMEOUT, client.inspect(request)).await.ok()?.ok()?;
            Some(reply.into_inner())
        });
        join_all(calls).await.into_iter().flatten().collect()
    }
}

fn direct_clients_blocker(
    found: &BTreeMap<Group, usize>,
    poolers: usize,
    from: Side,
    address: &str,
) -> Option<Blocker> {
    if found.is_empty() && poolers > 0 {
        return None;
    }
    let message = match poolers {
        0 => "no pooler is declared, so clients will not be redirected",
        _ => "clients bypass the declared poolers and will not be redirected",
    };
    let mut items: Vec<String> = found.iter().map(|(group, count)| format!("{count} of {group}")).collect();
    if items.is_empty() {
        items.push("every client, although none is currently connected".to_owned());
    }
    let error = Diagnostic::new(Code::DirectClients, message)
        .with_detail(format!("The primary of the {from} cluster will reject their connections."))
        .with_hint(format!(
            "Declare their pooler, or a hook with their roles, or point them to \
             {address} yourself."
        ));
    if poolers == 0 {
        return Some(blocker(error, Some(DIRECT_CLIENTS), items));
    }
    let error = error.with_hint(format!(
        "The value {DIRECT_CLIENTS}:ROLE accepts the clients of one role, and \"--accept {DIRECT_CLIENTS}\" all clients."
    ));
    Some(by_name(blocker(error, Some(DIRECT_CLIENTS), items), found.keys().map(Group::accept).collect()))
}

/// Asks for these values instead of the one that accepts all, unless they are too many.
pub(super) fn by_name(all: Blocker, values: BTreeSet<String>) -> Blocker {
    let values = Vec::from_iter(values);
    if values.join(",").len() <= MAX_NAMES_BYTES { Blocker { accept: values, ..all } } else { all }
}

/// The logins of poolers that would fail after the switchover.
pub(super) fn refused_logins(logins: &Logins) -> Option<Blocker> {
    let items = logins.refusals().into_iter().map(|(refusal, poolers)| {
        format!("{}: {}. {}", Vec::from_iter(poolers).join(", "), refusal.why, refusal.hint)
    });
    let items = Some(items.collect::<Vec<_>>()).filter(|items| !items.is_empty())?;
    let error = Diagnostic::new(Code::PoolerLoginsFail, "poolers cannot log in to the other cluster")
        .with_detail("Their clients would get errors.")
        .with_hint("Fix these logins, unless they are not needed.");
    Some(blocker(error, Some(POOLER_LOGINS), items))
}

/// Safeguards that `source` has and `target` lacks, and those of `target` that do not work.
pub(super) fn safeguards(source: &ServerFacts, target: &ServerFacts) -> Vec<Blocker> {
    let standby = lacks_synchronous_standby(source, target).map(|names| {
        let error = Diagnostic::new(Code::TargetLessDurable, "the other cluster has no synchronous standby")
            .with_detail(format!(
                "Commits currently wait for one (synchronous_standby_names = {names}). After the switchover, a \
                 failover could lose committed transactions."
            ))
            .with_hint("Set synchronous_standby_names on the other cluster, or synchronous_mode under Patroni.");
        blocker(error, Some(NO_SYNCHRONOUS_STANDBY), Vec::new())
    });
    let archive = lacks_archive(source, target).then(|| {
        let error = Diagnostic::new(Code::TargetLessDurable, "the other cluster does not archive WAL")
            .with_detail("There would be no point-in-time recovery for data written after the switchover.")
            .with_hint(
                "Set up a separate archive for it (another prefix or stanza), and take a base backup.",
            );
        let failure = (!target.archive_failure.is_empty())
            .then(|| format!("{}; see its server log", target.archive_failure));
        blocker(error, Some(NO_ARCHIVE), Vec::from_iter(failure))
    });
    let any = counts_subscriptions(target).then(|| {
        let error =
            Diagnostic::new(Code::TargetLessDurable, "synchronous_standby_names of the other cluster has *")
                .with_detail("Reverse replication would confirm commits that no standby has.")
                .with_hint("Replace * by the names of its standbys, and reload.");
        blocker(error, Some(NO_SYNCHRONOUS_STANDBY), Vec::new())
    });
    standby.into_iter().chain(archive).chain(missing_quorum(target)).chain(any).collect()
}

fn counts_subscriptions(server: &ServerFacts) -> bool {
    synchronous::matches_any(setting(server, "synchronous_standby_names"))
}

fn missing_quorum(target: &ServerFacts) -> Option<Blocker> {
    let names = setting(target, "synchronous_standby_names");
    let required = synchronous::required(names);
    let connected = target.standbys.iter().filter(|one| synchronous::confirms(&one.sync_state)).count();
    (connected < required).then(|| {
        let message =
            format!("the other cluster has too few synchronous standbys ({connected} of {required})");
        let error = Diagnostic::new(Code::TargetLessDurable, message)
            .with_detail(format!(
                "Its commits would wait indefinitely (synchronous_standby_names = {names})."
            ))
            .with_hint("Restore its standbys, or change the setting.");
        blocker(error, Some(NO_QUORUM), Vec::new())
    })
}

/// Safeguards that the cluster that accepts writes lacks and the other one has. The operator has to set them up.
pub(super) fn lost_safeguards(writer: &ServerFacts, other: &ServerFacts) -> Vec<String> {
    let standby = lacks_synchronous_standby(other, writer).map(|names| {
        format!(
            "set synchronous_standby_names on the cluster that accepts writes: its commits wait for no standby, \
             so a failover could lose them (the other cluster has {names})"
        )
    });
    let archive = lacks_archive(other, writer).then(|| {
        "set up a separate WAL archive for the cluster that accepts writes, and take a base backup: it has no \
         point-in-time recovery"
            .to_owned()
    });
    let any = counts_subscriptions(writer).then(|| {
        "replace * in synchronous_standby_names of the cluster that accepts writes: the subscriber confirms commits \
         that no standby has"
            .to_owned()
    });
    standby.into_iter().chain(archive).chain(any).collect()
}

/// The value of `synchronous_standby_names` on `has`, if `lacks` has none.
fn lacks_synchronous_standby<'s>(has: &'s ServerFacts, lacks: &ServerFacts) -> Option<&'s str> {
    let name = "synchronous_standby_names";
    Some(setting(has, name)).filter(|names| !names.is_empty() && setting(lacks, name).is_empty())
}

fn lacks_archive(has: &ServerFacts, lacks: &ServerFacts) -> bool {
    let archives = |server: &ServerFacts| {
        let how = [setting(server, "archive_command"), setting(server, "archive_library")];
        matches!(setting(server, "archive_mode"), "on" | "always")
            && how.iter().any(|how| !how.is_empty() && *how != "(disabled)")
    };
    archives(has) && !(archives(lacks) && lacks.archive_failure.is_empty())
}

fn setting<'s>(server: &'s ServerFacts, name: &str) -> &'s str {
    server.settings.get(name).map(String::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use pgleap_proto::agent::{SessionFacts, StandbyFacts};

    use super::*;

    fn standby(sync_state: &str) -> StandbyFacts {
        StandbyFacts { sync_state: sync_state.into(), ..StandbyFacts::default() }
    }

    #[test]
    fn few_direct_clients_are_asked_for_by_name() {
        let needed = |clients: i32, poolers| {
            let session = |pid| SessionFacts {
                pid,
                user: "bi".into(),
                application: format!("job{pid}"),
                ..SessionFacts::default()
            };
            let server =
                ServerFacts { sessions: (0..clients).map(session).collect(), ..ServerFacts::default() };
            direct_clients_blocker(&direct_clients(&server, [].iter(), 0).unwrap(), poolers, Side::Old, "")
                .unwrap()
                .accept
        };
        assert_eq!(needed(2, 1), ["direct-clients:bi:job0", "direct-clients:bi:job1"]);
        assert_eq!(needed(50, 1), [DIRECT_CLIENTS]);
        assert_eq!(needed(2, 0), [DIRECT_CLIENTS]);
    }

    #[test]
    fn target_without_its_quorum_is_a_blocker() {
        let needed = |names: &str, states: &[&str]| {
            let target = ServerFacts {
                settings: [("synchronous_standby_names".to_owned(), names.to_owned())].into(),
                standbys: states.iter().copied().map(standby).collect(),
                ..ServerFacts::default()
            };
            safeguards(&target, &target).into_iter().flat_map(|one| one.accept).collect::<Vec<_>>()
        };
        assert_eq!(needed("a", &[]), [NO_QUORUM]);
        assert_eq!(needed("ANY 1 (*)", &["quorum"]), [NO_SYNCHRONOUS_STANDBY]);
        assert_eq!(needed("ANY 2 (a, b)", &["quorum", "potential", "async"]), [NO_QUORUM]);
        assert!(needed("ANY 2 (a, b, c)", &["quorum", "quorum"]).is_empty());
        assert!(needed("a, b", &["sync"]).is_empty() && needed("", &[]).is_empty());
    }

    #[test]
    fn only_a_lost_safeguard_is_a_blocker() {
        let server = |settings: &[(&str, &str)]| ServerFacts {
            settings: settings
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            standbys: vec![standby("quorum")],
            ..ServerFacts::default()
        };
        let safe = server(&[
            ("archive_mode", "on"),
            ("archive_command", "pgbackrest"),
            ("synchronous_standby_names", "ANY 1 (b)"),
        ]);
        // As SHOW spells it while archive_mode is off.
        let bare = server(&[("archive_mode", "off"), ("archive_command", "(disabled)")]);
        let names = |source, target| {
            safeguards(source, target).into_iter().flat_map(|one| one.accept).collect::<Vec<_>>()
        };
        assert_eq!(names(&safe, &bare), [NO_SYNCHRONOUS_STANDBY, NO_ARCHIVE]);
        assert!(names(&bare, &safe).is_empty() && names(&safe, &safe).is_empty());
        // After the switchover it is reported until it is set up.
        assert_eq!(lost_safeguards(&bare, &safe).len(), 2);
        assert!(lost_safeguards(&safe, &bare).is_empty() && lost_safeguards(&safe, &safe).is_empty());
    }
}
