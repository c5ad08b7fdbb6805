//! One run of the program: its request, the ownership of resources, and the one call that changes something.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::{SystemTime, UNIX_EPOCH};

use aws_sdk_rds::Client;
use aws_sdk_rds::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_rds::types::Tag;
use pgleap_proto::snapshot::instances::Service;
use pgleap_proto::snapshot::{Choices, Instances, ProviderRequest, Verb};
use pgleap_proto::{Code, Diagnostic};
use serde::{Deserialize, Serialize};

use crate::api::Api;
use crate::halt::{CallError, Halt, Result};
use crate::names::{Names, TAG};
use crate::resource::{Database, Kind, Resource};
use crate::task::Watch;

/// The effect of a call can take this many seconds to show.
const LAG: u64 = 120;

/// How often a call is made that succeeds and has no effect.
const MAX_CALLS: u32 = 3;

/// What a run leaves for the next one. Losing it costs at most a repeated call.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Memo {
    /// By what they were to do.
    calls: BTreeMap<String, Calls>,
    pub upgrade: Option<Watch>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Calls {
    count: u32,
    last: u64,
}

impl Memo {
    pub fn encode(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    fn admit(&self, what: &str, now: u64) -> Result {
        match self.calls.get(what) {
            Some(calls) if now < calls.last + LAG => Err(Halt::waiting(format!("waiting for AWS to {what}"))),
            Some(calls) if calls.count >= MAX_CALLS => Err(Halt::failed(
                Code::ProviderRefused,
                format!("{MAX_CALLS} requests to {what} have had no effect"),
                "Look for the cause in the events in the RDS console, and retry.",
            )),
            _ => Ok(()),
        }
    }

    fn record(&mut self, what: &str, now: u64) {
        let calls = self.calls.entry(what.to_owned()).or_default();
        *calls = Calls { count: calls.count + 1, last: now };
    }
}

/// What the reply carries, however the run ends.
pub struct Journal {
    pub memo: Memo,
    pub log: Vec<String>,
}

impl Journal {
    pub fn new(memo: &str) -> Journal {
        Journal { memo: serde_json::from_str(memo).unwrap_or_default(), log: Vec::new() }
    }
}

pub struct Run<'a> {
    pub api: &'a Api,
    pub rds: &'a Client,
    pub instances: &'a Instances,
    pub service: Service,
    pub choices: Choices,
    pub names: Names,
    pub operation: &'a str,
    pub journal: &'a mut Journal,
    /// In seconds since the epoch.
    pub now: u64,
    may_change: bool,
}

impl<'a> Run<'a> {
    pub fn new(
        api: &'a Api,
        request: &'a ProviderRequest,
        instances: &'a Instances,
        journal: &'a mut Journal,
    ) -> Run<'a> {
        Run {
            api,
            rds: &api.rds,
            instances,
            service: instances.service(),
            choices: instances.choices.clone().unwrap_or_default(),
            names: Names::new(instances, &request.prefix),
            operation: &request.operation,
            journal,
            now: SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs()),
            may_change: matches!(request.verb(), Verb::Act | Verb::Undo | Verb::Release),
        }
    }

    pub fn log(&mut self, line: impl Into<String>) {
        self.journal.log.push(line.into());
    }

    pub fn engine(&self) -> &'static str {
        match self.service {
            Service::Rds => "postgres",
            Service::Aurora => "aurora-postgresql",
        }
    }

    /// The family of parameter groups.
    pub fn family(&self, major: u32) -> String {
        format!("{}{major}", self.engine())
    }

    /// What the source and the target are.
    pub fn head_kind(&self) -> Kind {
        match self.service {
            Service::Rds => Kind::Instance,
            Service::Aurora => Kind::Cluster,
        }
    }

    /// The kinds of parameter groups that they have.
    pub fn group_kinds(&self) -> &'static [Kind] {
        match self.service {
            Service::Rds => &[Kind::Group],
            Service::Aurora => &[Kind::ClusterGroup, Kind::Group],
        }
    }

    /// The tags of a new resource: the operation's, and those of its model that are not reserved.
    pub fn tags(&self, model: &[Tag]) -> Option<Vec<Tag>> {
        let is_reserved =
            |key: &str| ["aws:", "rds:", "pgleap:"].iter().any(|prefix| key.starts_with(prefix));
        let inherited = model.iter().filter(|tag| !tag.key().is_some_and(is_reserved)).cloned();
        Some(inherited.chain([Tag::builder().key(TAG).value(self.operation).build()]).collect())
    }

    /// Fails unless the operation has created the resource.
    pub fn own(&self, resource: &Resource) -> Result {
        if resource.belongs_to(self.operation) {
            return Ok(());
        }
        Err(Diagnostic::new(Code::ForeignResource, format!("{resource} does not belong to this operation"))
            .with_detail(format!("It lacks the tag {TAG} = {}.", self.operation))
            .with_hint("Rename or delete it and retry, or cancel and choose another target.")
            .into())
    }

    /// The source, which has to be the one for which the operation was planned.
    pub async fn source(&self) -> Result<Database> {
        let source = self.api.database(self.service, &self.names.source).await?;
        let source = source.ok_or_else(|| missing(self.head_kind(), &self.names.source))?;
        self.verify_source(&source.head)?;
        Ok(source)
    }

    /// Fails unless the resource is the source, or a snapshot of it.
    pub fn verify_source(&self, resource: &Resource) -> Result {
        let planned = &self.instances.source_id;
        if !planned.is_empty() && resource.id == *planned {
            return Ok(());
        }
        let message = format!("{resource} is not the one for which the operation was planned");
        Err(Diagnostic::new(Code::ForeignResource, message)
            .with_detail(format!(
                "It has the resource ID \"{}\", and the plan has \"{planned}\".",
                resource.id
            ))
            .with_hint("If it has been renamed, restore the names and retry.")
            .into())
    }

    /// The target, if it exists. It has to be the operation's.
    pub async fn find_target(&self) -> Result<Option<Database>> {
        let target = self.api.database(self.service, &self.names.target).await?;
        target.iter().try_for_each(|target| self.own(&target.head))?;
        Ok(target)
    }

    pub async fn target(&self) -> Result<Database> {
        self.find_target().await?.ok_or_else(|| missing(self.head_kind(), &self.names.target))
    }

    /// Makes a call that changes something, and ends the run. `what` is an imperative.
    pub async fn change<T, E>(
        &mut self,
        what: &str,
        call: impl Future<Output = std::result::Result<T, SdkError<E>>>,
    ) -> Result
    where
        E: ProvideErrorMetadata + Error + 'static,
    {
        // The next run finds out whose the existing resource is.
        self.change_unless(what, call, CallError::is_duplicate).await
    }

    /// Like [`Run::change`], for a call that removes something.
    pub async fn remove<T, E>(
        &mut self,
        what: &str,
        call: impl Future<Output = std::result::Result<T, SdkError<E>>>,
    ) -> Result
    where
        E: ProvideErrorMetadata + Error + 'static,
    {
        self.change_unless(what, call, CallError::is_not_found).await
    }

    /// `is_repetition` recognizes the error of a call that has succeeded before, and whose reply was lost.
    async fn change_unless<T, E>(
        &mut self,
        what: &str,
        call: impl Future<Output = std::result::Result<T, SdkError<E>>>,
        is_repetition: fn(&CallError) -> bool,
    ) -> Result
    where
        E: ProvideErrorMetadata + Error + 'static,
    {
        if !self.may_change {
            return Err(Halt::waiting(format!("the next call is to {what}")));
        }
        self.journal.memo.admit(what, self.now)?;
        let line = match call.await.map_err(CallError::from) {
            Ok(_) => format!("asked AWS to {what}"),
            Err(error) if is_repetition(&error) => format!("did not {what}: {error}"),
            Err(error) if error.is_transient() => {
                return Err(Halt::waiting(format!("waiting to {what}: {error}")));
            }
            Err(error) => return Err(error.diagnostic().context(format!("could not {what}")).into()),
        };
        self.journal.memo.record(what, self.now);
        self.log(&line);
        Err(Halt::Acted(line))
    }
}

/// For a resource that an earlier step has created or seen.
pub fn missing(kind: Kind, name: &str) -> Halt {
    Halt::failed(
        Code::ProviderRefused,
        format!("{} does not exist", kind.named(name)),
        "If it has been renamed, restore its name and retry. Otherwise cancel the operation.",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_without_effect_is_awaited_repeated_and_given_up() {
        let mut memo = Memo::default();
        for round in 0..u64::from(MAX_CALLS) {
            memo.admit("reboot", round * LAG).unwrap();
            memo.record("reboot", round * LAG);
            memo = Journal::new(&memo.encode()).memo;
            assert!(matches!(memo.admit("reboot", round * LAG + 1), Err(Halt::Waiting { .. })));
        }
        assert!(matches!(memo.admit("reboot", 100 * LAG), Err(Halt::Failed(_))));
        memo.admit("delete", 0).unwrap();
    }
}
