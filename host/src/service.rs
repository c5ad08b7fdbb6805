//! Logs in at an address that clients use, and finds out which server responds.

use std::time::Duration;

use pgleap_postgres::upstream::{Kind, psql};
use pgleap_proto::agent::{ServiceFacts, ServiceQuery};

const TIMEOUT: Duration = Duration::from_secs(7);
/// A pooler accepts no `search_path`, so this has no operator and no unqualified name.
const QUERY: &str = "SELECT pg_catalog.current_setting('server_version_num'), \
    pg_catalog.current_setting('transaction_read_only')";

/// An empty `password` uses the login's file.
pub async fn facts(query: &ServiceQuery, password: &str) -> ServiceFacts {
    let ServiceQuery { node, login, database } = query.clone();
    let psql = psql(&node.unwrap_or_default(), &login.unwrap_or_default(), Kind::Client(&database), &[QUERY]);
    match async { psql?.env("PGPASSWORD", password).within(TIMEOUT).run().await }.await {
        Ok(printed) => {
            let (version, read_only) = printed.stdout.trim().split_once('|').unwrap_or_default();
            ServiceFacts {
                error: String::new(),
                major: version.parse().unwrap_or(0) / 10_000,
                accepts_writes: read_only == "off",
            }
        }
        Err(error) => {
            let line = error.evidence.iter().find(|line| !line.trim().is_empty()).unwrap_or(&error.message);
            let cause = line.split_once(" failed: ").map_or(line.as_str(), |(_, cause)| cause);
            ServiceFacts { error: cause.to_owned(), ..ServiceFacts::default() }
        }
    }
}
