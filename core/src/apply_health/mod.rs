//! Evaluates whether the subscriber applies the publisher's changes, from the report of the subscriber's agent.
//! The status shows the result, and a switchover checks it before it pauses clients. What the agent does not
//! report is unknown, and never counts as a problem.

mod conditions;

use std::time::Duration;

use pgleap_common::quote::{ident, sh};
use pgleap_common::units::count;
use pgleap_proto::fleet::{Blocker, FollowerProblem};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{ApplyState, ObserveReply};
use pgleap_proto::{Code, Diagnostic, Lsn};

pub use self::conditions::{WAIT_FOR_TABLES, of_condition};
use crate::fleet::TrafficSpec;
use crate::plan::Side;

/// The value of `--accept` for changes whose target row was missing on the subscriber.
pub const CONFLICTS: &str = "conflicts";
/// The value of `--accept` for a subscriber that has more left to apply than fits into the pause.
pub const LAG: &str = "lag";
/// The value of `--accept` for DDL that has not run on the subscriber.
pub const DDL: &str = "ddl";
/// The value of `--accept` if commits wait for a synchronous standby on the source, and would not on the target.
pub const NO_SYNCHRONOUS_STANDBY: &str = "no-synchronous-standby";
/// The value of `--accept` for a target that has fewer synchronous standbys than its commits wait for.
pub const NO_QUORUM: &str = "no-quorum";

/// A failure is certain after this many in a row on one table, or after this time. A broken connection is
/// restored after five seconds (`wal_retrieve_retry_interval`).
const CERTAIN_FAILURES: u64 = 2;
const CERTAIN_MS: u64 = 6_000;
/// An apply worker stops with an error that has this code in its message until the agent has folded the streams, built
/// an index or fetched the DDL of a gap. That is a failure only if it lasts. The server log often lacks the SQLSTATE.
const OWN_WAIT: Code = Code::SubscriberLagging;
/// libpq's error does the same after a restart of the server, until the agent has checked the position and restored the password file.
const PERMIT_WAIT: &str = "fe_sendauth: no password supplied";
const OWN_WAIT_MS: u64 = 45_000;
/// The heartbeat is written once a second, and agents poll twice a second. So a change that is applied
/// immediately is observed within this time.
const OBSERVATION_DELAY: Duration = Duration::from_secs(3);
/// At least this much time is allowed, however short the pause is.
const MIN_APPLY_TIME: Duration = Duration::from_secs(3);

/// The kind of a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The apply worker fails, or there is none.
    Failing,
    /// The subscription was disabled manually or by `disable_on_error`.
    Disabled,
    /// The worker applies changes but lags behind.
    Slow,
    /// The worker lags behind because a client holds a lock.
    Blocked,
    /// The target rows of changes were missing.
    Conflicts,
    /// A DDL statement did not run.
    Ddl,
    /// The agent is running a long DDL statement.
    DdlRunning,
    /// The agent is running a script of `pgleap ddl run`.
    Maintenance,
    /// A setting was changed that each cluster has its own value of. This does not block a switchover.
    Setting,
    /// A table that DDL has rewritten is being compared. A switchover waits for that automatically.
    Comparing,
    /// An object will stop replication, or make it write other rows, when it is used.
    Hazard,
    /// Transactions may be missing, so all tables are being compared and repaired.
    Gap,
    /// The slot from which the other cluster would replicate after a switchover is missing.
    NoIdleSlot,
    /// An agent is migrating the installed SQL.
    Migrating,
    /// An attempt to migrate it has failed.
    MigrationFailed,
}

/// One replication problem in one database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Its kind.
    pub kind: Kind,
    /// Its code, for `pgleap explain`.
    pub code: Code,
    /// False: it may be transient.
    pub certain: bool,
    /// The database.
    pub database: String,
    /// The table that the server named. Empty: it named none.
    pub table: String,
    /// The object that it concerns, which need not be a table.
    pub subject: String,
    /// When the agent first found it.
    pub since: Option<jiff::Timestamp>,
    /// What is wrong and where, in words that stay the same while the problem lasts.
    pub message: String,
    /// Lines of the server's log, and numbers.
    pub evidence: Vec<String>,
    /// The hint.
    pub hint: String,
}

/// The subscriber.
#[derive(Debug, Clone, Copy)]
pub struct Follower<'a> {
    /// The cluster's name, or the operation's, for commands.
    pub cluster: &'a str,
    /// Which of the two clusters it is.
    pub side: Side,
    /// Its primary.
    pub node: &'a Node,
}

impl Kind {
    /// The name of the kind in `--json` output.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Failing => "apply-failing",
            Kind::Disabled => "apply-disabled",
            Kind::Slow => "apply-slow",
            Kind::Blocked => "apply-blocked",
            Kind::Conflicts => "conflicts",
            Kind::Ddl => "ddl",
            Kind::DdlRunning => "ddl-running",
            Kind::Maintenance => "maintenance",
            Kind::Setting => "setting",
            Kind::Comparing => "comparing",
            Kind::Hazard => "hazard",
            Kind::Gap => "gap",
            Kind::NoIdleSlot => "no-idle-slot",
            Kind::Migrating => "migrating",
            Kind::MigrationFailed => "migration-failed",
        }
    }

    /// The value of `--accept`. None: the problem blocks nothing, or the switchover would fail anyway.
    fn accepted_as(self) -> Option<&'static str> {
        match self {
            Kind::Failing
            | Kind::Disabled
            | Kind::Setting
            | Kind::Comparing
            | Kind::Hazard
            | Kind::Gap
            | Kind::Maintenance
            | Kind::NoIdleSlot
            | Kind::Migrating
            | Kind::MigrationFailed => None,
            Kind::Slow | Kind::Blocked => Some(LAG),
            Kind::Conflicts => Some(CONFLICTS),
            Kind::Ddl | Kind::DdlRunning => Some(DDL),
        }
    }
}

impl Problem {
    /// Whether the problem does not block a switchover, or the operator has accepted it.
    pub fn is_accepted(&self, accepted: &[String]) -> bool {
        matches!(self.kind, Kind::Setting | Kind::Comparing | Kind::Hazard)
            || self.kind.accepted_as().is_some_and(|name| accepted.iter().any(|accepted| accepted == name))
    }

    /// Whether the problem needs the operator because it does not resolve automatically.
    pub fn needs_attention(&self) -> bool {
        !matches!(
            self.kind,
            Kind::Slow
                | Kind::DdlRunning
                | Kind::Maintenance
                | Kind::Migrating
                | Kind::Setting
                | Kind::Comparing
                | Kind::Hazard
        )
    }

    /// The problem as an error, without its evidence.
    pub fn diagnostic(&self) -> Diagnostic {
        Diagnostic::new(self.code, &self.message).with_hint(&self.hint)
    }

    /// The problem as a reason to refuse a switchover.
    pub fn blocker(&self) -> Blocker {
        // The agents refuse a switchover to an incomplete table, whatever is accepted.
        let is_resync = matches!(self.code, Code::TableResyncFailed | Code::ResyncInProgress);
        let is_futile = is_resync || self.kind == Kind::Blocked;
        Blocker {
            diagnostic: Some(self.diagnostic()),
            accept: self.kind.accepted_as().filter(|_| !is_futile).into_iter().map(str::to_owned).collect(),
            items: self.evidence.clone(),
        }
    }

    /// The problem in the form for the status.
    pub fn present(self) -> FollowerProblem {
        FollowerProblem {
            kind: self.kind.name().to_owned(),
            needs_attention: self.needs_attention(),
            code: self.code.to_string(),
            database: self.database,
            table: self.table,
            subject: self.subject,
            since: self.since.map(|at| at.to_string()).unwrap_or_default(),
            message: self.message,
            evidence: self.evidence,
            cure: self.hint,
        }
    }
}

/// How long a write may take to arrive before a switchover: the longest pause, without the time that pausing
/// the poolers takes.
pub fn time_to_apply(traffic: &TrafficSpec) -> Duration {
    let hold = Duration::from_millis(traffic.hold_ms);
    let left = (hold - hold / 5).saturating_sub(Duration::from_millis(traffic.acquire_ms));
    left.max(MIN_APPLY_TIME) + OBSERVATION_DELAY
}

/// All problems, by database. `max_age`: how old the newest applied write may be.
pub fn problems(follower: Follower<'_>, observation: &ObserveReply, max_age: Duration) -> Vec<Problem> {
    let applied = observation.apply.iter().flat_map(|state| of_database(follower, state, max_age));
    let conditions = &observation.conditions;
    let has_gap = |database: &str| {
        conditions.iter().any(|one| one.is(Code::ReplicationGap) && one.database == database)
    };
    let shown = conditions.iter().filter(|one| !one.is_comparison() || !has_gap(&one.database));
    let slots = observation
        .without_idle_slot
        .iter()
        .map(|database| no_idle_slot(follower, database, &observation.idle_slot_failure));
    applied.chain(slots).chain(shown.map(|one| of_condition(follower, one))).collect()
}

fn no_idle_slot(follower: Follower<'_>, database: &str, failure: &str) -> Problem {
    Problem {
        kind: Kind::NoIdleSlot,
        code: Code::IdleSlotMissing,
        certain: !failure.is_empty(),
        database: database.to_owned(),
        table: String::new(),
        subject: String::new(),
        since: None,
        message: format!(
            "database \"{database}\": {} has no usable idle slot, so the {} cluster could not replicate from it",
            follower.node.name,
            follower.side.other()
        ),
        evidence: failure.lines().map(str::to_owned).collect(),
        hint: "Fix the cause. The agent then recreates the slot.".to_owned(),
    }
}

fn of_database(follower: Follower<'_>, state: &ApplyState, max_age: Duration) -> Vec<Problem> {
    let Follower { side, node, .. } = follower;
    let (database, name) = (&state.database, &node.name);
    let writer = side.other();
    let problem = |kind, code, message: String, evidence, hint| {
        let prefix = if side == Side::Old { "rollback is blocked: " } else { "" };
        Problem {
            kind,
            code,
            certain: true,
            database: database.clone(),
            table: state.table.clone(),
            subject: state.subscription.clone(),
            since: None,
            message: format!("{prefix}database \"{database}\": {message}"),
            evidence,
            hint,
        }
    };
    let mut found = Vec::new();
    let reason = state.error.first().cloned().unwrap_or_else(|| format!("see the server log: {}", state.log));
    let log_lines = || state.error.iter().skip(1).filter(|line| !line.contains(REPLAY_ID)).cloned();
    if state.disabled {
        let message = format!("subscription \"{}\" on {name} is disabled: {reason}", state.subscription);
        let enable = format!("ALTER SUBSCRIPTION {} ENABLE", ident(&state.subscription));
        let hint = format!("Fix the cause, and then run on {name}, in database \"{database}\": {enable};");
        found.push(problem(Kind::Disabled, Code::ReplicationDisabled, message, log_lines().collect(), hint));
    } else if (1..OWN_WAIT_MS).contains(&state.failing_ms)
        && (reason.contains(&OWN_WAIT.to_string()) || reason.contains(PERMIT_WAIT))
    {
        let action =
            if reason.contains(PERMIT_WAIT) { "reconnecting to" } else { "preparing to apply DDL of" };
        let message = format!("{name} is {action} the {writer} cluster");
        let hint = "Wait until it has caught up.".to_owned();
        found.push(problem(Kind::Slow, Code::SubscriberLagging, message, vec![reason], hint));
    } else if state.failing_ms > 0 {
        let repeated = !state.table.is_empty() && state.failures >= CERTAIN_FAILURES;
        let certain = repeated || state.failing_ms >= CERTAIN_MS;
        let cause = Cause::of(state);
        let (code, message) = if state.failures == 0 && state.error.is_empty() {
            let message =
                format!("{name} has no apply worker for the changes of the {writer} cluster; {reason}");
            (Code::NoApplyWorker, message)
        } else {
            (cause.code(side), format!("{name} cannot apply the changes of the {writer} cluster: {reason}"))
        };
        let times = match state.failures {
            0 => String::new(),
            1 => ", once".to_owned(),
            times => format!(", {times} times"),
        };
        let evidence = log_lines().chain([format!("failing for {} s{times}", state.failing_ms / 1000)]);
        let hint = failure_hint(follower, state, cause);
        found.push(Problem { certain, ..problem(Kind::Failing, code, message, evidence.collect(), hint) });
    } else if let Some(lag) = state.behind_ms.map(Duration::from_millis).filter(|lag| *lag > max_age) {
        let evidence = vec![format!("all changes older than {} s have been applied", lag.as_secs())];
        let (kind, message, hint) = match state.blocking_pids.as_slice() {
            [] => (
                Kind::Slow,
                format!("{name} is still applying earlier changes of the {writer} cluster"),
                "Wait until it has caught up. Changing many rows of a table with REPLICA IDENTITY FULL takes a long \
                 time to apply, and so do many DDL statements."
                    .to_owned(),
            ),
            pids => {
                let pids = Vec::from_iter(pids.iter().map(i32::to_string)).join(", ");
                (
                    Kind::Blocked,
                    format!("{name} cannot apply the changes of the {writer} cluster while process {pids} holds a lock"),
                    format!("End that transaction, or run on {name}: SELECT pg_terminate_backend(pid) FROM unnest(ARRAY[{pids}]) AS pid;"),
                )
            }
        };
        found.push(problem(kind, Code::SubscriberLagging, message, evidence, hint));
    }
    for conflict in &state.conflicts {
        let table = conflict.tables.first().cloned().unwrap_or_default();
        let of = match conflict.tables.as_slice() {
            [] => String::new(),
            tables => format!(" in {}", tables.join(", ")),
        };
        let message = format!(
            "{name} did not find the target row for {} of the {writer} cluster{of} (conflict {}): rows were \
             deleted or changed on the subscriber",
            count(conflict.count, "change", "changes"),
            conflict.kind
        );
        let evidence = vec![format!("each conflict is in the server log: {}", state.log)];
        let hint = "Compare these rows on both clusters, and repair them on the subscriber as the runbook \
                    describes.";
        let problem = problem(Kind::Conflicts, Code::ApplyRowsMissing, message, evidence, hint.to_owned());
        found.push(Problem { table, ..problem });
    }
    found
}

/// Lets a session change a table on the subscriber.
const WRITABLE: &str = "SET default_transaction_read_only = off; SET session_replication_role = replica";

/// Markers in the errors that `apply.sql` raises, in every server language: the prefix of the message, and the command
/// that ends the hint if a table can be resynchronized.
const REPLAY_PREFIX: &str = "pgleap: ";
const REPLAY_RESYNC: &str = "pgleap resync CLUSTER --tables ";
/// Precedes the statement's id in their hint, which the status replaces with its own.
const REPLAY_ID: &str = ".by_hand VALUES ('";

/// Why an apply worker fails. It selects the code and the hint, never whether a switchover is blocked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// Replicated DDL could not be replayed.
    Replay,
    /// The worker cannot reach the publisher.
    Connection,
    MissingColumn,
    MissingTable,
    /// An object on the subscriber rejects the change, and would reject a new copy of the table too.
    Schema {
        fix: &'static str,
    },
    /// Only the SQLSTATE is known, which other errors share.
    Possibly {
        fix: &'static str,
    },
    Unknown,
}

/// Causes with their SQLSTATE. PostgreSQL uses each of these for several errors, and omits it from a text log by
/// default, so the fragment of the English message tells them apart.
const CAUSES: [(&str, &str, Cause); 13] = [
    ("08006", "could not connect to the publisher", Cause::Connection),
    ("08006", "could not receive data from WAL stream", Cause::Connection),
    ("23000", "CONFLICT: remote ", Cause::Schema { fix: FIX_CONFLICT }),
    ("0A000", "row-level security enabled", Cause::Schema { fix: FIX_ROW_SECURITY }),
    ("0A000", "cannot truncate a table referenced in a foreign key", Cause::Schema { fix: FIX_TRUNCATE }),
    ("23514", "value for domain", Cause::Schema { fix: FIX_DOMAIN }),
    ("42501", "permission denied for ", Cause::Schema { fix: FIX_PRIVILEGES }),
    ("42883", "could not identify an equality operator", Cause::Schema { fix: FIX_KEY }),
    ("55000", "missing replicated column", Cause::MissingColumn),
    ("55000", "\" does not exist", Cause::MissingTable),
    ("42883", ") does not exist", Cause::Schema { fix: FIX_PATH }),
    ("42883", "operator does not exist", Cause::Schema { fix: FIX_PATH }),
    ("42P01", "\" does not exist at character", Cause::Schema { fix: FIX_PATH }),
];

const FIX_CONFLICT: &str = "repair the missing or duplicate row as in docs/runbook.md, \"Repair rows on the \
     subscriber\", or it counts as a local write; pglogical has not applied the resolution that it names";
const FIX_ROW_SECURITY: &str = "run ALTER TABLE … NO FORCE ROW LEVEL SECURITY, which shows the owner all rows there; \
     before a switchover, run NO FORCE and FORCE in one transaction on the publisher";
const FIX_TRUNCATE: &str = "drop the foreign key, and add it again when the TRUNCATE has been applied";
const FIX_DOMAIN: &str = "drop the constraint of the domain, and add it again before the switchover";
const FIX_PRIVILEGES: &str =
    "grant that privilege to the table's owner, or before PostgreSQL 16 to the owner of the subscription";
const FIX_PATH: &str = "run ALTER FUNCTION … SET search_path for the function that uses this name, and then on the publisher too";
const FIX_KEY: &str =
    "add a primary key to the table (or add one on the publisher, and run \"pgleap resync\" for the table)";

impl Cause {
    fn of(state: &ApplyState) -> Cause {
        let message = state.error.first().map_or("", String::as_str);
        if message.contains(REPLAY_PREFIX) {
            return Cause::Replay;
        }
        let sqlstate = state.sqlstate.as_str();
        let matches = |(expected, fragment, cause): &&(&str, &str, Cause)| {
            (sqlstate.is_empty() || sqlstate == *expected)
                && message.contains(fragment)
                && (*cause != Cause::MissingTable || message.contains("target relation"))
        };
        if let Some((.., cause)) = CAUSES.iter().find(matches) {
            return *cause;
        }
        let fix = match sqlstate {
            "08006" => return Cause::Connection,
            "0A000" => "check for forced row-level security, and for a foreign key that prevents a TRUNCATE",
            "23514" => "check for a constraint of the table or of a domain that the publisher does not have",
            "42501" => {
                "check the privileges of the table's owner, or before PostgreSQL 16 of the subscription's"
            }
            "42883" => "add a primary key if the table has a column without an equality operator",
            "42P01" => return Cause::Schema { fix: FIX_PATH },
            "55000" => "check that the table exists and has all columns of the publisher's table",
            _ => return Cause::Unknown,
        };
        Cause::Possibly { fix }
    }

    fn code(self, subscriber: Side) -> Code {
        match (self, subscriber) {
            (Cause::Connection, _) => Code::NoApplyWorker,
            (Cause::MissingColumn, _) => Code::ApplyColumnMissing,
            (Cause::MissingTable, _) => Code::ApplyTableMissing,
            (_, Side::New) => Code::ApplyFailed,
            (_, Side::Old) => Code::ReverseApplyFailed,
        }
    }
}

/// The command that resynchronizes a table.
pub fn resync(cluster: &str, database: &str, table: &str) -> String {
    format!("pgleap resync {cluster} {}", resync_options(database, table))
}

/// The options of [`resync`]. Patterns have no quotes, so those of identifiers are removed.
pub fn resync_options(database: &str, table: &str) -> String {
    format!("--database {} --tables {}", sh(database), sh(&table.replace('"', "")))
}

/// What to do about a failing apply worker.
fn failure_hint(follower: Follower<'_>, state: &ApplyState, cause: Cause) -> String {
    let table = match cause {
        // The context of these errors names pgleap's own table as the target relation.
        Cause::Replay => {
            state.error.iter().find_map(|line| line.split_once(REPLAY_RESYNC)).map_or("", |(_, table)| table)
        }
        Cause::Schema { .. } | Cause::Connection => "",
        _ => &state.table,
    };
    let manual = manual_fix(follower, state, cause);
    match table {
        "" => format!("On {manual}"),
        table => format!("Run \"{}\". Or, on {manual}", resync(follower.cluster, &state.database, table)),
    }
}

/// A sentence without its first word, "on".
fn manual_fix(follower: Follower<'_>, state: &ApplyState, cause: Cause) -> String {
    let Follower { cluster, side, node } = follower;
    let (table, subscription) = (&state.table, ident(&state.subscription));
    let resumes = "Replication then resumes automatically.";
    let finish_lsn = finish_lsn(state).filter(|_| side == Side::Old);
    let fix = match (cause, finish_lsn) {
        (Cause::Replay, _) => match statement_id(state) {
            Some(id) => format!(
                "after {WRITABLE}, fix the cause. Or make the change that \"pgleap ddl show {cluster} {id}\" prints, and \
                 run \"pgleap ddl done {cluster} {id}\". {resumes}"
            ),
            None => format!("follow the hint in the server log. {resumes}"),
        },
        (Cause::Schema { fix }, _) | (Cause::Possibly { fix }, None) => {
            format!("after {WRITABLE}, {fix}. {resumes}")
        }
        (Cause::MissingColumn, _) => {
            format!("after {WRITABLE}, add the column to table {table} with the same type. {resumes}")
        }
        (Cause::MissingTable, _) => format!(
            "after {WRITABLE}, create table {table} without rows. Then copy its rows with: ALTER SUBSCRIPTION \
             {subscription} REFRESH PUBLICATION;"
        ),
        (Cause::Possibly { .. } | Cause::Unknown, Some(lsn)) => format!(
            "after {WRITABLE}, change table {table} so that it can store the row (with a wider type, for \
             example). If PostgreSQL {} has no such value, skip that one transaction, and repair its rows \
             manually as the runbook describes: ALTER SUBSCRIPTION {subscription} SKIP (lsn = '{lsn}');",
            node.major
        ),
        (Cause::Unknown, None) => format!("fix the cause. {resumes}"),
        (Cause::Connection, _) => {
            let (writer, name) = (side.other(), &node.name);
            return format!(
                "the {writer} primary, check the server, its log and its disks, and that {name} can log in. {resumes}"
            );
        }
    };
    format!("{}, in database \"{}\", {fix}", node.name, state.database)
}

/// The id of the statement at which an apply worker has stopped. The hint comes after any text of the user's.
fn statement_id(state: &ApplyState) -> Option<&str> {
    let id = state.error.iter().rev().find_map(|line| line.rsplit_once(REPLAY_ID)?.1.get(..36))?;
    id.chars().all(|c| c.is_ascii_hexdigit() || c == '-').then_some(id)
}

/// The finish LSN of the failed transaction. In every language, the error's context is the last line that names
/// the replication origin (`pg_OID`), and it ends with that LSN.
fn finish_lsn(state: &ApplyState) -> Option<Lsn> {
    let names_origin =
        |line: &&String| line.split("pg_").skip(1).any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    let context = state.error.iter().skip(1).rfind(names_origin)?;
    let words = context.rsplit(|c: char| !c.is_ascii_hexdigit() && c != '/');
    words.filter(|word| word.contains('/')).find_map(|word| word.parse().ok())
}

/// These problems as indented lines.
pub fn refusal(found: &[Problem]) -> String {
    let lines = found.iter().flat_map(|problem| crate::format::blocker_lines(&problem.blocker()));
    lines.map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests;
