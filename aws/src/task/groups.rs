//! Creates and fills the parameter groups.

use aws_sdk_rds::types::{ApplyMethod, Parameter};

use crate::halt::Result;
use crate::parameters::{self, Catalogue, Purpose, Values};
use crate::resource::{Database, Kind, Resource, group_of, text};
use crate::run::Run;

/// The API's limit.
const PARAMETERS_PER_CALL: usize = 20;

pub async fn create(run: &mut Run<'_>) -> Result {
    let source = run.source().await?;
    let groups = [
        (Purpose::Temporary, run.names.temporary.clone(), run.instances.old_major),
        (Purpose::Final, run.names.target.clone(), run.instances.new_major),
    ];
    for (_, name, major) in &groups {
        for &kind in run.group_kinds() {
            match run.api.find(kind, name).await? {
                Some(group) => run.own(&group)?,
                None => return create_group(run, kind, name, *major).await,
            }
        }
    }
    let inherited = source_catalogues(run, &source).await?;
    let mut notes = Vec::new();
    for (purpose, name, _) in &groups {
        let mut present = Vec::new();
        for &kind in run.group_kinds() {
            present.push(Catalogue::from(run.api.parameters(kind, name).await?));
        }
        let plan = parameters::plan(&inherited, &present, &run.choices.parameters, *purpose)?;
        for ((&kind, present), wanted) in run.group_kinds().iter().zip(&present).zip(&plan.values) {
            fill(run, kind, name, present, wanted).await?;
        }
        notes.extend(
            plan.left_out.iter().map(|left| format!("left {left} out of {}", Kind::Group.named(name))),
        );
    }
    for replica in source.replicas.iter().filter(|replica| group_of(replica) != source.group(Kind::Group)) {
        let group = Kind::Group.named(&text(group_of(replica)));
        notes.push(format!("did not copy {group} of {}", Resource::from(replica)));
    }
    run.journal.log.extend(notes);
    Ok(())
}

/// The parameters of the source, on each level.
pub async fn source_catalogues(run: &Run<'_>, source: &Database) -> Result<Vec<Catalogue>> {
    source.primary()?;
    let mut catalogues = Vec::new();
    for &kind in run.group_kinds() {
        catalogues.push(run.api.parameters(kind, &text(source.group(kind))).await?.into());
    }
    Ok(catalogues)
}

async fn create_group(run: &mut Run<'_>, kind: Kind, name: &str, major: u32) -> Result {
    let what = format!("create {}", kind.named(name));
    let (family, tags) = (run.family(major), run.tags(&[]));
    let description = format!("Parameters of {}, from {}", run.names.target, run.names.source);
    if kind == Kind::ClusterGroup {
        let call = run.rds.create_db_cluster_parameter_group().db_cluster_parameter_group_name(name);
        let call = call.db_parameter_group_family(family).description(description).set_tags(tags);
        run.change(&what, call.send()).await
    } else {
        let call = run.rds.create_db_parameter_group().db_parameter_group_name(name);
        let call = call.db_parameter_group_family(family).description(description).set_tags(tags);
        run.change(&what, call.send()).await
    }
}

async fn fill(run: &mut Run<'_>, kind: Kind, group: &str, present: &Catalogue, wanted: &Values) -> Result {
    let missing = wanted.iter().filter(|(name, value)| present.value(name) != Some(value.as_str()));
    let parameter = |(name, value)| {
        let parameter = Parameter::builder().parameter_name(name).parameter_value(value);
        parameter.apply_method(ApplyMethod::PendingReboot).build()
    };
    let batch: Vec<_> = missing.take(PARAMETERS_PER_CALL).map(parameter).collect();
    if batch.is_empty() {
        return Ok(());
    }
    let names: Vec<_> = batch.iter().filter_map(Parameter::parameter_name).collect();
    let what = format!("set {} in {}", names.join(", "), kind.named(group));
    if kind == Kind::ClusterGroup {
        let call = run.rds.modify_db_cluster_parameter_group().db_cluster_parameter_group_name(group);
        run.change(&what, call.set_parameters(Some(batch)).send()).await
    } else {
        let call = run.rds.modify_db_parameter_group().db_parameter_group_name(group);
        run.change(&what, call.set_parameters(Some(batch)).send()).await
    }
}
