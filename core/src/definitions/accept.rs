//! The values of `--accept` that name the differences of one object: `ddl:public.orders`.
//!
//! A value needs no quoting in a shell and has no comma, which separates values. If the same value would name
//! several objects, each one gets a suffix that depends only on the object: `ddl:public.orders@1f0c93d2`.

use std::collections::HashMap;

use pgleap_proto::agent::ObjectName;
use sha2::{Digest as _, Sha256};

use super::Difference;

/// The beginning of every such value.
pub const PREFIX: &str = "ddl:";
/// Longest name in a value, in characters.
const NAME_LENGTH: usize = 70;

/// The value to print for each object that blocks a switchover.
pub fn values(differences: &[Difference]) -> HashMap<ObjectName, String> {
    let blocking = differences.iter().filter(|difference| difference.blocks_switchover());
    let mut values: HashMap<ObjectName, String> =
        blocking.map(|one| (one.object.clone(), short(&one.object))).collect();
    let mut uses: HashMap<String, usize> = HashMap::new();
    for value in values.values() {
        *uses.entry(value.clone()).or_default() += 1;
    }
    for (object, value) in &mut values {
        if uses[value.as_str()] > 1 {
            *value = unique(object);
        }
    }
    values
}

/// Finds the object that a value names among [`values`].
///
/// # Errors
/// When it names none, or several.
pub fn find<'v>(
    value: &str,
    values: &'v HashMap<ObjectName, String>,
) -> Result<&'v ObjectName, &'static str> {
    let mut named = values.keys().filter(|object| {
        let short = short(object);
        value.starts_with(&short) && (value == short || value == unique(object))
    });
    match (named.next(), named.next()) {
        (Some(object), None) => Ok(object),
        (Some(_), Some(_)) => Err("names more than one schema difference"),
        (None, _) => Err("names no schema difference that blocks the switchover"),
    }
}

fn short(object: &ObjectName) -> String {
    let name = object.name.replace('"', "");
    let words = name.split(|c: char| !c.is_alphanumeric() && !matches!(c, '_' | '.'));
    let name = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
    let name: String = name.chars().take(NAME_LENGTH).collect();
    match name.trim_end_matches('.') {
        "" => format!("{PREFIX}_"),
        name => format!("{PREFIX}{name}"),
    }
}

fn unique(object: &ObjectName) -> String {
    let ObjectName { database, kind, name } = object;
    let digest = Sha256::digest(format!("{database}\0{kind}\0{name}"));
    let suffix = digest.iter().take(4).fold(0, |sum, byte| sum << 8 | u32::from(*byte));
    format!("{}@{suffix:08x}", short(object))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definitions::Class;

    fn missing(database: &str, name: &str) -> Difference {
        let object = ObjectName { database: database.into(), kind: "table".into(), name: name.into() };
        Difference { object, class: Class::Missing, changes: Vec::new() }
    }

    #[test]
    fn a_value_needs_no_quoting() {
        for (name, expected) in [
            ("public.orders", "ddl:public.orders"),
            ("public.f(integer, character varying[])", "ddl:public.f-integer-character-varying"),
            ("public.\"Größe; $x\"", "ddl:public.Größe-x"),
            ("\"☃\"", "ddl:_"),
        ] {
            assert_eq!(short(&missing("app", name).object), expected);
        }
    }

    #[test]
    fn a_value_names_exactly_one_object() {
        let all = [missing("app", "public.t"), missing("crm", "public.t"), missing("app", "public.u")];
        let printed = values(&all);
        for (object, value) in &printed {
            assert_eq!(find(value, &printed), Ok(object));
        }
        assert_eq!(printed[&all[2].object], "ddl:public.u");
        assert!(find("ddl:public.t", &printed).unwrap_err().contains("more than one"));
        assert!(find("ddl:public", &printed).unwrap_err().contains("no schema difference"));
        // The long value stays valid when the other difference is corrected.
        assert_eq!(find(&printed[&all[0].object], &values(&all[..1])), Ok(&all[0].object));
    }
}
