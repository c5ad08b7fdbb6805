//! Quotes the name and the value of a setting for `ALTER SYSTEM`, `ALTER ROLE` and `ALTER DATABASE`.

use super::sql::{ident, literal};

/// Settings with the flag `GUC_LIST_QUOTE`, for which one literal is one element. In these the server folds
/// an unquoted element to lower case.
const IDENTIFIER_LISTS: [&str; 2] = ["search_path", "temp_tablespaces"];
/// The other settings with that flag.
const FILE_LISTS: [&str; 5] = [
    "local_preload_libraries",
    "oauth_validator_libraries",
    "session_preload_libraries",
    "shared_preload_libraries",
    "unix_socket_directories",
];

/// The quoted name, which may have a prefix.
pub fn name(name: &str) -> String {
    name.split('.').map(ident).collect::<Vec<_>>().join(".")
}

/// The stored value of a setting as one literal, or as one literal for each element of a list.
pub fn value(name: &str, value: &str) -> String {
    literals(&elements(name, value).unwrap_or_else(|| vec![value.to_owned()]))
}

/// Literals, separated by commas.
pub fn literals(values: &[String]) -> String {
    values.iter().map(|value| literal(value).trim_start().to_owned()).collect::<Vec<_>>().join(", ")
}

/// The elements of a list such as `"$user", public`; `None` if the setting is not a list. An empty list has
/// one empty element, as after `SET search_path = ''`.
pub fn elements(name: &str, value: &str) -> Option<Vec<String>> {
    let folds = IDENTIFIER_LISTS.contains(&name);
    if !folds && !FILE_LISTS.contains(&name) {
        return None;
    }
    let (mut elements, mut rest) = (Vec::new(), value);
    loop {
        rest = rest.trim_ascii_start();
        let (mut quoted, mut parts) = (false, Vec::new());
        // A doubled quote ends one part and begins the next.
        while let Some((part, after)) = rest.strip_prefix('"').and_then(|inner| inner.split_once('"')) {
            parts.push(part);
            (quoted, rest) = (true, after);
        }
        let (plain, next) = rest.split_once(',').map_or((rest, None), |(plain, next)| (plain, Some(next)));
        elements.push(match (quoted, folds) {
            (true, _) => parts.join("\""),
            (false, true) => plain.trim_ascii_end().to_ascii_lowercase(),
            (false, false) => plain.trim_ascii_end().to_owned(),
        });
        let Some(next) = next else { return Some(elements) };
        rest = next;
    }
}

#[cfg(test)]
mod tests {
    use super::value;

    #[test]
    fn every_element_of_a_list_becomes_one_literal() {
        for (name, stored, expected) in [
            ("search_path", r#""$user", public"#, "'$user', 'public'"),
            ("search_path", r#""a,""b" , Folded,"Kept""#, r#"'a,"b', 'folded', 'Kept'"#),
            ("search_path", "", "''"),
            ("search_path", r#""""#, "''"),
            ("search_path", r#"a"b,c"#, r#"'a"b', 'c'"#),
            ("search_path", "a;select'x'", "'a;select''x'''"),
            ("session_preload_libraries", "$libdir/My lib , b", "'$libdir/My lib', 'b'"),
            ("DateStyle", "ISO, DMY", "'ISO, DMY'"),
        ] {
            assert_eq!(value(name, stored), expected, "{stored}");
        }
    }
}
