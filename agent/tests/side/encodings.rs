//! An agent's sessions read and write any text that a database can store.

use pgleap_postgres::large_objects;
use pgleap_postgres::sql::{self, ident, literal};
use pgleap_postgres::wire::Wire;
use pgleap_proto::traffic::Side;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use crate::pair::{Pair, server};
use crate::scenario;

#[test]
fn every_text_comes_back_unchanged() {
    scenario("encodings::every_text_comes_back_unchanged", async || {
        let server = server("old", 15);
        for (name, bytes, start) in [
            ("utf8", r"\303\251\364\217\273\251", "é"),
            ("sql_ascii", r"\303\251\351", "é"),
            ("latin1", r"\351\201", "é"),
            ("win1252", r"\200\201", "€"),
            ("euc_jp", r"\244\242\365\241\217\260\241\216\261", "あ"),
            ("euc_jis_2004", r"\244\367\244\253", "か\u{309A}か"),
            ("euc_tw", r"\216\242\241\241\216\247\376\376", "乂"),
        ] {
            server.sql(
                "postgres",
                &format!(
                    "CREATE DATABASE {name} TEMPLATE template0 ENCODING {name} LC_COLLATE 'C' LC_CTYPE 'C'"
                ),
            );
            let session = sql::connect(&server.node, name).await.unwrap();
            let value = format!("E'{bytes}'::text");
            let row = session
                .query_one(
                    &format!("SELECT {value}, ARRAY[NULL, {value}], to_jsonb({value}), textsend({value})"),
                    &[],
                )
                .await
                .unwrap();
            let (text, array, json, raw): (&str, Vec<Option<&str>>, serde_json::Value, &[u8]) =
                (row.get(0), row.get(1), row.get(2), row.get(3));
            assert!(text.starts_with(start) && array == [None, Some(text)] && json == text, "{name}: {text}");

            let equal = format!(
                "SELECT {value} = ALL (ARRAY[$1, ($2::text[])[2], $3::jsonb #>> '{{}}', {}]) AND textsend($1) = $4 AS {}",
                literal(text),
                ident(text)
            );
            assert!(
                session.query_one(&equal, &[&text, &array, &json, &raw]).await.unwrap().get::<_, bool>(text),
                "{name}"
            );
            let error = session.query_typed("SELECT $1::int", &[(&text, Type::TEXT)]).await.unwrap_err();
            assert!(error.as_db_error().unwrap().message().contains(text), "{name}: {error:?}");
            let equal = format!("SELECT {value} = {}", literal(text));
            assert_eq!(
                Wire::start(&server.node, name, &[], &[&equal]).await.unwrap().row().await.unwrap(),
                ["t"]
            );

            let create = format!("SELECT lo_from_bytea(1, 'x'); COMMENT ON LARGE OBJECT 1 IS E'{bytes}'");
            session.batch_execute(&create).await.unwrap();
            let object = large_objects::describe(&session, &[1]).await.unwrap().remove(0);
            assert!(object.attributes.contains(text), "{name}");
            // The server computes the same digest.
            let digest = "SELECT sha256(convert_to($1, $2) || int4send(0) || sha256('x'))";
            let encoding = if name == "sql_ascii" { name } else { "utf8" };
            match session.query_one(digest, &[&object.attributes, &encoding]).await {
                Ok(row) => assert_eq!(object.digest, row.get::<_, &[u8]>(0), "{name}"),
                Err(error) => assert_eq!(error.code(), Some(&SqlState::UNTRANSLATABLE_CHARACTER)),
            }

            let is_possible = matches!(name, "utf8" | "sql_ascii");
            assert_eq!(session.batch_execute("SELECT '🐘'").await.is_ok(), is_possible);
            assert_eq!(session.execute("SELECT $1::text", &[&"🐘"]).await.is_ok(), is_possible);
        }
    });
}

#[test]
fn one_latin1_byte_does_not_prevent_the_rollback() {
    scenario("encodings::one_latin1_byte_does_not_prevent_the_rollback", async || {
        let (old, new) = (server("old", 15), server("new", 18));
        for server in [&old, &new] {
            server.sql(
                "postgres",
                "CREATE DATABASE legacy TEMPLATE template0 ENCODING SQL_ASCII LC_COLLATE 'C' LC_CTYPE 'C'",
            );
        }
        let pair = Pair::over(old, new, &["legacy"], "CREATE TABLE t (name text PRIMARY KEY)").await;
        pair.switch(Side::Old).await;
        pair.new.sql("legacy", r"INSERT INTO t VALUES (E'caf\351')");
        pair.switch(Side::New).await;
        assert_eq!(pair.old.sql("legacy", r"SELECT name = E'caf\351' FROM t").trim(), "t");
    });
}
