//! Changes the port of a member's PostgreSQL in Patroni's configuration file.

use std::time::Duration;

use pgleap_common::patroni::{Config, POST};
use serde_json::json;

use super::validator::port;
use super::{Daemon, cycles};
use crate::context::Context;
use crate::error::{Code, Result, StepError, WithContext};
use crate::host::durable;

const RELOAD_TIMEOUT: Duration = Duration::from_secs(120);

impl Daemon<'_> {
    /// Edits the file, and has Patroni restart the server.
    pub async fn change_port(&self, cx: &Context, to: u32) -> Result<()> {
        let file = self.file()?;
        let context = || format!("could not change the port in \"{}\"", file.display());
        let before = std::fs::read_to_string(file).with_context(context)?;
        let after = with_port(&before, self.node.port, to);
        let parsed = Config::parse(&after, &file.to_string_lossy()).with_context(context)?;
        let hint = format!(
            "Set the port of postgresql.listen and postgresql.connect_address to {to} yourself, then retry."
        );
        if [&parsed.listen, &parsed.connect_address].iter().any(|address| port(address) != Some(to)) {
            return Err(StepError::new(Code::PatroniFileMismatch, context()).with_hint(hint));
        }
        if after != before {
            durable::rewrite(file, after.as_bytes())
                .with_context(context)
                .map_err(|error| error.with_hint(hint))?;
        }
        self.rest().change(POST, "/reload", &json!({})).await.with_context(context)?;
        cycles(&cx.config, self.scope(), self.rest(), RELOAD_TIMEOUT).await?;
        self.restart().await.map(drop)
    }
}

fn with_port(text: &str, from: u32, to: u32) -> String {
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
