//! RefreshCollations: rebuilds indexes whose collations sort differently on this host than on the host that
//! the files come from. Only then does it record the versions of this host.
//!
//! The files come from the old cluster unchanged, physically and through `pg_upgrade --link`. If another
//! glibc or ICU has sorted an index, searches miss rows and duplicates get in. The catalogs on this host are
//! not sufficient. `initdb` of the new major records the versions of *this* host for system collations, and
//! before 15 a database has no recorded version. So the coordinator has queried the old primary for its
//! recorded and its actual versions.
//!
//! After an upgrade from 9.6, it also rebuilds the hash indexes. Where the new major classifies characters
//! differently, it rebuilds those of full-text search, `pg_trgm` and other text expressions.
//!
//! Nothing writes here yet: the subscriptions come later, and the node is fenced. So a plain REINDEX blocks
//! no client. If the step is interrupted, it does everything again, because it records the versions last.

mod indexes;

use std::path::Path;

use async_trait::async_trait;
use futures::{StreamExt, TryStreamExt};
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::units::count;
use pgleap_host::pg::marker::{self, Marker};
use pgleap_host::state::records;
use pgleap_postgres::collations::{self, Collation, DEFAULT};
use pgleap_postgres::remote::optional;
use pgleap_postgres::sql::{self, Session, ident};
use pgleap_proto::node::Node;
use pgleap_proto::step::{CollationsOutput, Output, RefreshCollations, output};
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use serde::{Deserialize, Serialize};

use crate::replication::copy::remote::instance::databases;
use crate::step::{Probe, Step};

/// A file in the data directory which says that this step has dealt with the old primary's versions. No
/// catalog records that.
pub(in crate::step) const RECORD: &str = "pgleap.collations";

/// See [`RefreshCollations`].
pub struct RefreshCollationsStep(pub RefreshCollations);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    #[serde(flatten)]
    marker: Marker,
    done: CollationsOutput,
}

/// For a remote node.
impl records::Record for Record {
    const DIRECTORY: &'static str = "collations";
}

/// A database in which some collations sort differently than before.
#[derive(Debug)]
struct Affected {
    database: String,
    /// The collations, each with its former version.
    collations: Vec<(Collation, String)>,
}

impl Affected {
    fn oids(&self) -> Vec<u32> {
        self.collations.iter().map(|(collation, _)| collation.oid).collect()
    }

    /// Describes only the collations in use: a server knows hundreds that are unused.
    fn describe(&self) -> impl Iterator<Item = String> + '_ {
        self.collations.iter().filter(|(collation, _)| collation.used).map(|(collation, passed)| {
            let what = match collation.oid {
                DEFAULT => "the default collation".to_owned(),
                _ => format!("collation {}.{}", collation.schema, collation.name),
            };
            format!(
                "{what} of database \"{}\": version changed from {passed} to {}",
                self.database, collation.actual
            )
        })
    }
}

fn output(done: CollationsOutput) -> Output {
    Output { kind: Some(output::Kind::Collations(done)) }
}

#[async_trait]
impl Step for RefreshCollationsStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let settled = self.settled(cx)?;
        // The provider's collations keep their recorded versions.
        if let Some(done) = settled.clone().filter(|_| self.node().is_ok_and(Node::is_remote)) {
            return Ok(Probe::Done(output(done)));
        }
        if settled.is_none() && !self.0.changed_characters.is_empty()
            || !self.hash_indexes().await?.is_empty()
        {
            return Ok(Probe::Ready);
        }
        let unrecorded = self.unrecorded_databases().await?;
        if self.affected(settled.is_none()).await?.is_empty() && unrecorded.is_empty() {
            return Ok(Probe::Done(output(settled.unwrap_or_default())));
        }
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        let settled = self.settled(cx)?;
        let affected = self.affected(settled.is_none()).await?;
        let mut stale = if settled.is_none() { self.character_indexes().await? } else { Vec::new() };
        let mut done = settled.unwrap_or_default();
        for one in &affected {
            one.describe().for_each(|line| cx.report.log("pgleap", line));
            done.changed.extend(one.describe());
            let session = sql::connect(node, &one.database).await?;
            let found = indexes::of(&session, &one.oids()).await?;
            stale.extend(found.into_iter().map(|index| (one.database.clone(), index)));
            for table in indexes::partitioned(&session, &one.oids()).await? {
                let warning = format!(
                    "table {table} in database \"{}\" is range-partitioned, and the sort order has \
                     changed; verify that every row is in the correct partition",
                    one.database
                );
                cx.report.log("pgleap", warning.clone());
                done.left.push(warning);
            }
        }
        let hashes = self.hash_indexes().await?;
        if !hashes.is_empty() {
            self.rebuild(cx, &hashes).await?;
            cx.report.log("pgleap", format!("rebuilt {}", count(hashes.len(), "hash index", "hash indexes")));
        }
        let mut seen = std::collections::BTreeSet::new();
        stale.retain(|index| seen.insert(index.clone()));
        self.rebuild(cx, &stale).await?;
        done.rebuilt += stale.len() as u64;
        for one in &affected {
            self.record_collations(one).await?;
        }
        for database in self.unrecorded_databases().await? {
            let statement = format!("ALTER DATABASE {} REFRESH COLLATION VERSION", ident(&database));
            sql::connect_any(node)
                .await?
                .batch_execute(&statement)
                .await
                .with_context(|| format!("could not run {statement}"))?;
        }
        done.changed.sort();
        done.changed.dedup();
        cx.report.log(
            "pgleap",
            format!(
                "rebuilt {} because of {}",
                count(stale.len(), "index", "indexes"),
                count(done.changed.len(), "changed collation", "changed collations")
            ),
        );
        let record = Record { marker: Marker::of(cx), done };
        if node.is_remote() {
            return records::save(&cx.config.state_dir, &cx.operation, &node.name, &record);
        }
        marker::write_file(&Path::new(&node.data_dir).join(RECORD), &record)
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        match self.probe(cx).await? {
            Probe::Done(output) => Ok(output),
            other => Err(StepError::new(
                Code::ReindexFailed,
                format!(
                    "the collation versions recorded on node {} still differ from those of its host",
                    self.node()?.name
                ),
            )
            .with_detail(format!("The state of the step is {other:?}."))
            .with_hint("Retry the operation.")),
        }
    }

    async fn undo(&self, _cx: &Context) -> Result<()> {
        // The indexes disappear with the new cluster.
        Ok(())
    }
}

impl RefreshCollationsStep {
    fn node(&self) -> Result<&Node> {
        required(&self.0.node, "node")
    }

    /// What this operation did about the old primary's versions; `None` if it has not come so far.
    fn settled(&self, cx: &Context) -> Result<Option<CollationsOutput>> {
        let node = self.node()?;
        let record: Option<Record> = if node.is_remote() {
            records::load(&cx.config.state_dir, &cx.operation, &node.name)?
        } else {
            marker::read_file(&cx.confine(&node.data_dir)?.join(RECORD))?
        };
        Ok(record.filter(|record| record.marker == Marker::of(cx)).map(|record| record.done))
    }

    /// Databases in which a collation's version differs from the one recorded here. With `old`, also compares
    /// with the old primary's versions.
    async fn affected(&self, old: bool) -> Result<Vec<Affected>> {
        let node = self.node()?;
        let mut all = Vec::new();
        for database in databases(&sql::connect_any(node).await?).await? {
            let session = sql::connect(node, &database).await?;
            let found = collations::read(&session).await?;
            let passed = |collation: Collation| {
                let old_versions = if old { self.old_versions(&database, &collation) } else { Vec::new() };
                collation.passed(&old_versions).map(|passed| (collation, passed))
            };
            let collations: Vec<_> = found.into_iter().filter_map(passed).collect();
            if !collations.is_empty() {
                all.push(Affected { database, collations });
            }
        }
        Ok(all)
    }

    /// The indexes of [`RefreshCollations::changed_characters`], each with its database.
    async fn character_indexes(&self) -> Result<Vec<(String, String)>> {
        let (node, mut all) = (self.node()?, Vec::new());
        for database in databases(&sql::connect_any(node).await?).await? {
            if self.0.changed_characters.contains(&database) {
                let found = indexes::of_characters(&sql::connect(node, &database).await?).await?;
                all.extend(found.into_iter().map(|index| (database.clone(), index)));
            }
        }
        Ok(all)
    }

    /// The hash indexes that still have the format of PostgreSQL 9.6, each with its database.
    async fn hash_indexes(&self) -> Result<Vec<(String, String)>> {
        let node = self.node()?;
        let mut all = Vec::new();
        if !node.pglogical {
            return Ok(all);
        }
        for database in databases(&sql::connect_any(node).await?).await? {
            let found = indexes::invalid_hash(&sql::connect(node, &database).await?).await?;
            all.extend(found.into_iter().map(|index| (database.clone(), index)));
        }
        Ok(all)
    }

    /// The versions of the same collation on the old primary.
    fn old_versions(&self, database: &str, here: &Collation) -> Vec<&str> {
        let databases = self.0.old.iter().filter(|old| old.database == database);
        let mut all = databases.flat_map(|old| &old.collations);
        let same = all.clone().find(|old| old.schema == here.schema && old.name == here.name);
        let same = same.or_else(|| all.find(|old| old.name.is_empty() && old.provider == here.provider));
        same.iter().flat_map(|old| [old.recorded.as_str(), old.actual.as_str()]).collect()
    }

    async fn rebuild(&self, cx: &Context, stale: &[(String, String)]) -> Result<()> {
        let total = stale.len() as u64;
        let rebuilding = stale.iter().cloned().map(|(database, index)| async move {
            self.reindex(&database, &index).await?;
            Ok::<_, StepError>((database, index))
        });
        let at_once = usize::try_from(self.0.jobs).unwrap_or(1).max(1);
        let mut rebuilt = futures::stream::iter(rebuilding).buffer_unordered(at_once);
        let mut done = 0;
        while let Some((database, index)) = rebuilt.try_next().await? {
            done += 1;
            cx.report.progress(done, total, "indexes", format!("{index} in database \"{database}\""));
        }
        Ok(())
    }

    async fn reindex(&self, database: &str, index: &str) -> Result<()> {
        let node = self.node()?;
        let session = connect_durable(node, database).await?;
        let rebuilt = session.batch_execute(&format!("REINDEX INDEX {index}")).await;
        let context =
            || format!("could not rebuild index {index} in database \"{database}\" on node {}", node.name);
        rebuilt.with_context(context).map_err(|error| {
            error.with_code(Code::ReindexFailed).with_hint(
                "If disk space or memory ran out, free some and retry. Duplicate rows also exist on \
                 the old cluster: cancel the operation, remove them there without using the index \
                 (SET enable_indexscan = off), and start a new operation.",
            )
        })
    }

    /// Only an existing recorded version can be replaced (collationcmds.c, AlterCollation).
    async fn record_collations(&self, affected: &Affected) -> Result<()> {
        let collations = affected.collations.iter().map(|(collation, _)| collation);
        let old = collations.filter(|c| c.oid != DEFAULT && !c.recorded.is_empty() && c.recorded != c.actual);
        let is_remote = self.node()?.is_remote();
        let statements: Vec<String> = old
            .map(|c| format!("ALTER COLLATION {}.{} REFRESH VERSION", ident(&c.schema), ident(&c.name)))
            .map(|statement| if is_remote { optional(&statement) } else { statement })
            .collect();
        let session = connect_durable(self.node()?, &affected.database).await?;
        let recorded = session.batch_execute(&statements.join("; ")).await;
        recorded.with_context(|| {
            format!("could not record collation versions in database \"{}\"", affected.database)
        })
    }

    /// Databases whose own recorded version is not that of this host. Includes databases that accept no
    /// connections, because no database can be created from a template with an old version. Databases record
    /// a version since 15.
    async fn unrecorded_databases(&self) -> Result<Vec<String>> {
        let node = self.node()?;
        if !PgVersion(node.major).has(Feature::DatabaseCollations) {
            return Ok(Vec::new());
        }
        let sql = "SELECT datname::text FROM pg_database WHERE pg_has_role(datdba, 'USAGE') \
                   AND datcollversion <> pg_database_collation_actual_version(oid) ORDER BY 1";
        let rows = sql::connect_any(node).await?.query(sql, &[]).await;
        let rows =
            rows.with_context(|| format!("could not read the collation versions of node {}", node.name))?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }
}

/// A session whose commits are on the disk when the server answers, because the record follows them. They
/// wait for no standby.
async fn connect_durable(node: &Node, database: &str) -> Result<Session> {
    let session = sql::connect(node, database).await?;
    session
        .batch_execute("SET synchronous_commit = local")
        .await
        .with_context(|| "could not set synchronous_commit")?;
    Ok(session)
}
