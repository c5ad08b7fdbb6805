//! What `pgleap diff` finds on two real primaries: changes of the application, maintenance, and maintenance
//! that prevents a rollback.

use pgleap_agent::replication::definitions;
use pgleap_agent::replication::definitions::copies::Copies;
use pgleap_core::definitions::{Earlier, Objects, States};
use pgleap_core::plan::Side as Writer;
use pgleap_host::state::readers;
use pgleap_proto::agent::definitions_request::State;
use pgleap_proto::agent::{DefinitionsRequest, NodeOffer, ObjectName};
use pgleap_system::peer_client;

use crate::pair::{OPERATION, Pair};
use crate::postgres::Cluster;
use crate::scenario;

/// Lets a session write on the subscriber, and keeps its DDL from being replicated.
const HERE: &str = "SET transaction_read_only = off; SET pgleap.local = 'on';";

/// What both databases have before any change.
const BEFORE: &str = "
CREATE TYPE mood AS ENUM ('sad', 'ok');
CREATE TABLE fee (id int PRIMARY KEY, amount numeric(10,2));
CREATE TABLE price (id int PRIMARY KEY, amount numeric(10,2) NOT NULL, json text, mood mood);
CREATE VIEW cheap AS SELECT id, json FROM price WHERE amount < 10;
CREATE FUNCTION twice(int) RETURNS int LANGUAGE sql AS 'SELECT $1 * 2';";

/// What both clusters get afterwards, as if the statements were replicated. Majors print some of it
/// differently.
const ON_BOTH: &str = "
CREATE VIEW dear AS SELECT id, json FROM price WHERE amount > 100;
CREATE INDEX ON price (lower(json)) WHERE amount > 1;
ALTER TABLE price ADD COLUMN label text DEFAULT 'none';
GRANT ALL ON price TO client;";

/// What the application did on the publisher, before it is replicated.
const OF_APPLICATION: &str = "
ALTER TABLE fee ALTER amount TYPE numeric(14,4);
ALTER TABLE price ADD COLUMN note text NOT NULL DEFAULT 'x';
CREATE TABLE later (id int PRIMARY KEY);
CREATE OR REPLACE FUNCTION twice(int) RETURNS int LANGUAGE sql AS 'SELECT $1 + $1';
CREATE ROLE fresh LOGIN PASSWORD 's3cret';
ALTER ROLE client SET work_mem = '5MB';";

/// What the operator did on the subscriber.
const OF_OPERATOR: &str = "
DROP VIEW cheap, dear;
ALTER TABLE price ALTER id TYPE bigint;
CREATE VIEW cheap AS SELECT id, json FROM price WHERE amount < 10;
CREATE VIEW dear AS SELECT id, json FROM price WHERE amount > 100;
CREATE INDEX price_mood ON price (mood);
ALTER TYPE mood ADD VALUE 'good';
CREATE TABLE scratch (id int);";

/// The objects of one time, as a coordinator reads them.
async fn read(pair: &Pair, server: &Cluster, state: State, objects: &[ObjectName]) -> Objects {
    let request = DefinitionsRequest {
        node: Some(server.node.clone()),
        operation: OPERATION.into(),
        databases: vec!["app".into()],
        state: state.into(),
        objects: objects.to_vec(),
        salt: "salt".into(),
        with_details: true,
        logins: Vec::new(),
    };
    let recent = std::sync::Arc::default();
    let replies = definitions::answer(&pair.place.config.state_dir, &recent, request).await.unwrap();
    assert!(replies.iter().all(|reply| !reply.missing), "{state:?} is not kept");
    let all = replies.into_iter().flat_map(|reply| reply.definitions);
    all.map(|mut definition| (definition.object.take().unwrap(), definition)).collect()
}

pub async fn states(pair: &Pair, objects: &[ObjectName]) -> States {
    let earlier = Earlier {
        old: read(pair, &pair.new, State::OldAtConversion, objects).await,
        new: read(pair, &pair.new, State::NewAtConversion, objects).await,
        takeover: None,
    };
    let (old, new) = (&pair.old, &pair.new);
    States {
        old: read(pair, old, State::Now, objects).await,
        new: read(pair, new, State::Now, objects).await,
        earlier: Some(earlier),
        old_major: old.node.major,
    }
}

/// Every difference as a line: its class, object, and what differs.
pub async fn with_notices(pair: &Pair) -> Vec<String> {
    let objects = states(pair, &[]).await.differing();
    if objects.is_empty() {
        return Vec::new();
    }
    let differences = states(pair, &objects).await.compare(Writer::Old);
    differences.iter().map(|one| format!("{} {}", one.class.name(), one.describe())).collect()
}

/// The servers of a pair are created separately, so their types have different OIDs.
pub async fn found(pair: &Pair) -> Vec<String> {
    with_notices(pair).await.into_iter().filter(|line| !line.starts_with("notice ")).collect()
}

#[test]
fn application_changes_are_distinguished_from_maintenance() {
    scenario("definitions::application_changes_are_distinguished_from_maintenance", async || {
        let pair = Pair::new(15, 18).await;
        for server in [&pair.old, &pair.new] {
            server.sql("app", &format!("{HERE} {BEFORE}"));
        }
        definitions::keep(&pair.place.context(), &pair.old.node, State::OldAtConversion).await;
        definitions::keep(&pair.place.context(), &pair.new.node, State::NewAtConversion).await;
        assert_eq!(found(&pair).await, [""; 0], "the schema is unchanged");

        for server in [&pair.old, &pair.new] {
            server.sql("app", &format!("{HERE} {ON_BOTH}"));
        }
        assert_eq!(found(&pair).await, [""; 0], "everything was replicated");

        pair.old.sql("app", &format!("{HERE} {OF_APPLICATION}"));
        pair.new.sql("app", &format!("{HERE} {OF_OPERATOR}"));
        let expected = [
            "missing password of role fresh",
            "missing role client: setting work_mem",
            "missing role fresh",
            "missing function public.twice(integer) in database \"app\"",
            "missing table public.fee in database \"app\": column amount",
            "missing table public.later in database \"app\": column id, constraint later_pkey",
            "missing table public.price in database \"app\": column note",
            "closes-way-back table public.price in database \"app\": column id",
            "closes-way-back table public.scratch in database \"app\": column id",
            "closes-way-back type public.mood in database \"app\": label good",
            "maintenance table public.price in database \"app\": index price_mood",
        ];
        let found = found(&pair).await;
        assert_eq!(found, expected, "{found:#?}");
    });
}

/// Definitions whose text changes when it is parsed again, as in a restore.
const REPARSED: &str = "
CREATE DOMAIN state AS varchar CHECK (VALUE IN ('a', 'b'));
CREATE TABLE page (id int PRIMARY KEY, status varchar(20) CHECK (status NOT IN ('x', NULL)), n bigint,
    live boolean GENERATED ALWAYS AS (status IN ('a', 'b')) STORED,
    CHECK (id BETWEEN 1 AND 5 AND n > 0), CHECK (id IN (1, 2, n) OR n > 0));
CREATE UNIQUE INDEX page_live ON page (n) WHERE status IN ('a', 'b');
CREATE VIEW pages AS SELECT id, abs(n - 1) FROM page WHERE status IN ('a', 'b') AND id BETWEEN 1 AND 2;
CREATE POLICY own ON page USING (status IN ('a', 'b'));
CREATE FUNCTION is_live() RETURNS boolean LANGUAGE sql BEGIN ATOMIC SELECT status IN ('a', 'b') FROM page; END;
CREATE EXTENSION pgcrypto;";

#[test]
fn restored_schema_is_equal_and_extra_privileges_are_not() {
    scenario("definitions::restored_schema_is_equal_and_extra_privileges_are_not", async || {
        let pair = Pair::new(15, 18).await;
        let (old, new) = (&pair.old, &pair.new);
        for server in [old, new] {
            server.sql(
                "app",
                &format!("{HERE} CREATE ROLE payments; CREATE ROLE helpdesk; CREATE SCHEMA restored"),
            );
        }
        definitions::keep(&pair.place.context(), &old.node, State::OldAtConversion).await;
        definitions::keep(&pair.place.context(), &new.node, State::NewAtConversion).await;

        old.sql("app", &format!("{HERE} SET search_path = restored; {REPARSED}"));
        let dump = old.run("pg_dump", &["-s", "-n", "restored", "-e", "pgcrypto", "app"]);
        let is_sql = |line: &&str| !line.starts_with('\\') && !line.starts_with("CREATE SCHEMA");
        new.sql("app", &format!("{HERE} {}", dump.lines().filter(is_sql).collect::<Vec<_>>().join("\n")));
        // A table with a generated column and no key makes pgleap list the tables of its publication.
        new.sql("app", &format!("{HERE} CREATE PUBLICATION pgleap_listed FOR TABLE restored.page"));
        assert_eq!(found(&pair).await, [""; 0]);

        old.sql("app", &format!("{HERE} ALTER ROLE helpdesk NOINHERIT; GRANT payments TO helpdesk"));
        let of_subscriber = "GRANT payments TO helpdesk; ALTER ROLE helpdesk NOINHERIT; GRANT SELECT ON restored.pages TO PUBLIC";
        new.sql("app", &format!("{HERE} {of_subscriber}"));
        let expected = [
            "missing more permissive on the subscriber: role helpdesk: member of payments",
            "missing more permissive on the subscriber: view restored.pages in database \"app\": grants to public",
        ];
        assert_eq!(found(&pair).await, expected);
    });
}

/// A replay is not verified against all of these.
#[test]
fn comments_on_parts_of_a_table_and_the_access_method_of_a_partitioned_one_are_compared() {
    scenario(
        "definitions::comments_on_parts_of_a_table_and_the_access_method_of_a_partitioned_one_are_compared",
        async || {
            let pair = Pair::new(15, 18).await;
            let create = "CREATE TABLE c (id int PRIMARY KEY, v int CHECK (v > 0)); CREATE INDEX ON c (v); \
            CREATE POLICY p ON c USING (true); CREATE RULE r AS ON DELETE TO c DO NOTHING; \
            CREATE TRIGGER t BEFORE UPDATE ON c FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger(); \
            CREATE ACCESS METHOD other TYPE TABLE HANDLER heap_tableam_handler; CREATE TABLE parted (id int) PARTITION BY LIST (id)";
            for (server, state) in [(&pair.old, State::OldAtConversion), (&pair.new, State::NewAtConversion)]
            {
                server.sql("app", &format!("{HERE} {create}"));
                definitions::keep(&pair.place.context(), &server.node, state).await;
            }
            for object in [
                "INDEX c_pkey",
                "INDEX c_v_idx",
                "CONSTRAINT c_v_check ON c",
                "POLICY p ON c",
                "RULE r ON c",
                "TRIGGER t ON c",
            ] {
                pair.old.sql("app", &format!("{HERE} COMMENT ON {object} IS 'new'"));
                let found = found(&pair).await;
                let name = object.split(' ').nth(1).unwrap();
                assert!(
                    matches!(&found[..], [one] if one.starts_with("missing table public.c ") && one.ends_with(name)),
                    "{object}: {found:?}"
                );
                pair.new.sql("app", &format!("{HERE} COMMENT ON {object} IS 'new'"));
            }
            let failed_build = "CREATE INDEX failed ON c (v); \
                UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'failed'::regclass";
            pair.old.sql("app", &format!("{HERE} {failed_build}"));
            assert_eq!(found(&pair).await, [""; 0]);
            for server in [&pair.old, &pair.new] {
                server.sql("app", &format!("{HERE} ALTER TABLE c REPLICA IDENTITY FULL"));
            }
            assert!(found(&pair).await.concat().contains("index failed"));
            pair.old.sql("app", &format!("{HERE} DROP INDEX failed"));
            pair.new.sql("app", &format!("{HERE} ALTER TABLE parted SET ACCESS METHOD other"));
            let found = found(&pair).await;
            assert!(matches!(&found[..], [one] if one.contains("table public.parted")), "{found:?}");
        },
    );
}

#[test]
fn standby_copies_the_snapshots_that_are_offered_to_it() {
    scenario("definitions::standby_copies_the_snapshots_that_are_offered_to_it", async || {
        let pair = Pair::new(15, 18).await;
        // The other node lends its name to the standby.
        let (primary, standby, served) = (&pair.new.node, &pair.old.node, pair.place.served());
        let mut on_primary = pair.place.context();
        std::sync::Arc::make_mut(&mut on_primary.config).state_dir.clone_from(&served);
        definitions::keep(&on_primary, primary, State::OldAtConversion).await;
        let copies =
            Copies { state_dir: &pair.place.config.state_dir, operation: OPERATION, primary, standby };
        let agent = &pair.cluster.new_leader.as_ref().unwrap().agent;
        let mut peer = peer_client::connect(agent, "here", &pair.place.tls).await.unwrap();
        let error = copies.update(&mut peer, "").await.unwrap_err();
        assert!(error.message.contains("is not offered"), "{error}");

        let offer = NodeOffer {
            reader: "here".into(),
            node: Some(primary.clone()),
            databases: Vec::new(),
            schemas: true,
        };
        readers::offer(&served, OPERATION, &[offer]).unwrap();
        let mut known = String::new();
        for view in ["public.earlier", "public.later"] {
            pair.new.sql("app", &format!("{HERE} CREATE VIEW {view} AS SELECT 1"));
            definitions::keep(&on_primary, primary, State::AtTakeover).await;
            known = copies.update(&mut peer, &known).await.unwrap();
            let copied = read(&pair, &pair.old, State::AtTakeover, &[]).await;
            assert!(copied.keys().any(|object| object.name == view), "{view}");
        }
        assert!(!read(&pair, &pair.old, State::OldAtConversion, &[]).await.is_empty());
    });
}
