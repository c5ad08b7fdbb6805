//! A resynchronization alters tables in place, and preserves what `pg_upgrade` does.

use pgleap_host::state::events;
use pgleap_proto::traffic::Side;

use crate::ddl::{arrived, check_same, identities, run_locally};
use crate::gaps::pair_with;
use crate::pair::{OPERATION, other};
use crate::replay::run_strictly;
use crate::resync::{finish, pair, resync, resync_automatically};
use crate::scenario;

/// One view has to be recreated.
const PRESERVED: &str = "SELECT relname, reltype, typarray, relowner,
      ARRAY(SELECT (attname, attislocal, attacl) FROM pg_attribute
        WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum),
      ARRAY(SELECT (conname, conislocal) FROM pg_constraint WHERE conrelid = c.oid AND contype = 'c' ORDER BY 1),
      ARRAY(SELECT inhparent FROM pg_inherits WHERE inhrelid = c.oid ORDER BY inhseqno),
      (SELECT refobjid FROM pg_depend WHERE objid = c.oid AND deptype = 'e')
    FROM pg_class c JOIN pg_type t ON t.oid = reltype
    WHERE relnamespace = 's'::regnamespace AND relkind <> 'S' AND relname <> 'grouped' ORDER BY 1";

#[test]
fn tables_keep_their_types_and_dependents() {
    scenario("reshape::tables_keep_their_types_and_dependents", async || {
        let pair = pair().await;
        identities(&pair);
        resync_automatically(&pair);
        let (schema, damage) = include_str!("reshape.sql").split_once("-- damage\n").unwrap();
        run_strictly(&pair.old, "the tables", schema);
        for writer in [Side::Old, Side::New] {
            arrived(&pair, writer, "the tables");
            let subscriber = other(writer);
            let before = pair.server(subscriber).sql("app", PRESERVED);
            run_locally(&pair, subscriber, &format!("SET pgleap.local = internal; {damage}"));
            resync(&pair, subscriber, &["party", "item", "log", "typed", "member"]).await.unwrap();
            // The table with values of a row type is compared, and then copied.
            finish(&pair, subscriber).await;
            finish(&pair, subscriber).await;
            resync(&pair, subscriber, &["person", "log_1"]).await.unwrap();
            assert_eq!(pair.server(subscriber).sql("app", PRESERVED), before);
            check_same(&pair, writer, "after the resynchronization");
            pair.switch(writer).await;
        }
    });
}

#[test]
fn table_that_cannot_be_altered_is_recreated_and_reported() {
    scenario("reshape::table_that_cannot_be_altered_is_recreated_and_reported", async || {
        let pair = pair_with(
            "CREATE TABLE p (first int, id int PRIMARY KEY) PARTITION BY LIST (id); ALTER EXTENSION plpgsql ADD TABLE p;
             CREATE TABLE p1 PARTITION OF p DEFAULT; INSERT INTO p VALUES (1, 2);
             CREATE TABLE ruled (id int PRIMARY KEY);
             CREATE RULE r AS ON INSERT TO ruled DO INSTEAD INSERT INTO t (v) VALUES ('') RETURNING 1;",
        )
        .await;
        let damage = "SET pgleap.local = internal; ALTER TABLE p DROP first; ALTER TABLE ruled ADD extra int";
        run_locally(&pair, Side::New, damage);
        resync(&pair, Side::New, &["p", "ruled"]).await.unwrap();
        check_same(&pair, Side::Old, "after the resynchronization");
        let events = format!("{:?}", events::collect(&pair.place.config.state_dir, OPERATION, &[]).unwrap());
        for tables in ["public.p, public.p1", "public.ruled"] {
            assert!(events.contains(&format!("new OIDs: {tables}")), "{events}");
        }
    });
}
