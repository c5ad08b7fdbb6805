//! Turns a stopped data directory into a physical standby, has the settings to start it, and waits until it
//! streams.

use std::path::Path;
use std::time::Duration;

use pgleap_common::quote::conninfo;
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::upstream::{self, Identity};
use pgleap_proto::Lsn;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use super::auto_conf;
use super::ctl::{self, ServerState};
use super::recovery_conf;
use super::server_log::{ServerLog, complaint};
use super::startup::{self, Startup};

/// How long a standby may neither stream nor replay before the step fails. This is longer than
/// wal_retrieve_retry_interval (5 s), and longer than a primary takes to accept connections after a restart.
const NO_STREAM_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the log has to repeat a permanent error before the step fails.
const PERMANENT_ERROR_TIMEOUT: Duration = Duration::from_secs(10);
/// The standby counts as streaming after this many checks in a row. A receiver that does not get its WAL reports
/// "streaming" for a moment at each of its attempts.
const STREAMING_CHECKS: u32 = 20;
/// How long replay may stand still while WAL arrives. A query on the standby may hold it back for
/// max_standby_streaming_delay, or recovery_min_apply_delay may be set.
const REPLAY_STALL_TIMEOUT: Duration = Duration::from_secs(900);

const SEE_LOG: &str = "Fix the cause that the standby's log reports, then retry.";

/// The connection string of a standby. It contains the node's name, so that the upstream shows which standby
/// it is.
pub fn primary_conninfo(node: &Node, upstream: &Conninfo) -> String {
    conninfo(&upstream::for_libpq(node, upstream).1, None, &node.name)
}

/// Starts a standby with the environment in which it can log in to its upstream. See [`ctl::ProcessManager::launch`].
pub async fn launch(node: &Node, upstream: &Conninfo, settings: &[(&str, &str)]) -> Result<()> {
    let manager = ctl::manager(&upstream::for_libpq(node, upstream).0);
    manager.launch(settings).await
}

/// Writes the settings that belong to one node, so that a stopped copy does not behave like its original.
pub fn write_identity(node: &Node) -> Result<()> {
    let port = node.port.to_string();
    let changes: [(&str, Option<&str>); 12] = [
        ("port", Some(&port)),
        ("unix_socket_directories", Some(&node.socket_dir)),
        ("cluster_name", Some(&node.name)),
        // These may be left from a restore of the original. PostgreSQL 19 creates files because of them.
        ("recovery_target", None),
        ("recovery_target_name", None),
        ("recovery_target_time", None),
        ("recovery_target_xid", None),
        ("recovery_target_lsn", None),
        ("recovery_target_inclusive", None),
        ("recovery_target_action", None),
        ("recovery_target_timeline", None),
        ("recovery_min_apply_delay", None),
    ];
    auto_conf::edit(Path::new(&node.data_dir), &changes)
}

/// Points a stopped node at its upstream and turns it into a standby. The files are on disk when this
/// function returns.
pub fn write_upstream(node: &Node, upstream: &Conninfo, slot: &str) -> Result<()> {
    let data_dir = Path::new(&node.data_dir);
    let conninfo = primary_conninfo(node, upstream);
    let changes = [("primary_conninfo", Some(conninfo.as_str())), ("primary_slot_name", Some(slot))];
    if let Some(file) = recovery_conf::path(node) {
        recovery_conf::set_overrides(node, &[])?;
        let standby = [("standby_mode", Some("on")), ("recovery_target_timeline", Some("latest"))];
        return auto_conf::edit_file(&file, &[changes, standby].concat());
    }
    auto_conf::edit(data_dir, &changes)?;
    let signal = data_dir.join("standby.signal");
    pgleap_system::durable::write(&signal, b"")
        .with_context(|| format!("could not write file \"{}\"", signal.display()))?;
    remove_recovery_signal(node)
}

/// Whether a server in this directory starts as a standby.
pub fn is_configured(data_dir: &Path) -> bool {
    ["standby.signal", "recovery.conf"].iter().any(|file| data_dir.join(file).exists())
}

/// Whether a running standby was started with these recovery settings.
pub async fn has_settings(node: &Node, session: &Session, settings: &[(&str, &str)]) -> Result<bool> {
    if let Some(file) = recovery_conf::path(node) {
        return Ok(recovery_conf::contains(&file, settings));
    }
    let (names, values): (Vec<&str>, Vec<&str>) = settings.iter().copied().unzip();
    let sql = "SELECT bool_and(current_setting(name) = value) FROM unnest($1::text[], $2::text[]) AS s(name, value)";
    Ok(session
        .query_one(sql, &[&names, &values])
        .await
        .with_context(|| "could not read the recovery settings")?
        .get(0))
}

/// Removes `recovery.signal`. Tools that restore a backup leave this file, and Patroni puts `standby.signal`
/// beside it. PostgreSQL then follows `standby.signal` and removes only that file at the promotion. At the
/// next start it would try to recover from an archive.
pub fn remove_recovery_signal(node: &Node) -> Result<()> {
    let signal = Path::new(&node.data_dir).join("recovery.signal");
    if !signal.exists() {
        return Ok(());
    }
    pgleap_system::durable::remove(&signal)
        .with_context(|| format!("could not remove file \"{}\"", signal.display()))
}

/// Command-line settings of a standby that pgleap starts. The standby uses no archive, follows its upstream's
/// promotion, and logs to a known place.
pub fn start_settings() -> Vec<(&'static str, &'static str)> {
    vec![
        ("hot_standby", "on"),
        ("archive_mode", "off"),
        // WAL comes only from the upstream. The old cluster's archive continues past the slots, on the
        // timeline that the new cluster leaves.
        ("restore_command", ""),
        ("archive_cleanup_command", ""),
        ("recovery_target_timeline", "latest"),
        ("recovery_min_apply_delay", "0"),
        // On the same host, a copied setting would overwrite the file of the original server.
        ("external_pid_file", ""),
        ("logging_collector", "off"),
        ("log_destination", "stderr"),
        ("log_min_messages", "warning"),
    ]
}

/// The state of the WAL receiver (`pg_stat_wal_receiver`) and of replay.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Receiver {
    /// `streaming` if WAL arrives; empty if there is no receiver.
    pub status: String,
    /// Timeline of the received WAL.
    pub timeline: u32,
    /// Host of the sending server.
    pub host: String,
    /// Port of the sending server.
    pub port: u32,
    /// End of the last replayed record.
    pub replayed: Lsn,
    /// End of the WAL that has arrived by streaming.
    pub received: Lsn,
}

impl Receiver {
    /// Whether replay, which has stood still for this long, may yet pass `target` without more WAL. One record can take
    /// minutes, such as that of `DROP DATABASE`.
    pub fn may_pass(&self, target: Lsn, stalled: Duration) -> bool {
        self.received > target && stalled < REPLAY_STALL_TIMEOUT
    }

    /// Whether WAL streams in.
    pub fn is_streaming(&self) -> bool {
        self.status == "streaming"
    }
}

/// Reads the receiver's state.
pub async fn receiver(session: &Session) -> Result<Receiver> {
    // Reads the replay position in a subquery, so that there is a row even without a receiver.
    let sql = "SELECT coalesce(r.status, ''), coalesce(r.received_tli, 0), coalesce(@sender_host(r), ''), \
               coalesce(@sender_port(r), 0), l.lsn::text AS replayed, pg_last_wal_receive_lsn()::text AS received \
               FROM (SELECT pg_last_wal_replay_lsn() AS lsn) l LEFT JOIN pg_stat_wal_receiver r ON true";
    let row = session
        .query_one(&session.expand(sql), &[])
        .await
        .with_context(|| "could not read pg_stat_wal_receiver")?;
    Ok(Receiver {
        status: row.get(0),
        timeline: row.get::<_, i32>(1).unsigned_abs(),
        host: row.get(2),
        port: row.get::<_, i32>(3).unsigned_abs(),
        replayed: sql::lsn(&row, "replayed")?,
        received: sql::lsn(&row, "received")?,
    })
}

/// What a standby has to reach.
#[derive(Debug, Clone, Copy)]
pub struct Goal {
    /// The standby has to replay at least up to here.
    pub lsn: Lsn,
    /// The timeline that the standby has to be on; 0 for any.
    pub timeline: u32,
}

impl Goal {
    /// Everything that the upstream has now. The position comes from the upstream itself: the receiver's
    /// `latest_end_lsn` does not show what the receiver has missed.
    pub fn all_of(upstream: &Identity, timeline: u32) -> Goal {
        Goal { lsn: upstream.lsn, timeline }
    }

    /// Whether the standby has reached the goal.
    pub fn reached(&self, receiver: &Receiver) -> bool {
        let timeline = self.timeline == 0 || receiver.timeline == self.timeline;
        receiver.is_streaming() && timeline && receiver.replayed >= self.lsn
    }
}

/// Waits until a running standby streams and has reached the goal. Reports progress in bytes. Fails if the
/// standby exits, does not stream, or stalls, with the relevant lines of its log as evidence.
pub async fn wait_for(
    cx: &Context,
    node: &Node,
    upstream: &Conninfo,
    goal: Goal,
    log: &ServerLog,
) -> Result<Receiver> {
    let manager = ctl::manager(node);
    let mut watch = Watch::new(node, upstream, goal);
    let mut session: Option<Session> = None;
    loop {
        if manager.state().await? == ServerState::Stopped {
            let evidence = log.evidence(20);
            let message =
                format!("standby {} exited while catching up with {}", node.name, upstream::place(upstream));
            let detail = complaint(&evidence).map(|line| format!("The server log reports: {line}."));
            return Err(StepError::new(Code::StandbyNotStreaming, message)
                .with_detail(detail.unwrap_or_default())
                .with_hint(SEE_LOG)
                .with_evidence(evidence));
        }
        if session.as_ref().is_none_or(|session| session.is_closed()) {
            session = startup::try_connect(node).await;
        }
        let now = match &session {
            Some(session) => receiver(session).await.unwrap_or_default(),
            None => Receiver::default(),
        };
        if goal.reached(&now) {
            return Ok(now);
        }
        watch.observe(cx, &now, log)?;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Distinguishes a slow standby from one that is stuck.
struct Watch<'a> {
    node: &'a Node,
    upstream: &'a Conninfo,
    goal: Goal,
    from: Option<Lsn>,
    last: Lsn,
    startup: Startup,
    no_stream: Wait,
    stalled: Wait,
    permanent_error: Option<Wait>,
    /// Number of checks in a row that found the standby streaming.
    streak: u32,
}

impl<'a> Watch<'a> {
    fn new(node: &'a Node, upstream: &'a Conninfo, goal: Goal) -> Watch<'a> {
        let (no_stream, stalled) = (Wait::of(NO_STREAM_TIMEOUT), Wait::of(REPLAY_STALL_TIMEOUT));
        Watch {
            node,
            upstream,
            goal,
            from: None,
            last: Lsn::INVALID,
            startup: Startup::default(),
            no_stream,
            stalled,
            permanent_error: None,
            streak: 0,
        }
    }

    fn observe(&mut self, cx: &Context, now: &Receiver, log: &ServerLog) -> Result<()> {
        let is_recovering = !now.replayed.is_valid() && self.startup.has_advanced(self.node);
        if is_recovering || now.replayed > self.last {
            self.last = self.last.max(now.replayed);
            self.no_stream.restart();
            self.stalled.restart();
        }
        self.streak = if now.is_streaming() { self.streak + 1 } else { 0 };
        if self.streak >= STREAMING_CHECKS {
            self.no_stream.restart();
            self.permanent_error = None;
        }
        let from = *self.from.get_or_insert(now.replayed);
        let from = if from.is_valid() { from } else { now.replayed };
        self.from = Some(from);
        let message = match now {
            _ if now.is_streaming() => "replaying",
            _ if now.replayed.is_valid() => "waiting for the WAL stream",
            _ => "waiting for a consistent state",
        };
        cx.report.progress(now.replayed.since(from), self.goal.lsn.since(from), "bytes", message);
        let permanent_error =
            if now.is_streaming() { None } else { log.lines().iter().find_map(|l| permanent_error_hint(l)) };
        if let Some(hint) = permanent_error
            && self.permanent_error.get_or_insert_with(|| Wait::of(PERMANENT_ERROR_TIMEOUT)).is_over()
        {
            return Err(self.stuck(now, hint).with_evidence(log.evidence(20)));
        }
        if self.no_stream.is_over() {
            return Err(self.stuck(now, SEE_LOG).with_evidence(log.evidence(20)));
        }
        if self.stalled.is_over() {
            let hint = "Check whether a query on the standby blocks replay (see pg_stat_activity) or replay is paused. \
                        Terminate the query or resume replay, then retry.";
            return Err(self.stuck(now, hint).with_evidence(log.evidence(20)));
        }
        Ok(())
    }

    fn stuck(&self, now: &Receiver, hint: &str) -> StepError {
        let timeline = match self.goal.timeline {
            0 => String::new(),
            wanted => format!(" on timeline {wanted} (it is on {})", now.timeline),
        };
        let problem =
            if now.is_streaming() { "has not reached" } else { "is not streaming and cannot reach" };
        let message = format!(
            "standby {} {problem} {}{timeline} of {}",
            self.node.name,
            self.goal.lsn,
            upstream::place(self.upstream),
        );
        StepError::new(Code::StandbyNotStreaming, message)
            .with_detail(format!("It has replayed up to {}.", now.replayed))
            .with_hint(hint)
    }
}

/// The hint for a permanent error in the log. Without one, the step fails later with the log as evidence.
fn permanent_error_hint(line: &str) -> Option<&'static str> {
    let known = [
        (
            "No space left on device",
            "Its log reports \"No space left on device\". Free disk space, then retry.",
        ),
        (
            "has already been removed",
            "The upstream server has removed WAL that the standby needs. To recreate the standby, cancel the \
             operation and start it again.",
        ),
        (
            "forked off current database system timeline",
            "The standby has replayed past the timeline switch. To recreate it, cancel the operation and start it \
             again.",
        ),
        (
            "is not a child of this server",
            "The standby has diverged from the upstream server's timeline history. To recreate it, cancel the \
             operation and start it again.",
        ),
        (
            "database system identifier differs",
            "The upstream server belongs to another cluster. Cancel the operation, correct and apply the fleet \
             file, and start again.",
        ),
        (
            "\" does not exist",
            "If the user is missing on the upstream server, create it there, then retry. If the slot is missing, \
             cancel the operation and start it again.",
        ),
        (
            "authentication failed",
            "The upstream server rejects the user. Correct the user, the password file or pg_hba.conf, then retry.",
        ),
        (
            "no pg_hba.conf entry",
            "Allow replication connections from this host in pg_hba.conf of the upstream server, then retry.",
        ),
        (
            "number of requested standby connections exceeds",
            "Increase max_wal_senders on the upstream server, then retry.",
        ),
    ];
    let severe = line.contains("FATAL:") || line.contains("ERROR:") || line.contains("new timeline");
    known.iter().find(|(text, _)| severe && line.contains(text)).map(|(_, hint)| *hint)
}

/// Waits until a node that streams from elsewhere has all WAL that `upstream` has now. A slot there then retains the rest.
pub async fn catch_up_with(cx: &Context, node: &Node, upstream: &Conninfo) -> Result<()> {
    if !sql::in_recovery(&sql::connect_any(node).await?).await? {
        return Ok(());
    }
    let goal = Goal::all_of(&pgleap_postgres::upstream::identify(node, upstream).await?, 0);
    wait_for(cx, node, upstream, goal, &ServerLog::from_now(node)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goal_needs_streaming_position_and_timeline() {
        let goal = Goal { lsn: Lsn(100), timeline: 2 };
        let there =
            Receiver { status: "streaming".into(), timeline: 2, replayed: Lsn(100), ..Default::default() };
        assert!(goal.reached(&there));
        assert!(!goal.reached(&Receiver { status: "starting".into(), ..there.clone() }));
        assert!(!goal.reached(&Receiver { timeline: 1, ..there.clone() }));
        assert!(!goal.reached(&Receiver { replayed: Lsn(99), ..there.clone() }));
        assert!(Goal { timeline: 0, ..goal }.reached(&Receiver { timeline: 1, ..there }));
    }

    #[test]
    fn recognizes_permanent_errors() {
        let gone = "FATAL:  could not receive data from WAL stream: ERROR:  requested WAL segment 000000010000000000000003 has already been removed";
        assert!(permanent_error_hint(gone).unwrap().contains("removed WAL"));
        assert!(permanent_error_hint("LOG:  new timeline 2 forked off current database system timeline 1 before current recovery point 0/5000").is_some());
        assert_eq!(
            permanent_error_hint("FATAL:  could not connect to the primary server: Connection refused"),
            None
        );
        assert_eq!(
            permanent_error_hint("LOG:  started streaming WAL from primary at 0/3000000 on timeline 1"),
            None
        );
    }
}
