//! Runs the SQL that an operator has given to `statements --sql`.

use std::time::Instant;

use pgleap_postgres::sql::ident;
use pgleap_proto::workload::RunSqlRequest;
use pgleap_system::error::{Result, WithContext, required};

use super::probe::Prober;

/// Unlike the agent's own statements, these are recorded, so that their times can be compared.
const TRACK: &str = "SELECT set_config(name, 'top', false) FROM pg_settings \
    WHERE name = 'pg_stat_statements.track' AND current_setting('is_superuser')::boolean";

/// Runs it in one transaction that may not write. Returns how many seconds it took.
pub async fn run(request: &RunSqlRequest) -> Result<f64> {
    let node = required(&request.node, "node")?;
    let prober = Prober::connect(node, &request.database).await?;
    let session = &prober.session;
    let context =
        || format!("could not run the given SQL in database \"{}\" of node {}", request.database, node.name);
    let role = if request.role.is_empty() { &node.superuser } else { &request.role };
    let settings = prober.settings(role).await?;
    let path = settings.iter().find_map(|setting| setting.strip_prefix("search_path=")).unwrap_or_default();
    // The text may end this transaction and begin others.
    let begin = format!("{TRACK}; SET default_transaction_read_only = on; BEGIN READ ONLY");
    session.batch_execute(&begin).await.with_context(context)?;
    session.execute("SELECT set_config('search_path', $1, true)", &[&path]).await.with_context(context)?;
    let what = if node.is_remote() { "ROLE" } else { "SESSION AUTHORIZATION" };
    session.batch_execute(&format!("SET LOCAL {what} {}", ident(role))).await.with_context(context)?;
    let started = Instant::now();
    session.batch_execute(&request.sql).await.with_context(context)?;
    let seconds = started.elapsed().as_secs_f64();
    session.batch_execute("ROLLBACK").await.with_context(context)?;
    Ok(seconds)
}
