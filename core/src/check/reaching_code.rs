//! What `start` would have refused, and DDL or changes have brought about since. A switchover asks for consent to it.

use jiff::civil::Date;
use pgleap_proto::agent::{DatabaseFacts, ServerFacts};

use super::replicated;
use crate::fleet::WaiverSpec;

/// The check, and the value of `--accept`, for code that would run with the privileges of other owners.
pub const APPLY_PRIVILEGES: &str = "apply-privileges";
/// Likewise for tables without a key in which different values are equal.
pub const REPLICA_IDENTITY: &str = "replica-identity";

/// The objects with one kind of harm.
#[derive(Debug, PartialEq, Eq)]
pub struct Arisen {
    /// The check that finds it before the start.
    pub check: &'static str,
    /// The harm.
    pub message: &'static str,
    /// How to avoid it.
    pub hint: &'static str,
    /// Each with its database.
    pub objects: Vec<String>,
}

/// What no waiver covers on the source of a switchover, which becomes the subscriber.
pub fn arisen(source: &ServerFacts, waivers: &[WaiverSpec], today: Date) -> Vec<Arisen> {
    let find = |check, message, hint, objects: fn(&DatabaseFacts) -> Vec<String>| {
        let of_database = |database: &DatabaseFacts| {
            let subject = format!("database \"{}\"", database.name);
            let is_waived =
                waivers.iter().any(|waiver| waiver.covers(check, &subject) && waiver.until >= today);
            objects(database)
                .into_iter()
                .filter(move |_| !is_waived)
                .map(move |object| format!("{subject}: {object}"))
        };
        let objects = Vec::from_iter(replicated(source).flat_map(of_database));
        (!objects.is_empty()).then_some(Arisen { check, message, hint, objects })
    };
    let code = find(
        APPLY_PRIVILEGES,
        "after the switchover, the subscriber would run these functions with the privileges of other owners",
        "Unless you trust their owners, drop the constraints and indexes that call them until the operation is finished.",
        reaching_code,
    );
    let rows = find(
        REPLICA_IDENTITY,
        "different values are equal in these columns of tables without a key, so replication may have changed other rows",
        "Add a primary key, set REPLICA IDENTITY DEFAULT, and run \"pgleap validate\".",
        alike_rows,
    );
    code.into_iter().chain(rows).collect()
}

/// An agent reports this only before version 16.
fn reaching_code(database: &DatabaseFacts) -> Vec<String> {
    let owners = database.mixed_owners.join(", ");
    let functions = database.applied_functions.iter().filter(|_| !owners.is_empty());
    functions.map(|function| format!("{function} can reach the tables of {owners}")).collect()
}

fn alike_rows(database: &DatabaseFacts) -> Vec<String> {
    database
        .refusals
        .iter()
        .filter(|found| found.question == "alike-rows")
        .flat_map(|found| found.items.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use jiff::civil::date;

    use super::*;

    #[test]
    fn code_needs_consent_beside_other_owners_unless_a_valid_waiver_covers_its_database() {
        let checks = |owners: &[&str], subject: &str, until| {
            let database = DatabaseFacts {
                name: "app".into(),
                allow_connections: true,
                applied_functions: vec!["public.f() (owner app)".into()],
                mixed_owners: owners.iter().map(|&owner| owner.into()).collect(),
                ..DatabaseFacts::default()
            };
            let source = ServerFacts { databases: vec![database], ..ServerFacts::default() };
            let waiver = WaiverSpec {
                check: APPLY_PRIVILEGES.into(),
                subject: subject.into(),
                reason: String::new(),
                until,
            };
            Vec::from_iter(arisen(&source, &[waiver], date(2027, 1, 2)).into_iter().map(|one| one.check))
        };
        let (valid, expired) = (date(2027, 1, 2), date(2027, 1, 1));
        assert_eq!(checks(&["app", "hr"], "", expired), [APPLY_PRIVILEGES]);
        assert_eq!(checks(&["app", "hr"], "database \"other\"", valid), [APPLY_PRIVILEGES]);
        assert_eq!(checks(&["app", "hr"], "database \"app\"", valid), [""; 0]);
        assert_eq!(checks(&[], "", expired), [""; 0]);
    }
}
