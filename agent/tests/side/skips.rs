//! Transactions that are skipped while no heartbeat is written.

use pgleap_agent::replication::continuity::{self, Publisher, Successor, skips};
use pgleap_common::statements::{advance_origin, set_subscription};
use pgleap_proto::Lsn;
use pgleap_proto::node::Conninfo;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{DatabaseSlot, EnableSubscriptions, Subscribe};
use pgleap_proto::traffic::Side;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Code, Result};

use crate::client::connect_as;
use crate::pair::{OPERATION, Pair, SCHEMA, TAG, other, server_with};
use crate::resync::with_subscription_owner;
use crate::scenario;

const INSERT: &str = "INSERT INTO t (v) VALUES ('row')";

async fn pair() -> Pair {
    let server = |name: &str, major: u32| {
        let server = server_with(name, major, "wal_retrieve_retry_interval = 100ms");
        // Like preallocated segments, and so many that one comes first in the directory.
        for segment in 0..=u8::MAX {
            std::fs::write(
                format!("{}/pg_wal/00000001000000FF{segment:08X}", server.node.data_dir),
                [0; 8192],
            )
            .unwrap();
        }
        server
    };
    with_subscription_owner(Pair::over(server("old", 15), server("new", 18), &["app"], SCHEMA).await)
}

/// One direction of replication, with a trailing slot.
struct Stream<'a> {
    pair: &'a Pair,
    source: Side,
    name: String,
    request: Subscribe,
}

impl<'a> Stream<'a> {
    async fn attach(pair: &'a Pair, source: Side) -> Stream<'a> {
        let name = if source == Side::Old { TAG.to_owned() } else { format!("{TAG}_r") };
        let slots = vec![DatabaseSlot { database: "app".into(), slot: format!("{name}_0"), lsn: 0 }];
        let port = pair.server(source).node.port;
        let request = Subscribe {
            node: Some(pair.server(other(source)).node.clone()),
            publisher: Some(Conninfo {
                host: "127.0.0.1".into(),
                port,
                user: "follower".into(),
                ..Conninfo::default()
            }),
            publication: name.clone(),
            subscription: name.clone(),
            slots,
            ..Subscribe::default()
        };
        continuity::begin(&pair.place.context(), &request).await.unwrap();
        pair.server(source)
            .sql("app", &format!("SELECT pg_copy_logical_replication_slot('{name}_0', '{name}_0_t')"));
        let stream = Stream { pair, source, name, request };
        stream.resume();
        stream.check().await.unwrap();
        stream
    }

    fn on_publisher(&self, sql: &str) -> String {
        self.pair.server(self.source).sql("app", sql).trim().to_owned()
    }

    fn on_subscriber(&self, sql: &str) -> String {
        let sql = format!("SET transaction_read_only = off; SET pgleap.local = on; {sql}");
        self.pair.server(other(self.source)).sql("app", &sql).trim().to_owned()
    }

    fn stop(&self) {
        self.on_subscriber(&set_subscription(&self.name, false));
        self.pair.server(other(self.source)).until("app", "SELECT count(pid) = 0 FROM pg_stat_subscription");
        self.pair
            .server(self.source)
            .until("app", "SELECT NOT bool_or(active) FROM pg_replication_slots WHERE NOT temporary");
    }

    /// Waits until a new row has arrived.
    fn resume(&self) {
        self.on_subscriber(&set_subscription(&self.name, true));
        let id = self.on_publisher(&format!("{INSERT} RETURNING id"));
        self.pair.server(other(self.source)).until("app", &format!("SELECT true FROM t WHERE id = {id}"));
    }

    fn stop_and_skip_a_row(&self) {
        self.stop();
        self.on_publisher(INSERT);
        self.on_publisher(&format!(
            "SELECT pg_replication_slot_advance('{}_0', pg_current_wal_lsn())",
            self.name
        ));
    }

    async fn check(&self) -> Result<()> {
        let node = &self.pair.server(other(self.source)).node;
        skips::check(&self.pair.place.config.state_dir, OPERATION, node).await.map(drop)
    }

    /// Asserts that a gap is recorded, and removes it.
    fn take_gap(&self) {
        let sql = format!(
            "SELECT count(*) FROM {TAG}.ddl WHERE tag = 'GAP'; DELETE FROM {TAG}.ddl WHERE outcome = 'pending'"
        );
        assert_eq!(self.on_subscriber(&sql), "1");
    }
}

#[test]
fn moved_slot_or_origin_prevents_the_switchover() {
    scenario("skips::moved_slot_or_origin_prevents_the_switchover", async || {
        let pair = pair().await;
        let stream = Stream::attach(&pair, Side::Old).await;
        stream.stop();
        stream.on_publisher(INSERT);
        stream.on_subscriber(&advance_origin(TAG, &stream.on_publisher("SELECT pg_current_wal_lsn()")));
        stream.resume();
        let error = pair.arm(&pair.token(), Side::Old).await.unwrap_err();
        assert!(error.is(Code::ReplicationGap), "{error}");
        stream.take_gap();

        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        stream.stop_and_skip_a_row();
        stream.resume();
        let fenced = pair.fence(&token, 60_000).await.unwrap();
        let error = pair.settle(&token, &fenced).await.unwrap_err();
        assert!(error.is(Code::ReplicationGap), "{error}");
        stream.take_gap();
    });
}

#[test]
fn restarts_and_switchovers_are_not_gaps() {
    scenario("skips::restarts_and_switchovers_are_not_gaps", async || {
        let pair = pair().await;
        for source in [Side::Old, Side::New] {
            let stream = Stream::attach(&pair, source).await;
            stream.stop();
            for sql in [INSERT, "ANALYZE t", "CREATE INDEX ON t (v)", "DELETE FROM t", "TRUNCATE identity"] {
                stream.on_publisher(sql);
            }
            stream.resume();
            stream.check().await.unwrap();
            pair.switch(source).await;
        }
        // The first trailing slot still has the transactions that the old cluster applied as the subscriber.
        pair.arm(&pair.token(), Side::Old).await.unwrap();
    });
}

#[test]
fn failed_check_is_a_gap_only_when_its_wal_is_gone() {
    scenario("skips::failed_check_is_a_gap_only_when_its_wal_is_gone", async || {
        let pair = pair().await;
        let stream = Stream::attach(&pair, Side::Old).await;
        // The check needs a free slot.
        let fail = async |times: usize| {
            stream.stop();
            stream.on_publisher(
                "SELECT pg_create_physical_replication_slot('full_' || n) FROM generate_series(3, 20) AS n",
            );
            stream.resume();
            for _ in 0..times {
                let error = stream.check().await.unwrap_err();
                assert!(error.message.contains("slots are in use"), "{error}");
            }
        };
        let drop_slots = |pattern: &str| {
            stream.on_publisher(&format!(
                "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name ~ '{pattern}'"
            ))
        };
        fail(11).await;
        let error = pair.arm(&pair.token(), Side::Old).await.unwrap_err();
        assert!(error.message.contains("could not check for skipped"), "{error}");
        drop_slots("^full");
        stream.check().await.unwrap();
        assert_eq!(stream.on_subscriber(&format!("SELECT count(*) FROM {TAG}.ddl WHERE tag = 'GAP'")), "0");

        fail(1).await;
        drop_slots("^full|_t$");
        assert!(stream.check().await.unwrap_err().is(Code::ReplicationGap));
        stream.take_gap();
    });
}

#[test]
fn trailing_slot_waits_for_an_open_transaction() {
    scenario("skips::trailing_slot_waits_for_an_open_transaction", async || {
        let pair = pair().await;
        let stream = Stream::attach(&pair, Side::Old).await;
        let publisher = Publisher::of(&stream.request, &stream.request.slots[0]).unwrap();
        let open = connect_as(&pair.old.node, "client", "app").await.unwrap();
        open.batch_execute(&format!("BEGIN; {INSERT}")).await.unwrap();
        stream.on_publisher("SELECT pg_logical_emit_message(true, '', repeat('x', 20 << 20))");
        let is_advanced = async || {
            let to = stream.on_publisher("CHECKPOINT; SELECT pg_current_wal_flush_lsn()");
            let reached =
                format!("SELECT confirmed_flush_lsn >= '{to}' FROM pg_replication_slots WHERE slot_name");
            pair.old.until("app", &format!("{reached} = '{TAG}_0'"));
            publisher.advance_trailing(to.parse().unwrap()).await.unwrap();
            stream.on_publisher(&format!("{reached} = '{TAG}_0_t'")) == "t"
        };
        assert!(!is_advanced().await);
        open.batch_execute("COMMIT").await.unwrap();
        assert!(is_advanced().await);
    });
}

#[test]
fn successor_replaces_the_trailing_slot_and_is_dropped_with_it() {
    scenario("skips::successor_replaces_the_trailing_slot_and_is_dropped_with_it", async || {
        let pair = pair().await;
        let stream = Stream::attach(&pair, Side::Old).await;
        let create = async || Successor::create(&stream.request, &stream.request.slots[0]).await.unwrap();
        let copies = "SELECT confirmed_flush_lsn, temporary FROM pg_replication_slots WHERE slot_name ~ '_t'";
        pair.old.until("app", "SELECT count(DISTINCT confirmed_flush_lsn) = 2 FROM pg_replication_slots");
        let successor = create().await.unwrap();
        let position = successor.confirmed;
        stream.stop();
        stream.on_publisher(INSERT);
        stream.on_subscriber(&advance_origin(TAG, &stream.on_publisher("SELECT pg_current_wal_lsn()")));
        stream.resume();
        successor.replace().await.unwrap();
        assert_eq!(stream.on_publisher(copies), format!("{position}|f"));
        // The new slot has the skipped transaction.
        let error = stream.check().await.unwrap_err();
        assert!(error.detail.contains("was not applied"), "{error}");

        let successor = create().await.unwrap();
        let session = pgleap_postgres::sql::connect_any(&pair.old.node).await.unwrap();
        pgleap_postgres::slots::drop(&session, &format!("{TAG}_0_t"), Evidence::Scratch).await.unwrap();
        successor.replace().await.unwrap_err();
        assert!(create().await.is_none());
        assert_eq!(stream.on_publisher(copies), "");
    });
}

#[test]
fn slot_that_moved_before_the_start_is_a_gap() {
    scenario("skips::slot_that_moved_before_the_start_is_a_gap", async || {
        let pair = pair().await;
        let stream = Stream::attach(&pair, Side::Old).await;
        stream.stop_and_skip_a_row();
        stream.on_publisher(INSERT);
        let origin: Lsn =
            stream.on_subscriber("SELECT remote_lsn FROM pg_replication_origin_status").parse().unwrap();
        let enable = EnableSubscriptions {
            node: Some(pair.new.node.clone()),
            subscription: TAG.into(),
            slots: stream.request.slots.clone(),
            target_lsn: origin.0,
        };
        pair.place.step(Kind::EnableSubscriptions(enable)).await.unwrap();
        stream.take_gap();
    });
}

#[test]
fn session_of_a_background_check_does_not_abort_the_switchover() {
    scenario("skips::session_of_a_background_check_does_not_abort_the_switchover", async || {
        let pair = pair().await;
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        let fenced = pair.fence(&token, 60_000).await.unwrap();
        pair.settle(&token, &fenced).await.unwrap();
        let session = connect_as(&pair.old.node, "follower", "app").await.unwrap();
        for other in
            ["SET application_name = job", "SET application_name = pgleap; BEGIN; SELECT txid_current()"]
        {
            session.batch_execute(other).await.unwrap();
            let error = pair.seal(&token, fenced.lsn).await.unwrap_err();
            assert!(error.is(Code::SessionsNotTerminated), "{error}");
        }
        session.batch_execute("COMMIT").await.unwrap();
        pair.seal(&token, fenced.lsn).await.unwrap();
    });
}
