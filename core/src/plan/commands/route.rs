//! Commands of the route and retire phases: markers, the fence, reverse replication, poolers, balancers, and
//! stopping the retired cluster.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::quote::{ident, sh};
use pgleap_common::slot::SlotName;
use pgleap_common::statements::{self, ddl};
use pgleap_proto::step::DatabaseSlot;

use super::super::draft::Draft;
use super::super::quote::{psql, psql_script};
use super::stop_server;
use crate::fleet::{BalancerSpec, NewNodeSpec, OldNodeSpec, PoolerKind, PoolerSpec};

pub(in crate::plan) fn create_marker(draft: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    let old = draft.old_leader_node();
    let mut statements = statements::create_marker(draft.tag);
    if draft.cluster.is_cloned() {
        statements.push(statements::record_positions(draft.tag));
    }
    let mut commands: Vec<String> =
        draft.slots.iter().map(|slot| psql(&old, &slot.database, &statements)).collect();
    let ddl = ddl::create_with(
        ddl::Access::new(old.is_remote(), old.is_remote()),
        PgVersion(old.major),
        draft.tag,
        [draft.tag, &draft.reverse_tag()],
        &draft.logins(),
        draft.cluster.options.ddl.into(),
        !draft.cluster.options.manual_resync,
    );
    for (nth, slot) in draft.slots.iter().enumerate() {
        commands.push(match nth {
            0 => psql_script(&old, &slot.database, std::slice::from_ref(&ddl)),
            _ => format!("# the same statements in database {}", slot.database),
        });
    }
    if old.is_remote() {
        commands.push(super::remote::ADD_TABLES.to_owned());
        return commands;
    }
    let list = [ddl::list_all_tables(draft.tag)];
    commands.extend(draft.slots.iter().map(|slot| psql(&old, &slot.database, &list)));
    if !PgVersion(old.major).has(Feature::ReplicatedTruncate) {
        commands.push(format!(
            "# for each batch of tables: LOCK TABLE … IN SHARE UPDATE EXCLUSIVE MODE; SELECT {}.watch_tables(…)",
            ident(draft.tag)
        ));
    }
    commands
}

pub(in crate::plan) fn inherited_marker(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let statement = format!("TABLE {}.marker", ident(draft.tag));
    let new = draft.cluster.new_node(node);
    draft.slots.iter().map(|slot| psql(&new, &slot.database, std::slice::from_ref(&statement))).collect()
}

pub(in crate::plan) fn fence_node(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let hba = format!("{}/pg_hba.conf", node.data_dir);
    let login = &draft.cluster.new.replication.user;
    vec![format!(
        "# {}: prepend rules that accept the local superuser, replication and {login}, and reject all others",
        sh(&hba)
    )]
}

pub(in crate::plan) fn publish(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    super::publish(&draft.cluster.new_node(node), &draft.reverse_slots, &draft.reverse_tag())
}

pub(in crate::plan) fn create_slots(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let new = draft.cluster.new_node(node);
    let make = |slot: &DatabaseSlot| {
        psql(
            &new,
            &slot.database,
            &[SlotName::Database(&slot.slot).create(draft.has_reverse_failover_slots())],
        )
    };
    let mut commands: Vec<String> = draft.reverse_slots.iter().map(make).collect();
    commands.push(psql(&new, "postgres", &[statements::END_SLOTS.to_owned()]));
    commands
}

pub(in crate::plan) fn subscribe(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let (old, publisher) = (draft.old_leader_node(), draft.reverse_publisher(node));
    let major = draft.cluster.new.version;
    super::subscribe(&old, &publisher, major, &draft.reverse_slots, &draft.reverse_tag())
}

pub(in crate::plan) fn monitor_old(draft: &Draft<'_>, _: &OldNodeSpec) -> Vec<String> {
    keep(draft, "old")
}

pub(in crate::plan) fn monitor_new(draft: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    keep(draft, "new")
}

fn keep(draft: &Draft<'_>, side: &str) -> Vec<String> {
    vec![
        format!("# on the publisher, every second: {}", statements::beat(draft.tag, side)),
        "# on the subscriber: SELECT pg_replication_slot_advance(slot, lsn) for its own idle slots"
            .to_owned(),
    ]
}

pub(in crate::plan) fn stage_pooler(_: &Draft<'_>, pooler: &PoolerSpec) -> Vec<String> {
    match &pooler.kind {
        PoolerKind::PgBouncer { config, socket_dir, port, user, .. } => vec![
            format!("psql -h {} -p {port} -U {} -d pgbouncer -c 'SHOW DATABASES'", sh(socket_dir), sh(user)),
            format!("# save a copy of {} and of the files that it includes", sh(config)),
        ],
        PoolerKind::PgCat { config, .. } | PoolerKind::PgDog { config, .. } => vec![
            format!("# query its admin database: SHOW POOLS (host, port and password are in {})", sh(config)),
            format!("# save a copy of {}", sh(config)),
        ],
        PoolerKind::Hook { name, .. } => {
            vec![format!("# call hook {name} of agent.toml with the event stage")]
        }
    }
}

pub(in crate::plan) fn stage_balancer(_: &Draft<'_>, balancer: &BalancerSpec) -> Vec<String> {
    let socket = sh(&balancer.socket);
    let weight = |server: &String| {
        format!("echo 'set server {}/{server} weight 0' | socat stdio {socket}", balancer.backend)
    };
    let show = format!("echo 'show servers state {}' | socat stdio {socket}", balancer.backend);
    std::iter::once(show).chain(balancer.new_servers.iter().map(weight)).collect()
}

pub(in crate::plan) fn retire_old(draft: &Draft<'_>, node: &OldNodeSpec) -> Vec<String> {
    vec![stop_server(&draft.cluster.old_node(node))]
}

pub(in crate::plan) fn retire_new(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    vec![stop_server(&draft.cluster.new_node(node))]
}
