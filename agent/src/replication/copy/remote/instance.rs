//! Claims an empty remote node for a copy or its rehearsal, and returns it to the state in which it was found.

use std::time::Duration;

use pgleap_host::fence;
use pgleap_postgres::remote::optional;
use pgleap_postgres::sql::{self, Session, ident};
use pgleap_postgres::{is_providers_database, labels, subscription_owner, subscriptions};
use pgleap_proto::node::Node;
use pgleap_system::context::{Context, REHEARSAL};
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use super::provider;
use crate::replication::copy::schema;
use crate::replication::globals::{Claim, FoundDatabase};

/// The scratch database of a rehearsal, which also stands for its tag.
pub const SCRATCH: &str = "pgleap_rehearsal";
/// The key of the record that names the operation for other agents.
const LABEL: &str = "claimed by";

const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const LOCK: &str = "SET lock_timeout = '10min'; SELECT pg_advisory_lock(hashtext('pgleap claim'))";
const OBJECTS: &str = include_str!("objects.sql");
const FOUND: &str = "SELECT ARRAY(SELECT oid FROM pg_extension), (SELECT min(oid) FROM pg_largeobject_metadata), \
    format('COMMENT ON DATABASE %I IS %L', datname, shobj_description(oid, 'pg_database')) \
    FROM pg_database WHERE datname = current_database()";

/// The databases of users that accept connections.
pub async fn databases(session: &Session) -> Result<Vec<String>> {
    let sql = concat!(
        "SELECT ARRAY(SELECT datname::text FROM pg_database WHERE datallowconn AND datconnlimit <> -2 AND NOT ",
        is_providers_database!(),
        " ORDER BY 1)"
    );
    Ok(session.query_one(sql, &[]).await.with_context(|| "could not list the databases")?.get(0))
}

/// A remote target, locked against other steps and rehearsals.
pub struct Instance<'a> {
    cx: &'a Context,
    node: &'a Node,
    server: Session,
    system: i64,
}

impl<'a> Instance<'a> {
    /// Also removes what an interrupted rehearsal has left.
    pub async fn lock(cx: &'a Context, node: &'a Node) -> Result<Instance<'a>> {
        let (server, context) =
            (sql::connect_any(node).await?, || format!("could not lock node {}", node.name));
        server.batch_execute(LOCK).await.with_context(context)?;
        let row = server.query_one("SELECT system_identifier FROM pg_control_system()", &[]).await;
        let instance = Instance { cx, node, system: row.with_context(context)?.get(0), server };
        Box::pin(instance.release(REHEARSAL, SCRATCH)).await.map(|()| instance)
    }

    fn context(&self) -> String {
        format!("could not change the databases of node {}", self.node.name)
    }

    pub async fn execute(&self, sql: &str) -> Result<()> {
        self.server.batch_execute(sql).await.with_context(|| self.context())
    }

    /// A claim of another server behind the same endpoint does not count.
    pub fn claimed(&self, operation: &str) -> Result<Option<Claim>> {
        Ok(Claim::load(&self.cx.config.state_dir, operation, self.node)?
            .filter(|claim| claim.system == self.system))
    }

    fn refusal(&self, reason: String) -> StepError {
        StepError::new(Code::NewDirectoryUnusable, format!("node {} is not empty: {reason}", self.node.name))
            .with_hint("Use a new instance. It may have roles, extensions and empty databases.")
    }

    /// Returns the operation's claim. A new one needs an empty node.
    pub async fn claim(&self, operation: &str) -> Result<Claim> {
        if let Some(other) =
            labels::get::<String>(&self.server, LABEL).await?.filter(|other| other != operation)
        {
            return Err(self.refusal(format!("operation {other} has claimed it")));
        }
        let claim = match self.claimed(operation)? {
            Some(claim) => claim,
            None => {
                let mut claim = Claim::new(&self.cx.config.state_dir, operation, self.node).await?;
                claim.system = self.system;
                for name in databases(&self.server).await? {
                    claim.found_databases.insert(name.clone(), self.empty_database(&name).await?);
                }
                claim.save().map(|()| claim)?
            }
        };
        if operation != REHEARSAL {
            labels::put(&self.server, LABEL, &operation).await?;
        }
        Ok(claim)
    }

    async fn empty_database(&self, name: &str) -> Result<FoundDatabase> {
        let context =
            || format!("could not list the objects in database \"{name}\" of node {}", self.node.name);
        let session = sql::connect(self.node, name).await?;
        let found = session.query_one(FOUND, &[]).await.with_context(context)?;
        let extensions: Vec<u32> = found.get(0);
        let objects = session.query(OBJECTS, &[&extensions]).await.with_context(context)?;
        let large_object = found.get::<_, Option<u32>>(1).map(|oid| format!("large object {oid}"));
        if let Some(object) = objects.first().map(|row| row.get(0)).or(large_object) {
            return Err(self.refusal(format!("database \"{name}\" contains {object}")));
        }
        let statements = provider::public_schema(&session).await? + &optional(found.get(2));
        Ok(FoundDatabase { extensions, statements, is_used: false })
    }

    /// A database that exists is used as it is, because providers depend on some. Fails if its tables would get another
    /// locale than `options` gives.
    pub async fn check_locale(&self, name: &str, options: &str, statements: &str) -> Result<()> {
        let session = sql::connect(self.node, name).await?;
        let row = session.query_one(schema::LOCALE, &[&self.node.major.cast_signed()]).await;
        let found: String = row.with_context(|| self.context())?.get(0);
        let normal = |options: &str| {
            let locale = options.split(" IS_TEMPLATE ").next().unwrap_or_default();
            locale.replace("LOCALE_PROVIDER libc", "").replace([' ', '-'], "").to_lowercase()
        };
        if normal(options) == normal(&found) || !statements.contains("; Type: TABLE;") {
            return Ok(());
        }
        let message =
            format!("database \"{name}\" exists on node {} with another encoding or locale", self.node.name);
        Err(StepError::new(Code::CopyFailed, message)
            .with_detail(format!("It has {found}."))
            .with_hint(format!("Drop it, or create it again with {options}.")))
    }

    /// Provides an empty database behind the fence.
    pub async fn provide(
        &self,
        claim: &mut Claim,
        (name, tag): (&str, &str),
        options: &str,
        statements: &str,
    ) -> Result<()> {
        if !sql::existing(self.node, &[name.to_owned()]).await?.is_empty() {
            self.check_locale(name, options, statements).await?;
            // Clients could connect between the claim and the fence.
            let found = FoundDatabase { is_used: true, ..self.empty_database(name).await? };
            claim.found_databases.insert(name.to_owned(), found);
            return claim.save();
        }
        let temporary = format!("{tag}_new");
        let new = ident(&temporary);
        self.execute(&format!("CREATE DATABASE {new} TEMPLATE template0 {options} ALLOW_CONNECTIONS false"))
            .await?;
        let row = self
            .server
            .query_one("SELECT oid FROM pg_database WHERE datname::text = $1", &[&temporary])
            .await;
        claim.created_databases.insert(row.with_context(|| self.context())?.get(0));
        claim.save()?;
        let open = format!(
            "ALTER DATABASE {new} ALLOW_CONNECTIONS true; ALTER DATABASE {new} RENAME TO {}",
            ident(name)
        );
        self.execute(&fence::remote::around(&self.server, &open)).await
    }

    /// Replaces the scratch database.
    pub async fn provide_scratch(&self, claim: &Claim, options: &str) -> Result<()> {
        self.drop_databases(claim, SCRATCH, Evidence::Scratch).await?;
        self.execute(&format!(
            "CREATE DATABASE {SCRATCH} TEMPLATE template0 {options} ALLOW_CONNECTIONS false"
        ))
        .await?;
        self.execute(&format!(
            "REVOKE CONNECT ON DATABASE {SCRATCH} FROM PUBLIC; \
             ALTER DATABASE {SCRATCH} ALLOW_CONNECTIONS true"
        ))
        .await
    }

    async fn drop_databases(&self, claim: &Claim, tag: &str, evidence: Evidence) -> Result<()> {
        let sql = "SELECT datname::text, datallowconn AND datconnlimit <> -2, datistemplate FROM pg_database \
            WHERE (oid = ANY ($1) OR strpos(datname, $2) = 1) AND datname::text <> ALL ($3)";
        let (created, found) =
            (Vec::from_iter(&claim.created_databases), Vec::from_iter(claim.found_databases.keys()));
        for row in self.server.query(sql, &[&created, &tag, &found]).await.with_context(|| self.context())? {
            let name: &str = row.get(0);
            if row.get(1) {
                subscriptions::drop_without_slot(&sql::connect(self.node, name).await?, tag).await?;
            }
            if row.get(2) {
                self.execute(&format!("ALTER DATABASE {} IS_TEMPLATE false", ident(name))).await?;
            }
            // FORCE fails if autovacuum is connected, which a plain drop cancels.
            self.disconnect(name, "NOT rolsuper").await?;
            self.execute(&format!("{} {}", Statement::DropDatabase.sql(evidence), ident(name))).await?;
        }
        subscription_owner::reset_login(&self.server).await
    }

    async fn disconnect(&self, database: &str, condition: &str) -> Result<()> {
        let terminate = format!(
            "SELECT ARRAY(SELECT pid FROM pg_stat_activity JOIN pg_roles r ON r.oid = usesysid WHERE CASE \
               WHEN datname::text = $1 AND pid <> pg_backend_pid() AND {condition} THEN pg_terminate_backend(pid) END)"
        );
        let row = self.server.query_one(&terminate, &[&database]).await.with_context(|| self.context())?;
        let (pids, wait): (Vec<i32>, _) = (row.get(0), Wait::of(EXIT_TIMEOUT));
        let running = "SELECT FROM pg_stat_activity WHERE pid = ANY ($1)";
        while self.server.execute(running, &[&pids]).await.with_context(|| self.context())? > 0 {
            if !wait.again().await {
                let message = format!("terminated sessions of database \"{database}\" have not exited");
                return Err(StepError::timeout(Code::CopyFailed, message).context(self.context()));
            }
        }
        Ok(())
    }

    /// Removes everything that the copy has created, but keeps the claim and the fence.
    pub async fn reset(&self, claim: &mut Claim, tag: &str, evidence: Evidence) -> Result<()> {
        claim.is_copied = false;
        claim.save()?;
        self.drop_databases(claim, tag, evidence).await?;
        for (name, found) in claim.found_databases.iter_mut().filter(|(_, found)| found.is_used) {
            if !sql::existing(self.node, std::slice::from_ref(name)).await?.is_empty() {
                self.clear(name, found, tag, evidence).await?;
            }
            found.is_used = false;
        }
        for role in Box::pin(claim.restore_globals(self.node, tag)).await? {
            self.cx
                .report
                .log("pgleap", format!("role \"{role}\" remains, because other objects depend on it"));
        }
        claim.save()
    }

    /// The database was empty behind the fence, so all of its content is the copy's.
    async fn clear(&self, name: &str, found: &FoundDatabase, tag: &str, evidence: Evidence) -> Result<()> {
        let context = || format!("could not empty database \"{name}\" of node {}", self.node.name);
        // Idle sessions have temporary functions of the copy's roles.
        self.disconnect(name, "rolname = session_user AND backend_type = 'client backend'").await?;
        let session = sql::connect(self.node, name).await?;
        subscriptions::drop_without_slot(&session, tag).await?;
        for row in session.query(OBJECTS, &[&found.extensions]).await.with_context(context)? {
            session.batch_execute(row.get(1)).await.with_context(context)?;
        }
        let unlink = Statement::UnlinkLargeObject.sql(evidence);
        let unlink = format!(
            "SELECT {unlink}(oid) FROM (SELECT oid FROM pg_largeobject_metadata LIMIT 500) AS objects"
        );
        while session.execute(&unlink, &[]).await.with_context(context)? > 0 {}
        session.batch_execute(&found.statements).await.with_context(context)
    }

    /// Leaves the node as it was found. Does nothing without a claim.
    pub async fn release(&self, operation: &str, tag: &str) -> Result<()> {
        let Some(mut claim) = self.claimed(operation)? else { return Ok(()) };
        if operation == REHEARSAL {
            self.reset(&mut claim, tag, Evidence::Scratch).await?;
        } else {
            self.reset(&mut claim, tag, Evidence::Command).await?;
            fence::lift(self.node, operation).await?;
            labels::remove(&self.server, "").await?;
        }
        claim.remove()
    }
}
