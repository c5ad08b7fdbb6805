//! Checks that a new client would get through to the cluster that accepts writes.
//!
//! The agent has no client's password. But PgBouncer asks for one only after `auth_user` has logged in to the server and run
//! `auth_query` there, so the agent begins a login and leaves at that request.

use std::time::Duration;

use bytes::BytesMut;
use pgleap_system::error::{Code, Result, StepError};
use postgres_protocol::message::frontend::startup_message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::console::socket;
use super::{Driver, Ends, PgBouncerDriver};
use crate::pooler::console::column;

const LOGIN_TIMEOUT: Duration = Duration::from_millis(2500);
/// Refusals that concern only this user, database or socket.
const HARMLESS: [&str; 5] =
    ["login rejected", "no authentication method", "no such", "does not exist", "\"trust\" authentication"];

impl PgBouncerDriver {
    pub(super) async fn check_clients(&mut self, ends: &Ends) -> Result<()> {
        let pooler = format!("pooler {} on host {}", self.name, self.config.host);
        let broken = |message: String| StepError::new(Code::ClientPathBroken, message);
        let misdirected = self.aliases(&ends.back()).await?;
        if !misdirected.is_empty() {
            let Ends { from, .. } = ends;
            return Err(broken(format!(
                "{pooler} leads to the cluster that accepts no writes for {}",
                misdirected.join(", ")
            ))
            .with_hint(format!(
                "Point these entries to {}:{}, and reload it. Suspend configuration management.",
                from.address, from.port
            )));
        }
        let files = self.files()?;
        if !files.settings.iter().any(|(name, _)| name == "auth_user")
            && !files.entries().any(|(_, value)| value.contains("auth_user"))
        {
            return Ok(());
        }
        let aliases = self.aliases(ends).await?;
        let pools = self.control().await?.run("SHOW POOLS").await?;
        let listed = files
            .settings
            .iter()
            .rfind(|(name, _)| name == "auth_file")
            .and_then(|(_, path)| std::fs::read_to_string(path).ok());
        let logins = pools.iter().filter_map(|row| {
            Some((
                column(row, "cl_active")?.parse::<u32>().ok(),
                column(row, "database")?,
                column(row, "user")?,
            ))
        });
        let busiest = logins
            .filter(|(_, database, user)| {
                aliases.iter().any(|alias| alias == database)
                    && !listed.as_ref().is_some_and(|text| text.contains(&super::quoted(user)))
            })
            .max();
        let Some((_, database, user)) = busiest else { return Ok(()) };
        let refusal =
            match tokio::time::timeout(LOGIN_TIMEOUT, begin_login(&socket(&self.definition), database, user))
                .await
            {
                Ok(reply) => reply.unwrap_or_else(|error| Some(error.to_string())),
                Err(_) => Some(format!("no response within {} ms", LOGIN_TIMEOUT.as_millis())),
            };
        match refusal.filter(|text| !HARMLESS.iter().any(|harmless| text.contains(harmless))) {
            None => Ok(()),
            Some(text) => Err(broken(format!("new clients cannot log in through {pooler}: {text}"))
                .with_hint("See PgBouncer's log, and check auth_user, its password and auth_query. After a switchover, you can roll back.")),
        }
    }
}

/// Returns the error message, if there is one instead of an authentication request.
async fn begin_login(socket: &str, database: &str, user: &str) -> std::io::Result<Option<String>> {
    let (mut stream, mut startup) = (UnixStream::connect(socket).await?, BytesMut::new());
    startup_message([("user", user), ("database", database), ("application_name", "pgleap")], &mut startup)?;
    stream.write_all(&startup).await?;
    if stream.read_u8().await? != b'E' {
        return Ok(None);
    }
    let (length, mut fields) = (stream.read_u32().await?, Vec::new());
    stream.take(length.saturating_sub(4).min(4096).into()).read_to_end(&mut fields).await?;
    let message = fields.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(b"M"));
    Ok(Some(String::from_utf8_lossy(message.unwrap_or_default()).into_owned()))
}
