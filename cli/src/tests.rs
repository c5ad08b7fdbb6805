//! The command line against a real coordinator and scripted agents: each subcommand's effect and exit code.

use std::path::PathBuf;

use clap::{CommandFactory, Parser};
use pgleap_common::tls::Role;
use pgleap_core::codes::{Occasion, shown};
use pgleap_proto::agent::compare_request::What;
use pgleap_proto::agent::definitions_request::State;
use pgleap_proto::agent::{Definition, DefinitionPart, ObjectName, Progress};
use pgleap_proto::fleet::{
    AuditRequest, BalancerStatus, LagStatus, NodeStatus, OperationStatus, PhaseTime, StatusReply,
    StatusRequest, StepStatus, TrafficStatus, WalStatus,
};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Comparison, KeptWal};
use pgleap_proto::{Code, Diagnostic};

use super::output::Out;
use super::{Cli, Failure, Outcome, run};
use pgleap_coordinator::testing::Behaviour;
use pgleap_coordinator::testing::fixture::{Fixture, Serving, WAVES, fixture, held_up};

/// A user with a certificate.
struct User {
    coordinator: String,
    tls_dir: PathBuf,
}

impl User {
    fn new(fixture: &Fixture, serving: &Serving, role: Role) -> User {
        User { coordinator: serving.address.clone(), tls_dir: fixture.pki.issue(role, "alice") }
    }

    fn cli(&self, line: &str) -> Cli {
        let tls_dir = self.tls_dir.display().to_string();
        let connection = ["pgleap", "--coordinator", &self.coordinator, "--tls-dir", &tls_dir];
        Cli::try_parse_from(connection.into_iter().chain(line.split(' '))).unwrap()
    }

    async fn run(&self, line: &str) -> Outcome {
        let cli = self.cli(line);
        run(cli.command, &cli.connection, "1.0", &mut Out::new(cli.json)).await
    }

    async fn apply(&self, fleet: &str) {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), fleet).unwrap();
        self.run(&format!("fleet apply {}", file.path().display())).await.unwrap();
    }

    /// Runs a subcommand with `--json` and checks that each line on stdout is one JSON object.
    async fn json(&self, line: &str) -> Outcome {
        let cli = self.cli(&format!("--json {line}"));
        let mut out = Out::captured(cli.json);
        let outcome = run(cli.command, &cli.connection, "1.0", &mut out).await;
        let printed = out.data();
        assert!(printed.ends_with('\n'), "{line} printed {printed:?}");
        for text in printed.lines() {
            let value: serde_json::Value =
                serde_json::from_str(text).unwrap_or_else(|error| panic!("{line}: {error}: {text}"));
            assert!(value.is_object(), "{line}: {text}");
        }
        outcome
    }

    async fn stdout(&self, line: &str) -> String {
        let cli = self.cli(line);
        let mut out = Out::captured(cli.is_json());
        run(cli.command, &cli.connection, "1.0", &mut out).await.unwrap();
        out.data()
    }

    async fn refused(&self, line: &str) -> Diagnostic {
        match self.run(line).await {
            Err(Failure::Refused(error)) => error,
            other => panic!("{line}: {other:?}"),
        }
    }

    async fn status(&self) -> StatusReply {
        let mut client = self.cli("status").connection.open().await.unwrap();
        client.status(StatusRequest { name: String::new(), brief: true }).await.unwrap().into_inner()
    }

    async fn state(&self, cluster: &str) -> String {
        let status = self.status().await;
        let found = status.operations.into_iter().find(|operation| operation.cluster == cluster).unwrap();
        format!("{}{}", found.state, if found.held.is_empty() { "" } else { ", held" })
    }
}

#[test]
fn invalid_usage_is_rejected() {
    Cli::command().debug_assert();
    for wrong in [
        vec!["start"],
        vec!["start", "--all", "ledger"],
        vec!["hold"],
        vec!["status", "--brief", "--steps"],
        vec!["status", "-o", "yaml"],
        vec!["switch-reads", "ledger"],
        vec!["switch-reads", "ledger", "101%"],
        vec!["switch-reads", "ledger", "10", "--percent", "20"],
    ] {
        let line = std::iter::once("pgleap").chain(wrong.iter().copied());
        assert!(Cli::try_parse_from(line).is_err(), "{wrong:?}");
    }
}

#[test]
fn aliases_parse_like_the_original_spelling() {
    let parse = |line: &str| {
        let cli = Cli::try_parse_from(std::iter::once("pgleap").chain(line.split(' '))).unwrap();
        format!("{:?} {}", cli.command, cli.is_json())
    };
    for (alias, original) in [
        ("list", "status"),
        ("ls ledger", "status ledger"),
        ("upgrade ledger", "start ledger"),
        ("cutover ledger --dry-run", "switchover ledger --dry-run"),
        ("rollback ledger", "reverse ledger"),
        ("abort ledger", "cancel ledger"),
        ("pause ledger", "hold ledger"),
        ("resume ledger", "proceed ledger"),
        ("log ledger -f", "logs ledger --follow"),
        ("plan ledger -s", "plan ledger --summary"),
        ("check ledger --fix-sql", "check ledger --cures"),
        ("retry ledger --copy-rows", "retry ledger --carry"),
        ("status -o json", "status --json"),
        ("--output json fleet show", "fleet show --json"),
        ("status --format=text", "status"),
        ("switch-reads ledger --percent 10%", "switch-reads ledger --percent 10"),
        ("validate ledger --sample 5%", "validate ledger --sample 5"),
        ("web --hours 1d", "web --hours 24"),
        (
            "pki issue --dir ca --role agent --name db1 --out db1 --days 90d",
            "pki issue --dir ca --role agent --name db1 --out db1 --days 90",
        ),
    ] {
        assert_eq!(parse(alias), parse(original), "{alias}");
    }
}

#[test]
fn status_becomes_a_failure_with_its_code() {
    let code = |status: tonic::Status| match Failure::from(status) {
        Failure::Refused(error) => (1, shown(Occasion::Command("status"), &error)),
        Failure::Unreachable(error) => (4, shown(Occasion::Command("status"), &error)),
        other => panic!("{other:?}"),
    };
    let typed = |code, status| Diagnostic::new(code, "any wording").into_status(status);
    assert_eq!(code(typed(Code::NoSuchOperation, tonic::Code::NotFound)), (1, "PGL-8001".into()));
    assert_eq!(code(typed(Code::NoQuorum, tonic::Code::Unavailable)), (4, "PGL-6102".into()));
    assert_eq!(code(tonic::Status::unavailable("transport error")), (4, "PGL-6101".into()));
}

#[tokio::test]
async fn familiar_spellings_work_through_an_upgrade() {
    let fixture = Fixture::movable().await;
    let serving = fixture.serve().await;
    let alice = User::new(&fixture, &serving, Role::Operator);
    alice.apply(&fixture.toml).await;
    assert_eq!(alice.stdout("version").await, "pgleap 1.0\n");
    assert!(alice.stdout("status ledger").await.contains("pgleap check ledger"));
    assert!(alice.refused("status ledger --json").await.is(Code::NoOperationStarted));
    assert!(alice.refused("status ledgre").await.is(Code::NoSuchOperation));
    let summary = alice.stdout("plan ledger --summary").await;
    assert!(
        summary.lines().count() < 20 && alice.stdout("plan ledger").await.starts_with(&summary),
        "{summary}"
    );

    alice.run("upgrade ledger --accept-warnings").await.unwrap();
    alice.run("watch ledger --until-idle").await.unwrap();
    assert!(alice.refused("rollback ledger").await.hint.contains("pgleap cancel ledger"));
    alice.run("switch-reads ledger 20").await.unwrap();
    alice.run("switch-reads ledger 10%").await.unwrap();
    let status: serde_json::Value = serde_json::from_str(&alice.stdout("list -o json").await).unwrap();
    assert_eq!(status["operations"][0]["traffic"]["reads"], 10);
    let logs = alice.stdout("logs ledger").await;
    assert!(!logs.is_empty() && alice.stdout("events ledger --logs").await.starts_with(&logs), "{logs}");
    serving.stop().await;
}

#[tokio::test]
async fn with_json_every_subcommand_prints_only_json() {
    let fixture = Fixture::movable().await;
    let release = held_up(&fixture, 1, "convert.publish");
    fixture.agents[2].script("upgrade.upgrade", [Behaviour::Fail("disk full")]);
    let serving = fixture.serve().await;
    let alice = User::new(&fixture, &serving, Role::Operator);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), &fixture.toml).unwrap();
    let apply = format!("fleet apply {}", file.path().display());
    for line in
        ["fleet show", "status", &apply, "fleet show", "check ledger", "plan ledger", "members", "status"]
    {
        alice.json(line).await.unwrap();
    }
    // Hold, proceed, stop, retry.
    for line in ["start ledger --accept-warnings", "hold ledger --at upgrade", "status ledger --brief"] {
        alice.json(line).await.unwrap();
    }
    release.send(true).unwrap();
    for line in ["watch ledger --until-idle", "status ledger", "proceed ledger"] {
        alice.json(line).await.unwrap();
    }
    let stopped = alice.json("watch --until-idle").await;
    assert!(matches!(stopped, Err(Failure::Stopped)), "{stopped:?}");
    for line in ["status ledger", "retry ledger", "watch ledger --until-idle", "events ledger --logs"] {
        alice.json(line).await.unwrap();
    }
    // Cancel, with a permanently lost host.
    fixture.agents[2].script("upgrade.upgrade", [Behaviour::Fail("no such host")]);
    let stopped = alice.json("cancel ledger --yes --wait").await;
    assert!(matches!(stopped, Err(Failure::Stopped)), "{stopped:?}");
    for line in ["abandon ledger db3 --yes", "watch ledger --until-idle"] {
        alice.json(line).await.unwrap();
    }
    assert_eq!(alice.state("ledger").await, "cancelled");
    for line in ["start ledger --accept-warnings", "cancel ledger --yes", "watch ledger --until-idle"] {
        alice.json(line).await.unwrap();
    }
    // Switchover, rollback, switchover, finish.
    for line in
        ["start ledger --accept-warnings", "watch ledger --until-idle", "switch-reads ledger --percent 30"]
    {
        alice.json(line).await.unwrap();
    }
    alice.json("diff ledger").await.unwrap();
    // The new primary is running at this point.
    fixture.agents[2].inspected(fixture.facts("db1"));
    alice.json("switchover ledger").await.unwrap();
    for line in ["status", "reverse ledger", "switchover ledger --no-wait", "watch ledger --until-idle"] {
        alice.json(line).await.unwrap();
    }
    for line in ["finish ledger --yes", "status", "events ledger", "audit", "audit --cluster ledger"] {
        alice.json(line).await.unwrap();
    }
    assert_eq!(alice.state("ledger").await, "finished");
    serving.stop().await;
}

#[tokio::test]
async fn diff_fails_only_for_unreplicated_schema_changes() {
    let fixture = Fixture::movable().await;
    let serving = fixture.serve().await;
    let alice = User::new(&fixture, &serving, Role::Operator);
    alice.apply(&fixture.toml).await;
    alice.run("start ledger --accept-warnings").await.unwrap();
    alice.run("watch ledger --until-idle").await.unwrap();
    let table = |kind: &str, number: u64| {
        let part = DefinitionPart {
            subject: "column id".into(),
            aspect: "type".into(),
            text: kind.into(),
            digest: number,
            normal_digest: number,
            widthless_digest: number,
        };
        let object = ObjectName { database: "app".into(), kind: "table".into(), name: "public.t".into() };
        vec![Definition {
            is_resynchronized: false,
            has_maintenance: false,
            maintained: Vec::new(),
            object: Some(object),
            digest: number,
            normal_digest: number,
            parts: vec![part],
        }]
    };
    let (old, new) = (&fixture.agents[0], &fixture.agents[2]);
    old.defines(State::Now, table("integer", 4));
    new.defines(State::Now, table("bigint", 8));
    let unknown = alice.run("diff ledger").await;
    assert!(
        matches!(unknown, Err(Failure::NeedsAttention)),
        "the origin of the change is unknown: {unknown:?}"
    );
    for time in [State::OldAtConversion, State::NewAtConversion] {
        new.defines(time, table("integer", 4));
    }
    alice.json("diff ledger").await.unwrap();
    old.defines(State::Now, table("numeric", 12));
    let changed = alice.run("diff ledger").await;
    assert!(matches!(changed, Err(Failure::NeedsAttention)), "{changed:?}");

    let viewer = User::new(&fixture, &serving, Role::Viewer);
    let refused = viewer.refused("diff ledger").await;
    assert!(refused.is(Code::PermissionDenied), "{refused}");
    let mut client = alice.cli("audit").connection.open().await.unwrap();
    let entries = client.audit(AuditRequest::default()).await.unwrap().into_inner().entries;
    let logged = entries.iter().filter(|entry| entry.verb == "diff").count();
    assert_eq!(logged, 4, "three comparisons and a refusal");
    serving.stop().await;
}

#[tokio::test]
async fn validate_runs_on_the_subscriber() {
    let fixture = Fixture::movable().await;
    let serving = fixture.serve().await;
    let alice = User::new(&fixture, &serving, Role::Operator);
    alice.apply(&fixture.toml).await;
    assert!(alice.refused("validate ledger").await.is(Code::NoOperationStarted));
    alice.run("start ledger --accept-warnings").await.unwrap();
    alice.run("watch ledger --until-idle").await.unwrap();
    let differs = alice.run("validate ledger --tables orders,audit.* --sample 5 --indexes").await;
    assert!(matches!(differs, Err(Failure::NeedsAttention)), "{differs:?}");
    fixture.agents[2].inspected(fixture.facts("db1"));
    alice.run("switchover ledger").await.unwrap();
    let differs = alice.run("validate ledger --resume").await;
    assert!(matches!(differs, Err(Failure::NeedsAttention)), "{differs:?}");

    let requests = |agent: usize| -> Vec<What> {
        fixture.agents[agent].compared().into_iter().filter_map(|request| request.what).collect()
    };
    let [What::Rows(forward), What::Indexes(indexes)] = &requests(2)[..] else { panic!("{:?}", requests(2)) };
    assert_eq!((forward.tables.join(" ").as_str(), forward.sample_percent), ("orders audit.*", 5));
    assert_eq!((indexes.tables.len(), indexes.databases.len()), (2, forward.slots.len()));
    let [What::Rows(back)] = &requests(0)[..] else { panic!("{:?}", requests(0)) };
    let name = |node: &Option<Node>| node.as_ref().unwrap().name.clone();
    assert_eq!(name(&back.node), name(&forward.publisher_node));
    assert_eq!(name(&back.publisher_node), name(&forward.node));
    assert_ne!(back.subscription, forward.subscription);
    assert_ne!(back.slots[0].slot, forward.slots[0].slot);
    assert!(back.resume && !forward.resume);

    let viewer = User::new(&fixture, &serving, Role::Viewer);
    assert!(viewer.refused("validate ledger").await.is(Code::PermissionDenied));
    serving.stop().await;
}

/// Covers a running operation, a stopped one, one after a switchover, one that has just become ready for
/// switchover, and one that has finished.
#[test]
fn status_screen() {
    let step = |title: &str, host: &str, state: &str, seconds: f64| StepStatus {
        title: title.into(),
        host: host.into(),
        state: state.into(),
        seconds,
        remaining_seconds: -1.0,
        ..StepStatus::default()
    };
    let phase = |name: &str, seconds: f64, complete: bool| PhaseTime { name: name.into(), seconds, complete };
    let operation = |cluster: &str, state: &str, phase: &str, next: &str| OperationStatus {
        cluster: cluster.into(),
        operation: format!("{cluster}-9fce8c"),
        old_major: 15,
        new_major: 18,
        state: state.into(),
        phase: phase.into(),
        started_at: "2026-11-28T04:54:50.123Z".into(),
        started_by: "operator alice".into(),
        steps_done: 20,
        steps_total: 48,
        next: next.into(),
        ..OperationStatus::default()
    };
    let progress = |done, total, unit: &str| Progress {
        details: Vec::new(),
        done,
        total,
        unit: unit.into(),
        message: "base".into(),
        diagnostic: None,
    };
    let running = OperationStatus {
        steps: vec![
            step("Publish all tables of every database of o1", "o1", "done", 0.3),
            StepStatus {
                progress: Some(progress(3 << 30, 4 << 30, "bytes")),
                remaining_seconds: 70.0,
                ..step("Clone n1 from o2, or adopt it", "n1", "running", 210.0)
            },
            StepStatus {
                message: "agent of host \"n2\" at 10.0.0.4:7432 is unreachable since 04:55".into(),
                ..step("Stop n2", "n2", "blocked", 12.0)
            },
            step("Upgrade n1 with pg_upgrade --link", "n1", "pending", 0.0),
        ],
        phases: vec![phase("check", 4.1, true), phase("seed", 222.0, false)],
        lag: vec![
            LagStatus { database: "app".into(), bytes: 25_800, active: true },
            LagStatus { database: "shop".into(), bytes: 5 << 20, active: false },
            LagStatus { database: "log".into(), bytes: -1, active: false },
        ],
        wal: Some(WalStatus {
            kept_for: "new".into(),
            age_seconds: None,
            kept: Some(KeptWal {
                bytes: 3 << 30,
                free_bytes: 210 << 30,
                full_in_seconds: Some(273_600),
                ..KeptWal::default()
            }),
        }),
        held: "held by operator bob since 04:58, at the phase convert".into(),
        ..operation("ledger", "running", "seed", "pgleap watch ledger")
    };
    let stopped = OperationStatus {
        steps: vec![StepStatus { message: "disk full".into(), ..step("Analyze n1", "n1", "failed", 3.0) }],
        reason: "step upgrade.analyze failed on host n1: disk full".into(),
        evidence: vec!["vacuumdb: error: could not extend file".into()],
        ..operation("shop", "stopped", "upgrade", "pgleap retry shop   (or: pgleap cancel shop)")
    };
    let node = |name: &str, side: &str, fenced, lag_bytes, lag_ms| NodeStatus {
        scope: String::new(),
        name: name.into(),
        side: side.into(),
        role: "leader".into(),
        fenced,
        lag_bytes,
        lag_ms,
        reason: if lag_bytes < 0 { "the agent is unreachable".into() } else { String::new() },
        being_looked_at: false,
        strays: String::new(),
        age_seconds: None,
        fence_unknown: false,
    };
    let traffic = TrafficStatus {
        writer: "new".into(),
        switchovers: 1,
        reads: 100,
        nodes: vec![node("o1", "old", true, 25_800, 225), node("n1", "new", false, -1, -1)],
        comparisons: vec![
            Comparison {
                seconds_ago: 185,
                tables: 2,
                differing: 1,
                scope: "tables o*".into(),
                rows: 7,
                ..Comparison::default()
            },
            Comparison { seconds_ago: 7620, tables: 120, rows: 6_000_000, ..Comparison::default() },
        ],
        ..TrafficStatus::default()
    };
    let waiting = OperationStatus {
        traffic: Some(traffic),
        reason: "burn-in: the old cluster replicates from the new one".into(),
        ..operation("audit", "waiting", "route", "pgleap finish audit   (or: pgleap reverse audit)")
    };
    // Just ready for switchover: the agents and HAProxy have not completed their first checks.
    let unknown = |name: &str, role: &str| NodeStatus {
        role: role.into(),
        reason: "the agent does not monitor this node".into(),
        being_looked_at: true,
        ..node(name, "new", role == "leader", -1, -1)
    };
    let traffic = TrafficStatus {
        writer: "old".into(),
        nodes: vec![node("o1", "old", false, 0, 0), unknown("n1", "leader"), unknown("n2", "unknown")],
        balancers: vec![BalancerStatus {
            name: "lb1".into(),
            reason: "HAProxy's checks have not found a server of either cluster up yet".into(),
            being_looked_at: true,
            ..BalancerStatus::default()
        }],
        ..TrafficStatus::default()
    };
    let reached = OperationStatus {
        traffic: Some(traffic.clone()),
        reason: "burn-in: the new cluster replicates from the old one".into(),
        ..operation("crm", "waiting", "route", "pgleap switchover crm")
    };
    let over = OperationStatus {
        traffic: Some(traffic),
        steps: vec![step("Publish all tables of every database of o1", "o1", "undone", 0.3)],
        phases: vec![phase("check", 4.1, true)],
        lag: vec![LagStatus { database: "app".into(), bytes: -1, active: false }],
        over: "PostgreSQL 18 serves on n1 and n2; the old cluster (PostgreSQL 15) is permanently fenced"
            .into(),
        left: vec![
            "backups and archive: set up its own".into(),
            "the old servers, o1 and o2, still run: stop them".into(),
        ],
        ..operation("hr", "finished", "check", "")
    };
    let reply = StatusReply { operations: vec![running, stopped, waiting], ..StatusReply::default() };
    let text = super::status::render(&Out::captured(false), &reply, false);
    pgleap_core::golden::check("cli/src/golden/status.txt", &(text + "\n"));
    let reply = StatusReply { operations: vec![reached, over], ..StatusReply::default() };
    let text = super::status::render(&Out::captured(false), &reply, false);
    pgleap_core::golden::check("cli/src/golden/status_plain.txt", &(text + "\n"));
}

#[tokio::test]
async fn rollout_is_started_held_and_resumed() {
    let fixture = fixture(WAVES).await;
    let release = held_up(&fixture, 2, "upgrade.upgrade");
    fixture.agents[3].script("upgrade.upgrade", [Behaviour::Fail("disk full")]);
    let serving = fixture.serve().await;
    let alice = User::new(&fixture, &serving, Role::Operator);
    alice.apply(&fixture.toml).await;
    alice.run("--json start --all --accept-warnings").await.unwrap();
    let rollout = alice.status().await.summary.unwrap().rollouts.remove(0).rollout;
    // A held rollout admits no operation.
    let is_admitted = || fixture.agents[1].calls().iter().any(|call| call.step == "upgrade.upgrade");
    pgleap_coordinator::testing::poll("the canary runs", is_admitted).await;
    alice.run(&format!("hold {rollout}")).await.unwrap();
    alice.run("hold canary --at route").await.unwrap();
    release.send(true).unwrap();
    // `watch` exits successfully at the hold.
    alice.run("watch canary --until-idle").await.unwrap();
    assert_eq!(alice.state("canary").await, "running, held");
    alice.run("status").await.unwrap();
    alice.run("proceed canary").await.unwrap();
    alice.run("watch canary --until-idle").await.unwrap();
    assert_eq!(
        (alice.state("canary").await, alice.state("ledger").await),
        ("waiting".into(), "queued".into())
    );
    alice.run(&format!("proceed {rollout}")).await.unwrap();
    // Shop waits for a host of the canary, ledger fails.
    let ended = alice.run("watch ledger --until-idle").await;
    assert!(matches!(ended, Err(Failure::Stopped)), "{ended:?}");
    let refused = alice.refused("proceed ledger").await;
    assert!(refused.is(Code::NothingOnHold), "{refused}");
    assert!(alice.refused(&format!("hold {rollout} --at seed")).await.is(Code::CannotHold));
    alice.run(&format!("cancel --yes {rollout}")).await.unwrap();
    assert_eq!(
        (alice.state("shop").await, alice.state("ledger").await),
        ("cancelled".into(), "stopped".into())
    );
    let bob = User::new(&fixture, &serving, Role::Viewer);
    assert!(bob.refused("hold canary").await.is(Code::PermissionDenied), "a viewer changed something");
    bob.run(&format!("--json status {rollout}")).await.unwrap();
    serving.stop().await;
}
