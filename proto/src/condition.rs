//! Conditions, and their form for releases up to 0.3.

use crate::Code;
use crate::traffic::condition::Severity;
use crate::traffic::{Condition, LeftDdl, ObserveReply};

/// The outcome of a statement that the subscriber has received, and the publisher no longer has.
const LOST: &str = "failed: the publisher lost it in a failover";
/// The tags of [`LeftDdl`] that stand for no row of the table `ddl`.
const NOTICES: [(&str, Code); 5] = [
    ("HAZARD", Code::ReplicationHazard),
    ("HANDOVER", Code::HandoverDelayed),
    ("MIGRATION", Code::MigrationDelayed),
    ("REPAIRED", Code::GapRepaired),
    ("SLOT", Code::IdleSlotRecreated),
];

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
            (_, LOST) => (Code::DdlLostInFailover, Severity::Error),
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

    /// `schema` is the operation's.
    pub fn released(&self, schema: &str) -> LeftDdl {
        let notice = NOTICES.iter().find(|(_, code)| self.is(*code));
        LeftDdl {
            database: self.database.clone(),
            id: self.id.clone(),
            tag: notice.map_or(self.command.as_str(), |(tag, _)| tag).to_owned(),
            object: self.subject.clone(),
            reason: if self.is(Code::ReplicationHazard) { &self.hint } else { &self.cause }.clone(),
            schema: schema.to_owned(),
            only_told: self.severity() == Severity::Notice,
        }
    }
}

impl From<LeftDdl> for Condition {
    fn from(LeftDdl { database, id, tag, object, reason, only_told, .. }: LeftDdl) -> Condition {
        match NOTICES.iter().find(|(known, _)| *known == tag) {
            Some(&(_, code @ Code::ReplicationHazard)) => {
                Condition { hint: reason, ..Condition::notice(code, &database, object) }
            }
            Some(&(_, code)) => Condition { cause: reason, ..Condition::notice(code, &database, object) },
            None => Condition { id, ..Condition::of_command(&database, &tag, object, reason, !only_told) },
        }
    }
}

impl ObserveReply {
    /// The conditions, from an agent of any release.
    pub fn all_conditions(&self) -> Vec<Condition> {
        if self.conditions.is_empty() {
            return self.ddl.iter().cloned().map(Condition::from).collect();
        }
        self.conditions.clone()
    }
}
