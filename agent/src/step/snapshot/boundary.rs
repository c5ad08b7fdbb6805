//! Decides at which LSN a restored snapshot ends, and refuses unless all evidence agrees. A subscription that starts
//! there receives the transactions whose commit records begin at or after it.

use pgleap_proto::Lsn;

/// A transaction that has changed a published table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Commit {
    pub xid: u32,
    /// Of its last change.
    pub changed: Lsn,
    /// Of its commit record.
    pub start: Lsn,
    pub end: Lsn,
    /// Two servers can commit the same transaction ID at the same LSN after they have diverged.
    pub time: i64,
}

/// What the copy says about its end.
#[derive(Debug, Clone, Default)]
pub struct Claims {
    /// The highest LSN at which a slot became consistent. The snapshot was taken later.
    pub slots: Lsn,
    /// The last commit of each database that has one, as the inherited slots show it. `None` without those slots.
    pub last_commits: Option<Vec<Commit>>,
    /// The end of recovery, according to the provider.
    pub provider: Option<Lsn>,
}

/// A commit of the old primary near the boundary.
#[derive(Debug, Clone, Copy)]
pub struct Witness {
    pub commit: Commit,
    /// The status of its transaction ID on the copy. `None` if that is no longer known.
    pub is_committed: Option<bool>,
}

impl Claims {
    /// The boundary to test. An error is the reason why there is none.
    pub fn boundary(&self) -> Result<Lsn, String> {
        match (&self.last_commits, self.provider) {
            (Some(commits), _) => Ok(commits.iter().map(|commit| commit.end).fold(self.slots, Lsn::max)),
            (None, Some(lsn)) if lsn >= self.slots => Ok(lsn),
            (None, Some(lsn)) => {
                Err(format!("the provider reports {lsn}, but the slots begin at {}", self.slots))
            }
            (None, None) => Err("it has inherited no slots, and the provider reports none".to_owned()),
        }
    }

    /// The boundary, unless a witness contradicts it.
    pub fn confirm(&self, witnesses: &[Witness]) -> Result<Lsn, String> {
        let boundary = self.boundary()?;
        for last in self.last_commits.iter().flatten() {
            if !witnesses.iter().any(|witness| witness.commit == *last) {
                return Err(format!(
                    "it has transaction {} at {}, which the old primary lacks",
                    last.xid, last.start
                ));
            }
        }
        for Witness { commit: Commit { xid, changed, start, .. }, is_committed } in witnesses {
            let is_before = *start < boundary;
            if let Some(provider) = self.provider.filter(|provider| (start < provider) != is_before) {
                return Err(format!(
                    "the provider reports {provider} and the inherited slots {boundary}, but transaction {xid} commits \
                     in between"
                ));
            }
            // The copy assigns the IDs of later transactions to its own.
            if *changed < boundary && *is_committed == Some(!is_before) {
                let effect = if is_before { "lost" } else { "applied twice" };
                return Err(format!("from {boundary} on, transaction {xid} at {start} would be {effect}"));
            }
        }
        Ok(boundary)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Transaction n changes a row at 100 n, and its commit record follows.
    fn commit(n: u32) -> Commit {
        let at = u64::from(n) * 100;
        Commit { xid: n, changed: Lsn(at), start: Lsn(at + 50), end: Lsn(at + 90), time: n.into() }
    }

    /// The copy has transactions 1 to 3, ends at 390, and has used ID 4 for itself.
    fn confirm(last: Option<Commit>, provider: Option<u64>) -> Result<Lsn, String> {
        let witnesses =
            Vec::from_iter((1..=6).map(|n| Witness { commit: commit(n), is_committed: Some(n <= 4) }));
        let last_commits = last.map(|last| vec![commit(1), last]);
        Claims { slots: Lsn(80), last_commits, provider: provider.map(Lsn) }.confirm(&witnesses)
    }

    #[test]
    fn either_source_suffices() {
        for (last, provider) in [(Some(commit(3)), Some(450)), (Some(commit(3)), None), (None, Some(390))] {
            assert_eq!(confirm(last, provider), Ok(Lsn(390)));
        }
        let idle = Claims { slots: Lsn(80), last_commits: Some(Vec::new()), provider: Some(Lsn(95)) };
        assert_eq!(idle.confirm(&[]), Ok(Lsn(80)));
    }

    #[test]
    fn wrong_positions_are_refused() {
        for (last, provider, reason) in [
            (None, None, "no slots"),
            (None, Some(70), "slots begin"),
            // The start of the last record, which the server logs as "redo done".
            (None, Some(350), "transaction 3 at 0/15E would be applied twice"),
            (Some(commit(3)), Some(350), "transaction 3 commits in between"),
            // The copy's own position, after it has written more WAL.
            (None, Some(600), "transaction 5 at 0/226 would be lost"),
            (Some(commit(3)), Some(490), "transaction 4 commits in between"),
            (Some(Commit { time: 9, ..commit(4) }), None, "the old primary lacks"),
        ] {
            let result = confirm(last, provider);
            assert!(result.as_ref().is_err_and(|error| error.contains(reason)), "{reason}: {result:?}");
        }
    }
}
