//! `pgleap evidence`: the row data that messages about an operation omit.

use clap::Args;
use pgleap_proto::fleet::EvidenceRequest;
use pgleap_proto::{Code, Diagnostic};

use super::output::Out;
use super::{Connection, Outcome};

#[derive(Debug, Args)]
pub struct Evidence {
    /// Cluster or operation
    name: String,
}

impl Evidence {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let request = EvidenceRequest { name: self.name.clone() };
        let reply = connection.open().await?.evidence(request).await?.into_inner();
        if out.json {
            out.value(&reply)?;
        } else {
            for host in &reply.hosts {
                for line in &host.lines {
                    out.line(&format!("{}: {line}", host.host))?;
                }
            }
            if reply.hosts.iter().all(|host| host.lines.is_empty()) {
                out.notice("no row data: \"pgleap status\" and \"pgleap events\" omit nothing");
            }
        }
        let missing: Vec<String> = reply
            .hosts
            .iter()
            .filter(|host| !host.error.is_empty())
            .map(|host| format!("could not read evidence from host \"{}\": {}", host.host, host.error))
            .collect();
        if missing.is_empty() {
            return Ok(());
        }
        Err(Diagnostic::new(Code::AgentUnreachable, missing.join("; ")).into())
    }
}
