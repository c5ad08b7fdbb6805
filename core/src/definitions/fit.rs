//! Whether one cluster can store every value that a change on the other allows. If not, replication to it stops,
//! or stores something else, as soon as such a value is written.

use super::{Key, Parts, TYPES};
use crate::plan::Side;

/// Whether the subscriber cannot apply rows at all, because it lacks the table or column of this part.
pub(super) fn cannot_apply(kind: &str, (subject, _): Key, subscriber: &Parts) -> bool {
    kind == "table"
        && (subscriber.is_empty() || is_column(subject) && subscriber.get((subject, "type")).is_none())
}

fn is_column(subject: &str) -> bool {
    subject.starts_with("column ")
}

/// Why the cluster `there` cannot store what the changed cluster `here` may contain. None: this part allows no
/// new values.
pub(super) fn misfit(kind: &str, key: Key, here: &Parts, there: &Parts, side: Side) -> Option<String> {
    let (subject, aspect) = key;
    let (new, kept) = (here.text(key), there.text(key));
    let changes_values = lossy(kind, key, here, there, side);
    match kind {
        _ if here.is_empty() => None,
        _ if changes_values.is_some() => changes_values,
        "table" if is_unlogged(here) => None,
        // One reason is enough for the whole table.
        "table" if there.is_empty() => Some(match aspect {
            "owner" => format!("the {side} cluster has no such table"),
            _ => String::new(),
        }),
        "table" if is_column(subject) => column(key, here, there, side),
        "table" | "domain" if subject.starts_with("constraint ") => {
            let kept = kept.filter(|kept| !kept.starts_with("FOREIGN KEY"))?;
            let is_there = here.0.values().any(|part| part.aspect == aspect && part.text == kept);
            (!is_there).then(|| format!("the {side} cluster rejects rows that violate {subject}"))
        }
        "table" if subject.starts_with("index ") && aspect == "definition" => {
            let unique = kept.is_some_and(|kept| kept.starts_with("UNIQUE ")) && new != kept;
            unique.then(|| format!("the {side} cluster rejects rows that violate unique {subject}"))
        }
        "domain" if subject.is_empty() && aspect == "not null" && new.is_none() => {
            kept.map(|_| format!("the {side} cluster rejects NULL"))
        }
        "type" if subject.starts_with("label ") && !there.is_empty() => {
            (new.is_some() && kept.is_none()).then(|| format!("the {side} cluster has no {subject}"))
        }
        "sequence" if aspect == "max" => {
            let number = |text: Option<&str>| text?.rsplit(' ').next()?.parse::<i64>().ok();
            let (new, kept) = (number(new)?, number(kept)?);
            (new > kept).then(|| format!("the maximum value on the {side} cluster is {kept}"))
        }
        _ => None,
    }
}

/// Why the cluster `there` may silently store other values than it receives from `here`.
pub(super) fn lossy(kind: &str, key: Key, here: &Parts, there: &Parts, side: Side) -> Option<String> {
    let (source, target) = (here.text(key)?, there.text(key)?);
    (TYPES.contains(&kind) && key.1 == "type" && !preserves(target, source, side))
        .then(|| format!("the {side} cluster can silently change a value of type {source} to fit {target}"))
}

/// Whether a column of type `target` on this side stores each value of type `source` unchanged, or else rejects it. False
/// if in doubt, as for all users' types.
fn preserves(target: &str, source: &str, side: Side) -> bool {
    if let (Some(target), Some(source)) = (target.strip_suffix("[]"), source.strip_suffix("[]")) {
        return preserves(target, source, side);
    }
    if let (Some((target, kept)), Some((source, digits))) = (time(target), time(source)) {
        return target == source && kept >= digits;
    }
    let ((target, limits), (source, sizes)) = (parsed(target), parsed(source));
    let scale = match source {
        "smallint" | "integer" | "bigint" => Some(0),
        "numeric" => Some(sizes.get(1).copied().unwrap_or(i32::MAX)),
        _ => None,
    };
    let is_string = ["text", "character varying"].contains(&source);
    match (target, limits.as_slice()) {
        ("smallint" | "integer" | "bigint" | "numeric", []) => scale.is_some(),
        ("numeric", [_, kept]) => scale.is_some_and(|scale| scale <= *kept),
        ("text" | "character varying", []) => {
            is_string || scale.is_some() || ["uuid", "json", "jsonb"].contains(&source)
        }
        // It cuts off excess spaces, which is no reason to refuse the rollback of a longer column.
        ("character varying", [limit]) => {
            is_string && (side == Side::Old || sizes.first().is_some_and(|size| size <= limit))
        }
        ("double precision", []) => ["smallint", "integer"].contains(&source),
        _ => false,
    }
}

/// Splits `timestamp(3) with time zone` into the words of its name and its fractional digits.
fn time(name: &str) -> Option<([&str; 2], i32)> {
    let (head, zone) = name.strip_suffix(" time zone")?.split_once(' ')?;
    let (head, digits) = parsed(head);
    Some(([head, zone], digits.first().copied().unwrap_or(6)))
}

fn is_unlogged(parts: &Parts) -> bool {
    parts.get(("", "persistence")).is_some()
}

fn column((subject, aspect): Key, here: &Parts, there: &Parts, side: Side) -> Option<String> {
    let has = |parts: &Parts, aspect: &str| parts.get((subject, aspect)).is_some();
    let (new, kept) = (here.text((subject, "type")), there.text((subject, "type")));
    match (aspect, new, kept) {
        // The other cluster computes a generated column itself, or does without it.
        ("type", Some(_), None) if !has(here, "generated") => {
            Some(format!("the {side} cluster has no {subject}"))
        }
        ("type", Some(new), Some(kept)) if !holds(kept, new) => {
            Some(format!("the {side} cluster cannot hold every {new} in a column of type {kept}"))
        }
        ("type", None, Some(_)) => {
            let filled = ["default", "identity", "generated"].iter().any(|aspect| has(there, aspect));
            let wanted = has(there, "not null") && !filled;
            wanted.then(|| format!("the {side} cluster requires a value in {subject}"))
        }
        ("not null", Some(_), Some(_)) if has(there, "not null") => {
            Some(format!("the {side} cluster rejects NULL in {subject}"))
        }
        _ => None,
    }
}

/// Whether the subscriber's type is the wider one, or the new cluster's is and the old one would not round its values.
pub(super) fn is_widened(old: &str, new: &str, writer: Side) -> bool {
    let scale = |name| parsed(name).1.get(1).copied();
    match writer {
        Side::Old => holds(new, old),
        Side::New => holds(old, new) || holds(new, old) && (scale(old).is_none() || scale(old) == scale(new)),
    }
}

/// Whether a column of one type holds every value of another type, and gives it back unchanged. False if in
/// doubt.
fn holds(kept: &str, new: &str) -> bool {
    if kept == new {
        return true;
    }
    if let (Some(kept), Some(new)) = (kept.strip_suffix("[]"), new.strip_suffix("[]")) {
        return holds(kept, new);
    }
    if new.ends_with("[]") || kept.ends_with("[]") {
        return kept == "text";
    }
    let ((kept, limits), (new, sizes)) = (parsed(kept), parsed(new));
    let digits = |name: &str| match name {
        "smallint" => Some(5),
        "integer" => Some(10),
        "bigint" => Some(19),
        _ => None,
    };
    match (kept, new) {
        ("text", _) => true,
        ("character varying", _) if limits.is_empty() => true,
        ("character varying", "character varying" | "character") => match (limits.first(), sizes.first()) {
            (Some(limit), Some(size)) => size <= limit,
            _ => false,
        },
        ("numeric", "numeric") => match (limits.as_slice(), sizes.as_slice()) {
            ([], _) => true,
            ([limit, scale], [size, part]) => scale >= part && limit - scale >= size - part,
            _ => false,
        },
        ("numeric", _) => digits(new).is_some_and(|needed| match limits.as_slice() {
            [] => true,
            [limit, scale] => limit - scale >= needed,
            _ => false,
        }),
        ("double precision", "real" | "smallint" | "integer") | ("real", "smallint") => true,
        _ => match (digits(kept), digits(new)) {
            (Some(kept), Some(new)) => new <= kept,
            _ => false,
        },
    }
}

/// A type's name and the numbers behind it: `numeric(10,2)`.
fn parsed(name: &str) -> (&str, Vec<i32>) {
    match name.strip_suffix(')').and_then(|name| name.split_once('(')) {
        Some((name, numbers)) => (name, numbers.split(',').filter_map(|n| n.trim().parse().ok()).collect()),
        None => (name, Vec::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_type_holds_what_it_gives_back_unchanged() {
        for (kept, new, expected) in [
            ("integer", "bigint", false),
            ("bigint", "integer", true),
            ("bigint", "numeric", false),
            ("numeric", "bigint", true),
            ("numeric(20,2)", "bigint", false),
            ("numeric(21,2)", "bigint", true),
            ("numeric(10,2)", "numeric(14,4)", false),
            ("numeric(14,4)", "numeric(10,2)", true),
            ("numeric(10,2)", "numeric", false),
            ("character varying(20)", "character varying(30)", false),
            ("character varying(30)", "character varying(20)", true),
            ("character varying", "text", true),
            ("character varying(30)", "text", false),
            ("text", "jsonb", true),
            ("jsonb", "text", false),
            ("integer[]", "bigint[]", false),
            ("bigint[]", "integer[]", true),
            ("timestamp without time zone", "timestamp with time zone", false),
            ("double precision", "bigint", false),
        ] {
            assert_eq!(holds(kept, new), expected, "{new} in {kept}");
        }
    }
}
