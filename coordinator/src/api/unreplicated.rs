//! Blockers of a switchover: what is neither replicated nor handed over, and prepared transactions.

use pgleap_common::units::count;
use pgleap_core::check;
use pgleap_core::plan::TrafficTopology;
use pgleap_proto::agent::{DatabaseFacts, ServerFacts};
use pgleap_proto::fleet::Blocker;
use pgleap_proto::handover::{CONSUMERS, LARGE_OBJECTS, NEW_DATABASES, SUBSCRIPTIONS, UNLOGGED_TABLES};
use pgleap_proto::{Code, Diagnostic};

use super::blockers::{blocker, first_items};

pub(super) const MATERIALIZED_VIEWS: &str = "materialized-views";
/// The blockers for a switchover from `source` to `target`. `replicates_ddl`: refreshes of materialized views
/// are replicated.
pub(super) fn blockers(
    topology: &TrafficTopology,
    (source, target): (&ServerFacts, Option<&ServerFacts>),
    replicates_ddl: bool,
) -> Vec<Blocker> {
    let to_blocker =
        |message: &str, accept, items: Vec<String>, complete: &dyn Fn(Diagnostic) -> Diagnostic| {
            let diagnostic = complete(Diagnostic::new(Code::DataNotReplicated, message));
            (!items.is_empty()).then(|| blocker(diagnostic, accept, items))
        };
    let is_replicated = |database: &&DatabaseFacts| {
        topology.cluster.databases.iter().any(|known| known.database == database.name)
    };
    let uses_pglogical = topology.old.what.pglogical;
    let databases = || source.databases.iter().filter(is_replicated);
    let counted = |number: fn(&DatabaseFacts) -> u64, singular, plural| -> Vec<String> {
        let affected = databases().filter(|database| number(database) > 0);
        affected
            .map(|one| format!("{} in database \"{}\"", count(number(one), singular, plural), one.name))
            .collect()
    };

    let prepared = source.prepared.iter().map(|prepared| {
        format!(
            "transaction \"{}\" of role \"{}\" in database \"{}\", {} s old",
            prepared.gid, prepared.owner, prepared.database, prepared.age_seconds
        )
    });
    let prepared = to_blocker("prepared transactions are open", None, prepared.collect(), &|error| {
        error.with_hint("Run COMMIT PREPARED or ROLLBACK PREPARED for each.")
    });

    let closed = source.databases.iter().filter(|one| !one.allow_connections && one.name != "template0");
    let altered = source.databases.iter().filter(|one| {
        let copy = target.and_then(|target| target.databases.iter().find(|copy| copy.name == one.name));
        (one.tables == 0 || !one.empty_tables.is_empty())
            && copy.is_some_and(|copy| copy.empty_tables != one.empty_tables)
    });
    let created =
        check::replicated(source).chain(closed).chain(altered).filter(|database| !is_replicated(database));
    let (template, created): (Vec<_>, Vec<_>) = created.partition(|database| database.name == "template1");
    let names =
        |all: Vec<&DatabaseFacts>| all.iter().map(|one| format!("database \"{}\"", one.name)).collect();
    let message = "template1 has got data or other tables, and is not replicated";
    let template = to_blocker(message, Some(NEW_DATABASES), names(template), &|error| {
        error.with_hint("Undo the change, with TRUNCATE for new rows, and make it again after the finish.")
    });
    let message = "some databases are not replicated";
    let created = to_blocker(message, Some(NEW_DATABASES), names(created), &|error| {
        error.with_detail("Their data will be missing on the other cluster.").with_hint(if uses_pglogical {
            "Drop them, or move them yourself with pg_dump."
        } else {
            "Wait for those that \"pgleap status\" shows as being copied. Run \"pgleap database replicate\" for each other one, which has to allow connections."
        })
    });

    let large = counted(|database| database.large_objects, "large object", "large objects");
    let large = to_blocker("large objects are not replicated", Some(LARGE_OBJECTS), large, &|error| {
        error.with_detail(
            "Those written since the conversion or the latest switchover will be missing or outdated on the \
             other cluster.",
        )
    });

    let unlogged = databases().flat_map(|database| {
        database
            .unlogged_tables
            .iter()
            .map(|table| format!("table {table} in database \"{}\"", database.name))
    });
    let total = databases().map(|database| database.unlogged_tables.len()).sum();
    let unlogged = first_items(unlogged, total);
    let unlogged =
        to_blocker("unlogged tables are not replicated", Some(UNLOGGED_TABLES), unlogged, &|error| {
            error.with_detail("They will be empty or outdated on the other cluster.")
        });

    let views = counted(|database| database.materialized_views, "materialized view", "materialized views");
    let views =
        to_blocker("materialized views are not replicated", Some(MATERIALIZED_VIEWS), views, &|error| {
            error
                .with_detail("On the other cluster they have the contents of their latest refresh there.")
                .with_hint("Refresh them after the switchover.")
        });

    let consumers = source.neighbors.iter().flat_map(|found| &found.consumers);
    let down: Vec<String> = consumers
        .filter(|consumer| {
            consumer.pid == 0
                && !consumer.may_drain
                && databases().any(|database| database.name == consumer.database)
        })
        .map(|consumer| format!("slot \"{}\" in database \"{}\"", consumer.slot, consumer.database))
        .collect();
    let down = to_blocker("logical consumers are not connected", Some(CONSUMERS), down, &|error| {
        error
            .with_code(Code::ConsumersDown)
            .with_detail(
                "Their slots have unread changes or could not be checked, so they cannot be handed over.",
            )
            .with_hint("Connect them to the current primary, or drop unused slots.")
    });

    // Nothing is handed over to or from a remote node, or version 9.6.
    let stays = uses_pglogical || topology.cluster.has_remote();
    let place = if uses_pglogical { "PostgreSQL 9.6" } else { "a remote node" };
    let staying = source.neighbors.clone().filter(|_| stays).unwrap_or_default();
    let by_hand =
        |error: Diagnostic| error.with_hint("Create them on the other cluster yourself, or drop them.");
    let slots =
        staying.consumers.iter().map(|one| format!("slot \"{}\" in database \"{}\"", one.slot, one.database));
    let message = format!("logical slots cannot be moved to or from {place}");
    let down = if stays { to_blocker(&message, Some(CONSUMERS), slots.collect(), &by_hand) } else { down };
    let incoming = staying.subscriptions.iter();
    let incoming =
        incoming.map(|one| format!("subscription \"{}\" in database \"{}\"", one.name, one.database));
    let message = format!("subscriptions cannot be moved to or from {place}");
    let incoming = to_blocker(&message, Some(SUBSCRIPTIONS), incoming.collect(), &by_hand);

    // The target reads its own copy to compare it, so the limits apply to both clusters.
    let both = |copies: fn(&DatabaseFacts) -> bool| {
        target.is_some_and(|target| {
            databases().chain(target.databases.iter().filter(is_replicated)).all(copies)
        })
    };
    let large = large.filter(|_| !both(|database| database.copies_large_objects));
    let copies_unlogged = replicates_ddl && both(|database| database.copies_unlogged_tables);
    let unlogged = unlogged.filter(|_| !copies_unlogged && !unlogged_are_empty(source, target));
    [prepared, created, template, large, unlogged, views.filter(|_| !replicates_ddl), down, incoming]
        .into_iter()
        .flatten()
        .collect()
}

/// Whether both clusters are known to have no row in any unlogged table.
fn unlogged_are_empty(source: &ServerFacts, target: Option<&ServerFacts>) -> bool {
    let are_empty =
        |server: &ServerFacts| check::replicated(server).all(|database| database.unlogged_tables_are_empty);
    are_empty(source) && target.is_some_and(are_empty)
}

#[cfg(test)]
mod tests {
    use pgleap_proto::agent::PreparedFacts;
    use pgleap_proto::traffic::{Cluster, SideDatabase};

    use super::super::blockers::tests::summary;
    use super::*;

    fn topology() -> TrafficTopology {
        let at = |host: &str| pgleap_core::plan::OnHost {
            host: host.into(),
            agent: String::new(),
            what: pgleap_proto::node::Node::default(),
        };
        let database = SideDatabase { database: "app".into(), ..SideDatabase::default() };
        let cluster = Cluster { databases: vec![database], ..Cluster::default() };
        let (old, new) = (at("a"), at("b"));
        TrafficTopology { cluster, old, new, nodes: Vec::new(), poolers: Vec::new(), balancers: Vec::new() }
    }

    fn database(name: &str) -> DatabaseFacts {
        DatabaseFacts {
            name: name.into(),
            large_objects: 3,
            materialized_views: 2,
            unlogged_tables: vec!["public.cache".into()],
            ..DatabaseFacts::default()
        }
    }

    fn of_databases(databases: Vec<DatabaseFacts>, replicates_ddl: bool) -> Vec<Blocker> {
        blockers(&topology(), (&ServerFacts { databases, ..ServerFacts::default() }, None), replicates_ddl)
    }

    #[test]
    fn what_both_agents_can_copy_needs_no_consent() {
        let server = |copies: bool| {
            let app = DatabaseFacts {
                allow_connections: true,
                copies_large_objects: copies,
                copies_unlogged_tables: copies,
                ..database("app")
            };
            ServerFacts { databases: vec![app], ..ServerFacts::default() }
        };
        let accepts = |source: bool, target: bool| {
            let found = blockers(&topology(), (&server(source), Some(&server(target))), true);
            Vec::from_iter(found.into_iter().flat_map(|one| one.accept))
        };
        assert!(accepts(true, true).is_empty());
        assert_eq!(accepts(false, true), [LARGE_OBJECTS, UNLOGGED_TABLES]);
        assert_eq!(accepts(true, false), [LARGE_OBJECTS, UNLOGGED_TABLES]);
    }

    #[test]
    fn unlogged_tables_count_unless_both_clusters_know_them_to_be_empty() {
        let server = |unlogged_tables_are_empty| {
            let app = DatabaseFacts { allow_connections: true, unlogged_tables_are_empty, ..database("app") };
            ServerFacts { databases: vec![app], ..ServerFacts::default() }
        };
        let (empty, filled) = (server(true), server(false));
        assert!(unlogged_are_empty(&empty, Some(&empty)));
        for (source, target) in [(&empty, Some(&filled)), (&filled, Some(&empty)), (&empty, None)] {
            assert!(!unlogged_are_empty(source, target));
        }
    }

    #[test]
    fn each_kind_of_unreplicated_data_is_a_blocker() {
        let expected = |value: &str| (Code::DataNotReplicated, value.to_owned());
        assert_eq!(of_databases(vec![database("template0")], false), []);
        assert_eq!(summary(&of_databases(vec![database("closed")], false)), [expected(NEW_DATABASES)]);
        let found = of_databases(vec![database("app")], false);
        assert_eq!(summary(&found), [LARGE_OBJECTS, UNLOGGED_TABLES, MATERIALIZED_VIEWS].map(expected));
        assert!(found[1].items[0].contains("public.cache"), "{found:?}");
        assert_eq!(
            summary(&of_databases(vec![database("app")], true)),
            [LARGE_OBJECTS, UNLOGGED_TABLES].map(expected)
        );

        let created = DatabaseFacts { allow_connections: true, ..database("created") };
        let template = DatabaseFacts { is_template: true, ..created.clone() };
        let found = of_databases(vec![created, template], false);
        assert_eq!((summary(&found), found[0].items.len()), (vec![expected(NEW_DATABASES)], 1));
    }

    #[test]
    fn template1_without_data_must_have_the_same_tables() {
        let server = |tables: &[&str]| {
            let template = DatabaseFacts {
                name: "template1".into(),
                allow_connections: true,
                is_template: true,
                tables: tables.len() as u64,
                empty_tables: tables.iter().map(|one| (*one).to_owned()).collect(),
                ..DatabaseFacts::default()
            };
            ServerFacts { databases: vec![template], ..ServerFacts::default() }
        };
        let target = server(&["t (a integer)"]);
        let sources: [&[&str]; 3] = [&["t (a integer)"], &["t (a integer, b text)"], &[]];
        let found = sources.map(|tables| blockers(&topology(), (&server(tables), Some(&target)), true).len());
        assert_eq!(found, [0, 1, 1]);
    }

    #[test]
    fn prepared_transactions_cannot_be_accepted() {
        let prepared = PreparedFacts { gid: "x".into(), ..PreparedFacts::default() };
        let server = ServerFacts { prepared: vec![prepared], ..ServerFacts::default() };
        let found = blockers(&topology(), (&server, None), false);
        assert_eq!(summary(&found), [(Code::DataNotReplicated, String::new())]);
    }
}
