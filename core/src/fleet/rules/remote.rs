//! Remote nodes: a cluster has only one kind of node and one login, and uses no feature that needs its hosts.

use super::super::reader::Reader;
use super::super::spec::{FleetSpec, LoginSpec};

pub(super) fn apply(spec: &FleetSpec, reader: &Reader<'_>) {
    for (c, cluster) in spec.clusters.iter().enumerate() {
        let (old, new) = (&cluster.old, &cluster.new);
        let refuse = |key: &str, is_wrong: bool, message: &str, hint: &str| {
            if is_wrong {
                reader.fault(&format!("cluster[{c}].{key}"), message, hint);
            }
        };
        let sides: [(&str, Vec<&Option<LoginSpec>>); 2] = [
            ("old", old.nodes.iter().map(|node| &node.remote).collect()),
            ("new", new.nodes.iter().map(|node| &node.remote).collect()),
        ];
        for (side, logins) in sides {
            // The user is empty after a fault.
            let Some(first) = logins.iter().copied().flatten().find(|login| !login.user.is_empty()) else {
                continue;
            };
            for (n, login) in logins.iter().enumerate() {
                let key = &format!("{side}.node[{n}].connection");
                let message = "other nodes of this cluster have a connection string, but this one has none";
                refuse(key, login.is_none(), message, "Give one to all of its nodes, or to none.");
                let differs = login.as_ref().is_some_and(|login| login.user != first.user);
                refuse(
                    key,
                    differs,
                    "its user differs from that of the first node",
                    "Use the same role for all nodes.",
                );
            }
        }
        if !old.is_remote() {
            let (message, hint) = ("requires that the old nodes have a connection string", "Remove the key.");
            refuse("old.role_passwords", !old.role_passwords.is_empty(), message, hint);
            refuse("new.superuser", new.superuser.is_some(), message, hint);
            refuse(
                "new.node[0].connection",
                new.is_remote(),
                message,
                "Give the new cluster hosts with agents.",
            );
            continue;
        }
        let (message, hint) = ("does not apply to a node that has a connection string", "Remove the key.");
        refuse("options.streams", cluster.options.streams.is_some(), message, hint);
        refuse("new.swap_ports", new.swap_ports, message, hint);
        for (key, login, is_remote) in [
            ("old.replication", &old.replication, true),
            ("old.rehearsal", &old.rehearsal, true),
            ("new.replication", &new.replication, new.is_remote()),
        ] {
            if login.user.is_empty() {
                continue;
            }
            let message = "the key is required, because a remote server uses only passwords";
            let hint = "Add passfile = \"/etc/pgleap/pgpass\".";
            refuse(&format!("{key}.passfile"), login.passfile.is_empty(), message, hint);
            let is_verified = login.sslmode.starts_with("verify-") && !login.sslrootcert.is_empty();
            let message = "the certificate of a remote server has to be verified";
            refuse(
                &format!("{key}.sslmode"),
                is_remote && !is_verified,
                message,
                "Set sslrootcert, and omit sslmode.",
            );
        }
    }
}
