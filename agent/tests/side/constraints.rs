//! CHECK constraints that depend on the time or the session are found, and their fix lets every row through.

use pgleap_postgres::{hazards, sql};
use pgleap_proto::traffic::Side;

use crate::ddl::arrived;
use crate::pair::Pair;
use crate::scenario;

/// The names tell which constraints are harmless.
const SCHEMA: &str = include_str!("constraints.sql");

const DEFINED: &str = "SELECT conrelid::regclass::text, conname, obj_description(oid, 'pg_constraint') \
    FROM pg_constraint WHERE conname ~ '^(bad|ok)' ORDER BY 1, 2";

#[test]
fn changeable_constraints_are_found_and_fixed() {
    scenario("constraints::changeable_constraints_are_found_and_fixed", async || {
        let pair = Pair::new(15, 18).await;
        pair.old.sql("app", SCHEMA);
        let session = sql::connect(&pair.old.node, "app").await.unwrap();
        let found = session.query(hazards::CHANGEABLE_CHECKS, &[]).await.unwrap();
        let names = Vec::from_iter(found.iter().filter_map(|row| row.get::<_, &str>(0).split(' ').nth(1)));
        let bad = "SELECT DISTINCT conname FROM pg_constraint WHERE conname ~ '^bad' ORDER BY 1";
        assert_eq!(names.join("\n"), pair.old.sql("app", bad).trim());

        let before = pair.old.sql("app", DEFINED);
        for row in &found {
            pair.old.sql("app", row.get(1));
        }
        assert_eq!(pair.old.sql("app", DEFINED), before);
        assert!(session.query(hazards::CHANGEABLE_CHECKS, &[]).await.unwrap().is_empty());
        pair.old.sql("app", "SET app.tenant = 'a'; INSERT INTO checked (id, tenant) VALUES (1, 'a')");
        arrived(&pair, Side::Old, "a row that the subscriber's session would refuse");
    });
}
