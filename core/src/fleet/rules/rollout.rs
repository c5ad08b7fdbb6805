//! Rules for many operations: windows have a length and a zone. Waves name existing clusters, each once, and
//! the last wave takes the rest.

use std::collections::BTreeMap;

use super::super::policy::zone;
use super::super::reader::Reader;
use super::super::rollout::WaveMembers;
use super::super::spec::FleetSpec;
use super::super::suggest::nearest;

pub(super) fn apply(spec: &FleetSpec, reader: &Reader<'_>) {
    if spec.limits.per_rack.is_some() && spec.hosts.iter().all(|host| host.rack.is_none()) {
        let hint = "Add rack = \"...\" to the hosts, or remove the key.";
        reader.fault("limits.per_rack", "no host has a rack, so this limit has no effect", hint);
    }
    for (n, window) in spec.windows.iter().enumerate() {
        exist(spec, reader, &format!("window[{n}].clusters"), &window.clusters);
        let path = format!("window[{n}].zone");
        if !window.zone.is_empty() && !reader.is_faulty(&path) && zone(&window.zone).is_none() {
            let message = format!("unknown time zone \"{}\"", window.zone);
            reader.fault(&path, message, "Use an IANA name, for example \"Europe/Zurich\" or \"UTC\".");
        }
        let path = format!("window[{n}].to");
        let faulty = reader.is_faulty(&path) || reader.is_faulty(&format!("window[{n}].from"));
        if window.from == window.to && !faulty {
            let hint = "For whole days, use from = \"00:00\" and to = \"24:00\".";
            reader.fault(&path, "the window closes when it opens", hint);
        }
    }
    let mut named: BTreeMap<&str, String> = BTreeMap::new();
    for (n, wave) in spec.waves.iter().enumerate() {
        let last = n + 1 == spec.waves.len();
        let path = format!("wave[{n}]");
        match &wave.who {
            WaveMembers::Clusters(clusters) => {
                let path = format!("{path}.clusters");
                exist(spec, reader, &path, clusters);
                for cluster in clusters {
                    match named.get(cluster.as_str()) {
                        Some(other) => {
                            let message =
                                format!("{cluster} is already in the wave on {}", reader.line(other));
                            reader.fault(&path, message, "List each cluster in only one wave.");
                        }
                        None => drop(named.insert(cluster.as_str(), path.clone())),
                    }
                }
            }
            WaveMembers::Rest if !last => {
                let hint = "Move this wave to the end, or use percent.";
                reader.fault(&format!("{path}.rest"), "no clusters remain for later waves", hint);
            }
            WaveMembers::Percent(_) | WaveMembers::Rest => {}
        }
        if last && wave.who != WaveMembers::Rest && !reader.is_faulty(&format!("{path}.clusters")) {
            let hint = "End with a [[wave]] that has rest = true.";
            reader.fault(
                &path,
                "the last wave does not have rest = true, so some clusters might be in no wave",
                hint,
            );
        }
    }
}

fn exist(spec: &FleetSpec, reader: &Reader<'_>, path: &str, clusters: &[String]) {
    let known: Vec<&str> = spec.clusters.iter().map(|cluster| cluster.name.as_str()).collect();
    let Some(unknown) = clusters.iter().find(|name| !known.contains(&name.as_str())) else { return };
    let hint = match nearest(unknown, &known) {
        Some(meant) => format!("Did you mean {meant}?"),
        None => "Specify a [[cluster]] of this file.".to_owned(),
    };
    reader.fault(path, format!("cluster \"{unknown}\" is not declared"), hint);
}
