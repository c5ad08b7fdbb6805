//! A server's error message without the values that it may quote.

/// These precede the quoted name of an object.
const OBJECTS: &str = "relation column constraint function table type schema index parameter sequence view role field collation";
const QUOTES: [char; 7] = ['"', '\'', '«', '»', '„', '“', '「'];
/// A function can put anything into its own message.
pub const RAISED: &str = "a function raised an exception";
const MAX_CHARS: usize = 200;

/// Keeps the names of objects, and the text up to anything else that is quoted, a number, or follows a colon.
pub fn masked(message: &str) -> String {
    let mut kept = String::new();
    let mut rest = message.lines().next().unwrap_or_default();
    // The server appends the position to the message in its log.
    rest = rest.split(" at character ").next().unwrap_or_default();
    while let Some(at) = rest.find(QUOTES) {
        let (before, quoted) = rest.split_at(at);
        let names_object = before
            .split_whitespace()
            .next_back()
            .is_some_and(|word| OBJECTS.split(' ').any(|object| object == word));
        let name = quoted.strip_prefix('"').and_then(|name| name.split_once('"')).filter(|(name, _)| {
            // The token at a syntax error is no constant if it has neither digits nor quotes.
            names_object && name.chars().all(|c| c.is_alphanumeric() || "_.$-".contains(c))
                || before.ends_with("near ")
                    && name.chars().all(|c| c.is_ascii_alphabetic() || "_(),".contains(c))
        });
        kept += before;
        let Some((name, after)) = name else {
            kept.push('…');
            rest = "";
            break;
        };
        kept += &format!("\"{name}\"");
        rest = after;
    }
    kept += rest;
    // Only a missing or ambiguous operator is followed by types.
    if let Some(at) = kept.find(": ").filter(|_| !kept.starts_with("operator ")) {
        kept.truncate(at);
    }
    let is_number = |word: &str| {
        word.trim_start_matches(|c: char| !c.is_alphanumeric() && c != '$')
            .starts_with(|c: char| c.is_ascii_digit())
    };
    let words = Vec::from_iter(kept.split(' ').map(|word| if is_number(word) { "…" } else { word }));
    words.join(" ").chars().take(MAX_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_and_values_go() {
        for (message, expected) in [
            ("column \"adsrc\" does not exist at character 8", "column \"adsrc\" does not exist"),
            ("operator does not exist: text = integer", "operator does not exist: text = integer"),
            ("invalid input syntax for type integer: \"ann\"", "invalid input syntax for type integer"),
            (
                "trailing junk after numeric literal at or near \"4111AND\"",
                "trailing junk after numeric literal at or near …",
            ),
            ("value \"ann\" column \"bob\" is out of range", "value …"),
            ("syntax error at or near \")\"", "syntax error at or near \")\""),
            ("setval: value 4711 is out of bounds", "setval"),
            ("Syntaxfehler bei »ann«", "Syntaxfehler bei …"),
            ("array subscript (-4711) is wrong", "array subscript … is wrong"),
        ] {
            assert_eq!(masked(message), expected);
        }
    }
}
