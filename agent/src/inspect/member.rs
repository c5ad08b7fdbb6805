//! Tests whether a member of the new cluster could take over from its leader. Nothing is promoted or restored.

use std::path::Path;
use std::sync::Arc;

use pgleap_host::installation::{haproxy, leftovers};
use pgleap_host::patroni::Daemon;
use pgleap_host::pgbackrest::PgBackRest;
use pgleap_host::pooler::Installed;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::agent::member_query::Extent;
use pgleap_proto::agent::{MemberFacts, MemberQuery};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Pooler, pooler};
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result, StepError, WithContext, required};

use super::archiver;

const SERVER: &str = "SELECT system_identifier, pg_is_in_recovery(), \
      current_setting('archive_mode') <> 'off' \
        AND concat(current_setting('archive_command'), current_setting('archive_library', true)) <> '', \
      coalesce(last_archived_time > pg_postmaster_start_time(), false), coalesce(last_archived_wal, ''), \
      bytes_per_wal_segment \
    FROM pg_control_system(), pg_control_init(), pg_stat_archiver";

struct Server {
    system_identifier: u64,
    is_standby: bool,
    is_set_to_archive: bool,
    /// Since its start, and so with its present configuration.
    has_archived: bool,
    last_archived: String,
    segment_size: u64,
}

impl Server {
    async fn read(session: &Session) -> Result<Server> {
        let row =
            session.query_one(SERVER, &[]).await.with_context(|| "could not read the archiver's state")?;
        Ok(Server {
            system_identifier: row.get::<_, i64>(0).cast_unsigned(),
            is_standby: row.get(1),
            is_set_to_archive: row.get(2),
            has_archived: row.get(3),
            last_archived: row.get(4),
            segment_size: row.get::<_, i32>(5).unsigned_abs().into(),
        })
    }
}

fn fault(message: impl Into<String>, hint: impl Into<String>) -> Result<()> {
    Err(StepError::new(Code::MemberTestFailed, message).with_hint(hint))
}

/// A test that cannot run has failed.
pub(super) async fn facts(config: &Arc<AgentConfig>, query: &MemberQuery) -> MemberFacts {
    let mut facts =
        MemberFacts { variables: config.installation.variables.clone(), ..MemberFacts::default() };
    let results = test(config, query, &mut facts).await.unwrap_or_else(|error| vec![Err(error)]);
    facts.faults = results.into_iter().filter_map(Result::err).map(|error| error.diagnostic).collect();
    facts
}

async fn test(config: &AgentConfig, query: &MemberQuery, facts: &mut MemberFacts) -> Result<Vec<Result<()>>> {
    let (node, installation) = (required(&query.node, "node")?, &config.installation);
    let is_configured = query.extent() == Extent::Finished || node.major != installation.major;
    let tool = installation
        .backups
        .as_ref()
        .map(|all| PgBackRest(if is_configured { &all.configured } else { &all.new }));
    facts.reads_backups = tool.is_some();
    let session = sql::connect_any(node).await?;
    let server = Server::read(&session).await?;
    if query.extent() == Extent::Backups {
        let Some(tool) = tool else { return Ok(Vec::new()) };
        facts.last_backup =
            tool.stanza().await?.latest(server.system_identifier).map(|one| one.timestamp.stop);
        return Ok(Vec::new());
    }
    let mut results = vec![can_lead(config, node).await];
    if installation.archives {
        results.push(can_archive(&session, &server).await);
    }
    if let Some(tool) = tool {
        results.push(can_restore(tool, &server).await);
    }
    if query.extent() == Extent::Finished {
        results.extend(query.poolers.iter().map(|pooler| leads_to(config, pooler, node)));
        results.push(services(config).await);
        results.extend(left_behind(required(&query.old, "old")?));
    }
    Ok(results)
}

async fn can_lead(config: &AgentConfig, node: &Node) -> Result<()> {
    match Daemon::of(config, node, required(&node.patroni, "patroni")?)?.election_obstacle().await? {
        None => Ok(()),
        Some(why) => fault(
            format!("it could not be elected, because {why}"),
            "See \"patronictl list\" and Patroni's log.",
        ),
    }
}

async fn can_archive(session: &Session, server: &Server) -> Result<()> {
    if !server.is_set_to_archive {
        return fault(
            "it would archive no WAL",
            "Set archive_mode and archive_command as the old cluster had them.",
        );
    }
    match archiver::failure(session, !server.has_archived).await? {
        None => Ok(()),
        Some(why) => fault(
            format!("it does not archive its WAL: {why}"),
            "See the error of archive_command in the server's log.",
        ),
    }
}

/// With a repository on each host, only the primary's can have a backup that leads to the present.
async fn can_restore(tool: PgBackRest<'_>, server: &Server) -> Result<()> {
    let (stanza, run) =
        (tool.stanza().await?, |command| format!("As Patroni's user, run: {}", tool.line(command)));
    if !stanza.accepts(server.system_identifier) {
        return fault(
            "its repository has no stanza for this cluster, so it could not archive",
            run("--no-online stanza-create"),
        );
    }
    if server.is_standby {
        return Ok(());
    }
    let Some(backup) = stanza.latest(server.system_identifier) else {
        return fault("its repository has no backup of this cluster", run("backup"));
    };
    match tool.missing_wal(&stanza, backup, &server.last_archived, server.segment_size).await? {
        None => Ok(()),
        Some(segment) => fault(
            format!("its repository lacks WAL segment {segment}, which backup {} needs", backup.label),
            run("backup"),
        ),
    }
}

fn leads_to(config: &AgentConfig, pooler: &Pooler, node: &Node) -> Result<()> {
    let Some(pooler::Kind::Pgbouncer(definition)) = &pooler.kind else { return Ok(()) };
    if Installed::load(config, &definition.config)?.values(config, node, "port").is_empty() {
        let hint = format!("Point its entries to port {}, and reload it.", node.port);
        return fault(format!("no entry in \"{}\" leads to it", definition.config), hint);
    }
    Ok(())
}

async fn services(config: &AgentConfig) -> Result<()> {
    let names = haproxy::unserved(&config.installation).await?;
    if names.is_empty() {
        return Ok(());
    }
    fault(
        format!("HAProxy has no working server with the configured ports in {}", names.join(", ")),
        "Check the members, and reload HAProxy.",
    )
}

fn left_behind(old: &Node) -> Vec<Result<()>> {
    let config_dir = Path::new(&old.config_file).parent().and_then(Path::to_str).unwrap_or(&old.data_dir);
    let report = |path: std::path::PathBuf| {
        fault(
            format!("\"{}\" still leads to the old version", path.display()),
            "Change it to the new directories, or remove it.",
        )
    };
    leftovers::find(&[&old.data_dir, &old.bin_dir, config_dir]).into_iter().map(report).collect()
}
