//! The column `outcome` of table `ddl`: a state, and for some states a reason. Its prefixes are stored data, which the
//! scripts write too.

/// The outcome of a statement that the subscriber has received, and the publisher no longer has.
pub const LOST: &str = "failed: the publisher lost it in a failover";
/// Precedes the reason for a change that was not applied, and needs no decision.
pub const NOTICE: &str = "told: ";
/// Precedes the error of a statement or task.
pub const FAILED: &str = "failed: ";
/// Precedes the reason why a statement was not tried.
const NOT_REPLICATED: &str = "not replicated: ";

/// The outcome of a row that is not done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome<'a> {
    /// The agent is running it, or will.
    Waiting,
    /// See [`LOST`].
    Lost,
    /// It was not applied for this reason, and needs no decision.
    Notice(&'a str),
    /// It was not applied for this reason, and needs the operator.
    Left(&'a str),
}

impl Outcome<'_> {
    /// Reads a stored outcome. The reason is never empty, although a user's function can raise an empty message.
    pub fn parse(stored: &str) -> Outcome<'_> {
        let reason = |prefix: &str| stored.strip_prefix(prefix).filter(|reason| !reason.is_empty());
        match stored {
            "later" | "pending" => Outcome::Waiting,
            LOST => Outcome::Lost,
            _ if let Some(reason) = reason(NOTICE) => Outcome::Notice(reason),
            _ => Outcome::Left(reason(FAILED).or(reason(NOT_REPLICATED)).unwrap_or(stored)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_is_the_state_and_the_rest_the_reason() {
        for (stored, outcome) in [
            ("pending", Outcome::Waiting),
            ("failed: the publisher lost it in a failover", Outcome::Lost),
            ("told: each cluster has its own", Outcome::Notice("each cluster has its own")),
            ("failed: told: later", Outcome::Left("told: later")),
            ("not replicated: it has no key", Outcome::Left("it has no key")),
            ("failed: ", Outcome::Left("failed: ")),
        ] {
            assert_eq!(Outcome::parse(stored), outcome);
        }
    }
}
