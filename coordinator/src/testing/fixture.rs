//! A whole coordinator over mutual TLS, with fake agents on four hosts.

use std::path::PathBuf;

use pgleap_common::tls::{self, Role, TlsIdentity};
use pgleap_core::check::testing::of;
use pgleap_core::fleet::samples::{LEDGER, TRAFFIC};
use pgleap_proto::agent::InspectReply;
use pgleap_proto::fleet::ApplyFleetRequest;
use pgleap_proto::fleet::fleet_client::FleetClient;
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use super::{Behaviour, FakeAgent, Pki};
use crate::serve::{Coordinator, ServeConfig, ServeError};

pub struct Fixture {
    pub pki: Pki,
    tls_dir: PathBuf,
    data: tempfile::TempDir,
    pub agents: Vec<FakeAgent>,
    pub toml: String,
}

pub struct Serving {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), ServeError>>,
    pub address: String,
}

impl Fixture {
    /// The fleet of the planner's tests, with its agents on loopback addresses.
    pub async fn new() -> Fixture {
        Fixture::of(LEDGER.to_owned()).await
    }

    /// The same with poolers and a balancer.
    pub async fn movable() -> Fixture {
        Fixture::of(format!("{LEDGER}{TRAFFIC}")).await
    }

    pub async fn of(mut toml: String) -> Fixture {
        let pki = Pki::new();
        let mut agents = Vec::new();
        for n in 1..=4 {
            let (host, agent) = (format!("db{n}"), FakeAgent::new(&format!("db{n}")));
            let listener = TcpListener::bind(format!("127.0.0.{n}:0")).await.unwrap();
            let address = agent.serve(&pki.identity(Role::Agent, &host), listener);
            toml = toml.replace(&format!("10.0.0.{n}:7432"), &address.to_string());
            agents.push(agent);
        }
        let fleet = pgleap_core::fleet::parse(&toml, "test").unwrap();
        let case = of(fleet.cluster("ledger").unwrap().clone());
        for (n, agent) in agents.iter().enumerate() {
            let host = format!("db{}", n + 1);
            // The first node of each cluster is its primary.
            if case.cluster.old.nodes[1..].iter().any(|node| node.host == host)
                || case.cluster.new.nodes[1..].iter().any(|node| node.host == host)
            {
                agent.demote();
            }
            if let Some(reply) = case.facts.replies.get(&host) {
                agent.inspected(reply.clone());
            }
        }
        let tls_dir = pki.issue(Role::Coordinator, "c1");
        Fixture { pki, tls_dir, data: tempfile::tempdir().unwrap(), agents, toml }
    }

    /// Healthy facts of a host.
    pub fn facts(&self, host: &str) -> InspectReply {
        let fleet = pgleap_core::fleet::parse(&self.toml, "test").unwrap();
        of(fleet.cluster("ledger").unwrap().clone()).facts.replies[host].clone()
    }

    pub async fn serve(&self) -> Serving {
        let config = ServeConfig {
            data_dir: self.data.path().join("data"),
            listen: "127.0.0.1:0".parse().unwrap(),
            tls_dir: self.tls_dir.clone(),
            member: 1,
            advertise: None,
            begin: true,
            join: vec![],
            metrics: None,
            web: None,
            notify_dir: Default::default(),
        };
        let coordinator = Coordinator::open(config).await.unwrap();
        let address = coordinator.address().to_string();
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(coordinator.run(async {
            let _ = stopped.await;
        }));
        Serving { stop, task, address }
    }

    pub async fn client(&self, serving: &Serving, role: Role) -> FleetClient<Channel> {
        let identity: TlsIdentity = self.pki.identity(role, "alice");
        let endpoint = tls::endpoint(&serving.address).unwrap();
        FleetClient::new(identity.connect(&endpoint, Role::Coordinator, "").await.unwrap())
    }

    pub fn apply(&self) -> ApplyFleetRequest {
        ApplyFleetRequest { toml: self.toml.clone(), source: "ledger.toml".into(), request_id: "a-1".into() }
    }
}

impl Serving {
    pub async fn stop(self) {
        self.stop.send(()).unwrap();
        let ended = tokio::time::timeout(std::time::Duration::from_secs(3), self.task).await;
        ended.expect("it stops without waiting for followers").unwrap().unwrap();
    }
}

/// The fleet file: canary is on db1 and db2, ledger on db3 and db4, and shop shares a host with each of them.
fn fleet(more: &str) -> String {
    let mut toml = "[fleet]\nname = \"production\"\n".to_owned();
    for n in 1..=4 {
        toml += &format!("[[host]]\nname = \"db{n}\"\nagent = \"10.0.0.{n}:7432\"\nrack = \"r{}\"\n", n % 2);
    }
    toml += more;
    for (n, (name, old, new)) in [("canary", 1, 2), ("shop", 1, 4), ("ledger", 3, 4)].into_iter().enumerate()
    {
        let port = 5432 + n;
        toml += &format!(
            r#"
[[cluster]]
name = "{name}"
[cluster.old]
version = 15
bin_dir = "/usr/lib/postgresql/15/bin"
replication = {{ user = "replicator", passfile = "/var/lib/postgresql/.pgpass" }}
[[cluster.old.node]]
name = "{name}-1"
host = "db{old}"
port = {port}
data_dir = "/var/lib/postgresql/15/{name}"
[cluster.new]
version = 18
bin_dir = "/usr/lib/postgresql/18/bin"
[[cluster.new.node]]
name = "{name}-2"
host = "db{new}"
port = {port}
seed_dir = "/var/lib/postgresql/15/{name}"
data_dir = "/var/lib/postgresql/18/{name}"
"#
        );
    }
    toml
}

pub const WAVES: &str = "[[wave]]\nclusters = [\"canary\"]\n[[wave]]\nrest = true\n";

pub async fn fixture(more: &str) -> Fixture {
    let fixture = Fixture::of(fleet(more)).await;
    for agent in &fixture.agents {
        agent.inspected(Default::default());
    }
    let spec = pgleap_core::fleet::parse(&fixture.toml, "test").unwrap();
    for cluster in spec.clusters {
        for (host, reply) in of(cluster).facts.replies {
            fixture.agents[host[2..].parse::<usize>().unwrap() - 1].also_inspected(reply);
        }
    }
    fixture
}

/// Makes a host's agent block in this step until the sender sends true.
pub fn held_up(fixture: &Fixture, host: usize, step: &str) -> watch::Sender<bool> {
    let (go, wait) = watch::channel(false);
    fixture.agents[host - 1].script(step, [Behaviour::Hold(wait)]);
    go
}
