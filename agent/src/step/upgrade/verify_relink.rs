//! `verify_relink`: compares the relinked standby with the primary, file by file, before the standby may
//! start.
//!
//! The step changes nothing. It returns its verdict as output and not as an error: a later step clones a
//! standby that differs.

use std::path::Path;

use async_trait::async_trait;
use pgleap_common::units::count;
use pgleap_proto::step::{Output, VerifiedOutput, VerifyRelink, output};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError};
use pgleap_system::peer_client;
use tonic::Code as GrpcCode;

use crate::relink::compare::{CompareError, Tree, compare};
use crate::relink::layout::standby_tablespace;
use crate::relink::manifest::tablespace_root;
use crate::relink::offer::running_in;
use crate::relink::remote::{Layout, PrimaryAgent, is_connection_lost};
use crate::relink::walk::Root;
use crate::step::{Probe, Step};

/// How often a comparison is tried if its connection breaks.
const COMPARE_ATTEMPTS: u32 = 5;
/// Files between two progress reports.
const REPORT_EVERY: u64 = 100;

/// See [`VerifyRelink`].
pub struct VerifyRelinkStep(pub VerifyRelink);

#[async_trait]
impl Step for VerifyRelinkStep {
    async fn probe(&self, _cx: &Context) -> Result<Probe> {
        if self.0.same_checkpoint {
            return Ok(Probe::Ready);
        }
        let why = "the standby stopped at a different checkpoint than the primary, so it was not relinked";
        Ok(Probe::Done(step_output(unequal(vec![why.to_owned()]))))
    }

    async fn act(&self, _cx: &Context) -> Result<()> {
        // `verify` does all the work.
        Ok(())
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        let (Some(node), Some(leader)) = (&self.0.node, &self.0.leader) else {
            return Err(StepError::new(
                Code::IncompatibleRequest,
                "the verify_relink request must name a node and a primary",
            ));
        };
        let data = cx.confine(&node.data_dir)?;
        if let Some(pid) = running_in(data) {
            return Err(StepError::new(
                Code::RelinkDirectoryInUse,
                format!(
                    "cannot compare \"{}\" while a server is running there (process {pid})",
                    data.display()
                ),
            )
            .with_hint("Stop the server, then retry."));
        }
        let agent = PrimaryAgent { host: &leader.host, agent: &self.0.leader_agent };
        for attempt in 1.. {
            let layout = agent.layout(cx).await?;
            let (trees, wrong_links) = self.trees(cx, &layout)?;
            let status = match self.compare(cx, &agent, trees).await {
                Ok(mut found) => {
                    found.equal &= wrong_links.is_empty();
                    found.differences.splice(0..0, wrong_links);
                    log_result(cx, &found);
                    return Ok(step_output(found));
                }
                Err(CompareError::Local(error)) => {
                    return Err(StepError::new(
                        Code::RelinkTransferFailed,
                        format!("could not compare files: {error}"),
                    ));
                }
                Err(CompareError::Primary(status)) => status,
            };
            match status.code() {
                // A server was started on the primary meanwhile, so the comparison proves nothing any more.
                GrpcCode::FailedPrecondition => {
                    return Ok(step_output(unequal(vec![status.message().to_owned()])));
                }
                _ if is_connection_lost(&status) && attempt < COMPARE_ATTEMPTS => {
                    cx.report.log("pgleap", format!("restarting the comparison: {}", status.message()));
                }
                _ => return Err(peer_client::refused(agent.host, "could not list files", &status)),
            }
        }
        Err(StepError::new(Code::StepInterrupted, "the comparison did not complete"))
    }

    async fn undo(&self, _cx: &Context) -> Result<()> {
        Ok(())
    }
}

impl VerifyRelinkStep {
    async fn compare(
        &self,
        cx: &Context,
        leader: &PrimaryAgent<'_>,
        trees: Vec<Tree>,
    ) -> Result<VerifiedOutput, CompareError> {
        let manifest = leader.manifest(cx, self.0.sample_percent).await.map_err(CompareError::Primary)?;
        let report = cx.report.clone();
        compare(manifest, trees, move |files| {
            if files.is_multiple_of(REPORT_EVERY) {
                report.progress(files, 0, "files", "compared with the primary");
            }
        })
        .await
    }

    /// The directories on this host that correspond to the primary's. Also returns tablespace links that lead
    /// to the wrong place.
    fn trees(&self, cx: &Context, layout: &Layout) -> Result<(Vec<Tree>, Vec<String>)> {
        let (Some(seed), Some(node), Some(leader)) = (&self.0.seed, &self.0.node, &self.0.leader) else {
            return Err(StepError::new(
                Code::IncompatibleRequest,
                "the verify_relink request must name a seed, a node and a primary",
            ));
        };
        let (seed, data) = (cx.confine(&seed.data_dir)?, cx.confine(&node.data_dir)?);
        let root = |name: String, dir: &Path, start: &str| Root {
            name,
            dir: dir.to_owned(),
            start: start.to_owned(),
            wal: None,
        };
        let mut trees = vec![Tree { root: root("data".to_owned(), data, ""), link_source: seed.to_owned() }];
        let mut wrong = Vec::new();
        for space in &layout.tablespaces {
            let location = standby_tablespace(leader, node, &space.location.to_string_lossy());
            let location = cx.confine(&location)?;
            let link = data.join("pg_tblspc").join(space.oid.to_string());
            if !std::fs::read_link(&link).is_ok_and(|target| target == location) {
                wrong.push(format!("\"{}\" does not point to \"{}\"", link.display(), location.display()));
            }
            trees.push(Tree {
                root: root(tablespace_root(space.oid), location, &space.new),
                link_source: location.to_owned(),
            });
        }
        Ok((trees, wrong))
    }
}

fn log_result(cx: &Context, found: &VerifiedOutput) {
    let result = if found.equal { "identical to the primary" } else { "NOT identical to the primary" };
    cx.report.log(
        "pgleap",
        format!(
            "compared {} and {}, {} of them by content: {result}",
            count(found.linked_files, "linked file", "linked files"),
            count(found.copied_files, "copied file", "copied files"),
            found.hashed_files
        ),
    );
    for difference in &found.differences {
        cx.report.log("pgleap", difference.as_str());
    }
}

fn unequal(differences: Vec<String>) -> VerifiedOutput {
    VerifiedOutput { differences, ..VerifiedOutput::default() }
}

fn step_output(found: VerifiedOutput) -> Output {
    Output { kind: Some(output::Kind::Verified(found)) }
}
