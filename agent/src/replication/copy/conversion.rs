//! Finds what the new cluster of a logical copy would reject, and measures what has to be copied.

use std::time::Duration;

use futures::TryStreamExt;
use pgleap_common::units::count;
use pgleap_postgres::run_as::read::Reader;
use pgleap_postgres::sql::{self, Session, literal};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{CopyFacts, Locale};
use pgleap_system::error::{Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Error, Row};

/// Each row is a kind, a description, and what the test of that kind needs.
const CANDIDATES: &str = include_str!("conversion.sql");

/// `$1` is the new encoding, and `$2` the new provider and locale. `convert` fails if there is no conversion.
const CHANGES: &str = "SELECT old, new, $2 <> coalesce(j ->> 'datlocprovider', 'c') || coalesce(j ->> 'datlocale', \
      j ->> 'daticulocale', datctype::text), \
    convert(convert('a', old::name, new::name), new::name, old::name) \
    FROM pg_database d, to_jsonb(d) AS j, CAST(getdatabaseencoding() AS text) AS old, \
    CAST(coalesce(nullif(pg_encoding_to_char(pg_char_to_encoding($1)), ''), $1, old::name) AS text) AS new \
    WHERE datname = current_database()";

/// From the statistics, which need no locks.
const SIZES: &str = "SELECT coalesce(sum(bytes), 0)::bigint, coalesce(max(bytes), 0) FROM pg_class c \
    LEFT JOIN pg_class toast ON toast.oid = c.reltoastrelid, \
    CAST(greatest((c.relpages::bigint + coalesce(toast.relpages, 0)) * current_setting('block_size')::int, \
      FILE_SIZE) AS bigint) AS bytes \
    WHERE c.oid >= 16384 AND c.relkind IN ('r', 'm') AND c.relpersistence = 'p'";

/// Rows are read only until `limit`.
pub async fn inspect(
    node: &Node,
    database: &str,
    locale: Option<&Locale>,
    limit: Option<&Wait>,
) -> Result<CopyFacts> {
    let context = || format!("could not test the conversion of database \"{database}\"");
    let mut session = sql::connect(node, database).await?;
    let encoding = locale.map(|locale| &locale.encoding);
    let name = locale.map(|locale| format!("{}{}", ["c", "i", "b"][locale.provider() as usize], locale.name));
    let changes = session.query_one(CHANGES, &[&encoding, &name]).await.with_context(context)?;
    let (old, new, has_other_locale): (&str, &str, bool) =
        (changes.get(0), changes.get(1), changes.get::<_, Option<bool>>(2) == Some(true));
    let file_size =
        if node.is_remote() { "0" } else { "(pg_stat_file(pg_relation_filepath(c.oid), true)).size" };
    let sizes = session.query_one(&SIZES.replace("FILE_SIZE", file_size), &[]).await.with_context(context)?;
    let [table_bytes, largest_table_bytes] = [0, 1].map(|at| sizes.get::<_, i64>(at).unsigned_abs());
    let is_widened = old != new && !["UTF8", "SQL_ASCII"].contains(&old);
    let mut facts = CopyFacts {
        database: database.to_owned(),
        table_bytes,
        largest_table_bytes,
        is_widened,
        ..CopyFacts::default()
    };
    if old != new {
        facts.obstacles = unconvertible_objects(&session, new).await.with_context(context)?;
    }
    let folds = locale.is_some_and(|locale| !["C", "POSIX"].contains(&locale.name.as_str()));

    let candidates =
        match session.query(&session.expand(CANDIDATES), &[&new, &(has_other_locale || old != new)]).await {
            // The query converts names.
            Err(_) if !facts.obstacles.is_empty() => return Ok(facts),
            candidates => candidates.with_context(context)?,
        };
    for row in candidates {
        let (kind, object): (&str, String) = (row.get(0), row.get(1));
        let timeout = format!(
            "SET statement_timeout = {}",
            limit.map_or(0, |limit| limit.left().max(Duration::from_millis(1)).as_millis())
        );
        let collisions = match kind {
            "obstacle" => {
                facts.obstacles.push(object);
                continue;
            }
            "locale" => {
                facts.locale_dependent.push(object);
                continue;
            }
            _ if facts.is_partial => continue,
            // COPY of a table runs no code of its owner.
            "values" if node.is_remote() => download(&session, &object, &timeout, new).await.map(|()| 0),
            "values" => session
                .batch_execute(&format!(
                    "{timeout}; COPY {object} TO '/dev/null' (ENCODING {})",
                    literal(new)
                ))
                .await
                .map(|()| 0),
            "plan" => plan(&session, &row, &timeout).await.map(|()| 0),
            _ => collisions(&session, &row, &timeout, (new, folds)).await,
        };
        match collisions {
            Ok(0) => {}
            Ok(keys) => facts
                .obstacles
                .push(format!("{} of unique index {object} would collide", count(keys, "key", "keys"))),
            Err(error) => {
                let error = StepError::from_error(&error);
                if error.has_sqlstate(&SqlState::QUERY_CANCELED) && limit.is_some() {
                    facts.is_partial = true;
                } else if !error.has_sqlstate(&SqlState::UNDEFINED_TABLE) {
                    facts.obstacles.push(format!("{object}: {}", error.message));
                }
                session = sql::connect(node, database).await?;
            }
        }
        facts.is_partial |= limit.is_some_and(Wait::is_over);
    }
    Ok(facts)
}

/// A remote node cannot write to a file. With row security, `COPY` would run the policies' code.
async fn download(session: &Session, table: &str, timeout: &str, encoding: &str) -> Result<(), Error> {
    session.batch_execute(&format!("{timeout}; SET row_security = off")).await?;
    let rows = session.copy_out(&format!("COPY {table} TO STDOUT (ENCODING {})", literal(encoding))).await?;
    rows.try_for_each(|_| std::future::ready(Ok(()))).await
}

async fn unconvertible_objects(session: &Session, encoding: &str) -> Result<Vec<String>, Error> {
    session.execute("SELECT set_config('pgleap.encoding', $1, false)", &[&encoding]).await?;
    session.batch_execute(&session.expand(include_str!("unconvertible.sql"))).await?;
    session.query_one("SELECT current_setting('pgleap.unconvertible')::text[]", &[]).await?.try_get(0)
}

/// The copy and the validation have to plan queries of this table.
async fn plan(session: &Session, table: &Row, timeout: &str) -> Result<(), Error> {
    let reader = Reader::begin(session, table.get(2), table.get(3), timeout).await?;
    reader.query(&format!("SELECT 1 FROM {} LIMIT 0", reader.relation), "one int", &[]).await?;
    reader.end().await
}

/// Counts the keys that would occur twice. The old server may lack the new locale, so Unicode's case mapping stands for it.
async fn collisions(
    session: &Session,
    index: &Row,
    timeout: &str,
    (encoding, folds): (&str, bool),
) -> Result<i64, Error> {
    let (keys, kinds, predicate): (Vec<&str>, Vec<&str>, &str) = (index.get(4), index.get(5), index.get(6));
    let reader = Reader::begin(session, index.get(2), index.get(3), timeout).await?;
    let (rows, mut groups) = (format!("FROM {} WHERE {predicate}", reader.relation), Vec::new());
    for (key, kind) in keys.iter().zip(kinds) {
        let mut key = if kind == "citext" { format!("lower(({key})::text)") } else { format!("({key})") };
        if folds && ["lower", "upper", "citext"].contains(&kind) {
            // Under SQL_ASCII, a character of the new encoding is several of the old one.
            let sql = format!(
                "SELECT DISTINCT (regexp_matches({key}::text COLLATE \"C\", CASE getdatabaseencoding() \
                   WHEN 'SQL_ASCII' THEN '[\\xc0-\\xff][\\x80-\\xbf]*' ELSE '[^[:ascii:]]' END, 'g'))[1] {rows}"
            );
            for row in reader.query(&sql, "letter text", &[]).await? {
                let letter: &str = row.try_get(0)?;
                let folded = if kind == "upper" { letter.to_uppercase() } else { letter.to_lowercase() };
                if folded != letter && folded.chars().count() == 1 {
                    key = format!("replace({key}::text, {}, {})", literal(letter), literal(&folded));
                }
            }
        }
        groups.push(if kind.is_empty() {
            key
        } else {
            format!("convert_to({key}::text, {})", literal(encoding))
        });
    }
    let sql = format!(
        "SELECT count(*) FROM (SELECT {rows} AND num_nulls({}) = 0 GROUP BY {} HAVING count(*) > 1) AS twice",
        keys.join(", "),
        groups.join(", ")
    );
    let found = reader.query(&sql, "keys bigint", &[]).await?.first().map_or(0, |row| row.get(0));
    reader.end().await.map(|()| found)
}
