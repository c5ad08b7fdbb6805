//! Changes for the worse to which a person has to agree before the writes move, because clients or data would
//! be worse off afterwards.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use pgleap_proto::agent::{InspectRequest, PoolerFacts, ServerFacts};
use tonic::Status;

use super::Api;
use pgleap_core::check::{Group, Logins, direct_clients};
use pgleap_core::plan::{Side, TrafficTopology, by_host};

/// Clients connect to the leader without one of the declared poolers.
const DIRECT_CLIENTS: &str = "direct-clients";
/// Commits wait for a synchronous standby on the write owner, and would wait for none on the other side.
const NO_SYNCHRONOUS_STANDBY: &str = "no-synchronous-standby";
/// The write owner archives its WAL, and the other side does not.
const NO_ARCHIVE: &str = "no-archive";
/// A pooler logs in to the write owner, and the other leader would refuse it.
const POOLER_LOGINS: &str = "pooler-logins";
/// All names that this module asks for.
pub(super) const NAMES: [&str; 4] = [DIRECT_CLIENTS, POOLER_LOGINS, NO_SYNCHRONOUS_STANDBY, NO_ARCHIVE];

/// Longest wait for the agent of a pooler's host.
const ASK: Duration = Duration::from_secs(10);
/// Wait before clients that seem to be direct are checked again: a pooler may have closed a session between
/// two answers.
const AGAIN: Duration = Duration::from_millis(500);

/// One change to agree to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Consent {
    /// The name for `--accept`.
    pub(super) name: &'static str,
    pub(super) text: String,
}

impl Api {
    /// Refuses a switchover if something was not agreed to. Nothing has changed then.
    pub(super) async fn ask_consent(
        &self,
        topology: &TrafficTopology,
        to: Side,
        (source, target): (&ServerFacts, Option<&ServerFacts>),
        accept: &[String],
    ) -> Result<(), Status> {
        let is_open = |name: &str| !accept.iter().any(|accepted| accepted == name);
        let mut open = Vec::new();
        if is_open(DIRECT_CLIENTS) {
            open.extend(self.locked_out(topology, to, source).await?);
        }
        if is_open(POOLER_LOGINS) {
            open.extend(refused_logins(&self.agents.logins(topology, to, source).await));
        }
        if let Some(target) = target {
            open.extend(safeguards(source, target).into_iter().filter(|asked| is_open(asked.name)));
        }
        if open.is_empty() {
            return Ok(());
        }
        let lines: Vec<String> = open.into_iter().map(|asked| asked.text).collect();
        Err(Status::failed_precondition(format!("{}\nNothing was changed.", lines.join("\n"))))
    }

    /// The clients that would lose access, because no declared pooler leads them to the other side.
    pub(super) async fn locked_out(
        &self,
        topology: &TrafficTopology,
        to: Side,
        source: &ServerFacts,
    ) -> Result<Option<Consent>, Status> {
        let declared = topology.poolers.len();
        let first = direct_clients(source, &self.pooler_facts(topology).await, declared).unwrap_or_default();
        let (from, address) = (to.other(), topology.address(to));
        let consent = |found: &BTreeMap<Group, usize>| {
            locked_out(found, declared, from, &address).map(|text| Consent { name: DIRECT_CLIENTS, text })
        };
        // Without a pooler, every client is direct, including those that are not connected at this moment.
        if declared == 0 || first.is_empty() {
            return Ok(consent(&first));
        }
        tokio::time::sleep(AGAIN).await;
        let source = self.source_facts(topology, to.other()).await?;
        let mut again =
            direct_clients(&source, &self.pooler_facts(topology).await, declared).unwrap_or_default();
        again.retain(|group, _| first.contains_key(group));
        Ok(consent(&again))
    }

    /// Facts about every declared pooler whose agent answers.
    async fn pooler_facts(&self, topology: &TrafficTopology) -> Vec<PoolerFacts> {
        let ask = by_host(&topology.poolers).map(|(host, agent, poolers)| async move {
            let request = InspectRequest { poolers, ..InspectRequest::default() };
            let mut client = self.agents.client(host, agent).await.ok()?;
            let reply = tokio::time::timeout(ASK, client.inspect(request)).await.ok()?.ok()?;
            Some(reply.into_inner().poolers)
        });
        join_all(ask).await.into_iter().flatten().flatten().collect()
    }
}

/// PURE: the text that says which clients lose access, and what to do about it.
fn locked_out(found: &BTreeMap<Group, usize>, poolers: usize, from: Side, address: &str) -> Option<String> {
    if found.is_empty() && poolers > 0 {
        return None;
    }
    let why = match poolers {
        0 => "no pooler is declared for this cluster, so nobody leads its clients to the other side",
        _ => "these clients do not come through a declared pooler, so nobody leads them to the other side",
    };
    let mut lines: Vec<String> = found.iter().map(|(group, count)| format!("  {count} of {group}")).collect();
    if lines.is_empty() {
        lines.push("  every client, although none is connected at this moment".to_owned());
    }
    Some(format!(
        "{why}; the leader of the {from} cluster refuses them from then on:\n{}\nDeclare their pooler or a hook in the fleet file and start \
         the operation again, or point them to {address} yourself and say --accept {DIRECT_CLIENTS}.",
        lines.join("\n")
    ))
}

/// PURE: the logins of poolers that would fail after the switchover.
pub(super) fn refused_logins(logins: &Logins) -> Option<Consent> {
    let lines = logins.refusals().into_iter().map(|(refusal, poolers)| {
        format!("  {}: {}\n    cure: {}\n", Vec::from_iter(poolers).join(", "), refusal.why, refusal.cure)
    });
    let lines = Some(lines.collect::<String>()).filter(|lines| !lines.is_empty())?;
    let text = format!(
        "these poolers could not log in to the other side, so their clients would get errors:\n{lines}Cure it, or say --accept \
         {POOLER_LOGINS} if nobody needs these logins."
    );
    Some(Consent { name: POOLER_LOGINS, text })
}

/// PURE: safeguards that `source` has and `target` lacks.
pub(super) fn safeguards(source: &ServerFacts, target: &ServerFacts) -> Vec<Consent> {
    let mut asked = Vec::new();
    if let Some(names) = lacks_synchronous_standby(source, target) {
        let text = format!(
            "commits wait for a synchronous standby now (synchronous_standby_names = {names}), and on the other side for none: a \
             failover there could lose them. Set synchronous_standby_names there, or say --accept {NO_SYNCHRONOUS_STANDBY}."
        );
        asked.push(Consent { name: NO_SYNCHRONOUS_STANDBY, text });
    }
    if lacks_archive(source, target) {
        let text = format!(
            "WAL is archived now, and not on the other side: there is no point-in-time recovery of what is written from then on. Set up \
             an archive of its own there (another prefix or stanza) and take a base backup, or say --accept {NO_ARCHIVE}."
        );
        asked.push(Consent { name: NO_ARCHIVE, text });
    }
    asked
}

/// PURE: safeguards that the present write owner lacks and the other side had. A person has to set them up.
pub(super) fn lost_safeguards(writer: &ServerFacts, other: &ServerFacts) -> Vec<String> {
    let standby = lacks_synchronous_standby(other, writer).map(|names| {
        format!(
            "set synchronous_standby_names on the side that takes the writes: its commits wait for no standby, and a failover could lose \
             them (the other side had {names})"
        )
    });
    let archive = lacks_archive(other, writer).then(|| {
        "set up an archive of its own for the side that takes the writes, and take a base backup: there is no point-in-time recovery of \
         what it writes"
            .to_owned()
    });
    standby.into_iter().chain(archive).collect()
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
    archives(has) && !archives(lacks)
}

fn setting<'s>(server: &'s ServerFacts, name: &str) -> &'s str {
    server.settings.get(name).map(String::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_safeguard_is_asked_for_only_where_it_goes() {
        let server = |settings: &[(&str, &str)]| ServerFacts {
            settings: settings
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            ..ServerFacts::default()
        };
        let safe = server(&[
            ("archive_mode", "on"),
            ("archive_command", "pgbackrest"),
            ("synchronous_standby_names", "ANY 1 (b)"),
        ]);
        // As SHOW spells it while archive_mode is off.
        let bare = server(&[("archive_mode", "off"), ("archive_command", "(disabled)")]);
        let names =
            |source, target| safeguards(source, target).iter().map(|asked| asked.name).collect::<Vec<_>>();
        assert_eq!(names(&safe, &bare), [NO_SYNCHRONOUS_STANDBY, NO_ARCHIVE]);
        assert!(names(&bare, &safe).is_empty() && names(&safe, &safe).is_empty());
        // Once the writes have moved there, it is told of until it is set up.
        assert_eq!(lost_safeguards(&bare, &safe).len(), 2);
        assert!(lost_safeguards(&safe, &bare).is_empty() && lost_safeguards(&safe, &safe).is_empty());
    }
}
