//! What a participant can use.

use std::sync::Arc;
use std::time::Duration;

use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::unread::Probe;
use pgleap_proto::traffic::{Consumer, HandoverOptions};
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use super::super::sessions::Sessions;
use crate::replication::saving::Saver;
use crate::replication::view::View;

/// How much longer than its limit a participant may take, to report its own reason.
const GRACE_PERIOD: Duration = Duration::from_millis(200);

/// The source or the target of an attempt.
pub(in crate::switchover) struct Primary<'a> {
    pub config: &'a Arc<AgentConfig>,
    pub view: &'a View,
    pub sessions: &'a Sessions,
    pub options: &'a HandoverOptions,
    /// The value that the attempt writes into the source's marker row.
    pub mark: i64,
}

impl Primary<'_> {
    /// The session for the whole server.
    pub(super) fn session(&self) -> Result<&Session> {
        self.sessions.any()
    }

    /// A new session, whose statements end within the limit.
    pub(super) async fn connect(&self, database: &str) -> Result<Session> {
        let session = sql::connect(self.view.node(), database).await?;
        let settings =
            format!("{}; SET statement_timeout = {}", sql::PRINTED_ALIKE, self.options.limit_ms.max(1));
        session.batch_execute(&settings).await.with_context(|| "could not prepare a session")?;
        Ok(session)
    }

    pub(super) async fn probe(&self, consumer: &Consumer) -> Result<Probe> {
        Probe::open(self.view.node(), consumer, self.limit().left()).await
    }

    pub(super) fn saver(&self) -> Saver {
        Saver::new(self.config, &self.view.cluster.operation)
    }

    pub(super) fn replicates(&self, database: &str) -> bool {
        self.view.cluster.databases.iter().any(|known| known.database == database)
    }

    pub(super) fn accepts(&self, name: &str) -> bool {
        self.options.accepted.iter().any(|accepted| accepted == name)
    }

    /// Starts the time that one participant may add to the pause.
    pub(super) fn limit(&self) -> Wait {
        Wait::quick(Duration::from_millis(self.options.limit_ms))
    }

    /// Cancels work that exceeds that time.
    pub(super) async fn in_time(&self, work: impl Future<Output = Result<()>>) -> Result<()> {
        tokio::time::timeout(self.limit().left() + GRACE_PERIOD, work).await.map_err(|_| {
            let message = format!("that takes more than {} ms of the pause", self.options.limit_ms);
            StepError::timeout(Code::PauseLimitExceeded, message)
        })?
    }
}
