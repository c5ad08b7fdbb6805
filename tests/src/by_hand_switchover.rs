//! A switchover as a well-written script would perform it: only the essential steps, in parallel, over connections
//! that are already open. It has no timeout, no abort and no verification. The benchmark compares pgleap's downtime
//! with it, on the same fleet and with the same clients.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::try_join_all;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};

use crate::harness::Base;
use crate::harness::pooler::{CONSOLE, Pooler, PoolerHost};
use crate::harness::postgres::{APP, REPLICATOR, Server, ident, literal};

/// Name of the publication and the subscription from old to new, and prefix of the slots' names.
const FORWARD: &str = "by_hand_fwd";
/// The same for replication from new to old.
const BACKWARD: &str = "by_hand_bwd";

/// The two primaries, and everything between them and the clients.
#[derive(Debug)]
pub struct ByHand<'a> {
    /// The fleet's directory.
    pub base: &'a Base,
    /// The old primary.
    pub old: &'a Server,
    /// The new primary, upgraded and stopped; see [`crate::by_hand::convert`].
    pub new: &'a Server,
    /// The new primary's standby, relinked but never started.
    pub replica: &'a Server,
    /// Password file of the replication role.
    pub passfile: &'a Path,
    /// Names of the databases.
    pub databases: &'a [String],
    /// The poolers in front of the old primary.
    pub poolers: &'a [PoolerHost],
}

impl ByHand<'_> {
    /// Starts the new cluster, and creates publications, slots and subscriptions in both directions. No client may
    /// have written to the old cluster since its conversion.
    pub async fn prepare(&self) -> Result<()> {
        let conninfo = |server: &Server| {
            let passfile = self.passfile.display();
            format!("host=127.0.0.1 port={} user={REPLICATOR} passfile={passfile}", server.port)
        };
        let settings = "wal_level = logical\nmax_connections = 150\nmax_wal_senders = 20\nmax_replication_slots = 20\n\
                        max_worker_processes = 24\nmax_logical_replication_workers = 12\nshared_buffers = '32MB'\n\
                        max_wal_size = '512MB'\nwal_keep_size = '128MB'\nhot_standby = on\n";
        for server in [self.new, self.replica] {
            let place = format!(
                "port = {}\nunix_socket_directories = '{}'\nlisten_addresses = '127.0.0.1'\nfsync = off\n\
                 primary_conninfo = '{}'\n",
                server.port,
                server.socket_dir.display(),
                conninfo(self.new)
            );
            let file = server.data_dir.join("postgresql.auto.conf");
            self.base.user.write(&file, &format!("{place}{settings}"), 0o600)?;
            let rules = "local all all trust\nhost all all 127.0.0.1/32 trust\n\
                         host replication all 127.0.0.1/32 trust\n";
            self.base.user.write(&server.data_dir.join("pg_hba.conf"), rules, 0o600)?;
        }
        self.base.user.write(&self.replica.data_dir.join("standby.signal"), "", 0o600)?;
        self.new.start(self.base).await?;
        self.replica.start(self.base).await?;

        for database in self.databases {
            let marks = "CREATE SCHEMA by_hand;
                         CREATE TABLE by_hand.marks (id uuid PRIMARY KEY DEFAULT gen_random_uuid());
                         GRANT USAGE ON SCHEMA by_hand TO PUBLIC; GRANT SELECT ON by_hand.marks TO PUBLIC";
            let ways = [(self.old, FORWARD), (self.new, BACKWARD)];
            for (publisher, tag) in ways {
                publisher.execute(database, marks).await?;
                publisher.execute(database, &format!("CREATE PUBLICATION {tag} FOR ALL TABLES")).await?;
                let sql = format!(
                    "SELECT pg_create_logical_replication_slot('{tag}_' || oid, 'pgoutput') \
                     FROM pg_database WHERE datname = current_database()"
                );
                publisher.execute(database, &sql).await?;
            }
            for ((publisher, tag), subscriber) in ways.into_iter().zip([self.new, self.old]) {
                let slot =
                    format!("SELECT '{tag}_' || oid FROM pg_database WHERE datname = current_database()");
                let slot = publisher.value(database, &slot).await?.context("no such database")?;
                // In a connection string, a backslash escapes quotes and backslashes within a quoted value.
                let name = database.replace('\\', "\\\\").replace('\'', "\\'");
                let reach = format!("{} dbname='{name}'", conninfo(publisher));
                let sql = format!(
                    "CREATE SUBSCRIPTION {tag} CONNECTION {} PUBLICATION {tag} WITH (create_slot = false, \
                     copy_data = false, slot_name = {}, enabled = {})",
                    literal(&reach),
                    ident(&slot),
                    tag == FORWARD,
                );
                subscriber.execute(database, &sql).await?;
            }
        }
        Ok(())
    }

    /// Moves writes from the old cluster to the new one (`forward`), or back.
    pub async fn switch(&self, forward: bool) -> Result<()> {
        let (source, target) = if forward { (self.old, self.new) } else { (self.new, self.old) };
        let (follows, back) = if forward { (FORWARD, BACKWARD) } else { (BACKWARD, FORWARD) };
        let poolers: Vec<_> = self.poolers.iter().flat_map(|host| &host.poolers).collect();
        let open = |server: &Server, database: &str| {
            self.session(&server.socket_dir, server.port, "postgres", database)
        };
        let all = |server: &Server| -> Result<Vec<Session>> {
            self.databases.iter().map(|name| open(server, name)).collect()
        };
        let (mut sources, mut targets) = (all(source)?, all(target)?);
        let mut consoles = self.consoles()?;

        // Before the pause, warm up every session and wait for a small lag. PostgreSQL 15 starts at most one apply
        // worker every five seconds.
        let slots = format!(
            "FROM pg_replication_slots WHERE slot_name LIKE '{follows}\\_%' AND database = current_database()"
        );
        let near = format!(
            "SELECT bool_and(active AND pg_current_wal_lsn() - confirmed_flush_lsn < 1000000) {slots}"
        );
        try_join_all(targets.iter_mut().map(|one| one.query("SELECT 1"))).await?;
        try_join_all(consoles.iter_mut().map(|one| one.query("SHOW VERSION"))).await?;
        for one in &mut sources {
            while one.query(&near).await? != "t" {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }

        try_join_all(consoles.iter_mut().map(|one| one.query("PAUSE"))).await?;
        let first = sources.first_mut().context("no database")?;
        self.reject(source, true)?;
        let clients = format!("FROM pg_stat_activity WHERE usename = '{APP}'");
        first.query("SELECT pg_reload_conf()").await?;
        first.query(&format!("SELECT pg_terminate_backend(pid) {clients}")).await?;
        while first.query(&format!("SELECT count(*) {clients}")).await? != "0" {
            poll_delay().await;
        }

        // Wait until a marker row has arrived and the slot is confirmed past the last LSN.
        let settle = sources.iter_mut().zip(&mut targets).map(async |(from, to)| {
            let mark = from.query("INSERT INTO by_hand.marks DEFAULT VALUES RETURNING id").await?;
            let end = from.query("SELECT pg_current_wal_lsn()").await?;
            while to.query(&format!("SELECT count(*) FROM by_hand.marks WHERE id = '{mark}'")).await? != "1" {
                poll_delay().await;
            }
            let confirmed = format!("SELECT bool_and(confirmed_flush_lsn >= '{end}') {slots}");
            while from.query(&confirmed).await? != "t" {
                poll_delay().await;
            }
            let sequences = from.query(SEQUENCES).await?;
            to.query(&sequences).await?;
            to.query(&format!("ALTER SUBSCRIPTION {follows} DISABLE")).await?;
            while from.query(&format!("SELECT count(*) {slots} AND active")).await? != "0" {
                poll_delay().await;
            }
            let advance = format!(
                "SELECT pg_replication_slot_advance(slot_name, pg_current_wal_flush_lsn()) FROM pg_replication_slots \
                 WHERE slot_name LIKE '{back}\\_%' AND database = current_database()"
            );
            to.query(&advance).await
        });
        try_join_all(settle).await?;
        for file in pooler_files(&poolers) {
            let text = std::fs::read_to_string(&file)?;
            let text = text.replace(&format!(" port={} ", source.port), &format!(" port={} ", target.port));
            self.base.user.write(&file, &text, 0o600)?;
        }
        self.reject(target, false)?;
        targets.first_mut().context("no database")?.query("SELECT pg_reload_conf()").await?;
        try_join_all(consoles.iter_mut().map(async |one| {
            one.query("RELOAD").await?;
            one.query("RESUME").await
        }))
        .await?;
        let follow = format!("ALTER SUBSCRIPTION {back} ENABLE");
        try_join_all(sources.iter_mut().map(|one| one.query(&follow))).await.map(drop)
    }

    /// Pauses the poolers and resumes them immediately, with the same primary: the minimum cost of any switchover.
    /// Afterwards they keep no spare server connections, which pgleap also closes before its pause.
    pub async fn pause_alone(consoles: &mut [Session]) -> Result<()> {
        for command in ["SET min_pool_size = 0", "SET server_login_retry = 0", "PAUSE", "RESUME"] {
            try_join_all(consoles.iter_mut().map(|one| one.query(command))).await?;
        }
        Ok(())
    }

    /// Opens the admin console of every pooler.
    pub fn consoles(&self) -> Result<Vec<Session>> {
        let poolers = self.poolers.iter().flat_map(|host| &host.poolers);
        poolers.map(|pooler| self.session(&pooler.socket_dir, pooler.port, CONSOLE, "pgbouncer")).collect()
    }

    /// Adds or removes rules that reject the application's connections.
    fn reject(&self, server: &Server, fenced: bool) -> Result<()> {
        let file = server.data_dir.join("pg_hba.conf");
        let rules = format!("local all {APP} reject\nhost all {APP} all reject\n");
        let rest = std::fs::read_to_string(&file)?.replace(&rules, "");
        let text = if fenced { rules + &rest } else { rest };
        self.base.user.write(&file, &text, 0o600)
    }

    fn session(&self, socket_dir: &Path, port: u16, user: &str, database: &str) -> Result<Session> {
        let mut psql = self.base.command(self.new.bin_dir.join("psql"));
        psql.args(["-X", "-q", "-A", "-t", "-v", "ON_ERROR_STOP=1", "-U", user, "-d", database]);
        psql.env("PGHOST", socket_dir).env("PGPORT", port.to_string());
        psql.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut psql = tokio::process::Command::from(psql).kill_on_drop(true).spawn()?;
        let (input, output) = (psql.stdin.take(), psql.stdout.take());
        let output = BufReader::new(output.context("no output")?).lines();
        Ok(Session { psql, input: input.context("no input")?, output })
    }
}

/// Waits between two polls.
async fn poll_delay() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

/// Prints the statements that set the sequences of the other cluster.
const SEQUENCES: &str = "SELECT format('SELECT format(''SELECT setval(%%L, %%s, %%L);'', %L, last_value, is_called) FROM %s', \
    oid::regclass::text, oid::regclass) FROM pg_class WHERE relkind = 'S' AND relpersistence = 'p' \\gexec";

/// The files that have the poolers' database entries. Some include a file, which is above their own directory.
fn pooler_files(poolers: &[&Pooler]) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = poolers.iter().map(|pooler| pooler.config.clone()).collect();
    let shared = poolers.iter().filter_map(|p| p.socket_dir.parent().map(|d| d.join("databases.ini")));
    files.extend(shared.filter(|file| file.exists()));
    files.sort();
    files.dedup();
    files
}

/// A psql that stays connected.
#[derive(Debug)]
pub struct Session {
    psql: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Session {
    /// Returns what psql prints for a statement.
    async fn query(&mut self, sql: &str) -> Result<String> {
        const END: &str = "end of the answer";
        // psql ends a statement at a semicolon or at its own command.
        let end = if sql.ends_with("gexec") { "" } else { ";" };
        self.input.write_all(format!("{sql}{end}\n\\echo {END}\n").as_bytes()).await?;
        let mut answer = Vec::new();
        while let Some(line) = self.output.next_line().await? {
            if line == END {
                return Ok(answer.join("\n"));
            }
            answer.push(line);
        }
        let mut errors = String::new();
        if let Some(mut stderr) = self.psql.stderr.take() {
            stderr.read_to_string(&mut errors).await?;
        }
        anyhow::bail!("{sql}: {errors}")
    }
}
