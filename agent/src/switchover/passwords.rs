//! Tests the passwords that the other cluster gets from the file of a remote source.

use std::path::Path;

use pgleap_postgres::remote::role_passwords;
use pgleap_postgres::sql::Session;
use pgleap_proto::side::Side;
use pgleap_system::error::Result;

use crate::replication::globals;
use crate::replication::view::View;

/// Returns notes. A rollback must not depend on the file, so it only names what would stop a switchover.
pub(super) async fn test(state_dir: &Path, view: &View, session: &Session) -> Result<Vec<String>> {
    let (node, is_rollback) = (view.node(), view.side != Side::Old.into());
    let tested = match role_passwords::test(node, session).await {
        Err(error) if is_rollback => return Ok(vec![error.message.clone()]),
        tested => tested?,
    };
    let mut notes = Vec::from_iter(tested.note(node));
    match tested.require_confirmed(node) {
        Err(error) if is_rollback => notes.push(format!(
            "{}; the old cluster will expect those in the file, and gets a corrected line only before the rollback",
            error.message
        )),
        result => result?,
    }
    globals::record_unconfirmed(
        state_dir,
        &view.cluster.operation,
        node,
        tested.unconfirmed.into_keys().collect(),
    )?;
    Ok(notes)
}
