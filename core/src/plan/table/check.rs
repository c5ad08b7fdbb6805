//! Steps of the check phase: test restores that leave nothing behind.

use pgleap_proto::node::Capability::{CreateDatabases, CreateRoles};

use super::Each::Leader;
use super::Phase::Check;
use super::{At, Row};
use crate::fleet::Method;
use crate::plan::subject::Builder;
use crate::plan::types::Finish;
use crate::plan::{action, commands};

pub(super) static ROWS: &[Row] = &[
    Row {
        phase: Check,
        name: "rehearse",
        each: Leader,
        at: At::NewLeader,
        title: "Restore the schema of {upstream} into a temporary cluster of the new version",
        undo: None,
        waits_for: None,
        after: &[],
        finish: Finish::Keep,
        methods: Method::RESTORING,
        needs: &[CreateDatabases, CreateRoles],
        action: Builder::New(action::rehearse),
        commands: Builder::New(commands::check::rehearse),
    },
    Row {
        phase: Check,
        name: "check_conversion",
        each: Leader,
        at: At::OldLeader,
        title: "Test the rows of {old} against the new encoding and locale",
        undo: None,
        waits_for: None,
        after: &[],
        finish: Finish::Keep,
        methods: &[Method::Copy],
        needs: &[],
        action: Builder::New(action::check_conversion),
        commands: Builder::New(commands::copy::check_conversion),
    },
];
