//! Common parts of scenarios with clusters that Patroni manages: their options, requests to Patroni, and checks
//! of which Patroni manages which node.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio_postgres::NoTls;

use crate::harness::eventually;
use crate::harness::patroni::{Patroni, PatroniOptions};
use crate::harness::postgres::{PASSWORD, SUPERUSER, Server};
use crate::scenario::{Options, Scenario};
use crate::switching::{self, Side};

/// Scope of the Patroni that takes over new clusters.
const NEW_SCOPE: &str = "ledger18";
/// Timeout until pgleap has noticed and reported a failover.
pub const DETECTION_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a reload of the configuration.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(60);

impl PatroniOptions {
    /// Returns options with a long `ttl`, so that the leader keeps leading when a busy machine pauses.
    /// Scenarios that use them do not test spontaneous failovers.
    pub fn steady() -> Self {
        PatroniOptions { ttl: 120, ..PatroniOptions::default() }
    }

    /// Returns the same options for a new cluster beside the old one.
    #[must_use]
    pub fn for_new(self) -> Self {
        PatroniOptions { scope: NEW_SCOPE.into(), ..self }
    }
}

/// Returns the options of a scenario with traffic and few rows. Patroni manages its old cluster, which has this
/// many members.
pub fn options(members: usize, patroni: PatroniOptions) -> Options {
    let mut options = switching::options(&[]);
    options.rows = 300;
    let old = &mut options.fleet.old;
    old.tablespaces.clear();
    old.nodes = (1..=members).map(|n| format!("o{n}")).collect();
    old.patroni = Some(patroni);
    options
}

/// Whether the superuser can log in with its password over TCP from an address that belongs to no host.
pub async fn superuser_from_elsewhere(server: &Server) -> bool {
    let connected = async {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.bind(SocketAddr::from(([127, 0, 0, 2], 0)))?;
        let stream = socket.connect(format!("{}:{}", server.address, server.port).parse()?).await?;
        let mut config = tokio_postgres::Config::new();
        config.user(SUPERUSER).password(PASSWORD).dbname("postgres").application_name("Patroni");
        let (_client, _connection) = config.connect_raw(stream, NoTls).await?;
        anyhow::Ok(())
    };
    connected.await.is_ok()
}

impl Scenario {
    /// Returns the Patroni that runs a cluster, or will run it.
    pub fn patroni(&self, side: Side) -> Result<&Patroni> {
        let patroni = match side {
            Side::Old => &self.fleet.old.patroni,
            Side::New => &self.fleet.new_patroni,
        };
        patroni.as_ref().with_context(|| format!("no Patroni manages the {side:?} cluster"))
    }

    /// Like [`Scenario::patroni`], for callers that start, stop or wait for daemons.
    pub fn patroni_mut(&mut self, side: Side) -> Result<&mut Patroni> {
        let patroni = match side {
            Side::Old => &mut self.fleet.old.patroni,
            Side::New => &mut self.fleet.new_patroni,
        };
        patroni.as_mut().with_context(|| format!("no Patroni manages the {side:?} cluster"))
    }

    /// Kills a host's agent, and the Patroni daemons and servers of these nodes. The daemons must have been started by scripts.
    pub async fn lose_host(&mut self, host: &str, nodes: &[&str]) -> Result<()> {
        self.fleet.kill_agent(host);
        let members = [self.patroni(Side::Old)?, self.patroni(Side::New)?]
            .into_iter()
            .flat_map(|patroni| &patroni.members);
        for member in members.filter(|member| nodes.contains(&member.server.name.as_str())) {
            let pid = std::fs::read_to_string(member.config.with_file_name("pid"))?.trim().parse()?;
            nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL)?;
            member.server.kill().await?;
        }
        Ok(())
    }

    /// Starts the daemon of a member of the old cluster.
    pub fn start_member(&mut self, index: usize) -> Result<()> {
        let patroni = self.fleet.old.patroni.as_mut().context("no Patroni manages the old cluster")?;
        patroni.start(&self.fleet.base, index)
    }

    /// Makes Patroni on a cluster's first member read its configuration again, and waits until the cluster's
    /// leading PostgreSQL has done so too.
    pub async fn reload_patroni(&self, side: Side) -> Result<()> {
        let load_time = "SELECT pg_conf_load_time()";
        let loaded = self.leader(side).value("postgres", load_time).await?;
        self.patroni(side)?.reload(0).await?;
        eventually("the reload", RELOAD_TIMEOUT, || async {
            Ok((self.leader(side).value("postgres", load_time).await? != loaded).then_some(()))
        })
        .await
    }

    /// Returns the names of pgleap's slots on the leader of a cluster. A trailing slot counts only if it is alone.
    pub async fn pgleap_slots(&self, side: Side) -> Result<String> {
        let sql = "SELECT string_agg(slot_name, ' ' ORDER BY slot_name) FROM pg_replication_slots WHERE slot_name LIKE 'pgleap%' AND NOT temporary \
            AND slot_name NOT IN (SELECT slot_name || '_t' FROM pg_replication_slots)";
        Ok(self.leader(side).value("postgres", sql).await?.unwrap_or_default())
    }

    /// Checks that the Patroni that took over the new cluster has started every new node.
    pub async fn is_handed_over(&self) -> Result<()> {
        for node in &self.fleet.new {
            let started = node.value("postgres", "SHOW cluster_name").await?;
            ensure!(started.as_deref() == Some(NEW_SCOPE), "{}: cluster_name is {started:?}", node.name);
        }
        Ok(())
    }

    /// Moves writes to the new cluster, back, and to the new cluster again. Clients write more after each
    /// switchover. Checks that the two clusters are never open at the same time.
    pub async fn switch_three_times(&self) -> Result<()> {
        let watch = self.watch_sides();
        for _ in 0..3 {
            self.switch().await?;
            self.write_more(50).await?;
        }
        watch.end().await
    }
}
