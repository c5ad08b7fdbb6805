//! Compares what `pg_upgrade` preserves beyond the definitions: the order of columns, the OIDs of types, the contents
//! of extensions, and the remaining owners and privileges. No snapshot has these details, so a difference is not
//! attributed to a cluster.

use std::collections::BTreeMap;

use pgleap_proto::agent::{DefinitionPart, ObjectName};
use pgleap_proto::fleet::Change;

use super::{Class, Difference, Parts, key};

/// The object whose details this one has.
pub(super) fn subject(object: &ObjectName) -> Option<ObjectName> {
    Some(ObjectName { kind: object.kind.strip_prefix("details of ")?.to_owned(), ..object.clone() })
}

pub(super) fn differences(
    object: &ObjectName,
    old: &[DefinitionPart],
    new: &[DefinitionPart],
) -> Vec<Difference> {
    // One cluster lacks the object, which the comparison of the definitions reports.
    if old.is_empty() || new.is_empty() {
        return Vec::new();
    }
    let (in_old, in_new) = (Parts::of(old), Parts::of(new));
    let mut found: BTreeMap<Class, Vec<Change>> = BTreeMap::new();
    let mut add = |class: Class, what: &str, texts: [Option<&str>; 2], reason: &str| {
        let [old, new] = texts.map(|text| text.map(str::to_owned));
        if old != new {
            found.entry(class).or_default().push(Change {
                what: what.to_owned(),
                old,
                new,
                reason: reason.to_owned(),
            });
        }
    };
    let orders = [common_columns(old, &in_new), common_columns(new, &in_old)];
    let reason = "INSERT without a column list, SELECT * and row values depend on the order";
    add(Class::Unexplained, "column order", orders.each_ref().map(|order| Some(order.as_str())), reason);

    let is_updated = in_old.text(("", "version")) != in_new.text(("", "version"));
    let serious = if is_updated { Class::Notice } else { Class::Unexplained };
    for part in old.iter().chain(new.iter().filter(|part| in_old.get(key(part)).is_none())) {
        let (what, aspect) = key(part);
        let of_both = |aspect| [in_old.text((what, aspect)), in_new.text((what, aspect))];
        let texts = of_both(aspect);
        match (aspect, texts.contains(&None)) {
            ("oid", false) => {
                add(Class::OtherOid, what, texts, "clients that cache it need a restart after a switchover")
            }
            ("owner" | "privileges", false) => add(serious, what, texts, ""),
            ("version" | "system privileges", _) => add(Class::Notice, what, texts, ""),
            ("member", true) if what.starts_with("table ") => add(serious, what, texts, ""),
            ("member", true) if of_both("changed") != [None; 2] => {
                add(
                    Class::Notice,
                    what,
                    of_both("privileges"),
                    "a member that replaces it may lack these privileges",
                );
            }
            // One version can have other functions on another major.
            ("member", true) if !is_updated => add(Class::Notice, what, texts, ""),
            _ => {}
        }
    }
    found.into_iter().map(|(class, changes)| Difference { object: object.clone(), class, changes }).collect()
}

fn common_columns(parts: &[DefinitionPart], other: &Parts) -> String {
    let common = parts.iter().filter(|part| part.aspect == "position" && other.get(key(part)).is_some());
    format!("({})", Vec::from_iter(common.map(|part| part.subject.as_str())).join(", "))
}
