//! Tests all rows against the new encoding and locale. `check` does the same within a time limit.

use async_trait::async_trait;
use pgleap_proto::step::{CheckConversion, Output};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithCode, required};

use crate::replication::copy::conversion;
use crate::step::{Probe, Step};

const MAX_EVIDENCE_LINES: usize = 50;

pub struct CheckConversionStep(pub CheckConversion);

#[async_trait]
impl Step for CheckConversionStep {
    async fn probe(&self, _: &Context) -> Result<Probe> {
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let CheckConversion { node, databases, locale } = &self.0;
        for (done, database) in (0..).zip(databases) {
            cx.report.progress(done, databases.len() as u64, "databases", database);
            let obstacles = conversion::inspect(required(node, "node")?, database, locale.as_ref(), None)
                .await
                .or_code(Code::NotConvertible)?
                .obstacles;
            if let Some(first) = obstacles.first() {
                return Err(StepError::new(
                    Code::NotConvertible,
                    format!("cannot copy database \"{database}\": {first}"),
                )
                .with_hint("Correct this on the old cluster, then retry.")
                .with_evidence(obstacles.iter().skip(1).take(MAX_EVIDENCE_LINES)));
            }
        }
        Ok(())
    }

    async fn verify(&self, _: &Context) -> Result<Output> {
        Ok(Output::default())
    }

    async fn undo(&self, _: &Context) -> Result<()> {
        Ok(())
    }
}
