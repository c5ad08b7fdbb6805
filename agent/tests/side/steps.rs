//! The steps of the phase "route": the marker, and the fence of a stopped node and of its clones.

use std::sync::Arc;

use pgleap_agent::run::Runner;
use pgleap_host::fence;
use pgleap_host::state::journal::Journal;
use pgleap_proto::agent::{FencingToken, StepRequest, Verb, finished::Outcome};
use pgleap_proto::step::Action;
use pgleap_system::error::Code;

use crate::client::{connect, is_kept_out};
use crate::fence::start;
use crate::pair::{DATABASES, OPERATION, Scratch, TAG, create_marker, fence_node, hba, server};
use crate::scenario;

#[test]
fn marker_table_is_created_detected_and_removed_by_undo() {
    scenario("steps::marker_table_is_created_detected_and_removed_by_undo", async || {
        let place = Scratch::new();
        let server = server("one", 15);
        let error = place.step(create_marker(&server.node, true)).await.unwrap_err();
        assert!(error.is(Code::MarkerMissingInCopy), "{error}");
        server.sql("app", &format!("CREATE PUBLICATION {TAG} FOR ALL TABLES"));
        place.step(create_marker(&server.node, false)).await.unwrap();
        // Later, when slots are read, this would lose changes.
        let listed = "SELECT bool_or(puballtables), count(*) > 0 FROM pg_publication, pg_publication_rel";
        assert_eq!(server.sql("app", listed).trim(), "f|t");
        place.step(create_marker(&server.node, true)).await.unwrap();
        for database in DATABASES {
            let rows =
                server.sql(database, &format!("SELECT side, mark FROM {TAG}.marker ORDER BY side DESC"));
            assert_eq!(rows.trim(), "old, heartbeats|0\nold|0\nnew, heartbeats|0\nnew|0");
        }
        place.undo(create_marker(&server.node, false)).await;
        assert_eq!(server.sql("app", &format!("SELECT to_regnamespace('{TAG}') IS NULL")).trim(), "t");
        // A schema that pgleap did not create is neither used nor dropped.
        server.sql("app", &format!("CREATE SCHEMA {TAG}"));
        assert!(place.step(create_marker(&server.node, false)).await.is_err());
        place.undo(create_marker(&server.node, false)).await;
        assert_eq!(server.sql("app", &format!("SELECT to_regnamespace('{TAG}') IS NOT NULL")).trim(), "t");
    });
}

#[test]
fn statement_of_an_interrupted_step_does_not_commit_after_the_undo() {
    scenario("steps::statement_of_an_interrupted_step_does_not_commit_after_the_undo", async || {
        let (place, server) = (Scratch::new(), server("one", 15));
        let journal = Arc::new(Journal::open(&place.config.state_dir).unwrap());
        let steps = Arc::new(pgleap_agent::step::of);
        let agent = || Runner::new(place.config.clone(), place.tls.clone(), journal.clone(), steps.clone());
        let mut attempts = 1..;
        let mut request = |verb: Verb| StepRequest {
            operation: OPERATION.into(),
            step: "create_marker".into(),
            token: Some(FencingToken { term: 1, attempt: attempts.next().unwrap() }),
            verb: verb.into(),
            action: Some(Action { kind: Some(create_marker(&server.node, false)) }),
            ..StepRequest::default()
        };
        server.sql("app", "GRANT CREATE ON DATABASE app TO client");
        let sessions = "FROM pg_stat_activity WHERE application_name = 'pgleap'";
        for restarts in [false, true] {
            // The step waits for this transaction, and the undo does not.
            let blocker = connect(&server.node, "app").await.unwrap();
            blocker.batch_execute(&format!("BEGIN; CREATE SCHEMA {TAG}")).await.unwrap();
            let mut runner = agent();
            runner.run(request(Verb::Do)).await.unwrap();
            server.until("app", &format!("SELECT count(*) = 1 {sessions} AND wait_event = 'transactionid'"));
            // A user's session with the same label is left alone.
            let label = "SELECT classid::int FROM pg_locks WHERE locktype = 'advisory' LIMIT 1";
            blocker.batch_execute(&format!("SELECT pg_advisory_lock(({label}), 1)")).await.unwrap();
            if restarts {
                runner.shut_down().await;
                runner = agent();
            }
            let mut undo = runner.run(request(Verb::Undo)).await.unwrap().finished;
            let outcome = undo.wait_for(Option::is_some).await.unwrap().clone().unwrap().outcome;
            assert!(matches!(outcome, Some(Outcome::Done(_))), "{outcome:?}");
            blocker.batch_execute("ROLLBACK; SELECT pg_advisory_unlock_all()").await.unwrap();
            server.until("app", &format!("SELECT count(*) = 0 {sessions} AND state <> 'idle'"));
            assert_eq!(server.sql("app", &format!("SELECT to_regnamespace('{TAG}')")).trim(), "");
        }
    });
}

#[test]
fn stopped_node_can_be_fenced_and_its_clone_is_opened() {
    scenario("steps::stopped_node_can_be_fenced_and_its_clone_is_opened", async || {
        let place = Scratch::new();
        let server = server("one", 18);
        let original = std::fs::read(hba(&server)).unwrap();
        server.run("pg_ctl", &["-D", &server.node.data_dir, "-m", "fast", "-w", "-s", "stop"]);
        place.step(fence_node(&server.node, "follower")).await.unwrap();
        start(&server);
        place.step(fence_node(&server.node, "follower")).await.unwrap();
        assert!(is_kept_out(&server.node).await);

        let mut clone = server.node.clone();
        clone.data_dir = place.root.path().join("clone").display().to_string();
        server.run("pg_basebackup", &["-D", &clone.data_dir, "-c", "fast"]);
        let notes = fence::open_clone(&clone).await.unwrap();
        assert!(notes[0].contains("clone/pg_hba.conf"), "{notes:?}");
        assert_eq!(std::fs::read(place.root.path().join("clone/pg_hba.conf")).unwrap(), original);
        assert!(fence::is_fenced(&server.node).await.unwrap(), "the leader stays fenced");

        place.undo(fence_node(&server.node, "follower")).await;
        assert!(!is_kept_out(&server.node).await);
        assert_eq!(std::fs::read(hba(&server)).unwrap(), original);
    });
}
