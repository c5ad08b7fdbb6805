//! The configuration of a cluster that leaves its provider, whose files cannot be read.

use std::collections::HashMap;
use std::os::unix::fs::PermissionsExt;

use nix::unistd::{Uid, User};
use pgleap_common::units::parse_size;
use pgleap_host::upgrade::facts::{self, SeedFacts};
use pgleap_host::upgrade::settings::Setting;
use pgleap_postgres::sql::{self, ident};
use pgleap_postgres::{counters, is_providers_database, neighbors};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::ConfigurationReply;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::{durable, machine};

/// The setting that [`crate::replication::globals`] does not cover.
const STATEMENTS: &str = concat!(
    "SELECT coalesce(string_agg(format('ALTER DATABASE %I SET %I = %L', datname, option_name, option_value), ';'), '') \
     FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase, pg_options_to_table(setconfig) \
     WHERE setrole = 0 AND option_name = 'default_transaction_read_only' AND datallowconn AND NOT ",
    is_providers_database!()
);

/// Method `md5` uses SCRAM for a role that has such a verifier.
const RULES: &str = "\
local   all         {superuser} peer map=pgleap
local   replication {superuser} peer map=pgleap
local   all         all              md5
local   replication all              md5
host    all         all 127.0.0.1/32 md5
host    replication all 127.0.0.1/32 md5
hostssl all         all all          md5
hostssl replication all all          md5
";

pub async fn read(node: &Node) -> Result<SeedFacts> {
    let (session, context) =
        (sql::connect_any(node).await?, || format!("could not read the settings of node {}", node.name));
    session.batch_execute("RESET ALL").await.with_context(context)?;
    // The search path has to be read before it is made safe.
    let path = "SELECT name, setting FROM pg_catalog.pg_settings WHERE name OPERATOR(pg_catalog.=) 'search_path' \
        AND source OPERATOR(pg_catalog.=) 'configuration file'";
    let mut rows = session.query(path, &[]).await.with_context(context)?;
    session
        .batch_execute("SET search_path = ''; SET role = none; SET standard_conforming_strings = on")
        .await
        .with_context(context)?;
    rows.extend(session.query(include_str!("settings.sql"), &[]).await.with_context(context)?);
    let settings = rows.iter().map(|row| Setting { name: row.get(0), value: row.get(1) }).collect();
    Ok(SeedFacts { settings, ..facts::read(node).await? })
}

/// On the host that serves the old primary.
pub async fn pack(node: &Node) -> Result<ConfigurationReply> {
    let context = || format!("could not read the configuration of node {}", node.name);
    let session = sql::connect_any(node).await?;
    session.batch_execute("SET quote_all_identifiers = on").await.with_context(context)?;
    let counters = counters::of_primary(&session).await?;
    Ok(ConfigurationReply {
        facts: serde_json::to_vec(&read(node).await?).with_context(context)?,
        files: HashMap::new(),
        tablespaces: Vec::new(),
        statements: session.query_one(STATEMENTS, &[]).await.with_context(context)?.get(0),
        next_xid: counters.xid,
        next_oid: counters.oid,
        lsn: neighbors::wal_position(&session).await?.0,
    })
}

/// On the new primary's host: adds its superuser, access rules and a self-signed certificate. A remote subscriber needs
/// TLS, but cannot verify a certificate.
pub fn complete(facts: &mut SeedFacts, node: &Node) -> Result<()> {
    let context = || format!("could not write the configuration of node {}", node.name);
    facts.origin.install_user.clone_from(&node.superuser);
    let address = node.address.trim_matches(['[', ']']);
    for (name, value) in [("listen_addresses", address), ("ssl", "on")] {
        facts.settings.push(Setting { name: name.to_owned(), value: value.to_owned() });
    }
    // The provider has sized it for another machine, and for storage without a page cache.
    let most = machine::memory()?.total / 4;
    for setting in &mut facts.settings {
        if setting.name == "shared_buffers" && parse_size(&setting.value).is_ok_and(|size| size > most) {
            setting.value = format!("{}MB", most >> 20);
        }
    }

    let user =
        User::from_uid(Uid::effective()).with_context(context)?.map(|user| user.name).unwrap_or_default();
    let signed = rcgen::generate_simple_self_signed([address.to_owned()]).with_context(context)?;
    for (name, content) in [
        ("pg_hba.conf", RULES.replace("{superuser}", &ident(&node.superuser))),
        ("pg_ident.conf", format!("pgleap {} {1}\npgleap root {1}\n", ident(&user), ident(&node.superuser))),
        ("server.crt", signed.cert.pem()),
        ("server.key", signed.signing_key.serialize_pem()),
    ] {
        let path = facts.files.join(name);
        durable::write(&path, content.as_bytes()).with_context(context)?;
        std::fs::set_permissions(path, PermissionsExt::from_mode(0o600)).with_context(context)?;
    }
    Ok(())
}
