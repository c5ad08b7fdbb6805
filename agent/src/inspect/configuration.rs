//! Reads the configuration of a primary for a comparison with the other one. Secrets leave the host only as digests.

use pgleap_host::pg::hba;
use pgleap_host::upgrade::settings_table::{RAISED, is_per_cluster};
use pgleap_host::{fence, patroni};
use pgleap_postgres::sql::Session;
use pgleap_proto::agent::{Configuration, ConfigurationItem, ConfigurationPart};
use pgleap_proto::node::Node;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::redact::without_secrets;
use pgleap_system::error::{Result, StepError, WithContext};
use serde_json::Value;

/// Each setting with its value unless the session overrides that, its text in the files, and whether it may be shown.
/// `ALTER SYSTEM` is replicated, and a different value on the subscriber is intended.
const SETTINGS: &str = "SELECT name, coalesce(CASE WHEN source IN ('default', 'configuration file', 'command line', \
      'override') \
      THEN current_setting(name) END, f.setting, boot_val, ''), f.setting, \
      (vartype <> 'string') IS TRUE OR name !~ '[.]|_command$|conninfo', \
      sourcefile ~ '/postgresql[.]auto[.]conf$' IS TRUE, (source = 'command line') IS TRUE \
    FROM (SELECT lower(name) AS name, source, boot_val, vartype FROM pg_settings) AS s \
    FULL JOIN (SELECT DISTINCT ON (1) lower(name) AS name, setting, sourcefile FROM pg_file_settings \
      WHERE name IS NOT NULL ORDER BY 1, seqno DESC) AS f USING (name)";

/// The first entry with which the server would not start. A pending restart is reported as an error too.
const INVALID: &str = "SELECT format('line %s of file \"%s\"', f.sourceline, f.sourcefile) FROM pg_file_settings f \
    LEFT JOIN pg_settings s ON lower(s.name) = lower(f.name) \
    WHERE error IS NOT NULL AND context IS DISTINCT FROM 'postmaster' ORDER BY seqno LIMIT 1";

/// Keys of the dynamic configuration that are pgleap's, or are compared in the files that Patroni writes.
const OMITTED_KEYS: [&str; 4] =
    ["pgleap", "postgresql.parameters", "postgresql.pg_hba", "postgresql.pg_ident"];

pub(super) async fn facts(config: &AgentConfig, node: &Node, session: &Session) -> Configuration {
    let part = |items: Result<Vec<ConfigurationItem>>| match items {
        Ok(items) => ConfigurationPart { items, error: String::new() },
        Err(error) => ConfigurationPart { items: Vec::new(), error: error.message.clone() },
    };
    Configuration {
        authentication: Some(part(authentication(node, session).await)),
        settings: Some(part(settings(node, session).await)),
        patroni: dynamic(config, node).await.transpose().map(part),
    }
}

fn digest(value: &str) -> String {
    blake3::hash(value.as_bytes()).to_string()
}

fn item(name: &str, value: &str, is_shown: bool) -> ConfigurationItem {
    let shown = if is_shown { without_secrets(value) } else { "(hidden)".to_owned() };
    ConfigurationItem {
        name: name.to_owned(),
        shown,
        digests: vec![digest(value)],
        ..ConfigurationItem::default()
    }
}

async fn authentication(node: &Node, session: &Session) -> Result<Vec<ConfigurationItem>> {
    let (file, context) = (fence::hba_file_of(session).await?, || "could not read pg_ident.conf");
    let ident: String = session.query_one("SHOW ident_file", &[]).await.with_context(context)?.get(0);
    let maps = match std::fs::read(&ident) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => String::from_utf8_lossy(&read.with_context(context)?).into_owned(),
    };
    let mut items = Vec::new();
    for (name, text, path) in
        [("pg_hba.conf", file.original()?, file.path()), ("pg_ident.conf", maps, ident.as_ref())]
    {
        for rule in hba::normalized(&hba::expanded(&text, hba::beside(path), node.major)?.text, node.major) {
            let shown = rule.split_once('=').map_or(rule.clone(), |(start, _)| format!("{start}=…"));
            items.push(ConfigurationItem { shown, ..item(name, &rule, false) });
        }
    }
    Ok(items)
}

async fn settings(node: &Node, session: &Session) -> Result<Vec<ConfigurationItem>> {
    if let Some(row) = session.query_opt(INVALID, &[]).await.with_context(|| "could not read the settings")? {
        let line: &str = row.get(0);
        return Err(StepError::unspecified(format!(
            "{line} is invalid, so node {} would not restart",
            node.name
        )));
    }
    let rows = session.query(SETTINGS, &[]).await.with_context(|| "could not read the settings")?;
    let setting = |row: &tokio_postgres::Row| {
        let (name, text): (&str, Option<&str>) = (row.get(0), row.get(2));
        // It is a Boolean in PostgreSQL 9.6.
        let value = match (name, row.get(1)) {
            ("password_encryption", "on") => "md5",
            (_, value) => value,
        };
        let mut item = item(name, &value.replace(&node.data_dir, "$PGDATA"), row.get(3));
        // Two major versions may print the same text differently.
        item.digests.extend(text.map(digest));
        classify(&mut item, text.is_some(), (row.get(4), row.get(5)));
        item
    };
    Ok(rows.iter().map(setting).collect())
}

/// A setting from the command line is reported, but it is no reason to refuse a switchover: pgleap turns the log
/// collector on there, for example. A file that sets it on the other primary is still compared.
fn classify(item: &mut ConfigurationItem, is_in_file: bool, (is_altered, is_on_command_line): (bool, bool)) {
    let name = item.name.as_str();
    item.is_default = !is_in_file && !is_on_command_line;
    item.may_differ =
        is_altered || is_on_command_line && !is_in_file || is_per_cluster(name) || RAISED.contains(&name);
}

async fn dynamic(config: &AgentConfig, node: &Node) -> Result<Option<Vec<ConfigurationItem>>> {
    let Some(member) = &node.patroni else { return Ok(None) };
    let dynamic = patroni::rest(config, member)?.get("/config").await;
    let mut items = Vec::new();
    flatten("", &dynamic.with_context(|| "could not read Patroni's dynamic configuration")?, &mut items);
    Ok(Some(items))
}

fn flatten(name: &str, value: &Value, items: &mut Vec<ConfigurationItem>) {
    match value {
        _ if value.is_null() || OMITTED_KEYS.contains(&name) => {}
        Value::Object(keys) => {
            for (key, value) in keys {
                flatten(format!("{name}.{key}").trim_start_matches('.'), value, items);
            }
        }
        Value::Array(slots) if name == "ignore_slots" => {
            let own = slots
                .iter()
                .filter(|slot| !slot["name"].as_str().is_some_and(|name| name.starts_with("pgleap_")));
            items.extend(own.map(|slot| item(&format!("{name} {slot}"), "listed", true)));
        }
        // These commands name each cluster's own archive.
        Value::String(_) if name.ends_with("command") => items.push(item(name, "set", true)),
        _ => {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            let text = match text.as_str() {
                "on" => "true",
                "off" => "false",
                other => other,
            };
            items.push(item(name, text, !name.starts_with("postgresql.") || value.is_boolean()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_from_the_command_line_is_reported_and_may_differ() {
        let flags = |name, is_in_file, is_on_command_line| {
            let mut item = item(name, "on", true);
            classify(&mut item, is_in_file, (false, is_on_command_line));
            (item.is_default, item.may_differ)
        };
        for name in ["logging_collector", "jit"] {
            assert_eq!(flags(name, false, true), (false, true), "{name}");
            assert_eq!(flags(name, true, true), (false, false), "{name}: a file sets it too");
            assert_eq!(flags(name, false, false), (true, false), "{name}");
        }
    }
}
