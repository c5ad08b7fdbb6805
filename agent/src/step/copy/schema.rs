//! Creates the roles, tablespaces and databases, and subscribes each database at the position of its dump. No
//! subscription has run yet, so an interrupted attempt starts again.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::pg_version::PgVersion;
use pgleap_common::statements::{self, ddl, identity};
use pgleap_host::pg::marker;
use pgleap_host::upgrade::marker::{Marker, Stage};
use pgleap_host::upgrade::new_dir;
use pgleap_postgres::sql::{self, Session, ident, literal};
use pgleap_postgres::{identities, subscriptions, upstream};
use pgleap_proto::Lsn;
use pgleap_proto::node::Conninfo;
use pgleap_proto::side::Side;
use pgleap_proto::step::{DatabaseSlot, DdlPolicy, LogicalCopy, Output, Subscribe};
use pgleap_proto::traffic::{DatabaseDump, DumpRequest, SchemaReply, SchemaRequest, SourceTablespace};
use pgleap_system::context::Context;
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::durable;
use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext, required};
use pgleap_system::wait::Wait;

use super::archive::{self, Archive};
use super::{Mode, Request};
use crate::replication::copy::meter::Amount;
use crate::replication::copy::schema;
use crate::replication::copy::source::Source;
use crate::replication::copy::target::Target;
use crate::replication::definitions::{self, Definitions};
use crate::replication::globals;
use crate::step::replicate::subscribe::SubscribeStep;
use crate::step::{Probe, Step, verify_by_probe};

/// After this time, the step starts again, and so tries the primary again.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(300);

pub struct CopySchemaStep(pub LogicalCopy);

#[async_trait]
impl Step for CopySchemaStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        Request::of(cx, &self.0)?.probe(&[Stage::Initdb, Stage::Initialised])
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let request = Request::of(cx, &self.0)?;
        request.persist(|| request.copy_schemas()).await.with_code(Code::CopyFailed)
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        verify_by_probe(self, cx).await
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let request = Request::of(cx, &self.0)?;
        definitions::forget(&cx.config.state_dir, &cx.operation)?;
        globals::forget_node(&cx.config.state_dir, &cx.operation, request.node)?;
        cx.jobs.stop_all().await?;
        request.kill().await
    }
}

async fn execute(session: &Session, sql: &str) -> Result<()> {
    session.execute_shared(sql).await.with_context(|| "could not create the databases of the new cluster")
}

impl Request<'_> {
    async fn copy_schemas(&self) -> Result<()> {
        let &Request { cx, node, cluster, .. } = self;
        cx.jobs.stop_all().await?;
        self.restart_in(Mode::Normal).await?;
        let (source, link) =
            (self.connect(self.primary).await?, globals::Link::connect(cluster, Side::New, &cx.tls).await?);
        let configuration = source.reply(source.client().configuration(source.request()).await)?;
        for tablespace in &configuration.tablespaces {
            self.create_tablespace(tablespace).await?;
        }

        let (slots, mut old, mut amounts) = (self.slots(), Definitions::new(), BTreeMap::new());
        let replicated = Vec::from_iter(slots.iter().map(|slot| slot.database.clone()));
        let all = [&replicated[..], &self.params.templates].concat();
        let (directory, mut dumps) = (self.data_dir.join("pgleap.dumps"), Vec::new());
        durable::private_directory(&directory)
            .with_context(|| format!("could not create directory \"{}\"", directory.display()))?;
        let (total, existing) = (all.len() as u64, sql::existing(node, &all).await?);
        for (at, name) in all.iter().enumerate() {
            cx.report.progress(at as u64, total, "databases dumped", name);
            let archive = Archive::new(cx, node, &directory, (at, name));
            let dump = Box::pin(self.dump(name, &archive, at < slots.len())).await?;
            old.extend(
                serde_json::from_slice::<Vec<_>>(&dump.definitions)
                    .with_context(|| "could not decode the schema")?,
            );
            let dump = required(&dump.schema, "schema")?.clone();
            // The objects of an earlier attempt may depend on a role that has to be dropped.
            if existing.contains(name) || self.params.schema_source.is_none() {
                self.create_database(name, &dump).await?;
            }
            dumps.push((name, archive, dump));
        }
        let copied = globals::copy(&link, node).await?;
        if source.node.is_remote() {
            copied.add_logins(cx, node, &cluster.new_login).await?;
        }
        if self.params.schema_source.is_some() {
            self.restart_in(Mode::BinaryUpgrade).await?;
            for (at, (name, archive, dump)) in (0..).zip(&dumps) {
                cx.report.progress(at, total, "databases restored", *name);
                Box::pin(archive.restore(|| self.create_database(name, dump), &[])).await?;
            }
            self.restart_in(Mode::Normal).await?;
            // Now for the owners, privileges and settings of the databases.
            globals::copy(&link, node).await?;
        }
        new_dir::remove_tree(&directory, Evidence::Scratch)?;
        for (at, (name, _, dump)) in dumps.iter().enumerate() {
            cx.report.progress(at as u64, total, "databases subscribed", *name);
            archive::complete(cx, node, name).await?;
            schema::restore(node, name, &dump.statements)
                .await
                .with_context(|| format!("database \"{name}\""))?;
            if let Some(slot) = slots.get(at) {
                amounts.insert(name, self.subscribe(slot, dump, source.node.major).await?);
            } else {
                execute(&sql::connect(node, name).await?, &statements::event_triggers::restore(&cluster.tag))
                    .await?;
            }
        }
        let server = sql::connect_any(node).await?;
        execute(&server, &configuration.statements).await?;
        definitions::keep_copied(cx, node, &replicated, old).await?;
        globals::forget_base(&cx.config.state_dir, &cx.operation, node)?;
        if source.node.is_remote() {
            copied.record(cx, node)?;
        } else {
            globals::record_copied_state(&cx.config.state_dir, &cx.operation, node).await?;
        }
        marker::write_file(&self.amounts_file(), &amounts)?;
        execute(&server, "CHECKPOINT").await?;
        self.advance(Stage::Copying)
    }

    /// The agent of the old primary provides the position, and confirms that no DDL has committed since.
    pub(super) async fn dump(
        &self,
        name: &str,
        archive: &Archive<'_>,
        is_replicated: bool,
    ) -> Result<DatabaseDump> {
        let (source, tag) = (Source::connect(self.primary, name, &self.cx.tls).await?, &self.cluster.tag);
        let request = SchemaRequest {
            source: Some(source.request()),
            tag: tag.clone(),
            major: self.node.major,
            added_members: Vec::new(),
        };
        let encoding =
            required(&self.params.options, "options")?.locale.as_ref().map(|one| one.encoding.as_str());
        let is_supplement = self.params.schema_source.is_some();
        let standby = match (&self.params.schema_source, &self.params.schema_standby) {
            (Some(primary), Some(standby))
                if !archive::is_admitted(self.cx, self.node, primary, &[name]).await =>
            {
                Some(standby)
            }
            _ => None,
        };
        schema::until_quiet(|| async {
            let wanted = DumpRequest { schema: Some(request.clone()), is_replicated, is_supplement };
            let dump = source.reply(source.client().dump_database(wanted).await)?;
            if let Some(standby) = standby {
                self.until_replayed(standby, name, Lsn(required(&dump.schema, "schema")?.lsn)).await?;
            }
            if let Some(server) = standby.or(self.params.schema_source.as_ref()) {
                let dumped = archive.dump(server, encoding, Some(tag)).await;
                if is_replicated && source.reply(source.client().count_ddl(request.clone()).await)?.rows > 0 {
                    return Ok(None);
                }
                dumped?;
            }
            Ok(Some(dump))
        })
        .await
        .with_context(|| format!("could not copy database \"{name}\""))
    }

    /// From this position until the next DDL, the standby has the primary's schema.
    async fn until_replayed(&self, standby: &Conninfo, database: &str, position: Lsn) -> Result<()> {
        let sql = format!("SELECT to_json(pg_is_in_recovery() AND pg_last_wal_replay_lsn() >= '{position}')");
        let hint = "Let the standby catch up, or admit this login in pg_hba.conf of the old primary.";
        let (wait, place) = (Wait::of(REPLAY_TIMEOUT), upstream::place(standby));
        loop {
            let replayed = upstream::query::<bool>(self.node, standby, database, &sql).await;
            if replayed.map_err(|error| error.with_code(Code::CopyInterrupted))? {
                return Ok(());
            }
            let message = format!("{place} has not replayed the WAL up to {position}");
            let error = StepError::new(Code::CopyInterrupted, message).with_hint(hint);
            if wait.is_over() {
                return Err(error);
            }
            self.cx.report.delayed(0, 0, "", error);
            tokio::time::sleep(super::RETRY_DELAY).await;
        }
    }

    async fn create_tablespace(&self, SourceTablespace { name, location }: &SourceTablespace) -> Result<()> {
        let (server, context) =
            (sql::connect_any(self.node).await?, || format!("could not create tablespace \"{name}\""));
        if server
            .execute("SELECT FROM pg_tablespace WHERE spcname = $1", &[name])
            .await
            .with_context(context)?
            > 0
        {
            return Ok(());
        }
        let location =
            self.node.tablespaces.iter().find(|map| map.from == *location).map_or(location, |map| &map.to);
        let path = self.cx.confine(location)?;
        if !path.exists() {
            let mut marker = Marker::own(self.data_dir, &self.cx.operation)?;
            marker.made.push(path.to_owned());
            marker.write(self.data_dir)?;
            durable::private_directory(path).with_context(context)?;
        }
        server
            .batch_execute(&format!("CREATE TABLESPACE {} LOCATION {}", ident(name), literal(location)))
            .await
            .with_context(context)
    }

    /// Replaces a database of `initdb` or of an earlier attempt. The names are swapped in one transaction, because the
    /// agent needs `postgres` and `template1` to connect.
    async fn create_database(&self, name: &String, dump: &SchemaReply) -> Result<()> {
        let server =
            sql::connect(self.node, if name == "postgres" { "template1" } else { "postgres" }).await?;
        let [new, former] = ["new", "former"].map(|suffix| ident(&format!("{}_{suffix}", self.cluster.tag)));
        let drop = async |database: &str| {
            let block = format!(
                "DECLARE name text; BEGIN \
                 FOR name IN SELECT datname FROM pg_database WHERE datistemplate AND strpos(datname, {}) = 1 \
                 LOOP EXECUTE format('ALTER DATABASE %I IS_TEMPLATE false', name); END LOOP; END",
                literal(&self.cluster.tag)
            );
            execute(&server, &format!("DO {}", literal(&block))).await?;
            execute(
                &server,
                &format!("{} {database} WITH (FORCE)", Statement::DropDatabase.sql(Evidence::Unused)),
            )
            .await
        };
        drop(&new).await?;
        drop(&former).await?;
        // template0 has the chosen locale.
        let options = if required(&self.params.options, "options")?.locale.is_some() {
            &dump.options_without_locale
        } else {
            &dump.options
        };
        execute(&server, &format!("CREATE DATABASE {new} TEMPLATE template0 {options}")).await?;
        let mut sql = format!(
            "COMMENT ON DATABASE {new} IS {}; ALTER DATABASE {new} RENAME TO {}",
            literal(&dump.comment),
            ident(name)
        );
        if !sql::existing(self.node, std::slice::from_ref(name)).await?.is_empty() {
            subscriptions::drop_without_slot(&sql::connect(self.node, name).await?, &self.cluster.tag)
                .await?;
            sql = format!(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = {}; \
                 ALTER DATABASE {} RENAME TO {former}; {sql}",
                literal(name),
                ident(name)
            );
        }
        execute(&server, &sql).await?;
        drop(&former).await
    }

    /// Gives a database what a physical clone has after its promotion, and a disabled subscription.
    pub(super) async fn subscribe(
        &self,
        slot: &DatabaseSlot,
        dump: &SchemaReply,
        old_major: u32,
    ) -> Result<Amount> {
        let &Request { cx, node, cluster, params, .. } = self;
        let (tag, target, session) = (
            &cluster.tag,
            Target::new(node, &slot.database, &cluster.tag),
            sql::connect(node, &slot.database).await?,
        );
        // Replays are verified against the publisher's descriptions, so both need the same functions.
        let version = PgVersion(old_major);
        let access = ddl::Access::new(node.is_remote(), cluster.has_remote());
        target.execute(&access.adapt(&identity::create(version, tag).join(";"))).await?;
        identities::let_go(&session, tag, &slot.database, &cx.report).await?;
        let policy = if params.ddl() == DdlPolicy::Refuse { ddl::Policy::Refuse } else { ddl::Policy::Carry };
        let functions = ddl::create_with(
            access,
            version,
            tag,
            [tag, &cluster.reverse_tag],
            &[&cluster.old_login, &cluster.new_login],
            policy,
            true,
        );
        target.execute(&format!("{};\n{functions}", statements::create_marker(tag).join(";"))).await?;
        let subscribe = Subscribe {
            node: params.node.clone(),
            publisher: params.publisher.clone(),
            publication: tag.clone(),
            subscription: tag.clone(),
            target_lsn: dump.lsn,
            ..Subscribe::default()
        };
        subscriptions::forget_nameless_origins(&session).await?;
        let step = SubscribeStep(subscribe);
        step.copy_extension_owners(slot).await?;
        step.subscribe(cx, slot, old_major).await?;
        let prepare = "SELECT {schema}.note_triggers(ARRAY(SELECT t.oid FROM pg_trigger t \
              JOIN pg_class c ON c.oid = tgrelid WHERE relnamespace <> '{schema}'::regnamespace), true), \
            {schema}.mute_triggers(true), {schema}.maintain(false)";
        target.query(prepare, &[]).await?;
        target.start(&dump.outlines).await?;
        target.left().await
    }
}
