//! Conditions that an agent finds on a node.

use crate::Code;
use crate::traffic::Condition;
use crate::traffic::condition::Severity;

impl Condition {
    /// A condition that blocks nothing.
    pub fn notice(code: Code, database: &str, subject: String) -> Condition {
        Condition { code: code.to_string(), database: database.to_owned(), subject, ..Condition::default() }
    }

    /// For a command tag and the reason why it has not run. Without a reason, it is in progress.
    pub fn of_command(
        database: &str,
        command: &str,
        subject: String,
        cause: String,
        blocks: bool,
    ) -> Condition {
        let (code, severity) = match (command, cause.as_str()) {
            ("GAP", _) => (Code::ReplicationGap, Severity::Error),
            ("COMPARE", _) => (Code::ResyncInProgress, Severity::Notice),
            ("RESYNC", "") => (Code::ResyncInProgress, Severity::Waiting),
            ("RESYNC", _) => (Code::TableResyncFailed, Severity::Error),
            ("MAINTENANCE", "") => (Code::MaintenanceInProgress, Severity::Waiting),
            ("MAINTENANCE", _) => (Code::MaintenanceFailed, Severity::Error),
            (_, "") => (Code::DdlStillRunning, Severity::Waiting),
            ("INSERT", _) => (Code::TableNotPublished, Severity::Error),
            _ => (Code::DdlNotReplicated, if blocks { Severity::Error } else { Severity::Notice }),
        };
        let command = command.to_owned();
        Condition { severity: severity.into(), command, cause, ..Condition::notice(code, database, subject) }
    }

    /// Whether it has this code.
    pub fn is(&self, code: Code) -> bool {
        self.code.parse() == Ok(code)
    }

    /// Whether it stands for a rewritten table that is being compared.
    pub fn is_comparison(&self) -> bool {
        self.is(Code::ResyncInProgress) && self.severity() == Severity::Notice
    }

    /// Whether both are the same condition, observed at two times.
    pub fn is_same(&self, other: &Condition) -> bool {
        self.code == other.code
            && self.database == other.database
            && self.subject == other.subject
            && self.id == other.id
    }
}
