//! When and where each task runs. `docs/design/tasks.md` says what it does.

#![allow(missing_docs, reason = "that page describes each task")]

use std::time::Duration;

use pgleap_proto::node::Capability;
use pgleap_system::error::Code;

use super::Role::{self, EarlyPublisher, EarlySubscriber, Publisher, Standby, Subscriber};

/// The rules by which the driver runs a task.
#[derive(Debug)]
pub struct Spec {
    pub(super) name: &'static str,
    /// From the end of a round to the start of the next.
    pub(super) period: Duration,
    /// Empty: any role.
    pub(super) roles: &'static [Role],
    /// It never runs for a node that lacks one of these.
    pub(super) needs: &'static [Capability],
    /// No round starts while clients wait for the node.
    pub(super) avoids_pause: bool,
    /// The first round comes after one period.
    pub(super) starts_late: bool,
    /// A round takes as long as the data requires, so it never counts as stuck.
    pub(super) is_long: bool,
    /// The operation works without it, so a failure needs no attention.
    pub(super) is_optional: bool,
    pub(super) code: Code,
}

pub(super) const fn every(name: &'static str, period_ms: u64, roles: &'static [Role]) -> Spec {
    Spec {
        name,
        period: Duration::from_millis(period_ms),
        roles,
        needs: &[],
        avoids_pause: false,
        starts_late: false,
        is_long: false,
        is_optional: false,
        code: Code::TaskFailing,
    }
}

const fn outside_pause(name: &'static str, period_ms: u64, roles: &'static [Role]) -> Spec {
    Spec { avoids_pause: true, ..every(name, period_ms, roles) }
}

const ANY: &[Role] = &[];
const NODES: &[Role] = &[Publisher, Subscriber, Standby];
const PRIMARIES: &[Role] = &[Publisher, Subscriber];
const SUBSCRIBERS: &[Role] = &[EarlySubscriber, Subscriber];
/// On a publisher, these tasks forget what they found while it subscribed.
const REPORTERS: &[Role] = &[EarlySubscriber, Subscriber, Publisher];
const ALL_PRIMARIES: &[Role] = &[EarlyPublisher, EarlySubscriber, Publisher, Subscriber];
const HOST: &[Capability] = &[Capability::Host];
const HANDOVER: Code = Code::HandoverDelayed;

// For the host.
pub const RECORDS: Spec = every("records", 250, ANY);
pub const NODE_RECORDS: Spec = every("node-records", 500, ANY);
pub const RESTART_PAUSES: Spec = every("restart-pauses", 500, ANY);
pub const START_SERVERS: Spec = Spec { is_long: true, ..every("start-servers", 5_000, ANY) };
pub const FOLLOW_WRITER: Spec = every("follow-writer", 100, ANY);
pub const FOLLOW_MEMBERS: Spec = every("follow-members", 1000, ANY);
pub const FOLLOW_RESTARTS: Spec = every("follow-restarts", 500, ANY);
pub const FOLLOW_HAPROXY: Spec = every("follow-haproxy", 250, ANY);
pub const FOLLOW_EXPORTERS: Spec = every("follow-exporters", 500, ANY);

// For each record of their own kind.
pub const WAL_GUARD: Spec = every("wal-guard", 500, ANY);
pub const TRAILING_SLOTS: Spec =
    Spec { starts_late: true, is_optional: true, ..every("trailing-slots", 5_000, ANY) };
pub const CONTINUITY: Spec = Spec { is_long: true, ..every("continuity", 500, ANY) };
pub const CERTIFICATE: Spec = every("certificate", 10_000, ANY);
pub const EARLY_GUARD: Spec = every("early-guard", 250, ANY);
pub const REWIND_ACCESS: Spec = every("rewind-access", 2_000, ANY);
pub const FILES: Spec = every("files", 2_000, ANY);
pub const BALANCER: Spec = every("balancer", 250, ANY);
pub const MEMBER_POOLER: Spec = every("member-pooler", 500, ANY);
pub const TAKEOVER: Spec = Spec { is_long: true, ..every("takeover", 2_000, ANY) };
pub const TAKEOVER_PIN: Spec = every("takeover-pin", 1_000, ANY);
pub const TAKEOVER_STANDBYS: Spec = every("takeover-standbys", 5_000, ANY);
pub const WRITE_OWNER: Spec = every("write-owner", 1_000, ANY);
pub const APPLY_RATE: Spec = every("apply-rate", 0, ANY);
pub const STREAMS: Spec = Spec { is_long: true, ..every("streams", 0, ANY) };

// Started on demand, until their work is done.
pub const FENCE_WATCH: Spec = Spec { is_long: true, ..every("fence-watch", 0, ANY) };
pub const LOAD_FENCE: Spec = every("load-fence", 100, ANY);
pub const RESUME_FENCE: Spec = every("resume-fence", 250, ANY);
pub const POOLER_SETTINGS: Spec = every("pooler-settings", 2_000, ANY);

// For each node, by its role.
pub const SAMPLE: Spec = every("sample", 500, NODES);
pub const RESUME_JOBS: Spec = Spec { code: HANDOVER, ..outside_pause("resume-jobs", 5_000, NODES) };
pub const HEARTBEAT: Spec = every("heartbeat", 250, PRIMARIES);
pub const LOST_SLOTS: Spec = outside_pause("lost-slots", 1_000, &[Publisher]);
pub const MIGRATION: Spec = Spec {
    code: Code::MigrationDelayed,
    is_optional: true,
    ..outside_pause("migration", 10_000, ALL_PRIMARIES)
};
pub const DDL_UPKEEP: Spec = Spec {
    is_long: true,
    needs: &[Capability::Publications],
    ..outside_pause("ddl-upkeep", 10_000, ALL_PRIMARIES)
};
pub const LIST_DDL: Spec = every("list-ddl", 3_000, REPORTERS);
pub const GLOBALS: Spec = outside_pause("globals", 1_000, REPORTERS);
pub const DEFERRED_DDL: Spec = Spec { is_long: true, ..every("deferred-ddl", 500, SUBSCRIBERS) };
pub const MAINTENANCE: Spec = Spec { is_long: true, ..every("maintenance", 500, SUBSCRIBERS) };
pub const APPLY_LOCKS: Spec = every("apply-locks", 2_000, &[EarlySubscriber]);
pub const COUNTERS: Spec =
    Spec { code: HANDOVER, is_long: true, ..outside_pause("counters", 10_000, SUBSCRIBERS) };
pub const RANGES: Spec =
    Spec { is_long: true, is_optional: true, ..outside_pause("ranges", 30_000, PRIMARIES) };
pub const RESYNC: Spec = Spec { is_long: true, ..outside_pause("resync", 500, SUBSCRIBERS) };
pub const COMPARE: Spec = Spec { is_long: true, ..outside_pause("compare", 1_000, &[Subscriber]) };
pub const GAPS: Spec = Spec { is_long: true, ..every("gaps", 2_000, &[Subscriber]) };
pub const ADVANCE_SLOTS: Spec = outside_pause("advance-slots", 5_000, &[Subscriber]);
pub const RECREATE_SLOTS: Spec =
    Spec { starts_late: true, ..outside_pause("recreate-slots", 5_000, &[Subscriber]) };
pub const CONSUMERS: Spec =
    Spec { code: HANDOVER, starts_late: true, ..outside_pause("consumers", 10_000, &[Subscriber]) };
pub const UNREPLICATED_DATA: Spec =
    Spec { name: "unreplicated-data", is_long: true, needs: &[Capability::Publications], ..CONSUMERS };
pub const GUARD: Spec = Spec { needs: HOST, ..every("guard", 250, &[Standby]) };
pub const PROMOTION: Spec = Spec { is_optional: true, needs: HOST, ..every("promotion", 100, &[Standby]) };
pub const STALE_SLOTS: Spec = Spec { needs: HOST, ..every("stale-slots", 1_000, &[Standby]) };
pub const SCHEMA_COPIES: Spec = Spec { needs: HOST, ..every("schema-copies", 2_000, &[Standby]) };
