//! Drives an application that holds its database connections itself. The application takes part through a
//! hook of this host: an executable or a URL. docs/hooks.md describes the contract. The agent runs only hooks
//! of agent.toml; a fleet file can merely name one.

mod exec;
mod url;

use std::time::Duration;

use async_trait::async_trait;
use pgleap_proto::node::Node;
use pgleap_system::config::HookConfig;
use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext};
use serde::{Deserialize, Serialize};

use super::driver::{Armed, Driver, Ends, Pause, Resumed, SessionPools};

/// Time limit of every event but a pause.
const EVENT_TIMEOUT: Duration = Duration::from_secs(10);

/// One hook.
#[derive(Debug)]
pub struct HookDriver {
    hook: HookConfig,
    operation: String,
    drain: Duration,
    aliases: Option<Vec<String>>,
}

/// The message to the hook.
#[derive(Debug, Serialize)]
struct Event<'a> {
    operation: &'a str,
    hook: &'a str,
    event: &'a str,
    from: Server<'a>,
    to: Server<'a>,
    drain_ms: u64,
    deadline_ms: u64,
}

#[derive(Debug, Serialize)]
struct Server<'a> {
    host: &'a str,
    port: u32,
}

/// The hook's reply. Every field is optional, and the agent ignores unknown ones.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
struct HookReply {
    #[serde(default)]
    aliases: Vec<String>,
    #[serde(default)]
    busy: Vec<i32>,
}

/// How a call ended.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    /// Exit code 0, or status 200.
    Done(String),
    /// Exit code 3, or status 409.
    Busy(String),
}

impl HookReply {
    fn read(text: &str) -> Result<HookReply, serde_json::Error> {
        if text.trim().is_empty() { Ok(HookReply::default()) } else { serde_json::from_str(text) }
    }
}

fn server(node: &Node) -> Server<'_> {
    Server { host: &node.address, port: node.port }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl HookDriver {
    /// Creates the driver without calling the hook.
    pub fn new(hook: HookConfig, operation: &str, drain: Duration) -> HookDriver {
        HookDriver { hook, operation: operation.to_owned(), drain, aliases: None }
    }

    /// Sends one event. The first part of the result is `false` if the hook is busy.
    async fn send(&self, event: &str, ends: &Ends, limit: Duration) -> Result<(bool, HookReply)> {
        let name = &self.hook.name;
        let context = || format!("hook \"{name}\" failed on event \"{event}\"");
        let message = Event {
            operation: &self.operation,
            hook: name,
            event,
            from: server(&ends.from),
            to: server(&ends.to),
            drain_ms: millis(self.drain),
            deadline_ms: millis(limit),
        };
        let message = serde_json::to_vec(&message).with_context(context)?;
        let sent = match &self.hook.url {
            Some(address) => url::send(address, message, limit).await,
            None => exec::send(&self.hook.exec, message, limit).await,
        };
        let outcome = sent.map_err(|error| error.context(context())).with_code(Code::HookFailed)?;
        let (done, text) = match &outcome {
            Outcome::Done(text) => (true, text),
            Outcome::Busy(text) => (false, text),
        };
        match HookReply::read(text) {
            Ok(reply) => Ok((done, reply)),
            // The hook has done its work, so an invalid reply does not matter. Only `stage` requires a valid
            // reply, because nothing depends on it yet.
            Err(error) if event == "stage" => Err(error)
                .with_context(|| format!("{}: its reply is not a JSON object", context()))
                .with_code(Code::HookFailed),
            Err(_) => Ok((done, HookReply::default())),
        }
    }

    async fn send_required(&self, event: &str, ends: &Ends) -> Result<HookReply> {
        match self.send(event, ends, EVENT_TIMEOUT).await? {
            (true, reply) => Ok(reply),
            (false, _) => Err(StepError::new(
                Code::HookFailed,
                format!("hook \"{}\" reported busy on event \"{event}\"", self.hook.name),
            )
            .with_detail("Only event \"pause\" may report busy.")),
        }
    }
}

#[async_trait]
impl Driver for HookDriver {
    async fn arm(&mut self, ends: &Ends, _sessions: SessionPools) -> Result<Armed> {
        let mut aliases = self.send_required("stage", ends).await?.aliases;
        if aliases.is_empty() {
            aliases.push(self.hook.name.clone());
        }
        self.aliases = Some(aliases.clone());
        Ok(Armed { aliases, notes: Vec::new() })
    }

    async fn aliases(&mut self, _ends: &Ends) -> Result<Vec<String>> {
        Ok(self.aliases.clone().unwrap_or_else(|| vec![self.hook.name.clone()]))
    }

    async fn pause(&mut self, ends: &Ends, _aliases: &[String], limit: Duration) -> Result<Pause> {
        let (pids, reason) = match self.send("pause", ends, limit).await {
            Ok((true, _)) => return Ok(Pause::Acquired),
            Ok((false, reply)) => (reply.busy, format!("hook \"{}\" is busy", self.hook.name)),
            Err(error) => (Vec::new(), error.to_string()),
        };
        // The hook may have paused a part of its connections, or was killed while it paused them.
        self.send_required("resume", &ends.back()).await?;
        Ok(Pause::Busy { pids, reason })
    }

    async fn resume(&mut self, ends: &Ends, _paused: &[String]) -> Result<Resumed> {
        self.send_required("switch", ends).await?;
        self.send_required("resume", ends).await?;
        let note = format!("hook \"{}\" points to {}:{}", self.hook.name, ends.to.address, ends.to.port);
        Ok(Resumed { notes: vec![note], absent: None })
    }

    async fn keep(&mut self, _ends: &Ends) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    async fn forget(&mut self) -> Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_is_optional_but_must_be_json() {
        assert_eq!(HookReply::read("  \n").unwrap(), HookReply::default());
        let reply = HookReply::read(r#"{"aliases":["a"],"busy":[7],"more":{}}"#).unwrap();
        assert_eq!(reply, HookReply { aliases: vec!["a".into()], busy: vec![7] });
        assert!(HookReply::read("done").is_err());
    }
}
