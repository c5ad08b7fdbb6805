//! `pgleap fleet import rds:IDENTIFIER`, which asks only the API. Nothing connects to the endpoints.

use anyhow::{Result, ensure};
use pgleap_tests::harness::Base;
use pgleap_tests::harness::rds::{REGION, Rds, RdsOptions, SOURCE, Service};
use pgleap_tests::managed::from_snapshot;

async fn import((service, prefix, cluster): (Service, &str, &str)) -> Result<()> {
    let mut base = Base::new()?;
    base.install(&["pgleap", "pgleap-aws"])?;
    let rds = Rds::start(&base, &from_snapshot(RdsOptions::of(service), "18", 2).fleet, &[], &[]).await?;
    let mut command = base.command(base.join("bin/pgleap"));
    command.args(["fleet", "import", &format!("{prefix}:{SOURCE}"), "--to", "18", "--region", REGION]);
    rds.serve(&mut command);
    let output = tokio::process::Command::from(command).output().await?;
    let calls = rds.account()?.calls;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    ensure!(calls.iter().all(|call| call.action.starts_with("Describe")), "{calls:?}");

    let text = String::from_utf8(output.stdout)?;
    let spec = pgleap_core::fleet::parse(&text, "the output")?.clusters.remove(0);
    let old = spec.old.nodes.iter().map(|node| node.address.clone());
    let found = Vec::from_iter(old.chain(spec.new.nodes.iter().map(|node| node.address.clone())));
    let suffix = format!("aaaaaaaaaa.{REGION}.rds.amazonaws.com");
    let endpoints = |name: &str| [format!("{name}.{cluster}{suffix}"), format!("{name}-replica-1.{suffix}")];
    ensure!(found == [endpoints(SOURCE), endpoints(&format!("{SOURCE}-18"))].concat(), "{text}");
    let service = format!("service = {}", serde_json::to_string(&service)?);
    for line in ["method = \"snapshot\"", &service, "version = 15", "version = 18"] {
        ensure!(text.contains(line), "{line} is not in {text}");
    }
    base.passed();
    Ok(())
}

test_each! {
    import;
    describes_an_instance: (Service::Rds, "rds", ""),
    describes_an_aurora_cluster: (Service::Aurora, "rds", "cluster-"),
    describes_an_arn: (Service::Aurora, &format!("arn:aws:rds:{REGION}:123456789012:cluster"), "cluster-"),
}
