//! Reads and moves the publisher's slots of one database, with the subscription's own login. The `REPLICATION`
//! attribute is enough for that, and the publisher's agent need not be running.

use std::time::Duration;

use pgleap_common::pg_version::PgVersion;
use pgleap_common::slot::SlotName;
use pgleap_common::statements::{self};
use pgleap_common::stream::Stream;
use pgleap_postgres::sql::{ident, literal};
use pgleap_postgres::upstream::{self, Kind};
use pgleap_proto::Lsn;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::step::{DatabaseSlot, Subscribe};
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Code, Result, StepError, required};
use pgleap_system::wait::Wait;
use serde::Deserialize;

/// How long a slot may stay in use after its walsender was terminated.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// A failover waits for [`Publisher::follow_streams`]. The server completes a longer advance anyway.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(60);

/// An advance that reads no more WAL than this is always made.
const CHEAP_BYTES: u64 = 16 << 20;

/// A usable slot.
#[derive(Debug, Clone, Copy, Deserialize)]
pub(crate) struct Slot {
    pub confirmed: u64,
    pub active: bool,
    /// It was synchronized from a former primary.
    pub synced: bool,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Slots {
    pub main: Option<Slot>,
    pub trailing: Option<Slot>,
    /// The server has failover slots.
    pub failover: bool,
    /// It can copy slots.
    pub copies: bool,
}

/// The publisher of one database.
pub struct Publisher<'a> {
    subscriber: &'a Node,
    login: &'a Conninfo,
    slot: &'a DatabaseSlot,
}

impl<'a> Publisher<'a> {
    /// That of a subscription.
    pub fn of(request: &'a Subscribe, slot: &'a DatabaseSlot) -> Result<Publisher<'a>> {
        let (subscriber, login) =
            (required(&request.node, "node")?, required(&request.publisher, "publisher")?);
        Ok(Publisher { subscriber, login, slot })
    }

    pub(crate) async fn slots(&self) -> Result<Slots> {
        let slot = |name: &str| {
            format!(
                "(SELECT json_build_object('confirmed', confirmed_flush_lsn - '0/0', 'active', active \
                   OR EXISTS (SELECT FROM {} AND active), 'synced', \
                 to_jsonb(s) @> '{{\"synced\": true}}') FROM {})",
                self.streams(),
                usable(name)
            )
        };
        let sql = format!(
            "SELECT json_build_object('main', {}, 'trailing', {}, 'failover', \
               current_setting('server_version_num')::int >= 170000, \
               'copies', current_setting('server_version_num')::int >= 120000)",
            slot(&self.slot.slot),
            slot(&SlotName::Trailing(&self.slot.slot).to_string())
        );
        upstream::check_leads(self.subscriber, self.login, &self.slot.database).await?;
        upstream::query(self.subscriber, self.login, &self.slot.database, &sql).await
    }

    /// Whether the publisher is known to ask for a password. Other failures prove nothing. libpq has no error
    /// codes for them, and programs run in the C locale.
    pub async fn needs_password_file(&self) -> bool {
        let without = Conninfo { passfile: "/nonexistent".to_owned(), ..self.login.clone() };
        !self.login.passfile.is_empty()
            && upstream::query::<u8>(self.subscriber, &without, &self.slot.database, "SELECT 1")
                .await
                .is_err_and(|error| error.evidence.iter().any(|line| line.contains("no password supplied")))
    }

    /// Replaces the slot with a copy of the trailing slot at `origin`.
    pub async fn rewind(&self, origin: Lsn, failover: bool) -> Result<()> {
        let name = &self.slot.slot;
        let copy = SlotName::Database(name).copy(SlotName::Trailing(name));
        let mut commands = vec![drop_slot(name), copy, advance(name, origin)];
        // A copy does not inherit the option.
        commands.extend(failover.then(|| format!("ALTER_REPLICATION_SLOT {} (FAILOVER true)", ident(name))));
        self.read_wal(Kind::Logical(&self.slot.database), &commands).await
    }

    /// Replaces the slot with a new one. This waits for the transactions that are open on the publisher.
    pub async fn create(&self, failover: bool) -> Result<()> {
        let name = &self.slot.slot;
        self.run(&[
            drop_slot(name),
            drop_slot(&SlotName::Trailing(name).to_string()),
            SlotName::Database(name).create(failover),
        ])
        .await
    }

    /// Copies the slot for each stream.
    pub async fn create_streams(&self, count: u32) -> Result<()> {
        let (name, needed) = (&self.slot.slot, i64::from(count) + statements::SPARE_SLOTS);
        self.drop_streams().await?;
        let sql = format!(
            "SELECT json_build_array(current_setting('max_replication_slots')::int - (SELECT count(*) \
               FROM pg_replication_slots), \
             current_setting('max_wal_senders')::int - (SELECT count(*) FROM pg_stat_replication), \
             to_jsonb(s) @> '{{\"failover\": true}}') FROM {}",
            usable(name)
        );
        let (slots, senders, failover): (i64, i64, bool) =
            upstream::query(self.subscriber, self.login, &self.slot.database, &sql).await?;
        if slots.min(senders) < needed {
            let message = format!(
                "the publisher needs {needed} free replication slots and WAL senders, and has {slots} and {senders}"
            );
            return Err(StepError::new(Code::TooFewSlots, message));
        }
        let mut commands = Vec::new();
        for copy in Stream::all(count).map(|stream| SlotName::Stream(name, stream)) {
            commands.push(copy.copy(SlotName::Database(name)));
            // Such a slot sends only what the standbys in synchronized_standby_slots have.
            commands.extend(
                failover
                    .then(|| format!("ALTER_REPLICATION_SLOT {} (FAILOVER true)", ident(&copy.to_string()))),
            );
        }
        self.run(&commands).await
    }

    /// Advances the slot to the slowest stream, unless one of theirs is missing.
    pub async fn follow_streams(&self, count: u32) -> Result<()> {
        let advance = Statement::AdvanceSlot.sql(Evidence::Replicated);
        let sql = format!(
            "SELECT count({advance}(slot_name, lsn)) \
             FROM (SELECT (array_agg(confirmed_flush_lsn ORDER BY confirmed_flush_lsn))[1] AS lsn, \
               (array_agg(restart_lsn ORDER BY restart_lsn))[1] AS restart FROM {} \
             HAVING count(confirmed_flush_lsn) = {count}) AS slowest, {} AND confirmed_flush_lsn < lsn AND {}",
            self.streams(),
            usable(&self.slot.slot),
            is_worthwhile("lsn", "restart")
        );
        let advance = async { self.read_wal(Kind::Sql(&self.slot.database), &[sql]).await };
        tokio::time::timeout(FOLLOW_TIMEOUT, advance).await.unwrap_or(Ok(()))
    }

    /// Drops the slots of streams that have been folded.
    pub async fn drop_streams(&self) -> Result<()> {
        let drop = Statement::DropSlot.sql(Evidence::Scratch);
        let sql = format!(
            "SELECT count(CASE WHEN active THEN pg_terminate_backend(active_pid)::text \
               ELSE nullif({drop}(slot_name)::text, '') END) FROM {}",
            self.streams()
        );
        self.until_none(&sql).await
    }

    fn streams(&self) -> String {
        format!(
            "pg_replication_slots WHERE slot_name ~ {}",
            literal(&format!("^{}_s[0-9]+of[0-9]+$", self.slot.slot))
        )
    }

    /// Its major version.
    pub async fn version(&self) -> Result<PgVersion> {
        let sql = "SELECT current_setting('server_version_num')::int / 10000";
        upstream::query(self.subscriber, self.login, &self.slot.database, sql).await.map(PgVersion)
    }

    /// Advances the trailing slot, unless that would release too little WAL.
    pub async fn advance_trailing(&self, to: Lsn) -> Result<()> {
        let name = &self.slot.slot;
        let restart = format!("(SELECT restart_lsn FROM {})", usable(name));
        let sql = format!(
            "{} AND {}",
            advance(&SlotName::Trailing(name).to_string(), to),
            is_worthwhile(&format!("'{to}'::pg_lsn"), &restart)
        );
        self.read_wal(Kind::Sql(&self.slot.database), &[sql]).await
    }

    /// The walsender of a host that is gone may still hold the slot.
    pub async fn release(&self) -> Result<()> {
        let sql = format!(
            "SELECT count(pg_terminate_backend(active_pid)) FROM pg_replication_slots WHERE slot_name = {}",
            literal(&self.slot.slot)
        );
        self.until_none(&sql).await
    }

    async fn until_none(&self, sql: &str) -> Result<()> {
        let wait = Wait::of(RELEASE_TIMEOUT);
        while upstream::query::<u8>(self.subscriber, self.login, &self.slot.database, sql).await? > 0 {
            if !wait.again().await {
                return Err(self.in_use());
            }
        }
        Ok(())
    }

    pub(crate) fn in_use(&self) -> StepError {
        StepError::new(
            Code::SlotInUse,
            format!("replication slot \"{}\" is in use by another server", self.slot.slot),
        )
        .with_hint("Find it in pg_stat_replication on the publisher, and stop it.")
    }

    async fn read_wal(&self, kind: Kind<'_>, commands: &[String]) -> Result<()> {
        upstream::read_wal(self.subscriber, self.login, kind, commands, |_| ()).await
    }

    async fn run(&self, commands: &[String]) -> Result<()> {
        upstream::replication_commands(self.subscriber, self.login, &self.slot.database, commands).await
    }
}

pub(super) fn usable(name: &str) -> String {
    format!(
        "pg_replication_slots s WHERE slot_name = {} AND NOT temporary AND confirmed_flush_lsn IS NOT NULL \
         AND {} IN ('reserved', 'extended') AND to_jsonb(s) ->> 'invalidation_reason' IS NULL",
        literal(name),
        pgleap_common::wal_status!()
    )
}

/// An advance reads all WAL from the slot's `restart_lsn`, which cannot pass an open transaction. So it has to release
/// at least half of what it reads. `restart` is that position of a slot that is further ahead.
fn is_worthwhile(to: &str, restart: &str) -> String {
    format!("NOT active AND {to} - restart_lsn <= greatest({CHEAP_BYTES}, 2 * ({restart} - restart_lsn))")
}

fn advance(name: &str, to: Lsn) -> String {
    let advance = Statement::AdvanceSlot.sql(Evidence::Replicated);
    format!(
        "SELECT count({advance}(slot_name, '{to}')) FROM {} AND confirmed_flush_lsn < '{to}'",
        usable(name)
    )
}

fn drop_slot(name: &str) -> String {
    let drop = Statement::DropSlot.sql(Evidence::RowsRemain);
    format!("SELECT {drop}(slot_name) FROM pg_replication_slots WHERE slot_name = {}", literal(name))
}
