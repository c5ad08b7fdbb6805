//! Bytes that Unicode has no character for, in everything that a database stores.

use anyhow::{Result, ensure};
use pgleap_tests::harness::{Fleet, FleetOptions};
use pgleap_tests::scenario::LIMIT;

/// Each database is named after its encoding. Its text has a character that Unicode has, and one that it lacks.
const DATABASES: [(&str, &str); 3] =
    [("sql_ascii", r"\303\251\351"), ("win1252", r"\351\201"), ("euc_jp", r"\244\242\365\241")];

const ROWS: &str = "
CREATE TABLE words (word text PRIMARY KEY, more jsonb); CREATE TABLE documents (body jsonb PRIMARY KEY);
INSERT INTO words SELECT '#' || g, to_jsonb('#'::text) FROM generate_series(1, 300) AS g; ANALYZE words;
INSERT INTO documents VALUES (to_jsonb('#'::text));
CREATE UNLOGGED TABLE cache (word text); INSERT INTO cache VALUES ('#')";

const OBJECTS: &str = r#"
CREATE TYPE mood@ AS ENUM ('#');
CREATE TABLE "t@#" (id serial PRIMARY KEY, "c#" mood@ DEFAULT '#' CHECK ("c#" = '#'));
INSERT INTO "t@#" DEFAULT VALUES; COMMENT ON TABLE "t@#" IS '#';
CREATE FUNCTION f@() RETURNS text LANGUAGE sql AS $f$ SELECT '#' $f$; CREATE VIEW v@ AS SELECT '#'::text;
INSERT INTO words VALUES ('@#'); INSERT INTO cache VALUES ('@#')"#;

const CONTENTS: &str = "SELECT count(*) || ' ' || sum(hashtext(word)) FROM (SELECT word FROM words UNION ALL TABLE cache \
    UNION ALL SELECT objoid::regclass || description FROM pg_description \
      WHERE classoid = 'pg_class'::regclass AND objoid >= 16384) AS w";

/// The statements with these bytes in place of `#`, for a client that can send only UTF-8.
fn with_bytes(sql: &str, bytes: &str) -> String {
    format!("DO $do$ BEGIN EXECUTE replace($sql${sql}$sql$, '#', E'{bytes}'); END $do$")
}

async fn run(is_copy: bool) -> Result<()> {
    let mut fleet = Fleet::make(FleetOptions::default()).await?;
    fleet.file.copy.extend(is_copy.then(|| ("wave_time".into(), "'10min'".into())));
    let (old, new) = (fleet.old.primary(), fleet.new_leader());
    for (name, bytes) in DATABASES {
        old.execute(
            "postgres",
            &format!("CREATE DATABASE {name} TEMPLATE template0 ENCODING {name} LOCALE 'C'"),
        )
        .await?;
        old.execute(name, &with_bytes(ROWS, bytes)).await?;
        let objects = format!("{}; COMMENT ON DATABASE {name} IS '#'", OBJECTS.replace('@', "first"));
        old.execute(name, &with_bytes(&objects, bytes)).await?;
    }
    let (name, bytes) = DATABASES[0];
    old.execute(name, &with_bytes("ALTER DATABASE sql_ascii SET shop.name = '#'", bytes)).await?;
    fleet.apply().await?;
    // Every database shows this statement in pg_stat_activity, where it is not UTF-8.
    let client = old.connect("win1252").await?;
    client.batch_execute("BEGIN; SELECT 1 -- é").await?;
    fleet.pgleap_ok(&["start", "ledger", "--accept-warnings"]).await?;
    drop(client);
    fleet.wait_done(LIMIT).await?;
    for (publisher, verb) in [(old, "switchover"), (new, "reverse")] {
        for (name, bytes) in DATABASES {
            publisher.execute(name, &with_bytes(&OBJECTS.replace('@', verb), bytes)).await?;
        }
        publisher.until_confirmed().await?;
        fleet.pgleap_ok(&["diff", "ledger"]).await?;
        fleet.pgleap_ok(&["validate", "ledger"]).await?;
        for (name, _) in DATABASES {
            fleet.pgleap_ok(&["resync", "ledger", "--database", name, "--tables", "*"]).await?;
        }
        let role = format!("CREATE ROLE {verb}; COMMENT ON ROLE {verb} IS '#'");
        publisher.execute(name, &with_bytes(&role, bytes)).await?;
        fleet.pgleap_ok(&[verb, "ledger", "--accept", "direct-clients,types"]).await?;
        for (name, _) in DATABASES {
            let found = [old.until(name, CONTENTS).await?, new.until(name, CONTENTS).await?];
            ensure!(found[0] == found[1], "{name}: {found:?}");
        }
    }
    fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn with_pg_upgrade() -> Result<()> {
    run(false).await
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_copy() -> Result<()> {
    run(true).await
}
