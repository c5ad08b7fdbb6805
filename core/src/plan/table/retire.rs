//! Steps of the retire phase, in which `finish --decommission` stops the servers of the retired cluster.

use super::Phase::Retire;
use super::{At, Each, Row};
use crate::plan::subject::Builder;
use crate::plan::types::Finish;
use crate::plan::{action, commands};

pub(super) static ROWS: &[Row] = &[
    Row {
        phase: Retire,
        name: "stop_old",
        each: Each::Old,
        at: At::Node,
        title: "Stop {node} if `finish --decommission` keeps the new cluster",
        undo: None,
        waits_for: None,
        after: &[],
        finish: Finish::StopOld,
        in_moves: true,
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
        in_moves: true,
        action: Builder::New(action::retire_new),
        commands: Builder::New(commands::route::retire_new),
    },
];
