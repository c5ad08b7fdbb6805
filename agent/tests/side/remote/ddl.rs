//! The steps that install DDL replication, as a login without superuser.

use pgleap_postgres::sql;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{CreateMarker, DdlPolicy, Publish};

use crate::pair::{Scratch, TAG};
use crate::postgres::Cluster;
use crate::scenario;

/// More tables than the lock table has room for.
const TABLES: &str = "DO $$ BEGIN SET ROLE postgres; FOR n IN 1..3000 LOOP \
    EXECUTE format('CREATE TABLE t%s (); ALTER TABLE t%1$s REPLICA IDENTITY FULL', n); COMMIT; END LOOP; END $$";

const ROLES: &str = "CREATE ROLE stranger; GRANT CREATE ON SCHEMA public TO stranger; \
    SET ROLE postgres; CREATE TABLE keyless (id int)";

const REMAINS: &str = "SELECT nspname FROM pg_namespace WHERE nspname ~ 'pgleap' \
    UNION SELECT evtname FROM pg_event_trigger UNION SELECT pubname FROM pg_publication \
    UNION SELECT relname FROM pg_class WHERE relname = 'keyless' AND relreplident <> 'd'";

#[test]
fn many_tables_are_published_and_nothing_remains() {
    scenario("remote::ddl::many_tables_are_published_and_nothing_remains", async || {
        for major in [11, 18] {
            // Before PostgreSQL 12, WAL senders count as connections.
            let settings = "max_connections = 20\nmax_wal_senders = 4\nmax_locks_per_transaction = 20";
            let server = Cluster::managed("old", major, settings);
            server.sql("postgres", TABLES);
            server.sql("postgres", ROLES);
            let (place, node, databases) =
                (Scratch::new(), Some(server.remote()), vec!["postgres".to_owned()]);
            let publish = Kind::Publish(Publish {
                node: node.clone(),
                publication: TAG.into(),
                databases: databases.clone(),
                ..Publish::default()
            });
            let marker = Kind::CreateMarker(CreateMarker {
                node,
                databases,
                tag: TAG.into(),
                reverse_tag: format!("{TAG}_r"),
                ddl: DdlPolicy::Carry.into(),
                logins: vec!["pgleap".into()],
                ..CreateMarker::default()
            });
            place.step(publish.clone()).await.unwrap();
            place.step(marker.clone()).await.unwrap();
            server.sql(
                "postgres",
                "SET ROLE postgres; CREATE TABLE later (id int); DELETE FROM later; DELETE FROM keyless",
            );
            let listed = "SELECT count(*) FROM pg_publication_rel WHERE prrelid::regclass::text !~ 'pgleap'";
            assert_eq!(server.sql("postgres", listed).trim(), "3002");

            for (role, statement, code) in [
                ("stranger", "CREATE TABLE public.m ()", "PGLEA"),
                ("pgleap", "CREATE VIEW public.v AS SELECT", "PGLEA"),
                ("postgres", &format!("DELETE FROM {TAG}.ddl"), "42501"),
                (
                    "postgres",
                    "SET geqo_seed = 0.70001; SET pgleap.local = on; DROP TABLE public.later",
                    "PGLEA",
                ),
            ] {
                let session = sql::connect(&server.node, "postgres").await.unwrap();
                let sql = format!("RESET pgleap.local; SET SESSION AUTHORIZATION {role}; {statement}");
                let error = session.batch_execute(&sql).await.unwrap_err();
                assert_eq!(error.code().unwrap().code(), code, "{statement}");
            }

            place.undo(marker).await;
            place.undo(publish).await;
            assert_eq!(server.sql("postgres", REMAINS), "");
        }
    });
}
