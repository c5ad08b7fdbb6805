//! Makes a batch of the subscriber's large objects equal to the publisher's.

use std::collections::HashMap;

use pgleap_postgres::large_objects;
use pgleap_postgres::sql::Session;
use pgleap_proto::traffic::{LargeObject, LargeObjectsRequest};
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Code, Result, StepError};

use super::link::Link;

/// The objects of one transaction. Each takes a lock.
pub(crate) const BATCH_OBJECTS: usize = 64;

/// For each object, the publisher's and the subscriber's version at which their contents were equal.
pub(crate) type Verified = HashMap<u32, (i64, i64)>;

/// Also returns the objects whose contents or attributes it has overwritten or removed.
pub(crate) async fn copy_batch(
    link: &Link,
    session: &Session,
    database: &str,
    oids: &[u32],
    evidence: Evidence,
) -> Result<(Verified, Vec<u32>)> {
    let by_oid = |objects: Vec<LargeObject>| objects.into_iter().map(|object| (object.oid, object));
    let mut own: HashMap<u32, LargeObject> = by_oid(large_objects::describe(session, oids).await?).collect();
    let digest = |oid: &u32| own.get(oid).map(|object| object.digest.clone()).unwrap_or_default();
    let digests = oids.iter().map(|oid| (*oid, digest(oid))).collect();
    let request = LargeObjectsRequest { source: Some(link.request(database)), digests, without_pages: false };
    let mut parts = link.reply(link.client().large_objects(request).await)?.into_inner();
    let (mut published, mut replaced) = (HashMap::new(), Vec::new());
    while let Some(part) = link.reply(parts.message().await)? {
        if let Some(object) = part.object {
            if digest(&object.oid) != object.digest {
                large_objects::replace(session, &object, evidence).await?;
                replaced.push(object.oid);
            }
            published.insert(object.oid, object);
        } else if let Some(oid) = replaced.last() {
            large_objects::append(session, *oid, &part).await?;
        }
    }
    let removed = Vec::from_iter(oids.iter().copied().filter(|oid| !published.contains_key(oid)));
    large_objects::unlink(session, &removed, evidence).await?;
    let overwritten = replaced.iter().chain(&removed).copied().filter(|oid| own.contains_key(oid)).collect();
    own.extend(by_oid(large_objects::describe(session, &replaced).await?));
    let verify = |(oid, object): (u32, LargeObject)| match own.get(&oid) {
        Some(own) if own.digest == object.digest => Ok((oid, (object.version, own.version))),
        _ => Err(StepError::new(Code::HandoverFailed, format!("the copy of large object {oid} differs"))),
    };
    Ok((published.into_iter().map(verify).collect::<Result<_>>()?, overwritten))
}
