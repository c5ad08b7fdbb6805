//! Unlogged sequences work after a promotion, which corrupts recent ones in PostgreSQL 15.18.

use std::time::Duration;

use pgleap_agent::replication::continuity;
use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{
    CleanPromoted, DatabaseSlot, Failover, InitNew, StartLeader, StopLeader, Subscribe, Upgrade, output,
};

use crate::exact::{TAG, clone, create_slots, halt, physical_slot, publish, recover, standby};
use crate::on_servers;
use crate::postgres::binaries;
use crate::servers::{Servers, conninfo};
use crate::support::holds_within;

const DATABASE: &str = "postgres";

const BEFORE_CLONE: &str = "CREATE UNLOGGED SEQUENCE public.intact; \
    CREATE TABLE public.altered (k serial); CREATE UNLOGGED TABLE public.truncated (k serial)";
const BEFORE_PROMOTION: &str = r#"CREATE UNLOGGED TABLE public.cache (k serial PRIMARY KEY, i int GENERATED ALWAYS AS IDENTITY (START 7));
    CREATE SCHEMA "it's %s"; CREATE UNLOGGED SEQUENCE "it's %s"."Down" AS smallint INCREMENT -2 START -5;
    ALTER TABLE public.altered SET UNLOGGED; TRUNCATE public.truncated RESTART IDENTITY"#;
const NEXT_VALUES: &str = "SELECT string_agg(nextval(oid)::text, ' ' ORDER BY relname) FROM pg_class \
    WHERE relkind = 'S' AND relpersistence = 'u'";
const START_VALUES: &str = "-5 1 7 1 1 1";

async fn add_standby(servers: &Servers, node: &Node, primary: &Node) {
    let name = &node.name;
    servers.step("slot", physical_slot(primary, name)).await.unwrap();
    servers.step(&format!("clone-{name}"), Kind::CloneNode(clone(node, primary, name, 0))).await.unwrap();
    servers.step("start", standby(node, primary, name, 0)).await.unwrap();
}

async fn promote(servers: &Servers, node: &Node, primary: &Node) {
    let end = servers.ask(primary, DATABASE, "pg_current_wal_flush_lsn()").await;
    let replayed = format!("pg_last_wal_replay_lsn() >= '{end}'");
    let has_replayed = async || servers.ask(node, DATABASE, &replayed).await == "true";
    assert!(holds_within(Duration::from_secs(60), Duration::from_millis(20), has_replayed).await);
    servers.sql(node, DATABASE, "SELECT pg_promote()").await;
}

#[test]
fn sequences_created_just_before_the_slots_survive_the_upgrade() {
    on_servers("unlogged::sequences_created_just_before_the_slots_survive_the_upgrade", async |servers| {
        let (old, seed, databases) = (servers.old_leader("o1"), servers.node("seed"), [DATABASE.to_owned()]);
        let [new, new_standby] = ["n1", "n2"].map(|name| Node {
            bin_dir: binaries(18).display().to_string(),
            major: 18,
            ..servers.node(name)
        });
        servers.sql(&old, DATABASE, BEFORE_CLONE).await;
        add_standby(servers, &seed, &old).await;
        let init = InitNew { seed: Some(seed.clone()), node: Some(new.clone()) };
        servers.step("init", Kind::InitNew(init)).await.unwrap();
        servers.step("publish", publish(&old, &databases)).await.unwrap();
        servers.step("halt", halt(&seed)).await.unwrap();
        servers.sql(&old, DATABASE, BEFORE_PROMOTION).await;
        // pg_upgrade also dumps databases that are not replicated.
        servers.sql(&old, "template1", "CREATE UNLOGGED SEQUENCE public.s").await;
        let created = servers.step("slots", Kind::CreateSlots(create_slots(&old, &databases, 60_000))).await;
        let Some(output::Kind::Slots(created)) = created.unwrap().kind else { panic!("no slots") };

        let (from, to) = (Some(seed.clone()), Some(new.clone()));
        for (name, step) in [
            ("recover", recover(&seed, &old, &seed.name, created.slots[0].lsn)),
            ("clean", Kind::CleanPromoted(CleanPromoted { node: from.clone(), publication: TAG.into() })),
            ("stop", Kind::StopLeader(StopLeader { node: from.clone() })),
            ("upgrade", Kind::Upgrade(Upgrade { seed: from, node: to.clone(), jobs: 2 })),
            ("start_leader", Kind::StartLeader(StartLeader { node: to, ..StartLeader::default() })),
        ] {
            servers.step(name, step).await.unwrap();
        }
        assert_eq!(servers.ask(&new, DATABASE, NEXT_VALUES).await, START_VALUES);
        add_standby(servers, &new_standby, &new).await;
        promote(servers, &new_standby, &new).await;
        assert_eq!(servers.ask(&new_standby, DATABASE, NEXT_VALUES).await, START_VALUES);
    });
}

#[test]
fn only_corrupted_sequences_restart_after_a_failover() {
    on_servers("unlogged::only_corrupted_sequences_restart_after_a_failover", async |servers| {
        let (former, promoted) = (servers.old_leader("o1"), servers.node("o2"));
        let subscribe =
            format!("CREATE SUBSCRIPTION {TAG} CONNECTION '' PUBLICATION {TAG} WITH (connect = false)");
        servers.sql(&former, DATABASE, &format!("{BEFORE_CLONE}; {subscribe}")).await;
        add_standby(servers, &promoted, &former).await;
        servers.sql(&former, DATABASE, BEFORE_PROMOTION).await;
        servers.sql(&former, "template1", "CREATE UNLOGGED SEQUENCE public.s").await;
        let forbid_ddl = "CREATE FUNCTION public.forbid() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN RAISE division_by_zero; END'; \
            CREATE EVENT TRIGGER forbid ON ddl_command_start WHEN TAG IN ('CREATE SEQUENCE') EXECUTE FUNCTION public.forbid()";
        servers.sql(&former, DATABASE, forbid_ddl).await;
        promote(servers, &promoted, &former).await;
        servers.sql(&promoted, DATABASE, "SELECT setval('public.intact', 40)").await;

        let mut request = Subscribe {
            node: Some(promoted.clone()),
            publisher: Some(conninfo(&former)),
            subscription: TAG.into(),
            slots: vec![DatabaseSlot { database: DATABASE.into(), slot: TAG.into(), lsn: 0 }],
            ..Subscribe::default()
        };
        let failover = Failover { promoted: true, ..Failover::default() };
        for values in ["-5 1 7 1 41 1", "-7 2 8 2 42 2"] {
            continuity::after_failover(&servers.context("subscribe"), &request, &failover).await.unwrap();
            assert_eq!(servers.ask(&promoted, DATABASE, NEXT_VALUES).await, values);
        }

        // The same holds for a database that gets its subscription after the failover.
        request.slots[0].database = "template1".into();
        continuity::begin(&servers.context("subscribe"), &request).await.unwrap();
        assert_eq!(servers.ask(&promoted, "template1", NEXT_VALUES).await, "1");
    });
}
