//! Steps of the replicate phase: enable the subscriptions, catch up, analyze, and validate the rows.

use pgleap_proto::node::Capability::{Monitor, Origins, Subscriptions};

use super::After::Leader as OfLeader;
use super::Each::Leader;
use super::Phase::{Replicate, Upgrade};
use super::{At, Row};
use crate::fleet::Method;
use crate::plan::subject::Builder;
use crate::plan::types::Finish;
use crate::plan::{action, commands};

pub(super) static ROWS: &[Row] = &[
    Row {
        phase: Replicate,
        name: "subscribe",
        each: Leader,
        at: At::NewLeader,
        title: "Create a subscription in every database of {node} at the exact LSN of the slots",
        undo: Some("drops the subscriptions; the slots are dropped when their own step is undone"),
        waits_for: None,
        // Do not wait for start_replica: recloning a standby takes hours, while the old cluster retains WAL.
        after: &[OfLeader(Upgrade, "analyze"), OfLeader(Upgrade, "create_marker")],
        finish: Finish::TakeBack,
        methods: Method::ALL,
        needs: &[Subscriptions, Origins],
        action: Builder::New(action::subscribe),
        commands: Builder::New(commands::replicate::subscribe),
    },
    Row {
        phase: Replicate,
        name: "enable_subscriptions",
        each: Leader,
        at: At::NewLeader,
        title: "Enable the subscriptions of {node}",
        undo: Some("disables the subscriptions"),
        waits_for: None,
        after: &[OfLeader(Replicate, "subscribe")],
        finish: Finish::Keep,
        methods: Method::ALL,
        needs: &[Subscriptions],
        action: Builder::New(action::enable_subscriptions),
        commands: Builder::New(commands::replicate::enable),
    },
    Row {
        phase: Replicate,
        name: "catch_up",
        each: Leader,
        at: At::NewLeader,
        title: "Wait until {node} has caught up with {old}",
        undo: None,
        waits_for: Some(
            "every slot to be confirmed past a marker, and every table to be subscribed and ready",
        ),
        after: &[OfLeader(Replicate, "enable_subscriptions")],
        finish: Finish::Keep,
        methods: Method::ALL,
        needs: &[Monitor],
        action: Builder::New(action::catch_up),
        commands: Builder::New(commands::replicate::catch_up),
    },
    Row {
        phase: Replicate,
        name: "analyze",
        each: Leader,
        at: At::NewLeader,
        title: "Collect full planner statistics on {node}",
        undo: None,
        waits_for: None,
        after: &[OfLeader(Replicate, "catch_up")],
        finish: Finish::Keep,
        methods: Method::ALL,
        needs: &[],
        action: Builder::New(action::analyze_fully),
        commands: Builder::New(commands::upgrade::analyze_fully),
    },
    Row {
        phase: Replicate,
        name: "validate",
        each: Leader,
        at: At::NewLeader,
        title: "Compare the rows of {old} and {node}",
        undo: None,
        waits_for: Some("differing chunks to match once replication has caught up"),
        after: &[OfLeader(Replicate, "catch_up"), OfLeader(Replicate, "analyze")],
        finish: Finish::Keep,
        methods: Method::ALL,
        needs: &[],
        action: Builder::New(action::validate),
        commands: Builder::New(commands::replicate::validate),
    },
];
