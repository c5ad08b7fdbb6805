//! Errors of a real PostgreSQL server, as the agent's callers receive them.

use pgleap_postgres::sql;
use pgleap_proto::agent::{Failed, InspectRequest, NodeQuery};
use pgleap_proto::node::Node;
use pgleap_proto::workload::RunSqlRequest;
use pgleap_system::error::WithContext;

use super::postgres::{Cluster, binaries};
use super::*;

#[tokio::test]
async fn failed_statement_keeps_sqlstate_detail_and_hint_and_masks_row_contents() {
    let cluster = Cluster::start("n1", 18, &binaries(18), "");
    cluster.sql(
        "postgres",
        "CREATE TABLE t (email text PRIMARY KEY, n int NOT NULL); INSERT INTO t VALUES ('canary', 1)",
    );
    let session = sql::connect(&cluster.node, "postgres").await.unwrap();
    for (statement, sqlstate, detail) in [
        ("INSERT INTO public.t VALUES ('canary', 2)", "23505", "Key (email)=(…) already exists."),
        ("INSERT INTO public.t VALUES ('canary2', NULL)", "23502", "Failing row contains (…)."),
    ] {
        let failed = Failed::from(session.batch_execute(statement).await.with_context(|| "x").unwrap_err());
        let diagnostic = failed.diagnostic();
        assert_eq!((&*diagnostic.sqlstate, &*diagnostic.detail), (sqlstate, detail));
        assert!(!format!("{failed:?}").contains("canary"), "{failed:?}");
    }

    // The masking does not depend on the server's language.
    let raise = "DO $$ BEGIN RAISE check_violation USING MESSAGE = 'Fehler', \
                 DETAIL = 'Zeile enthält (canary, 1).', HINT = 'Hinweis.'; END $$";
    let request = RunSqlRequest {
        node: Some(cluster.node.clone()),
        database: "postgres".into(),
        sql: raise.into(),
        ..RunSqlRequest::default()
    };
    let agent = Agent::start(Behaviour::Plain).await;
    let status = agent.client(Role::Coordinator).await.run_sql(request).await.unwrap_err();
    let diagnostic = Diagnostic::from_status(&status).unwrap();
    assert!(diagnostic.message.ends_with(": Fehler"), "{diagnostic}");
    assert_eq!(
        (&*diagnostic.sqlstate, &*diagnostic.detail, &*diagnostic.hint),
        ("23514", "Zeile enthält (…).", "Hinweis.")
    );
    assert_eq!(status.message(), diagnostic.to_string());
}

#[tokio::test]
async fn connection_failures_and_missing_roles_are_reported_as_data() {
    let cluster = Cluster::start("n1", 18, &binaries(18), "");
    let error = sql::connect(&cluster.node, "absent").await.map(drop).unwrap_err();
    assert!(error.is(ErrorCode::ConnectionFailed) && error.sqlstate == "3D000", "{error:?}");

    let agent = Agent::start(Behaviour::Plain).await;
    let no_socket = agent.directory.path().display().to_string();
    let nodes = [cluster.node.clone(), Node { socket_dir: no_socket, ..cluster.node.clone() }];
    let query = |node| NodeQuery {
        node: Some(node),
        fence_logins: vec!["postgres".into(), "absent".into()],
        without_contents: true,
        ..NodeQuery::default()
    };
    let request = InspectRequest { nodes: nodes.map(query).into(), ..InspectRequest::default() };
    let facts = agent.client(Role::Coordinator).await.inspect(request).await.unwrap().into_inner().nodes;
    assert_eq!(facts[0].connect_diagnostic, None);
    assert_eq!(facts[0].missing_logins, ["absent"]);
    let down = facts[1].connect_diagnostic.as_ref().unwrap();
    assert!(down.is(ErrorCode::ServerDown), "{down}");
    assert_eq!(facts[1].connect_error, down.to_string());
}
