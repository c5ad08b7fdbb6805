//! PURE: decides from rounds of reads whether one suspected row is equal, different, or still changing.
//!
//! A round reads the row on the publisher, and waits until the subscription has applied everything that the
//! publisher had. Then it reads the row on the subscriber, and again on the publisher. The subscriber then shows
//! the row as the publisher had it at some moment between the two reads of the publisher. From that follows:
//! - If the subscriber's row equals either read of the publisher, it is right.
//! - If the publisher's row was not modified between its reads (same version), and the subscriber shows another row,
//!   that one is wrong. The verdict still needs three such rounds in a row, or six in all.
//! - If the publisher has no row in both reads, and the subscriber has one, that one is wrong, unless a row came
//!   and went on the publisher in between. So the subscriber's version must also stay the same while the rounds are
//!   counted.
//! - If the publisher's row was written in between, the round proves nothing, and another one is needed. If the
//!   subscriber's row never changes while the publisher's keeps changing, it is not replicated, and differs. If it
//!   changes, too, it is moving.

/// The rows that a read found under one key, with their hashes and versions. The hashes are sorted, and
/// there are several only if the key is broken. The versions are empty if they are unknown, as for rows
/// without a key.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RowState {
    /// Hash of each row. For rows without a key: the number of rows with the hash in question.
    pub rows: Vec<i64>,
    /// xmin and ctid of each row.
    pub versions: Vec<String>,
}

/// One round.
#[derive(Debug, Clone)]
pub struct Round {
    /// The first read on the publisher.
    pub before: RowState,
    /// The read on the subscriber.
    pub subscriber: RowState,
    /// The last read on the publisher.
    pub after: RowState,
}

/// What is known of a row after a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The row is the same on both clusters.
    Equal,
    /// Not yet known.
    Open,
    /// The row is proven to differ.
    Different(Difference),
}

/// In which way a row differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Difference {
    /// The subscriber lacks the row.
    Missing,
    /// Only the subscriber has the row.
    Extra,
    /// Both clusters have the row, with different content or a different number of times.
    Content,
    /// The publisher keeps changing the row, and the subscriber does not apply the changes.
    NotReplicated,
}

/// Rounds in a row that must prove a difference, if versions of rows are known.
const CONFIRMATIONS: u32 = 3;
/// The same if versions are unknown. A row with the same content may have come and gone between the reads.
/// At irregular times this is unlikely to happen so often in a row.
const CONFIRMATIONS_WITHOUT_VERSION: u32 = 6;
/// Rounds in a row in which the publisher changed and the subscriber did not.
const MAX_STUCK_ROUNDS: u32 = 6;

/// What is known of one suspected row.
#[derive(Debug, Clone, Default)]
pub struct Suspect {
    rounds: u32,
    confirmations: u32,
    total_confirmations: u32,
    stuck: u32,
    followed: u32,
    last_state: Option<RowState>,
}

impl Suspect {
    /// Rounds evaluated so far.
    pub fn rounds(&self) -> u32 {
        self.rounds
    }

    /// Whether changes are replicated: the subscriber has changed the row while the publisher did.
    pub fn follows(&self) -> bool {
        self.followed >= 2
    }

    /// Evaluates one more round.
    pub fn evaluate(&mut self, round: &Round) -> Verdict {
        self.rounds += 1;
        let Round { before, subscriber, after } = round;
        let subscriber_changed =
            self.last_state.replace(subscriber.clone()).is_some_and(|last| last != *subscriber);
        if subscriber.rows == before.rows || subscriber.rows == after.rows {
            return Verdict::Equal;
        }
        if before != after {
            self.confirmations = 0;
            if subscriber_changed {
                self.followed += 1;
                self.stuck = 0;
            } else {
                self.stuck += 1;
            }
            return if self.stuck >= MAX_STUCK_ROUNDS {
                Verdict::Different(Difference::NotReplicated)
            } else {
                Verdict::Open
            };
        }
        self.stuck = 0;
        // If the publisher's row has the same version in both reads, it was not modified. So no delay on the
        // subscriber can explain the difference. A row that the publisher lacks proves that only if the subscriber's
        // row stays the same.
        let known = !before.versions.is_empty();
        let steady = known || !subscriber_changed;
        self.confirmations = if steady { self.confirmations + 1 } else { 1 };
        let needed = if known || !subscriber.versions.is_empty() {
            CONFIRMATIONS
        } else {
            CONFIRMATIONS_WITHOUT_VERSION
        };
        self.total_confirmations += u32::from(known);
        if self.confirmations < needed && self.total_confirmations < 2 * CONFIRMATIONS {
            return Verdict::Open;
        }
        Verdict::Different(match (before.rows.is_empty(), subscriber.rows.is_empty()) {
            (false, true) => Difference::Missing,
            (true, false) => Difference::Extra,
            _ => Difference::Content,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(hash: i64, version: &str) -> RowState {
        RowState { rows: vec![hash], versions: vec![version.into()] }
    }

    fn none() -> RowState {
        RowState::default()
    }

    /// A number of rows without a key.
    fn count(rows: i64) -> RowState {
        RowState { rows: if rows == 0 { vec![] } else { vec![rows] }, versions: vec![] }
    }

    fn last(rounds: Vec<(RowState, RowState, RowState)>) -> Verdict {
        let mut suspect = Suspect::default();
        let mut result = Verdict::Open;
        for (before, subscriber, after) in rounds {
            assert_eq!(result, Verdict::Open, "evaluated again after a verdict");
            result = suspect.evaluate(&Round { before, subscriber, after });
        }
        result
    }

    #[test]
    fn row_that_matches_either_read_is_equal() {
        assert_eq!(last(vec![(row(1, "a"), row(1, "x"), row(2, "b"))]), Verdict::Equal);
        assert_eq!(last(vec![(row(1, "a"), row(2, "x"), row(2, "b"))]), Verdict::Equal);
        assert_eq!(last(vec![(row(1, "a"), none(), none())]), Verdict::Equal, "deleted meanwhile");
    }

    #[test]
    fn unchanged_row_is_confirmed_missing_extra_or_different() {
        let missing = vec![(row(1, "a"), none(), row(1, "a")); 3];
        assert_eq!(last(missing), Verdict::Different(Difference::Missing));
        let wrong = vec![(row(1, "a"), row(2, "x"), row(1, "a")); 3];
        assert_eq!(last(wrong), Verdict::Different(Difference::Content));
        let extra = vec![(none(), row(2, "x"), none()); 3];
        assert_eq!(last(extra), Verdict::Different(Difference::Extra));
    }

    #[test]
    fn repeatedly_inserted_and_deleted_row_is_inconclusive() {
        let rounds = (0..20).map(|n| (none(), row(n, &n.to_string()), none())).collect();
        assert_eq!(last(rounds), Verdict::Open);
    }

    #[test]
    fn a_value_that_returns_in_another_version_proves_nothing() {
        let rounds =
            (0..4).map(|n| (row(1, &format!("a{n}")), row(2, &format!("x{n}")), row(1, &format!("b{n}"))));
        assert_eq!(last(rounds.collect()), Verdict::Open);
    }

    #[test]
    fn confirmations_must_be_consecutive() {
        let proof = (row(1, "a"), row(2, "x"), row(1, "a"));
        let none = (row(1, "a"), row(2, "y"), row(3, "c"));
        let rounds = vec![proof.clone(), proof.clone(), none, proof.clone(), proof.clone()];
        assert_eq!(last(rounds), Verdict::Open);
    }

    #[test]
    fn occasionally_updated_differing_row_is_detected() {
        let mut suspect = Suspect::default();
        let verdict = (0..30).find_map(|n| {
            let after = if n % 3 == 2 { row(n + 1, &format!("b{n}")) } else { row(n, &format!("a{n}")) };
            let subscriber = row(-1 - n, &format!("x{n}"));
            match suspect.evaluate(&Round { before: row(n, &format!("a{n}")), subscriber, after }) {
                Verdict::Open => None,
                result => Some(result),
            }
        });
        assert_eq!(verdict, Some(Verdict::Different(Difference::Content)));
    }

    #[test]
    fn unreplicated_counter_differs() {
        let rounds: Vec<_> = (0..6)
            .map(|n| (row(n, &format!("a{n}")), row(-1, "x"), row(n + 1, &format!("a{}", n + 1))))
            .collect();
        assert_eq!(last(rounds), Verdict::Different(Difference::NotReplicated));
    }

    #[test]
    fn replicated_counter_stays_open() {
        let mut suspect = Suspect::default();
        for n in 0..40 {
            let round = Round {
                before: row(10 * n, &format!("a{n}")),
                subscriber: row(10 * n + 5, &format!("x{n}")),
                after: row(10 * n + 10, &format!("a{}", n + 1)),
            };
            assert_eq!(suspect.evaluate(&round), Verdict::Open);
        }
        assert!(suspect.follows());
    }

    #[test]
    fn rows_without_key_need_more_confirmations() {
        let wrong = |rounds| vec![(count(1), count(2), count(1)); rounds];
        assert_eq!(last(wrong(5)), Verdict::Open);
        assert_eq!(last(wrong(6)), Verdict::Different(Difference::Content));
        assert_eq!(last(vec![(count(1), count(0), count(1)); 6]), Verdict::Different(Difference::Missing));
        assert_eq!(last(vec![(count(0), count(1), count(0)); 6]), Verdict::Different(Difference::Extra));
    }
}
