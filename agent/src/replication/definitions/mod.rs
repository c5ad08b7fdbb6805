//! Reads the definitions of everything that users created in a node's databases: tables, functions, roles,
//! and so on. `pgleap diff` compares them between the two clusters. A few queries of the catalogs read all
//! objects at once. None of them runs a function that a user wrote.
//!
//! Left out is what pgleap itself creates: schemas, roles, publications and event triggers whose names start
//! with `pgleap_`, replica identities that it replaced, and the settings by which it closes databases. What
//! belongs to an extension appears only among the `details`.

pub mod copies;
mod details;
mod kept;
mod maintained;
mod pglogical;
mod plain;
mod queries;
mod recent;
mod remote;
mod resynchronized;

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::sync::Arc;

pub use kept::{forget, keep, keep_takeover, remove};
pub(crate) use kept::{is_kept, keep_copied};
use maintained::Maintained;
use pgleap_common::quote::ident;
use pgleap_postgres::sql::{self, PRINTED_ALIKE, Session};
use pgleap_proto::agent::definitions_request::State;
use pgleap_proto::agent::{Definition, DefinitionPart, DefinitionsReply, DefinitionsRequest, ObjectName};
use pgleap_proto::node::Node;
use pgleap_system::error::redact::without_secrets;
use pgleap_system::error::{Result, WithContext, required};
use prost::Message as _;
use queries::{IN_DATABASE, OF_SERVER, PASSWORDS, Query, SCOPE};
pub use recent::Recent;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio_postgres::Row;

/// Settings of the reading session. Reading a view's text locks the view's tables for a moment, so a table
/// that is being altered must not block the session, and others behind it.
const SETTINGS: &str = "SET quote_all_identifiers = off; SET lock_timeout = '3s'; \
    SET work_mem = '64MB'; SET statement_timeout = '120s'; SET default_transaction_isolation = 'repeatable read'";

/// Replies are split at about this size.
const REPLY_BYTES: usize = 1024 * 1024;

/// One property of an object, as [`DefinitionPart`]. The names are short in records, which may have a million
/// parts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Part {
    /// What has the property: `column id`. Empty: the object itself.
    #[serde(rename = "s")]
    pub subject: String,
    /// The property's name: `type`.
    #[serde(rename = "a")]
    pub aspect: String,
    /// The property in SQL.
    #[serde(rename = "t")]
    pub text: String,
    /// What to compare with the other cluster instead of the text. It is not recorded.
    #[serde(skip)]
    pub meaning: Option<String>,
}

impl Part {
    fn normal(&self) -> String {
        self.meaning.clone().unwrap_or_else(|| plain::normal(&self.aspect, &self.text))
    }
}

/// Names one object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Object {
    /// Empty: the object belongs to the whole server.
    pub database: String,
    /// `table`, `function`, ...
    pub kind: String,
    /// The name with its schema.
    pub name: String,
}

/// All objects of a server with their properties.
pub type Definitions = BTreeMap<Object, Vec<Part>>;

/// Reads the definitions in these databases, and those of roles and databases. Reads passwords only if there
/// is a salt, and then only their digests.
pub async fn read(node: &Node, databases: &[String], salt: &str) -> Result<Definitions> {
    read_with(node, databases, salt, &[]).await
}

async fn read_with(node: &Node, databases: &[String], salt: &str, more: &[Query]) -> Result<Definitions> {
    let session = connect(node, None).await?;
    let mut all = Definitions::new();
    read_all(&session, "", &OF_SERVER, &mut all).await?;
    if !salt.is_empty() && !node.is_remote() {
        let mut passwords = Definitions::new();
        read_all(&session, "", &PASSWORDS, &mut passwords).await?;
        // The salt keeps them from being compared with anything but the other cluster's reply to the same request.
        for part in passwords.values_mut().flatten() {
            let digest = Sha256::new().chain_update(salt).chain_update(&part.text).finalize();
            part.text = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        }
        all.extend(passwords);
    }
    for database in databases {
        let session = connect(node, Some(database)).await?;
        read_all(&session, database, &IN_DATABASE, &mut all).await?;
        read_all(&session, database, more, &mut all).await?;
    }
    if node.is_remote() {
        remote::omit_providers(&session, &mut all).await?;
    }
    if session.uses_pglogical() {
        pglogical::omit(&mut all);
    }
    Ok(all)
}

/// A session in one read-only transaction, so that all queries see the same catalogs.
async fn connect(node: &Node, database: Option<&str>) -> Result<Session> {
    let session = match database {
        Some(database) => sql::connect(node, database).await?,
        None => sql::connect_any(node).await?,
    };
    let begin = format!("{PRINTED_ALIKE}; {SETTINGS}; BEGIN READ ONLY");
    session
        .batch_execute(&begin)
        .await
        .with_context(|| "could not start a transaction to read the schema")?;
    Ok(session)
}

async fn read_all(session: &Session, database: &str, queries: &[Query], all: &mut Definitions) -> Result<()> {
    for query in queries {
        let sql = format!("{} {}", session.expand(SCOPE), session.expand(query.sql))
            .replace("{labels}", pgleap_postgres::labels::query(session));
        let rows = session.query(&remote::query(session, sql), &[]).await;
        let rows = rows.with_context(|| {
            let place = if database.is_empty() {
                "the server".to_owned()
            } else {
                format!("database \"{database}\"")
            };
            format!("could not read the schema ({}) of {place}", query.what)
        })?;
        for row in &rows {
            add(row, database, query, all);
        }
    }
    Ok(())
}

/// Adds one row: kind, schema, name, arguments, what has the properties, its name, then the properties.
fn add(row: &Row, database: &str, query: &Query, all: &mut Definitions) {
    let text = |at: usize| row.get::<_, Option<&str>>(at).unwrap_or_default();
    let schema = text(1);
    let dot = if schema.is_empty() { "" } else { "." };
    let name = format!("{}{dot}{}{}", shown(schema), shown(text(2)), text(3));
    let object = Object { database: database.to_owned(), kind: text(0).to_owned(), name };
    let subject = format!("{} {}", text(4), shown(text(5))).trim().to_owned();
    let parts = all.entry(object).or_default();
    for (at, aspect) in query.aspects.iter().enumerate() {
        let Some(text) = row.get::<_, Option<String>>(6 + at) else { continue };
        match parts.last_mut() {
            Some(last) if *aspect == queries::MEANING => last.meaning = Some(text),
            _ => parts.push(Part {
                subject: subject.clone(),
                aspect: (*aspect).to_owned(),
                text,
                meaning: None,
            }),
        }
    }
}

/// A name as people write it. Servers quote by their own keywords, which differ between majors; this function
/// does not.
fn shown(name: &str) -> String {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    let is_operator = !name.chars().any(|c| c.is_alphanumeric() || c.is_whitespace() || c == '"');
    let is_plain = name.chars().all(plain) && !name.starts_with(|c: char| c.is_ascii_digit());
    if is_plain || is_operator { name.to_owned() } else { ident(name) }
}

/// Serves a coordinator's request. The definitions come in several replies, each far below the message size
/// limit.
pub async fn answer(
    state_dir: &Path,
    recent: &Arc<Recent>,
    request: DefinitionsRequest,
) -> Result<Vec<DefinitionsReply>> {
    let state = request.state();
    let node = required(&request.node, "node")?;
    let mut all = if state == State::Now {
        let key = (node.name.clone(), request.salt.clone());
        match recent.take(&key).filter(|_| !request.objects.is_empty()) {
            Some(known) => known,
            None => {
                let more: &[Query] = if request.with_details { &details::QUERIES } else { &[] };
                let found = read_with(node, &request.databases, &request.salt, more).await?;
                if request.objects.is_empty() && !request.salt.is_empty() {
                    recent.put(key, found.clone());
                }
                found
            }
        }
    } else {
        let Some(kept) = kept::load(state_dir, &request.operation, state, node).await? else {
            return Ok(vec![DefinitionsReply { missing: true, ..DefinitionsReply::default() }]);
        };
        kept
    };
    if !request.logins.is_empty() {
        remote::omit_unshared(&mut all, &request.logins);
    }
    let wanted: HashSet<Object> = request.objects.into_iter().map(Object::from).collect();
    let databases: HashSet<String> = request.databases.into_iter().chain([String::new()]).collect();
    let resynchronized = match state {
        State::Now => resynchronized::among(node, &wanted).await?,
        _ => HashSet::new(),
    };
    let maintained = match state {
        State::Now => Maintained::read(node, &wanted).await?,
        _ => Maintained::default(),
    };
    let mut replies = vec![DefinitionsReply::default()];
    let mut size = 0;
    for (object, parts) in all {
        if !databases.contains(&object.database) || !(wanted.is_empty() || wanted.contains(&object)) {
            continue;
        }
        let is_resynchronized = resynchronized.contains(&object);
        let maintained = maintained.of(&object);
        let definition = Definition {
            is_resynchronized,
            has_maintenance: maintained.is_some(),
            maintained: maintained.unwrap_or_default(),
            ..define(object, parts, !wanted.is_empty())
        };
        size += definition.encoded_len();
        if size > REPLY_BYTES {
            size = definition.encoded_len();
            replies.push(DefinitionsReply::default());
        }
        if let Some(last) = replies.last_mut() {
            last.definitions.push(definition);
        }
    }
    Ok(replies)
}

impl From<ObjectName> for Object {
    fn from(ObjectName { database, kind, name }: ObjectName) -> Object {
        Object { database, kind, name }
    }
}

/// The object's message: the digests over all parts, and if asked for, the parts.
fn define(object: Object, mut parts: Vec<Part>, whole: bool) -> Definition {
    let secret = object.kind == queries::PASSWORD;
    let message = |part: &Part| DefinitionPart {
        subject: part.subject.clone(),
        aspect: part.aspect.clone(),
        text: if secret { String::new() } else { without_secrets(part.text.as_str()) },
        digest: digest([part.text.as_str()]),
        normal_digest: digest([part.normal().as_str()]),
        widthless_digest: digest([plain::widthless(&part.aspect, &part.text).as_str()]),
    };
    let shown = if whole { parts.iter().map(message).collect() } else { Vec::new() };
    // The order of columns and the like does not count.
    parts.sort_unstable();
    let of_all = |form: fn(&Part) -> String| {
        let texts: Vec<String> = parts.iter().map(form).collect();
        digest(
            parts
                .iter()
                .zip(&texts)
                .flat_map(|(part, text)| [&part.subject, &part.aspect, text].map(String::as_str)),
        )
    };
    let Object { database, kind, name } = object;
    Definition {
        object: Some(ObjectName { database, kind, name }),
        digest: of_all(|part| part.text.clone()),
        normal_digest: of_all(Part::normal),
        parts: shown,
        ..Definition::default()
    }
}

fn digest<'a>(texts: impl IntoIterator<Item = &'a str>) -> u64 {
    let mut hasher = blake3::Hasher::new();
    for text in texts {
        // No text of PostgreSQL has this byte.
        hasher.update(text.as_bytes()).update(&[0]);
    }
    hasher.finalize().as_bytes().iter().take(8).fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_quoted_whatever_the_keywords_are() {
        for (name, expected) in [
            ("orders_2", "orders_2"),
            ("json", "json"),
            ("Od d", "\"Od d\""),
            ("2nd", "\"2nd\""),
            ("+", "+"),
            ("a\"b", "\"a\"\"b\""),
        ] {
            assert_eq!(shown(name), expected);
        }
    }

    #[test]
    fn digests_see_every_change_but_no_order_and_no_secret_leaves() {
        let part = |subject: &str, text: &str| Part {
            subject: subject.into(),
            aspect: "type".into(),
            text: text.into(),
            meaning: None,
        };
        let object = || Object { database: "app".into(), kind: "table".into(), name: "public.t".into() };
        let [a, b] = [part("column a", "integer"), part("column b", "text")];
        let first = define(object(), vec![a.clone(), b.clone()], false);
        assert!(first.parts.is_empty());
        assert_eq!(first.digest, define(object(), vec![b.clone(), a.clone()], true).digest);
        assert_ne!(first.digest, define(object(), vec![part("column a", "bigint"), b], true).digest);

        let server = |secret: &str| define(object(), vec![part("", &format!("password = '{secret}'"))], true);
        let shown = server("s3cret");
        assert!(!format!("{shown:?}").contains("s3cret"), "{shown:?}");
        assert_ne!(shown.parts[0].digest, server("other").parts[0].digest);
        let password = Object { kind: queries::PASSWORD.into(), ..object() };
        assert_eq!(define(password, vec![a], true).parts[0].text, "");
    }
}
