//! Commands of the replicate phase.

use super::super::draft::Draft;
use super::super::quote::psql;
use crate::fleet::NewNodeSpec;
use pgleap_common::statements;
use pgleap_common::units::count;

pub(in crate::plan) fn subscribe(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let new = draft.cluster.new_node(node);
    super::subscribe(&new, &draft.publisher(), draft.cluster.old.version, &draft.slots, draft.tag)
}

pub(in crate::plan) fn enable(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let new = draft.cluster.new_node(node);
    let statement = statements::set_subscription(draft.tag, true);
    draft.slots.iter().map(|slot| psql(&new, &slot.database, std::slice::from_ref(&statement))).collect()
}

pub(in crate::plan) fn catch_up(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let (old, new) = (draft.old_leader_node(), draft.cluster.new_node(node));
    let mut commands = vec![
        psql(&old, "postgres", &["SELECT pg_current_wal_lsn()".into()]),
        psql(
            &old,
            "postgres",
            &[format!(
                "SELECT slot_name, confirmed_flush_lsn >= '<that LSN>' FROM pg_replication_slots \
                 WHERE slot_name ~ '^{}_'",
                draft.tag
            )],
        ),
    ];
    let ready = "SELECT count(*) FILTER (WHERE srsubstate <> 'r'), count(*) FROM pg_subscription_rel";
    commands.extend(draft.slots.iter().map(|slot| psql(&new, &slot.database, &[ready.to_owned()])));
    commands
}

pub(in crate::plan) fn validate(draft: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    let options = &draft.cluster.options.validate;
    let sample = match options.sample_percent {
        None => String::new(),
        Some(0) => return vec!["# compare no rows, only the lists of tables and columns".to_owned()],
        Some(percent) => format!("in a sample of {percent}%, "),
    };
    let bound = match options.rows_per_second {
        0 => "with no rate limit".to_owned(),
        rows => format!("at most {} per second", count(rows, "row", "rows")),
    };
    vec![format!(
        "# {sample}compare hashes of {} at a time, {} in parallel, {bound}; read differing chunks again once \
         replication has caught up",
        count(options.chunk_rows, "row", "rows"),
        count(options.parallel, "table", "tables")
    )]
}
