//! Changes the ports of a member in Patroni's configuration file.

use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use futures::future::join_all;
use pgleap_common::patroni::{Cluster, Config, Member, POST};
use pgleap_postgres::sql;
use pgleap_proto::node::Patroni;
use pgleap_system::config::AgentConfig;
use pgleap_system::context::Context;
use pgleap_system::durable;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use serde_json::json;

use super::Daemon;
use super::validator::port;

const RELOAD_TIMEOUT: Duration = Duration::from_secs(120);
const WAKE_TIMEOUT: Duration = Duration::from_secs(2);
const BIND_INTERVAL: Duration = Duration::from_millis(50);

/// A REST port between two Patronis. A load balancer's check waits there, instead of failing several times in a row.
pub(super) struct HeldPort(TcpListener);

impl HeldPort {
    /// Frees the port, and returns the waiting checks. They fail when they are dropped.
    fn release(self) -> Vec<TcpStream> {
        self.0
            .set_nonblocking(true)
            .map_or(Vec::new(), |()| self.0.incoming().map_while(std::io::Result::ok).collect())
    }
}

impl Daemon<'_> {
    /// Has the server use this port from its next restart on.
    pub async fn change_port(&self, to: u32) -> Result<()> {
        self.edit("postgresql", (self.node.port, to), |file| {
            [&file.listen, &file.connect_address].iter().all(|address| port(address) == Some(to))
        })?;
        let session = sql::connect_any(self.node).await?;
        let written = format!("SELECT FROM pg_file_settings WHERE name = 'port' AND setting = '{to}'");
        self.reload(|| async { session.execute(&written, &[]).await.is_ok_and(|rows| rows > 0) }).await
    }

    /// Stops the `old` member, and moves the REST API to its port, where it is `moved`.
    pub async fn take_rest_port(&self, cx: &Context, old: &Daemon<'_>, moved: &Daemon<'_>) -> Result<()> {
        super::check_scope(self.rest(), &self.patroni).await?;
        // Without the right to reload, the port would stay closed.
        self.wake().await?;
        self.edit_rest_port(moved)?;
        old.disable()?;
        let held = old.stop_and_hold(cx).await?;
        self.move_rest_port(moved, held).await
    }

    /// Moves the REST API to a port that is free or `held`, where it is `moved`.
    pub(super) async fn move_rest_port(&self, moved: &Daemon<'_>, held: Option<HeldPort>) -> Result<()> {
        self.edit_rest_port(moved)?;
        let _checks = held.map(HeldPort::release);
        self.reload(|| async { moved.is_running().await.unwrap_or(false) }).await
    }

    fn edit_rest_port(&self, moved: &Daemon<'_>) -> Result<()> {
        let [from, to] = [self, moved].map(|daemon| daemon.rest().address().port);
        self.edit("restapi", (from.into(), to.into()), |file| {
            file.rest.as_ref().is_some_and(|rest| rest.port == to)
        })
    }

    /// Stops Patroni, and holds the port of its REST API from the moment that it is free.
    pub(super) async fn stop_and_hold(&self, cx: &Context) -> Result<Option<HeldPort>> {
        let (mut stop, mut held) = (std::pin::pin!(self.command(cx, "stop", &self.own.stop)), None);
        loop {
            let ended = tokio::time::timeout(BIND_INTERVAL, &mut stop).await.ok().transpose()?;
            held = held.or_else(|| TcpListener::bind(self.rest().address().host_port()).ok().map(HeldPort));
            match (ended, &held) {
                (None, _) => {}
                (Some(()), Some(_)) => return Ok(held),
                (Some(()), None) => return self.stop(cx).await.map(|()| None),
            }
        }
    }

    fn edit(&self, section: &str, (from, to): (u32, u32), is_right: impl Fn(&Config) -> bool) -> Result<()> {
        let file = self.file()?;
        let context = || format!("could not change the port in \"{}\"", file.display());
        let before = std::fs::read_to_string(file).with_context(context)?;
        let after = with_port(&before, from, to);
        let hint = format!(
            "Set the port of {section}.listen and {section}.connect_address to {to} yourself, then retry."
        );
        if !is_right(&Config::parse(&after, &file.to_string_lossy()).with_context(context)?) {
            return Err(StepError::new(Code::PatroniFileMismatch, context()).with_hint(hint));
        }
        if after == before {
            return Ok(());
        }
        durable::rewrite(file, after.as_bytes()).with_context(context).map_err(|error| error.with_hint(hint))
    }

    /// Starts a cycle of the HA loop, with a patch that changes nothing.
    pub(super) async fn wake(&self) -> Result<()> {
        self.patch(&super::no_change()).await
    }

    /// The same on all members that allow it. The others notice a change within `loop_wait`.
    pub async fn wake_all(&self, config: &AgentConfig) {
        let cluster: Cluster = self.rest().get("/cluster").await.unwrap_or_default();
        let wake = |member: Member| async move {
            let address = Patroni { scope: self.scope().to_owned(), rest: member.api_url };
            Daemon::of(config, self.node, &address)?.wake().await
        };
        let _ = tokio::time::timeout(WAKE_TIMEOUT, join_all(cluster.members.into_iter().map(wake))).await;
    }

    async fn reload<F: Future<Output = bool>>(&self, is_applied: impl Fn() -> F) -> Result<()> {
        let context = || format!("could not have Patroni of node {} reload its file", self.node.name);
        self.rest().change(POST, "/reload", &json!({})).await.with_context(context)?;
        // A reload waits for the next cycle, which may have moved the REST API already.
        let _ = self.wake().await;
        let wait = Wait::of(RELOAD_TIMEOUT);
        while !is_applied().await {
            if !wait.again().await {
                return Err(StepError::new(Code::PatroniConfigurationNotApplied, context())
                    .with_hint("Check its log, then retry."));
            }
        }
        Ok(())
    }
}

pub(super) fn with_port(text: &str, from: u32, to: u32) -> String {
    let change = |line: &str| {
        let (before, after) = line.split_once(&format!(":{from}"))?;
        let is_address =
            ["listen:", "connect_address:"].iter().any(|key| before.trim_start().starts_with(key));
        (is_address && !after.starts_with(|c: char| c.is_ascii_alphanumeric()))
            .then(|| format!("{before}:{to}{after}"))
    };
    text.split_inclusive('\n').map(|line| change(line).unwrap_or_else(|| line.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_addresses_of_the_server_change() {
        let file = |port| {
            format!(
                "restapi:\r\n  listen: h:54330\npostgresql:\n  listen: '*:{port}' # all\r\n  connect_address: h:{port}\n  password: a:5433"
            )
        };
        assert_eq!(super::with_port(&file(5433), 5433, 5432), file(5432));
    }
}
