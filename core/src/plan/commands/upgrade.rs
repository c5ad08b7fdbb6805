//! Commands of the upgrade phase.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_proto::agent::{DatabaseFacts, ExtensionFacts};

use super::super::draft::Draft;
use super::super::quote::{program, psql};
use super::seed::{self, pg_upgrade};
use super::{start_server, stop_server};
use crate::fleet::NewNodeSpec;
use pgleap_common::quote::{conninfo, ident, literal, sh};
use pgleap_common::{statements, synchronous};

/// The command in the pg_upgrade manual ("Upgrade streaming replication and log-shipping standby servers").
/// Here the standby pulls; in the manual the primary pushes.
const RSYNC: &str = "rsync --archive --delete --hard-links --size-only --no-inc-recursive";

pub(in crate::plan) fn stop(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    vec![stop_server(&draft.cluster.seed(node))]
}

pub(in crate::plan) fn stop_replica(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let seed = draft.cluster.seed(node);
    vec![
        stop_server(&seed),
        format!(
            "{} -D {}  # same checkpoint location, timeline and system identifier as the primary",
            program(&seed, "pg_controldata"),
            sh(&seed.data_dir)
        ),
    ]
}

pub(in crate::plan) fn upgrade(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    vec![pg_upgrade(draft, node)]
}

pub(in crate::plan) fn offer(draft: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    let readers: Vec<&str> = draft.cluster.new_replicas().iter().map(|node| node.host.as_str()).collect();
    let readers = if readers.is_empty() { "no host".to_owned() } else { readers.join(", ") };
    vec![format!(
        "# serve rsync read-only to {readers} over the agents' connection, without ssh or an rsync daemon"
    )]
}

pub(in crate::plan) fn relink(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let leader = draft.new_leader;
    let common = common_parent(&leader.seed_dir, &leader.data_dir);
    let below = |directory: &str| directory.get(common.len() + 1..).unwrap_or_default().to_owned();
    let mut commands = vec![format!(
        "{RSYNC} --relative {}:{} :{} {}",
        leader.host,
        sh(&format!("{common}/./{}", below(&leader.seed_dir))),
        sh(&format!("{common}/./{}", below(&leader.data_dir))),
        sh(common_parent(&node.seed_dir, &node.data_dir)),
    )];
    let at = |node: &NewNodeSpec, location: &str| {
        let mapped = node.tablespaces.iter().find(|map| map.from == location);
        mapped.map_or(location, |map| &map.to).to_owned()
    };
    let (old, new) = (PgVersion(draft.cluster.old.version), draft.cluster.new.version);
    commands.extend(draft.server.tablespaces.iter().map(|tablespace| {
        let from = at(leader, &tablespace.location);
        format!(
            "{RSYNC} {}:{} :{} {}",
            leader.host,
            sh(&format!("{from}/PG_{old}_*")),
            sh(&format!("{from}/PG_{new}_*")),
            sh(&at(node, &tablespace.location)),
        )
    }));
    commands
}

pub(in crate::plan) fn verify_relink(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    vec![format!(
        "# compare the links and sizes of all files in {} and {}, and the content of all copied files and of \
         {}% of the linked files",
        node.seed_dir, node.data_dir, draft.cluster.options.verify_sample_percent
    )]
}

pub(in crate::plan) fn start_leader(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let new = draft.cluster.new_node(node);
    let close = |db: &&DatabaseFacts| statements::close_database(&db.name, draft.operation);
    let closed: Vec<String> = draft.connectable.iter().flat_map(close).collect();
    [durability(draft), vec![start_server(&new, ""), psql(&new, "postgres", &closed)]].concat()
}

fn durability(draft: &Draft<'_>) -> Vec<String> {
    let (wanted, mut lines) = (draft.durability_at_start(), Vec::new());
    if wanted.synchronous_standbys > 0 {
        let names = synchronous::any_of(wanted.synchronous_standbys, &wanted.nodes);
        lines.push(format!("# on every new node: synchronous_standby_names = '{names}'"));
    }
    if !wanted.archive.is_empty() {
        lines.push(format!(
            "# on every new node: archive_mode = on, with the command of archive {:?}",
            wanted.archive
        ));
    }
    if draft.slot_sync_database().is_some() {
        lines.push(
            "# on every new node, unless set: hot_standby_feedback = on, sync_replication_slots = on".into(),
        );
    }
    lines
}

pub(in crate::plan) fn hand_over(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let mut commands = to_patroni(draft, node, "\"role\": \"leader\"");
    let restart = sh(&format!("{}/restart", node.rest));
    commands.push(format!(
        "curl -s -X POST -d '{{}}' {restart}   # so that Patroni has started the server itself"
    ));
    let standbys = draft.cluster.new.synchronous_standbys;
    if standbys > 0 {
        commands
            .push(format!("# dynamic configuration: synchronous_mode on, synchronous_node_count {standbys}"));
    }
    commands
}

pub(in crate::plan) fn hand_over_replica(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let mut commands = vec![stop_server(&draft.cluster.new_node(node))];
    commands.extend(to_patroni(draft, node, "\"state\": \"streaming\""));
    commands
}

fn to_patroni(draft: &Draft<'_>, node: &NewNodeSpec, wanted: &str) -> Vec<String> {
    let scope = draft.cluster.new.patroni.as_ref().map_or("", |patroni| &patroni.scope);
    let NewNodeSpec { name, host, rest, data_dir, .. } = node;
    vec![
        format!("rm -f {}", sh(&format!("{data_dir}/patroni.dynamic.json"))),
        format!("# start Patroni for {name} (cluster {scope}) with the command in agent.toml on host {host}"),
        format!("curl -s {}   # until {name} is listed with {wanted}", sh(&format!("{rest}/cluster"))),
    ]
}

pub(in crate::plan) fn protect_from_patroni(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let physical = draft.cluster.new_replicas().iter().map(|replica| draft.physical_slot(replica)).collect();
    seed::protect(draft, &node.rest, physical, &draft.reverse_slots)
}

pub(in crate::plan) fn drop_slot(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let slot = literal(&draft.physical_slot(node));
    vec![psql(&draft.leader_node(), "postgres", &[format!("SELECT pg_drop_replication_slot({slot})")])]
}

pub(in crate::plan) fn slot(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let slot = literal(&draft.permanent_slot(node));
    vec![psql(
        &draft.leader_node(),
        "postgres",
        &[format!("SELECT pg_create_physical_replication_slot({slot}, true)")],
    )]
}

pub(in crate::plan) fn clone(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let new = draft.cluster.new_node(node);
    let mut command = format!(
        "{} -D {} -d {} -S {} -R -X stream -c fast -P",
        program(&new, "pg_basebackup"),
        sh(&new.data_dir),
        sh(&conninfo(&draft.cluster.reach_new(draft.new_leader), None, "")),
        draft.permanent_slot(node),
    );
    command.extend(draft.cluster.options.clone_rate.map(|rate| format!(" -r {}k", rate >> 10)));
    for map in draft.cloned_tablespaces(node) {
        command.push_str(&format!(" -T {}", sh(&format!("{}={}", map.from, map.to))));
    }
    vec!["# only if the files differ; the differing directory is moved aside first".into(), command]
}

pub(in crate::plan) fn start_replica(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let new = draft.cluster.new_node(node);
    vec![
        format!("touch {}", sh(&format!("{}/standby.signal", new.data_dir))),
        format!(
            "# primary_conninfo = '{}'",
            conninfo(&draft.cluster.reach_new(draft.new_leader), draft.slot_sync_database(), "")
        ),
        format!("# primary_slot_name = '{}'", draft.permanent_slot(node)),
        start_server(&new, ""),
    ]
}

pub(in crate::plan) fn update_extensions(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let new = draft.cluster.new_node(node);
    let update = |extension: &ExtensionFacts| format!("ALTER EXTENSION {} UPDATE", ident(&extension.name));
    draft
        .connectable
        .iter()
        .filter(|db| !db.extensions.is_empty())
        .map(|db| psql(&new, &db.name, &db.extensions.iter().map(update).collect::<Vec<_>>()))
        .collect()
}

pub(in crate::plan) fn refresh_collations(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let new = draft.cluster.new_node(node);
    let compare = "SELECT collname, collversion, pg_collation_actual_version(oid) FROM pg_collation";
    let mut commands = vec![
        psql(&new, "postgres", &[compare.to_owned()]),
        "# in every database, REINDEX each index whose collation version differs from the old cluster's"
            .to_owned(),
        "# then ALTER COLLATION ... REFRESH VERSION".to_owned(),
    ];
    // Since 15 databases have a collation version of their own.
    if PgVersion(new.major).has(Feature::DatabaseCollations) {
        commands.push("# and ALTER DATABASE ... REFRESH COLLATION VERSION".to_owned());
    }
    commands
}

pub(in crate::plan) fn analyze(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    // Since 18 pg_upgrade transfers statistics, except extended ones (pgupgrade.sgml, "Statistics").
    let has_statistics = PgVersion(draft.cluster.new.version).has(Feature::DumpedStatistics);
    let missing = if has_statistics && node.remote.is_none() { " --missing-stats-only" } else { "" };
    let commands = analyze_fully(draft, node).into_iter();
    commands.map(|command| format!("PGOPTIONS='-c default_statistics_target=1' {command}{missing}")).collect()
}

pub(in crate::plan) fn analyze_fully(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let new = draft.cluster.new_node(node);
    if new.is_remote() {
        return draft.slots.iter().map(|slot| psql(&new, &slot.database, &["ANALYZE".to_owned()])).collect();
    }
    vec![format!(
        "{} -h {} -p {} -U {} --all --jobs={} --analyze-only",
        program(&new, "vacuumdb"),
        sh(&new.socket_dir),
        new.port,
        sh(&new.superuser),
        draft.jobs
    )]
}

/// The longest directory that contains both paths. The fleet file's rules make sure that it is not `/`.
fn common_parent<'p>(a: &'p str, b: &str) -> &'p str {
    let mut end = 0;
    for (index, (x, y)) in a.bytes().zip(b.bytes()).enumerate() {
        if x != y {
            break;
        }
        if x == b'/' {
            end = index;
        }
    }
    a.get(..end).unwrap_or_default()
}

pub(in crate::plan) fn enable_checksums(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    vec![format!(
        "{} --enable -D {}",
        sh(&format!("{}/pg_checksums", draft.cluster.new.bin_dir)),
        sh(&node.data_dir)
    )]
}

#[cfg(test)]
mod tests {
    use super::common_parent;

    #[test]
    fn finds_the_common_parent() {
        assert_eq!(common_parent("/v/15/x", "/v/18/x"), "/v");
        assert_eq!(common_parent("/v/seed", "/v/seed2"), "/v");
        assert_eq!(common_parent("/a/b", "/c/d"), "");
    }
}
