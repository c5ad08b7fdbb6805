//! Every metric that is exported. `docs/metrics.md` is generated from this list.

/// A metric's name, labels and help text.
pub type Metric = (&'static str, &'static str, &'static str);

/// The metrics of coordinators.
pub const COORDINATOR: &[Metric] = &[
    ("pgleap_coordinator_info", "member, version", "1 for each reachable coordinator"),
    (
        "pgleap_coordinator_certificate_expiry_timestamp_seconds",
        "member",
        "Expiry time of the coordinator's certificate",
    ),
    (
        "pgleap_coordinator_reports_operations",
        "member",
        "Whether this scrape includes the operations; 0 on a Raft follower, or if reading the status failed",
    ),
    ("pgleap_raft_is_leader", "member", "Whether this coordinator is the Raft leader"),
    ("pgleap_raft_term", "member", "Raft term; increases with each election"),
    ("pgleap_raft_applied_entries", "member", "Index of the last applied Raft log entry"),
    (
        "pgleap_raft_commit_duration_seconds",
        "member",
        "Histogram of the time from proposing a Raft log entry to applying it",
    ),
    ("pgleap_raft_member_silent_seconds", "member", "Time since the leader last heard from this member"),
    (
        "pgleap_operation_info",
        "cluster, operation, old_major, new_major, phase, scope",
        "1 for the latest operation of each cluster",
    ),
    ("pgleap_operation_is_rehearsal", "cluster", "Whether the operation is a rehearsal"),
    (
        "pgleap_operation_state",
        "cluster, state",
        "1 for the operation's current state: queued, running, stopped, waiting, switching, finishing, finished, cancelling, cancelled",
    ),
    (
        "pgleap_operation_needs_attention",
        "cluster",
        "Whether the operation needs an operator because it stopped, has a replication problem, or its state is unknown",
    ),
    (
        "pgleap_operation_code",
        "cluster, code",
        "1 for the code of each problem that affects the operation; see `pgleap explain`",
    ),
    ("pgleap_operation_start_timestamp_seconds", "cluster", "Start time of the operation"),
    ("pgleap_operation_step", "cluster, step, state", "1 for each step that is in progress or has failed"),
    ("pgleap_operation_steps", "cluster", "Number of steps"),
    ("pgleap_operation_steps_done", "cluster", "Number of completed steps"),
    (
        "pgleap_operation_phase_duration_seconds",
        "cluster, phase",
        "Duration of the phase, or its elapsed time if it is in progress",
    ),
    (
        "pgleap_operation_problems",
        "cluster, kind",
        "Number of problems by kind: apply-failing, apply-disabled, apply-slow, apply-blocked, conflicts, disk, vacuum, slots-released, task, unknown",
    ),
    (
        "pgleap_task_last_success_timestamp_seconds",
        "cluster, host, subject, task",
        "When a background task of an agent last completed a round",
    ),
    ("pgleap_task_last_error_timestamp_seconds", "cluster, host, subject, task", "When it last failed"),
    (
        "pgleap_task_failures",
        "cluster, host, subject, task",
        "Number of its rounds that have failed since the last success",
    ),
    ("pgleap_write_owner", "cluster, side", "1 for the cluster that accepts writes: old or new"),
    ("pgleap_reads_new_side_ratio", "cluster", "Fraction of reads sent to the new cluster, from 0 to 1"),
    ("pgleap_switchovers", "cluster", "Number of switchovers and rollbacks in the operation"),
    ("pgleap_switchover_stage", "cluster, stage", "1 for the stage: waiting, trying, undoing, decided"),
    (
        "pgleap_pooler_waiting_clients",
        "cluster, pooler",
        "Clients queued by the pooler during a switchover. Absent if unknown, as with a hook",
    ),
    (
        "pgleap_switchover_last_pause_seconds",
        "cluster",
        "Time that clients waited in the last switchover, summed over all attempts",
    ),
    (
        "pgleap_switchover_pause_seconds",
        "part",
        "Histogram of pause durations by part, for switchovers that this coordinator completed; part `all` is the whole pause",
    ),
    (
        "pgleap_switchover_last_part_seconds",
        "cluster, part",
        "Duration of each part of the last pause: `fence` (lock out), `settle` (catch up), `seal` (confirm), `lead` (open) and others",
    ),
    (
        "pgleap_node_lag_bytes",
        "cluster, node, side, scope",
        "Lag in bytes of WAL behind the primary that accepts writes. Absent if unknown",
    ),
    (
        "pgleap_node_lag_seconds",
        "cluster, node, side, scope",
        "Lag in seconds: all older changes have reached the node. Absent if unknown",
    ),
    (
        "pgleap_node_role",
        "cluster, node, side, scope, role",
        "1 for the node's role: leader (the primary), standby, stopped, unknown",
    ),
    (
        "pgleap_node_closed",
        "cluster, node, side, scope",
        "Whether the node is fenced against clients. Absent if unknown",
    ),
    (
        "pgleap_node_has_strays",
        "cluster, node, side, scope",
        "Whether local writes were detected on the node while it was the subscriber. Absent if unknown",
    ),
    (
        "pgleap_node_observation_age_seconds",
        "cluster, node, side, scope",
        "Age of the latest sample of the node",
    ),
    (
        "pgleap_balancer_observation_age_seconds",
        "cluster, balancer",
        "Time since the load balancer's state was known",
    ),
    (
        "pgleap_balancer_is_fine",
        "cluster, balancer",
        "Whether the load balancer routes reads as intended. Absent if unknown",
    ),
    ("pgleap_comparison_age_seconds", "cluster", "Time since the last row comparison of both clusters"),
    ("pgleap_comparison_differing_tables", "cluster", "Tables that differed in the last comparison"),
    ("pgleap_wal_observation_age_seconds", "cluster, node", "Time since the WAL figures were known"),
    ("pgleap_wal_kept_bytes", "cluster, node", "WAL retained on the node by the operation's slots"),
    (
        "pgleap_slot_age_transactions",
        "cluster, node",
        "Transactions for which these slots have held back vacuum",
    ),
    ("pgleap_wal_disk_free_bytes", "cluster, node", "Free space on the WAL file system"),
    ("pgleap_wal_disk_size_bytes", "cluster, node", "Size of the WAL file system"),
    (
        "pgleap_wal_disk_full_seconds",
        "cluster, node",
        "Time until the WAL file system is full at the recent growth rate. Absent if WAL is not growing",
    ),
];

/// The metrics of agents.
pub const AGENT: &[Metric] = &[
    ("pgleap_agent_info", "host, version", "1 for each reachable agent"),
    ("pgleap_agent_certificate_expiry_timestamp_seconds", "host", "Expiry time of the agent's certificate"),
    (
        "pgleap_agent_lag_bytes",
        "operation, node",
        "Lag in bytes of WAL behind the primary that accepts writes. Absent if unknown",
    ),
    (
        "pgleap_agent_lag_seconds",
        "operation, node",
        "Lag in seconds: all older changes have reached the node. Absent if unknown",
    ),
    (
        "pgleap_agent_apply_lag_seconds",
        "operation, node, database",
        "Lag in seconds of logical replication alone, measured on the subscriber's primary",
    ),
    (
        "pgleap_agent_apply_errors",
        "operation, node, database",
        "Number of apply worker failures since it last applied a change",
    ),
    (
        "pgleap_agent_apply_conflicts_total",
        "operation, node, database",
        "Number of apply conflicts since this cluster became the subscriber; counted by PostgreSQL 18 and later",
    ),
    ("pgleap_agent_wal_kept_bytes", "operation, node", "WAL retained on the node by the operation's slots"),
    ("pgleap_agent_wal_disk_free_bytes", "operation, node", "Free space on the WAL file system"),
];
