//! Facts about a node's Patroni, for `check`. This module only reads.

use pgleap_common::patroni::{Cluster, Status};
use pgleap_host::fence;
use pgleap_host::patroni::{Daemon, member_name, permanent_slot, required_standbys, rest, source};
use pgleap_proto::agent::{PatroniFacts, PatroniMember};
use pgleap_proto::node::{Node, Patroni};
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Result, WithContext};
use serde_json::Value;

/// Queries Patroni's REST API. An error is part of the facts.
pub async fn facts(config: &AgentConfig, node: &Node, patroni: &Patroni) -> PatroniFacts {
    match query(config, node, patroni).await {
        Ok(facts) => facts,
        Err(error) => PatroniFacts {
            error: error.to_string(),
            diagnostic: Some(error.diagnostic),
            ..PatroniFacts::default()
        },
    }
}

async fn query(config: &AgentConfig, node: &Node, patroni: &Patroni) -> Result<PatroniFacts> {
    let rest = rest(config, patroni)?;
    let status: Status = rest.get("/patroni").await.with_context(|| "could not read Patroni's status")?;
    let cluster: Cluster = rest.get("/cluster").await.with_context(|| "could not list Patroni's members")?;
    let dynamic: Value =
        rest.get("/config").await.with_context(|| "could not read Patroni's configuration")?;
    let member = |member: &pgleap_common::patroni::Member| PatroniMember {
        name: member.name.clone(),
        role: member.role.clone(),
        address: member.host.clone(),
        port: member.port.into(),
        nofailover: member.is_tagged("nofailover"),
    };
    let name = member_name(&rest, &status, &cluster).await;
    let mode = &dynamic["synchronous_mode"];
    let file = fence::hba_file(node).await?.original()?;
    let daemon = Daemon::of(config, node, patroni)?;
    Ok(PatroniFacts {
        registers_service: daemon.registers_service(),
        holds_address: daemon.holds_address(),
        error: String::new(),
        diagnostic: None,
        version: status.patroni.version,
        scope: status.patroni.scope,
        permanent_slot: permanent_slot(&dynamic, &name).unwrap_or_default(),
        member: name,
        role: status.role,
        paused: status.pause || cluster.pause,
        members: cluster.members.iter().map(member).collect(),
        synchronous_mode: if mode.is_null() { String::new() } else { mode.to_string() },
        hba: source(&file, &dynamic).name().to_owned(),
        required_standbys: required_standbys(&dynamic),
        removal_refused: daemon
            .check_removable(config)
            .and_then(|()| daemon.check_takeover(config))
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default(),
    })
}
