//! The changes of a transaction, and what the client knows about its end.

use std::time::Duration;

/// One change, with everything needed to replay it in memory. Replaying all changes of one worker in order
/// gives its final rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// The transaction inserted or updated an item. The item now has this transaction's version and this
    /// body.
    Item {
        /// Key, from an identity column.
        id: i64,
        /// Whether the item was inserted.
        new: bool,
        /// Content of the row.
        body: String,
    },
    /// The transaction deleted an item.
    ItemGone {
        /// Key.
        id: i64,
    },
    /// The transaction moved money between two accounts of the worker.
    Transfer {
        /// Account that was debited.
        from: i32,
        /// Account that was credited.
        to: i32,
        /// Amount.
        amount: i64,
    },
    /// The transaction increased the counter that all workers share.
    Bump {
        /// Amount of the increase.
        by: i64,
    },
    /// The transaction wrote a large value, or updated another column of its row and left the value
    /// untouched.
    Blob {
        /// Key, from a serial column.
        id: i64,
        /// SHA-256 of the value; `None` if it was left untouched.
        digest: Option<String>,
    },
    /// The transaction deleted a large value.
    BlobGone {
        /// Key.
        id: i64,
    },
    /// The transaction inserted or updated rows in the table without a key. `copies` rows are identical.
    Plain {
        /// Value of their column `key`. It is not unique.
        key: i64,
        /// Content of the rows.
        value: String,
        /// Number of inserted rows; `None` for an update of existing rows.
        copies: Option<u64>,
    },
    /// The transaction deleted all rows with this `key` from the table without a unique key.
    PlainGone {
        /// Value of their column `key`. It is not unique.
        key: i64,
    },
    /// The transaction inserted an event, or moved it to this partition.
    Event {
        /// Key, from a sequence.
        id: i64,
        /// Number of the partition.
        bucket: i32,
    },
    /// The transaction deleted an event.
    EventGone {
        /// Key.
        id: i64,
    },
}

impl Effect {
    /// Returns how many rows the change touched, including rows that a trigger wrote. For an update of
    /// identical rows, returns 1, which is the least possible.
    pub(super) fn rows(&self) -> u64 {
        match self {
            Effect::Item { .. } | Effect::ItemGone { .. } | Effect::Transfer { .. } => 2,
            Effect::Plain { copies: Some(copies), .. } => *copies,
            _ => 1,
        }
    }
}

/// How a transaction ended, as far as the client knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The server acknowledged COMMIT.
    Acknowledged,
    /// The client rolled the transaction back, as planned.
    RolledBack,
    /// The transaction failed before the client sent COMMIT, or the server refused COMMIT. Its changes must
    /// not be there.
    Failed(String),
    /// The client sent COMMIT and got no response. The transaction's changes may be there or not.
    Unknown(String),
}

/// One transaction in the client's record.
#[derive(Debug, Clone)]
pub struct Logged {
    /// Number of the transaction. It is unique for the worker and rises.
    pub counter: i64,
    /// The changes, in order.
    pub effects: Vec<Effect>,
    /// How the transaction ended.
    pub outcome: Outcome,
    /// When the client knew the outcome, as time since the load began.
    pub at: Duration,
}
