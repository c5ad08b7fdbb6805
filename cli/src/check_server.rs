//! `pgleap check postgresql://…`: the agent's queries and the coordinator's checks, run in this process.

use pgleap_core::check::run_on_server;
use pgleap_core::codes::tally;
use pgleap_postgres::facts;
use pgleap_proto::agent::NodeQuery;
use pgleap_proto::fleet::check_event::Kind;
use pgleap_proto::fleet::{CheckEvent, CheckSummary};
use pgleap_system::error::{Result, StepError, WithContext};

use crate::libpq::Login;

/// The events that a coordinator would send.
pub(super) async fn events(connection_string: &str, to: u32) -> Result<Vec<CheckEvent>> {
    let (login, session) = Login::to_primary(connection_string).await?;
    let version = session.version();
    if let Some(reason) =
        version.unsupported_source().or((to < version.0).then_some("--to is an older version"))
    {
        let from = if version.0 == 0 { "this server".to_owned() } else { format!("PostgreSQL {version}") };
        return Err(StepError::unspecified(format!("cannot upgrade {from} to {to}: {reason}")));
    }
    let role = session
        .query_one("SELECT current_setting('is_superuser')::boolean", &[])
        .await
        .with_context(|| "could not read the role")?;
    let server =
        facts::read(&login, &session, &NodeQuery { measure_writes: true, ..NodeQuery::default() }).await?;
    let mut findings = run_on_server(login.host(), server, role.get(0), to);
    let mut summary = CheckSummary {
        next: "pgleap local setup   (on a single server; for clusters, see docs/hosts.md)".to_owned(),
        ..CheckSummary::default()
    };
    findings.iter_mut().for_each(|finding| tally(&mut summary, finding));
    Ok(findings
        .into_iter()
        .map(Kind::Finding)
        .chain([Kind::Summary(summary)])
        .map(|kind| CheckEvent { kind: Some(kind) })
        .collect())
}
