//! Judges the clusters with PostgreSQL's own tools.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};

use crate::harness::Server;
use crate::harness::managed::OWN_SUPERUSER;
use crate::scenario::Scenario;
use crate::switching::Side;

const AMCHECK: &str = "BEGIN READ WRITE; CREATE EXTENSION amcheck SCHEMA public;
    SELECT public.bt_index_parent_check(oid, true) FROM pg_class WHERE relkind = 'i' AND relam = 403 AND relpersistence = 'p';
    ROLLBACK";

/// Compares `pg_dumpall` of both primaries, with rows, sequences and large objects. Nothing may have been written since
/// the last switchover.
pub async fn require_same_dumps(scenario: &Scenario) -> Result<()> {
    let mut counts = BTreeMap::<String, [u32; 2]>::new();
    for (at, side) in [Side::Old, Side::New].into_iter().enumerate() {
        let server = scenario.leader(side);
        let target =
            format!("host={} port={} user={}", server.socket_dir.display(), server.port, server.superuser);
        let program = scenario.leader(Side::New).bin_dir.join("pg_dumpall");
        let dump = scenario
            .fleet
            .base
            .run(program, &["-d", &target, "-E", "UTF8", "--no-subscriptions", "--quote-all-identifiers"])
            .await?;
        let mut lines = lines(&with_real_owners(&dump, server.superuser));
        if scenario.fleet.file.old_version < 14 {
            describe_public_schemas(server, &mut lines).await?;
        }
        if scenario.fleet.old.options.is_managed {
            lines = lines.into_iter().filter_map(of_application).collect();
        }
        for line in lines {
            counts.entry(line).or_default()[at] += 1;
        }
    }
    ensure!(counts.keys().any(|line| line.contains("<event ")), "the dumps have no rows");
    let differing = counts.iter().filter(|(_, [old, new])| old != new);
    let differing = Vec::from_iter(
        differing.map(|(line, [old, new])| format!("old {old}, new {new}: {line:.300}")).take(40),
    );
    ensure!(differing.is_empty(), "the dumps differ:\n{}", differing.join("\n"));
    Ok(())
}

/// Before version 16, a subscriber lends a superuser's sequences to the role of its apply workers.
pub fn with_real_owners(dump: &str, superuser: &str) -> String {
    let real = |line: &str| match line.rsplit_once("pgleap_") {
        Some((before, role)) if before.ends_with("Owner: ") && role.contains("_apply_") => {
            format!("{before}{superuser}\n")
        }
        Some((before, role)) if before.contains(" OWNER TO ") && role.contains("_apply_") => {
            format!("{before}{superuser}{}\n", role.trim_start_matches(|c: char| c != '"' && c != ';'))
        }
        _ => format!("{line}\n"),
    };
    dump.lines().map(real).collect()
}

/// Omits the provider's objects, the fence, the grants to a role's creator, and the salts of supplied passwords.
fn of_application(line: String) -> Option<String> {
    let others = [
        "\"rds",
        &format!("\"{OWN_SUPERUSER}\""),
        " ON DATABASE \"",
        "\"pg_catalog\".\"pg_",
        "TO \"postgres\" WITH ADMIN OPTION, INHERIT FALSE, SET FALSE",
    ];
    (!others.iter().any(|text| line.contains(text))).then(|| line.split(" PASSWORD '").take(1).collect())
}

/// Replaces the lines about schema `public` in new databases by their effect, for versions without `pg_database_owner`.
async fn describe_public_schemas(server: &Server, lines: &mut Vec<String>) -> Result<()> {
    let is_public =
        |line: &str| line.contains(" public; Type: SCHEMA;") || line.contains(" SCHEMA \"public\"; Type: ");
    lines.retain(|line| !(line.starts_with("\"swarm_") && is_public(line)));
    let sql = "SELECT concat(datname, ' ', replace(concat(nspowner::regrole, nspacl, obj_description(n.oid)), 'pg_database_owner', \
        datdba::regrole::text)) FROM pg_namespace n, pg_database WHERE nspname = 'public' AND datname = current_database()";
    let databases = "SELECT datname::text FROM pg_database WHERE datname ~ '^swarm_'";
    for database in server.connect("postgres").await?.query(databases, &[]).await? {
        lines.extend(server.value(database.get(0), sql).await?);
    }
    Ok(())
}

/// Each line with its database and object, without pgleap's objects and what the major versions print differently.
fn lines(dump: &str) -> Vec<String> {
    // A keyword from 16 on.
    let dump = dump.replace("\"json\"", "json");
    let mut all = Vec::new();
    let (mut database, mut object) = ("", "");
    let mut lines = dump.lines();
    while let Some(line) = lines.next() {
        // A remote node's record has a second line.
        if line.starts_with("COMMENT ON ROLE \"pgleap_record_") {
            lines.next();
        }
        let line = line.split_once(" GRANTED BY ").map_or(line, |(grant, _)| grant);
        if let Some(name) = line.strip_prefix("-- Database ") {
            (database, object) = (name, "");
        } else if let Some(name) = line.strip_prefix("-- Name: ").or(line.strip_prefix("-- Data for Name: "))
        {
            object = name;
        }
        let is_own = object.contains("pgleap")
            || line.contains("pgleap")
            || line.contains("default_transaction_read_only");
        let is_noise = line.is_empty()
            || [
                "--",
                "\\connect",
                "\\encoding",
                "\\restrict",
                "\\unrestrict",
                "SET ",
                "SELECT pg_catalog.set_config",
            ]
            .iter()
            .any(|start| line.starts_with(start));
        // The subscriber relaxes this constraint. `integrity.sql` checks it afterwards.
        // It also lends its owner the privileges on this table, which the versions print differently too, and mutes
        // this trigger.
        let is_lent = object.starts_with("TABLE \"audit\"; Type: ACL");
        let is_muted = line.ends_with("ENABLE ALWAYS TRIGGER \"pay\";");
        if is_own
            || is_noise
            || is_lent
            || is_muted
            || line.trim_start().starts_with("ADD CONSTRAINT \"amount_")
        {
            continue;
        }
        // From 16 on, memberships have options, and views do not qualify the columns of their only table.
        let line = line.replace(" WITH INHERIT TRUE", "").replace(", INHERIT TRUE", "");
        // From 18 on, NOT NULL constraints have names. Each node has its own directory for a tablespace.
        let line = match line.split_once(" CONSTRAINT ").zip(line.split_once("_not_null\"")) {
            Some(((before, _), (_, after))) => format!("{before}{after}"),
            None => line.split(" LOCATION '").take(1).collect(),
        };
        let unqualified = |word: &str| word.rsplit('.').take(1).collect::<String>();
        let line = if object.contains("VIEW;") {
            line.split_inclusive([' ', '(']).map(unqualified).collect()
        } else {
            line
        };
        all.push(format!("{database} {object}: {}", line.trim_end_matches(';')));
    }
    all
}

/// Checks the catalogs and all B-tree indexes of a primary from which pgleap has been removed.
pub async fn require_intact(server: &Server) -> Result<()> {
    let sql = "SELECT datname::text FROM pg_database WHERE NOT datistemplate";
    for row in server.connect("postgres").await?.query(sql, &[]).await? {
        let database: &str = row.get(0);
        if let Some(found) = server.value(database, include_str!("integrity.sql")).await? {
            bail!("the catalogs of {database} on {} are damaged: {found}", server.name);
        }
        // The available build of 16 has no extensions.
        if !server
            .value(database, "SELECT current_setting('server_version')")
            .await?
            .is_some_and(|it| it.starts_with("16."))
        {
            server.execute(database, AMCHECK).await?;
        }
    }
    Ok(())
}
