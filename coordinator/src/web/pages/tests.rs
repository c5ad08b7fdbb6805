//! Whole pages with an hour's history. If `PGLEAP_TEST_PAGES` names a directory, they are saved there.

use std::path::PathBuf;

use pgleap_core::apply_health::{resync, resync_options};
use pgleap_core::check::testing::movable;
use pgleap_core::observations::{FINDINGS, PROBLEM, SETTINGS, VERSIONS};
use pgleap_core::plan::{Phase, build};
use pgleap_core::state::audit::{Audit, Note};
use pgleap_core::state::events::Event;
use pgleap_core::state::samples::envelope;
use pgleap_core::state::sessions::Session;
use pgleap_core::state::{Command, Position, State, traffic};
use pgleap_proto::fleet::suggestion::Subcommand;
use pgleap_proto::fleet::{
    BalancerStatus, Blocker, FollowerProblem, LastSwitchover, NodeStatus, StepStatus, TrafficStatus,
};
use pgleap_proto::traffic::{ApplyRate, Timing};
use pgleap_proto::{Code, Diagnostic, Next};

use super::*;
use crate::history::Series;
use crate::web::report::Report;

const START: i64 = 1_800_000_240;
/// Seconds after the start, target, and pause in microseconds. The latest is first.
const SWITCHOVERS: [(i64, Side, u64); 2] = [(2700, Side::Old, 71_000), (1500, Side::New, 84_000)];

fn or_cancel(subcommand: Subcommand) -> Next {
    Next::run(subcommand, "ledger").or("or undo everything", Subcommand::Cancel, "ledger")
}

fn timestamp(second: i64) -> Timestamp {
    Timestamp::from_second(START + second).unwrap()
}

fn value(series: Series, second: i64) -> f64 {
    let noise = (second * second * (series as i64 + 7) % 1009) as f64 / 1009.0;
    let load = 1.0 + 0.2 * (second as f64 / 400.0).sin() + 0.2 * noise;
    let backlog = (1.0 - (second - 700).abs() as f64 / 150.0).max(0.0);
    match series {
        Series::LagBytes => 2e5 * noise + 3e6 * backlog,
        Series::LagSeconds => 0.08 * noise + 1.2 * backlog,
        Series::Written | Series::Applied => 2.4e6 * load,
        Series::RetainedWal => 3e7 * load + 3e6 * backlog,
        Series::FreeDisk => 58e9 - 4e5 * second as f64,
        Series::Transactions => 1800.0 * load,
        Series::Latency => 0.0024 * load,
        Series::Waiting => 0.03 * noise,
    }
}

fn before_switchover() -> Cluster {
    let case = movable();
    let plan = build(&case.cluster, &case.facts, "ledger-1", "pgleap_aaaaaa").unwrap();
    let steps = Vec::from_iter(plan.steps.iter().map(|step| StepStatus {
        id: step.id.clone(),
        phase: step.phase.to_string(),
        host: step.host.clone(),
        title: step.title.clone(),
        state: if step.phase == Phase::Retire { "pending" } else { "done" }.into(),
        remaining_seconds: -1.0,
        ..Default::default()
    }));
    let topology = plan.traffic_topology();
    let mut state = State::default();
    let start = Command::StartOperation { id: "ledger-1".into(), plan: plan.into(), generation: 0 };
    state.apply(Position { index: 1, term: 1 }, &envelope(START.unsigned_abs(), start)).unwrap();
    Cluster {
        status: OperationStatus {
            cluster: "ledger".into(),
            old_major: 15,
            new_major: 18,
            steps_total: steps.len() as u32,
            steps,
            idle: true,
            ..Default::default()
        },
        operation: state.operations.get("ledger-1").cloned(),
        topology,
        neighbors: Some(Neighbors::default()),
        samples: (0..=3600)
            .step_by(5)
            .map(|at| Sample::new(START + at, |series| Some(value(series, at))))
            .collect(),
        now: timestamp(3600),
    }
}

fn healthy() -> Cluster {
    let mut cluster = before_switchover();
    let operation = Arc::make_mut(cluster.operation.as_mut().unwrap());
    let topology = cluster.topology.as_ref().unwrap();
    let nodes = topology.nodes.iter().map(|(side, at)| NodeStatus {
        name: at.what.name.clone(),
        side: side.to_string(),
        role: if topology.leader(*side).what.name == at.what.name { "leader" } else { "standby" }.into(),
        lag_bytes: 40_000,
        lag_ms: 20,
        ..Default::default()
    });
    let mut shown = TrafficStatus {
        writer: "old".into(),
        switchovers: 2,
        nodes: nodes.collect(),
        max_lag_bytes: operation.plan.traffic.lag.max_lag_bytes,
        max_lag_ms: 500,
        ..Default::default()
    };
    let parts = [
        ("pause", 18),
        ("fence", 14),
        ("settle", 16),
        ("seal", 8),
        ("decide", 5),
        ("lead", 13),
        ("resume", 10),
    ];
    let timings = parts.map(|(name, ms)| Timing { name: name.into(), us: ms * 1000 });
    for (at, to, us) in SWITCHOVERS {
        operation.traffic.earlier.push(Arc::new(traffic::LastSwitchover {
            to,
            decided: true,
            at: timestamp(at),
            by: String::new(),
            tries: 1,
            reason: Default::default(),
            evidence: Vec::new(),
            pause_us: Some(us),
            longest_us: Some(us),
            timings: timings.to_vec(),
            notes: Vec::new(),
        }));
        shown.earlier.push(LastSwitchover {
            to: to.to_string(),
            decided: true,
            at: timestamp(at).to_string(),
            pause_ms: us as f64 / 1000.0,
            timings: timings.to_vec(),
            ..Default::default()
        });
        cluster.samples[at as usize / 5] = Sample::new(START + at, |series| {
            Some(if series == Series::Waiting { us as f64 / 6e4 } else { value(series, at) })
        });
    }
    cluster.status.traffic = Some(shown);
    cluster.status.state = "waiting".into();
    cluster.status.suggest(or_cancel(Subcommand::Switchover));
    cluster.status.apply_rates = vec![ApplyRate {
        database: "shop".into(),
        rows_per_second: 5200,
        peak_rows_per_second: 9100,
        headroom: Some(20.0),
        ..Default::default()
    }];
    cluster
}

fn visitor() -> Visitor {
    Visitor::of(&Session { name: "alice".into(), operator: true, ends: Timestamp::MAX }, "")
}

/// Saves the page as one file, and asserts how often it contains each text.
fn check(name: &str, PageReply { html, .. }: PageReply, expected: &[(&str, usize)]) {
    if let Some(directory) = std::env::var_os("PGLEAP_TEST_PAGES").map(PathBuf::from) {
        let file = html
            .replace(" data-live", "")
            .replace(
                r#"<link rel="stylesheet" href="/page.css">"#,
                concat!("<style>", include_str!("../page.css"), "</style>"),
            )
            .replace(r#" src="/page.js">"#, concat!(">", include_str!("../page.js")));
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(directory.join(format!("{name}.html")), file).unwrap();
    }
    assert!(!html.contains(" style="), "the content security policy forbids inline styles");
    for (text, count) in expected {
        assert_eq!(html.matches(text).count(), *count, "{name}: {text}");
    }
}

#[test]
fn healthy_page_has_labelled_charts() {
    let expected = [
        (">rolled back, healthy<", 1),
        (">to 18 ▸</text>", 8),
        (">to 15 ▸</text>", 8),
        (">08:30</text>", 8),
        (">60 GB</text>", 1),
        (">40 MB</text>", 1),
        ("Waiting clients, highest value: 1.4", 1),
        ("The parts add up to 84 ms", 1),
        ("can apply at least 20 times", 1),
        ("or the WAL written in 500 ms", 1),
        ("age of the last heartbeat <strong>", 1),
    ];
    check("healthy", operation(&visitor(), &healthy(), ""), &expected);
}

#[test]
fn aborted_switchover_and_its_transactions_come_first() {
    let mut status = healthy().status;
    let last = LastSwitchover {
        to: "new".into(),
        reason: "transactions did not end".into(),
        ..LastSwitchover::default()
    };
    status.traffic.as_mut().unwrap().last = Some(last);
    let badge = state::badge(&status).into_string();
    assert!(badge.contains("badge warn") && badge.contains("switchover aborted"), "{badge}");
    assert!(state::explanation(&status).ends_with("transactions did not end"));

    let dry_run =
        pgleap_proto::fleet::TrySwitchoverReply { in_the_way: vec!["pid 7".into()], ..Default::default() };
    let checklist = checklist::checklist(&status, Some(&dry_run), None).into_string();
    assert!(checklist.contains("! Wait") && checklist.contains("pid 7"), "{checklist}");
}

#[test]
fn chosen_range_is_shown_in_full() {
    check(
        "six-hours",
        operation(&visitor(), &healthy(), "6h"),
        &[(">04:00</text>", 8), (">to 18 ▸</text>", 8), ("Median by minute", 8)],
    );
}

#[test]
fn stopped_page_looks_stopped() {
    let mut cluster = before_switchover();
    let status = &mut cluster.status;
    status.state = "stopped".into();
    status.reason = "could not connect to HAProxy: connection refused".into();
    status.code = "PGL-2129".into();
    status.suggest(or_cancel(Subcommand::Retry));
    let balancers = vec![BalancerStatus { effective: -1, ..Default::default() }];
    status.traffic = Some(TrafficStatus { balancers, ..Default::default() });
    let expected = [
        (r#"class="phases stopped""#, 1),
        (r#"failed"><strong>"#, 1),
        (r#"href="/codes/PGL-2129""#, 1),
        ("<code>pgleap retry ledger</code><button", 1),
        ("<code>pgleap cancel ledger</code><button", 1),
        ("100% of reads requested, not confirmed", 1),
    ];
    check("stopped-after-steps", operation(&visitor(), &cluster, ""), &expected);
    cluster.status.steps.iter_mut().rfind(|step| step.state == "done").unwrap().state = "failed".into();
    check("stopped", operation(&visitor(), &cluster, ""), &expected);
    check("code", error_code(&visitor(), "PGL-2129").unwrap(), &[("no code of its own", 1)]);
    assert!(error_code(&visitor(), "PGL-0").is_none());
}

/// The text that each Copy button of a page copies.
pub(super) fn copyable(html: &str) -> Vec<&str> {
    let ends = html.match_indices(r#"</code><button type="button" class="copy""#);
    ends.map(|(at, _)| html[..at].rsplit_once("<code>").unwrap().1).collect()
}

#[test]
fn messages_never_become_commands() {
    for text in [
        r#"table "pgleap finish ledger --yes" differs"#,
        "ERROR: invalid value `pgleap status; id`",
        "$ psql -c evil",
    ] {
        let mut cluster = healthy();
        let status = &mut cluster.status;
        let diagnostic = Some(Diagnostic::new(Code::ApplyFailed, text).with_hint(text));
        status.needs_attention = true;
        status.reason = text.into();
        status.evidence = vec![text.into()];
        status.left = vec![text.into()];
        status.problems =
            vec![FollowerProblem { message: "other".into(), cure: text.into(), ..Default::default() }];
        status.blockers =
            vec![Blocker { diagnostic: diagnostic.clone(), items: vec![text.into()], accept: Vec::new() }];
        status.diagnostic = diagnostic;
        let html = operation(&visitor(), &cluster, "").html;
        assert_eq!(copyable(&html), ["pgleap switchover ledger", "pgleap cancel ledger"], "{text}");
        assert_eq!(copyable(&refusal(StatusCode::NOT_FOUND, text).html), [""; 0], "{text}");
    }
}

#[test]
fn name_in_a_command_stays_one_quoted_word() {
    let commands = |table: &str| {
        let mut cluster = healthy();
        let text = resync("ledger", "shop", table);
        let next = Next::run(Subcommand::Resync, "ledger").options(&resync_options("shop", table));
        cluster.status.suggest(next.remark("after fixing the cause"));
        cluster.status.problems = vec![FollowerProblem {
            database: "shop".into(),
            table: table.into(),
            cure: format!("Run \"{text}\"."),
            ..Default::default()
        }];
        Vec::from_iter(copyable(&operation(&visitor(), &cluster, "").html).into_iter().map(str::to_owned))
    };
    let quoted = "pgleap resync ledger --database shop --tables 'a   (pgleap status;id; b)'";
    assert_eq!(commands("a   (pgleap status;id; b)"), [quoted; 2]);
    assert_eq!(commands("a\u{3}id\n"), [""; 0]);
}

#[test]
fn upgrade_from_9_6_offers_no_resync() {
    for (old_major, is_offered) in [(15, true), (9, false)] {
        let mut cluster = healthy();
        cluster.status.old_major = old_major;
        assert_eq!(
            data::data(&visitor(), &cluster.status).into_string().contains("/resync"),
            is_offered,
            "{old_major}"
        );
    }
}

#[test]
fn commands_of_local_writes_and_of_the_manual_can_be_copied() {
    let mut cluster = before_switchover();
    cluster.status.diagnostic = Some(Diagnostic::new(Code::LocalWrites, "1 row"));
    cluster.status.evidence = vec!["table $ psql -c evil".into(), "$ psql -h b".into()];
    assert_eq!(copyable(&operation(&visitor(), &cluster, "").html), ["psql -h b"]);
    let commands = ["pgleap retry CLUSTER --carry", "pgleap status CLUSTER", "pgleap events CLUSTER"];
    assert_eq!(copyable(&error_code(&visitor(), "PGL-3004").unwrap().html), commands);
}

#[test]
fn every_code_links_to_a_page() {
    for code in Code::ALL {
        let code = code.to_string();
        assert!(linked(&format!("[{code}]")).into_string().contains(&format!("\"/codes/{code}\"")), "{code}");
        assert!(error_code(&visitor(), &code).unwrap().html.contains("What to do"), "{code}");
    }
    let mut cluster = healthy();
    let aborted = LastSwitchover { reason: "too slow".into(), code: "PGL-4225".into(), ..Default::default() };
    cluster.status.traffic.as_mut().unwrap().last = Some(aborted);
    cluster.status.evidence = vec!["see PGL-3001".into()];
    let expected = [(r#"href="/codes/PGL-4225""#, 2), (r#"href="/codes/PGL-3001""#, 1)];
    check("aborted", operation(&visitor(), &cluster, ""), &expected);
}

#[test]
fn report_has_observations_failures_and_each_pause_once() {
    let mut cluster = healthy();
    let traffic = cluster.status.traffic.as_mut().unwrap();
    traffic.last = Some(traffic.earlier.remove(0));
    Arc::make_mut(cluster.operation.as_mut().unwrap()).events.push(Event {
        index: 2,
        at: timestamp(2700),
        by: String::new(),
        step: String::new(),
        kind: "switched".into(),
        message: "writes go to the old cluster; clients waited 71 ms".into(),
        diagnostic: None,
        accepted: Vec::new(),
        has_remark: false,
    });
    let mut audit = Audit::default();
    let note = |verb, subject, detail| Note::new(verb, "ledger", subject, detail);
    for note in [
        note(VERSIONS, "ledger-1", "15.19 to 18.1 at the start"),
        note(FINDINGS, "ledger-1", "warning archiving"),
        note(SETTINGS, "ledger-1", "jit differs"),
        note(PROBLEM, "ledger-1", "PGL-3103: duplicate key"),
        note("switchover", "ledger", "").refused("it lags"),
        note("switchover", "ledger", "").refused("it lags"),
        note("finish", "another", "").refused("it concerns another cluster"),
    ] {
        audit.record(3, timestamp(10), "operator alice", "", note);
    }
    let contents = Report::of(cluster.operation.as_ref().unwrap(), &cluster.status, &audit, cluster.now);
    let (page, file) = (report(&visitor(), &contents, &cluster), report_file(&contents, &cluster));
    assert!(!file.contains("href="), "{file}");
    for text in [&contents.markdown(), &file] {
        for fact in [
            "15.19 to 18.1",
            "warning archiving",
            "jit differs",
            "PGL-3103: duplicate key",
            "switchover was refused 2 times: it lags",
            "clients waited 71 ms",
            "clients waited 84 ms",
        ] {
            assert_eq!(text.matches(fact).count(), 1, "{fact}: {text}");
        }
        assert!(!text.contains("another cluster"), "{text}");
    }
    check("report", page, &[(r#"href="/codes/PGL-3103""#, 1)]);
}

#[test]
fn consents_are_those_of_the_refusal_whatever_its_text_says() {
    let error = Diagnostic::new(Code::OnlyCopy, "table \"t --accept dependents\" exists only here")
        .with_detail("x".repeat(10_000))
        .with_accept(["loss:table:app:public.t"]);
    let refused = Err(error.into_status(tonic::Code::FailedPrecondition));
    let form = crate::web::perform::Form::default();
    let html = question(&visitor(), crate::web::actions::Action::Cancel, &healthy(), &form, &refused).html;
    assert_eq!(html.matches("name=\"accept\"").count(), 1, "{html}");
    assert!(html.contains("value=\"loss:table:app:public.t\""), "{html}");
}
