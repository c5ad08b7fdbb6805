//! What a participant can use.

use std::sync::Arc;
use std::time::Duration;

use pgleap_common::tls::TlsIdentity;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::handover_source_client::HandoverSourceClient;
use pgleap_proto::traffic::{HandoverOptions, SourceRequest};
use tonic::Status;
use tonic::transport::Channel;

use super::super::sessions::Sessions;
use super::super::view::View;
use crate::config::AgentConfig;
use crate::error::{Code, Result, StepError, WithContext, required};
use crate::peer_client;
use crate::pg::sql::{self, Session};
use crate::saving::Saver;
use crate::wait::Wait;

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

/// The connection from the subscriber's agent to the publisher's.
pub(crate) struct Link {
    client: HandoverSourceClient<Channel>,
    pub(super) node: Node,
}

impl Link {
    pub async fn connect(view: &View, tls: &TlsIdentity) -> Result<Link> {
        let node = required(&view.other().node, "node")?.clone();
        let channel = peer_client::channel(&view.other().agent, &node.host, tls).await?;
        let client =
            HandoverSourceClient::new(channel).max_decoding_message_size(pgleap_proto::MAX_MESSAGE_BYTES);
        Ok(Link { client, node })
    }

    pub fn client(&self) -> HandoverSourceClient<Channel> {
        self.client.clone()
    }

    pub fn request(&self, database: &str) -> SourceRequest {
        SourceRequest { node: Some(self.node.clone()), database: database.to_owned() }
    }

    /// Converts the result of a call.
    pub fn reply<T>(&self, result: Result<T, Status>) -> Result<T> {
        result.map_err(|status| {
            peer_client::refused(&self.node.host, "could not read from the publisher", &status)
        })
    }
}
