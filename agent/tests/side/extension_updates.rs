//! An update of an extension neither changes stored values nor stops an upgrade whose binaries can run the installed version.

use pgleap_proto::step::UpdateExtensions;
use pgleap_proto::step::action::Kind;
use pgleap_system::error::Code;

use crate::pair::{Scratch, server_with};
use crate::scenario;

/// The name of an extension, its objects, a user's objects, and its update.
const EXTENSIONS: [[&str; 4]; 4] = [
    [
        "harmless",
        "CREATE DOMAIN code AS int",
        "CREATE TABLE coded (value code)",
        "CREATE FUNCTION one() RETURNS int RETURN 1; CREATE TABLE more (id int)",
    ],
    [
        "replaces",
        "CREATE VIEW stats AS SELECT 1",
        "CREATE VIEW dashboard AS TABLE stats",
        "DROP VIEW stats; CREATE VIEW stats AS SELECT 1, 2 AS more",
    ],
    // As PostGIS 3.6 does with its topology types.
    [
        "widens",
        "CREATE DOMAIN element AS int[]",
        "CREATE TYPE piece AS (id int, elements element); CREATE TABLE parcel AS SELECT (1, '{7,3}')::piece AS shape",
        "UPDATE pg_type SET typbasetype = 'int8[]'::regtype, typalign = 'd' WHERE typname = 'element'",
    ],
    [
        "grows",
        "CREATE TABLE layer (id int); CREATE FUNCTION in_c(text) RETURNS bool LANGUAGE c AS 'pg_trgm', 'show_trgm'",
        "SELECT",
        "ALTER TABLE layer ADD large bool",
    ],
];

#[test]
fn harmful_updates_are_left_out_or_refused() {
    scenario("extension_updates::harmful_updates_are_left_out_or_refused", async || {
        let share = tempfile::tempdir().unwrap();
        let files = share.path().join("extension");
        std::fs::create_dir(&files).unwrap();
        let server =
            server_with("new", 18, &format!("extension_control_path = '{}:$system'", share.path().display()));
        for [name, objects, users, update] in EXTENSIONS {
            for (suffix, text) in
                [(".control", "default_version = 2"), ("--1.sql", objects), ("--1--2.sql", update)]
            {
                std::fs::write(files.join(format!("{name}{suffix}")), text).unwrap();
            }
            server.sql("postgres", &format!("CREATE EXTENSION {name} VERSION '1'; {users}"));
        }
        let (place, params) =
            (Scratch::new(), UpdateExtensions { node: Some(server.node.clone()), databases: Vec::new() });
        let state = "SELECT string_agg(extname || extversion, ' ' ORDER BY extname), (SELECT (shape).elements[1] FROM parcel) \
            FROM pg_extension WHERE extname <> 'plpgsql'";
        let expected = "grows1 harmless2 replaces1 widens1|7";

        place.step(Kind::UpdateExtensions(params.clone())).await.unwrap();
        assert_eq!(server.sql("postgres", state).trim(), expected);

        for [name, ..] in EXTENSIONS {
            std::fs::rename(files.join(format!("{name}--1.sql")), files.join(format!("{name}--2.sql")))
                .unwrap();
        }
        let error = place.step(Kind::UpdateExtensions(params)).await.unwrap_err();
        assert!(error.is(Code::ExtensionUpdateFailed), "{error}");
        for object in ["layer.large", "dashboard depends on", "parcel.shape"] {
            assert!(
                error.evidence.iter().any(|line| line.contains(object)),
                "{object}: {:?}",
                error.evidence
            );
        }
        assert_eq!(server.sql("postgres", state).trim(), expected);
    });
}
