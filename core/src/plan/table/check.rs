//! Steps of the check phase: test restores that leave nothing behind.

use super::Each::Leader;
use super::Phase::Check;
use super::{At, Row};
use crate::plan::subject::Builder;
use crate::plan::types::Finish;
use crate::plan::{action, commands};

pub(super) static ROWS: &[Row] = &[Row {
    phase: Check,
    name: "rehearse",
    each: Leader,
    at: At::NewLeader,
    title: "Restore the schema of {upstream} into a temporary cluster of the new version",
    undo: None,
    waits_for: None,
    after: &[],
    finish: Finish::Keep,
    in_moves: false,
    action: Builder::New(action::rehearse),
    commands: Builder::New(commands::check::rehearse),
}];
