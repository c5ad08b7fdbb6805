//! Restarts the exporters when their server changes. They read its port from a file.

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use pgleap_proto::side::Side;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::installation::{Exporters, Member};
use pgleap_system::program::Program;
use serde::{Deserialize, Serialize};

use super::Latest;
use super::services::Situation;
use crate::task::Task;

/// The servers on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ports {
    /// That of the cluster that accepts writes, if it has one here.
    pub writer: u16,
    /// The other one.
    pub subscriber: Option<u16>,
}

impl Ports {
    /// `None` until the agent has written the file.
    pub fn read(file: &Path) -> Option<Ports> {
        serde_json::from_slice(&std::fs::read(file).ok()?).ok()
    }

    fn of(situation: &Situation<'_>, member: &Member) -> Ports {
        let (old, new) = (member.old.port, situation.new_port(member));
        let other = |port| (member.is_seeded && old != new).then_some(port);
        match situation.writer {
            Side::New if member.is_seeded => Ports { writer: new, subscriber: other(old) },
            _ => Ports { writer: old, subscriber: other(new) },
        }
    }
}

/// The task.
pub(super) struct Follower {
    config: Arc<AgentConfig>,
    exporters: Exporters,
    latest: Latest,
    needs_restart: bool,
}

impl Follower {
    pub fn new(config: Arc<AgentConfig>, exporters: Exporters, latest: Latest) -> Follower {
        Follower { config, exporters, latest, needs_restart: false }
    }
}

#[async_trait]
impl Task for Follower {
    async fn round(&mut self) -> Result<()> {
        let (members, file) = (&self.config.installation.members, &self.exporters.ports);
        let own = members.iter().find(|member| member.host == self.config.host);
        let Some((member, seen)) = own.zip((self.latest)()) else { return Ok(()) };
        let wanted = Ports::of(&Situation::new(super::writer(&self.config)?, members, &seen), member);
        let before = Ports::read(file);
        if before != Some(wanted) {
            self.needs_restart |= before.map_or(member.old.port, |ports| ports.writer) != wanted.writer;
            // It keeps the mode with which the playbook has created it.
            pgleap_system::durable::rewrite(file, serde_json::json!(wanted).to_string().as_bytes())
                .with_context(|| format!("could not write file \"{}\"", file.display()))?;
        }
        if let Some((program, arguments)) =
            self.exporters.restart.split_first().filter(|_| self.needs_restart)
        {
            Program::new(program)
                .args(arguments)
                .run()
                .await
                .with_context(|| "could not restart the exporters")?;
            self.needs_restart = false;
        }
        Ok(())
    }
}
