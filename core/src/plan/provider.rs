//! What a plan has the provider of a managed cluster do, and the names of its resources.

use pgleap_proto::snapshot::instances::Service;
use pgleap_proto::snapshot::{Instances, Task};
use pgleap_proto::step::action::Kind;

use super::types::{Plan, PlannedStep};
use crate::check::owners::PREFIX;

impl PlannedStep {
    /// The provider's task, if the step is one.
    pub fn provider_task(&self) -> Option<Task> {
        let Some(Kind::ProviderTask(task)) = &self.action.kind else { return None };
        Some(task.task())
    }
}

impl Plan {
    /// Whether the new cluster is seeded from a snapshot.
    pub fn is_snapshot(&self) -> bool {
        self.resources().is_some()
    }

    /// None: the plan has another method.
    pub fn resources(&self) -> Option<Resources<'_>> {
        self.steps.iter().find_map(|step| match &step.action.kind {
            Some(Kind::ProviderTask(task)) => {
                Some(Resources { instances: task.instances.as_ref()?, tag: &task.tag })
            }
            _ => None,
        })
    }

    /// The step that has the provider do this task.
    pub fn step_of(&self, task: Task) -> Option<&PlannedStep> {
        self.steps.iter().find(|step| step.provider_task() == Some(task))
    }
}

/// Names an operation's resources for users. The provider's program derives the same names.
#[derive(Debug, Clone, Copy)]
pub struct Resources<'a> {
    /// Both clusters.
    pub instances: &'a Instances,
    /// The object prefix.
    pub(super) tag: &'a str,
}

impl Resources<'_> {
    /// Whether the clusters are Aurora's.
    pub fn is_aurora(&self) -> bool {
        self.instances.service() == Service::Aurora
    }

    /// For example: RDS instance "shop" in eu-central-1.
    pub fn source(&self) -> String {
        self.describe(&self.instances.source)
    }

    /// As [`Resources::source`], for the new cluster.
    pub fn target(&self) -> String {
        self.describe(&self.instances.target)
    }

    /// What is deleted with either of them.
    pub fn members(&self) -> &'static str {
        if self.is_aurora() { "its instances" } else { "its read replicas" }
    }

    /// The name of the snapshot, and of the temporary parameter groups.
    pub fn temporary(&self) -> String {
        format!("{}-pgleap-{}", self.instances.target, self.random_part())
    }

    /// The name of the snapshot that remains of the old cluster.
    pub fn final_snapshot(&self) -> String {
        format!("{}-final-{}", self.instances.source, self.random_part())
    }

    fn describe(&self, identifier: &str) -> String {
        let kind = if self.is_aurora() { "Aurora cluster" } else { "RDS instance" };
        format!("{kind} \"{identifier}\" in {}", self.instances.region)
    }

    fn random_part(&self) -> &str {
        self.tag.strip_prefix(PREFIX).unwrap_or(self.tag)
    }
}
