//! Validation on real PostgreSQL: no false alarm, and nothing that differs goes unseen.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stderr, reason = "a test")]

mod analyze;
mod ddl;
#[path = "../fake/mod.rs"]
mod fake;
mod pages;
#[path = "../postgres/mod.rs"]
mod postgres;
mod privileges;
mod rows;
mod standbys;
#[path = "../support/mod.rs"]
mod support;

use std::collections::BTreeMap;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_agent::replication::validate::applied::{Applied, NoWait, SlotWait};
use pgleap_agent::replication::validate::indexes;
use pgleap_agent::replication::validate::record::{self, Progress};
use pgleap_agent::replication::validate::run::Comparison;
use pgleap_agent::replication::validate::scope::Scope;
use pgleap_agent::replication::validate::side::{Local, Replies, Side, Source};
use pgleap_agent::server::{Server, prepare};
use pgleap_agent::step::replicate::validate::ValidateStep;
use pgleap_agent::step::{Probe, Step};
use pgleap_common::tls::Role;
use pgleap_host::state::evidence;
use pgleap_host::state::readers;
use pgleap_postgres::lease;
use pgleap_postgres::run_as::read::Reader;
use pgleap_postgres::sql;
use pgleap_proto::agent::{
    EvidenceRequest, FencingToken, HashRowsReply, HashRowsRequest, NodeOffer, SlotPositionsReply,
    SlotPositionsRequest, TablesReply, TablesRequest,
};
use pgleap_proto::node::Node;
use pgleap_proto::step::output::Kind;
use pgleap_proto::step::{CheckIndexes, DatabaseSlot, Validate, ValidatedOutput};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result};
use pgleap_system::jobs::Jobs;
use pgleap_system::report::Reporter;

use fake::certificates::Authority;
use postgres::{Cluster, binaries};

const DATABASE: &str = "we\"ird ☃";

/// Every kind of table that is read in another way.
const SCHEMA: &str = r#"
CREATE TABLE plain (id bigint PRIMARY KEY, t text, f float8, ts timestamptz, b bytea, c "char", j jsonb);
INSERT INTO plain SELECT n, 'row ' || n, n / 3.0, '2026-01-01'::timestamptz + n * interval '1 s', sha256(n::text::bytea),
  chr(65 + n % 26)::"char", jsonb_build_object('n', n) FROM generate_series(1, 5000) n;
CREATE TABLE composite (a text COLLATE "C", b uuid, v int, PRIMARY KEY (b, a));
INSERT INTO composite SELECT 'k''"\, ' || n % 7, md5((n % 900)::text)::uuid, n FROM generate_series(1, 2000) n ON CONFLICT DO NOTHING;
CREATE TABLE texts (k text PRIMARY KEY, v int);
INSERT INTO texts SELECT 'ä-' || md5(n::text), n FROM generate_series(1, 3000) n;
CREATE TABLE keyless (a int, b text);
INSERT INTO keyless SELECT n % 500, 'x' || n % 500 FROM generate_series(1, 4000) n;
CREATE TABLE nokeys_unique (a int UNIQUE, b int NOT NULL);
INSERT INTO nokeys_unique VALUES (NULL, 1), (NULL, 1), (1, 1);
CREATE TABLE by_unique (a int NOT NULL UNIQUE, b int);
INSERT INTO by_unique SELECT n, -n FROM generate_series(1, 1000) n;
CREATE TABLE parts (id int, at date, PRIMARY KEY (id, at)) PARTITION BY RANGE (at);
CREATE TABLE parts_1 PARTITION OF parts FOR VALUES FROM ('2026-01-01') TO ('2026-02-01');
CREATE TABLE parts_2 PARTITION OF parts FOR VALUES FROM ('2026-02-01') TO ('2026-03-01');
INSERT INTO parts SELECT n, '2026-01-01'::date + n % 50 FROM generate_series(1, 1000) n;
CREATE TABLE generated (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (id * 2) STORED);
INSERT INTO generated SELECT generate_series(1, 100);
CREATE TABLE huge (id int PRIMARY KEY, t text, b bytea);
INSERT INTO huge SELECT n, repeat(md5(n::text), 100000), decode(repeat(md5(n::text), 50000), 'hex') FROM generate_series(1, 3) n;
CREATE TABLE parent (id int PRIMARY KEY);
CREATE TABLE child (extra text) INHERITS (parent);
INSERT INTO parent VALUES (1);
INSERT INTO child VALUES (1, 'same key in a child');
CREATE TABLE "Odd ""name" ("a,b" text PRIMARY KEY, dropped int, "ROW" point);
INSERT INTO "Odd ""name" VALUES ('{1,2}', 1, '(1.5,2)'), ('', 2, NULL), ('null', 3, '(0,0)');
ALTER TABLE "Odd ""name" DROP COLUMN dropped;
CREATE TABLE empty_table (id int PRIMARY KEY);
CREATE TABLE no_columns ();
INSERT INTO no_columns DEFAULT VALUES;
CREATE UNLOGGED TABLE passing (id int);
CREATE TYPE mood AS ENUM ('sad', 'happy');
CREATE TYPE pair AS (a int, b text);
CREATE DOMAIN even AS int CHECK (VALUE % 2 = 0);
CREATE TABLE kinds (id even, m mood, at timestamptz, n numeric(20, 3), c character(4), d date, ts timestamp, t time, tz timetz, i interval,
  cash money, ip inet, net cidr, mac macaddr, bits bit(5), vb varbit, tv tsvector, tq tsquery, u uuid, x xml, js json, jp jsonpath,
  r int4range, mr nummultirange, arr float8[], bx box, ci circle, p pair, cls regclass, lsn pg_lsn, x8 xid8, nm name, o oid,
  f4 float4, f8 float8, neg numeric, PRIMARY KEY (m, id, at, n, c));
INSERT INTO kinds SELECT 2 * g, CASE WHEN g % 3 = 0 THEN 'sad' ELSE 'happy' END::mood, '2026-03-29 00:59:59.123456+00'::timestamptz + g * interval '1 h',
  g / 7.0, 'k' || g % 10, '0044-03-15 BC', '294276-12-31 23:59:59', '24:00', '12:00:00.5+05:30', '-1 mon 2 days -03:04:05.000006', -1234.56,
  '::ffff:1.2.3.4', '10.0.0.0/8', '08:00:2b:01:02:03', B'10101', B'1', 'a:1 ''b c'':2A', 'fat & (rat | !cat:AB)', md5(g::text)::uuid,
  '<a b="1">é</a>', '{"a":  1, "a": null}', '$.a[*] ? (@.b > 1 && exists (@.c))', '[1,10)', '{[1,2),[3.50,4)}', '{1.1,NULL,NaN,-Infinity}',
  '(1,2),(0.1,0.2)', '<(1,2),3.3>', ROW(g, 'a"b,c\')::pair, 'plain'::regclass, '16/B374D848', '99999999999', 'na me', 4294967295,
  1.0 / 3, 1e22 + g, 'NaN' FROM generate_series(1, 300) g;
-- Words that only the newer major has: it quotes them, and whatever prints names.
CREATE TABLE letters (id int PRIMARY KEY, "json" text, "json_value" text, "system_user" text);
INSERT INTO letters VALUES (1, 'a', 'b', 'c');
CREATE COLLATION "json_query" FROM "C";
CREATE TABLE "json_table" ("json_scalar" text COLLATE "json_query" PRIMARY KEY);
INSERT INTO "json_table" VALUES ('a'), ('b');
CREATE TYPE "json_exists" AS ENUM ('sad');
CREATE TABLE about (what regclass PRIMARY KEY, type regtype, several regclass[]);
INSERT INTO about VALUES ('"json_table"', '"json_exists"', ARRAY['"json_table"', 'letters']::regclass[]), ('letters', 'text', NULL);
CREATE TABLE large (id int PRIMARY KEY, v text);
-- The sample is the whole table, so that it is cut every 6930 rows: where ten chunks of CHUNK_ROWS end, too.
ALTER TABLE large ALTER id SET STATISTICS 1000;
INSERT INTO large SELECT n, md5(n::text) FROM generate_series(1, 210001) n;
ANALYZE;
"#;

/// So many rows that chunks end where segments of `large` do.
const CHUNK_ROWS: u64 = 693;

/// A node that does not report its key order, as if two collations had the same name and version.
struct Unordered;

#[async_trait]
impl Source for Unordered {
    async fn tables(&self, request: TablesRequest) -> Result<TablesReply> {
        let mut reply = Local.tables(request).await?;
        reply.tables.iter_mut().for_each(|table| table.key_order.clear());
        Ok(reply)
    }
    async fn hash_rows(&self, request: HashRowsRequest) -> Result<HashRowsReply> {
        Local.hash_rows(request).await
    }
    async fn written_rows(&self, request: HashRowsRequest) -> Result<Replies> {
        Local.written_rows(request).await
    }
    async fn slot_positions(&self, request: SlotPositionsRequest) -> Result<SlotPositionsReply> {
        Local.slot_positions(request).await
    }
}

/// One of the old major, one of the new.
fn two_clusters() -> (Cluster, Cluster) {
    let clusters = (Cluster::start("o1", 15, &binaries(15), ""), Cluster::start("n1", 18, &binaries(18), ""));
    for cluster in [&clusters.0, &clusters.1] {
        cluster.sql("postgres", &format!("CREATE DATABASE \"{}\"", DATABASE.replace('"', "\"\"")));
    }
    clusters
}

fn comparison(old: &Cluster, new: &Cluster, source: fn() -> Box<dyn Source>) -> Comparison {
    Comparison {
        publisher: Arc::new(Side::new(old.node.clone(), source(), 0)),
        subscriber: Arc::new(Side::new(new.node.clone(), source(), 0)),
        applied: Arc::new(NoWait),
        subscription: None,
        databases: vec![DATABASE.into()],
        parallel: 3,
        chunk_rows: CHUNK_ROWS,
        max_snapshot: Duration::from_secs(60),
        progress: Arc::default(),
    }
}

/// Of a step on host db2.
fn context(directory: &std::path::Path, authority: &Authority) -> Context {
    let report = Reporter::default();
    Context {
        finishing: false,
        guard: None,
        operation: "shop-0a1b2c".into(),
        step: "validate".into(),
        token: FencingToken { term: 1, attempt: 1 },
        config: Arc::new(fake::config(directory, "db2")),
        tls: authority.issue(&directory.join("db2"), Role::Agent, "db2"),
        jobs: Jobs::new(directory.join("jobs"), report.clone()),
        report,
    }
}

/// Tables that differ: the number of rows, and the examples in one text.
fn differing(output: &ValidatedOutput) -> BTreeMap<&str, (u64, String)> {
    output.differing.iter().map(|d| (d.table.as_str(), (d.rows, d.examples.join("; ")))).collect()
}

struct Replication {
    old: Cluster,
    new: Cluster,
}

impl Replication {
    fn start(old_bin: &std::path::Path, new_bin: &std::path::Path) -> Replication {
        let old = Cluster::start("o1", 15, old_bin, "wal_level = logical");
        old.sql("postgres", "CREATE DATABASE app");
        old.run("pgbench", &["-i", "-q", "-s", "2", "app"]);
        old.sql(
            "app",
            "CREATE TABLE quiet (id int PRIMARY KEY, v text) WITH (fillfactor = 10); \
             INSERT INTO quiet SELECT n, md5(n::text) FROM generate_series(1, 20000) n ORDER BY 2; \
             CREATE TABLE noted (v text); INSERT INTO noted SELECT 'seed ' || n FROM generate_series(1, 3000) n; \
             CREATE TABLE churn (id int PRIMARY KEY, v text)",
        );
        Replication::of(old, new_bin)
    }

    /// Gives database `app` a subscriber.
    fn of(old: Cluster, new_bin: &std::path::Path) -> Replication {
        let new = Cluster::start("n1", 18, new_bin, "");
        new.sql("postgres", "CREATE DATABASE app");
        let schema = old.run("pg_dump", &["-s", "-d", "app"]);
        let schema = schema.lines().filter(|line| !line.starts_with('\\')).collect::<Vec<_>>().join("\n");
        new.sql("app", &schema);
        old.sql("app", "CREATE PUBLICATION fwd FOR ALL TABLES");
        new.sql(
            "app",
            &format!(
                "CREATE SUBSCRIPTION fwd CONNECTION 'host={} port={} user=postgres dbname=app' PUBLICATION fwd",
                old.node.socket_dir, old.node.port
            ),
        );
        new.until("app", "SELECT bool_and(srsubstate = 'r') FROM pg_subscription_rel");
        Replication { old, new }
    }

    /// TPC-B with two branches (hot counters), a table without key that grows, rows that come and go under the same keys.
    fn load(&self, seconds: u32) -> Child {
        let script = std::path::Path::new(&self.old.node.socket_dir).join("load.sql");
        std::fs::write(
            &script,
            "\\set aid random(1, 200000)\n\\set bid random(1, 2)\n\\set tid random(1, 20)\n\\set k random(1, 30)\n\
             BEGIN;\nUPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = :aid;\n\
             UPDATE pgbench_tellers SET tbalance = tbalance + 1 WHERE tid = :tid;\n\
             UPDATE pgbench_branches SET bbalance = bbalance + 1 WHERE bid = :bid;\n\
             INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (:tid, :bid, :aid, 1, now());\n\
             INSERT INTO noted SELECT 'load ' || :aid;\n\
             DELETE FROM churn WHERE id = :k;\nCOMMIT;\n\
             INSERT INTO churn VALUES (:k, :aid) ON CONFLICT DO NOTHING;\n",
        )
        .unwrap();
        let mut pgbench = self.old.command("pgbench");
        pgbench
            .args(["-n", "-c", "6", "-j", "1", "-R", "400", "-T", &seconds.to_string(), "-f"])
            .arg(script)
            .arg("app");
        pgbench.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
    }

    async fn compare(&self) -> ValidatedOutput {
        let old = Arc::new(Side::new(self.old.node.clone(), Box::new(Local), 0));
        let applied: Arc<dyn Applied> =
            Arc::new(SlotWait::new(old.clone(), [("app".to_owned(), "fwd".to_owned())]));
        let comparison = Comparison {
            publisher: old,
            subscriber: Arc::new(Side::new(self.new.node.clone(), Box::new(Local), 0)),
            applied,
            subscription: Some("fwd".into()),
            databases: vec!["app".into()],
            parallel: 2,
            chunk_rows: 10_000,
            max_snapshot: Duration::from_secs(60),
            progress: Arc::default(),
        };
        comparison.run(Reporter::default()).await.unwrap()
    }
}
