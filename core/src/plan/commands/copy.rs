//! Commands of a logical copy.

use pgleap_common::quote::{conninfo, sh};

use super::super::draft::Draft;
use super::super::quote::program;
use super::{start_server, stop_server};
use crate::fleet::NewNodeSpec;

pub(in crate::plan) fn check_conversion(_: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    vec!["# convert every value that the new encoding could reject, and look for unique keys that would collide".to_owned()]
}

pub(in crate::plan) fn init_copy(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let run = |name| format!("{} -D {}", program(&draft.leader_node(), name), sh(&node.data_dir));
    vec![
        format!("{}   # with the choices in [cluster.copy]", run("initdb")),
        format!("{}   # with the old primary's transaction ID", run("pg_resetwal")),
    ]
}

pub(in crate::plan) fn copy_schema(draft: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    if draft.cluster.old.is_remote() {
        return super::remote::copy_schema(draft);
    }
    let dump = |name: &String| {
        let source = conninfo(&draft.cluster.rehearse_old(draft.schema_source()), Some(name), "");
        format!(
            "{} --schema-only --binary-upgrade -d {}",
            program(&draft.leader_node(), "pg_dump"),
            sh(&source)
        )
    };
    let mut commands = vec![start_server(
        &draft.leader_node(),
        "-c wal_level=minimal -c max_wal_senders=0 -c listen_addresses=",
    )];
    commands.push(
        "# create roles, tablespaces and databases; restore these dumps with postgres -b, update the extensions, and subscribe at the dumps' LSNs:"
            .to_owned(),
    );
    commands.extend(draft.connectable_names().iter().map(dump));
    commands
}

pub(in crate::plan) fn copy_rows(draft: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    let wave =
        "disable the subscription, take a snapshot, COPY some tables, build their indexes, and catch up";
    vec![format!("# in waves, with jobs = {}: {wave}", draft.jobs), stop_server(&draft.leader_node())]
}
