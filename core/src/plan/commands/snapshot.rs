//! Commands of a snapshot. The provider's calls are shown as those of the AWS CLI.

use pgleap_common::quote::sh;
use pgleap_proto::snapshot::{Choices, Instances};

use super::super::draft::Draft;
use super::super::provider::Resources;
use super::super::quote::psql;
use crate::fleet::NewNodeSpec;

fn resources<'d>(draft: &'d Draft<'_>) -> Resources<'d> {
    Resources { instances: &draft.instances, tag: draft.tag }
}

fn choices(draft: &Draft<'_>) -> Choices {
    draft.instances.choices.clone().unwrap_or_default()
}

fn aws(draft: &Draft<'_>, call: &str) -> String {
    format!("aws rds --region {} {call}", draft.instances.region)
}

/// A call that creates a resource.
fn tagged(draft: &Draft<'_>, call: &str) -> String {
    aws(draft, &format!("{call} --tags Key=pgleap:operation,Value={}", draft.operation))
}

/// `db-cluster-parameter-group` and `db-parameter-group`, as far as the service has them.
fn group_kinds(draft: &Draft<'_>) -> &'static [&'static str] {
    match resources(draft).is_aurora() {
        true => &["db-cluster-parameter-group", "db-parameter-group"],
        false => &["db-parameter-group"],
    }
}

pub(in crate::plan) fn create_parameters(draft: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    let Instances { target, old_major, new_major, .. } = &draft.instances;
    let engine = if resources(draft).is_aurora() { "aurora-postgresql" } else { "postgres" };
    let mut commands = Vec::new();
    for (name, major) in [(&resources(draft).temporary(), old_major), (target, new_major)] {
        commands.extend(group_kinds(draft).iter().map(|kind| {
            let family = format!("--db-parameter-group-family {engine}{major}");
            tagged(draft, &format!("create-{kind} --{kind}-name {name} {family} --description pgleap"))
        }));
    }
    commands.push(
        "# copy the old parameters into them, with job schedulers disabled; no subscription runs with the temporary ones"
            .to_owned(),
    );
    let own = choices(draft).parameters;
    commands.extend(own.iter().map(|(name, value)| format!("# in {target}: {name} = {}", sh(value))));
    commands
}

pub(in crate::plan) fn take_snapshot(draft: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    let (source, name) = (&draft.instances.source, resources(draft).temporary());
    vec![tagged(
        draft,
        &format!("create-db-snapshot --db-instance-identifier {source} --db-snapshot-identifier {name}"),
    )]
}

pub(in crate::plan) fn restore(draft: &Draft<'_>, node: &NewNodeSpec) -> Vec<String> {
    let (Instances { source, target, .. }, temporary) = (&draft.instances, resources(draft).temporary());
    let choices = choices(draft);
    let option = |name: &str, value: Option<&str>| {
        value.map(|value| format!(" --{name} {}", sh(value))).unwrap_or_default()
    };
    let number =
        |name: &str, value: Option<u32>| option(name, value.map(|value| value.to_string()).as_deref());
    let groups = Vec::from_iter(choices.security_groups.iter().map(|group| sh(group))).join(" ");
    let class = option("db-instance-class", choices.instance_class.as_deref());
    let options = [
        number("port", Some(node.port.into())),
        option("db-subnet-group-name", choices.subnet_group.as_deref()),
        if groups.is_empty() { groups } else { format!(" --vpc-security-group-ids {groups}") },
        option("storage-type", choices.storage_type.as_deref()),
        number("allocated-storage", choices.allocated_storage),
        number("iops", choices.iops),
        number("storage-throughput", choices.storage_throughput),
        choices.multi_az.map_or("", |is_on| if is_on { " --multi-az" } else { " --no-multi-az" }).to_owned(),
    ]
    .concat();
    let calls = match resources(draft).is_aurora() {
        true => vec![
            format!(
                "restore-db-cluster-to-point-in-time --source-db-cluster-identifier {source} --db-cluster-identifier {target} \
                 --restore-type copy-on-write --use-latest-restorable-time --db-cluster-parameter-group-name {temporary}{options}"
            ),
            format!(
                "create-db-instance --db-cluster-identifier {target} --db-instance-identifier {target}-writer \
                 --engine aurora-postgresql --db-parameter-group-name {temporary}{class}"
            ),
        ],
        false => vec![format!(
            "restore-db-instance-from-db-snapshot --db-snapshot-identifier {temporary} --db-instance-identifier {target} \
             --db-parameter-group-name {temporary}{class}{options}"
        )],
    };
    let comment = format!("# the other options, such as network, class and storage, are those of {source}");
    calls.iter().map(|call| tagged(draft, call)).chain([comment]).collect()
}

pub(in crate::plan) fn find_position(draft: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    let function = if resources(draft).is_aurora() {
        "aurora_volume_logical_start_lsn"
    } else {
        "rds_tools.logical_seed_lsn"
    };
    vec![
        "# fence the node".to_owned(),
        psql(&draft.leader_node(), "postgres", &[format!("SELECT {function}()")]),
        "# compare that with the last commit that its inherited slots and those of the old primary have in common".to_owned(),
    ]
}

pub(in crate::plan) fn clean_copy(_: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    vec![
        "# remove the inherited prepared transactions, subscriptions, slots and pgleap's publication"
            .to_owned(),
        "# drop the databases that are not replicated yet".to_owned(),
        "# save the definitions of the event triggers, and drop them".to_owned(),
        "# from before PostgreSQL 16 to 16 or later: save the memberships in roles, and revoke them"
            .to_owned(),
    ]
}

pub(in crate::plan) fn upgrade_instance(draft: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    let target = &draft.instances.target;
    let version = sh(&choices(draft).engine_version.unwrap_or_default());
    let major = if draft.cluster.runs_pg_upgrade() { " --allow-major-version-upgrade" } else { "" };
    let call = match resources(draft).is_aurora() {
        true => format!(
            "modify-db-cluster --db-cluster-identifier {target} --db-cluster-parameter-group-name {target} \
             --db-instance-parameter-group-name {target}"
        ),
        false => {
            format!("modify-db-instance --db-instance-identifier {target} --db-parameter-group-name {target}")
        }
    };
    vec![
        aws(draft, &format!("{call} --engine-version {version}{major} --apply-immediately")),
        "# restart it if the parameters require that".to_owned(),
    ]
}

pub(in crate::plan) fn resume_copy(_: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    vec!["# create the saved memberships and event triggers again".to_owned()]
}

pub(in crate::plan) fn drop_temporary(draft: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    let name = resources(draft).temporary();
    let snapshot = (!resources(draft).is_aurora())
        .then(|| format!("delete-db-snapshot --db-snapshot-identifier {name}"));
    let groups = group_kinds(draft).iter().map(|kind| format!("delete-{kind} --{kind}-name {name}"));
    snapshot.into_iter().chain(groups).map(|call| aws(draft, &call)).collect()
}

pub(in crate::plan) fn create_replicas(draft: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    let Instances { source, target, .. } = &draft.instances;
    let create = |number: &str| {
        let call = match resources(draft).is_aurora() {
            true => format!("create-db-instance --engine aurora-postgresql --db-cluster-identifier {target}"),
            false => format!("create-db-instance-read-replica --source-db-instance-identifier {target}"),
        };
        tagged(draft, &format!("{call} --db-instance-identifier {target}-replica-{number}"))
    };
    match choices(draft).read_replicas {
        None => vec![format!("# for each read replica of {source}:"), create("<number>")],
        Some(0) => vec!["# none, because read_replicas = 0".to_owned()],
        Some(count) => (1..=count).map(|number| create(&number.to_string())).collect(),
    }
}

pub(in crate::plan) fn remove_instance(draft: &Draft<'_>, _: &NewNodeSpec) -> Vec<String> {
    let (resources, source) = (resources(draft), &draft.instances.source);
    let (kind, name) =
        (if resources.is_aurora() { "db-cluster" } else { "db-instance" }, resources.final_snapshot());
    vec![
        format!("# delete {}, then:", resources.members()),
        aws(
            draft,
            &format!("delete-{kind} --{kind}-identifier {source} --final-db-snapshot-identifier {name}"),
        ),
    ]
}
