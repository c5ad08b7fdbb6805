//! Describes a cluster from its identifier.

use pgleap_proto::Code;
use pgleap_proto::snapshot::Instances;
use pgleap_proto::snapshot::instances::Service;

use crate::halt::{Halt, Result};
use crate::run::Run;
use crate::{check, endpoints, version};

pub async fn discover(run: &mut Run<'_>) -> Result<Instances> {
    let name = &run.names.source;
    let instance = run.api.instance(name).await?;
    let (service, name) = match instance.as_ref().map(|instance| instance.db_cluster_identifier()) {
        Some(None) => (Service::Rds, name.as_str()),
        Some(Some(cluster)) => (Service::Aurora, cluster),
        None => (Service::Aurora, name.as_str()),
    };
    let source = run.api.database(service, name).await?.ok_or_else(|| {
        let message = format!("region {} has no instance or cluster \"{name}\"", run.api.region);
        Halt::failed(Code::ProviderRefused, message, "Check the identifier, the region and the account.")
    })?;
    let head = &source.head;
    if let Some(remark) = check::unsupported(&source) {
        return Err(Halt::failed(Code::ProviderRefused, format!("{head}: {}", remark.message), remark.hint));
    }
    let first = endpoints::of_head(&source).ok_or_else(|| {
        Halt::failed(Code::ProviderRefused, format!("{head} has no endpoint"), "Wait until it is available.")
    })?;
    let predicted = endpoints::predict(&source, &run.names, source.replicas.len());
    Ok(Instances {
        service: service.into(),
        region: run.api.region.clone(),
        source: head.name.clone(),
        source_arn: head.arn.clone(),
        old_major: version::major(&head.version),
        old_endpoints: [vec![first], endpoints::of_replicas(&source)].concat(),
        new_endpoints: predicted.filter(|_| !run.names.target.is_empty()).unwrap_or_default(),
        ..run.instances.clone()
    })
}
