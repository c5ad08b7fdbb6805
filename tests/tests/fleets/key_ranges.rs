//! Keys that are close to overflowing: `check` names them, they are widened on the new cluster, and `status` warns
//! before their values end the rollback.

use anyhow::{Result, ensure};
use pgleap_proto::Code;
use pgleap_tests::harness::{Fleet, FleetOptions};
use pgleap_tests::scenario::LIMIT;

const SCHEMA: &str = "
CREATE TABLE orders (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY); SELECT setval('orders_id_seq', 2147480000);
CREATE SEQUENCE wide START 1900000000; CREATE TABLE fed (id int PRIMARY KEY DEFAULT nextval('wide'));
CREATE TABLE parents (id bigserial PRIMARY KEY); SELECT setval('parents_id_seq', 30000), nextval('wide');
CREATE TABLE children (id serial PRIMARY KEY, parent smallint REFERENCES parents);
CREATE SEQUENCE round MAXVALUE 10 CYCLE; SELECT setval('round', 9);
CREATE TABLE assigned (id int PRIMARY KEY); CREATE TABLE roomy (id int PRIMARY KEY); INSERT INTO roomy VALUES (7);
CREATE TABLE narrowed (id bigint PRIMARY KEY); INSERT INTO narrowed VALUES (31000)";

const MAINTENANCE: &str = "SET transaction_read_only = off; SET pgleap.local = on;
ALTER TABLE orders ALTER id TYPE bigint; ALTER TABLE assigned ALTER id TYPE bigint;
ALTER TABLE children ALTER parent TYPE bigint; ALTER TABLE roomy ALTER id TYPE bigint;
ALTER TABLE narrowed ALTER id TYPE smallint";

async fn begin() -> Result<Fleet> {
    let fleet = Fleet::make(FleetOptions::default()).await?;
    fleet.old.primary().execute("postgres", SCHEMA).await?;
    fleet.apply().await?;
    Ok(fleet)
}

async fn until_warned(fleet: &Fleet, names: &[&str]) -> Result<()> {
    let status = fleet.wait_for("the warnings", LIMIT, |status| {
        let found = status.problems.iter().filter(|one| one.code.parse() == Ok(Code::SubscriberRangeLow));
        let text = String::from_iter(found.map(|one| format!("{} {} ", one.subject, one.message)));
        names.iter().all(|name| text.contains(name)) && !text.contains("roomy")
    });
    status.await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn check_names_overflowing_keys() -> Result<()> {
    let mut fleet = begin().await?;
    let old = fleet.old.primary();
    let uri = format!("postgresql://postgres@:{}?host={}", old.port, old.socket_dir.display());
    for command in [&["check", "ledger"][..], &["check", &uri, "--to", "18", "--all"]] {
        let text = fleet.pgleap(command).await?.text().replace('"', "");
        let keys = ["public.orders_id_seq", "public.fed.id", "public.children.parent", "docs/maintenance.md"];
        ensure!(keys.iter().all(|key| text.contains(key)), "{text}");
        ensure!(!text.contains("public.round") && !text.contains("public.parents"), "{text}");
    }
    fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_works_while_the_values_fit() -> Result<()> {
    let mut fleet = begin().await?;
    let (old, new) = (fleet.old.primary(), fleet.new_leader());
    let [switchover, reverse] =
        ["switchover", "reverse"].map(|verb| [verb, "ledger", "--accept", "direct-clients"]);
    fleet.pgleap_ok(&["start", "ledger", "--accept-warnings"]).await?;
    fleet.wait_done(LIMIT).await?;
    new.execute("postgres", MAINTENANCE).await?;
    fleet.pgleap_ok(&switchover).await?;
    new.execute("postgres", "INSERT INTO orders DEFAULT VALUES; INSERT INTO assigned VALUES (-2000000000)")
        .await?;
    until_warned(&fleet, &["orders_id_seq", "assigned", "children"]).await?;
    println!("{}", fleet.pgleap_ok(&["status", "ledger"]).await?);

    new.execute("postgres", "SELECT setval('orders_id_seq', 2147483647)").await?;
    let ran = fleet.pgleap(&[&reverse[..], &["--dry-run"]].concat()).await?;
    ensure!(ran.code != 0 && ran.text().contains(&Code::SequencesDiffer.to_string()), "{}", ran.text());
    println!("{}", ran.text());
    new.execute("postgres", "SELECT setval('orders_id_seq', 2147483000)").await?;
    fleet.pgleap_ok(&reverse).await?;
    ensure!(old.until("postgres", "INSERT INTO orders DEFAULT VALUES RETURNING id").await? == "2147483001");
    until_warned(&fleet, &["narrowed"]).await?;
    fleet.passed();
    Ok(())
}
