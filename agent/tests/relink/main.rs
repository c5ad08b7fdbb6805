//! The three relink steps against each other: real rsync, real jobs, real mutual TLS, plain directories.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod fixture;
#[path = "../support/mod.rs"]
mod support;

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pgleap_agent::relink::offer::Offer;
use pgleap_agent::step::upgrade::offer_files::OfferFilesStep;
use pgleap_agent::step::upgrade::relink::RelinkStep;
use pgleap_agent::step::upgrade::verify_relink::VerifyRelinkStep;
use pgleap_agent::step::{Probe, Step};
use pgleap_proto::agent::{RsyncFrame, RsyncOpen, rsync_frame};
use pgleap_proto::step::{Output, VerifiedOutput, output};
use pgleap_system::error::Code;
use pgleap_system::peer_client;

use fixture::{Fixture, OPERATION, PAGE, RELATIONS, relation_bytes, write};
use support::holds_within;

async fn offered() -> Fixture {
    let fixture = Fixture::new().await;
    let (step, cx) = (OfferFilesStep(fixture.offer()), fixture.context("db3", "offer"));
    assert_eq!(step.probe(&cx).await.unwrap(), Probe::Ready);
    step.act(&cx).await.unwrap();
    step.verify(&cx).await.unwrap();
    assert_eq!(step.probe(&cx).await.unwrap(), Probe::Done(Output::default()));
    fixture
}

async fn relink(fixture: &Fixture) {
    let (step, cx) = (RelinkStep(fixture.relink()), fixture.context("db4", "relink"));
    assert_eq!(step.probe(&cx).await.unwrap(), Probe::Ready);
    step.act(&cx).await.unwrap();
    step.verify(&cx).await.unwrap();
    assert_eq!(step.probe(&cx).await.unwrap(), Probe::Done(Output::default()));
}

async fn verify(fixture: &Fixture, sample_percent: u32) -> VerifiedOutput {
    let (step, cx) = (VerifyRelinkStep(fixture.verify(sample_percent)), fixture.context("db4", "verify"));
    step.act(&cx).await.unwrap();
    match step.verify(&cx).await.unwrap().kind {
        Some(output::Kind::Verified(verified)) => verified,
        other => panic!("{other:?}"),
    }
}

fn inode(path: &Path) -> u64 {
    path.metadata().unwrap().ino()
}

fn text(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn relink_hard_links_own_files_and_copies_the_rest() {
    let fixture = offered().await;
    let kept = inode(&fixture.at("n4 a/15/base/5/16500"));
    relink(&fixture).await;

    for relation in RELATIONS {
        let (seed, data) = (fixture.at("n4 a/15").join(relation), fixture.at("n4 a/18").join(relation));
        assert_eq!(inode(&seed), inode(&data), "{relation}");
        assert_eq!(
            std::fs::read(&data).unwrap(),
            relation_bytes(relation, 0xABCD),
            "the replica's own bytes"
        );
    }
    assert_eq!(inode(&fixture.at("n4 a/18/base/5/16500")), kept, "nothing was copied that was there");
    let space = |major: &str| inode(&fixture.at("ts4").join(major).join("5/16500"));
    assert_eq!(space("PG_15_202209061"), space("PG_18_202506291"));
    assert_eq!(std::fs::read_link(fixture.at("n4 a/18/pg_tblspc/16400")).unwrap(), fixture.at("ts4"));
    assert_eq!(text(&fixture.at("n4 a/18/base/5/1259")), "new catalog");
    assert_eq!(text(&fixture.at("n4 a/18/pg_wal/000000010000000000000037")), "new wal");
    assert_eq!(
        text(&fixture.at("n4 a/18/postgresql.auto.conf")),
        "work_mem = '7MB'\nport = '5404'\nunix_socket_directories = '/run/n4'\ncluster_name = 'shop-db4'\n"
    );
    assert!(text(&fixture.at("n4 a/18/pgleap.created")).contains(OPERATION));
    // The old server cannot be started any more, its own files are its own, and its neighbours are left alone.
    assert!(!fixture.at("n4 a/15/global/pg_control").exists());
    assert_eq!(text(&fixture.at("n4 a/15/postgresql.auto.conf")), "port = '5404'\n");
    assert_eq!(text(&fixture.at("n4 a/15/pg_wal/000000010000000000000001")), "replica's wal");
    assert_eq!(text(&fixture.at("n4 a/other/precious")), "not ours");

    let verified = verify(&fixture, 100).await;
    assert_eq!(verified.differences, Vec::<String>::new());
    assert!(verified.equal);
    assert_eq!(verified.linked_files, 6);
    // Eight copies; of the linked ones all but the free space map.
    assert_eq!((verified.copied_files, verified.hashed_files), (8, 13));

    let step = RelinkStep(fixture.relink());
    let cx = fixture.context("db4", "relink");
    step.undo(&cx).await.unwrap();
    step.undo(&cx).await.unwrap();
    assert!(!fixture.at("n4 a/18").exists() && !fixture.at("ts4/PG_18_202506291").exists());
    assert_eq!(text(&fixture.at("n4 a/other/precious")), "not ours");
    let offer = OfferFilesStep(fixture.offer());
    offer.undo(&fixture.context("db3", "offer")).await.unwrap();
    assert_eq!(Offer::load(&fixture.at("state/db3"), OPERATION).unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_relink_names_every_differing_file() {
    let fixture = offered().await;
    relink(&fixture).await;
    let data = fixture.at("n4 a/18");
    let heap = data.join("base/5/16384");
    let original = std::fs::read(&heap).unwrap();
    // Pages are compared with every relation in the sample; the first relations are in any sample.
    for percent in [0, 100] {
        let mut flipped = original.clone();
        flipped[PAGE + 8050] ^= 1;
        std::fs::write(&heap, &flipped).unwrap();
        let verified = verify(&fixture, percent).await;
        assert!(!verified.equal);
        assert!(
            matches!(&verified.differences[..], [one] if one.starts_with("data: base/5/16384: pages")),
            "{verified:?}"
        );
    }
    let mut stale = original.clone();
    stale[2 * PAGE + 4] -= 1;
    std::fs::write(&heap, &stale).unwrap();
    assert!(
        verify(&fixture, 0).await.differences[0].contains("base/5/16384: pages differ"),
        "an older position"
    );
    std::fs::write(&heap, &original).unwrap();
    assert!(verify(&fixture, 100).await.equal);

    std::fs::write(&heap, &original[..2 * PAGE]).unwrap();
    let vm = data.join("base/5/16384_vm");
    let mut bits = std::fs::read(&vm).unwrap();
    bits[4000] ^= 1;
    std::fs::write(&vm, bits).unwrap();
    std::fs::remove_file(data.join("base/5/16390")).unwrap();
    std::fs::copy(fixture.at("n4 a/15/base/5/16500"), data.join("tmp")).unwrap();
    std::fs::rename(data.join("tmp"), data.join("base/5/16500")).unwrap();
    write(&data.join("base/5/1259"), "nEw catalog");
    write(&data.join("base/5/77777"), "extra");
    write(&data.join("PG_VERSION"), "19\n");
    std::fs::set_permissions(data.join("pg_wal"), std::fs::Permissions::from_mode(0o777)).unwrap();
    std::fs::remove_file(data.join("pg_tblspc/16400")).unwrap();
    std::os::unix::fs::symlink("/elsewhere", data.join("pg_tblspc/16400")).unwrap();
    let verified = verify(&fixture, 100).await;
    assert!(!verified.equal);
    for part in [
        "base/5/16384: 24576 bytes on the primary, 16384 here",
        "base/5/16384_vm: pages differ",
        "base/5/16390: missing here",
        "base/5/16500: shares its inode with base/5/16500",
        "base/5/1259: content differs",
        "base/5/77777: not on",
        "PG_VERSION: content differs",
        "pg_wal: mode",
        "pg_tblspc/16400\"",
    ] {
        assert!(verified.differences.iter().any(|d| d.contains(part)), "{part}: {:#?}", verified.differences);
    }
    assert_eq!(verified.differences.len(), 9, "{:#?}", verified.differences);
}

#[tokio::test(flavor = "multi_thread")]
async fn relink_resumes_after_broken_connection() {
    let fixture = offered().await;
    fixture.interruptions.store(2, Ordering::SeqCst);
    relink(&fixture).await;
    assert_eq!(fixture.interruptions.load(Ordering::SeqCst), 0);
    assert!(verify(&fixture, 100).await.equal);
}

/// Waits for rsync to start or to end.
async fn eventually(what: &str, condition: impl Fn() -> bool) {
    let (limit, pause) = (Duration::from_secs(20), Duration::from_millis(20));
    assert!(holds_within(limit, pause, async || condition()).await, "never happened: {what}");
}

#[tokio::test(flavor = "multi_thread")]
async fn relink_after_agent_crash_joins_or_undoes_running_rsync() {
    let fixture = offered().await;
    let calls = || fixture.calls.load(Ordering::SeqCst);
    let begin = async |expected: u32| {
        let (step, cx) = (RelinkStep(fixture.relink()), fixture.context("db4", "relink"));
        let run = tokio::spawn(async move { step.act(&cx).await });
        eventually("rsync has called", || calls() == expected).await;
        // As a killed agent leaves it: the job keeps running.
        run.abort();
        assert!(run.await.unwrap_err().is_cancelled());
    };
    let closed = fixture.gate.write().await;
    begin(1).await;
    let step = RelinkStep(fixture.relink());
    step.undo(&fixture.context("db4", "relink")).await.unwrap();
    assert!(!fixture.at("n4 a/18").exists() && !fixture.at("ts4/PG_18_202506291").exists());

    begin(2).await;
    let cx = fixture.context("db4", "relink");
    assert_eq!(step.probe(&cx).await.unwrap(), Probe::Ready);
    drop(closed);
    step.act(&cx).await.unwrap();
    step.verify(&cx).await.unwrap();
    assert_eq!(calls(), 3, "undone, joined, and the tablespace");
    assert!(verify(&fixture, 100).await.equal);
}

#[tokio::test(flavor = "multi_thread")]
async fn relink_replaces_partial_files_of_killed_attempt() {
    let fixture = offered().await;
    let data = fixture.at("n4 a/18");
    // As after a SIGKILL: our ownership file, a file of the right size and the wrong content, no job.
    write(
        &data.join("pgleap.created"),
        format!(
            r#"{{"operation":"{OPERATION}","step":"relink","stage":"relinking","made":[{:?}]}}"#,
            fixture.at("ts4/PG_18_202506291")
        ),
    );
    write(&data.join("base/5/1259"), "NEW CATALOG");
    write(&fixture.at("ts4/PG_18_202506291/5/16500"), "half");
    relink(&fixture).await;
    assert_eq!(text(&data.join("base/5/1259")), "new catalog");
    assert!(verify(&fixture, 100).await.equal);
}

#[tokio::test(flavor = "multi_thread")]
async fn relink_refuses_unsafe_state_without_changes() {
    let fixture = offered().await;
    let step = RelinkStep(fixture.relink());
    let cx = fixture.context("db4", "relink");
    let refused = async |step: &RelinkStep, code: Code, data: &str| {
        let error = match step.probe(&cx).await {
            Ok(Probe::Ready) => step.act(&cx).await.unwrap_err(),
            other => other.unwrap_err(),
        };
        assert!(error.is(code) && error.to_string().contains(data), "{data}: {error:?}");
    };
    write(&fixture.at("n4 a/18/foreign"), "x");
    refused(&step, Code::RelinkDirectoryChanged, "n4 a/18").await;
    std::fs::remove_dir_all(fixture.at("n4 a/18")).unwrap();
    write(&fixture.at("n4 a/15/state"), "in production");
    refused(&step, Code::RelinkFilesMismatch, "\"in production\"").await;
    write(&fixture.at("n4 a/15/state"), "shut down in recovery");
    let mut moved = fixture.relink();
    moved.node.as_mut().unwrap().data_dir = fixture.at("n4 a/new").to_string_lossy().into_owned();
    refused(&RelinkStep(moved), Code::RelinkLayout, "n4 a/new").await;
    let mut unmapped = fixture.relink();
    unmapped.node.as_mut().unwrap().tablespaces.clear();
    refused(&RelinkStep(unmapped), Code::DirectoryNotPermitted, "/old/ts").await;
    write(&fixture.at("n3 a/18/global/pg_control"), "started once");
    refused(&step, Code::RelinkFilesMismatch, "n3 a/18/global/pg_control").await;
    assert!(!fixture.at("n4 a/18").exists());
    let mut other = fixture.relink();
    other.same_checkpoint = false;
    assert_eq!(RelinkStep(other).probe(&cx).await.unwrap(), Probe::Done(Output::default()));
}

/// Runs our remote shell by hand, as rsync would; its exit code and standard error.
fn run_rsh(fixture: &Fixture, host: &str, operation: &str, command: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_pgleap-agent"))
        .args(["rsh", "--tls-dir"])
        .arg(fixture.at("tls").join(host))
        .args(["--agent", &fixture.address, "--host", "db3", "--operation", operation, "leader"])
        .args(command)
        .stdin(std::process::Stdio::null())
        .output()
        .unwrap();
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn file_offer_admits_only_named_readers_and_directories() {
    let fixture = offered().await;
    write(&fixture.at("n3 a/secret/key"), "secret");
    let seed = format!("{}/./15", fixture.at("n3 a").display());
    let secret = format!("{}/./secret", fixture.at("n3 a").display());
    let sender = ["rsync", "--server", "--sender", "-lHogDtprRe.LsfxCIvu"];
    let request = |host: &str, operation: &str, rest: &[&str]| {
        run_rsh(&fixture, host, operation, &[&sender[..], rest].concat())
    };
    for (result, part) in [
        (request("db9", OPERATION, &[".", &seed]), "not among the readers"),
        (request("db4", "shop-ffffff", &[".", &seed]), "offers no files"),
        (request("db4", "../../etc/passwd", &[".", &seed]), "name \"../../etc/passwd\""),
        (request("db4", OPERATION, &[".", &secret]), "is not offered"),
        (request("db4", OPERATION, &[".", "/./etc"]), "is not offered"),
        (request("db4", OPERATION, &["--remove-source-files", ".", &seed]), "is not allowed"),
        (run_rsh(&fixture, "db4", OPERATION, &["rsync", "--server", "-re.", ".", "/tmp"]), "only"),
        (run_rsh(&fixture, "db4", OPERATION, &["sh", "-c", "id"]), "refused"),
    ] {
        assert_eq!(result.0, Some(255), "{}", result.1);
        assert!(result.1.contains(part), "{part}: {}", result.1);
    }
    let (code, stderr) = request("db4", OPERATION, &[".", &seed]);
    assert_ne!(code, Some(255), "admitted; the sender itself ends at the empty input: {stderr}");
}

/// What a reader of its own making would send: a merge rule has the sender open a file that was never offered.
#[tokio::test(flavor = "multi_thread")]
async fn rsync_filter_rules_cannot_open_other_files() {
    let fixture = offered().await;
    let outside = fixture.at("n3 a/secret");
    write(&outside, "secret");
    let cx = fixture.context("db4", "raw");
    let seed = format!("{}/./15", fixture.at("n3 a").display());
    let arguments =
        ["rsync", "--server", "--sender", "-rRe.LsfxCIvu", ".", &seed].map(str::to_owned).to_vec();
    let send_rule = async |rule: &str| {
        let mut client = peer_client::connect(&fixture.address, "db3", &cx.tls).await.unwrap();
        let (sender, receiver) = tokio::sync::mpsc::channel(4);
        let open = RsyncOpen { operation: OPERATION.into(), arguments: arguments.clone() };
        let mut list = (rule.len() as u32).to_le_bytes().to_vec();
        list.extend(rule.as_bytes());
        list.extend([0; 4]);
        let header = (7 << 24 | list.len() as u32).to_le_bytes();
        let rules = rsync_frame::Kind::Data([&31_u32.to_le_bytes()[..], &header, &list].concat());
        for kind in [rsync_frame::Kind::Open(open), rules, rsync_frame::Kind::Eof(true)] {
            sender.send(RsyncFrame { kind: Some(kind) }).await.unwrap();
        }
        let mut stream =
            client.rsync(tokio_stream::wrappers::ReceiverStream::new(receiver)).await.unwrap().into_inner();
        let (mut bytes, mut stderr) = (Vec::new(), String::new());
        loop {
            match stream.message().await.map(|frame| frame.and_then(|frame| frame.kind)) {
                Ok(Some(rsync_frame::Kind::Data(more))) => bytes.extend(more),
                Ok(Some(rsync_frame::Kind::Stderr(text))) => stderr.push_str(&text),
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(status) => {
                    stderr.push_str(status.message());
                    break;
                }
            }
        }
        (String::from_utf8_lossy(&bytes).into_owned(), stderr)
    };
    for rule in [format!(". {}", outside.display()), ". /nowhere".to_owned(), ": .rsync-filter".to_owned()] {
        let (_, stderr) = send_rule(&rule).await;
        assert!(stderr.contains("only anchored excludes are served"), "{rule}: {stderr}");
        assert!(!stderr.contains("open"), "{rule}: {stderr}");
    }
    // The same by hand with a rule of pgleap's client's: the sender lists the seed's files.
    let (listed, stderr) = send_rule("- /15/pg_wal").await;
    assert!(listed.contains("pg_control"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rsync_sender_ends_when_client_disconnects() {
    let fixture = offered().await;
    let cx = fixture.context("db4", "raw");
    let mut client = peer_client::connect(&fixture.address, "db3", &cx.tls).await.unwrap();
    let seed = format!("{}/./15", fixture.at("n3 a").display());
    let arguments =
        ["rsync", "--server", "--sender", "-rRe.LsfxCIvu", ".", &seed].map(str::to_owned).to_vec();
    let open = RsyncOpen { operation: OPERATION.into(), arguments };
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    sender.send(RsyncFrame { kind: Some(rsync_frame::Kind::Open(open)) }).await.unwrap();
    let stream = client.rsync(tokio_stream::wrappers::ReceiverStream::new(receiver)).await.unwrap();
    // A program that was just started has no command line yet.
    eventually("the sender runs", || senders_of(&seed) == 1).await;
    drop((stream, sender, client));
    eventually("the sender ends", || senders_of(&seed) == 0).await;
}

/// Processes whose command line has this argument and `--sender`.
fn senders_of(path: &str) -> usize {
    let lines = std::fs::read_dir("/proc").unwrap().filter_map(|entry| {
        let line = std::fs::read(entry.unwrap().path().join("cmdline")).ok()?;
        Some(String::from_utf8_lossy(&line).split('\0').map(str::to_owned).collect::<Vec<_>>())
    });
    lines.filter(|line| line.iter().any(|a| a == "--sender") && line.iter().any(|a| a == path)).count()
}
