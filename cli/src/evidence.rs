//! `pgleap evidence`: the row data that messages about an operation omit.

use clap::Args;
use pgleap_proto::fleet::EvidenceRequest;
use pgleap_proto::{Code, Diagnostic};

use super::output::Out;
use super::{Connection, Outcome};

#[derive(Debug, Args)]
pub struct Evidence {
    /// Cluster or operation
    #[arg(value_parser = super::values::name)]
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
                    out.line(&with_host(&host.host, line))?;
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

/// Log lines start with the name of their node, which is often that of the host.
fn with_host(host: &str, line: &str) -> String {
    let prefix = format!("{host}: ");
    format!("{prefix}{}", line.strip_prefix(&prefix).unwrap_or(line))
}

#[cfg(test)]
mod tests {
    use super::with_host;

    #[test]
    fn node_named_like_its_host_is_named_once() {
        assert_eq!(with_host("n1", "n1: ERROR"), "n1: ERROR");
        assert_eq!(with_host("db3", "n1: ERROR"), "db3: n1: ERROR");
    }
}
