//! Two servers without pgleap, and plain subscriptions between them.

use anyhow::Result;
use pgleap_tests::busy::DATABASE;
use pgleap_tests::harness::{Base, Cluster, ClusterOptions, REPLICATOR, Server};
use pgleap_tests::switching::Side;

pub struct Plain {
    old: Cluster,
    new: Cluster,
    pub base: Base,
}

impl Plain {
    pub async fn start() -> Result<Plain> {
        let base = Base::new()?;
        let create = async |version: &str| {
            let nodes = vec![format!("pg{version}")];
            let options = ClusterOptions { version: version.into(), nodes, ..crate::options().fleet.old };
            let cluster = Cluster::make(&base, options).await?;
            cluster.primary().execute("postgres", &format!("CREATE DATABASE {DATABASE}")).await?;
            anyhow::Ok(cluster)
        };
        Ok(Plain { old: create("15").await?, new: create("18").await?, base })
    }

    /// The publisher and the subscriber.
    pub fn servers(&self, writer: Side) -> [&Server; 2] {
        match writer {
            Side::Old => [self.old.primary(), self.new.primary()],
            Side::New => [self.new.primary(), self.old.primary()],
        }
    }

    pub async fn subscribe(&self, writer: Side, n: u32, tables: &str) -> Result<()> {
        let [publisher, subscriber] = self.servers(writer);
        publisher.execute(DATABASE, &format!("CREATE PUBLICATION p{n} FOR TABLE {tables}")).await?;
        let sql = format!(
            "CREATE SUBSCRIPTION s{n} CONNECTION 'host={} port={} dbname={DATABASE} user={REPLICATOR} passfile={}' \
             PUBLICATION p{n} WITH (copy_data = false)",
            publisher.address,
            publisher.port,
            self.old.passfile.display()
        );
        subscriber.execute(DATABASE, &sql).await
    }

    pub async fn unsubscribe(&self, writer: Side, n: u32) -> Result<()> {
        let [publisher, subscriber] = self.servers(writer);
        subscriber.execute(DATABASE, &format!("DROP SUBSCRIPTION s{n}")).await?;
        publisher.execute(DATABASE, &format!("DROP PUBLICATION p{n}")).await
    }
}
