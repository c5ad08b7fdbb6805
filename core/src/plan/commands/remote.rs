//! Describes the steps that do something else on a remote node.

use pgleap_common::quote::{conninfo, ident, literal, sh};
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::step::DatabaseSlot;

use super::super::draft::Draft;
use super::super::quote::{program, psql};
use super::super::table::Row;
use super::super::types::Phase;
use crate::fleet::Method;

/// Replaces the same fields of a [`Row`].
#[derive(Clone, Copy)]
pub(in crate::plan) struct Description {
    pub title: &'static str,
    pub undo: Option<&'static str>,
    pub commands: fn(&Draft<'_>) -> Vec<String>,
}

/// None: the row describes the step on a remote node, too.
pub(in crate::plan) fn description(row: &Row, method: Method) -> Option<Description> {
    Some(match row.name {
        "rehearse" => Description {
            title: "Restore the schema of {upstream} into a temporary database of {node}",
            undo: None,
            commands: |draft| {
                dumps(draft, "restore each of these dumps into a temporary database, and drop it")
            },
        },
        "init_copy" => Description {
            title: "Verify that {node} is empty, and reserve it for this operation",
            undo: Some("drops the databases, roles and other objects that pgleap has created there"),
            commands: |_| {
                vec!["# look for users' objects, and record the operation on the server".to_owned()]
            },
        },
        "copy_schema" => Description {
            title: row.title,
            undo: Some("stops replication; the databases are dropped when step init_copy is undone"),
            commands: copy_schema,
        },
        "copy_rows" => Description {
            title: row.title,
            undo: Some("stops the copy"),
            commands: |_| {
                vec!["# add the tables to the subscriptions with copy_data = true, and wait".to_owned()]
            },
        },
        "fence_node" => Description {
            title: row.title,
            undo: Some(match method {
                Method::Snapshot => "the fenced instance is deleted when step restore is undone",
                _ => "the fence is lifted when step init_copy is undone",
            }),
            commands: fence,
        },
        "subscribe" if method == Method::Snapshot && row.phase == Phase::Replicate => Description {
            title: "Create a subscription in every database of {node} at the exact LSN of the snapshot",
            undo: row.undo,
            commands: |draft| {
                subscribe(
                    &draft.leader_node(),
                    &draft.publisher(),
                    &draft.slots,
                    draft.tag,
                    "<LSN of the snapshot>",
                )
            },
        },
        _ => return None,
    })
}

/// Also for a new cluster with agents, if the old one is remote.
pub(super) fn copy_schema(draft: &Draft<'_>) -> Vec<String> {
    dumps(
        draft,
        "create the roles and databases, except the provider's; restore these dumps, and subscribe at their LSNs",
    )
}

pub(super) fn dumps(draft: &Draft<'_>, comment: &str) -> Vec<String> {
    let old = draft.old_leader_node();
    let dump = |name: String| {
        let source = conninfo(&old.remote_login().unwrap_or_default(), Some(&name), "");
        format!("{} --schema-only -d {}", program(&old, "pg_dump"), sh(&source))
    };
    std::iter::once(format!("# {comment}:")).chain(draft.connectable_names().into_iter().map(dump)).collect()
}

fn fence(draft: &Draft<'_>) -> Vec<String> {
    let text = if draft.cluster.new_replicas().is_empty() {
        "# save the databases' privileges, revoke CONNECT from all roles but pgleap's, and terminate their sessions"
    } else {
        "# refuse the writes of all roles but pgleap's; they can still log in to the read replicas"
    };
    vec![text.to_owned()]
}

pub(super) const ADD_TABLES: &str = "# add all tables with ALTER PUBLICATION ... ADD TABLE, in batches";

pub(super) fn publish(node: &Node, slots: &[DatabaseSlot], name: &str) -> Vec<String> {
    let create = [format!("CREATE PUBLICATION {}", ident(name))];
    let mut commands =
        vec!["# create the event trigger that keeps replica identities usable; then:".to_owned()];
    commands.extend(slots.iter().map(|slot| psql(node, &slot.database, &create)));
    // The forward publication gets its tables with the marker.
    commands.extend((pgleap_common::statements::schema_of(name) != name).then(|| ADD_TABLES.to_owned()));
    commands
}

/// A remote server cannot read the agent's files, so the connection string contains the password.
pub(super) fn subscribe(
    node: &Node,
    publisher: &Conninfo,
    slots: &[DatabaseSlot],
    name: &str,
    position: &str,
) -> Vec<String> {
    let (passfile, sslrootcert, sslmode) = (String::new(), String::new(), "require".to_owned());
    let login = Conninfo { passfile, sslrootcert, sslmode, ..publisher.clone() };
    let create = |slot: &DatabaseSlot| {
        let source =
            format!("{} password=<from {}>", conninfo(&login, Some(&slot.database), ""), publisher.passfile);
        let statement = format!(
            "CREATE SUBSCRIPTION {0} CONNECTION {1} PUBLICATION {0} WITH (connect = false, slot_name = {2})",
            ident(name),
            literal(&source),
            literal(&slot.slot)
        );
        psql(node, &slot.database, &[statement])
    };
    let rest = format!(
        "# advance each new origin to {position}, and list the tables by a refresh against the node itself"
    );
    slots.iter().map(create).chain([rest]).collect()
}
