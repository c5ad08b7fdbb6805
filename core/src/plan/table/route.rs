//! Steps of the route phase, which prepares to move reads and writes in both directions.

use pgleap_proto::node::Capability::{
    EventTriggers, Monitor, Origins, Publications, Replication, Subscriptions, Terminate,
};

use super::After::{All, Leader as OfLeader};
use super::Each::Leader;
use super::Phase::{Replicate, Route, Upgrade};
use super::{At, Each, Row};
use crate::fleet::Method;
use crate::plan::subject::Builder;
use crate::plan::types::Finish;
use crate::plan::{action, commands};

pub(super) static ROWS: &[Row] = &[
    Row {
        phase: Route,
        name: "publish",
        each: Leader,
        at: At::NewLeader,
        title: "Publish all tables in every database of {node} for reverse replication",
        undo: Some(
            "drops the publications and their event triggers, and restores the tables' replica identities",
        ),
        waits_for: Some(
            "disk space for WAL on {node}, and open transactions that have altered tables, up to slot_timeout",
        ),
        after: &[OfLeader(Replicate, "validate")],
        finish: Finish::TakeBack,
        methods: Method::ALL,
        needs: &[Publications, EventTriggers],
        action: Builder::New(action::reverse_publish),
        commands: Builder::New(commands::route::publish),
    },
    Row {
        phase: Route,
        name: "create_slots",
        each: Leader,
        at: At::NewLeader,
        title: "Create a slot for reverse replication in every database of {node}",
        undo: Some("drops the slots"),
        waits_for: Some("transactions on {node} that are older than the slots, up to slot_timeout"),
        after: &[OfLeader(Route, "publish")],
        finish: Finish::TakeBack,
        methods: Method::ALL,
        needs: &[Replication],
        action: Builder::New(action::reverse_slots),
        commands: Builder::New(commands::route::create_slots),
    },
    Row {
        phase: Route,
        name: "subscribe",
        each: Leader,
        at: At::OldLeader,
        title: "Create a disabled subscription to {node} in every database of {old}",
        undo: Some("drops the subscriptions; the slots are dropped when their own step is undone"),
        waits_for: None,
        after: &[OfLeader(Route, "create_slots")],
        finish: Finish::TakeBack,
        methods: Method::ALL,
        needs: &[Subscriptions, Origins],
        action: Builder::New(action::reverse_subscribe),
        commands: Builder::New(commands::route::subscribe),
    },
    Row {
        phase: Route,
        name: "keep_traffic",
        each: Each::Old,
        at: At::Node,
        title: "Monitor the lag of {node} and advance idle replication slots",
        undo: Some("stops monitoring"),
        waits_for: None,
        after: &[OfLeader(Route, "subscribe")],
        finish: Finish::TakeBack,
        methods: Method::ALL,
        needs: &[Replication, Monitor, Terminate],
        action: Builder::Old(action::monitor_old),
        commands: Builder::Old(commands::route::monitor_old),
    },
    Row {
        phase: Route,
        name: "keep_traffic",
        each: Each::New,
        at: At::Node,
        title: "Monitor the lag of {node} and advance idle replication slots",
        undo: Some("stops monitoring"),
        waits_for: None,
        after: &[
            OfLeader(Route, "subscribe"),
            All(Upgrade, "start_replica"),
            All(Upgrade, "drop_physical_slot"),
            OfLeader(Upgrade, "create_replicas"),
        ],
        finish: Finish::TakeBack,
        methods: Method::ALL,
        needs: &[Replication, Monitor, Terminate],
        action: Builder::New(action::monitor_new),
        commands: Builder::New(commands::route::monitor_new),
    },
    Row {
        phase: Route,
        name: "stage_pooler",
        each: Each::Pooler,
        at: At::Node,
        title: "Check pooler {node} and save a copy of its configuration",
        undo: Some("points the pooler to the cluster that accepts writes, and removes the copy"),
        waits_for: None,
        after: &[All(Route, "keep_traffic")],
        finish: Finish::TakeBack,
        methods: Method::ALL,
        needs: &[],
        action: Builder::Pooler(action::stage_pooler),
        commands: Builder::Pooler(commands::route::stage_pooler),
    },
    Row {
        phase: Route,
        name: "stage_balancer",
        each: Each::Balancer,
        at: At::Node,
        title: "Check balancer {node} and send no reads to the new cluster yet",
        undo: Some("restores the original weights"),
        waits_for: None,
        after: &[All(Route, "keep_traffic")],
        finish: Finish::TakeBack,
        methods: Method::ALL,
        needs: &[],
        action: Builder::Balancer(action::stage_balancer),
        commands: Builder::Balancer(commands::route::stage_balancer),
    },
];
