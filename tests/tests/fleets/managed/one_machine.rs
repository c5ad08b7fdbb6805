//! `pgleap local setup` and `pgleap fleet import` with connection strings. One agent serves both clusters.

use anyhow::{Result, ensure};
use pgleap_tests::harness::managed::{self, ROLE_PASSWORDS};
use pgleap_tests::harness::ports::Port;
use pgleap_tests::harness::{Base, Cluster, ClusterOptions, Server};
use pgleap_tests::ledger::{self, Ledger, Target};
use pgleap_tests::schema;
use pgleap_tests::switching::{ACCEPT_WATCHED, accepts_writes};

async fn run(is_target_managed: bool) -> Result<()> {
    let mut base = Base::new()?;
    base.install(&["pgleap", "pgleap-agent"])?;
    let options = ClusterOptions { nodes: vec!["o1".into()], is_managed: true, ..ClusterOptions::default() };
    let cluster = Cluster::make(&base, options).await?;
    let old = cluster.primary();
    schema::make(old, None, 100).await?;
    let port = Port::reserve()?;
    let new = Server {
        name: "n1".into(),
        bin_dir: base.binaries.postgres("18")?,
        data_dir: base.make_dir("n1")?.join("data"),
        port: port.number,
        ..old.clone()
    };
    let pgleap = async |line: &str| base.run(base.join("bin/pgleap"), &Vec::from_iter(line.split(' '))).await;
    let source = old.connection(&base);
    let (import, target) = if is_target_managed {
        managed::create(&base, std::slice::from_ref(&new), "18", &[]).await?;
        let target = format!("--target {}", new.connection(&base));
        (target.clone(), target)
    } else {
        (
            "--remote --to 18".to_owned(),
            format!("--to 18 --new-port {} --data-dir {}", new.port, new.data_dir.display()),
        )
    };
    let imported = pgleap(&format!("fleet import {source} {import}")).await?;
    ensure!(
        imported.contains("version = 18") && imported.contains("verify-full") && !imported.contains("s3cret"),
        "{imported}"
    );

    let setup = |source: &str| {
        format!(
            "local setup --source {source} {target} --role-passwords {ROLE_PASSWORDS} --bin-dir {}",
            new.bin_dir.display()
        )
    };
    for (source, error) in [
        (format!("{source}&sslmode=require"), "does not verify"),
        (source.replace("@127.0.0.1", "@localhost"), "not valid for name"),
        (format!("{source}&password=wrong"), "password authentication failed"),
    ] {
        let refused = pgleap(&setup(&source)).await;
        ensure!(refused.as_ref().is_err_and(|found| format!("{found:#}").contains(error)), "{refused:?}");
        ensure!(!base.join("home/.config/pgleap").exists(), "a refused setup has left files");
    }

    // Clients try both servers.
    let mut either = old.direct("shop");
    either.host(&new.address).port(new.port);
    let load = Ledger::start(vec![Target::new("shop", either)], ledger::Options::light(10.0)).await?;
    for line in [&setup(&source), &setup(&source), "start main --accept-warnings", "watch main --until-idle"]
    {
        pgleap(line).await?;
    }
    for (verb, from, to) in [("switchover", old, &new), ("reverse", &new, old), ("switchover", old, &new)] {
        pgleap(&format!("{verb} main --accept {ACCEPT_WATCHED},types")).await?;
        ensure!(
            accepts_writes(&to.direct("shop")).await && !accepts_writes(&from.direct("shop")).await,
            "{verb}"
        );
    }
    pgleap("finish main --yes").await?;
    pgleap("local remove").await?;
    ledger::verify(&load.stop().await?, |database| new.direct(database)).await?.require("the new server")?;
    ensure!(!base.join("home/.config/pgleap").exists(), "the passwords were not removed");
    base.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn serves_two_instances() -> Result<()> {
    run(true).await
}

#[tokio::test(flavor = "multi_thread")]
async fn becomes_the_new_server() -> Result<()> {
    run(false).await
}
