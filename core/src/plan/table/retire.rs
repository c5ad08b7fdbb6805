//! Steps of the retire phase, in which the retired cluster is stopped, converted or removed.

use super::Phase::Retire;
use super::{At, Each, Row};
use crate::fleet::Method;
use crate::plan::subject::Builder;
use crate::plan::types::Finish;
use crate::plan::{action, commands};

pub(super) static ROWS: &[Row] = &[
    Row {
        phase: Retire,
        name: "stop_old",
        each: Each::Retired,
        at: At::Node,
        title: "Stop {node} if `finish --decommission` keeps the new cluster",
        undo: None,
        waits_for: None,
        after: &[],
        finish: Finish::StopOld,
        methods: Method::ALL,
        action: Builder::Old(action::retire_old),
        commands: Builder::Old(commands::route::retire_old),
    },
    Row {
        phase: Retire,
        name: "stop_new",
        each: Each::New,
        at: At::Node,
        title: "Stop {node} if `finish --decommission` keeps the old cluster",
        undo: None,
        waits_for: None,
        after: &[],
        finish: Finish::StopNew,
        methods: Method::ALL,
        action: Builder::New(action::retire_new),
        commands: Builder::New(commands::route::retire_new),
    },
    Row {
        phase: Retire,
        name: "convert_member",
        each: Each::Replacing,
        at: At::Node,
        title: "Remove the old member on the host of {node}, and let Patroni create {node}",
        undo: Some("removes the new standby, and lets Patroni clone the old member again"),
        waits_for: Some("Patroni to clone {node}"),
        after: &[],
        finish: Finish::Convert,
        methods: Method::ALL,
        action: Builder::New(action::convert_member),
        commands: Builder::New(commands::same_host::convert_member),
    },
    Row {
        phase: Retire,
        name: "remove_old",
        each: Each::BesideOld,
        at: At::Node,
        title: "Remove the old data directories on the host of {node}",
        undo: None,
        waits_for: None,
        after: &[],
        finish: Finish::RemoveOld,
        methods: Method::ALL,
        action: Builder::New(action::remove_old),
        commands: Builder::New(commands::same_host::remove_old),
    },
    Row {
        phase: Retire,
        name: "take_port",
        each: Each::BesideOld,
        at: At::Node,
        title: "Restart {node} on the port of the old node on its host",
        undo: None,
        waits_for: None,
        after: &[],
        finish: Finish::TakePort,
        methods: Method::ALL,
        action: Builder::New(action::take_port),
        commands: Builder::New(commands::same_host::take_port),
    },
];
