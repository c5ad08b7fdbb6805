//! The commands of each step as a DBA would type them by hand, with this cluster's real paths and names.
//!
//! They are for reading, comparing and learning; agents never see them. Angle brackets mark values that only
//! an earlier step can determine.

pub(super) mod check;
pub(super) mod convert;
pub(super) mod copy;
pub(super) mod pglogical;
pub(super) mod remote;
pub(super) mod replicate;
pub(super) mod route;
pub(super) mod same_host;
pub(super) mod seed;
pub(super) mod snapshot;
pub(super) mod upgrade;

use pgleap_common::pg_version::PgVersion;
use pgleap_common::quote::sh;
use pgleap_common::statements::{self, Subscription, identity};
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::step::DatabaseSlot;

use super::quote::{program, psql, psql_script};

/// Placeholder for the LSN that `create_slots` determines.
const SLOTS_LSN: &str = "<LSN of the slots>";

/// For every database of these slots: creates the event trigger, whose statements are shown only once, and
/// the publication.
fn publish(node: &Node, slots: &[DatabaseSlot], publication: &str) -> Vec<String> {
    if node.is_remote() {
        return remote::publish(node, slots, publication);
    }
    let mut commands = Vec::new();
    for (nth, slot) in slots.iter().enumerate() {
        commands.push(match nth {
            0 => psql_script(node, &slot.database, &identity::create(PgVersion(node.major), publication)),
            _ => format!("# the same statements in database {}", slot.database),
        });
    }
    let mut create = vec![statements::create_publication(PgVersion(node.major), publication)];
    // The forward publication is older than the function, and gets its list with the marker.
    let schema = statements::schema_of(publication);
    create.extend((schema != publication).then(|| statements::ddl::list_all_tables(schema)));
    commands.extend(slots.iter().map(|slot| psql(node, &slot.database, &create)));
    commands
}

/// Creates the role that applies changes. Then, in every database of these slots, a subscription with the
/// name of its publication, which starts at the LSN of the slots.
fn subscribe(
    node: &Node,
    publisher: &Conninfo,
    publisher_major: u32,
    slots: &[DatabaseSlot],
    name: &str,
) -> Vec<String> {
    if node.is_remote() {
        return remote::subscribe(node, publisher, slots, name, SLOTS_LSN);
    }
    let role = [statements::create_subscription_owner(name), statements::let_subscription_owner_write(name)];
    let one = |slot: &DatabaseSlot| {
        let subscription = Subscription {
            name,
            conninfo: &statements::subscription_conninfo(publisher, slot, name),
            publication: name,
            slot: &slot.slot,
            major: node.major,
            publisher_major,
        };
        let advance = statements::advance_origin(name, SLOTS_LSN);
        let own = statements::own_subscription(name);
        let follow = statements::follow_tables(name);
        psql(
            node,
            &slot.database,
            &["BEGIN".into(), subscription.create(), follow, own, advance, "COMMIT".into()],
        )
    };
    let permits = (!publisher.passfile.is_empty()).then(|| {
        format!(
            "# after every start of the server, each passfile above is created as a link to {}",
            sh(&publisher.passfile)
        )
    });
    std::iter::once(psql(node, "postgres", &role)).chain(slots.iter().map(one)).chain(permits).collect()
}

fn start_server(node: &Node, options: &str) -> String {
    let mut command = format!("{} start -w -D {}", program(node, "pg_ctl"), sh(&node.data_dir));
    let mut options = options.to_owned();
    if !node.config_file.is_empty() {
        options = format!("-c config_file={} {options}", node.config_file).trim().to_owned();
    }
    if !options.is_empty() {
        command.push_str(&format!(" -o {}", sh(&options)));
    }
    command
}

fn stop_server(node: &Node) -> String {
    format!("{} stop -w -m fast -D {}", program(node, "pg_ctl"), sh(&node.data_dir))
}
