//! Copies the large objects of a database once. The handover copies later changes.

use futures::{StreamExt, TryStreamExt, stream};
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{LargeObjectList, ListLargeObjectsRequest};
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::types::Json;

use super::target::failure;
use super::wave::Wave;
use crate::replication::large_objects::{BATCH_OBJECTS, copy_batch};
use crate::replication::link::Link;

const LIST: &str = "WITH page AS (SELECT oid, lomowner, lomacl FROM pg_largeobject_metadata WHERE oid > $1 \
      ORDER BY 1 LIMIT 4096) \
    SELECT ARRAY(SELECT oid FROM page ORDER BY 1), (SELECT coalesce(jsonb_object_agg(rolname, oid::bigint), '{}') \
      FROM pg_roles \
    WHERE oid IN (SELECT lomowner FROM page UNION SELECT (aclexplode(nullif(lomacl, '{}'))).grantee FROM page))";

/// On the old primary's host.
pub async fn list(node: &Node, database: &str, after: u32) -> Result<LargeObjectList> {
    let row = sql::connect(node, database)
        .await?
        .query_one(LIST, &[&after])
        .await
        .with_context(|| "could not list the large objects")?;
    Ok(LargeObjectList { oids: row.get(0), roles: row.get::<_, Json<_>>(1).0 })
}

impl Wave<'_> {
    /// The subscription keeps running meanwhile.
    pub async fn copy_large_objects(&self, link: &Link) -> Result<()> {
        let Wave { target, primary, meter, .. } = self;
        loop {
            let request = ListLargeObjectsRequest {
                source: Some(primary.request()),
                after: target.value("SELECT last_large_object FROM {copy}.state").await?,
            };
            let LargeObjectList { oids, roles } =
                primary.reply(primary.client().list_large_objects(request).await)?;
            let Some(last) = oids.last() else { return Ok(()) };
            meter.set_activity(format!(
                "copying the large objects of database \"{}\" up to {last}",
                target.database
            ));
            target
                .query("SELECT {schema}.have_role(key, value::oid) FROM jsonb_each_text($1)", &[&Json(roles)])
                .await?;
            let batches =
                Vec::from_iter(oids.chunks(BATCH_OBJECTS).map(|batch| self.copy_batch(link, batch)));
            stream::iter(batches).buffer_unordered(self.jobs()).try_collect::<()>().await?;
            target.query("UPDATE {copy}.state SET last_large_object = $1", &[last]).await?;
        }
    }

    async fn copy_batch(&self, link: &Link, oids: &[u32]) -> Result<()> {
        let session = self.target.session().await?;
        session.forget_prepared();
        session.batch_execute("BEGIN").await.map_err(failure)?;
        copy_batch(link, &session, self.target.database, oids, Evidence::Unused).await?;
        session.batch_execute("COMMIT").await.map_err(failure)?;
        let size = if session.is_remote() {
            "SELECT coalesce(sum(lo_lseek64(lo_open(oid, x'40000'::int), 0, 2)), 0)::bigint \
             FROM pg_largeobject_metadata WHERE oid = ANY ($1)"
        } else {
            "SELECT coalesce(sum(length(data)), 0) FROM pg_largeobject WHERE loid = ANY ($1)"
        };
        let size = session.query_one(size, &[&oids]).await.map_err(failure)?;
        self.target.release(session);
        self.meter.pass(size.get::<_, i64>(0).unsigned_abs()).await;
        Ok(())
    }
}
