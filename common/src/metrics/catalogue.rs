//! Every metric. `docs/metrics.md` is generated from it, and no page shows another one.

/// A metric's name, its labels, and what it says.
pub type Metric = (&'static str, &'static str, &'static str);

/// What coordinators show.
pub const COORDINATOR: &[Metric] = &[
    ("pgleap_coordinator_info", "member, version", "1 for each coordinator that answers"),
    (
        "pgleap_coordinator_certificate_expiry_timestamp_seconds",
        "member",
        "When the coordinator's certificate ends",
    ),
    ("pgleap_raft_is_leader", "member", "Whether this coordinator leads its group"),
    ("pgleap_raft_term", "member", "Raft term; it grows with each election"),
    ("pgleap_raft_applied_entries", "member", "Index of the last applied entry of the log"),
    (
        "pgleap_raft_commit_duration_seconds",
        "member",
        "Histogram: from the proposal of an entry until it is applied",
    ),
    ("pgleap_raft_member_silent_seconds", "member", "How long the leader has not heard from this member"),
    (
        "pgleap_operation_info",
        "cluster, operation, old_major, new_major, phase, scope",
        "1 for the newest operation of each cluster",
    ),
    (
        "pgleap_operation_state",
        "cluster, state",
        "1 for the operation's present state: queued, running, stopped, waiting, switching, finishing, finished, cancelling, cancelled",
    ),
    (
        "pgleap_operation_needs_attention",
        "cluster",
        "Whether a person has to look: the operation stopped, or one side does not follow the other",
    ),
    (
        "pgleap_operation_code",
        "cluster, code",
        "1 for the code of each thing that is in the operation's way; `pgleap explain` knows it",
    ),
    ("pgleap_operation_start_timestamp_seconds", "cluster", "When the operation was started"),
    ("pgleap_operation_step", "cluster, step, state", "1 for each step that is under way or has failed"),
    ("pgleap_operation_steps", "cluster", "Number of steps"),
    ("pgleap_operation_steps_done", "cluster", "Number of steps that are done"),
    (
        "pgleap_operation_phase_duration_seconds",
        "cluster, phase",
        "How long the phase took, or takes until now",
    ),
    (
        "pgleap_operation_problems",
        "cluster, kind",
        "Problems of this kind: apply-failing, apply-disabled, apply-slow, conflicts, disk, vacuum, slots-released",
    ),
    ("pgleap_write_owner", "cluster, side", "1 for the side that takes the writes: old or new"),
    ("pgleap_reads_new_side_ratio", "cluster", "Share of the reads that goes to the new side, from 0 to 1"),
    ("pgleap_switchovers", "cluster", "How often the writes of the operation have moved"),
    ("pgleap_switchover_stage", "cluster, stage", "1 while writes move: waiting, trying, undoing, decided"),
    (
        "pgleap_pooler_waiting_clients",
        "cluster, pooler",
        "While writes move: clients whom the pooler holds. Absent: unknown, as behind a hook",
    ),
    (
        "pgleap_switchover_last_pause_seconds",
        "cluster",
        "How long clients waited in the last switchover, all tries together",
    ),
    (
        "pgleap_switchover_pause_seconds",
        "part",
        "Histogram: pauses of the switchovers that this coordinator completed, by their parts; the whole pause is part `all`",
    ),
    ("pgleap_switchover_last_part_seconds", "cluster, part", "How long each part of the last pause took"),
    (
        "pgleap_node_lag_bytes",
        "cluster, node, side, scope",
        "WAL of the write owner that the node does not have yet. Absent: unknown",
    ),
    (
        "pgleap_node_lag_seconds",
        "cluster, node, side, scope",
        "Everything older than this has arrived on the node. Absent: unknown",
    ),
    (
        "pgleap_node_role",
        "cluster, node, side, scope, role",
        "1 for what the node is: leader, standby, stopped, unknown",
    ),
    ("pgleap_node_closed", "cluster, node, side, scope", "Whether the node is closed to clients"),
    (
        "pgleap_node_has_strays",
        "cluster, node, side, scope",
        "Whether somebody wrote on the node while it followed",
    ),
    ("pgleap_balancer_is_fine", "cluster, balancer", "Whether the balancer sends reads as it should"),
    ("pgleap_comparison_age_seconds", "cluster", "Time since rows of both sides were last compared"),
    ("pgleap_comparison_differing_tables", "cluster", "Tables that differed then"),
    ("pgleap_wal_kept_bytes", "cluster, node", "WAL that the operation's slots keep on the node"),
    ("pgleap_wal_disk_free_bytes", "cluster, node", "Free room where that WAL lies"),
    ("pgleap_wal_disk_size_bytes", "cluster, node", "Size of that file system"),
    (
        "pgleap_wal_disk_full_seconds",
        "cluster, node",
        "When that disk is full if WAL grows as in the last minutes. Absent: it does not",
    ),
];

/// What agents show.
pub const AGENT: &[Metric] = &[
    ("pgleap_agent_info", "host, version", "1 for each agent that answers"),
    ("pgleap_agent_certificate_expiry_timestamp_seconds", "host", "When the agent's certificate ends"),
    (
        "pgleap_agent_lag_bytes",
        "operation, node",
        "WAL of the write owner that the node does not have yet. Absent: unknown",
    ),
    (
        "pgleap_agent_lag_seconds",
        "operation, node",
        "Everything older than this has arrived on the node. Absent: unknown",
    ),
    (
        "pgleap_agent_apply_lag_seconds",
        "operation, node, database",
        "The same for logical replication alone, on the leader that follows",
    ),
    (
        "pgleap_agent_apply_errors",
        "operation, node, database",
        "Failures of the apply worker since it last applied a change",
    ),
    (
        "pgleap_agent_apply_conflicts_total",
        "operation, node, database",
        "Changes that met other rows than expected since this side follows; counted by PostgreSQL 18 and later",
    ),
    ("pgleap_agent_wal_kept_bytes", "operation, node", "WAL that the operation's slots keep on the node"),
    ("pgleap_agent_wal_disk_free_bytes", "operation, node", "Free room where that WAL lies"),
];
