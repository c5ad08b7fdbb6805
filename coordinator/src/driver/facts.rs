//! Collects facts about a cluster from all its agents at once.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use pgleap_proto::agent::{InspectReply, InspectRequest};

use super::agents::Agents;
use crate::explain::{explain_status, no_response};
use pgleap_core::check::{Facts, files_needed, operation_queries, queries};
use pgleap_core::fleet::ClusterSpec;

/// Longest wait for one host. Inspection opens every database of every node on it.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(60);

impl Agents {
    /// Inspects the cluster through its agents. For an unreachable agent, the facts hold the reason.
    pub async fn facts(&self, cluster: &ClusterSpec) -> Facts {
        self.facts_with(cluster, true).await
    }

    /// Remote nodes are probed only for the start of an operation.
    pub(crate) async fn facts_with(&self, cluster: &ClusterSpec, probes: bool) -> Facts {
        let requests = if probes { queries(cluster) } else { operation_queries(cluster) };
        let facts = self.facts_by(cluster, requests).await;
        Facts { logins: self.first_logins(cluster, &facts).await.unwrap_or_default(), ..facts }
    }

    /// As [`Agents::facts`], with these requests by host.
    pub(super) async fn facts_by(
        &self,
        cluster: &ClusterSpec,
        requests: BTreeMap<String, InspectRequest>,
    ) -> Facts {
        let addresses = cluster.agents();
        let calls = requests.into_iter().map(|(host, request)| {
            let address = addresses.get(&host).cloned().unwrap_or_default();
            async move {
                let reply = self.inspect(&host, &address, request).await;
                (host, reply)
            }
        });
        let mut facts = Facts::default();
        for (host, reply) in join_all(calls).await {
            match reply {
                Ok(reply) => facts.replies.insert(host, reply).map(|_| ()),
                Err(why) => facts.unreachable.insert(host, why).map(|_| ()),
            };
        }
        // What the settings name is known only now.
        let calls = files_needed(cluster, &facts).into_iter().map(|(host, files)| {
            let address = addresses.get(&host).cloned().unwrap_or_default();
            async move {
                let request = InspectRequest { files, ..InspectRequest::default() };
                let reply = self.inspect(&host, &address, request).await;
                (host, reply)
            }
        });
        for (host, reply) in join_all(calls).await {
            match reply {
                Ok(reply) => {
                    facts.replies.entry(host).or_default().unreadable_files = reply.unreadable_files;
                }
                Err(why) => {
                    facts.replies.remove(&host);
                    facts.unreachable.insert(host, why);
                }
            }
        }
        let hosts = facts.unreachable.keys();
        facts.mismatches = hosts.filter_map(|host| Some((host.clone(), self.mismatch(host)?))).collect();
        facts
    }

    pub(super) async fn inspect(
        &self,
        host: &str,
        address: &str,
        request: InspectRequest,
    ) -> Result<InspectReply, String> {
        let ask = async {
            let mut client = self.client(host, address).await.map_err(|e| e.to_string())?;
            let reply = client.inspect(request).await.map_err(|status| {
                self.forget(host, address);
                format!("{address}: {}", explain_status(&status))
            })?;
            Ok(reply.into_inner())
        };
        let late = || Err(format!("{address}: {}", no_response(INSPECT_TIMEOUT)));
        // Callers nest and join this future, and each level would copy it on the stack.
        tokio::time::timeout(INSPECT_TIMEOUT, Box::pin(ask)).await.unwrap_or_else(|_| late())
    }
}
