//! Ends every pause whose time is over. The agent asks the agents of both leaders which leader takes writes,
//! then points the pooler there and resumes it. It asks again until the answer is certain: if it resumed
//! toward a fenced leader, waiting clients would get errors.

use std::sync::Weak;
use std::time::Duration;

use pgleap_common::tls::TlsIdentity;
use pgleap_proto::agent::LeadershipRequest;
use pgleap_proto::agent::peer_client::PeerClient;
use pgleap_proto::traffic::Leader;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::transport::Channel;

use super::state::PauseLease;
use super::{Key, Poolers};
use crate::error::required;
use crate::error::{Code, Result, StepError, WithContext};
use crate::peer_client;

/// Time between two rounds of questions to the leaders.
const AGAIN: Duration = Duration::from_millis(100);
/// How long one leader may take to answer. The other leader's answer may be enough.
const ANSWER: Duration = Duration::from_secs(1);

/// One of the two leaders of a switchover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// The leader that took writes before the switchover.
    Source,
    /// The other leader.
    Target,
}

/// Returns the leader that clients may use: the only one that is known to be open. `None` as an argument
/// means that the leader did not answer.
pub(super) fn open_end(source: Option<bool>, target: Option<bool>) -> Option<End> {
    match (source == Some(true), target == Some(true)) {
        (true, false) => Some(End::Source),
        (false, true) => Some(End::Target),
        // If neither leader or both seem open, clients go on waiting, which is safe in any case.
        _ => None,
    }
}

/// A leader that the agent asks repeatedly over one connection.
struct Asked<'a> {
    leader: &'a Leader,
    tls: &'a TlsIdentity,
    client: Option<PeerClient<Channel>>,
}

impl Asked<'_> {
    /// Whether the leader runs, is not in recovery, and is not fenced.
    async fn is_open(&mut self) -> Result<bool> {
        let answer = timeout(ANSWER, self.ask())
            .await
            .with_context(|| format!("asking the agent at {}", self.leader.agent));
        let answer = answer.and_then(|answer| answer);
        if answer.is_err() {
            self.client = None;
        }
        answer
    }

    async fn ask(&mut self) -> Result<bool> {
        let node = required(&self.leader.node, "node")?;
        let client = match self.client.take() {
            Some(client) => client,
            None => peer_client::connect(&self.leader.agent, &node.host, self.tls).await?,
        };
        let request = LeadershipRequest { node: Some(node.clone()) };
        let answer = self.client.insert(client).leadership(request).await;
        let answer = answer.map_err(|status| {
            peer_client::refused(
                &node.host,
                &format!("asking whether node {} takes writes", node.name),
                &status,
            )
        })?;
        let answer = answer.into_inner();
        Ok(answer.running && !answer.in_recovery && !answer.fenced)
    }
}

/// Waits for the deadline, then tries to resume until that has worked or somebody else has resumed the
/// pooler.
pub(super) async fn keep(poolers: Weak<Poolers>, key: Key, owed: PauseLease, deadline: Instant) {
    sleep_until(deadline).await;
    let Some(tls) = poolers.upgrade().map(|poolers| poolers.tls.clone()) else { return };
    let ends = owed.armed.as_ref().and_then(|armed| Some((armed.source.as_ref()?, armed.target.as_ref()?)));
    let Some((source, target)) = ends else {
        tracing::error!(
            operation = key.0,
            pooler = key.1,
            "the record of a pause lacks its leaders: point the pooler to the side that takes the writes (`pgleap status`) and \
             resume it by hand"
        );
        return;
    };
    let asked = |leader| Asked { leader, tls: &tls, client: None };
    let (mut source, mut target) = (asked(source), asked(target));
    let mut told = String::new();
    loop {
        // The weak reference lets the agent end while this task waits.
        match poolers.upgrade() {
            Some(poolers) if poolers.is_owed(&key, &owed.id).await => {}
            _ => return,
        }
        let (first, second) = tokio::join!(source.is_open(), target.is_open());
        let (said, opened) = (said(&first, &second), open_end(first.ok(), second.ok()));
        let problem = match (opened, poolers.upgrade()) {
            (_, None) => return,
            (None, _) => StepError::unspecified(format!("nobody takes writes for certain: {said}")),
            (Some(end), Some(poolers)) => match poolers.end_lease(&key, &owed, end).await {
                Ok(true) => return,
                // The configuration on disk points there already, but the process has to come back.
                Ok(false) => StepError::new(
                    Code::PatroniUnreachable,
                    "the pooler does not run or does not answer: start it, or let it go on",
                ),
                Err(error) => error,
            },
        };
        if told != problem.message {
            told.clone_from(&problem.message);
            tracing::warn!(operation = key.0, pooler = key.1, %problem, "a pause is over, and cannot be ended yet");
        }
        sleep(AGAIN).await;
    }
}

fn said(source: &Result<bool>, target: &Result<bool>) -> String {
    let say = |answer: &Result<bool>| match answer {
        Ok(true) => "open".to_owned(),
        Ok(false) => "closed".to_owned(),
        Err(error) => error.message.clone(),
    };
    format!("source: {}, target: {}", say(source), say(target))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_go_to_the_only_leader_that_is_known_to_be_open() {
        let table = [
            (Some(true), Some(false), Some(End::Source)),
            (Some(true), None, Some(End::Source)),
            (Some(false), Some(true), Some(End::Target)),
            (None, Some(true), Some(End::Target)),
            (Some(true), Some(true), None),
            (Some(false), Some(false), None),
            (Some(false), None, None),
            (None, None, None),
        ];
        for (source, target, expected) in table {
            assert_eq!(open_end(source, target), expected, "{source:?} {target:?}");
        }
    }
}
