//! A logical copy keeps the schema as `pg_upgrade` does, and `check` predicts whether it can.

use anyhow::{Result, ensure};
use pgleap_proto::fleet::OperationStatus;
use pgleap_proto::states::DatabaseState::{Failed, Replicated};
use pgleap_tests::harness::{Fleet, FleetOptions};
use pgleap_tests::scenario::LIMIT;

const COLUMNS: &str = include_str!("copy_schema_columns.sql");
const BYTES: &str = include_str!("copy_schema_bytes.sql");

const OF_COLUMNS: [&str; 3] = [
    "SELECT relname, reloptions, array_agg((attname, attislocal, attinhcount, attnotnull, atthasdef, attgenerated, attcollation) \
       ORDER BY attnum) FROM pg_class c JOIN pg_attribute ON attrelid = c.oid \
     WHERE relname IN ('truck''s', 'tanker') AND NOT attisdropped GROUP BY 1, 2",
    "SELECT conname, conislocal, coninhcount FROM pg_constraint WHERE conname ~ '^(vehicle|truck)' AND contype = 'c'",
    "SELECT (was).plate, (was).color, price FROM sold",
];
const OF_BYTES: [&str; 1] = [
    "SELECT md5(concat(menu, special, greeting(), obj_description(menu.tableoid), shobj_description(oid, 'pg_database'))) \
     FROM menu, special, pg_database WHERE datname = current_database()",
];

async fn fleet(new_version: &str, keys: &[(&str, &str)]) -> Result<Fleet> {
    let mut fleet =
        Fleet::make(FleetOptions { new_version: new_version.into(), ..FleetOptions::default() }).await?;
    fleet.file.copy = keys.iter().map(|(key, value)| ((*key).to_owned(), format!("'{value}'"))).collect();
    fleet.apply().await?;
    Ok(fleet)
}

/// As a template, it is not copied automatically before it is complete.
async fn create(fleet: &Fleet, name: &str, encoding: &str, sql: &str) -> Result<()> {
    let old = fleet.old.primary();
    let create =
        format!("CREATE DATABASE {name} TEMPLATE template0 LOCALE 'C' ENCODING {encoding} IS_TEMPLATE true");
    old.execute("postgres", &create).await?;
    old.execute(name, sql).await?;
    old.execute("postgres", &format!("ALTER DATABASE {name} IS_TEMPLATE false")).await
}

async fn copy(fleet: &Fleet) -> Result<()> {
    fleet.pgleap_ok(&["start", "ledger", "--accept-warnings"]).await?;
    fleet.wait_done(LIMIT).await.map(drop)
}

async fn replicate(fleet: &Fleet, name: &str) -> Result<()> {
    let find = |status: &OperationStatus| {
        status
            .databases
            .iter()
            .find(|one| one.name == name && (one.is(Replicated) || one.is(Failed)))
            .cloned()
    };
    let found = find(&fleet.wait_for("the new database", LIMIT, |status| find(status).is_some()).await?);
    ensure!(found.as_ref().is_some_and(|one| one.is(Replicated)), "{found:?}");
    Ok(())
}

async fn require_same(fleet: &Fleet, database: &str, queries: &[&str]) -> Result<()> {
    for query in queries {
        let sql = format!("SELECT string_agg(t::text, ' ' ORDER BY t::text) FROM ({query}) AS t");
        let old = fleet.old.primary().value(database, &sql).await?;
        let new = fleet.new_leader().value(database, &sql).await?;
        ensure!(old.is_some() && old == new, "{database}: {query}: {old:?} became {new:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn keeps_extensions_privileges_and_oids() -> Result<()> {
    let mut fleet = fleet("18", &[("range_size", "1MB")]).await?;
    create(&fleet, "shop", "UTF8", include_str!("copy_schema.sql")).await?;
    // This view prevents the update of the extension.
    let monitoring =
        "CREATE EXTENSION pg_stat_statements; CREATE VIEW slow AS SELECT query FROM pg_stat_statements";
    fleet.old.primary().execute("postgres", monitoring).await?;
    fleet.old.primary().execute("template1", "CREATE TABLE heartbeat (id serial PRIMARY KEY)").await?;
    // Any role could then overload what the index's function calls.
    fleet.old.primary().execute("shop", "GRANT CREATE ON SCHEMA public TO PUBLIC").await?;
    let text = fleet.check(&["--quick"]).await?.1.text();
    ensure!(text.contains("SET search_path for table public.depot"), "{text}");
    fleet.old.primary().execute("shop", "REVOKE CREATE ON SCHEMA public FROM PUBLIC").await?;
    copy(&fleet).await?;
    let queries = [
        "SELECT typname, oid FROM pg_type WHERE typnamespace = 'public'::regnamespace AND typname !~ 'pg_stat'",
        "SELECT tableoid, fuel FROM pump",
        "SELECT extowner::regrole FROM pg_extension WHERE extname = 'ltree'",
        "SELECT extversion, extconfig, part_config FROM pg_extension, part_config WHERE extname = 'pg_partman'",
        "SELECT id, deptype, relowner FROM adopted a, pg_depend, pg_class c WHERE objid = a.tableoid AND c.oid = objid \
         AND classid = c.tableoid",
        "SELECT has_function_privilege('watcher', 'pg_stat_statements_reset'::regproc, 'EXECUTE'), \
         has_table_privilege('watcher', 'pg_stat_statements', 'SELECT')",
        "SELECT usename, umoptions FROM pg_user_mappings",
        "SELECT id FROM depot WHERE earth_box(ll_to_earth(48, 2), 9) @> ll_to_earth(north, east)",
    ];
    require_same(&fleet, "shop", &queries).await?;
    let template = [
        "SELECT indexdef, (SELECT count(*) FROM pg_publication) FROM pg_indexes WHERE schemaname = 'public'",
    ];
    require_same(&fleet, "template1", &template).await?;
    let stale = "SELECT relname FROM pg_class WHERE age(relfrozenxid) < 0 \
        UNION SELECT collname FROM pg_collation WHERE collversion = '1' AND oid >= 16384 \
        UNION SELECT nspname FROM pg_namespace WHERE nspname = 'pgleap_restore'";
    let stale = fleet.new_leader().value("shop", stale).await?;
    ensure!(stale.is_none(), "{stale:?}");
    fleet.pgleap_ok(&["diff", "ledger"]).await?;

    fleet.old.primary().execute("shop", "CREATE EXTENSION btree_gist; CREATE TYPE zone AS ENUM ()").await?;
    fleet.new_leader().until("shop", "SELECT to_regtype('zone')").await?;
    let ran = fleet.pgleap(&["switchover", "ledger", "--accept", "direct-clients,types"]).await?;
    ensure!(
        ran.code == 0 && ran.text().contains("change for public.zone, public.gbtreekey"),
        "{}",
        ran.text()
    );
    fleet
        .new_leader()
        .execute("shop", "INSERT INTO depot VALUES (0, 1, 1); UPDATE part_config SET premake = 2")
        .await?;
    fleet
        .old
        .primary()
        .until("shop", "SELECT 1 FROM depot, part_config WHERE id = 0 AND premake = 2")
        .await?;
    fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn keeps_the_extensions_of_a_new_database() -> Result<()> {
    let mut fleet = fleet("18", &[("wave_time", "1m")]).await?;
    copy(&fleet).await?;
    create(&fleet, "later", "UTF8", include_str!("copy_schema_members.sql")).await?;
    replicate(&fleet, "later").await?;
    let queries = [
        "SELECT extname, extversion, extowner::regrole FROM pg_extension",
        "SELECT extname, replace(identity, 'pg_catalog.', '') \
         FROM pg_extension e, pg_depend, pg_identify_object(classid, objid, 0) \
         WHERE refobjid = e.oid AND deptype = 'e' AND (type <> 'type' OR name = 'urgency')",
        "SELECT *, obj_description(queue.tableoid) FROM queue JOIN waiting USING (id)",
        "SELECT indexdef FROM pg_indexes WHERE schemaname = 'public'",
        "SELECT privilege_type, proacl FROM pg_proc, pg_class, aclexplode(relacl) \
         WHERE proname = 'motto' AND relname = 'queue' AND grantee = 'pg_monitor'::regrole",
    ];
    require_same(&fleet, "later", &queries).await?;
    fleet.old.primary().execute("later", "INSERT INTO idle DEFAULT VALUES").await?;
    fleet.new_leader().until("later", "SELECT id FROM idle").await?;
    let ran = fleet.pgleap(&["diff", "ledger"]).await?;
    let text = ran.text();
    ensure!(ran.code == 0 && text.contains("public.amount") && text.contains("OID"), "{text}");
    fleet.passed();
    Ok(())
}

/// Release 0.3 needs the login only there.
#[tokio::test(flavor = "multi_thread")]
async fn waits_for_the_standby_if_only_that_admits_the_rehearsal_login() -> Result<()> {
    let mut fleet = fleet("18", &[("wave_time", "1m")]).await?;
    let (old, standby) = (fleet.old.primary(), &fleet.old.nodes[1]);
    old.execute("postgres", "CREATE ROLE reader LOGIN IN ROLE pg_read_all_data").await?;
    let rules = standby.data_dir.join("pg_hba.conf");
    let rule = format!("host all reader {} trust\n", fleet.base.network.range());
    std::fs::write(&rules, rule + &std::fs::read_to_string(&rules)?)?;
    standby.execute("postgres", "SELECT pg_reload_conf()").await?;
    standby.until("postgres", "SELECT to_regrole('reader')").await?;
    let file = fleet.write_file()?;
    std::fs::write(&file, fleet.file.text() + "\n[cluster.old.rehearsal]\nuser = 'reader'\n")?;
    fleet.pgleap_ok(&["fleet", "apply", &file.display().to_string()]).await?;
    let text = fleet.check(&[]).await?.1.text();
    ensure!(!text.contains("could not query the old server"), "{text}");

    standby.execute("postgres", "SELECT pg_wal_replay_pause()").await?;
    standby.until("postgres", "SELECT 1 WHERE pg_get_wal_replay_pause_state() = 'paused'").await?;
    old.execute("postgres", COLUMNS).await?;
    fleet.pgleap_ok(&["start", "ledger", "--accept-warnings"]).await?;
    let is_waiting = |status: &OperationStatus| format!("{status:?}").contains("has not replayed the WAL");
    fleet.wait_for("the copy to wait for the standby", LIMIT, is_waiting).await?;
    standby.execute("postgres", "SELECT pg_wal_replay_resume()").await?;
    fleet.wait_done(LIMIT).await?;
    require_same(&fleet, "postgres", &[&OF_COLUMNS[..], &["SELECT 'sold'::regtype::oid"]].concat()).await?;
    fleet.passed();
    Ok(())
}

/// Before 17, a new value of an enum cannot be used in the transaction that created the type.
#[tokio::test(flavor = "multi_thread")]
async fn keeps_the_order_of_columns_also_in_a_new_database() -> Result<()> {
    let mut fleet = fleet("15", &[("wave_time", "1m")]).await?;
    let sql = format!("{COLUMNS} CREATE TYPE size AS ENUM ('s'); ALTER TABLE sold ADD size size DEFAULT 's'");
    create(&fleet, "shop", "UTF8", &sql).await?;
    copy(&fleet).await?;
    require_same(&fleet, "shop", &OF_COLUMNS).await?;
    create(&fleet, "later", "UTF8", COLUMNS).await?;
    replicate(&fleet, "later").await?;
    require_same(&fleet, "later", &OF_COLUMNS).await?;
    fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn keeps_any_byte_also_in_a_new_database() -> Result<()> {
    let mut fleet = fleet("18", &[("wave_time", "1m")]).await?;
    create(&fleet, "shop", "SQL_ASCII", BYTES).await?;
    copy(&fleet).await?;
    require_same(&fleet, "shop", &OF_BYTES).await?;
    create(&fleet, "later", "SQL_ASCII", &[BYTES, COLUMNS].concat()).await?;
    replicate(&fleet, "later").await?;
    require_same(&fleet, "later", &[&OF_BYTES[..], &OF_COLUMNS].concat()).await?;
    fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_names_what_the_new_encoding_rejects() -> Result<()> {
    let mut fleet = fleet("18", &[("encoding", "UTF8"), ("locale", "C")]).await?;
    let old = fleet.old.primary();
    create(&fleet, "shop", "SQL_ASCII", BYTES).await?;
    let text = fleet.check(&["--quick"]).await?.1.text();
    for object in ["type public.drink", "function public.greeting()", "column dish of table public.menu"] {
        ensure!(text.contains(&format!("{object}: invalid byte")), "{object}: {text}");
    }
    old.execute("shop", "DROP TYPE drink CASCADE; DROP FUNCTION greeting; ALTER TABLE menu DROP dish")
        .await?;
    let text = fleet.check(&["--quick"]).await?.1.text();
    for object in ["view public.special", "comment on table public.menu", "comment on database shop"] {
        ensure!(text.contains(&format!("{object}: invalid byte")), "{object}: {text}");
    }
    old.execute("postgres", "DROP DATABASE shop WITH (FORCE)").await?;

    // Only a restore in the new encoding finds that the bounds have swapped their order.
    let sql = "CREATE TABLE words (word varchar(1500) PRIMARY KEY) PARTITION BY RANGE (word); \
        CREATE TABLE rest PARTITION OF words DEFAULT; CREATE TABLE odd PARTITION OF words FOR VALUES FROM ('€') TO ('é')";
    create(&fleet, "shop", "LATIN9", sql).await?;
    let text = fleet.check(&[]).await?.1.text();
    ensure!(text.contains("empty range bound specified for partition"), "{text}");
    old.execute("shop", "DROP TABLE odd").await?;
    copy(&fleet).await?;
    let toast = "SELECT reltoastrelid <> 0 FROM pg_class WHERE relname = 'rest'";
    ensure!([old.until("shop", toast).await?, fleet.new_leader().until("shop", toast).await?] == ["f", "t"]);
    fleet.passed();
    Ok(())
}
