//! The client, and the calls that only read.

use std::error::Error;
use std::time::Duration;

use aws_config::retry::RetryConfig;
use aws_config::timeout::TimeoutConfig;
use aws_config::{BehaviorVersion, Region};
use aws_sdk_rds::Client;
use aws_sdk_rds::config::ProvideCredentials;
use aws_sdk_rds::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_rds::types::{DbCluster, DbInstance, DbSnapshot, Event, Parameter, SourceType};
use pgleap_proto::snapshot::instances::Service;
use pgleap_proto::{Code, Diagnostic};

use crate::halt::{CREDENTIALS_HINT, CallError, Halt, Result, causes};
use crate::resource::{Database, Kind, Resource, text};

/// Longer than any upgrade. AWS keeps events for 14 days.
const EVENT_MINUTES: i32 = 7 * 24 * 60;

/// How much of a log file is read.
const LOG_LINES: i32 = 200;

/// Collects all pages of a list call.
macro_rules! pages {
    ($call:expr) => {
        $call.into_paginator().items().send().try_collect().await
    };
}

pub struct Api {
    pub rds: Client,
    pub region: String,
}

impl Api {
    /// With an empty `region`, it is that of the environment.
    pub async fn connect(region: &str) -> Result<Api> {
        let timeouts = TimeoutConfig::builder()
            .connect_timeout(Duration::from_secs(5))
            .operation_attempt_timeout(Duration::from_secs(20))
            .operation_timeout(Duration::from_secs(60));
        let retries = RetryConfig::standard()
            .with_max_attempts(8)
            .with_initial_backoff(Duration::from_millis(200))
            .with_max_backoff(Duration::from_secs(3));
        let mut loader = aws_config::defaults(BehaviorVersion::latest())
            .timeout_config(timeouts.build())
            .retry_config(retries);
        if !region.is_empty() {
            loader = loader.region(Region::new(region.to_owned()));
        }
        let config = loader.load().await;
        let region = config.region().map(ToString::to_string).ok_or_else(|| {
            Halt::failed(
                Code::ProviderUnavailable,
                "no AWS region is set",
                "Name the region, or set AWS_REGION.",
            )
        })?;
        // Inside a call, missing credentials would look like a failure of the network.
        let credentials = match config.credentials_provider() {
            Some(provider) => provider.provide_credentials().await.map_err(|error| causes(&error)),
            None => Err("they have no provider".to_owned()),
        };
        let credentials = credentials.map_err(|cause| {
            Diagnostic::new(Code::ProviderUnavailable, format!("could not load AWS credentials: {cause}"))
                .with_hint(CREDENTIALS_HINT)
        })?;
        let config = aws_sdk_rds::config::Builder::from(&config).credentials_provider(credentials);
        Ok(Api { rds: Client::from_conf(config.build()), region })
    }

    /// Without a name: all in the region.
    pub async fn instances(&self, name: Option<&str>) -> Result<Vec<DbInstance>> {
        found(pages!(self.rds.describe_db_instances().set_db_instance_identifier(name.map(str::to_owned))))
    }

    /// Without a name: all in the region.
    pub async fn clusters(&self, name: Option<&str>) -> Result<Vec<DbCluster>> {
        found(pages!(self.rds.describe_db_clusters().set_db_cluster_identifier(name.map(str::to_owned))))
    }

    pub async fn instance(&self, name: &str) -> Result<Option<DbInstance>> {
        Ok(self.instances(Some(name)).await?.pop())
    }

    /// All instances in the region, and for Aurora all clusters.
    pub async fn everything(&self, service: Service) -> Result<Vec<Resource>> {
        let mut all: Vec<_> = self.instances(None).await?.iter().map(Resource::from).collect();
        if service == Service::Aurora {
            all.extend(self.clusters(None).await?.iter().map(Resource::from));
        }
        Ok(all)
    }

    pub async fn database(&self, service: Service, name: &str) -> Result<Option<Database>> {
        let mut database = Database::default();
        let mut replicas = Vec::new();
        match service {
            Service::Rds => {
                let Some(instance) = self.instance(name).await? else { return Ok(None) };
                let near = instance.read_replica_db_instance_identifiers().iter();
                replicas.extend(near.filter(|name| !name.starts_with("arn:")).cloned());
                database.head = Resource::from(&instance);
                database.primary = Some(instance);
            }
            Service::Aurora => {
                let Some(cluster) = self.clusters(Some(name)).await?.pop() else { return Ok(None) };
                for member in cluster.db_cluster_members() {
                    let name = text(member.db_instance_identifier());
                    if member.is_cluster_writer() == Some(true) {
                        database.primary = self.instance(&name).await?;
                    } else {
                        replicas.push(name);
                    }
                }
                database.head = Resource::from(&cluster);
                database.cluster = Some(cluster);
            }
        }
        replicas.sort();
        for name in replicas {
            database.replicas.extend(self.instance(&name).await?);
        }
        Ok(Some(database))
    }

    pub async fn snapshot(&self, name: &str) -> Result<Option<DbSnapshot>> {
        Ok(found(pages!(self.rds.describe_db_snapshots().db_snapshot_identifier(name)))?.pop())
    }

    /// The snapshots of an Aurora cluster, which may be gone.
    pub async fn snapshots_of(&self, cluster: &str) -> Result<Vec<Resource>> {
        let snapshots =
            found(pages!(self.rds.describe_db_cluster_snapshots().db_cluster_identifier(cluster)))?;
        Ok(snapshots.iter().map(Resource::from).collect())
    }

    pub async fn find(&self, kind: Kind, name: &str) -> Result<Option<Resource>> {
        let arn = match kind {
            Kind::Instance | Kind::Member => {
                return Ok(self.instance(name).await?.as_ref().map(Resource::from));
            }
            Kind::Cluster => return Ok(self.clusters(Some(name)).await?.first().map(Resource::from)),
            Kind::Snapshot => return Ok(self.snapshot(name).await?.as_ref().map(Resource::from)),
            Kind::ClusterSnapshot => {
                let call = self.rds.describe_db_cluster_snapshots().db_cluster_snapshot_identifier(name);
                return Ok(found(pages!(call))?.first().map(Resource::from));
            }
            Kind::Group => {
                let call = self.rds.describe_db_parameter_groups().db_parameter_group_name(name);
                found(pages!(call))?.first().map(|group| text(group.db_parameter_group_arn()))
            }
            Kind::ClusterGroup => {
                let call =
                    self.rds.describe_db_cluster_parameter_groups().db_cluster_parameter_group_name(name);
                found(pages!(call))?.first().map(|group| text(group.db_cluster_parameter_group_arn()))
            }
        };
        let Some(arn) = arn else { return Ok(None) };
        let tags = self.rds.list_tags_for_resource().resource_name(&arn).send().await?.tag_list().to_vec();
        let status = "available".to_owned();
        Ok(Some(Resource { kind, name: name.to_owned(), arn, status, tags, ..Resource::default() }))
    }

    /// All parameters of a group, also those that have their default.
    pub async fn parameters(&self, kind: Kind, group: &str) -> Result<Vec<Parameter>> {
        Ok(match kind {
            Kind::ClusterGroup => {
                pages!(self.rds.describe_db_cluster_parameters().db_cluster_parameter_group_name(group))?
            }
            _ => pages!(self.rds.describe_db_parameters().db_parameter_group_name(group))?,
        })
    }

    /// The parameters that a new group of the family would have.
    pub async fn defaults(&self, kind: Kind, family: &str) -> Result<Vec<Parameter>> {
        Ok(match kind {
            Kind::ClusterGroup => pages!(
                self.rds.describe_engine_default_cluster_parameters().db_parameter_group_family(family)
            )?,
            _ => pages!(self.rds.describe_engine_default_parameters().db_parameter_group_family(family))?,
        })
    }

    pub async fn upgrade_targets(&self, engine: &str, version: &str) -> Result<Vec<String>> {
        // A deprecated version is listed only on request.
        let call =
            self.rds.describe_db_engine_versions().engine(engine).engine_version(version).include_all(true);
        let versions = pages!(call)?;
        let own = versions.iter().filter(|listed| listed.engine_version() == Some(version));
        let targets = own.flat_map(|listed| listed.valid_upgrade_target());
        Ok(targets.map(|target| text(target.engine_version())).collect())
    }

    pub async fn is_orderable(&self, engine: &str, version: &str, class: &str) -> Result<bool> {
        let call = self.rds.describe_orderable_db_instance_options();
        Ok(!pages!(call.engine(engine).engine_version(version).db_instance_class(class))?.is_empty())
    }

    pub async fn events(&self, of: &Resource) -> Result<Vec<Event>> {
        let kind = if of.kind == Kind::Cluster { SourceType::DbCluster } else { SourceType::DbInstance };
        let call = self.rds.describe_events().source_type(kind).source_identifier(&of.name);
        Ok(pages!(call.duration(EVENT_MINUTES))?)
    }

    /// The beginning of the newest log file whose name contains `part`.
    pub async fn log(&self, instance: &str, part: &str) -> Result<Option<String>> {
        let call = self.rds.describe_db_log_files().db_instance_identifier(instance).filename_contains(part);
        let newest = pages!(call)?.into_iter().max_by_key(|file| file.last_written());
        let Some(name) = newest.and_then(|file| file.log_file_name) else { return Ok(None) };
        let call =
            self.rds.download_db_log_file_portion().db_instance_identifier(instance).log_file_name(name);
        Ok(call.marker("0").number_of_lines(LOG_LINES).send().await?.log_file_data)
    }
}

/// A list call for one name fails if there is no such resource.
fn found<T, E>(result: std::result::Result<Vec<T>, SdkError<E>>) -> Result<Vec<T>>
where
    E: ProvideErrorMetadata + Error + 'static,
{
    match result.map_err(CallError::from) {
        Err(error) if error.is_not_found() => Ok(Vec::new()),
        result => Ok(result?),
    }
}
