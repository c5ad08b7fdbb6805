//! `pgleap diff` sees what `pg_upgrade` preserves and a plain dump does not.

use pgleap_agent::replication::definitions;
use pgleap_proto::agent::definitions_request::State;

use crate::definitions::{found, with_notices};
use crate::pair::Pair;
use crate::scenario;

const BOTH: &str = "SET transaction_read_only = off; SET pgleap.local = on;
CREATE EXTENSION tsm_system_rows; CREATE EXTENSION pg_stat_statements; CREATE EXTENSION hstore VERSION '1.5';
CREATE TABLE parent (id int PRIMARY KEY, rank int); CREATE STATISTICS pairs ON id, rank FROM parent;
CREATE FOREIGN DATA WRAPPER wrapper;";

const OLD: &str = "
CREATE TABLE child (email text) INHERITS (parent); ALTER TABLE parent ADD phone text;
CREATE TYPE point2 AS (x int, y int); CREATE TABLE gaps (a int, dropped int, b int); ALTER TABLE gaps DROP dropped;
CREATE TABLE queue (id int PRIMARY KEY); ALTER EXTENSION tsm_system_rows ADD TABLE queue;
GRANT EXECUTE ON FUNCTION akeys, pg_stat_statements_reset, pg_switch_wal TO client;
ALTER STATISTICS pairs OWNER TO client; GRANT USAGE ON FOREIGN DATA WRAPPER wrapper TO client";

const NEW: &str = "
ALTER TABLE parent ADD phone text; CREATE TABLE child (email text) INHERITS (parent);
CREATE TYPE point2 AS (y int, x int); CREATE TABLE gaps (a int, b int)";

#[test]
fn the_baseline_excuses_none_of_them() {
    scenario("details::the_baseline_excuses_none_of_them", async || {
        let pair = Pair::new(15, 18).await;
        for (server, own, state) in
            [(&pair.old, OLD, State::OldAtConversion), (&pair.new, NEW, State::NewAtConversion)]
        {
            server.sql("app", &format!("{BOTH}{own}"));
            definitions::keep(&pair.place.context(), &server.node, state).await;
        }
        let short = |lines: Vec<String>| lines.join("\n").replace(" in database \"app\"", "");
        let expected = [
            "unexplained extension hstore: function public.akeys(public.hstore)",
            "unexplained extension tsm_system_rows: table public.queue",
            "unexplained foreign-data wrapper wrapper",
            "unexplained statistics object public.pairs",
            "unexplained table public.child: column order",
            "unexplained type public.point2: column order",
        ];
        assert_eq!(short(found(&pair).await), expected.join("\n"));
        let all = short(with_notices(&pair).await);
        for notice in [
            "notice extension pg_stat_statements: function public.pg_stat_statements_reset(",
            "notice schema pg_catalog: function pg_catalog.pg_switch_wal()\n",
            "notice type public.point2: OID",
        ] {
            assert!(all.contains(notice), "{notice}: {all}");
        }
    });
}
