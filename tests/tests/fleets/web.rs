//! An upgrade driven in Chromium by keyboard, with notifications, three coordinators, and clients that write.
//!
//! Verifies that:
//! - a login link works once;
//! - the page leads from `start` through a stop, a switchover and a rollback to `finish`;
//! - it keeps updating when the Raft leader is killed, and keeps its charts;
//! - it tells healthy, lagging and unknown apart, shifts reads, shows differences and repairs them;
//! - charts show values on hover and by keyboard, commands can be copied, and codes link to explanations;
//! - the report has the pauses, validations and consents;
//! - the server refuses every action of a viewer, a form without its token, and an outdated confirmation;
//! - the page fits a phone, and works without scripts;
//! - sessions can be revoked;
//! - each notification arrives once, signed, after a failed attempt.
//!
//! Screenshots are saved in `target/pictures`.

use anyhow::{Context, Result, ensure};
use pgleap_common::failpoint::STEP_FAILPOINTS;
use pgleap_tests::harness::browser::Browser;
use pgleap_tests::harness::failpoints::COORDINATOR;
use pgleap_tests::harness::receiver::Receiver;
use pgleap_tests::harness::{Fleet, TrafficOptions, eventually};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, SWITCHOVER_TIMEOUT, Side};
use serde_json::json;

const FORWARD: &str = "Switch over to PostgreSQL 18";
const BACK: &str = "Roll back to PostgreSQL 15";
const SECRET: &str = "only-the-receiver-knows";

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_is_driven_in_a_browser_and_notified_once() -> Result<()> {
    let mut options = switching::options(&[]);
    options.fleet.coordinators = 3;
    options.fleet.traffic =
        Some(TrafficOptions { pooler_hosts: vec!["p1".into()], processes: 1, ..TrafficOptions::default() });
    let mut scenario = Scenario::begin(options).await?;
    // Too large to be copied, so the start and each switchover need consent.
    let cache = "CREATE UNLOGGED TABLE cache (v text); ALTER TABLE cache ALTER v SET STORAGE PLAIN; \
        INSERT INTO cache SELECT repeat('x', 5000) FROM generate_series(1, 9000)";
    scenario.leader(Side::Old).execute("shop", cache).await?;
    scenario
        .leader(Side::Old)
        .execute("shop", r#"CREATE TABLE "<b>&" (id int PRIMARY KEY); INSERT INTO "<b>&" VALUES (1)"#)
        .await?;
    scenario.load(ledger::Options::light(20.0)).await?;
    let receiver = declare_receivers(&scenario.fleet).await?;
    let browser = Browser::start(&scenario.fleet.base).await?;
    let member = scenario.fleet.leading_member().await? % 3 + 1;
    let page = format!("https://{}/clusters/ledger", scenario.fleet.web_address(member));

    browser.open(&page).await?;
    browser.shows("You are not logged in").await?;
    let link = scenario.fleet.web_link("operator", member).await?;
    browser.open(&link).await?;
    browser.press("Log in as operator alice").await?;
    browser.shows("not started").await?;
    ensure!(browser.value("document.cookie").await? == "", "scripts can read the cookie");
    browser.open(&link).await?;
    browser.shows("already used or has expired").await?;
    browser.press("pgleap").await?;
    browser.press("ledger").await?;
    start_until_ready(&scenario.fleet, &browser, &receiver).await?;

    notified(&receiver, &["stopped", "gate-reached"]).await?;
    tells_states_apart(&mut scenario, &browser).await?;
    shifts_reads_and_repairs(&scenario, &browser).await?;
    scenario.fleet.pgleap_ok(&["members", "transfer", "--to", &(member % 3 + 1).to_string()]).await?;
    ensure!(scenario.fleet.kill_leader().await? != member, "the page's own coordinator was the leader");
    switch_over_and_roll_back(&scenario, &browser, &page).await?;
    browser.open(&page).await?;
    let lag = browser.value("document.querySelector('.plot[aria-label*=bytes]').ariaLabel").await?;
    ensure!(lag.to_string().contains(" MB"), "the earlier lag was lost with the leader: {lag}");
    viewer_is_read_only(&scenario.fleet, &browser, &page, member).await?;

    browser.emulate("setScriptExecutionDisabled", json!({ "value": true })).await?;
    browser.open(&scenario.fleet.web_link("operator", member).await?).await?;
    browser.press("Log in as operator alice").await?;
    browser.shows("writes on 15").await?;
    browser.open(&format!("{page}/finish")).await?;
    scenario.fleet.pgleap_ok(&["switchover", "ledger", "--accept", "unlogged-tables"]).await?;
    browser.fill("cluster", "ledger").await?;
    browser.press("Finish on PostgreSQL 15").await?;
    browser.shows("since this page was loaded").await?;
    browser.fill("cluster", "ledge").await?;
    browser.press("Finish on PostgreSQL 18").await?;
    browser.shows("not the name of this cluster").await?;
    browser.fill("cluster", "ledger").await?;
    browser.press("Finish on PostgreSQL 18").await?;
    notified(
        &receiver,
        &["stopped", "gate-reached", "taken-back", "switched", "switched", "switched", "finished"],
    )
    .await?;
    browser.open(&page).await?;
    browser.shows("PostgreSQL 18 serves clients").await?;
    reports(&scenario.fleet, &browser).await?;
    browser.open(&page).await?;
    browser.press("Log out").await?;
    browser.shows("You are not logged in").await?;

    are_signed(&scenario.fleet, &receiver).await?;
    let kept = std::fs::read_to_string(scenario.fleet.base.join("notify/kept"))?;
    ensure!(kept.lines().count() == 1 && kept.contains("pgleap retry"), "the program got: {kept}");
    ensure!(kept.contains(r#""code":"PGL-2129""#), "{kept}");
    scenario.stop_load().await?.iter().try_for_each(Record::none_failed)?;
    scenario.fleet.passed();
    Ok(())
}

fn has_all(text: &str, parts: &[&str]) -> Result<()> {
    let missing = Vec::from_iter(parts.iter().filter(|part| !text.contains(**part)));
    ensure!(missing.is_empty(), "{missing:?} not in: {text}");
    Ok(())
}

async fn tells_states_apart(scenario: &mut Scenario, browser: &Browser) -> Result<()> {
    let (old, new) = (scenario.leader(Side::Old), scenario.leader(Side::New));
    old.execute("shop", "SELECT pg_create_logical_replication_slot('search', 'pgoutput')").await?;
    browser.shows("slot search in shop").await?;
    browser.find("//div[@class='charts'][count(.//li/strong[. != 'no data' and . != '0/s']) = 9]").await?;
    has_all(
        &browser.shows("before switchover, healthy").await?,
        &[&format!(":{}", new.port), "n2 standby", "replication to 18"],
    )?;
    pictures(&scenario.fleet, browser, "healthy").await?;
    shows_values(browser).await?;
    old.execute("shop", "SELECT pg_drop_replication_slot('search')").await?;

    let lock = new.connect("shop").await?;
    lock.batch_execute(r#"BEGIN READ WRITE; LOCK TABLE "<b>&""#).await?;
    old.execute("shop", r#"INSERT INTO "<b>&" VALUES (2)"#).await?;
    old.execute("shop", "SELECT pg_logical_emit_message(true, 'filler', repeat('x', 20000000))").await?;
    browser.find("//figure[.//h3='Lag in bytes']//li/strong[contains(., 'MB')]").await?;
    browser.shows("bound by locks").await?;
    has_all(&browser.shows("before switchover, lagging").await?, &["! Wait"])?;
    pictures(&scenario.fleet, browser, "lagging").await?;
    lock.batch_execute("ROLLBACK").await?;

    scenario.fleet.kill_agent("n1");
    browser.find("//figure[.//h3='Lag in bytes']//li/strong[. = 'no data']").await?;
    has_all(
        &browser.shows("before switchover, state unknown").await?,
        &["n1 state unknown", "cannot be confirmed"],
    )?;
    pictures(&scenario.fleet, browser, "unknown").await?;
    scenario.fleet.start_agent("n1").await?;
    browser.shows("before switchover, healthy").await.map(drop)
}

async fn shows_values(browser: &Browser) -> Result<()> {
    const HOME: &str = "\u{e011}";
    const RIGHT: &str = "\u{e014}";
    const ESCAPE: &str = "\u{e00c}";
    let plot = "//figure[.//h3='Waiting clients']/div[@class='plot']";
    let id = browser.find(plot).await?;
    let mut readings = Vec::new();
    for key in [HOME, RIGHT, ESCAPE] {
        browser.call(&format!("/element/{id}/value"), Some(json!({ "text": key }))).await?;
        let text = browser.value("document.querySelector(':focus output').textContent").await?;
        readings.push(text.as_str().unwrap_or_default().to_owned());
    }
    ensure!(
        readings[1].contains("mean number") && readings[0] != readings[1] && readings[2].is_empty(),
        "{readings:?}"
    );

    let hover = json!({ "type": "pointerMove", "x": 0, "y": 0, "origin": { "element-6066-11e4-a52e-4f735466cecf": id } });
    let leave = json!({ "type": "pointerMove", "x": 0, "y": 0 });
    for (action, condition) in [(hover, "contains(., 'mean number')"), (leave, ". = ''")] {
        let actions = json!({ "actions": [{ "type": "pointer", "id": "mouse", "actions": [action] }] });
        browser.call("/actions", Some(actions)).await?;
        browser.find(&format!("{plot}/output[{condition}]")).await?;
    }
    Ok(())
}

async fn copies_and_explains(browser: &Browser) -> Result<()> {
    let permission = json!({ "descriptor": { "name": "clipboard-read" }, "state": "granted" });
    browser.call("/permissions", Some(permission)).await?;
    let id = browser.find("//div[@class='next']//button").await?;
    browser.call(&format!("/element/{id}/value"), Some(json!({ "text": " " }))).await?;
    let command = browser.value("document.querySelector('.next code').textContent").await?;
    eventually("the command in the clipboard", SWITCHOVER_TIMEOUT, || async {
        Ok((browser.value("navigator.clipboard.readText()").await? == command).then_some(()))
    })
    .await?;
    browser.press("PGL-2129").await?;
    browser.shows("no code of its own").await?;
    browser.call("/back", Some(json!({}))).await?;
    browser.find("//ol[@class='phases stopped']").await.map(drop)
}

async fn shifts_reads_and_repairs(scenario: &Scenario, browser: &Browser) -> Result<()> {
    browser.press("Shift reads").await?;
    browser.fill("percent", "30").await?;
    browser.press("Shift reads").await?;
    has_all(&browser.shows("30% of reads").await?, &["70% of reads"])?;

    let (fleet, new) = (&scenario.fleet, scenario.leader(Side::New));
    switching::repair(new, "shop", r#"DELETE FROM "<b>&"; CREATE INDEX extra ON "<b>&" (id)"#).await?;
    browser.press("Compare schemas").await?;
    has_all(&browser.shows("Schema differences").await?, &["<b>&", "extra", "absent"])?;
    pictures(fleet, browser, "differences").await?;
    browser.press("ledger").await?;
    ensure!(fleet.pgleap(&["validate", "ledger", "--tables", "<b>&"]).await?.code == 7);
    browser.shows("1 table differs").await?;
    browser.shows("before switchover, has blockers").await?;
    browser.press("Resynchronize…").await?;
    browser.find("//input[@value='shop.<b>&']").await?;
    for (table, result) in [
        ("*", "For wildcards"),
        ("nothing", "no replicated table matches"),
        ("shop.<b>&", "Validated 2 rows in 1 table"),
    ] {
        browser.fill("table", table).await?;
        browser.press("Resynchronize a table").await?;
        browser.shows(result).await?;
    }
    browser.find("//p[contains(., 'in 1 table')]/strong[. = 'no differences']").await?;
    ensure!(new.until("shop", r#"SELECT count(*) FROM "<b>&""#).await? == "2");
    Ok(())
}

async fn reports(fleet: &Fleet, browser: &Browser) -> Result<()> {
    let markdown = fleet.pgleap_ok(&["report", "ledger"]).await?;
    let section = |name: &str| markdown.split("## ").find(|part| part.starts_with(name)).unwrap_or_default();
    has_all(section("Pauses"), &["Switched to the old cluster: clients waited", "Aborted"])?;
    has_all(section("Dry runs"), &["expected pause"])?;
    has_all(&markdown, &["**Versions:**", "at the start"])?;
    has_all(section("Findings"), &["| warning "])?;
    has_all(section("Changed settings"), &["on the new one"])?;
    ensure!(!section("Timeline").contains("; clients waited"), "{markdown}");
    has_all(section("Validation"), &["step replicate.validate", "1 table differs (shop: shop.&lt;b>&amp;)"])?;
    has_all(section("Consents"), &["operator alice | start --accept-warnings", "accepted: unlogged-tables"])?;
    has_all(
        section("Timeline"),
        &["Phase “upgrade” started and took", "PGL-2129", "The operation finished"],
    )?;
    browser.press("Report").await?;
    browser.shows("Consents").await?;

    let (html, file) =
        (fleet.pgleap_ok(&["report", "ledger", "--html"]).await?, fleet.base.join("report.html"));
    ensure!(["href=", "src=", "url(", "<script"].iter().all(|reference| !html.contains(reference)), "{html}");
    fleet.base.user.write(&file, &html, 0o644)?;
    browser.open(&format!("file://{}", file.display())).await?;
    has_all(&browser.shows("Client latency").await?, &["shop.<b>&", "accepted: unlogged-tables"])?;
    pictures(fleet, browser, "report").await
}

async fn start_until_ready(fleet: &Fleet, browser: &Browser, receiver: &Receiver) -> Result<()> {
    fleet.fail("n1", &format!("{}@upgrade.analyze", STEP_FAILPOINTS[3]))?;
    let start = "Start the upgrade to PostgreSQL 18";
    browser.press(start).await?;
    browser.shows(&format!("{start}?")).await?;
    browser.press(start).await?;
    browser.press("Accept warnings").await?;
    browser.press(start).await?;
    browser.shows("pgleap retry ledger").await?;
    browser.shows("[PGL-2129]").await?;
    pictures(fleet, browser, "stopped").await?;
    copies_and_explains(browser).await?;
    browser.value("document.querySelector('.dots [title^=Upgrade]').click()").await?;
    browser.shows("Upgrade Complete").await?;
    browser.press("ledger").await?;
    browser.press("Retry").await?;
    browser.shows("Retry?").await?;
    notified(receiver, &["stopped"]).await?;
    browser.press("Retry").await?;
    browser.shows("pgleap switchover ledger").await.map(drop)
}

async fn switch_over_and_roll_back(scenario: &Scenario, browser: &Browser, page: &str) -> Result<()> {
    let fleet = &scenario.fleet;
    fleet.fail(COORDINATOR, "switchover.paused")?;
    let ran = fleet.pgleap(&["switchover", "ledger", "--accept", "unlogged-tables"]).await?;
    ensure!(ran.code == 6, "{}", ran.text());
    browser.shows("aborted: ").await?;
    // It is a form only while the operation is known to be healthy.
    let click = "document.querySelector('form[action$=switchover] .first').click()";
    eventually("the suggested switchover", SWITCHOVER_TIMEOUT, || async {
        browser.value(click).await.map(Some)
    })
    .await?;
    let shown = browser.shows("estimated by this dry run").await?;
    has_all(&shown, &["Through PgBouncer", "They are disconnected", "compared just now"])?;
    pictures(fleet, browser, "checklist").await?;
    browser.press("Accept unlogged-tables").await?;
    browser.press(FORWARD).await?;
    browser.shows("pgleap reverse ledger").await?;
    ensure!(scenario.open_sides().await == [Side::New], "the writes have not moved");
    browser.find("//figure[.//h3='Client latency']//p[starts-with(., 'Median')]").await?;
    has_all(
        &browser.shows("switched over, healthy").await?,
        &["replication to 15", "Operator alice requested switching writes"],
    )?;
    ensure!(browser.value("document.querySelectorAll('.first').length").await? == 0, "Finish is suggested");
    pictures(fleet, browser, "switched").await?;
    let status = fleet.pgleap_ok(&["status", &fleet.name]).await?;
    ensure!(!status.contains("unreplicated-data"), "an accepted limit is shown as a failure: {status}");

    browser.open(&format!("{page}/reverse?accept=unlogged-tables")).await?;
    browser.shows("as measured last time").await?;
    ensure!(browser.value("document.querySelector(':checked')").await?.is_null(), "a link gave a consent");
    browser.press("Dry run").await?;
    browser.shows("estimated by this dry run").await?;
    browser.press("Accept unlogged-tables").await?;
    let shown = browser.shows("Expected: about").await?;
    ensure!(
        shown.matches(pgleap_proto::timing::part_name("fence")).count() >= 2,
        "expected and measured, with their parts: {shown}"
    );
    ensure!(scenario.open_sides().await == [Side::New], "a dry run has moved the writes");

    fleet.hold(COORDINATOR, "switchover.decided")?;
    browser.press(BACK).await?;
    eventually("the page to count waiting clients", SWITCHOVER_TIMEOUT, || async {
        Ok((!browser.shows("Clients waiting now: ").await?.contains("waiting now: 0")).then_some(()))
    })
    .await?;
    fleet.held(COORDINATOR, "switchover.decided", SWITCHOVER_TIMEOUT).await?;
    fleet.release(COORDINATOR, "switchover.decided")?;
    let shown = browser.shows("pgleap switchover ledger").await?;
    ensure!(
        shown.matches(pgleap_proto::timing::part_name("fence")).count() == 2,
        "both pauses with their parts: {shown}"
    );
    ensure!(scenario.open_sides().await == [Side::Old], "the writes have not come back");
    browser
        .find("//figure[.//h3='Waiting clients']//*[@class='markers'][*='aborted'][*='to 18 ▸'][*='to 15 ▸']")
        .await?;

    browser.open(&format!("{page}/cancel")).await?;
    browser.value("document.querySelector('main [name=token]').value = 'guessed'").await?;
    browser.press("Cancel and stay on PostgreSQL 15").await?;
    browser.shows("This form does not belong to your session").await.map(drop)
}

async fn viewer_is_read_only(fleet: &Fleet, browser: &Browser, page: &str, member: u64) -> Result<()> {
    browser.open(&fleet.web_link("viewer", member).await?).await?;
    browser.press("Log in as viewer victor").await?;
    browser.shows("writes on 15").await?;
    pictures(fleet, browser, "fleet").await?;
    let verbs = [
        "start",
        "hold",
        "proceed",
        "retry",
        "switchover",
        "reverse",
        "finish",
        "cancel",
        "switch-reads",
        "diff",
        "resync",
    ];
    for (verb, button) in
        verbs.map(|verb| (verb, "#confirm")).into_iter().chain([("switchover", "[name=dry-run]")])
    {
        browser.open(&format!("{page}/{verb}")).await?;
        browser
            .value("document.querySelectorAll('[required]').forEach(input => input.value ||= 'ledger')")
            .await?;
        browser.value(&format!("document.querySelector('{button}').click()")).await?;
        browser.shows("[PGL-8006]").await.context(verb)?;
    }
    let audit = fleet.pgleap_ok(&["audit"]).await?;
    for words in [["operator alice", "reverse"], ["viewer victor", "finish"]] {
        ensure!(audit.lines().any(|line| words.iter().all(|word| line.contains(word))), "{audit}");
    }
    browser.open(page).await?;
    ensure!(!browser.shows("pgleap switchover ledger").await?.contains(FORWARD), "a viewer has buttons");
    fleet.pgleap_ok(&["web", "--end-sessions"]).await?;
    browser.shows("You are not logged in").await.map(drop)
}

/// Saves the whole page as on a phone and on a laptop, and verifies that it does not overflow horizontally.
async fn pictures(fleet: &Fleet, browser: &Browser, name: &str) -> Result<()> {
    let directory = fleet.base.binaries.target_dir().join("pictures");
    std::fs::create_dir_all(&directory)?;
    for (width, scheme) in [(360, "dark"), (1280, "light")] {
        let features = json!([{ "name": "prefers-color-scheme", "value": scheme }, { "name": "prefers-reduced-motion", "value": "reduce" }]);
        browser.emulate("setEmulatedMedia", json!({ "features": features })).await?;
        let resize = |height| {
            browser.emulate(
                "setDeviceMetricsOverride",
                json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": true }),
            )
        };
        resize(json!(600)).await?;
        resize(browser.value("document.body.offsetHeight").await?).await?;
        std::fs::write(directory.join(format!("{name}-{width}.png")), browser.picture().await?)?;
        let needed = browser.value("document.documentElement.scrollWidth").await?;
        ensure!(needed == width, "{name} needs {needed} pixels of {width}");
    }
    Ok(())
}

async fn declare_receivers(fleet: &Fleet) -> Result<Receiver> {
    let (receiver, directory) = (Receiver::start().await?, fleet.base.make_dir("notify")?);
    for (name, text) in
        [("url", receiver.url.as_str()), ("secret", SECRET), ("keep", "#!/bin/sh\ncat >>kept\n")]
    {
        fleet.base.user.write(&directory.join(name), text, 0o700)?;
    }
    let receivers = "[[notify]]\nname = 'chat'\nurl_file = 'url'\nsecret_file = 'secret'\n\
                     events = ['stopped', 'gate-reached', 'taken-back', 'switched', 'finished']\n\
                     [[notify]]\nname = 'pager'\nprogram = 'keep'\nevents = ['stopped']\n";
    let file = fleet.base.join("notified.toml");
    fleet.base.user.write(&file, &format!("{}\n{receivers}", fleet.file.text()), 0o644)?;
    fleet.pgleap_ok(&["fleet", "apply", &file.to_string_lossy()]).await?;
    Ok(receiver)
}

async fn notified(receiver: &Receiver, events: &[&str]) -> Result<()> {
    let all = eventually("notifications", SWITCHOVER_TIMEOUT, || async {
        let taken: Vec<_> = receiver.taken().into_iter().map(|one| one.json["event"].clone()).collect();
        ensure!(taken == events, "{taken:?} instead of {events:?}");
        Ok(Some(()))
    });
    all.await
}

/// Verifies the signatures with the command from the documentation.
async fn are_signed(fleet: &Fleet, receiver: &Receiver) -> Result<()> {
    for one in receiver.taken() {
        let sign = r#"printf %s.%s "$1" "$2" | openssl dgst -sha256 -hmac "$0" -binary | base64"#;
        let signature = fleet
            .base
            .run("sh", &["-c", sign, SECRET, one.headers["pgleap-timestamp"].to_str()?, &one.text])
            .await?;
        ensure!(one.headers["pgleap-signature"] == signature.trim() && !one.text.contains(SECRET), "{one:?}");
    }
    Ok(())
}
