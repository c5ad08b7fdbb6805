//! Large objects: the subscriber compares them with the publisher's and copies those that differ, in the background and
//! once more in the pause.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use futures::future::{try_join, try_join_all};
use pgleap_host::fence::remote::readers;
use pgleap_postgres::Server;
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::{large_objects, subscriptions};
use pgleap_proto::handover::LARGE_OBJECTS;
use pgleap_proto::traffic::{Handover, LargeObjectsRequest, SideDatabase};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio::sync::OwnedMutexGuard;

use super::primary::Primary;
use super::{Notes, Participant, overwrite};
use crate::replication::large_objects::{BATCH_OBJECTS, Verified, copy_batch};
use crate::replication::link::Link;
use crate::replication::saving::{Data, Saver};
use crate::replication::view::View;

/// The data directory and the database.
type Place = (String, String);

/// What the subscriber's agent knows about the objects of one database.
#[derive(Default)]
struct Known {
    verified: Verified,
    /// The version of each object here when it was last equal to the publisher's.
    copies: HashMap<u32, i64>,
    /// Whether a copy has completed, so that an object with any other version has been written on this cluster.
    is_complete: bool,
}

static KNOWN: Mutex<BTreeMap<Place, Arc<tokio::sync::Mutex<Known>>>> = Mutex::new(BTreeMap::new());

/// Waits for the copy that is in progress in this database.
async fn lock(view: &View, database: &str) -> OwnedMutexGuard<Known> {
    let place = (view.node().id().0, database.to_owned());
    let known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner).entry(place).or_default().clone();
    known.lock_owned().await
}

pub(super) struct LargeObjects;

#[async_trait]
impl Participant for LargeObjects {
    fn name(&self) -> (&'static str, Option<&'static str>) {
        ("large objects", Some(LARGE_OBJECTS))
    }

    async fn prepare_source(&self, source: &Primary<'_>, handover: &mut Handover) -> Result<Notes> {
        for database in &source.view.cluster.databases {
            // No copy from the time when this cluster was the subscriber may continue when it subscribes again.
            *lock(source.view, &database.database).await = Known::default();
        }
        handover.copies_large_objects = !source.accepts(LARGE_OBJECTS);
        for database in source.view.cluster.databases.iter().filter(|_| handover.copies_large_objects) {
            overwrite::hand_over(source, LARGE_OBJECTS, database).await?;
        }
        add_databases(source, handover).await.map(|()| Notes::new())
    }

    /// A copy that is canceled keeps its progress, and the background continues it.
    async fn prepare_target(
        &self,
        target: &Primary<'_>,
        link: &Link,
        handover: &mut Handover,
    ) -> Result<Notes> {
        add_databases(target, handover).await?;
        target.in_time(self.receive(target, link, handover)).await.map(|()| Notes::new())
    }

    async fn drain(&self, source: &Primary<'_>, handover: &mut Handover) -> Result<()> {
        add_databases(source, handover).await
    }

    async fn receive(&self, target: &Primary<'_>, link: &Link, handover: &Handover) -> Result<()> {
        let each = databases(target, handover).into_iter().map(|database| async move {
            copy((target.view, link, &target.saver()), target.connect(&database.database).await?, database)
                .await
        });
        try_join_all(each).await.map(drop)
    }
}

fn databases<'a>(primary: &Primary<'a>, handover: &Handover) -> Vec<&'a SideDatabase> {
    primary
        .view
        .cluster
        .databases
        .iter()
        .filter(|one| handover.large_objects.contains(&one.database))
        .collect()
}

/// Adds the databases in which this cluster has large objects.
async fn add_databases(primary: &Primary<'_>, handover: &mut Handover) -> Result<()> {
    if !handover.copies_large_objects {
        return Ok(());
    }
    let found = try_join_all(primary.sessions.0.iter().map(|one| large_objects::exist(&one.session))).await?;
    for (database, exist) in primary.sessions.0.iter().zip(found) {
        if exist && !handover.large_objects.contains(&database.facts.database) {
            handover.large_objects.push(database.facts.database.clone());
        }
    }
    Ok(())
}

/// Makes the subscriber's objects equal to the publisher's. It reads only those that either has changed since the last call.
pub(super) async fn copy(
    (view, link, saver): (&View, &Link, &Saver),
    session: Session,
    database: &SideDatabase,
) -> Result<()> {
    let (name, mut known) = (&database.database, lock(view, &database.database).await);
    let Known { verified, copies, is_complete } = &mut *known;
    let published = async { link.reply(link.client().large_object_versions(link.request(name)).await) };
    let (published, own) = try_join(published, large_objects::versions(&session)).await?;
    let published = published.into_inner().versions;
    verified.retain(|oid, (there, here)| (published.get(oid), own.get(oid)) == (Some(there), Some(here)));
    let mut open =
        Vec::from_iter(published.keys().chain(own.keys()).copied().filter(|oid| !verified.contains_key(oid)));
    open.sort_unstable();
    open.dedup();
    if !open.is_empty() {
        overwrite::check(view, &session, (LARGE_OBJECTS, database), own.is_empty()).await?;
    }
    let replaced = Vec::from_iter((!open.is_empty()).then_some(Data::LargeObjects(&open)));
    let evidence =
        overwrite::release((view, link, saver), &session, (LARGE_OBJECTS, database), replaced).await?;
    let context = || format!("could not copy the large objects of database \"{name}\"");
    for oids in open.chunks(BATCH_OBJECTS) {
        // Replica mode keeps users' event triggers from firing.
        let begin = "BEGIN; SET LOCAL synchronous_commit = off; SET LOCAL session_replication_role = replica";
        session.batch_execute(begin).await.with_context(context)?;
        let (equal, overwritten) = copy_batch(link, &session, name, oids, evidence)
            .await
            .map_err(|error| error.context(context()))?;
        if readers::are_served(view.node()) && !overwritten.is_empty() {
            save_local_writes((view, saver), name, &overwritten, copies).await?;
        }
        // Clients can write here only after the subscription was disabled.
        if !subscriptions::find(&session, view.subscription()).await?.is_some_and(|found| found.enabled) {
            return Err(
                StepError::new(Code::HandoverFailed, "the subscription is disabled").context(context())
            );
        }
        session.batch_execute("COMMIT").await.with_context(context)?;
        for oid in oids {
            copies.remove(oid);
        }
        copies.extend(equal.iter().map(|(oid, (_, here))| (*oid, *here)));
        verified.extend(equal);
    }
    *is_complete = true;
    Ok(())
}

/// A fence that admits readers cannot stop them from writing large objects. Another session still sees what the open
/// transaction has overwritten, and no client can change those pages any more.
async fn save_local_writes(
    (view, saver): (&View, &Saver),
    database: &str,
    overwritten: &[u32],
    copies: &HashMap<u32, i64>,
) -> Result<()> {
    let objects = large_objects::describe(&sql::connect(view.node(), database).await?, overwritten).await?;
    let written = objects.iter().filter(|object| copies.get(&object.oid) != Some(&object.version));
    let written = Vec::from_iter(written.map(|object| object.oid));
    if !written.is_empty() {
        Box::pin(saver.pass((view.node(), database), Data::LargeObjects(&written), None)).await?;
    }
    Ok(())
}

/// Whether a reader has written an object of the subscriber since the last copy.
pub(in crate::switchover) async fn has_local_writes(
    view: &View,
    session: &Session,
    database: &str,
) -> Result<bool> {
    if !readers::are_served(view.node()) {
        return Ok(false);
    }
    let known = lock(view, database).await;
    if !known.is_complete {
        return Ok(false);
    }
    let versions = large_objects::versions(session).await?;
    Ok(versions.iter().any(|(oid, version)| known.copies.get(oid) != Some(version)))
}

/// Compares the contents and attributes of all objects. Returns their number, those that differ, and whether one of
/// them was equal at the publisher's present version. The next copy reads those again, even if no version has changed.
pub(super) async fn compare(
    view: &View,
    link: &Link,
    session: &Session,
    database: &str,
) -> Result<(usize, Vec<String>, bool)> {
    let mut all =
        link.reply(link.client().large_object_versions(link.request(database)).await)?.into_inner().versions;
    all.extend(large_objects::versions(session).await?);
    let (mut differing, mut is_damaged) = (BTreeSet::new(), false);
    for oids in Vec::from_iter(all.keys().copied()).chunks(BATCH_OBJECTS) {
        let digests = oids.iter().map(|oid| (*oid, Vec::new())).collect();
        let request =
            LargeObjectsRequest { source: Some(link.request(database)), digests, without_pages: true };
        let verified = &mut lock(view, database).await.verified;
        let (mut parts, mut published) =
            (link.reply(link.client().large_objects(request).await)?.into_inner(), HashMap::new());
        while let Some(part) = link.reply(parts.message().await)? {
            published.extend(part.object.map(|object| (object.oid, object)));
        }
        let own = large_objects::describe(session, oids).await?;
        for oid in oids {
            let (there, here) = (published.get(oid), own.iter().find(|object| object.oid == *oid));
            if there.map(|object| &object.digest) != here.map(|object| &object.digest) {
                differing.insert(*oid);
                is_damaged |= verified
                    .remove(oid)
                    .zip(there)
                    .is_some_and(|((version, _), there)| version == there.version);
            }
        }
    }
    Ok((all.len(), differing.iter().map(u32::to_string).collect(), is_damaged))
}
