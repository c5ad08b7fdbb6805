//! The statistics that are gathered before a validation, while DDL is applied.

use pgleap_agent::step::replicate::analyze::FullAnalyzeStep;
use pgleap_proto::step::Analyze;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn analysis_follows_ddl_and_resumes() {
    let server = Cluster::start("n1", 18, &binaries(18), "autovacuum = off");
    // Larger tables come first.
    for (table, rows) in [("first", 4000), ("renamed", 3000), ("dropped", 2000), ("failing", 1000)] {
        server.sql(
            "postgres",
            &format!(
                "CREATE TABLE {table} AS SELECT generate_series(1, {rows}) n; CREATE INDEX ON {table} (n)"
            ),
        );
    }
    server.sql("postgres", "CREATE STATISTICS zero ON (1 / (n - 1)) FROM failing");
    let directory = tempfile::tempdir().unwrap();
    let cx = context(directory.path(), &Authority::new());
    let step = FullAnalyzeStep(Analyze { node: Some(server.node.clone()), jobs: 1, ..Analyze::default() });
    let session = sql::connect_any(&server.node).await.unwrap();
    session
        .batch_execute("BEGIN; ALTER TABLE public.renamed RENAME TO other; DROP TABLE public.dropped")
        .await
        .unwrap();
    let commit = async {
        while session.execute("SELECT FROM pg_locks WHERE NOT granted", &[]).await.unwrap() == 0 {}
        session.batch_execute("COMMIT").await.unwrap();
    };
    let error = tokio::join!(step.act(&cx), commit).0.unwrap_err();
    assert!(error.is(Code::AnalyzeFailed) && error.message.contains("public.failing"), "{error}");
    assert_eq!(step.probe(&cx).await.unwrap(), Probe::Ready);

    server.sql("postgres", "DROP STATISTICS zero");
    step.act(&cx).await.unwrap();
    assert_ne!(step.probe(&cx).await.unwrap(), Probe::Ready);
    let counts =
        "SELECT string_agg(relname || ' ' || analyze_count, ', ' ORDER BY relname) FROM pg_stat_user_tables";
    assert_eq!(server.sql("postgres", counts).trim(), "failing 1, first 1, other 1");
}
