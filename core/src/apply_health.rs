//! PURE: judges whether the side that follows applies what the other side writes, from the report of its
//! leader's agent. The status shows the result, and a switchover checks it before it pauses clients. What the
//! agent does not report is unknown, and never counts as a problem.

use std::time::Duration;

use pgleap_common::quote::{ident, sh};
use pgleap_common::statements::ddl::{COMPARE, HAZARD, RESYNC};
use pgleap_proto::fleet::FollowerProblem;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{ApplyState, LeftDdl, ObserveReply};

use crate::codes::{Occasion, code};
use crate::fleet::TrafficSpec;
use crate::plan::Side;

/// The name for `--accept`: changes found no row to change on the side that will take the writes.
pub const CONFLICTS: &str = "conflicts";
/// The name for `--accept`: the other side has more left to apply than fits into the pause.
pub const LAG: &str = "lag";

/// The name for `--accept`: DDL of the write owner did not run on the side that will take the writes.
pub const DDL: &str = "ddl";
/// The name for `--accept` of unlogged tables. Nobody is asked if they are empty on both clusters.
pub const UNLOGGED: &str = "unlogged-tables";

/// A failure is certain after this many in a row over one table, or after this time. A broken connection is
/// restored after five seconds (`wal_retrieve_retry_interval`).
const CERTAIN_FAILURES: u64 = 2;
const CERTAIN_MS: u64 = 6_000;
/// A heartbeat comes once a second, and agents look twice a second. So a change that is applied at once is
/// seen within this time.
const SEEN_WITHIN: Duration = Duration::from_secs(3);
/// At least this much time is allowed, however short the pause is.
const LEAST: Duration = Duration::from_secs(3);

/// The kind of a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The apply worker fails, or there is none.
    Failing,
    /// A person, or the subscription's own error, has disabled the subscription.
    Disabled,
    /// The worker applies changes but has many left.
    Slow,
    /// Changes found no row to change.
    Conflicts,
    /// A DDL statement did not run.
    Ddl,
    /// The agent is running a DDL statement that takes long.
    DdlRunning,
    /// A setting was changed of which each side has its own value. This keeps nobody from taking over.
    Setting,
    /// A table that DDL has rewritten is being compared. A switchover waits for that by itself.
    Comparing,
    /// An object will stop replication, or make it write other rows, when it is used.
    Hazard,
}

/// One problem that keeps a side from taking over, in one database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Its kind.
    pub kind: Kind,
    /// True: it will not disappear in a moment. False: another look may find it gone.
    pub certain: bool,
    /// The database.
    pub database: String,
    /// The table that the server named. Empty: it named none.
    pub table: String,
    /// What is wrong and where, in words that stay the same while the problem lasts.
    pub message: String,
    /// Lines of the server's log, and numbers.
    pub evidence: Vec<String>,
    /// What to do.
    pub cure: String,
}

/// The side that follows, with its leader.
#[derive(Debug, Clone, Copy)]
pub struct Follower<'a> {
    /// The cluster's name, or the operation's, for commands.
    pub cluster: &'a str,
    /// The side.
    pub side: Side,
    /// Its leader.
    pub node: &'a Node,
}

impl Kind {
    /// The name of the kind in `--json` output.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Failing => "apply-failing",
            Kind::Disabled => "apply-disabled",
            Kind::Slow => "apply-slow",
            Kind::Conflicts => "conflicts",
            Kind::Ddl => "ddl",
            Kind::DdlRunning => "ddl-running",
            Kind::Setting => "setting",
            Kind::Comparing => "comparing",
            Kind::Hazard => "hazard",
        }
    }

    /// The name for `--accept`. None: accepting it would be useless, because the writes could not move
    /// anyway.
    fn accepted_as(self) -> Option<&'static str> {
        match self {
            Kind::Failing | Kind::Disabled | Kind::Setting | Kind::Comparing | Kind::Hazard => None,
            Kind::Slow => Some(LAG),
            Kind::Conflicts => Some(CONFLICTS),
            Kind::Ddl | Kind::DdlRunning => Some(DDL),
        }
    }
}

impl Problem {
    /// Whether the problem is no obstacle to a switchover, or the operator has accepted it.
    pub fn is_accepted(&self, accepted: &[String]) -> bool {
        matches!(self.kind, Kind::Setting | Kind::Comparing | Kind::Hazard)
            || self.kind.accepted_as().is_some_and(|name| accepted.iter().any(|accepted| accepted == name))
    }

    /// Whether the problem needs a person because it does not pass by itself.
    pub fn needs_attention(&self) -> bool {
        !matches!(self.kind, Kind::Slow | Kind::DdlRunning | Kind::Setting | Kind::Comparing | Kind::Hazard)
    }

    /// The problem in the form for the status.
    pub fn present(self) -> FollowerProblem {
        FollowerProblem {
            kind: self.kind.name().to_owned(),
            needs_attention: self.needs_attention(),
            code: code(Occasion::Operation, &self.message),
            database: self.database,
            table: self.table,
            message: self.message,
            evidence: self.evidence,
            cure: self.cure,
        }
    }
}

/// How long a write may take to arrive before a switchover: the longest pause, without the time that pausing
/// the poolers takes.
pub fn time_to_apply(traffic: &TrafficSpec) -> Duration {
    let hold = Duration::from_millis(traffic.hold_ms);
    let left = (hold - hold / 5).saturating_sub(Duration::from_millis(traffic.acquire_ms));
    left.max(LEAST) + SEEN_WITHIN
}

/// All problems, by database. `late`: how old the newest applied write may be.
pub fn problems(follower: Follower<'_>, seen: &ObserveReply, late: Duration) -> Vec<Problem> {
    let applied = seen.apply.iter().flat_map(|state| of_database(follower, state, late));
    applied.chain(seen.ddl.iter().map(|left| left_ddl(follower, left))).collect()
}

fn left_ddl(follower: Follower<'_>, left: &LeftDdl) -> Problem {
    let (name, writer) = (&follower.node.name, follower.side.other());
    let LeftDdl { database, id, tag, object, reason, schema, only_told } = left;
    let what = if object.is_empty() { tag.clone() } else { format!("{tag} of {object}") };
    let wait = || "wait until it is done".to_owned();
    let (kind, message, cure) = if tag == HAZARD {
        (
            Kind::Hazard,
            format!("hazard to replication: {object}"),
            format!("on the {writer} cluster: {reason}"),
        )
    } else if tag == COMPARE {
        (Kind::Comparing, format!("table {object} was rewritten, and its rows are being compared"), wait())
    } else if tag == RESYNC && reason.is_empty() {
        (Kind::DdlRunning, format!("table {object} is being resynchronized on {name}"), wait())
    } else if tag == RESYNC {
        let message = format!("table {object} could not be resynchronized on {name}: {reason}");
        (Kind::Ddl, message, format!("remove the cause, then: {}", resync(follower, database, object)))
    } else if reason.is_empty() {
        let message = format!("{name} is still running {what}, which the {writer} cluster has done already");
        (Kind::DdlRunning, message, wait())
    } else if tag == "INSERT" {
        let message = format!("rows of {object} on the {writer} cluster do not reach {name}: {reason}");
        let cure = format!("add a primary key to {object} on the {writer} cluster; its rows come along then");
        (Kind::Ddl, message, cure)
    } else {
        let table = format!("{}.ddl", ident(schema));
        let message = format!("{what} was done on the {writer} cluster and not on {name}: {reason}");
        let cure = if id.is_empty() {
            format!(
                "remove the cause, make the same change on {name} after {WRITABLE}, or undo it on the {writer} cluster; the agent \
             checks again within seconds"
            )
        } else {
            format!(
                "on {name}, in database \"{database}\", after {WRITABLE}: read it (SELECT statement FROM {table} WHERE id = '{id}'), run it or \
             what replaces it, then: UPDATE {table} SET outcome = 'done' WHERE id = '{id}';"
            )
        };
        (if *only_told { Kind::Setting } else { Kind::Ddl }, message, cure)
    };
    Problem {
        kind,
        // The agent's list is up to three seconds old.
        certain: tag != RESYNC,
        database: database.clone(),
        table: String::new(),
        message: format!("database \"{database}\": {message}"),
        evidence: Vec::new(),
        cure,
    }
}

fn of_database(follower: Follower<'_>, state: &ApplyState, late: Duration) -> Vec<Problem> {
    let Follower { side, node, .. } = follower;
    let (database, name) = (&state.database, &node.name);
    let writer = side.other();
    let problem = |kind, certain, what: String, evidence, cure| {
        let closed = if side == Side::Old { "the way back is closed: " } else { "" };
        Problem {
            kind,
            certain,
            database: database.clone(),
            table: state.table.clone(),
            message: format!("{closed}database \"{database}\": {what}"),
            evidence,
            cure,
        }
    };
    let mut found = Vec::new();
    let said = state.error.first().cloned();
    let why = said.clone().unwrap_or_else(|| format!("its server's log says why: {}", state.log));
    let more = || state.error.iter().skip(1).cloned();
    if state.disabled {
        let what = format!("subscription {} of {name} is disabled: {why}", state.subscription);
        let enable = format!("ALTER SUBSCRIPTION {} ENABLE", ident(&state.subscription));
        let cure = format!("remove the cause, then on {name}, in database \"{database}\": {enable};");
        found.push(problem(Kind::Disabled, true, what, more().collect(), cure));
    } else if state.failing_ms > 0 {
        let again = !state.table.is_empty() && state.failures >= CERTAIN_FAILURES;
        let certain = again || state.failing_ms >= CERTAIN_MS;
        let what = match (state.failures, said) {
            (0, None) => format!("{name} has no worker that applies what the {writer} cluster writes; {why}"),
            _ => format!("{name} cannot apply what the {writer} cluster writes: {why}"),
        };
        let times = match state.failures {
            0 => String::new(),
            1 => ", once".to_owned(),
            times => format!(", {times} times"),
        };
        let since = format!("failing for {} s{times}", state.failing_ms / 1000);
        found.push(problem(
            Kind::Failing,
            certain,
            what,
            more().chain([since]).collect(),
            cure(follower, state),
        ));
    } else if let Some(behind) = state.behind_ms.map(Duration::from_millis).filter(|behind| *behind > late) {
        let what = format!("{name} is still applying what the {writer} cluster wrote before");
        let evidence = vec![format!("everything older than {} s has arrived", behind.as_secs())];
        let cure = "wait until it has come nearer; a change of many rows in a table with REPLICA IDENTITY FULL takes long".to_owned();
        found.push(problem(Kind::Slow, true, what, evidence, cure));
    }
    for conflict in &state.conflicts {
        let table = conflict.tables.first().cloned().unwrap_or_default();
        let of = match conflict.tables.as_slice() {
            [] => String::new(),
            tables => format!(" of {}", tables.join(", ")),
        };
        let what = format!(
            "{name} had no such row for {} of the {writer} cluster's changes{of} (conflict {}): rows were deleted or changed there",
            conflict.count, conflict.kind
        );
        let evidence = vec![format!("each of them is in its server's log: {}", state.log)];
        let cure = "compare these rows on both sides, and repair them there as the runbook says (Repair rows on the side that follows)"
            .to_owned();
        found.push(Problem { table, ..problem(Kind::Conflicts, true, what, evidence, cure) });
    }
    found
}

/// Begins a session that may change a table on the side that follows.
const WRITABLE: &str = "SET default_transaction_read_only = off";

/// Errors of apply workers that DDL after `start` can cause, and how to fix them on the subscriber.
const FIXES: [(&str, &str); 5] = [
    (
        "row-level security enabled",
        "run ALTER TABLE … NO FORCE ROW LEVEL SECURITY, and force it again after the switchover",
    ),
    ("value for domain", "drop that constraint of the domain, and add it again before the switchover"),
    ("permission denied for table", "grant the table's owner all privileges on it"),
    (
        "could not identify an equality operator",
        "add a primary key to the table (or add one on the publisher, and run pgleap resync for the table)",
    ),
    (
        "cannot truncate a table referenced in a foreign key",
        "drop that foreign key, and add it again when the TRUNCATE has been applied",
    ),
];

/// The command that resynchronizes a table. Patterns have no quotes, so those of identifiers are removed.
fn resync(follower: Follower<'_>, database: &str, table: &str) -> String {
    let (database, table) = (sh(database), sh(&table.replace('"', "")));
    format!("pgleap resync {} --database {database} --tables {table}", follower.cluster)
}

/// What to do about a worker that fails.
fn cure(follower: Follower<'_>, state: &ApplyState) -> String {
    let said = state.error.join(" ");
    // A copy would have the same definition, and fail again.
    let fails_again = FIXES.iter().any(|(error, _)| said.contains(error));
    let table = match said.split_once(RESYNC_HINT) {
        Some((_, rest)) => rest.split_once(": pgleap resync").map_or("", |(table, _)| table),
        None if fails_again || said.contains("pgleap: this ") => "",
        None => &state.table,
    };
    match table {
        "" => manual_fix(follower, state),
        table => format!("{}; or {}", resync(follower, &state.database, table), manual_fix(follower, state)),
    }
}

/// Begins the part of a replay's hint that names its table (`apply.sql`).
const RESYNC_HINT: &str = "Or resynchronize table ";

fn manual_fix(follower: Follower<'_>, state: &ApplyState) -> String {
    let Follower { side, node, .. } = follower;
    let (name, database) = (&node.name, &state.database);
    let there = format!("on {name}, in database \"{database}\"");
    let said = state.error.join(" ");
    // The context of these errors names pgleap's own table as the target relation.
    if said.contains("pgleap: this ") {
        return format!("{there}, follow the hint in the server's log; replication then continues");
    }
    if let Some((_, fix)) = FIXES.iter().find(|(error, _)| said.contains(error)) {
        return format!("{there}, after {WRITABLE}: {fix}; replication then continues");
    }
    if said.contains("missing replicated column") {
        return format!(
            "add the column to table {} {there}, of the same type, after {WRITABLE}; replication then goes on by itself",
            state.table
        );
    }
    if said.contains("target relation") && said.contains("does not exist") {
        let refresh = format!("ALTER SUBSCRIPTION {} REFRESH PUBLICATION", ident(&state.subscription));
        return format!(
            "make table {} {there}, empty, after {WRITABLE}; then: {refresh}; which copies its rows",
            state.table
        );
    }
    let finished = said.split_once("finished at ").map(|(_, rest)| rest);
    let lsn = finished.and_then(|rest| rest.split(|c: char| !c.is_ascii_hexdigit() && c != '/').next());
    match lsn.filter(|lsn| side == Side::Old && lsn.contains('/')) {
        Some(lsn) => {
            let skip = format!("ALTER SUBSCRIPTION {} SKIP (lsn = '{lsn}')", ident(&state.subscription));
            format!(
                "change table {} {there}, after {WRITABLE}, so that it can hold this (a wider type, for example); where PostgreSQL {} has \
                 no such value, leave out that one transaction, and repair its rows there as the runbook says, by hand: {skip};",
                state.table, node.major
            )
        }
        None => format!("remove the cause {there}; replication then goes on by itself"),
    }
}

/// The text of a refusal because of these problems.
pub fn refusal(found: &[Problem]) -> String {
    let mut lines = Vec::new();
    for problem in found {
        lines.push(format!("  {}", problem.message));
        lines.extend(problem.evidence.iter().map(|line| format!("      {line}")));
        let accept = problem.kind.accepted_as().map(|name| format!("; or accept it with --accept {name}"));
        lines.push(format!("      cure: {}{}", problem.cure, accept.unwrap_or_default()));
    }
    lines.join("\n")
}

#[cfg(test)]
#[path = "apply_health_tests.rs"]
mod tests;
