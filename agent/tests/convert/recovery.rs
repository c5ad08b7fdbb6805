//! Standbys that need a long time to reach a consistent state.

use std::path::Path;

use pgleap_host::pg::server_log::ServerLog;
use pgleap_host::pg::standby::{Goal, wait_for, write_identity};
use pgleap_host::pg::{auto_conf, ctl};
use pgleap_system::error::{Code, StepError};

use crate::exact::standby;
use crate::on_servers;
use crate::servers::{Servers, conninfo};

#[test]
fn steps_wait_for_a_recovery_that_outlasts_their_timeouts() {
    on_servers("recovery::steps_wait_for_a_recovery_that_outlasts_their_timeouts", async |servers| {
        let (errors, _) = restart_with(servers, "sleep 4; false").await;
        assert_eq!(errors.map(|error| error.map(|it| it.to_string())), [None, None]);
    });
}

#[test]
fn steps_fail_if_the_recovery_stands_still_and_do_not_flood_the_log() {
    on_servers(
        "recovery::steps_fail_if_the_recovery_stands_still_and_do_not_flood_the_log",
        async |servers| {
            let ([waited, repeated], log) =
                restart_with(servers, "echo ERROR: the archive hangs >&2; sleep 300").await;
            let waited = waited.unwrap();
            assert!(waited.is(Code::StandbyNotStreaming) && repeated.is_some(), "{waited}");
            assert!(waited.evidence.iter().any(|line| line.contains("the archive hangs")), "{waited:?}");
            let refusals = log.iter().filter(|line| line.contains("FATAL:  the database system is")).count();
            assert!(refusals < 10, "{refusals} connections were refused");
        },
    );
}

/// Restarts a standby that has 20 WAL segments to replay. Returns the errors of two waits for it, and its log.
async fn restart_with(servers: &Servers, restore_command: &str) -> ([Option<StepError>; 2], Vec<String>) {
    let (old, node) = (servers.old_leader("o1"), servers.node("n1"));
    let source = format!("host=127.0.0.1 port={} user=postgres", old.port);
    servers.run("pg_basebackup", &["-d", &source, "-D", &node.data_dir, "-R", "-N", "-c", "fast"]);
    write_identity(&node).unwrap();
    servers.start(&node);
    for _ in 0..20 {
        servers.sql(&old, "postgres", "SELECT pg_logical_emit_message(false, '', ''), pg_switch_wal()").await;
    }
    let (cx, upstream) = (servers.context("wait"), conninfo(&old));
    let goal = Goal::all_of(&pgleap_postgres::upstream::identify(&node, &upstream).await.unwrap(), 0);
    wait_for(&cx, &node, &upstream, goal, &ServerLog::from_now(&node)).await.unwrap();

    // Without a restartpoint, it replays all these segments again before it accepts connections.
    servers.stop(&node);
    auto_conf::edit(Path::new(&node.data_dir), &[("restore_command", Some(restore_command))]).unwrap();
    let log = ServerLog::from_now(&node);
    ctl::manager(&node).launch(&[]).await.unwrap();
    // The step is repeated as after a restart of the agent.
    let (waited, repeated) = tokio::join!(
        wait_for(&cx, &node, &upstream, goal, &log),
        servers.step("start", standby(&node, &old, "", 0))
    );
    ([waited.err(), repeated.err()], log.lines())
}
