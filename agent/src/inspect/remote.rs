//! Facts about a node that the agent reaches only by SQL.

use futures::future::join_all;
use pgleap_common::pg_version::PgVersion;
use pgleap_host::fence;
use pgleap_postgres::{client_program, facts, sql};
use pgleap_proto::agent::{NodeFacts, NodeQuery};
use pgleap_proto::node::Node;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Result, StepError};

use super::{NO_OPERATION, archiver, copy_facts, reach};

pub(super) async fn node_facts(config: &AgentConfig, node: &Node, query: &NodeQuery) -> NodeFacts {
    let mut found = NodeFacts { name: node.name.clone(), ..NodeFacts::default() };
    if let Err(error) = fill(config, node, query, &mut found).await {
        found.connect_error = error.to_string();
        found.connect_diagnostic = Some(error.diagnostic);
    }
    found
}

/// The server is reported only with everything that the query asks for, so that no check passes on a part.
async fn fill(config: &AgentConfig, node: &Node, query: &NodeQuery, found: &mut NodeFacts) -> Result<()> {
    let session = sql::connect(node, "postgres").await?;
    found.running = true;
    let mut server = facts::read(node, &session, query).await?;
    if query.for_switchover {
        // The proof needs pg_switch_wal().
        let failure = archiver::failure(&session, false).await;
        server.archive_failure =
            failure.unwrap_or_else(|error| Some(error.message.clone())).unwrap_or_default();
    }
    if query.probe && !server.in_recovery {
        let (remote, copy) = tokio::join!(
            Box::pin(facts::remote::read(node, &session, query, &server)),
            Box::pin(copy_facts(node, &server, query))
        );
        let mut remote = remote?;
        match check_programs(node).await {
            Ok(()) => found.reach = join_all(query.reach.iter().map(|to| reach::facts(node, to, true))).await,
            Err(error) => remote.programs_error = error.to_string(),
        }
        found.missing_logins = facts::missing_roles(&session, &query.fence_logins).await?;
        if let Err(error) = Box::pin(fence::prepare(config, node, NO_OPERATION, &query.fence_logins)).await {
            found.fence_refused = error.to_string();
        }
        (found.remote, found.copy) = (Some(remote), copy);
    }
    found.server = Some(server);
    Ok(())
}

async fn check_programs(node: &Node) -> Result<()> {
    for name in ["psql", "pg_dump", "pg_restore"] {
        // "psql (PostgreSQL) 15.4"
        let printed = client_program(node, name).arg("--version").run().await?.stdout;
        if printed
            .split_whitespace()
            .nth(2)
            .and_then(PgVersion::parse)
            .is_none_or(|found| found.0 < node.major)
        {
            return Err(StepError::unspecified(format!("{} is older than the server", printed.trim())));
        }
    }
    Ok(())
}
