//! On the subscriber's primary: warns before the publisher's values outgrow a narrower column or sequence.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use pgleap_host::fence::pause_window;
use pgleap_host::task::Task;
use pgleap_postgres::{ranges, sql};
use pgleap_proto::traffic::{Condition, RangesReply, RangesRequest, ValueRange};
use pgleap_system::error::{Code, Result};

use crate::monitor::node::{MonitoredNode, Source};
use crate::replication::link::Link;
use crate::replication::view::View;

const WARNING_PERCENT: i128 = 75;
/// For each database. A widened table may have thousands of partitions.
const MAX_CONDITIONS: usize = 10;

pub(super) struct Watch {
    monitored: Arc<MonitoredNode>,
    /// By database.
    known: HashMap<String, Comparison>,
}

/// It is repeated only when a digest changes.
struct Comparison {
    own_digest: i64,
    publisher_digest: i64,
    /// The subscriber's and the publisher's range, by name.
    narrower: HashMap<String, (ValueRange, ValueRange)>,
}

#[async_trait]
impl Task for Watch {
    async fn round(&mut self) -> Result<()> {
        let monitored = self.monitored.clone();
        if !monitored.subscribes().await? {
            for database in monitored.databases() {
                monitored.set_conditions(Source::Ranges(database.to_owned()), []);
            }
            return Ok(());
        }
        let view = View::new(monitored.cluster.clone(), monitored.record.side)?;
        let link = Link::connect(&view, &monitored.tls).await?;
        let mut result = Ok(());
        for database in monitored.databases() {
            if !pause_window::is_active(&monitored.node) {
                result = result.and(self.run(&link, database).await);
            }
        }
        result
    }
}

impl Watch {
    pub fn new(monitored: Arc<MonitoredNode>) -> Watch {
        Watch { monitored, known: HashMap::new() }
    }

    async fn run(&mut self, link: &Link, database: &str) -> Result<()> {
        let session = sql::connect(&self.monitored.node, database).await?;
        let own_digest = ranges::digest(&session).await?;
        let known = self.known.remove(database).filter(|known| known.own_digest == own_digest);
        let mut known = known.unwrap_or_else(|| Comparison {
            own_digest,
            publisher_digest: own_digest,
            narrower: HashMap::new(),
        });
        let mut reply = known.ask(link, database).await?;
        if reply.digest != known.publisher_digest {
            known.publisher_digest = reply.digest;
            known.narrower = narrower(ranges::allowed(&session).await?, reply.allowed);
            reply = known.ask(link, database).await?;
        }
        self.monitored
            .set_conditions(Source::Ranges(database.to_owned()), known.conditions(database, &reply.used));
        self.known.insert(database.to_owned(), known);
        Ok(())
    }
}

fn narrower(own: Vec<ValueRange>, publisher: Vec<ValueRange>) -> HashMap<String, (ValueRange, ValueRange)> {
    let mut publisher: HashMap<_, _> =
        publisher.into_iter().map(|range| (ranges::name(&range), range)).collect();
    let pair = |own: ValueRange| {
        let (name, other) = publisher.remove_entry(&ranges::name(&own))?;
        (other.minimum < own.minimum || own.maximum < other.maximum).then_some((name, (own, other)))
    };
    own.into_iter().filter_map(pair).collect()
}

impl Comparison {
    async fn ask(&self, link: &Link, database: &str) -> Result<RangesReply> {
        let request = RangesRequest {
            source: Some(link.request(database)),
            known_digest: self.publisher_digest,
            wanted: self.narrower.values().map(|(own, _)| own.clone()).collect(),
        };
        Ok(link.reply(link.client().ranges(request).await)?.into_inner())
    }

    fn conditions(&self, database: &str, used: &[ValueRange]) -> Vec<Condition> {
        let closest = |used: &ValueRange| {
            let (name, (own, publisher)) = self.narrower.get_key_value(&ranges::name(used))?;
            let ends = [
                (publisher.minimum < own.minimum).then_some((used.minimum, own.minimum)),
                (publisher.maximum > own.maximum).then_some((used.maximum, own.maximum)),
            ];
            let ends = ends.into_iter().flatten();
            ends.map(|(value, end)| (Reverse(ranges::percent(own, value, end)), name, value, end)).min()
        };
        let mut found = Vec::from_iter(used.iter().filter_map(closest));
        found.retain(|(Reverse(percent), ..)| *percent >= WARNING_PERCENT);
        found.sort_unstable();
        let conditions = found.into_iter().map(|(Reverse(percent), name, value, end)| Condition {
            cause: format!("it has reached {value}, {percent}% of the limit {end}"),
            ..Condition::notice(Code::SubscriberRangeLow, database, name.clone())
        });
        conditions.take(MAX_CONDITIONS).collect()
    }
}
