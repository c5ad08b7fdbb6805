//! Roles, settings and database privileges are replicated from agent to agent, in both directions.

use pgleap_agent::monitor::Monitor;
use pgleap_agent::replication::globals::{Problem, Subscriber};
use pgleap_host::state::readers;
use pgleap_postgres::sql;
use pgleap_proto::agent::{GlobalsRequest, NodeOffer, UserMappingsRequest};
use pgleap_proto::step::KeepTraffic;
use pgleap_proto::step::action::Kind;
use pgleap_proto::traffic::Side;
use pgleap_system::error::Code;
use pgleap_system::peer_client;

use crate::ddl::{commit, transaction};
use crate::pair::{DATABASES, NASTY, OPERATION, Pair, TAG, other};
use crate::postgres::Cluster;
use crate::scenario;
use crate::support::eventually;

const IN_TRANSACTION: &str = "SELECT count(*) = 1 FROM pg_stat_activity WHERE state = 'idle in transaction'";

/// One merge on the subscriber, as the monitor does it. Returns the problems.
pub async fn replicate(pair: &Pair, subscriber: Side) -> Vec<Problem> {
    let home = sql::connect(&pair.server(subscriber).node, "app").await.unwrap();
    let side = pgleap_agent::monitor::side(subscriber.into()).unwrap();
    let subscriber =
        Subscriber::connect(&pair.place.config, &pair.cluster, side, &pair.place.tls).await.unwrap();
    subscriber.replicate(&home).await.unwrap().problems
}

/// Runs statements on a subscriber, as an operator would.
fn locally(server: &Cluster, database: &str, sql: &str) {
    server.sql(database, &format!("SET transaction_read_only = off; SET pgleap.local = on; {sql}"));
}

fn value(server: &Cluster, query: &str) -> String {
    server.sql("app", query).trim().to_owned()
}

#[track_caller]
fn assert_same(pair: &Pair, query: &str) {
    assert_ne!(value(&pair.old, query), "");
    assert_eq!(value(&pair.old, query), value(&pair.new, query));
}

fn password(role: &str) -> String {
    format!("SELECT rolpassword FROM pg_authid WHERE rolname = '{role}'")
}

fn exists(server: &Cluster, role: &str) -> bool {
    value(server, &format!("SELECT to_regrole('{role}') IS NOT NULL")) == "t"
}

#[test]
fn roles_are_replicated_and_deliberate_differences_stay() {
    scenario("globals::roles_are_replicated_and_deliberate_differences_stay", async || {
        let pair = Pair::new(15, 18).await;
        // Each cluster's Patroni has a password of its own.
        pair.old.sql("app", "CREATE ROLE patroni LOGIN PASSWORD 'old'");
        assert_eq!(replicate(&pair, Side::New).await, []);
        assert_eq!(value(&pair.new, "SELECT rolcanlogin FROM pg_roles WHERE rolname = 'patroni'"), "t");
        locally(&pair.new, "app", "ALTER ROLE patroni PASSWORD 'new'");
        let own = &password("patroni");
        let (old, new) = (value(&pair.old, own), value(&pair.new, own));
        pair.old.sql(
            "app",
            "CREATE ROLE app_user LOGIN PASSWORD 'one'; CREATE ROLE team; GRANT team TO app_user; ALTER ROLE app_user SET work_mem = '9MB'; \
             ALTER DATABASE app SET statement_timeout = '5min'; GRANT CREATE ON DATABASE app TO team; ALTER ROLE patroni PASSWORD 'rotated'",
        );
        // The switchover itself replicates what was changed last.
        pair.old.sql("app", "CREATE ROLE leased LOGIN PASSWORD 'for an hour' VALID UNTIL '2030-01-01'");
        pair.switch(Side::Old).await;
        assert_same(
            &pair,
            "SELECT rolpassword, rolvaliduntil FROM pg_authid WHERE rolname IN ('app_user', 'leased') ORDER BY rolname",
        );
        let facts = "SELECT pg_has_role('app_user', 'team', 'MEMBER'), has_database_privilege('team', 'app', 'CREATE'), \
                     (SELECT setconfig FROM pg_db_role_setting WHERE setrole = 'app_user'::regrole), current_setting('statement_timeout')";
        assert_eq!(value(&pair.new, facts), "t|t|{work_mem=9MB}|5min");
        assert_eq!(value(&pair.new, own), new, "it was another one on purpose");
        // In the other direction only what changes from now on counts.
        pair.new.sql("app", "DROP ROLE leased; ALTER ROLE app_user RENAME TO app_owner");
        let rotated = value(&pair.old, own);
        assert_ne!(rotated, old);
        pair.switch(Side::New).await;
        assert_eq!(value(&pair.old, own), rotated);
        let names = "SELECT string_agg(rolname, ' ' ORDER BY rolname) FROM pg_roles WHERE rolname IN ('leased', 'app_user', 'app_owner')";
        assert_eq!(value(&pair.old, names), "app_owner");
    });
}

/// No monitor runs here: the switchover itself replicates the settings.
#[test]
fn changes_until_the_last_moment_count_when_the_other_cluster_opens() {
    scenario("globals::changes_until_the_last_moment_count_when_the_other_cluster_opens", async || {
        let pair = Pair::new(15, 18).await;
        let shown = "SELECT string_agg(setting, ' ' ORDER BY name) FROM pg_settings WHERE name IN ('work_mem', 'log_lock_waits')";
        for (source, work_mem, log) in [(Side::Old, 7168, "on"), (Side::New, 9216, "off")] {
            let (from, to) = (pair.server(source), pair.server(other(source)));
            let alter = |change: &str| from.sql("app", &format!("ALTER SYSTEM {change}"));
            alter(&format!("SET work_mem = {work_mem}"));
            let token = pair.token();
            pair.arm(&token, source).await.unwrap();
            alter(&format!("SET log_lock_waits = {log}"));
            from.sql("app", &format!("ALTER ROLE client PASSWORD '{log}'"));
            let fenced = pair.fence(&token, 60_000).await.unwrap();
            let settled = pair.settle_with(&token, &fenced, true).await.unwrap();
            pair.seal(&token, fenced.lsn).await.unwrap();
            pair.lead(&token, other(source)).await.unwrap();
            assert_eq!(value(to, shown), format!("{log} {work_mem}"));
            assert_same(&pair, &password("client"));
            pair.follow(&token, source, &settled.positions).await.unwrap();
        }
    });
}

#[test]
fn restrictions_survive_a_switchover_and_a_rollback() {
    scenario("globals::restrictions_survive_a_switchover_and_a_rollback", async || {
        let pair = Pair::new(15, 18).await;
        let privileges = [
            "SET ON PARAMETER session_replication_role",
            "ALTER SYSTEM ON PARAMETER \"my.own\"",
            "CREATE ON TABLESPACE pg_default",
        ];
        let state = "SELECT concat(has_parameter_privilege('client', 'session_replication_role', 'SET'), \
            has_parameter_privilege('client', 'my.own', 'ALTER SYSTEM'), \
            has_tablespace_privilege('client', 'pg_default', 'CREATE'), ' ', \
            (SELECT setconfig FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase \
             WHERE datname = 'template1' AND setrole = 0))";
        for (source, verb, read_only, expected) in [
            (Side::Old, "GRANT % TO", "SET % = on", "ttt {default_transaction_read_only=on}"),
            (Side::New, "REVOKE % FROM", "RESET %", "fff"),
        ] {
            let from = pair.server(source);
            for privilege in privileges {
                from.sql("app", &format!("{} client", verb.replace('%', privilege)));
            }
            from.sql(
                "app",
                &format!(
                    "ALTER DATABASE template1 {}",
                    read_only.replace('%', "default_transaction_read_only")
                ),
            );
            pair.switch(source).await;
            assert_eq!(value(pair.server(other(source)), state).trim(), expected);
        }
    });
}

#[test]
fn conflict_with_replayed_ddl_blocks_only_the_last_merge() {
    scenario("globals::conflict_with_replayed_ddl_blocks_only_the_last_merge", async || {
        let pair = Pair::new(15, 18).await;
        let create_on_both = |role: &str| {
            let replay = transaction(&pair.new, NASTY, &format!("SELECT {TAG}.have_role('{role}')"));
            pair.new.until("app", &format!("{IN_TRANSACTION} AND backend_xid IS NOT NULL"));
            pair.old.sql("app", &format!("CREATE ROLE {role} LOGIN PASSWORD 'for an hour'"));
            replay
        };

        // The replay commits as soon as the merge waits for it.
        let mut replay = create_on_both("leased");
        let until_blocking = "DO $$ BEGIN WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted) \
            LOOP PERFORM pg_sleep(0.005); END LOOP; END $$; COMMIT;\n";
        std::io::Write::write_all(replay.stdin.as_mut().unwrap(), until_blocking.as_bytes()).unwrap();
        let problems = replicate(&pair, Side::New).await;
        assert!(matches!(&problems[..], [problem] if !problem.blocks), "{problems:?}");
        replay.kill().unwrap();
        replay.wait().unwrap();
        pair.new.sql("app", "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE query ^@ 'DO $$ BEGIN WHILE'");
        assert_eq!(replicate(&pair, Side::New).await, []);
        assert_same(&pair, &password("leased"));

        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        let replay = create_on_both("locked");
        let fenced = pair.fence(&token, 60_000).await.unwrap();
        let error = pair.settle_with(&token, &fenced, true).await.unwrap_err();
        assert!(error.is(Code::DdlNotReplicated) && error.message.contains("locked"), "{error}");
        commit(replay);
    });
}

#[test]
fn conflict_that_persists_blocks_a_switchover_before_its_pause() {
    scenario("globals::conflict_that_persists_blocks_a_switchover_before_its_pause", async || {
        let pair = Pair::new(15, 18).await;
        let replay = transaction(&pair.new, NASTY, &format!("SELECT {TAG}.have_role('locked')"));
        pair.new.until("app", &format!("{IN_TRANSACTION} AND backend_xid IS NOT NULL"));
        pair.old.sql("app", "CREATE ROLE locked");
        let home = sql::connect(&pair.new.node, "app").await.unwrap();
        let side = pgleap_agent::monitor::side(Side::New.into()).unwrap();
        let subscriber =
            Subscriber::connect(&pair.place.config, &pair.cluster, side, &pair.place.tls).await.unwrap();
        for blocks in [false, false, false, true] {
            let problems = subscriber.replicate(&home).await.unwrap().problems;
            assert!(matches!(&problems[..], [problem] if problem.blocks == blocks), "{problems:?}");
        }
        commit(replay);
        assert_eq!(subscriber.replicate(&home).await.unwrap().problems, []);
    });
}

/// Each database has a subscription of its own, and roles belong to all of them.
#[test]
fn roles_are_replicated_beside_the_ddl_of_all_databases() {
    scenario("globals::roles_are_replicated_beside_the_ddl_of_all_databases", async || {
        let pair = Pair::new(15, 18).await;
        let have_role = |role: &str| format!("SELECT {TAG}.have_role('{role}')");
        pair.old.sql("app", "CREATE ROLE gone LOGIN PASSWORD 'x'; SET password_encryption = md5; CREATE ROLE former LOGIN PASSWORD 'y'");
        pair.old.sql(NASTY, "CREATE TABLE kept (id int PRIMARY KEY); GRANT SELECT ON kept TO gone, former");
        pair.new.until(NASTY, "SELECT to_regclass('kept') IS NOT NULL");
        assert_eq!(replicate(&pair, Side::New).await, []);
        let granted = "SELECT has_table_privilege('gone', 'kept', 'SELECT') AND has_table_privilege('former', 'kept', 'SELECT')";
        assert_eq!(pair.new.sql(NASTY, granted).trim(), "t");

        // Replayed DDL creates a placeholder in the same moment.
        for (role, change) in [
            ("leased", "CREATE ROLE leased LOGIN PASSWORD 'for an hour'"),
            ("renamed", "ALTER ROLE former RENAME TO renamed; ALTER ROLE renamed PASSWORD 'y'"),
        ] {
            let naming = transaction(&pair.new, NASTY, &have_role(role));
            pair.new.until("app", IN_TRANSACTION);
            pair.old.sql("app", change);
            eventually("the change to meet the lock", async || {
                replicate(&pair, Side::New)
                    .await
                    .iter()
                    .any(|problem| problem.reason.contains("lock timeout"))
            })
            .await;
            commit(naming);
            assert_eq!(replicate(&pair, Side::New).await, []);
        }
        let able = "SELECT string_agg(rolname, ' ' ORDER BY rolname) FROM pg_authid WHERE rolcanlogin AND rolpassword IS NOT NULL";
        assert_eq!(value(&pair.new, able), "gone leased renamed");
        assert_eq!(
            pair.new.sql(NASTY, "SELECT has_table_privilege('renamed', 'kept', 'SELECT')").trim(),
            "t"
        );

        // A placeholder for a role that the publisher does not have survives one pull.
        locally(&pair.new, NASTY, &have_role("short_lived"));
        for expected in [true, false] {
            replicate(&pair, Side::New).await;
            assert_eq!(exists(&pair.new, "short_lived"), expected);
        }

        // One database is behind when a role is dropped and another is renamed.
        let holding = transaction(&pair.new, NASTY, &format!("LOCK TABLE {TAG}.ddl IN SHARE MODE"));
        pair.new.until("app", IN_TRANSACTION);
        pair.old.sql(NASTY, "REVOKE ALL ON kept FROM gone; GRANT INSERT ON kept TO leased");
        pair.old.sql("app", "DROP ROLE gone; ALTER ROLE leased RENAME TO owned");
        assert_eq!(replicate(&pair, Side::New).await, []);
        assert_eq!(value(&pair.new, able), "leased renamed");
        commit(holding);
        pair.switch(Side::Old).await;
        assert!(!exists(&pair.new, "gone") && !exists(&pair.new, "leased"));
        assert_eq!(pair.new.sql(NASTY, "SELECT has_table_privilege('owned', 'kept', 'INSERT')").trim(), "t");

        // DDL after a rename arrives first, and gives the placeholder a privilege.
        pair.new.sql(NASTY, "ALTER ROLE owned RENAME TO latest; GRANT DELETE ON t TO latest");
        pair.old.until("app", "SELECT to_regrole('latest') IS NOT NULL");
        eventually("the rename to be reported", async || {
            replicate(&pair, Side::Old)
                .await
                .iter()
                .any(|problem| problem.reason.contains("then drop \"owned\""))
        })
        .await;
        assert_eq!(value(&pair.old, able), "latest renamed");
        let both = "SELECT has_table_privilege('latest', 'kept', 'INSERT') AND has_table_privilege('latest', 't', 'DELETE')";
        assert_eq!(pair.old.sql(NASTY, both).trim(), "t");
        locally(&pair.old, NASTY, "GRANT INSERT ON kept TO latest; REVOKE ALL ON kept FROM owned");
        assert_eq!(replicate(&pair, Side::Old).await, []);
    });
}

#[test]
fn settings_are_quoted_and_the_superuser_is_replicated_too() {
    scenario("globals::settings_are_quoted_and_the_superuser_is_replicated_too", async || {
        let pair = Pair::new(15, 18).await;
        pair.old.sql(
            "app",
            "SET ROLE client; SELECT set_config('search_path', 'a;create/**/role/**/injected', false); \
             ALTER ROLE client SET search_path FROM CURRENT",
        );
        pair.old.sql(
            "app",
            "ALTER ROLE other SET search_path = ''; ALTER ROLE other IN DATABASE app SET search_path = '$user', 'a,\"b', public; \
             ALTER ROLE other SET default_transaction_read_only = on; ALTER ROLE other SET app.quote = E'it''s \\\\'; \
             ALTER ROLE other SET DateStyle = ISO, DMY; ALTER ROLE postgres PASSWORD 'rotated'; ALTER ROLE follower SET force_parallel_mode = off",
        );
        assert_eq!(replicate(&pair, Side::New).await, []);
        assert!(!exists(&pair.new, "injected"));
        let settings = |role: &str| {
            format!(
                "SELECT entry FROM pg_db_role_setting, unnest(setconfig) entry WHERE setrole = '{role}'::regrole ORDER BY 1"
            )
        };
        assert_eq!(value(&pair.new, &settings("client")), "search_path=\"a;create/**/role/**/injected\"");
        assert!(value(&pair.new, &settings("follower")).contains("debug_parallel_query=off"));
        assert_same(&pair, &settings("other"));
        assert_same(&pair, &password("postgres"));
        // The other spelling of the list is not a deliberate difference.
        pair.old.sql("app", "ALTER ROLE client SET search_path = b; ALTER ROLE other RESET search_path");
        assert_eq!(replicate(&pair, Side::New).await, []);
        assert_same(&pair, &settings("client"));
        assert_same(&pair, &settings("other"));
    });
}

#[test]
fn no_secret_reaches_a_dump_a_slot_a_log_or_a_record() {
    scenario("globals::no_secret_reaches_a_dump_a_slot_a_log_or_a_record", async || {
        let mut pair = Pair::new(15, 18).await;
        crate::handover::accept(&mut pair, &["consumers"], 30_000);
        for server in [&pair.old, &pair.new] {
            server.sql("app", "SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')");
            server.sql("app", "SELECT pg_logical_emit_message(true, 'app', 'unread')");
        }
        locally(&pair.new, "app", "ALTER DATABASE postgres SET log_statement = 'all'");
        pair.old.sql(
            "app",
            "CREATE ROLE app_user LOGIN PASSWORD 'one'; ALTER ROLE app_user SET app.token = 'canary'",
        );
        pair.old.sql("app", "ALTER SYSTEM SET log_line_prefix = 'canary '");
        pair.switch(Side::Old).await;
        assert_same(&pair, &password("app_user"));
        assert_eq!(value(&pair.new, "SHOW log_line_prefix"), "canary");
        for server in [&pair.old, &pair.new] {
            let changes =
                server.sql("app", "SELECT data FROM pg_logical_slot_get_changes('cdc', NULL, NULL)");
            assert!(changes.contains("marker"), "{changes}");
            for text in
                DATABASES.map(|database| server.run("pg_dump", &[database])).into_iter().chain([changes])
            {
                assert!(!text.contains("SCRAM-SHA-256$") && !text.contains("canary"));
            }
        }
        let state = &pair.place.config.state_dir;
        let records =
            ["initial", "merged"].map(|kind| state.join(format!("{kind}-globals/{OPERATION}/new.json")));
        for file in records.into_iter().chain([format!("{}/server.log", pair.new.node.data_dir).into()]) {
            assert!(!std::fs::read_to_string(&file).unwrap().contains("SCRAM-SHA-256$"), "{file:?}");
        }
    });
}

#[test]
fn a_role_never_has_more_on_the_subscriber() {
    scenario("globals::a_role_never_has_more_on_the_subscriber", async || {
        let pair = Pair::new(15, 18).await;
        let members = "SELECT member::regrole::text, bool_or(admin_option) FROM pg_auth_members \
                       WHERE roleid = 'payments'::regrole GROUP BY 1 ORDER BY 1";
        let privileges = "SELECT datdba::regrole, grantee::regrole::text, privilege_type, is_grantable \
                          FROM pg_database, aclexplode(datacl) WHERE datname = 'app' ORDER BY 2, 3";
        pair.old.sql(
            "app",
            "CREATE ROLE payments; CREATE ROLE lead; CREATE ROLE helpdesk; CREATE ROLE clerk; CREATE ROLE intern; \
             GRANT payments TO lead WITH ADMIN OPTION; GRANT CREATE ON DATABASE app TO lead WITH GRANT OPTION",
        );
        pair.switch(Side::Old).await;
        pair.new.sql(
            "app",
            "SET ROLE lead; GRANT payments TO clerk, intern; GRANT CREATE ON DATABASE app TO clerk",
        );
        pair.new.sql("app", "CREATE ROLE vault CREATEROLE; SET ROLE vault; CREATE ROLE leased");
        let notices = replicate(&pair, Side::Old).await;
        assert!(notices.len() == 2 && notices.iter().all(|notice| !notice.blocks), "{notices:?}");
        assert_eq!(value(&pair.old, "SELECT pg_has_role('vault', 'leased', 'MEMBER')"), "f");
        pair.new.sql("app", "DROP ROLE leased, vault");
        pair.new.sql("app", "GRANT payments TO helpdesk WITH ADMIN TRUE, INHERIT FALSE, SET FALSE");
        let problems = replicate(&pair, Side::Old).await;
        assert!(
            matches!(&problems[..], [problem] if problem.blocks && problem.object.contains("helpdesk")),
            "{problems:?}"
        );
        assert_eq!(value(&pair.old, members), "clerk|f\nintern|f\nlead|t");

        let token = pair.token();
        pair.arm(&token, Side::New).await.unwrap();
        let fenced = pair.fence(&token, 60_000).await.unwrap();
        let error = pair.settle_with(&token, &fenced, true).await.unwrap_err();
        assert!(
            error.is(pgleap_system::error::Code::DdlNotReplicated)
                && error.message.contains("INHERIT false, SET false"),
            "{error}"
        );
        let settled = pair.settle_with(&token, &fenced, false).await.unwrap();
        pair.seal(&token, fenced.lsn).await.unwrap();
        pair.lead(&token, Side::Old).await.unwrap();
        pair.follow(&token, Side::New, &settled.positions).await.unwrap();

        // On the subscriber the grantor of these is not the superuser.
        pair.old.sql(
            "app",
            "REVOKE payments FROM intern; REVOKE ADMIN OPTION FOR payments FROM lead; REVOKE CREATE ON DATABASE app FROM clerk",
        );
        assert_eq!(replicate(&pair, Side::New).await, []);
        assert_eq!(value(&pair.new, members), "clerk|f\nhelpdesk|t\nlead|f");
        assert_same(&pair, privileges);
        pair.old.sql("app", "ALTER DATABASE app OWNER TO lead; GRANT CONNECT ON DATABASE app TO postgres");
        assert_eq!(replicate(&pair, Side::New).await, []);
        assert_same(&pair, privileges);
    });
}

#[test]
fn the_monitor_replicates_roles_and_the_options_of_user_mappings() {
    scenario("globals::the_monitor_replicates_roles_and_the_options_of_user_mappings", async || {
        let pair = Pair::new(15, 18).await;
        for (server, options) in
            [(&pair.old, "\"user\" 'a', password 'it''s'"), (&pair.new, "\"user\" 'b', stale 'c'")]
        {
            let mapping = format!("CREATE USER MAPPING FOR PUBLIC SERVER far OPTIONS ({options})");
            locally(
                server,
                "app",
                &format!(
                    "CREATE FOREIGN DATA WRAPPER w; CREATE SERVER far FOREIGN DATA WRAPPER w; {mapping}"
                ),
            );
        }
        let row = "(tag, statement, settings, facts, outcome) VALUES ('ALTER USER MAPPING', '', '{}', '{}', 'later')";
        locally(
            &pair.new,
            "app",
            &format!("ALTER TABLE {TAG}.ddl DISABLE TRIGGER USER; INSERT INTO {TAG}.ddl {row}"),
        );
        let (node, cluster) = (Some(pair.new.node.clone()), Some(pair.cluster.clone()));
        let keep =
            KeepTraffic { node, cluster, side: Side::New.into(), leader: true, ..KeepTraffic::default() };
        pair.place.step(Kind::KeepTraffic(keep)).await.unwrap();
        let _monitor = Monitor::new(pair.place.config.clone(), pair.place.tls.clone()).unwrap();
        for round in ["first", "second"] {
            pair.old.sql("app", &format!("CREATE ROLE {round} LOGIN"));
            pair.new.until(
                "app",
                &format!("SELECT count(*) = 1 FROM pg_roles WHERE rolname = '{round}' AND rolcanlogin"),
            );
        }
        pair.new.until(
            "app",
            &format!("SELECT outcome <> 'later' FROM {TAG}.ddl WHERE tag = 'ALTER USER MAPPING'"),
        );
        assert_same(&pair, "SELECT unnest(umoptions) FROM pg_user_mapping ORDER BY 1");
    });
}

#[test]
fn secrets_are_only_for_a_host_to_which_databases_are_offered() {
    scenario("globals::secrets_are_only_for_a_host_to_which_databases_are_offered", async || {
        let pair = Pair::new(15, 18).await;
        let node = Some(pair.old.node.clone());
        let offer =
            NodeOffer { reader: "here".into(), schemas: false, node: node.clone(), databases: Vec::new() };
        readers::offer(&pair.place.served(), OPERATION, &[offer]).unwrap();
        let agent = &pair.cluster.old_leader.as_ref().unwrap().agent;
        let mut peer = peer_client::connect(agent, "here", &pair.place.tls).await.unwrap();
        let request =
            GlobalsRequest { operation: OPERATION.into(), node: node.clone(), ..GlobalsRequest::default() };
        assert_eq!(peer.globals(request).await.unwrap_err().code(), tonic::Code::PermissionDenied);
        let request = UserMappingsRequest { node, database: "app".into() };
        assert_eq!(peer.user_mappings(request).await.unwrap_err().code(), tonic::Code::PermissionDenied);
    });
}
