//! The fence of a remote node. It revokes `CONNECT` from everybody but pgleap's logins, or has triggers refuse writes if
//! standbys serve [`readers`]. `docs/design/switchover.md` explains the design.

mod evict;
pub mod readers;
mod record;

use std::time::Duration;

use futures::future::try_join_all;
use pgleap_postgres::sql::{self, Session, literal};
use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio_postgres::Row;

pub use record::{around, unfenced};

use super::{Applied, Content, Databases, State, check_operation, schedulers};
use crate::pg::hba::AllowedClients;
use record::{Change, expand};

/// How long sessions may take to exit if the caller sets no limit.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(30);

/// See [`super::state_with`].
pub(super) async fn state_with(session: &Session, query: &str) -> Result<(State, Row)> {
    let (fence, settings) = (expand(include_str!("state.sql")), schedulers::SCHEDULER_SETTINGS);
    let sql = format!("SELECT * FROM ({fence}) AS f, ({settings}) AS s, ({query}) AS more");
    let row = session.fetch_one(&sql, &[]).await.with_context(|| "could not read the state of the fence")?;
    let (operation, breach): (Option<String>, Option<String>) = (row.get("fenced_for"), row.get("breach"));
    let databases = operation.as_deref().map(Databases::closed);
    let content = match operation.filter(|_| !row.get::<_, bool>("is_readable")) {
        Some(operation) => Content::Fenced { operation, intact: breach.is_none() },
        None => Content::Open,
    };
    let breach = breach.or_else(|| (content == Content::Open).then(|| "clients can connect".to_owned()));
    Ok((State { content, loaded: Some(true), scheduler: schedulers::of_row(&row), databases, breach }, row))
}

/// Whether there is a fence, once every change that may still be in progress has ended.
pub(super) async fn content(node: &Node) -> Result<Content> {
    let session = sql::connect_any(node).await?;
    record::change(&session, Change::Nothing, |_| Ok(())).await?;
    Ok(state_with(&session, "SELECT").await?.0.content)
}

/// Fences all databases, and terminates no session.
pub(super) async fn close(node: &Node, operation: &str) -> Result<()> {
    close_with(&sql::connect_any(node).await?, node, operation, "").await
}

/// `more` has further keys and values of the record. The others stay as they are.
async fn close_with(session: &Session, node: &Node, operation: &str, more: &str) -> Result<()> {
    let keys = format!("'operation', {}, 'is_lifting', false{more}", literal(operation));
    record::change(session, Change::Close(&keys), |found| check_operation(found, node, operation)).await
}

/// Restores the privileges and settings.
pub(super) async fn lift(session: &Session, node: &Node, operation: &str) -> Result<()> {
    let check = |found: &Content| check_operation(found, node, operation);
    // A session keeps the read-only default with which it has started. After a crash in between, the record still shows
    // that such sessions may be left.
    if readers::are_served(node) && !record::readers(session).await?.unwrap_or_default().is_empty() {
        record::change(session, Change::Amend("'is_lifting', true"), check).await?;
        evict::readers(session, TERMINATE_TIMEOUT).await?;
    }
    record::change(session, Change::Open, check).await
}

/// See [`super::Fence`].
pub(super) struct RemoteFence {
    pub node: Node,
    pub operation: String,
    pub kept: AllowedClients,
    /// A session with each database that triggers protect. `None`: those that the present fence names.
    protected: Option<Vec<(u32, Session)>>,
}

impl RemoteFence {
    pub async fn prepare(node: &Node, operation: &str, logins: &[String]) -> Result<RemoteFence> {
        let logins =
            Vec::from_iter(logins.iter().chain([&node.superuser]).filter(|name| !name.is_empty()).cloned());
        let (session, context) =
            (sql::connect_any(node).await?, || format!("cannot fence node {}", node.name));
        let obstacles = session.query(&expand(include_str!("obstacles.sql")), &[&logins]).await;
        if let Some(first) = obstacles.with_context(context)?.first() {
            return Err(StepError::new(Code::CannotFence, first.get::<_, String>(0))
                .context(context())
                .with_hint(format!("Run: {};", first.get::<_, &str>(1))));
        }
        let kept = AllowedClients { superuser: node.superuser.clone(), logins, ..AllowedClients::default() };
        Ok(RemoteFence { node: node.clone(), operation: operation.to_owned(), kept, protected: None })
    }

    pub async fn ready(&mut self, session: &Session) -> Result<()> {
        if readers::are_served(&self.node) {
            self.protected = Some(readers::protected(&self.node, session).await?);
        }
        evict::ready(session).await
    }

    pub fn admits_readers(&self) -> bool {
        self.protected.as_ref().is_some_and(|databases| !databases.is_empty())
    }

    pub async fn apply(&self, session: &Session, limit: Duration) -> Result<Applied> {
        let logins = Vec::from_iter(self.kept.logins.iter().map(|name| literal(name))).join(", ");
        let mut keys = format!(", 'logins', ARRAY(SELECT oid FROM pg_roles WHERE rolname IN ({logins}))");
        if let Some(protected) = &self.protected {
            keys += &format!(", {}", readers::key(&Vec::from_iter(protected.iter().map(|(oid, _)| *oid))));
        }
        close_with(session, &self.node, &self.operation, &keys).await?;
        let terminated = evict::clients(session, &self.kept, limit).await?;
        // The clients could create tables and grant privileges until now.
        try_join_all(self.protected.iter().flatten().map(|(_, session)| readers::complete(session))).await?;
        match state_with(session, "SELECT").await?.0.breach {
            Some(breach) if !sql::in_recovery(session).await? => Err(StepError::new(
                Code::FenceIneffective,
                format!("could not fence node {}: {breach}", self.node.name),
            )),
            _ => Ok(Applied { terminated, notes: Vec::new() }),
        }
    }
}
