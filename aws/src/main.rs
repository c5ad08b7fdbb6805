//! The provider for RDS and Aurora. `snapshot.proto` is its interface.
//!
//! It keeps no state. Each run reads the real state, makes at most one call that changes it, and replies.

mod api;
mod check;
mod discover;
mod endpoints;
mod halt;
mod names;
mod parameters;
#[cfg(test)]
mod policy;
mod resource;
mod run;
mod shape;
mod task;
mod version;

use std::io;
use std::time::Duration;

use pgleap_proto::snapshot::provider_reply::Outcome;
use pgleap_proto::snapshot::{Done, Pending, ProviderReply, ProviderRequest, SnapshotFacts, Verb};

use crate::api::Api;
use crate::halt::{CallError, Halt, Result};
use crate::run::{Journal, Run};

/// Well below the time after which the agent gives up on this program.
const TIMEOUT: Duration = Duration::from_secs(150);

#[tokio::main(flavor = "current_thread")]
async fn main() -> io::Result<()> {
    let request: ProviderRequest = serde_json::from_reader(io::stdin().lock())?;
    let mut journal = Journal::new(&request.memo);
    let result = tokio::time::timeout(TIMEOUT, Box::pin(serve(&request, &mut journal))).await;
    let result = result.unwrap_or_else(|_| Err(CallError::Network("timeout expired".to_owned()).into()));
    let outcome = result.unwrap_or_else(|halt| outcome(request.verb(), halt, journal.memo.encode()));
    let reply = ProviderReply { outcome: Some(outcome), log: journal.log };
    Ok(serde_json::to_writer(io::stdout().lock(), &reply)?)
}

async fn serve(request: &ProviderRequest, journal: &mut Journal) -> Result<Outcome> {
    let instances = request.instances.as_ref().ok_or_else(|| Halt::bad_request("instances"))?;
    let api = Api::connect(&instances.region).await?;
    let run = &mut Run::new(&api, request, instances, journal);
    match request.verb() {
        Verb::Unspecified => return Err(Halt::bad_request("verb")),
        Verb::Discover => return discover::discover(run).await.map(Outcome::Discovered),
        Verb::Check => return check::check(run).await.map(Outcome::Facts),
        _ if request.operation.is_empty() => return Err(Halt::bad_request("operation")),
        _ if request.prefix.is_empty() => return Err(Halt::bad_request("prefix")),
        Verb::Probe | Verb::Act => task::act(run, request.task()).await?,
        Verb::Undo => task::undo(run, request.task()).await?,
        Verb::Release => task::release(run).await?,
    }
    Ok(Outcome::Done(Done {}))
}

/// The reply of a run that has not reached its end.
fn outcome(verb: Verb, halt: Halt, memo: String) -> Outcome {
    let pending =
        |message, percent, has_acted| Outcome::Pending(Pending { message, percent, memo, has_acted });
    match (verb, halt) {
        (Verb::Check, halt) => {
            Outcome::Facts(SnapshotFacts { error: Some(halt.into_diagnostic()), ..SnapshotFacts::default() })
        }
        (Verb::Discover, halt) => Outcome::Failed(halt.into_diagnostic()),
        (_, Halt::Waiting { message, percent }) => pending(message, percent, false),
        (_, Halt::Acted(message)) => pending(message, None, true),
        (_, Halt::Call(error)) if error.is_transient() => pending(error.to_string(), None, false),
        // The task is not done. Acting on it reports the failure.
        (Verb::Probe, Halt::Failed(diagnostic)) => pending(diagnostic.message, None, false),
        (_, halt) => Outcome::Failed(halt.into_diagnostic()),
    }
}

#[cfg(test)]
mod tests {
    use pgleap_proto::Code;

    use super::*;

    #[test]
    fn throttling_keeps_the_memo_of_a_task_and_is_an_error_of_check() {
        let throttled = || {
            let (code, message) = ("Throttling".to_owned(), "Rate exceeded".to_owned());
            Halt::Call(CallError::Reply { status: 400, code, message })
        };
        let Outcome::Pending(pending) = outcome(Verb::Act, throttled(), "memo".to_owned()) else { panic!() };
        assert_eq!((pending.memo.as_str(), pending.has_acted), ("memo", false));
        assert!(pending.message.contains("Throttling: Rate exceeded"));
        let Outcome::Facts(facts) = outcome(Verb::Check, throttled(), String::new()) else { panic!() };
        assert!(facts.error.unwrap().is(Code::ProviderUnavailable));
    }
}
