//! A step that connects to servers whose certificates their agents vouch for.

use std::sync::OnceLock;

use async_trait::async_trait;
use pgleap_proto::node::Conninfo;
use pgleap_proto::step::Output;
use pgleap_proto::step::action::Kind;
use pgleap_system::context::Context;
use pgleap_system::error::Result;

use super::{Probe, Step};
use crate::certificates;

/// The logins of an action that a plan may pin.
pub(super) fn logins(kind: &mut Kind) -> Vec<&mut Conninfo> {
    let all = match kind {
        Kind::Rehearse(step) => vec![&mut step.upstream, &mut step.primary],
        Kind::CloneNode(step) => Vec::from_iter(
            step.source.iter_mut().map(|source| &mut source.server).chain([&mut step.upstream]),
        ),
        Kind::SeedByPatroni(step) => vec![&mut step.upstream],
        Kind::StartStandby(step) => vec![&mut step.upstream],
        Kind::RecoverTo(step) => vec![&mut step.upstream],
        Kind::BorrowMember(step) => vec![&mut step.upstream],
        Kind::Subscribe(step) => vec![&mut step.publisher],
        Kind::CatchUp(step) => vec![&mut step.publisher],
        Kind::InitCopy(step) | Kind::CopySchema(step) | Kind::CopyRows(step) => {
            vec![&mut step.publisher, &mut step.schema_source, &mut step.schema_standby]
        }
        _ => Vec::new(),
    };
    all.into_iter().flatten().filter(|login| login.pinned.is_some()).collect()
}

pub(super) struct PinnedStep {
    kind: Kind,
    step_of: fn(Kind) -> Box<dyn Step>,
    /// It needs the agent's state directory, which only the calls know.
    step: OnceLock<Box<dyn Step>>,
}

impl PinnedStep {
    pub fn new(kind: Kind, step_of: fn(Kind) -> Box<dyn Step>) -> PinnedStep {
        PinnedStep { kind, step_of, step: OnceLock::new() }
    }

    fn located(&self, cx: &Context) -> Kind {
        let mut kind = self.kind.clone();
        logins(&mut kind)
            .into_iter()
            .for_each(|login| certificates::locate(&cx.config.state_dir, &cx.operation, login));
        kind
    }

    fn step(&self, cx: &Context) -> &dyn Step {
        self.step.get_or_init(|| (self.step_of)(self.located(cx))).as_ref()
    }
}

#[async_trait]
impl Step for PinnedStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        for login in logins(&mut self.located(cx)) {
            certificates::fetch(&cx.tls, login).await?;
        }
        self.step(cx).probe(cx).await
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        self.step(cx).act(cx).await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        self.step(cx).verify(cx).await
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        self.step(cx).undo(cx).await
    }
}
