//! The syntax of libpq's connection strings and URIs.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;

/// Parameters by name.
pub type Values = BTreeMap<String, String>;

/// The text up to a terminator without a backslash, and what follows the terminator if there is one.
pub fn unescaped(text: &str, is_end: fn(char) -> bool) -> (String, Option<&str>) {
    let (mut value, mut rest) = (String::new(), text.chars());
    while let Some(c) = rest.next() {
        match c {
            '\\' => value.extend(rest.next()),
            c if is_end(c) => return (value, Some(rest.as_str())),
            c => value.push(c),
        }
    }
    (value, None)
}

/// What follows the scheme of a URI, also as JDBC (`jdbc:postgresql://`) and SQLAlchemy (`postgresql+psycopg2://`)
/// write it.
pub fn uri_body(text: &str) -> Option<&str> {
    let (scheme, body) = text.trim().split_once("://")?;
    let scheme = scheme.strip_prefix("jdbc:").unwrap_or(scheme);
    matches!(scheme.split('+').next(), Some("postgres" | "postgresql")).then_some(body)
}

/// Parses either form. `None`: the text is malformed.
pub fn parse(mut text: &str) -> Option<Values> {
    if let Some(uri) = uri_body(text) {
        return parse_uri(uri);
    }
    let mut values = Values::new();
    while !text.trim().is_empty() {
        let (name, rest) =
            text.split_once('=').filter(|(name, _)| !name.trim().contains(char::is_whitespace))?;
        let (value, rest) = match rest.trim_start().strip_prefix('\'') {
            Some(quoted) => Some(unescaped(quoted, |c| c == '\'')).filter(|(_, rest)| rest.is_some())?,
            None => unescaped(rest.trim_start(), char::is_whitespace),
        };
        values.insert(name.trim().to_owned(), value);
        text = rest.unwrap_or_default();
    }
    Some(values)
}

fn parse_uri(uri: &str) -> Option<Values> {
    fn split(text: &str, at: char) -> (&str, &str) {
        text.split_once(at).unwrap_or((text, ""))
    }
    let is_port = |parts: Option<(&str, &str)>| {
        parts.is_none_or(|(_, port)| port.ends_with(']') || port.bytes().all(|byte| byte.is_ascii_digit()))
    };
    let (login, rest) = uri.split_once('@').filter(|(login, _)| !login.contains('/')).unwrap_or(("", uri));
    let ((user, password), (rest, query)) = (split(login, ':'), split(rest, '?'));
    let (places, database) = split(rest, '/');
    // A password has an unescaped / or @. Errors would print parts of it as names.
    if rest.contains('@') || login.is_empty() && query.contains('@') && !is_port(places.rsplit_once(':')) {
        return None;
    }
    let (hosts, ports): (Vec<&str>, Vec<&str>) = places
        .split(',')
        .map(|place| match place.strip_prefix('[') {
            Some(address) => (split(address, ']').0, split(address, ']').1.trim_start_matches(':')),
            None => split(place, ':'),
        })
        .unzip();
    let (hosts, ports) = (hosts.join(","), ports.join(","));
    let parts =
        [("user", user), ("password", password), ("host", &hosts), ("port", &ports), ("dbname", database)];
    let parts = parts.into_iter().filter(|(_, value)| !value.is_empty()).map(Some);
    let decoded = |text| Some(percent_decode_str(text).decode_utf8().ok()?.into_owned());
    parts
        .chain(query.split_terminator('&').map(|pair| pair.split_once('=')))
        .map(|pair| match pair? {
            ("ssl", "true") => Some(("sslmode".to_owned(), "require".to_owned())),
            (name, value) => decoded(name).zip(decoded(value)),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_give_the_same_parameters() {
        for (uri, keywords) in [
            ("postgresql://", " "),
            (
                "postgres://a%40b:p?w+%27@[::1]:6,h/d%20b?ssl=true",
                r"user=a@b password = 'p?w+\'' host=::1,h port=6, dbname=d\ b sslmode=require",
            ),
            ("postgresql:///d?host=/run&user=a@b", "dbname='d'host=/run user=a@b"),
        ] {
            assert_eq!(parse(uri).unwrap(), parse(keywords).unwrap());
        }
        for malformed in
            ["host='a", "host=a b", "password=a b port=1", "postgresql://h?sslmode", "postgresql://%ff"]
        {
            assert_eq!(parse(malformed), None, "{malformed}");
        }
    }

    #[test]
    fn uris_of_other_drivers_are_read_and_no_password_becomes_a_name() {
        let plain = parse("postgresql://app:p%40ss@db1:5433/shop").unwrap();
        for scheme in [" postgres", "jdbc:postgresql", "postgresql+psycopg2"] {
            assert_eq!(parse(&format!("{scheme}://app:p%40ss@db1:5433/shop\n")).as_ref(), Some(&plain));
        }
        for password in ["se/cret", "se@cret", "123/cret", "s@e/cret", "se/c?r=et"] {
            assert_eq!(parse(&format!("postgresql://app:{password}@db1/shop")), None, "{password}");
        }
        assert_eq!(parse("postgresql://db1:5433/shop?user=a@b").unwrap()["user"], "a@b");
    }
}
