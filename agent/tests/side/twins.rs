//! Rows without a key that are equal, but not the same, end up the same on both clusters.

use pgleap_common::statements::ddl;
use pgleap_proto::traffic::Side;

use crate::ddl::{arrived, check_same, identities, rows, run_locally};
use crate::pair::{Pair, TAG, other};
use crate::resync::{finish, pair, resync};
use crate::scenario;

/// A table's name, its type, and two equal values.
const TWINS: [(&str, &str, &str, &str); 6] = [
    ("amounts", "numeric", "1.0", "1.00"),
    ("terms", "interval", "1 mon", "30 days"),
    ("signs", "float8", "0", "-0"),
    ("documents", "jsonb", "[1.0]", "[1.00]"),
    ("mails", "citext[]", "{a}", "{A}"),
    ("indexed", "numeric", "1.0", "1.00"),
];

fn create(pair: &Pair) {
    pair.old.sql("app", "CREATE EXTENSION citext; GRANT CREATE ON SCHEMA public TO client");
    for (table, kind, ..) in TWINS {
        let columns =
            format!("id int, gone int, \"V v\" {kind}, note text COLLATE \"C\" DEFAULT '', more json");
        let create = format!("CREATE TABLE {table} ({columns}); ALTER TABLE {table} DROP gone");
        pair.old.sql("app", &format!("SET ROLE client; {create}"));
    }
    pair.old.sql(
        "app",
        "CREATE INDEX ON indexed (id); CREATE TABLE exact (id int, price numeric(9, 2), note text)",
    );
}

/// The tables that the subscriber has to compare.
fn due(pair: &Pair, writer: Side) -> String {
    arrived(pair, writer, "the changes");
    let names = format!("SELECT relation::regclass::text FROM {TAG}.tasks() ORDER BY 1");
    pair.server(other(writer)).sql("app", &names).trim().replace('\n', " ")
}

#[test]
fn exchanged_rows_are_repaired_before_a_switchover() {
    scenario("twins::exchanged_rows_are_repaired_before_a_switchover", async || {
        let pair = pair().await;
        identities(&pair);
        create(&pair);
        for writer in [Side::Old, Side::New] {
            let run = |sql: String| pair.server(writer).sql("app", &format!("SET ROLE client; {sql}"));
            for (table, _, first, second) in TWINS {
                run(format!("TRUNCATE {table}; INSERT INTO {table} VALUES (1, '{first}'), (2, '{second}')"));
                run(format!("UPDATE {table} SET note = 'changed'; DELETE FROM {table} WHERE id = 2"));
            }
            assert_eq!(due(&pair, writer), "");
            for (table, _, first, second) in TWINS {
                run(format!("INSERT INTO {table} VALUES (NULL, '{first}'), (NULL, '{second}')"));
                run(format!("DELETE FROM {table} WHERE id IS NULL AND \"V v\"::text = '{second}'"));
            }
            assert_eq!(due(&pair, writer), "amounts documents indexed mails signs terms");
            assert_ne!(rows(&pair, writer), rows(&pair, other(writer)));
            let token = pair.token();
            pair.arm(&token, writer).await.unwrap();
            let fenced = pair.fence(&token, 30_000).await.unwrap();
            let refused = pair.settle_with(&token, &fenced, true).await.unwrap_err();
            assert!(refused.message.contains("are being compared"), "{refused}");
            for side in [writer, other(writer)] {
                pair.abort(&token, side, writer).await.unwrap();
            }
            finish(&pair, other(writer)).await;
            // These clusters resynchronize only on request.
            resync(&pair, other(writer), &TWINS.map(|(table, ..)| table)).await.unwrap();
            assert_eq!(due(&pair, writer), "");
            run("ALTER TABLE amounts DISABLE TRIGGER ALL; ALTER TABLE amounts ENABLE TRIGGER ALL".into());
            check_same(&pair, writer, "the twins");
            finish(&pair, other(writer)).await;
            pair.switch(writer).await;
            // As the monitor, for the columns of type json.
            run_locally(&pair, writer, &ddl::maintain(TAG, false));
        }
        // A long transaction does not search any longer, except by an index.
        let changes = "UPDATE amounts SET note = 'late'; UPDATE indexed SET note = 'late'";
        run_locally(
            &pair,
            Side::New,
            &format!("SET session_replication_role = replica; SELECT pg_sleep(10); {changes}"),
        );
        assert_eq!(due(&pair, Side::Old), "amounts");
        let watched = "SELECT count(DISTINCT tgrelid) FROM pg_trigger WHERE tgname ~ 'twin'";
        assert_eq!(pair.new.sql("app", watched).trim(), TWINS.len().to_string());
        run_locally(&pair, Side::New, &ddl::clean_up(TAG));
        assert_eq!(pair.new.sql("app", watched).trim(), "0");
    });
}
