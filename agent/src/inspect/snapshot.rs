//! What the provider says about a cluster that is to be seeded from a snapshot.

use std::time::Duration;

use pgleap_common::provider;
use pgleap_postgres::remote;
use pgleap_proto::agent::InspectRequest;
use pgleap_proto::node::Conninfo;
use pgleap_proto::snapshot::provider_reply::Outcome;
use pgleap_proto::snapshot::remark::Severity;
use pgleap_proto::snapshot::{Instances, ProviderRequest, Remark, SnapshotFacts, Verb};
use pgleap_system::error::{Code, Diagnostic};

/// The coordinator waits a minute for all facts of a host.
const TIMEOUT: Duration = Duration::from_secs(50);

pub(super) async fn facts(request: &InspectRequest) -> Option<SnapshotFacts> {
    let instances = request.instances.as_ref()?;
    let mut facts = match ask(instances).await {
        Ok(facts) => facts,
        Err(error) => return Some(SnapshotFacts { error: Some(error), ..SnapshotFacts::default() }),
    };
    // The new nodes have the login of the old ones.
    let login = request.nodes.iter().find_map(|query| query.node.as_ref()?.remote_login())?;
    for endpoint in &instances.new_endpoints {
        let login = Conninfo { host: endpoint.host.clone(), port: endpoint.port, ..login.clone() };
        facts.remarks.extend(remote::password(&login, "postgres").err().map(|error| Remark {
            severity: Severity::Error.into(),
            subject: instances.target.clone(),
            message: error.diagnostic.message,
            hint: error.diagnostic.hint,
        }));
    }
    Some(facts)
}

async fn ask(instances: &Instances) -> Result<SnapshotFacts, Diagnostic> {
    let request = ProviderRequest {
        verb: Verb::Check.into(),
        instances: Some(instances.clone()),
        ..ProviderRequest::default()
    };
    let unavailable = |message: &str| Diagnostic::new(Code::ProviderUnavailable, message);
    let reply = tokio::time::timeout(TIMEOUT, provider::call(&request)).await;
    match reply.map_err(|_| unavailable("the provider did not respond in time"))??.outcome {
        Some(Outcome::Facts(facts)) => Ok(facts),
        Some(Outcome::Failed(error)) => Err(error),
        Some(Outcome::Pending(pending)) => Err(unavailable(&pending.message)),
        Some(Outcome::Done(_) | Outcome::Discovered(_)) | None => {
            Err(unavailable("the provider sent no facts"))
        }
    }
}
