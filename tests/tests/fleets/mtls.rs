//! Tests authorization by trying every certificate on every port.
//!
//! Verifies that:
//! - plaintext connections and certificates of another CA are rejected;
//! - an agent accepts commands only from coordinators, and serves its files only to agents;
//! - the coordinator lets viewers read and operators act, and agents do neither;
//! - an agent whose identity does not match the fleet file is rejected;
//! - a whole fleet can replace its CA during an operation, without a restart.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use pgleap_common::tls::{self, Role, TlsFiles};
use pgleap_proto::agent::agent_client::AgentClient;
use pgleap_proto::agent::peer_client::PeerClient;
use pgleap_proto::agent::{
    HashRowsRequest, HelloRequest, LeadershipRequest, ManifestRequest, SlotPositionsRequest, TablesRequest,
};
use pgleap_proto::node::Node;
use pgleap_tests::harness::pgleap::Ran;
use pgleap_tests::harness::{Fleet, FleetOptions, eventually};
use pgleap_tests::scenario::LIMIT;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

async fn fleet() -> Result<Fleet> {
    fleet_of(1).await
}

async fn fleet_of(coordinators: usize) -> Result<Fleet> {
    let mut options = FleetOptions { coordinators, ..FleetOptions::default() };
    options.old.nodes.truncate(1);
    options.new_nodes.truncate(1);
    let fleet = Fleet::make(options).await?;
    fleet.apply().await?;
    Ok(fleet)
}

async fn as_holder(fleet: &Fleet, holder: &str, arguments: &[&str]) -> Result<Ran> {
    fleet.run_command(fleet.holder(holder, arguments), arguments, Duration::from_secs(60)).await
}

async fn channel(fleet: &Fleet, host: &str, holder: &str) -> Result<Channel> {
    let identity = TlsFiles::in_directory(&fleet.base.join("pki").join(holder)).load()?;
    let address = fleet.agent_address(host).unwrap_or_default();
    Ok(identity.connect(&tls::endpoint(&address)?, Role::Agent, host).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_port_enforces_certificate_roles() -> Result<()> {
    let mut fleet = fleet().await?;

    // A second fleet's CA, with the same names.
    let foreign = fleet.base.join("pki/foreign-ca").to_string_lossy().into_owned();
    fleet.base.run(fleet.base.join("bin/pgleap"), &["pki", "init", "--dir", &foreign]).await?;
    fleet.issue(&foreign, "coordinator", "c1", "foreign-coordinator").await?;
    fleet.issue(&foreign, "operator", "alice", "foreign-operator").await?;

    // The agent's command service.
    let hello = fleet.agent("n1", "coordinator").await?.hello(HelloRequest::default()).await?.into_inner();
    assert_eq!(hello.host, "n1");
    for holder in ["operator", "viewer", "agent-o1"] {
        let refused = match fleet.agent("n1", holder).await?.hello(HelloRequest::default()).await {
            Ok(_) => anyhow::bail!("the agent accepts commands from {holder}"),
            Err(status) => status,
        };
        assert_eq!(refused.code(), Code::PermissionDenied, "{holder}: {refused}");
    }
    // A client with the wrong CA rejects the agent's certificate. If it trusts the agent, the agent rejects the client.
    assert!(channel(&fleet, "n1", "foreign-coordinator").await.is_err());
    for file in ["tls.crt", "tls.key"] {
        let from = fleet.base.join("pki/foreign-coordinator").join(file);
        std::fs::create_dir_all(fleet.base.join("pki/mixed"))?;
        std::fs::copy(from, fleet.base.join("pki/mixed").join(file))?;
    }
    std::fs::copy(fleet.base.join("pki/ca/ca.crt"), fleet.base.join("pki/mixed/ca.crt"))?;
    let call = async || -> Result<()> {
        AgentClient::new(channel(&fleet, "n1", "mixed").await?).hello(HelloRequest::default()).await?;
        Ok(())
    };
    assert!(call().await.is_err(), "a foreign certificate was accepted");
    // Another host's name does not match the certificate.
    let identity = TlsFiles::in_directory(&fleet.base.join("pki/coordinator")).load()?;
    let address = fleet.agent_address("n1").unwrap_or_default();
    assert!(identity.connect(&tls::endpoint(&address)?, Role::Agent, "o1").await.is_err());
    // Plaintext requests get no response.
    let plain = Endpoint::from_shared(format!("http://{address}"))?.connect().await;
    if let Ok(channel) = plain {
        assert!(
            AgentClient::new(channel).hello(HelloRequest::default()).await.is_err(),
            "plaintext was answered"
        );
    }

    // The agent's files.
    for (holder, may) in [("agent-o1", true), ("coordinator", false), ("operator", false), ("viewer", false)]
    {
        let mut peer = PeerClient::new(channel(&fleet, "n1", holder).await?);
        let request = ManifestRequest { operation: "none".into(), sample_percent: 1, ..Default::default() };
        let code = match peer.manifest(request).await {
            Ok(reply) => reply.into_inner().message().await.err().map_or(Code::Ok, |status| status.code()),
            Err(status) => status.code(),
        };
        // An agent is authorized, but gets an error because no such offer exists.
        assert_eq!(code != Code::PermissionDenied, may, "{holder}: {code:?}");
        assert_ne!(code, Code::Ok, "{holder} was shown files that were not offered");
    }

    // Another host's agent may read the databases only after they were offered to it.
    let mut peer = PeerClient::new(channel(&fleet, "o1", "agent-n1").await?);
    let node = || Some(Node { name: "o1".into(), host: "o1".into(), ..Node::default() });
    let tables =
        TablesRequest { row_text: 0, node: node(), database: "postgres".into(), publication: String::new() };
    let rows = HashRowsRequest { node: node(), database: "postgres".into(), ..HashRowsRequest::default() };
    let slots = SlotPositionsRequest { node: node(), ..SlotPositionsRequest::default() };
    let refused = [
        peer.tables(tables).await.err(),
        peer.hash_rows(rows).await.err(),
        peer.slot_positions(slots).await.err(),
        peer.leadership(LeadershipRequest { node: node() }).await.err(),
    ];
    for refused in refused {
        let refused = refused.context("an agent reads data that was not offered to it")?;
        let names_both = refused.message().contains("node o1") && refused.message().contains("agent n1");
        assert!(refused.code() == Code::PermissionDenied && names_both, "{refused}");
    }

    // The coordinator.
    let file = fleet.write_file()?.to_string_lossy().into_owned();
    let acts: [&[&str]; 4] = [
        &["fleet", "apply", &file],
        &["start", "ledger", "--accept-warnings"],
        &["cancel", "ledger", "--yes"],
        &["retry", "ledger"],
    ];
    for act in acts {
        for holder in ["viewer", "agent-o1", "coordinator"] {
            let ran = as_holder(&fleet, holder, act).await?;
            ensure!(ran.code == 1 && ran.stderr.contains("PGL-8006"), "{holder} {act:?}: {}", ran.text());
        }
    }
    for (holder, may) in [("viewer", true), ("operator", true), ("agent-o1", false)] {
        for command in [&["status"] as &[&str], &["fleet", "show"]] {
            let ran = as_holder(&fleet, holder, command).await?;
            ensure!((ran.code == 0) == may, "{holder} {command:?}: {}", ran.text());
        }
    }
    let ran = as_holder(&fleet, "foreign-operator", &["status"]).await?;
    ensure!(ran.code == 4, "a foreign operator: {}", ran.text());
    fleet.passed();
    Ok(())
}

/// The agent of n1 is given the certificate of host o1.
#[tokio::test(flavor = "multi_thread")]
async fn agent_with_certificate_of_another_host_does_not_start() -> Result<()> {
    let mut fleet = fleet().await?;
    for (host, agent) in [("n1", "agent-n1"), ("o1", "agent-o1")] {
        fleet.kill_agent(host);
        let directory = fleet.base.join("pki").join(agent);
        std::fs::rename(&directory, fleet.base.join(format!("pki/swap-{host}")))?;
    }
    std::fs::rename(fleet.base.join("pki/swap-n1"), fleet.base.join("pki/agent-o1"))?;
    std::fs::rename(fleet.base.join("pki/swap-o1"), fleet.base.join("pki/agent-n1"))?;
    // It does not start, because its certificate and its configuration name different hosts.
    let refused = match fleet.start_agent("n1").await {
        Ok(()) => anyhow::bail!("an agent runs with another host's certificate"),
        Err(error) => format!("{error:#}"),
    };
    ensure!(refused.contains("n1") && refused.contains("o1"), "{refused}");
    fleet.passed();
    Ok(())
}

/// Whether an agent accepts this holder's certificate, regardless of whether it authorizes the call.
async fn is_accepted(fleet: &Fleet, host: &str, holder: &str) -> bool {
    let Ok(channel) = channel(fleet, host, holder).await else { return false };
    match AgentClient::new(channel).hello(HelloRequest::default()).await {
        Ok(_) => true,
        Err(status) => {
            !matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled)
        }
    }
}

/// Waits until every agent accepts the certificate of `coordinator`, and a coordinator that of `operator`. If `wanted`
/// is false, waits until they reject them.
async fn wait_until_accepted(fleet: &Fleet, coordinator: &str, operator: &str, wanted: bool) -> Result<()> {
    let what = format!("{coordinator} and {operator} to be accepted: {wanted}");
    eventually(&what, Duration::from_secs(60), || async {
        for host in fleet.host_names() {
            if is_accepted(fleet, &host, coordinator).await != wanted {
                return Ok(None);
            }
        }
        let ran = as_holder(fleet, operator, &["status"]).await?;
        ensure!(matches!(ran.code, 0 | 4), "{}", ran.text());
        Ok(((ran.code == 0) == wanted).then_some(()))
    })
    .await
}

/// Follows docs/security.md: trust both CAs, issue certificates from the new one, and then trust only the new one.
#[tokio::test(flavor = "multi_thread")]
async fn ca_is_replaced_without_restart_during_operation() -> Result<()> {
    let mut fleet = fleet_of(3).await?;
    let pki = fleet.base.join("pki");
    let path = |name: &str| pki.join(name).to_string_lossy().into_owned();
    let (old, new) = (path("ca/ca.crt"), path("ca2/ca.crt"));
    let pgleap = fleet.base.join("bin/pgleap");
    let mut holders = vec![("coordinator".to_owned(), "c1".to_owned(), "coordinator".to_owned())];
    holders.push(("operator".to_owned(), "alice".to_owned(), "operator".to_owned()));
    holders.extend(fleet.host_names().into_iter().map(|host| {
        let directory = format!("agent-{host}");
        ("agent".to_owned(), host, directory)
    }));

    let failpoint = fleet.hold_phase("upgrade").await?;
    fleet.pgleap_ok(&["start", "ledger", "--accept-warnings"]).await?;
    fleet.held(&failpoint.process, &failpoint.name, LIMIT).await?;

    // These certificates of the old CA are never renewed.
    fleet.issue(&path("ca"), "coordinator", "c1", "old-coordinator").await?;
    fleet.issue(&path("ca"), "operator", "alice", "old-operator").await?;
    fleet.base.run(&pgleap, &["pki", "init", "--dir", &path("ca2")]).await?;
    let trust = async |directory: &str, cas: &[&str]| -> Result<()> {
        let out = path(directory);
        let mut arguments = vec!["pki", "trust", "--out", &out];
        cas.iter().for_each(|ca| arguments.extend(["--ca", *ca]));
        fleet.base.run(&pgleap, &arguments).await.map(drop)
    };
    let issue = async |role: &str, name: &str, directory: &str, cas: &[&str]| -> Result<()> {
        let (ca, out) = (path("ca2"), path(directory));
        let mut arguments = vec!["pki", "issue", "--dir", &ca, "--role", role, "--name", name, "--out", &out];
        cas.iter().for_each(|ca| arguments.extend(["--trust", *ca]));
        fleet.base.run(&pgleap, &arguments).await.map(drop)
    };
    let both = [old.as_str(), new.as_str()];
    for (role, name, prefix) in [("coordinator", "c1", "coordinator"), ("operator", "alice", "operator")] {
        issue(role, name, &format!("both-{prefix}"), &both).await?;
        issue(role, name, &format!("new-{prefix}"), &[&new]).await?;
        trust(&format!("old-{prefix}"), &both).await?;
    }
    ensure!(
        !is_accepted(&fleet, "n1", "both-coordinator").await,
        "the new CA is trusted before it is installed"
    );

    for (_, _, directory) in &holders {
        trust(directory, &both).await?;
    }
    wait_until_accepted(&fleet, "both-coordinator", "both-operator", true).await?;
    for (role, name, directory) in &holders {
        issue(role, name, directory, &both).await?;
    }
    // These clients trust only the new CA, which proves that the daemons present their new certificates.
    wait_until_accepted(&fleet, "new-coordinator", "new-operator", true).await?;
    wait_until_accepted(&fleet, "old-coordinator", "old-operator", true).await?;
    for (_, _, directory) in &holders {
        trust(directory, &[&new]).await?;
    }
    wait_until_accepted(&fleet, "old-coordinator", "old-operator", false).await?;
    wait_until_accepted(&fleet, "new-coordinator", "new-operator", true).await?;

    // A leader change forces new connections in both directions. No process has been restarted.
    fleet.kill_leader().await?;
    fleet.release(&failpoint.process, &failpoint.name)?;
    fleet.wait_done(LIMIT).await?;
    for host in fleet.host_names() {
        ensure!(!fleet.has_ended(&host), "the agent of {host} has ended");
    }
    fleet.passed();
    Ok(())
}
