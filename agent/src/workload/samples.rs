//! Samples reads with their values, from `pg_stat_activity` and the server's log. They stay in the agent's state directory
//! until the comparison ends, and only the agents that run them get them.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::time::{Duration, Instant};

use pgleap_host::pg::log_files::Format;
use pgleap_host::pg::{log_entries, server_log};
use pgleap_host::state::records::{self, Record};
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::workload::{ReadName, Sample, SampledRead, Samples, Statement};
use pgleap_system::blocking::off_runtime;
use pgleap_system::error::{Result, WithContext};
use pgleap_workload::effects::is_read;
use pgleap_workload::statement::{self, fingerprint, normalized, with_values};
use pgleap_workload::tokens::{self, Token};
use serde::{Deserialize, Serialize};

use super::collect::{Collected, log_file};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Different values for one statement.
const MAX_EACH: usize = 3;
/// Of all texts.
const MAX_BYTES: usize = 3 << 20;
const MAX_LOG_BYTES: u64 = 16 << 20;

/// An idle session still shows its last statement, so quick ones are seen too. A text that fills its buffer was cut.
const ACTIVITY: &str = "SELECT datname::text, usename::text, query FROM pg_stat_activity \
    WHERE backend_type = 'client backend' AND application_name !~ '^pgleap(_|$)' AND datname IS NOT NULL \
      AND usename IS NOT NULL AND octet_length(query) < $1";
const QUERY_BYTES: &str = "SELECT setting::int - 4 FROM pg_settings WHERE name = 'track_activity_query_size'";

/// The samples of one node.
#[derive(Debug, Serialize, Deserialize)]
pub struct Sampled(pub Samples);

impl Record for Sampled {
    const DIRECTORY: &'static str = "samples";
}

#[derive(Default)]
struct Sampler {
    reads: Vec<SampledRead>,
    /// By the statement's id.
    texts: HashMap<String, HashSet<String>>,
    bytes: usize,
}

impl Sampler {
    fn add(&mut self, statement: Statement, tokens: &[Token]) {
        let sql = tokens::write(tokens);
        let known = self.texts.entry(statement.id.clone()).or_default();
        let has_room = known.len() < MAX_EACH && self.bytes + sql.len() <= MAX_BYTES;
        if has_room
            && is_read(tokens)
            && !tokens::may_escape_quote(tokens)
            && !statement::is_pgleaps(tokens)
            && known.insert(sql.clone())
        {
            self.bytes += sql.len();
            let [id, salt] = [(); 2].map(|()| format!("{:032x}", rand::random::<u128>()));
            self.reads.push(SampledRead { id, statement: Some(statement), sql, salt });
        }
    }

    async fn watch(&mut self, node: &Node, time: Duration) -> Result<()> {
        let context = || "could not read pg_stat_activity";
        let session = sql::connect_any(node).await?;
        let limit: i32 = session.query_one(QUERY_BYTES, &[]).await.with_context(context)?.get(0);
        let began = Instant::now();
        while began.elapsed() < time {
            for row in session.fetch(ACTIVITY, &[&limit]).await.with_context(context)? {
                for one in tokens::statements(&tokens::read(row.get(2))) {
                    self.add(statement::of(row.get(0), row.get(1), one), one);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// A client can forge the prefix of a line of plain text, so there the role must be known to have run the statement.
    fn read_log(&mut self, text: &str, format: Format, known: Vec<Statement>) {
        let mut by_text: HashMap<String, Vec<Statement>> = HashMap::new();
        known.into_iter().for_each(|one| by_text.entry(fingerprint(&one.text)).or_default().push(one));
        for entry in log_entries::parse(text, format).iter().rev().filter(|entry| !entry.is_failure()) {
            for one in tokens::statements(&tokens::read(entry.statement().unwrap_or_default())) {
                let statement = match format {
                    Format::Text => by_text.get(&fingerprint(&normalized(one))).and_then(|all| {
                        all.iter()
                            .min_by_key(|own| (own.database != entry.database, own.role != entry.role))
                            .cloned()
                    }),
                    Format::Csv | Format::Json => Some(statement::of(&entry.database, &entry.role, one)),
                };
                if let Some((statement, filled)) =
                    statement.zip(with_values(one, entry.part("DETAIL").unwrap_or_default()))
                {
                    self.add(statement, &filled);
                }
            }
        }
    }
}

/// Replaces the node's samples, and returns them without their values.
pub async fn take(state_dir: &Path, operation: &str, node: &Node, request: Sample) -> Result<Vec<ReadName>> {
    records::remove::<Sampled>(state_dir, operation, &node.name)?;
    if request.readers.is_empty() {
        return Ok(Vec::new());
    }
    let mut sampler = Sampler::default();
    sampler.watch(node, Duration::from_millis(request.ms.into())).await?;
    let (state_dir, operation, node) = (state_dir.to_owned(), operation.to_owned(), node.clone());
    off_runtime(move || complete(sampler, &state_dir, &operation, &node, request.readers)).await
}

/// Adds the reads in the log, and stores all.
fn complete(
    mut sampler: Sampler,
    state_dir: &Path,
    operation: &str,
    node: &Node,
    readers: Vec<String>,
) -> Result<Vec<ReadName>> {
    // The review says if there is no log.
    if let Ok((file, format)) = log_file(node) {
        let (text, _) =
            server_log::read_end(&file, 0, MAX_LOG_BYTES).with_context(|| "could not read the server log")?;
        let collected = records::load::<Collected>(state_dir, operation, &node.name)?.unwrap_or_default();
        sampler.read_log(&text, format, collected.ledger.into_parts().0);
    }
    // Until a server has accepted a text, a stray quote may have turned its constants into words.
    let name = |read: &SampledRead| ReadName {
        id: read.id.clone(),
        statement: read.statement.clone().map(|one| Statement { text: String::new(), ..one }),
    };
    let names = sampler.reads.iter().map(name).collect();
    let samples = Sampled(Samples { reads: sampler.reads, readers });
    records::save_compact(state_dir, operation, &node.name, &samples).map(|()| names)
}
