//! Returns row hashes of a part of one table, for a node of this host. It only reads, in one short snapshot.

use pgleap_postgres::lease;
use pgleap_postgres::run_as::read::Reader;
use pgleap_proto::agent::{BucketHash, HashRowsReply, HashRowsRequest, RowHash};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, StepError, WithContext};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row};

use super::located::{BY_LOCATION, by_location};
use super::snapshot::{self, Snapshot};
use super::statement::{AS_UTF8, BINARY_FLOATS, Column, FLOATS, Range, Table};

/// Maximum number of rows in one reply that lists rows. The caller continues after the last one.
const PAGE_ROWS: u64 = 20_000;
/// Maximum number of bytes of keys in one reply, well below the largest message.
const PAGE_BYTES: usize = 4 << 20;
/// Maximum number of hashes of keyless rows in one reply. Each takes 25 bytes.
const PAGE_HASHES: usize = 400_000;

/// Settings of one request. Reads by key must follow the key's index, whatever the statistics say. If each
/// chunk sorted the rest of a large table, the comparison would never end.
const BY_KEY: &str = "SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL enable_sort = off; \
    SET LOCAL enable_hashjoin = off; SET LOCAL enable_mergejoin = off";
/// Settings for scanning a whole table.
pub(super) const BY_SCAN: &str = "SET LOCAL enable_indexscan = off; SET LOCAL enable_indexonlyscan = off; \
    SET LOCAL enable_bitmapscan = off; SET LOCAL work_mem = '64MB'";

/// Handles one request.
pub async fn hash_rows(request: HashRowsRequest) -> Result<HashRowsReply> {
    let is_whole = request.keys.is_empty() && request.after.is_empty() && request.upto.is_empty();
    let settings = match request.key.is_empty() {
        _ if is_by_location(&request) => BY_LOCATION,
        true => BY_SCAN,
        // A small table in one piece.
        false if is_whole && request.limit == 0 && !request.each_row => "",
        false => BY_KEY,
    };
    let mut reply = snapshot::read(&request, settings, |snapshot| Box::pin(within(snapshot))).await?;
    reply.rows = reply.rows.max(reply.each.iter().map(|row| row.count).sum());
    Ok(reply)
}

fn is_by_location(request: &HashRowsRequest) -> bool {
    request.pages.is_some() || !request.tids.is_empty()
}

async fn within(snapshot: &Snapshot<'_>) -> Result<HashRowsReply> {
    let Snapshot { session, reader, request, .. } = snapshot;
    let table = Table { relation: reader.relation.clone(), ..describe(session, request).await? };
    if is_by_location(request) {
        by_location(snapshot, &table).await
    } else if request.key.is_empty() {
        by_scan(reader, request, &table).await
    } else {
        by_key(reader, request, &table).await
    }
}

async fn by_key(reader: &Reader<'_>, request: &HashRowsRequest, table: &Table) -> Result<HashRowsReply> {
    if !request.keys.is_empty() {
        return by_keys(reader, request, table).await;
    }
    let (after, upto) = (request.after.len(), request.upto.len());
    if after.max(upto) > table.key.len() {
        return Err(StepError::unspecified("a bound has more values than the key has columns"));
    }
    let mut reply = HashRowsReply::default();
    let bounds: Vec<&str> = request.after.iter().chain(&request.upto).map(String::as_str).collect();
    if after > 0 && upto > 0 {
        let row = read(reader, &table.disordered(after, upto), "disordered bool", &bounds).await?;
        if row.first().map_or(Ok(false), |row| get(row, 0))? {
            reply.disordered = true;
            return Ok(reply);
        }
    }
    if request.only_last {
        let range = Range { after, upto, limit: request.limit.max(1) };
        if let Some(row) = read(reader, &table.range_last(range), "last text[]", &bounds).await?.first() {
            reply.last = get(row, 0)?;
        }
        return Ok(reply);
    }
    if request.each_row {
        let limit = if request.limit == 0 { PAGE_ROWS } else { request.limit.min(PAGE_ROWS) };
        let rows =
            read(reader, &table.range_each(Range { after, upto, limit }), "key text[], hash int8", &bounds)
                .await?;
        let mut bytes = 0;
        for row in &rows {
            let key: Vec<String> = get(row, 0)?;
            bytes += key.iter().map(|part| part.len() + 2).sum::<usize>() + 16;
            reply.each.push(RowHash { key, count: 1, hash: get(row, 1)?, version: String::new() });
            if bytes >= PAGE_BYTES {
                break;
            }
        }
        let cut = reply.each.len() < rows.len() || rows.len() as u64 == limit;
        if let (true, Some(last)) = (cut, reply.each.last()) {
            reply.last = last.key.clone();
        }
        return Ok(reply);
    }
    let limit = request.limit;
    let columns = if limit == 0 { "rows int8, sum text" } else { "rows int8, sum text, last text[]" };
    let rows = read(reader, &table.range_sum(Range { after, upto, limit }), columns, &bounds).await?;
    let row = rows.first().ok_or_else(|| StepError::unspecified("the server returned no sum"))?;
    reply.rows = unsigned(get(row, 0)?);
    reply.sum = get(row, 1)?;
    if limit > 0 && reply.rows == limit {
        reply.last = get::<Option<Vec<String>>>(row, 2)?.unwrap_or_default();
    }
    Ok(reply)
}

async fn by_keys(reader: &Reader<'_>, request: &HashRowsRequest, table: &Table) -> Result<HashRowsReply> {
    if request.keys.iter().any(|key| key.column.len() != table.key.len()) {
        return Err(StepError::unspecified(
            "the number of key values does not match the number of key columns",
        ));
    }
    let values: Vec<&str> = (0..table.key.len())
        .flat_map(|at| request.keys.iter().filter_map(move |key| key.column.get(at).map(String::as_str)))
        .collect();
    let mut reply = HashRowsReply::default();
    for row in
        read(reader, &table.by_keys(request.keys.len()), "asked int8, hash int8, version text", &values)
            .await?
    {
        let asked = usize::try_from(get::<i64>(&row, 0)? - 1).with_context(|| "invalid key number")?;
        let key = request.keys.get(asked).map(|key| key.column.clone()).unwrap_or_default();
        reply.each.push(RowHash { key, count: 1, hash: get(&row, 1)?, version: get(&row, 2)? });
    }
    Ok(reply)
}

async fn by_scan(reader: &Reader<'_>, request: &HashRowsRequest, table: &Table) -> Result<HashRowsReply> {
    let mut reply = HashRowsReply::default();
    if !request.each_row {
        let buckets = u32::try_from(request.limit).ok().filter(|b| (1..=1 << 20).contains(b));
        let buckets =
            buckets.ok_or_else(|| StepError::unspecified("the number of buckets must be 1 to 1048576"))?;
        for row in read(reader, &table.bucket_sums(buckets), "bucket int4, rows int8, sum text", &[]).await? {
            let (bucket, rows) = (get::<i32>(&row, 0)?.unsigned_abs(), unsigned(get(&row, 1)?));
            reply.bucket_hashes.push(BucketHash { bucket, rows, sum: get(&row, 2)? });
            reply.rows += rows;
        }
        return Ok(reply);
    }
    let set = if request.bucket_set.is_empty() { vec![request.bucket] } else { request.bucket_set.clone() };
    let set: Vec<String> = set.iter().map(u32::to_string).collect();
    let set: Vec<&str> = set.iter().map(String::as_str).collect();
    let rows =
        read(reader, &table.bucket_each(request.buckets.max(1)), "hash int8, count int8", &set).await?;
    if rows.len() > PAGE_HASHES {
        return Err(StepError::unspecified(format!(
            "the requested buckets have {} distinct rows, more than the {PAGE_HASHES} that fit in one reply",
            rows.len()
        ))
        .with_hint("Request fewer buckets.")
        .with_sqlstate(&SqlState::PROGRAM_LIMIT_EXCEEDED));
    }
    for row in &rows {
        let (hash, count) = (get(row, 0)?, unsigned(get(row, 1)?));
        reply.each.push(RowHash { key: Vec::new(), count, hash, version: String::new() });
    }
    Ok(reply)
}

/// The table's columns, as they are in the catalog now.
pub(super) async fn describe(client: &Client, request: &HashRowsRequest) -> Result<Table> {
    let rows = query(
        client,
        "SELECT a.attname::text, a.atttypid, \
         (WITH RECURSIVE based AS (SELECT a.atttypid AS oid, a.atttypmod AS modifier, 0 AS depth \
            UNION ALL SELECT t.typbasetype, t.typtypmod, b.depth + 1 FROM based b \
              JOIN pg_catalog.pg_type t ON t.oid = b.oid AND t.typtype = 'd') \
          SELECT pg_catalog.format_type(oid, modifier) FROM based ORDER BY depth DESC LIMIT 1), \
         coalesce((SELECT ' COLLATE ' || pg_catalog.quote_ident(cn.nspname) || '.' \
           || pg_catalog.quote_ident(co.collname) \
           FROM pg_catalog.pg_collation co JOIN pg_catalog.pg_namespace cn ON cn.oid = co.collnamespace \
           WHERE co.oid = a.attcollation AND co.oid <> 100), '') \
         FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_class c ON c.oid = a.attrelid \
         JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         WHERE n.nspname = $1 AND c.relname = $2 AND c.relkind = 'r' AND a.attnum > 0 AND NOT a.attisdropped \
         ORDER BY a.attname::text COLLATE \"C\"",
        &texts([&request.schema, &request.table]),
    )
    .await?;
    let mut columns = Vec::new();
    for row in &rows {
        let (name, type_oid) = (get(row, 0)?, get(row, 1)?);
        let has_floats =
            request.row_text & BINARY_FLOATS != 0 && contains(client, type_oid, &FLOATS, &[]).await?;
        let has_sorted_parts = request.row_text & AS_UTF8 != 0
            && contains(client, type_oid, &[], &["jsonb", "hstore", "tsvector"]).await?;
        columns.push(Column {
            name,
            has_floats,
            has_sorted_parts,
            type_oid,
            type_name: get(row, 2)?,
            collate: get(row, 3)?,
        });
    }
    if request.row_text & AS_UTF8 != 0 {
        columns.sort_by(|a, b| a.name.cmp(&b.name));
    }
    let of = |name: &String| {
        let column = columns.iter().find(|column| column.name == *name).cloned();
        column.ok_or_else(|| {
            StepError::unspecified(format!(
                "table {}.{} in database \"{}\" does not exist, or has no column {name}",
                request.schema, request.table, request.database
            ))
            .with_detail("It was altered or dropped during the comparison.")
            .with_sqlstate(&SqlState::UNDEFINED_COLUMN)
        })
    };
    let key = request.key.iter().map(of).collect::<Result<Vec<_>>>()?;
    if !request.columns.is_empty() {
        let chosen = request.columns.iter().map(of).collect::<Result<Vec<_>>>()?;
        columns = chosen;
    }
    if columns.is_empty() && !exists(client, request).await? {
        return Err(StepError::unspecified(format!(
            "table {}.{} in database \"{}\" does not exist",
            request.schema, request.table, request.database
        ))
        .with_detail("It was dropped during the comparison.")
        .with_sqlstate(&SqlState::UNDEFINED_TABLE));
    }
    Ok(Table { relation: String::new(), columns, key, row_text: request.row_text })
}

/// Names of the columns of a table of a node of this host.
pub async fn column_names(node: &Node, database: &str, schema: &str, table: &str) -> Result<Vec<String>> {
    let lease = lease::lease(node, database).await?;
    let request =
        HashRowsRequest { schema: schema.to_owned(), table: table.to_owned(), ..Default::default() };
    let columns = describe(&lease, &request).await?.columns;
    lease.release();
    Ok(columns.into_iter().map(|column| column.name).collect())
}

/// Whether the table exists. A table may have no columns.
async fn exists(client: &Client, request: &HashRowsRequest) -> Result<bool> {
    let rows = query(
        client,
        "SELECT 1 FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
         WHERE n.nspname = $1 AND c.relname = $2 AND c.relkind = 'r'",
        &texts([&request.schema, &request.table]),
    )
    .await?;
    Ok(!rows.is_empty())
}

fn texts<'a>(values: impl IntoIterator<Item = &'a String>) -> Vec<(&'a (dyn ToSql + Sync), Type)> {
    values.into_iter().map(|value| (value as &(dyn ToSql + Sync), Type::TEXT)).collect()
}

/// Runs a query without a separate round trip to prepare it.
async fn query(client: &Client, sql: &str, parameters: &[(&(dyn ToSql + Sync), Type)]) -> Result<Vec<Row>> {
    client.query_typed(sql, parameters).await.map_err(|error| StepError::from_error(&error))
}

pub(super) async fn read(reader: &Reader<'_>, sql: &str, columns: &str, values: &[&str]) -> Result<Vec<Row>> {
    reader.query(sql, columns, values).await.map_err(|error| StepError::from_error(&error))
}

pub(super) fn get<'r, T: tokio_postgres::types::FromSql<'r>>(row: &'r Row, at: usize) -> Result<T> {
    row.try_get(at).with_context(|| "could not read a row hash")
}

fn unsigned(count: i64) -> u64 {
    u64::try_from(count).unwrap_or(0)
}

/// Whether a type is or contains one of these.
async fn contains(client: &Client, type_oid: u32, oids: &[u32], names: &[&str]) -> Result<bool> {
    let sql = "WITH RECURSIVE part(id) AS (SELECT $1 UNION SELECT unnest(ARRAY[typbasetype, typelem] \
        || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0) \
        || ARRAY(SELECT rngsubtype FROM pg_range WHERE rngtypid = id)) FROM part JOIN pg_type t ON t.oid = id) \
        SELECT FROM part JOIN pg_type t ON t.oid = id WHERE id = ANY ($2) OR typname::text = ANY ($3)";
    Ok(!query(client, sql, &[(&type_oid, Type::OID), (&oids, Type::OID_ARRAY), (&names, Type::TEXT_ARRAY)])
        .await?
        .is_empty())
}
