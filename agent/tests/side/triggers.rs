//! Triggers that replicated DDL sets to ALWAYS or REPLICA have their side effects once.

use pgleap_agent::step;
use pgleap_common::statements::ddl;
use pgleap_proto::node::Conninfo;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, DatabaseSlot, Failover, Subscribe, SwitchoverPositions};
use pgleap_proto::traffic::Side;

use crate::ddl::{arrived, identities, run_locally};
use crate::pair::{Pair, TAG, other};
use crate::resync::{pair, resync};
use crate::scenario;

const SCHEMA: &str = "
CREATE TABLE audit (name text, id int);
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.audit VALUES (TG_NAME, NEW.id); RETURN NULL; END';
CREATE TABLE m (id int PRIMARY KEY) PARTITION BY RANGE (id);
CREATE TABLE early PARTITION OF m FOR VALUES FROM (0) TO (100);
CREATE TRIGGER always AFTER INSERT ON m FOR EACH ROW EXECUTE FUNCTION note();
CREATE TRIGGER replica AFTER INSERT ON early FOR EACH ROW EXECUTE FUNCTION note();
CREATE TRIGGER reset AFTER INSERT ON early FOR EACH ROW EXECUTE FUNCTION note();
CREATE TRIGGER replaced AFTER INSERT ON early FOR EACH ROW EXECUTE FUNCTION note();
ALTER TABLE m ENABLE ALWAYS TRIGGER always;
ALTER TABLE early ENABLE REPLICA TRIGGER replica, ENABLE ALWAYS TRIGGER reset, ENABLE ALWAYS TRIGGER replaced;
INSERT INTO m VALUES (0);
CREATE TABLE late PARTITION OF m FOR VALUES FROM (100) TO (200);
ALTER TABLE early ENABLE TRIGGER reset;
CREATE OR REPLACE TRIGGER replaced AFTER INSERT ON early FOR EACH ROW EXECUTE FUNCTION note();
ALTER TRIGGER replica ON early RENAME TO renamed;";

const MODES: &str = "SELECT string_agg(concat_ws(' ', tgrelid::regclass, tgname, tgenabled), ', ' ORDER BY tgrelid::regclass::text, tgname) \
    FROM pg_trigger WHERE tgfoid = 'note'::regproc";
const DECLARED: &str =
    "early always A, early renamed R, early replaced O, early reset O, late always A, m always A";

/// Writes to both partitions, and checks that both clusters have the same audit rows.
fn check_once(pair: &Pair, writer: Side, id: u32) {
    pair.server(writer).sql("app", &format!("INSERT INTO m VALUES ({id}), (100 + {id})"));
    arrived(pair, writer, "the rows");
    let audit = "SELECT name, id FROM audit ORDER BY 2, 1";
    assert_eq!(pair.server(other(writer)).sql("app", audit), pair.server(writer).sql("app", audit));
    assert_eq!(pair.server(writer).sql("app", MODES).trim(), DECLARED);
    let failed = format!("SELECT outcome FROM {TAG}.ddl WHERE outcome <> 'done'");
    assert_eq!(pair.server(other(writer)).sql("app", &failed), "");
}

#[test]
fn new_triggers_fire_only_on_the_publisher() {
    scenario("triggers::new_triggers_fire_only_on_the_publisher", async || {
        let pair = pair().await;
        identities(&pair);
        pair.old.sql("app", SCHEMA);
        for (writer, id) in [(Side::Old, 10), (Side::New, 20)] {
            check_once(&pair, writer, id);
            assert_eq!(resync(&pair, other(writer), &["m"]).await.unwrap().differing, []);
            check_once(&pair, writer, id + 1);
            pair.switch(writer).await;
        }
        check_once(&pair, Side::Old, 30);
        run_locally(&pair, Side::New, &ddl::clean_up(TAG));
        assert_eq!(pair.new.sql("app", MODES).trim(), DECLARED);
        assert_eq!(pair.new.sql("app", "TABLE pg_seclabel"), "");
    });
}

#[test]
fn triggers_are_muted_when_a_failover_completes_a_switchover() {
    scenario("triggers::triggers_are_muted_when_a_failover_completes_a_switchover", async || {
        let pair = pair().await;
        identities(&pair);
        pair.old.sql("app", SCHEMA);
        arrived(&pair, Side::Old, "the schema");
        let token = pair.token();
        let (_, start) = pair.decide(&token, Side::Old).await.unwrap();
        pair.lead(&token, Side::New).await.unwrap();
        let (name, port) = (format!("{TAG}_r"), pair.new.node.port);
        let switchover = Some(SwitchoverPositions { start, delivered: Vec::new() });
        let subscribe = Subscribe {
            node: Some(pair.old.node.clone()),
            publisher: Some(Conninfo {
                host: "127.0.0.1".into(),
                port,
                user: "follower".into(),
                ..Conninfo::default()
            }),
            slots: vec![DatabaseSlot { database: "app".into(), slot: format!("{name}_0"), lsn: 0 }],
            publication: name.clone(),
            subscription: name,
            failover: Some(Failover { subscribes: true, switchover, ..Failover::default() }),
            ..Subscribe::default()
        };
        let step = step::of(Action { kind: Some(Kind::Subscribe(subscribe)) }).unwrap();
        step.act(&pair.place.context()).await.unwrap();
        check_once(&pair, Side::New, 10);
    });
}

#[test]
fn trigger_of_the_subscriber_alone_fires_for_replicated_rows() {
    scenario("triggers::trigger_of_the_subscriber_alone_fires_for_replicated_rows", async || {
        let pair = pair().await;
        pair.old.sql("app", SCHEMA);
        arrived(&pair, Side::Old, "the schema");
        let own = "CREATE TRIGGER own AFTER INSERT ON late FOR EACH ROW EXECUTE FUNCTION note(); \
            ALTER TABLE late ENABLE REPLICA TRIGGER own";
        run_locally(&pair, Side::New, own);
        pair.old.sql("app", "ALTER TABLE late RENAME TO later; INSERT INTO m VALUES (100)");
        arrived(&pair, Side::Old, "the row");
        assert_eq!(pair.new.sql("app", "SELECT name FROM audit WHERE id = 100 ORDER BY 1"), "always\nown\n");
    });
}
