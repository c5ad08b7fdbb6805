//! The facts for `check`. This file has the remarks that need further calls.

mod remarks;

use std::collections::BTreeSet;

use aws_sdk_rds::types::DbInstance;
use pgleap_proto::snapshot::{Remark, SnapshotFacts};

pub use self::remarks::unsupported;
use self::remarks::{Subject, error, warning};
use crate::halt::Result;
use crate::parameters::{self, Catalogue, Purpose};
use crate::resource::{Database, Kind};
use crate::run::Run;
use crate::{shape, task, version};

pub async fn check(run: &mut Run<'_>) -> Result<SnapshotFacts> {
    let only = |remark| Ok(SnapshotFacts { remarks: vec![remark], ..SnapshotFacts::default() });
    let Some(source) = run.api.database(run.service, &run.names.source).await? else {
        return only(error(
            run.head_kind().named(&run.names.source),
            format!("it does not exist in region {}", run.api.region),
            "Check \"service\", \"region\" and \"source\", and the account of the agent's credentials.",
        ));
    };
    let head = &source.head;
    if let Some(remark) = unsupported(&source) {
        return only(remark);
    }
    let Some(primary) = &source.primary else {
        return only(error(head, "it has no writer instance", "Add an instance to it."));
    };
    let (old_major, new_major) = (run.instances.old_major, run.instances.new_major);
    if version::major(&head.version) != old_major {
        let message = format!("it has version {}, but the fleet file has {old_major}", head.version);
        return only(error(head, message, "Correct the old version, or \"source\"."));
    }

    let models = shape::replica_models(&source, primary, &run.choices);
    let (instances, choices, names) = (run.instances, &run.choices, &run.names);
    let subject = Subject { source: &source, primary, models: &models, instances, choices, names };
    let mut remarks = subject.remarks();
    remarks.extend(taken_names(run, models.len()).await?);
    let targets = run.api.upgrade_targets(run.engine(), &head.version).await?;
    let chosen = version::choose(&head.version, &targets, new_major, choices.engine_version.as_deref());
    if let Some(version) = &chosen {
        // The agent waits less than a minute, and the parameters alone take dozens of pages.
        let (classes, groups) =
            tokio::try_join!(classes(run, &source, primary, &models, version), groups(run, &source))?;
        remarks.extend(classes.into_iter().chain(groups));
        remarks.push(subject.summary(version));
    } else {
        let wanted = choices.engine_version.clone().unwrap_or_else(|| new_major.to_string());
        let hint = if targets.is_empty() {
            "Use method \"copy\".".to_owned()
        } else {
            format!("Choose a version of the new major among {}, or use method \"copy\".", targets.join(", "))
        };
        remarks.push(error(head, format!("AWS offers no upgrade from {} to {wanted}", head.version), hint));
    }
    Ok(SnapshotFacts {
        error: None,
        source_id: head.id.clone(),
        engine_version: chosen.unwrap_or_default(),
        remarks,
    })
}

async fn taken_names(run: &Run<'_>, replicas: usize) -> Result<Vec<Remark>> {
    let mut names = vec![(run.head_kind(), run.names.target.clone())];
    if run.head_kind() == Kind::Cluster {
        names.push((Kind::Member, run.names.writer.clone()));
    }
    names.extend(run.names.replicas(replicas).into_iter().map(|name| (Kind::Instance, name)));
    names.extend(run.group_kinds().iter().map(|&kind| (kind, run.names.target.clone())));
    let mut remarks = Vec::new();
    for (kind, name) in names {
        if let Some(taken) = run.api.find(kind, &name).await?.filter(|one| !one.belongs_to(run.operation)) {
            remarks.push(error(taken, "it already exists", "Choose another \"target\", or delete it."));
        }
    }
    Ok(remarks)
}

async fn classes(
    run: &Run<'_>,
    source: &Database,
    primary: &DbInstance,
    models: &[DbInstance],
    new: &str,
) -> Result<Vec<Remark>> {
    let class = |model: &DbInstance| shape::class(model, &run.choices).unwrap_or_default();
    // The copy has the old version at first, and gets its replicas after the upgrade.
    let mut needed = BTreeSet::from([(class(primary), source.head.version.as_str())]);
    needed.extend(models.iter().chain([primary]).map(|model| (class(model), new)));
    let mut remarks = Vec::new();
    for (class, version) in needed {
        if run.api.is_orderable(run.engine(), version, &class).await? {
            continue;
        }
        let subject = format!("instance class {class}");
        let message = format!("AWS does not offer it for version {version} in region {}", run.api.region);
        // AWS lists nothing for a deprecated minor version, and restores its snapshots with a later one.
        remarks.push(if version == source.head.version && primary.db_instance_class() == Some(&class) {
            warning(
                subject,
                message,
                "The restore may fail. Update the source's minor version, or set \"instance_class\".",
            )
        } else {
            error(subject, message, "Set \"instance_class\" to one that both versions have.")
        });
    }
    Ok(remarks)
}

async fn groups(run: &Run<'_>, source: &Database) -> Result<Vec<Remark>> {
    let inherited = task::source_catalogues(run, source).await?;
    let mut remarks = Vec::new();
    for (purpose, major) in
        [(Purpose::Temporary, run.instances.old_major), (Purpose::Final, run.instances.new_major)]
    {
        let family = run.family(major);
        let mut defaults = Vec::new();
        for &kind in run.group_kinds() {
            defaults.push(Catalogue::from(run.api.defaults(kind, &family).await?));
        }
        let subject = &format!("parameters of {family}");
        let plan = match parameters::plan(&inherited, &defaults, &run.choices.parameters, purpose) {
            Ok(plan) if purpose == Purpose::Final => plan,
            Ok(_) => continue,
            Err(refusal) => {
                remarks.push(error(subject, refusal.message, refusal.hint));
                continue;
            }
        };
        let list = |names: BTreeSet<String>| (!names.is_empty()).then(|| Vec::from_iter(names).join(", "));
        remarks.extend(list(plan.left_out).map(|names| {
            let message = format!("the new cluster will not have the source's {names}");
            warning(
                subject,
                message,
                "The family lacks them, or fixes them. Set any successors in \"parameters\".",
            )
        }));
        remarks.extend(list(plan.guards).map(|settings| {
            let message = format!("the new cluster's schedulers are kept off by {settings}");
            let group = Kind::Group.named(&run.names.target);
            warning(
                subject,
                message,
                format!("After the switchover, restore the source's values in {group}."),
            )
        }));
        remarks.extend(list(plan.overridden).map(|names| {
            let message =
                format!("{names} in the fleet file lets jobs run on the new cluster before the switchover");
            warning(subject, message, "Remove it from \"parameters\", and set it after the switchover.")
        }));
    }
    Ok(remarks)
}
