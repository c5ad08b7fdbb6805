//! `pgleap check` with a connection string, and with no program on the path.

use anyhow::{Result, ensure};
use pgleap_tests::harness::postgres::PASSWORD;
use pgleap_tests::harness::{Base, Binaries, Cluster, ClusterOptions};

#[tokio::test(flavor = "multi_thread")]
async fn needs_only_a_login() -> Result<()> {
    let mut base = Base::new()?;
    base.install(&["pgleap"])?;
    let home = base.make_dir("home")?.to_string_lossy().into_owned();
    for name in ["server", "other"] {
        let request = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -keyout {home}/{name}.key -out {home}/{name}.crt"
        );
        base.run("/usr/bin/openssl", &Vec::from_iter(request.split(' '))).await?;
    }
    let settings = [
        ("ssl", "on".to_owned()),
        ("ssl_cert_file", format!("{home}/server.crt")),
        ("ssl_key_file", format!("{home}/server.key")),
        ("autovacuum", "off".to_owned()),
    ];
    let options = ClusterOptions {
        tablespaces: vec!["fast".into()],
        settings: settings.map(|(name, value)| (name.to_owned(), value)).into(),
        ..ClusterOptions::default()
    };
    let cluster = Cluster::make(&base, options).await?;
    let (primary, port, standby) = (cluster.primary(), cluster.primary().port, cluster.nodes[1].port);
    primary.execute("postgres", "CREATE DATABASE other").await?;
    primary.execute("other", "CREATE SCHEMA hidden; CREATE TABLE hidden.keyless (v json); CREATE UNLOGGED TABLE hidden.u (p regproc)").await?;
    base.user.write(
        &base.join("home/.pgpass"),
        &format!("*:*:postgres:app:{}\r\n", PASSWORD.replace('\\', "\\\\")),
        0o600,
    )?;
    base.user.write(
        &base.join("home/.pg_service.conf"),
        &format!("[db]\nhost=localhost\nport={port}\nuser=app\n[next]\nport=1\n"),
        0o600,
    )?;
    let next_xid = "SELECT pg_snapshot_xmax(pg_current_snapshot())";
    let before = primary.value("postgres", next_xid).await?;

    let (found, root) = ("hidden.u.p (regproc)", format!("sslrootcert={home}/server.crt"));
    for (uri, code, expected) in [
        (
            format!("postgresql://postgres@:{port}?host={}", primary.socket_dir.display()),
            3,
            "these checks need the hosts",
        ),
        (
            format!("postgresql://app@127.0.0.1:{standby},127.0.0.1:{port}/postgres"),
            3,
            "these checks need a superuser",
        ),
        ("service=db sslmode=require channel_binding=require".to_owned(), 3, found),
        (format!("service=db sslmode=verify-full {root}"), 3, found),
        (format!("service=db host=127.0.0.1 sslmode=verify-ca {root}"), 3, found),
        (format!("service=db host=127.0.0.1 sslmode=verify-full {root}"), 1, "not valid for name"),
        (format!("service=db sslmode=require sslrootcert={home}/other.crt"), 1, "invalid peer certificate"),
        ("service=db sslmode=verify-ca".to_owned(), 1, "root.crt"),
        ("service=db password=s3cret".to_owned(), 1, "password authentication failed"),
        ("service=db passfile=/etc/passwd".to_owned(), 1, "group or world access"),
        ("service=db require_auth=gss".to_owned(), 1, "not supported"),
        (format!("service=db port={standby}"), 1, "is a standby"),
    ] {
        let output = base
            .command("/usr/bin/env")
            .args(["-i", &format!("HOME={home}"), "PGDATABASE=postgres", "PGUSER=nobody"])
            .arg(base.join("bin/pgleap"))
            .args(["check", &uri, "--to", "18"])
            .output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(
            output.status.code() == Some(code) && text.contains(expected) && !text.contains("s3cret"),
            "{uri}: {text}"
        );
        ensure!(code != 3 || text.contains(found) && text.contains("hidden.keyless"), "{uri}: {text}");
    }
    ensure!(primary.value("postgres", next_xid).await? == before, "the check has written something");
    base.passed();
    Ok(())
}

test_each! {
    checks_old_version;
    version_9_6: "9.6",
    version_10: "10",
}

async fn checks_old_version(version: &str) -> Result<()> {
    if !Binaries::find()?.has_optional_postgres(&[version]) {
        return Ok(());
    }
    let mut base = Base::new()?;
    base.install(&["pgleap"])?;
    let options = ClusterOptions {
        version: version.into(),
        nodes: vec!["o1".into()],
        settings: vec![("shared_preload_libraries".into(), String::new())],
        ..ClusterOptions::default()
    };
    let cluster = Cluster::make(&base, options).await?;
    let (primary, port) = (cluster.primary(), cluster.primary().port);
    let schema = r#"CREATE SCHEMA hidden; CREATE DOMAIN hidden.kinds AS "char"[];
        CREATE TABLE hidden.keyless (id serial, v json, kinds hidden.kinds)"#;
    primary.execute("postgres", schema).await?;
    for (uri, expected) in [
        (
            format!("postgresql://postgres@:{port}/postgres?host={}", primary.socket_dir.display()),
            "these checks need the hosts",
        ),
        (format!("postgresql://app@127.0.0.1:{port}/postgres"), "these checks need a superuser"),
    ] {
        let mut command = base.command(base.join("bin/pgleap"));
        let output = command.env("PGPASSWORD", PASSWORD).args(["check", &uri, "--to", "18"]).output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(output.status.code() == Some(3), "{uri}: {text}");
        ensure!(text.contains(expected) && text.contains("hidden.keyless"), "{uri}: {text}");
        ensure!(text.contains("hidden.keyless.kinds"), "{uri}: {text}");
        ensure!(text.contains("shared_preload_libraries") || version != "9.6", "{uri}: {text}");
        ensure!(!text.contains("could not run query") && !text.contains("does not exist"), "{uri}: {text}");
    }
    base.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn accepts_the_certificates_that_libpq_accepts() -> Result<()> {
    let mut base = Base::new()?;
    base.install(&["pgleap"])?;
    let home = base.make_dir("home")?.to_string_lossy().into_owned();
    // Without extensions, `openssl x509` writes version 1.
    let script = format!(
        "cd {home}; new='openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'; \
         $new -x509 -subj '/CN=*.example.com' -addext subjectAltName=IP:192.0.2.1 -keyout ca.key -out ca.crt; \
         $new -subj /CN=app -keyout v1.key | openssl x509 -req -CA ca.crt -CAkey ca.key -out v1.crt"
    );
    base.run("/bin/sh", &["-ec", &script]).await?;
    let cluster =
        Cluster::make(&base, ClusterOptions { nodes: vec!["o1".into()], ..ClusterOptions::default() })
            .await?;
    let server = cluster.primary();
    std::fs::write(server.data_dir.join("pg_hba.conf"), "local all all trust\nhostssl all all all cert\n")?;
    let full = format!("sslmode=verify-full sslrootcert={home}/ca.crt");
    for (own, options, is_accepted) in [
        ("v1", "host=localhost".to_owned(), true),
        ("ca", format!("host=db.example.com {full}"), true),
        ("ca", format!("host=a.db.example.com {full}"), false),
    ] {
        server.stop(&base).await?;
        let file = server.data_dir.join("postgresql.auto.conf");
        let settings = format!(
            "ssl = on\nssl_max_protocol_version = 'TLSv1.2'\nssl_ca_file = '{home}/ca.crt'\nssl_cert_file = '{home}/{own}.crt'\nssl_key_file = '{home}/{own}.key'\n"
        );
        std::fs::write(&file, std::fs::read_to_string(&file)? + &settings)?;
        server.start(&base).await?;
        let uri = format!(
            "hostaddr=127.0.0.1 port={} user=app dbname=postgres sslcert={home}/v1.crt sslkey={home}/v1.key {options}",
            server.port
        );
        let psql = base.run(server.bin_dir.join("psql"), &["-Xc", "", &uri]).await;
        let output = base.command(base.join("bin/pgleap")).args(["check", &uri, "--to", "18"]).output()?;
        ensure!(
            [psql.is_ok(), output.status.code() != Some(1)] == [is_accepted; 2],
            "{options}: {psql:?} {output:?}"
        );
    }
    base.passed();
    Ok(())
}
