//! `pgleap local` without systemd, under the load of clients that know only the old port.

use anyhow::{Result, ensure};
use pgleap_tests::failovers::TIMEOUT;
use pgleap_tests::harness::ports::Port;
use pgleap_tests::harness::{Base, Cluster, ClusterOptions, Server, eventually};
use pgleap_tests::ledger::{self, Ledger, Target};
use pgleap_tests::schema;

#[tokio::test(flavor = "multi_thread")]
async fn is_set_up_upgraded_and_removed() -> Result<()> {
    upgrade("15").await
}

pub async fn upgrade(version: &str) -> Result<()> {
    let (mut base, new_port) = (Base::new()?, Port::reserve()?);
    base.install(&["pgleap", "pgleap-agent"])?;
    let cluster = Cluster::make(
        &base,
        ClusterOptions {
            version: version.into(),
            nodes: vec!["o1".into()],
            // The fewest that `check` accepts.
            settings: vec![("max_wal_senders".into(), "4".into())],
            tablespaces: vec!["fast".into()],
            ..ClusterOptions::default()
        },
    )
    .await?;
    let old = cluster.primary();
    base.user.write(
        &old.data_dir.join("pg_hba.conf"),
        "local all all trust\nhost all,replication all 127.0.0.1/32 md5\n",
        0o600,
    )?;
    old.execute("postgres", "SELECT pg_reload_conf()").await?;
    schema::make(old, Some("fast"), 100).await?;
    old.execute("postgres", "ALTER DATABASE template1 SET default_transaction_isolation = serializable")
        .await?;
    let pgleap = async |line: &str| base.run(base.join("bin/pgleap"), &Vec::from_iter(line.split(' '))).await;
    let setup = format!(
        "local setup --to 18 --port {} --new-port {} --bin-dir {}",
        old.port,
        new_port.number,
        base.binaries.postgres("18")?.display()
    );
    let load =
        Ledger::start(vec![Target::new("shop", old.direct("shop"))], ledger::Options::light(20.0)).await?;
    let prepare = ["start main --accept-warnings", "watch main --until-idle"];
    let (there, back) = (
        "switchover main --accept direct-clients,materialized-views",
        "reverse main --accept materialized-views",
    );
    let remove = "finish main --yes --remove-old --accept loss:uninspected:local";
    for line in [
        &[&setup, &setup, "check main"][..],
        &prepare,
        &[there, back, "cancel main --yes --wait"],
        &prepare,
        &[there, back, there, "finish main --yes", "finish main --yes --take-port", remove, "local remove"],
    ]
    .concat()
    {
        if line == back {
            ensure!(
                pgleap("local remove")
                    .await
                    .is_err_and(|error| format!("{error:#}").contains("has not ended"))
            );
        }
        if line == "finish main --yes" {
            // It is valid, but there is no certificate.
            let file = old.data_dir.join("postgresql.conf");
            let original = std::fs::read_to_string(&file)?;
            std::fs::write(&file, format!("{original}\nssl = on\n"))?;
            let aborted = pgleap(back).await;
            ensure!(
                aborted.as_ref().is_err_and(|error| format!("{error:#}").contains("server.crt")),
                "{aborted:?}"
            );
            ensure!(old.until("shop", "SELECT left(version(), 13)").await? == "PostgreSQL 18");
            std::fs::write(&file, original)?;
            old.start(&base).await?;
            eventually("replication", TIMEOUT, async || pgleap("watch main --until-idle").await.map(Some))
                .await?;
        }
        if line == remove {
            let refused = pgleap("finish main --yes --remove-old").await;
            ensure!(
                refused.is_err_and(|error| format!("{error:#}").contains("loss:uninspected"))
                    && old.data_dir.exists()
            );
        }
        println!("{}", pgleap(line).await?.lines().last().unwrap_or_default());
        let before = load.acknowledged();
        eventually("clients to commit", TIMEOUT, || async {
            Ok((load.acknowledged() > before + 5).then_some(()))
        })
        .await?;
    }
    ledger::verify(&load.stop().await?, |database| old.config(database)).await?.require("the new server")?;
    ensure!(
        old.until(
            "postgres",
            "SELECT concat(current_setting('server_version_num')::int / 10000, to_regrole('pgleap'))"
        )
        .await?
            == "18"
    );
    ensure!(
        !old.data_dir.exists()
            && !base.join("home/.config/pgleap").exists()
            && !base.join("home/.local/state/pgleap").exists()
    );
    Server {
        data_dir: old.data_dir.with_file_name("data-18"),
        bin_dir: base.binaries.postgres("18")?,
        ..old.clone()
    }
    .stop(&base)
    .await?;
    base.passed();
    Ok(())
}
