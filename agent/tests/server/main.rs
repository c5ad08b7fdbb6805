//! The server over real mutual TLS: which callers it accepts, and what the caller of a step receives.

#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers of tests may fail them")]

mod agent;
mod diagnostics;
#[path = "../fake/mod.rs"]
mod fake;
#[path = "../postgres/mod.rs"]
mod postgres;
mod starting;
#[path = "../support/mod.rs"]
mod support;

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use futures::StreamExt;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgleap_agent::server::{Server, StartError, prepare};
use pgleap_common::tls::{self, Role, TlsIdentity};
use pgleap_host::state::group::{self, ForgetError};
use pgleap_host::state::journal::JournalError;
use pgleap_proto::agent::agent_client::AgentClient;
use pgleap_proto::agent::{
    AgentIdentity, HelloReply, HelloRequest, LagRequest, ManifestRequest, StepEvent, StepRequest, Verb,
    finished::Outcome, step_event,
};
use pgleap_proto::caller::{Caller, Meant, NOT_MEANT};
use pgleap_proto::{Code as ErrorCode, Diagnostic};
use pgleap_system::peer_client;
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};
use tonic::{Code, Status, Streaming};

use agent::{Agent, directory};
use fake::caller::{self, GROUP};
use fake::certificates::Authority;
use fake::{Behaviour, Fake, World, request};
use support::until;

fn has_code(status: &Status, code: ErrorCode) -> bool {
    Diagnostic::from_status(status).is_some_and(|diagnostic| diagnostic.is(code))
}

/// The events up to the end of the stream, as text.
async fn words(mut stream: Streaming<StepEvent>) -> Vec<String> {
    let mut words = Vec::new();
    loop {
        match stream.message().await {
            Ok(Some(event)) => words.push(match event.kind.unwrap() {
                step_event::Kind::Log(line) => line.line,
                step_event::Kind::Progress(progress) => progress.message,
                step_event::Kind::Finished(finished) => match finished.outcome.unwrap() {
                    Outcome::Done(done) => format!("done, already: {}", done.already),
                    Outcome::Blocked(blocked) => format!("blocked: {}", blocked.reason),
                    Outcome::Failed(failed) => format!("failed: {}", failed.message),
                },
            }),
            Ok(None) => return words,
            Err(status) => words.push(format!("{:?}", status.code())),
        }
    }
}

#[tokio::test]
async fn agent_reports_same_journal_after_restart() {
    let agent = Agent::start(Behaviour::Plain).await;
    let first = agent.hello(Role::Coordinator).await.unwrap();
    assert_eq!((first.host.as_str(), first.version.as_str()), ("db1", env!("CARGO_PKG_VERSION")));
    let (directory, authority, world) = agent.stop().await;
    let agent = Agent::start_on(directory, authority, world).await;
    let second = agent.hello(Role::Coordinator).await.unwrap();
    let (first, second) = (first.identity.unwrap(), second.identity.unwrap());
    assert_eq!(first.journal, second.journal);
    assert_ne!(first.incarnation, second.incarnation);
    assert!(first.generation < second.generation);
}

/// An operation's worth of agents: restarted, restored from a copy of its state directory, and the first one again.
#[tokio::test]
async fn agent_restored_from_backup_is_detected_and_runs_no_step() {
    let agent = Agent::start(Behaviour::Plain).await;
    let known = agent.greeted_by(GROUP, None).await.unwrap().identity;
    let stream = agent.run(request("s", 1, 1, Verb::Do)).await.unwrap();
    let events: Vec<StepEvent> = stream.map(Result::unwrap).collect().await;
    let written = events.last().unwrap().generation;
    let after = agent.greeted_by(GROUP, known.clone()).await.unwrap();
    assert!(after.remembers, "it continued writing");
    assert_eq!(after.identity.as_ref().unwrap().generation, written, "sent with the outcome");
    let known = after.identity;

    let (directory, authority, world) = agent.stop().await;
    let image = std::fs::read(directory.path().join("journal.redb")).unwrap();
    let agent = Agent::start_on(directory, authority, world).await;
    let restarted = agent.greeted_by(GROUP, known.clone()).await.unwrap();
    assert!(restarted.remembers, "a restart");
    let status = agent.run_as(meaning(known.as_ref()), request("s", 1, 2, Verb::Do)).await.unwrap_err();
    assert_eq!(status.code(), NOT_MEANT, "{status}");
    assert!(has_code(&status, ErrorCode::AgentRestarted), "{status}");
    drop(agent.run(request("s", 1, 2, Verb::Do)).await.unwrap());
    let newest = agent.greeted_by(GROUP, None).await.unwrap().identity;

    let (directory, authority, world) = agent.stop().await;
    std::fs::write(directory.path().join("journal.redb"), &image).unwrap();
    let calls = world.calls().len();
    let mut agent = Agent::start_on(directory, authority, world).await;
    for _ in 0..3 {
        assert!(!agent.greeted_by(GROUP, newest.clone()).await.unwrap().remembers, "restored");
        assert!(agent.greeted_by(GROUP, known.clone()).await.unwrap().remembers, "from then");
        let status = agent.run_as(meaning(newest.as_ref()), request("s", 1, 1, Verb::Do)).await.unwrap_err();
        assert_eq!(status.code(), NOT_MEANT, "{status}");
        // However often it is restarted since.
        let (directory, authority, world) = agent.stop().await;
        agent = Agent::start_on(directory, authority, world).await;
    }
    assert_eq!(agent.world.calls().len(), calls, "a call that means another agent acts on nothing");
}

fn meaning(identity: Option<&AgentIdentity>) -> Caller {
    Caller { group: GROUP.into(), meant: identity.map(Meant::from) }
}

#[tokio::test]
async fn agent_obeys_only_the_first_coordinator_group() {
    let agent = Agent::start(Behaviour::Plain).await;
    // Until the agent is bound, every group may read, and reading does not bind it.
    let identity = agent.greeted_by("second", None).await.unwrap().identity;
    let first = Caller { group: "first".into(), ..meaning(identity.as_ref()) };
    let second = Caller { group: "second".into(), ..meaning(identity.as_ref()) };
    let unnamed = Caller { group: String::new(), ..first.clone() };
    let code = async |caller: &Caller, attempt| {
        let reply = agent.run_as(caller.clone(), request("s", 1, attempt, Verb::Do)).await;
        reply.map(drop).map_err(|status| status.code())
    };
    assert_eq!(code(&unnamed, 1).await, Err(Code::InvalidArgument));
    assert_eq!(code(&Caller { meant: None, ..first.clone() }, 1).await, Err(Code::InvalidArgument));
    assert_eq!(code(&first, 1).await, Ok(()));
    assert_eq!(code(&second, 2).await, Err(Code::PermissionDenied));
    assert_eq!(code(&unnamed, 3).await, Err(Code::PermissionDenied));
    let refused = agent.greeted_by("second", None).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert!(has_code(&refused, ErrorCode::OtherGroup), "{refused}");
    for name in ["group first", "second", "coordinator c1", "pgleap-agent forget-group"] {
        assert!(refused.message().contains(name), "{refused}");
    }

    let (directory, authority, world) = agent.stop().await;
    let config = fake::config(directory.path(), "db1");
    let agent = Agent::start_on(directory, authority, world).await;
    assert!(agent.greeted_by("second", None).await.is_err(), "it outlives a restart");
    let error = group::forget(&config, true).unwrap_err();
    assert!(matches!(error, ForgetError::Journal(JournalError::InUse(_))), "{error}");
    let (directory, authority, world) = agent.stop().await;
    assert_eq!(group::forget(&config, false).unwrap().as_deref(), Some("first"));
    assert_eq!(group::forget(&config, false).unwrap(), None);
    let agent = Agent::start_on(directory, authority, world).await;
    let identity = agent.greeted_by("second", None).await.unwrap().identity;
    let second = Caller { group: "second".into(), ..meaning(identity.as_ref()) };
    drop(agent.run_as(second, request("s", 1, 5, Verb::Do)).await.unwrap());
    assert!(agent.greeted_by("first", None).await.is_err());
}

#[tokio::test]
async fn forget_group_is_refused_while_steps_are_open() {
    let agent = Agent::start(Behaviour::Hold).await;
    let _running = agent.run(request("s", 1, 1, Verb::Do)).await.unwrap();
    until("the step acts", || agent.world.calls().contains(&"act")).await;
    let (directory, ..) = agent.stop().await;
    let config = fake::config(directory.path(), "db1");
    let error = group::forget(&config, false).unwrap_err().to_string();
    assert!(error.contains("s of operation c-000001") && error.contains("--abandon-steps"), "{error}");
    assert_eq!(group::forget(&config, true).unwrap().as_deref(), Some(GROUP));

    let elsewhere = self::directory();
    let error = group::forget(&fake::config(elsewhere.path(), "db1"), true).unwrap_err();
    assert!(matches!(error, ForgetError::NoJournal(_)), "{error}");
}

#[tokio::test]
async fn agent_refuses_every_role_but_coordinator() {
    let agent = Agent::start(Behaviour::Plain).await;
    for role in [Role::Agent, Role::Operator, Role::Viewer] {
        let status = agent.hello(role).await.unwrap_err();
        assert_eq!(status.code(), Code::PermissionDenied, "{role}");
        assert!(
            has_code(&status, ErrorCode::PermissionDenied) && status.message().contains("coordinator"),
            "{status}"
        );
        let mut client = agent.client(role).await;
        let status = client.run_step(request("s", 1, 1, Verb::Do)).await.unwrap_err();
        assert_eq!(status.code(), Code::PermissionDenied, "{role}");
        let status = client.lag(LagRequest::default()).await.unwrap_err();
        assert_eq!(status.code(), Code::PermissionDenied, "{role}");
    }
    assert!(agent.world.calls().is_empty());
}

#[tokio::test]
async fn agent_refuses_clients_without_certificate_of_its_ca() {
    let agent = Agent::start(Behaviour::Plain).await;
    let ca = std::fs::read(agent.directory.path().join("tls/ca.crt")).unwrap();
    let ca = tonic::transport::Certificate::from_pem(ca);
    let none = ClientTlsConfig::new().ca_certificate(ca).domain_name("db1.agent.pgleap.internal");
    // With TLS 1.3 a refused client learns it from its first call.
    let endpoint = Endpoint::from_shared(format!("https://{}", agent.address)).unwrap();
    let refused = match endpoint.tls_config(none).unwrap().connect().await {
        Ok(channel) => AgentClient::new(channel).hello(HelloRequest::default()).await.is_err(),
        Err(_) => true,
    };
    assert!(refused, "no certificate");

    let stranger = Authority::new().issue(&agent.directory.path().join("x"), Role::Coordinator, "c");
    assert!(agent.channel(&stranger).await.is_err(), "another authority");

    let plain = Endpoint::from_shared(format!("http://{}", agent.address)).unwrap().connect().await;
    let refused = match plain {
        Ok(channel) => AgentClient::new(channel).hello(HelloRequest::default()).await.is_err(),
        Err(_) => true,
    };
    assert!(refused, "plaintext");
}

#[tokio::test]
async fn peer_calls_require_agent_role_and_expected_host() {
    let agent = Agent::start(Behaviour::Plain).await;
    let address = agent.address.to_string();
    let manifest = ManifestRequest::default;

    let identity = agent.holder(Role::Agent, "db2");
    let mut peer = peer_client::connect(&address, "db1", &identity).await.unwrap();
    let status = peer.manifest(manifest()).await.map(drop).unwrap_err();
    assert_ne!(status.code(), Code::PermissionDenied, "an agent may ask: {status}");

    let identity = agent.holder(Role::Coordinator, "c1");
    let mut peer = peer_client::connect(&address, "db1", &identity).await.unwrap();
    let status = peer.manifest(manifest()).await.map(drop).unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied);

    let identity = agent.holder(Role::Agent, "db2");
    let error = peer_client::connect(&address, "db9", &identity).await.unwrap_err();
    assert!(error.message.contains("host db9") && error.message.contains(&address), "{error}");
}

#[tokio::test]
async fn unreachable_peer_agent_gives_clear_error() {
    let directory = directory();
    let identity = Authority::new().issue(directory.path(), Role::Agent, "db2");
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    drop(listener);
    let error = peer_client::connect(&address, "db1", &identity).await.unwrap_err();
    assert!(error.is(ErrorCode::PeerAgentUnreachable) && error.message.contains("refused"), "{error}");
    let error = peer_client::connect("not an address", "db1", &identity).await.unwrap_err();
    assert!(error.message.contains("not an address"), "{error}");
}

#[tokio::test]
async fn step_stream_ends_with_outcome() {
    let agent = Agent::start(Behaviour::Plain).await;
    let events = words(agent.run(request("s", 1, 1, Verb::Do)).await.unwrap()).await;
    assert_eq!(events, ["acting", "done, already: false"]);
    let events = words(agent.run(request("s", 1, 1, Verb::Do)).await.unwrap()).await;
    assert_eq!(events, ["done, already: false"]);
}

#[tokio::test]
async fn lost_connection_does_not_stop_step_and_next_call_joins() {
    let agent = Agent::start(Behaviour::Hold).await;
    let first = agent.run(request("s", 1, 1, Verb::Do)).await.unwrap();
    until("the step acts", || agent.world.calls().contains(&"act")).await;
    drop(first);
    let second = agent.run(request("s", 1, 1, Verb::Do)).await.unwrap();
    agent.world.release();
    assert_eq!(words(second).await, ["acting", "done, already: false"]);
    assert_eq!(agent.world.calls(), ["probe", "act", "verify"]);
}

#[tokio::test]
async fn refused_step_requests_return_distinct_grpc_codes() {
    let agent = Agent::start(Behaviour::Hold).await;
    let _running = agent.run(request("s", 2, 2, Verb::Do)).await.unwrap();
    let code = async |request| {
        let status = agent.run(request).await.map(drop).unwrap_err();
        assert_eq!(Diagnostic::from_status(&status).unwrap().to_string(), status.message());
        status.code()
    };
    assert_eq!(code(request("s", 1, 3, Verb::Do)).await, Code::Aborted);
    assert_eq!(code(request("s", 2, 1, Verb::Do)).await, Code::Aborted);
    assert_eq!(code(request("../s", 2, 3, Verb::Do)).await, Code::InvalidArgument);
    let _undoing = agent.run(request("s", 2, 3, Verb::Undo)).await.unwrap();
    assert_eq!(code(request("s", 2, 4, Verb::Do)).await, Code::FailedPrecondition);
}

#[tokio::test]
async fn restarted_agent_resumes_step_after_shutdown() {
    let agent = Agent::start(Behaviour::Hold).await;
    let stream = agent.run(request("s", 1, 1, Verb::Do)).await.unwrap();
    until("the step acts", || agent.world.calls().contains(&"act")).await;
    let (directory, authority, world) = agent.stop().await;
    assert_eq!(words(stream).await, ["acting", "Unavailable"]);
    world.release();
    let agent = Agent::start_on(directory, authority, world).await;
    let events = words(agent.run(request("s", 1, 1, Verb::Do)).await.unwrap()).await;
    assert_eq!(events, ["acting", "done, already: false"]);
}
