//! The facts of a database name exactly the objects that would permanently stop a subscription.

use pgleap_agent::inspect::inspect;
use pgleap_proto::agent::{InspectReply, InspectRequest, NodeQuery};

use crate::on_servers;

const SCHEMA: &str = r#"
    CREATE TABLE public.fine (a int PRIMARY KEY, "json" json, p point);
    ALTER TABLE public.fine REPLICA IDENTITY FULL;
    CREATE TABLE public.compared (a varchar(3), b cidr, c int[], d tstzrange, e "char", f jsonb, g regclass, h xid8);
    ALTER TABLE public.compared REPLICA IDENTITY FULL;
    CREATE TABLE public.deferred (a int PRIMARY KEY DEFERRABLE);
    CREATE DOMAIN public.document AS json;
    CREATE TYPE public.pair AS (a int, b public.document);
    CREATE TABLE public.by_domain (a public.document);
    ALTER TABLE public.by_domain REPLICA IDENTITY FULL;
    CREATE TABLE public.by_array (a public.pair[]);
    ALTER TABLE public.by_array REPLICA IDENTITY FULL;
    CREATE TABLE public.by_path (a jsonpath);
    ALTER TABLE public.by_path REPLICA IDENTITY FULL;
    CREATE TABLE public.computed (a int, b int GENERATED ALWAYS AS (a) STORED);
    ALTER TABLE public.computed REPLICA IDENTITY FULL;
    CREATE TABLE public.hashed (a text, b text GENERATED ALWAYS AS (md5(a)) STORED PRIMARY KEY);
    CREATE TABLE public.hashed_too (a int NOT NULL UNIQUE, b int GENERATED ALWAYS AS (a) STORED PRIMARY KEY);
    ALTER TABLE public.hashed_too REPLICA IDENTITY USING INDEX hashed_too_a_key;
    CREATE ROLE tenant;
    CREATE TABLE public.tenants (a int PRIMARY KEY);
    ALTER TABLE public.tenants ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY, OWNER TO tenant;
    CREATE TABLE public.item (id int PRIMARY KEY);
    CREATE TABLE public."it's plain" (a int, b text);
    CREATE TABLE public.unique_one (a int, "B" int NOT NULL UNIQUE, c int UNIQUE);
    CREATE TABLE public.unseen (id int PRIMARY KEY); ALTER TABLE public.unseen REPLICA IDENTITY NOTHING;
    CREATE UNLOGGED TABLE public.cache (id int REFERENCES public.item);
    INSERT INTO public.cache VALUES (NULL);
    SET search_path = public;
    CREATE FUNCTION known(int) RETURNS boolean LANGUAGE sql AS 'SELECT EXISTS (SELECT FROM item WHERE id = $1)';
    CREATE FUNCTION known_with_schema(int) RETURNS boolean LANGUAGE sql AS 'SELECT EXISTS (SELECT FROM public.item WHERE id = $1)';
    CREATE FUNCTION known_by_setting(int) RETURNS boolean LANGUAGE sql SET search_path = public
        AS 'SELECT EXISTS (SELECT FROM item WHERE id = $1)';
    CREATE FUNCTION flat(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN lower($1); END';
    CREATE FUNCTION flatter(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN flat($1); END';
    CREATE TABLE part (id int PRIMARY KEY CHECK (known(id)) CHECK (known_with_schema(id)) CHECK (known_by_setting(id)), name text);
    CREATE INDEX part_name ON part (flatter(name));
    CREATE INDEX part_flat ON part (flat(name));
    CREATE TABLE parent (a int NOT NULL); CREATE TABLE child () INHERITS (parent); ALTER TABLE child ALTER a DROP NOT NULL;
    ALTER TABLE parent REPLICA IDENTITY FULL; ALTER TABLE child REPLICA IDENTITY FULL;
    CREATE EXTENSION btree_gist; CREATE INDEX by_address ON compared USING gist (b); CREATE ROLE "two
lines"; CREATE TEXT SEARCH DICTIONARY ours (TEMPLATE = simple, STOPWORDS = english);"#;

#[test]
fn inspect_reports_schema_objects_that_break_replication() {
    on_servers("facts::inspect_reports_schema_objects_that_break_replication", async |servers| {
        let old = servers.old_leader("o1");
        servers.sql(&old, "postgres", SCHEMA).await;
        let nodes = vec![NodeQuery { node: Some(old.clone()), ..Default::default() }];
        let request = InspectRequest { nodes, ..InspectRequest::default() };
        let reply = inspect(&servers.context("inspect").config, &request).await;
        let of_postgres = |reply: &InspectReply| {
            let databases = &reply.nodes[0].server.as_ref().unwrap().databases;
            databases.iter().find(|facts| facts.name == "postgres").unwrap().clone()
        };
        let facts = of_postgres(&reply);
        assert_eq!(
            facts.no_replica_identity,
            [
                "public.\"it's plain\": no primary key",
                "public.by_array: REPLICA IDENTITY FULL, no primary key, and column a (public.pair[]) has no equality operator",
                "public.by_domain: REPLICA IDENTITY FULL, no primary key, and column a (public.document) has no equality operator",
                "public.by_path: REPLICA IDENTITY FULL, no primary key, and column a (jsonpath) has no equality operator",
                "public.deferred: its primary key is DEFERRABLE, and so is no replica identity",
                "public.hashed: its key has the generated column b, which is not replicated: REPLICA IDENTITY USING INDEX of another key",
                "public.unique_one: no primary key",
                "public.unseen: REPLICA IDENTITY NOTHING",
            ]
        );
        assert_eq!(facts.forced_row_security, ["public.tenants (owner tenant)"]);
        assert!(!facts.unlogged_tables_are_empty);
        assert_eq!(facts.unlogged_references, ["public.cache refers to public.item"]);
        assert_eq!(
            facts.unqualified_functions,
            [
                "public.flatter names flat, in index part_name of public.part",
                "public.known names item, in constraint part_id_check of public.part",
            ]
        );
        assert_eq!(facts.generated_identity, ["public.computed", "public.hashed"]);

        assert_eq!(facts.text_search_files, ["english.stop"]);
        let refused = |question: &str| {
            let found = facts.refusals.iter().find(|refusal| refusal.question == question);
            found.map(|refusal| refusal.items.clone()).unwrap_or_default()
        };
        assert_eq!(refused("not-null"), ["public.child.a"]);
        assert_eq!(refused("inet-indexes"), ["public.by_address"]);
        assert_eq!(refused("names"), [r#"role "two\nlines""#]);
        assert_eq!(facts.refusals.len(), 3, "{:?}", facts.refusals);

        // The inspection for a switchover finds the data that is not replicated, and measures no sizes.
        let nodes = vec![NodeQuery { node: Some(old.clone()), for_switchover: true, ..Default::default() }];
        let short = InspectRequest { nodes, ..InspectRequest::default() };
        let short = of_postgres(&inspect(&servers.context("inspect").config, &short).await);
        assert_eq!(
            (short.unlogged_tables, short.unlogged_tables_are_empty),
            (vec!["public.cache".to_owned()], false)
        );
        assert!(short.copies_large_objects && short.copies_unlogged_tables);
        assert_eq!((short.size_bytes, short.no_replica_identity.len()), (0, 0));

        // Following the hint leads to no further finding.
        let of = |table: &str| {
            let fix = facts.cures.iter().find(|fix| fix.entry.starts_with(table));
            fix.map(|fix| fix.statement.as_str())
        };
        assert_eq!(of("public.\"it's"), Some("ALTER TABLE public.\"it's plain\" REPLICA IDENTITY FULL;"));
        assert_eq!(
            of("public.unique_one"),
            Some("ALTER TABLE public.unique_one REPLICA IDENTITY USING INDEX \"unique_one_B_key\";")
        );
        assert_eq!(of("public.unseen"), Some("ALTER TABLE public.unseen REPLICA IDENTITY DEFAULT;"));
        assert_eq!(of("public.hashed"), None, "a person has to choose a key");
        for statement in facts.cures.iter().flat_map(|fix| fix.statement.split_inclusive("; ")) {
            servers.sql(&old, "postgres", statement).await;
        }
        let fixed = of_postgres(&inspect(&servers.context("inspect").config, &request).await);
        assert_eq!(fixed.no_replica_identity, facts.no_replica_identity[5..6], "{:?}", facts.cures);
    });
}
