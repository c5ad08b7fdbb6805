//! Derives the configuration of the new member's Patroni from the old one's file and the live dynamic configuration.

use std::collections::BTreeMap;

use pgleap_host::patroni::takeover_files::replace_in;
use pgleap_proto::fleet::Finding;
use pgleap_proto::node::Node;
use serde_json::{Value, json};

use super::DIRECTORY;
use super::findings::Topic;

/// The old member.
pub(super) struct Live<'a> {
    pub file: &'a Value,
    pub dynamic: &'a Value,
    pub settings: &'a BTreeMap<String, String>,
}

/// What only one Patroni on a host can have.
pub(super) fn notes(file: &Value, dynamic: &Value) -> Vec<Finding> {
    let has_callbacks = [file, dynamic]
        .iter()
        .any(|all| all["postgresql"]["callbacks"].as_object().is_some_and(|all| !all.is_empty()));
    let has_watchdog = ["automatic", "required"].iter().any(|mode| file["watchdog"]["mode"] == *mode);
    let lacking =
        [(has_callbacks, "callbacks"), (has_watchdog, "watchdog")].into_iter().filter(|(has, _)| *has);
    lacking
        .map(|(_, what)| {
            Topic::Configuration.note(format!("the new cluster has no {what} until \"finish\""), "")
        })
        .collect()
}

pub(super) fn generate(live: &Live<'_>, new: &Node, replace: &BTreeMap<String, String>) -> Value {
    let (mut file, mut dynamic, patroni) =
        (live.file.clone(), live.dynamic.clone(), new.patroni.clone().unwrap_or_default());
    if let Some(keys) = dynamic.as_object_mut() {
        keys.retain(|key, _| !["pause", "pgleap"].contains(&key.as_str()));
    }
    // The new node inherits other settings from PostgreSQL's own files.
    if live.settings.get("archive_mode").is_some_and(|mode| mode != "off") {
        for name in ["archive_mode", "archive_command"] {
            let (local, value) = (&file["postgresql"]["parameters"][name], json!(live.settings.get(name)));
            let known = if local.is_null() { &dynamic["postgresql"]["parameters"][name] } else { local };
            if *known != value && *known != true {
                dynamic["postgresql"]["parameters"][name] = value;
            }
        }
    }
    dynamic["postgresql"]["parameters"]["wal_level"] = json!("logical");
    file["bootstrap"] = json!({ "dcs": dynamic });
    replace_in(&mut file, replace);

    let rest_port = patroni.rest.rsplit_once(':').unwrap_or_default().1;
    for (section, port) in [("restapi", rest_port), ("postgresql", &new.port.to_string())] {
        for key in ["listen", "connect_address"] {
            let address =
                file[section][key].as_str().or(file[section]["listen"].as_str()).unwrap_or_default();
            file[section][key] =
                json!(format!("{}:{port}", address.rsplit_once(':').map_or(address, |(host, _)| host)));
        }
    }
    file["scope"] = json!(patroni.scope);
    file["watchdog"] = json!({"mode": "off"});
    // It logs to the journal, because two processes cannot rotate one file.
    file.get_mut("log").and_then(Value::as_object_mut).and_then(|log| log.remove("dir"));
    let postgresql = &mut file["postgresql"];
    postgresql["bin_dir"] = json!(new.bin_dir);
    postgresql["pgpass"] = json!(format!("{DIRECTORY}/patroni.pgpass"));
    // They may move an address that belongs to the old leader.
    postgresql["callbacks"] = json!({});
    postgresql["parameters"]["unix_socket_directories"] = json!(live.settings.get("unix_socket_directories"));
    if let Some(shared) = live.settings.get("log_directory").filter(|path| path.starts_with('/')) {
        let mut own = json!(shared);
        replace_in(&mut own, replace);
        postgresql["parameters"]["log_directory"] =
            if own == *shared { json!(format!("{shared}/{}", new.major)) } else { own };
    }
    file
}

#[cfg(test)]
mod tests {
    use pgleap_proto::node::Patroni;

    use super::*;

    #[test]
    fn live_configuration_replaces_the_bootstrap_section() {
        let file = json!({
            "bootstrap": {"dcs": {"ttl": 1}},
            "restapi": {"listen": "[::1]:8008"},
            "postgresql": {"listen": "a,b:5432", "data_dir": "/15", "callbacks": {"on_start": "vip"}},
        });
        let dynamic = json!({"synchronous_mode": true, "pause": true, "postgresql": {"parameters": {"ssl_key_file": "/15/key"}}});
        let patroni = Some(Patroni { scope: "b".into(), rest: "http://[::1]:8009".into() });
        let live = Live { file: &file, dynamic: &dynamic, settings: &BTreeMap::new() };
        let new = generate(
            &live,
            &Node { port: 5434, patroni, ..Node::default() },
            &[("/15".into(), "/18".into())].into(),
        );
        let parameters = json!({"ssl_key_file": "/18/key", "wal_level": "logical"});
        assert_eq!(
            new["bootstrap"]["dcs"],
            json!({"synchronous_mode": true, "postgresql": {"parameters": parameters}})
        );
        assert_eq!(
            [&new["restapi"]["connect_address"], &new["postgresql"]["listen"]],
            ["[::1]:8009", "a,b:5434"]
        );
        assert_eq!((&new["postgresql"]["callbacks"], notes(&file, &dynamic).len()), (&json!({}), 1));
    }
}
