//! Reads and writes the large objects of one database, page by page.

use std::collections::HashMap;

use pgleap_common::pg_version::Feature;
use pgleap_proto::handover::{MAX_LARGE_OBJECT_BYTES, MAX_LARGE_OBJECTS};
use pgleap_proto::traffic::{LargeObject, LargeObjectPart};
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use serde::Deserialize;
use sha2::{Digest, Sha256};
use tokio_postgres::error::SqlState;

use super::catalog_writes;
use super::encoding::Charset;
use super::sql::{Session, ident, literal};

/// The object `m` and its comment `d`.
macro_rules! objects {
    () => {
        " FROM pg_largeobject_metadata m LEFT JOIN pg_description d ON d.objoid = m.oid \
         AND d.classoid = 'pg_largeobject'::regclass "
    };
}
/// Every write changes the `xmin` of a row, and freezing does not.
macro_rules! version {
    () => {
        "@hash(concat_ws(' ', m.xmin, d.xmin, \
         (SELECT sum(@hash(concat(p.xmin, ' ', pageno))) FROM pg_largeobject p WHERE loid = m.oid)))"
    };
}

const DESCRIBE: &str = concat!(
    "SELECT m.oid, ",
    version!(),
    ", coalesce((SELECT string_agg(int4send(pageno) || @sha256(data), '' ORDER BY pageno) \
         FROM pg_largeobject p WHERE loid = m.oid), ''), attributes",
    objects!(),
    ", LATERAL (SELECT jsonb_build_object('owner', pg_get_userbyid(lomowner), 'comment', description, 'grants', ARRAY( \
         SELECT jsonb_build_array(rolname, privilege_type, bool_or(is_grantable)) \
         FROM aclexplode(coalesce(lomacl, acldefault('L', lomowner))) LEFT JOIN pg_roles r ON r.oid = grantee \
         GROUP BY rolname, privilege_type ORDER BY rolname, privilege_type))::text) AS a(attributes) \
     WHERE m.oid = ANY ($1) ORDER BY 1"
);

/// The pages of the object `m` from number `{first}` on, with the privilege to read it. A hash stands in for `xmin`.
const READABLE_PAGES: &str = "(SELECT m.oid AS loid, pageno, data, sha256(data) AS xmin \
    FROM CAST(current_setting('block_size')::int / 4 AS bigint) AS size, lo_open(m.oid, 262144) AS file, \
      generate_series({first}, ((lo_lseek64(file, 0, 2) + lo_close(file) + size - 1) / size - 1)::int) AS pageno, \
      lo_get(m.oid, pageno * size, size::int) AS data) p";

const PUT_PAGES: &str = "SELECT count(lo_put($1, pageno * current_setting('block_size')::bigint / 4, data)) \
    FROM unnest($2::int[], $3::bytea[]) AS p(pageno, data)";

/// Only a superuser can read `pg_largeobject`.
fn readable(session: &Session, template: &'static str) -> String {
    let sql = session.expand(template);
    if !session.is_remote() {
        return sql;
    }
    sql.replace("pg_largeobject p", &READABLE_PAGES.replace("{first}", "0"))
}

/// Whether the database has any.
pub async fn exist(session: &Session) -> Result<bool> {
    let row = session.fetch_one("SELECT EXISTS (SELECT FROM pg_largeobject_metadata)", &[]).await;
    Ok(row.with_context(|| "could not check for large objects")?.get(0))
}

/// Whether there are few enough to be copied.
pub async fn are_within_limits(session: &Session) -> Result<bool> {
    let sql = "SELECT NOT EXISTS (SELECT FROM pg_largeobject_metadata OFFSET $1) \
        AND pg_relation_size('pg_largeobject') <= $2";
    let (objects, bytes) = (MAX_LARGE_OBJECTS.cast_signed(), MAX_LARGE_OBJECT_BYTES.cast_signed());
    Ok(session
        .fetch_one(sql, &[&objects, &bytes])
        .await
        .with_context(|| "could not count the large objects")?
        .get(0))
}

/// The version of each object. If there are too many, the error has the SQLSTATE `PROGRAM_LIMIT_EXCEEDED`.
pub async fn versions(session: &Session) -> Result<HashMap<u32, i64>> {
    if !are_within_limits(session).await? {
        return Err(StepError::new(Code::HandoverFailed, "there are too many large objects to copy")
            .with_sqlstate(&SqlState::PROGRAM_LIMIT_EXCEEDED));
    }
    let rows =
        session.fetch(&readable(session, concat!("SELECT m.oid, ", version!(), objects!())), &[]).await;
    let rows = rows.with_context(|| "could not list the large objects")?;
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
}

/// Reads those of the objects that exist.
pub async fn describe(session: &Session, oids: &[u32]) -> Result<Vec<LargeObject>> {
    let rows = session
        .fetch(&readable(session, DESCRIBE), &[&oids])
        .await
        .with_context(|| "could not read large objects")?;
    let mut objects = Vec::with_capacity(rows.len());
    for row in rows {
        let (oid, attributes): (u32, String) = (row.get(0), row.get(3));
        let pages = match session.version().has(Feature::Sha256) {
            true => row.get(2),
            false => hash_pages(session, oid).await?,
        };
        objects.push(LargeObject {
            oid,
            version: row.get(1),
            digest: digest(&attributes, &pages),
            attributes,
        });
    }
    Ok(objects)
}

/// What [`DESCRIBE`] returns for the pages of an object, for a server that cannot compute it.
async fn hash_pages(session: &Session, oid: u32) -> Result<Vec<u8>> {
    let (mut hashes, mut after) = (Vec::new(), -1);
    loop {
        let part = pages_after(session, oid, after).await?;
        for (number, page) in part.page_numbers.iter().zip(&part.pages) {
            hashes.extend(number.to_be_bytes());
            hashes.extend(Sha256::digest(page));
        }
        let Some(last) = part.page_numbers.last() else { return Ok(hashes) };
        after = *last;
    }
}

/// The attributes count in UTF-8, because the clusters' encodings may differ. A byte without a character counts as
/// itself; the server would refuse to convert it.
fn digest(attributes: &str, pages: &[u8]) -> Vec<u8> {
    let attributes = Charset::default().encode(attributes).unwrap_or_else(|_| attributes.into());
    Sha256::new().chain_update(attributes).chain_update(pages).finalize().to_vec()
}

/// The next megabyte of an object.
pub async fn pages_after(session: &Session, oid: u32, after: i32) -> Result<LargeObjectPart> {
    let sql = "SELECT pageno, data FROM pg_largeobject WHERE loid = $1 AND pageno > $2 ORDER BY 1 LIMIT 512";
    let sql = match session.is_remote() {
        true => format!(
            "SELECT pageno, data FROM pg_largeobject_metadata m, LATERAL {} WHERE m.oid = $1 LIMIT 512",
            READABLE_PAGES.replace("{first}", "$2::int + 1")
        ),
        false => sql.to_owned(),
    };
    let rows = session.fetch(&sql, &[&oid, &after]).await;
    let rows = rows.with_context(|| format!("could not read large object {oid}"))?;
    let (page_numbers, pages) =
        rows.iter().map(|row| (row.get::<_, i32>(0), row.get::<_, Vec<u8>>(1))).unzip();
    Ok(LargeObjectPart { object: None, page_numbers, pages })
}

#[derive(Deserialize)]
struct Attributes {
    owner: String,
    comment: Option<String>,
    /// The grantee, or none for PUBLIC; the privilege; whether it can be granted.
    grants: Vec<(Option<String>, Privilege, bool)>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum Privilege {
    Select,
    Update,
}

/// Removes those of the objects that exist.
pub async fn unlink(session: &Session, oids: &[u32], evidence: Evidence) -> Result<()> {
    let unlink = Statement::UnlinkLargeObject.sql(evidence);
    let sql = format!("SELECT {unlink}(oid) FROM pg_largeobject_metadata WHERE oid = ANY ($1)");
    session.fetch(&sql, &[&oids]).await.map(drop).with_context(|| "could not remove large objects")
}

/// Creates or replaces an object, without contents.
pub async fn replace(session: &Session, object: &LargeObject, evidence: Evidence) -> Result<()> {
    let oid = object.oid;
    let context = || format!("could not create large object {oid}");
    let Attributes { owner, comment, grants } =
        serde_json::from_str(&object.attributes).with_context(context)?;
    let mut sql = format!("SELECT lo_create({oid}); ALTER LARGE OBJECT {oid} OWNER TO {};", ident(&owner));
    let is_default = grants.len() == 2
        && grants.iter().all(|(grantee, _, grantable)| grantee.as_ref() == Some(&owner) && !grantable);
    if !is_default {
        sql.push_str(&format!("REVOKE ALL ON LARGE OBJECT {oid} FROM {};", ident(&owner)));
        for (grantee, privilege, grantable) in grants {
            let grantee = grantee.as_deref().map_or_else(|| "PUBLIC".to_owned(), ident);
            let option = if grantable { "WITH GRANT OPTION" } else { "" };
            sql.push_str(&format!("GRANT {privilege:?} ON LARGE OBJECT {oid} TO {grantee} {option};"));
        }
    }
    sql.extend(comment.map(|comment| format!("COMMENT ON LARGE OBJECT {oid} IS {}", literal(&comment))));
    unlink(session, &[oid], evidence).await?;
    session.batch_execute(&sql).await.with_context(context)
}

/// Adds pages to an object. Only a local node keeps holes and an empty last page.
pub async fn append(session: &Session, oid: u32, part: &LargeObjectPart) -> Result<()> {
    let sql = if session.is_remote() { PUT_PAGES } else { catalog_writes::APPEND_PAGES };
    let appended = session.fetch(sql, &[&oid, &part.page_numbers, &part.pages]).await;
    appended.map(drop).with_context(|| format!("could not write large object {oid}"))
}
