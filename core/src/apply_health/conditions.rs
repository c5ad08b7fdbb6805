//! The message and the hint for each condition that an agent reports.

use jiff::Timestamp;
use pgleap_proto::Code;
use pgleap_proto::traffic::Condition;
use pgleap_proto::traffic::condition::Severity;

use super::{Follower, Kind, Problem, WRITABLE, resync};

const WAIT: &str = "Wait until it has completed.";
/// A switchover and the repair of a gap need a moment in which no table is being copied.
pub const WAIT_FOR_TABLES: &str = "Wait until it has completed. If tables are created faster than they are copied, suspend the application's DDL.";

/// The severity decides what the condition blocks.
pub fn of_condition(follower: Follower<'_>, condition: &Condition) -> Problem {
    let code = condition.code.parse().unwrap_or(Code::ReplicationUnhealthy);
    let kind = match (Severity::try_from(condition.severity).unwrap_or(Severity::Error), code) {
        (_, Code::ReplicationGap) => Kind::Gap,
        (_, Code::MaintenanceInProgress) => Kind::Maintenance,
        (Severity::Error, Code::MigrationDelayed) => Kind::MigrationFailed,
        (_, Code::MigrationDelayed) => Kind::Migrating,
        (Severity::Error, _) => Kind::Ddl,
        (Severity::Waiting, _) => Kind::DdlRunning,
        (Severity::Notice, Code::ResyncInProgress) => Kind::Comparing,
        (Severity::Notice, Code::DdlNotReplicated) => Kind::Setting,
        (Severity::Notice, _) => Kind::Hazard,
    };
    let (message, hint) = describe(follower, code, condition);
    let database = &condition.database;
    Problem {
        kind,
        code,
        // The agent's list is up to three seconds old.
        certain: (kind, code) != (Kind::DdlRunning, Code::ResyncInProgress),
        database: database.clone(),
        table: String::new(),
        subject: condition.subject.clone(),
        since: Timestamp::from_microsecond(condition.since_us).ok().filter(|_| condition.since_us > 0),
        message: if database.is_empty() { message } else { format!("database \"{database}\": {message}") },
        evidence: Vec::new(),
        hint,
    }
}

fn describe(follower: Follower<'_>, code: Code, condition: &Condition) -> (String, String) {
    let Condition { database, subject, command, id, cause, .. } = condition;
    let name = &follower.node.name;
    let writer = follower.side.other();
    let what = if subject.is_empty() { command.clone() } else { format!("{command} of {subject}") };
    let [show, retry, done] =
        ["show", "retry", "done"].map(|verb| format!("\"pgleap ddl {verb} {} {id}\"", follower.cluster));
    match code {
        Code::ReplicationHazard => (
            format!("hazard to replication: {subject}"),
            format!("On the {writer} cluster: {}.", condition.hint.trim_end_matches('.')),
        ),
        Code::SubscriberRangeLow => (
            format!("{subject} is outgrowing its narrower range on {name}: {cause}"),
            format!(
                "Beyond that range, the {} cluster cannot take over. Widen it there too with \"pgleap ddl run {}\", \
                 or end the operation before then; see docs/maintenance.md.",
                follower.side, follower.cluster
            ),
        ),
        Code::ReplicationGap => (
            format!("replication to {name} has a gap, so its tables are being compared: {subject}"),
            WAIT_FOR_TABLES.into(),
        ),
        Code::GapRepaired => (
            format!("a gap in replication to {name} was repaired: {cause}"),
            "If the status lists saved data, search it for lost commits; see docs/deletions.md.".into(),
        ),
        Code::DdlLostInFailover => (
            format!("{what} reached {name}, but the {writer} cluster lost it in a failover"),
            format!(
                "Read the statement with {show}. On {name}, after {WRITABLE}: save any rows that depend on it, and undo \
                 it unless the {writer} cluster has run it again. Then run {done}."
            ),
        ),
        Code::IdleSlotRecreated => (
            format!("idle slot \"{subject}\" on {name} was dropped or invalidated, and has been recreated"),
            "Check idle_replication_slot_timeout and max_slot_wal_keep_size.".into(),
        ),
        Code::ResyncInProgress if condition.is_comparison() => (
            format!("table {subject} was rewritten or has equal rows, and its rows are being compared"),
            WAIT.into(),
        ),
        Code::ResyncInProgress => {
            (format!("table {subject} is being resynchronized on {name}"), WAIT_FOR_TABLES.into())
        }
        Code::TableResyncFailed => (
            format!("could not resynchronize table {subject} on {name}: {cause}"),
            format!("Fix the cause, and then run \"{}\".", resync(follower.cluster, database, subject)),
        ),
        Code::DdlStillRunning if command == "REINDEX" => (
            format!(
                "index {subject} is being rebuilt on {name}, because rows were missing when it was written"
            ),
            format!("Wait until that has completed. To keep the index as it is, run {done}."),
        ),
        Code::DdlStillRunning => (
            format!("{name} is still running {what}, which has completed on the {writer} cluster"),
            WAIT.into(),
        ),
        Code::MaintenanceInProgress => (
            format!("maintenance is running on {name}"),
            format!("{WAIT} To stop it, run \"pgleap ddl cancel {} {id}\".", follower.cluster),
        ),
        Code::MaintenanceFailed => (
            match subject.as_str() {
                "" => format!("maintenance on {name} failed: {cause}"),
                _ => format!("maintenance of {subject} on {name} was undone: {cause}"),
            },
            format!(
                "Read the statements with {show}. Repeat what you need with \"pgleap ddl run\". Then run {done}."
            ),
        ),
        Code::TableNotPublished => (
            format!("rows of {subject} on the {writer} cluster are not replicated to {name}: {cause}"),
            format!("Add a primary key to {subject} on the {writer} cluster. Its rows are then copied."),
        ),
        Code::DdlNotReplicated => (
            format!("{what} ran on the {writer} cluster but not on {name}: {cause}"),
            if condition.severity() == Severity::Notice {
                "This blocks neither a switchover nor a rollback.".into()
            } else if id.is_empty() {
                format!(
                    "Fix the cause, make the same change on {name} after {WRITABLE}, or undo it on the {writer} \
                     cluster. The agent checks again within seconds."
                )
            } else {
                format!(
                    "Read the statement with {show}. Fix the cause and run {retry}. Or make the change on {name} \
                     after {WRITABLE}, and run {done}."
                )
            },
        ),
        _ => (format!("{subject}: {cause}"), "The agent keeps checking.".into()),
    }
}
