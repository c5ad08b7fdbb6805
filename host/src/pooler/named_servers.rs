//! Reads and replaces the servers in a pooler's TOML configuration. All other bytes are preserved.

use std::collections::BTreeSet;

use toml::Spanned;

use super::endpoint::{DEFAULT_PORT, Endpoint};

/// A server, as the configuration names it.
#[derive(Debug, Clone)]
pub struct NamedServer {
    /// The pool or the database whose clients it serves.
    pub pool: String,
    /// Its name or address.
    pub host: Spanned<String>,
    /// Its port, if the configuration names one.
    pub port: Option<Spanned<u16>>,
}

impl NamedServer {
    /// Whether it matches this endpoint.
    pub fn is_at(&self, place: &Endpoint) -> bool {
        let port = self.port.as_ref().map_or(DEFAULT_PORT, |port| u32::from(*port.get_ref()));
        place.is_at(Some(self.host.get_ref()), port, "")
    }
}

/// Reads the servers of a configuration, or says what is wrong with it.
pub type Reader = fn(&str) -> Result<Vec<NamedServer>, String>;

/// Locates a parse error. It never quotes the text, which contains passwords.
pub fn parse_error(text: &str, error: &toml::de::Error) -> String {
    let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
    format!("syntax error or invalid value in line {}", before.matches('\n').count() + 1)
}

/// Returns the text in which the pools reach `to` instead of `from`, or `None` if none reaches `from`.
pub fn moved(
    text: &str,
    read: Reader,
    excluded: &BTreeSet<String>,
    from: &Endpoint,
    to: &Endpoint,
) -> Result<Option<String>, String> {
    let is_ours = |server: &NamedServer| server.is_at(from) && !excluded.contains(&server.pool);
    let mut edits = Vec::new();
    for server in read(text)?.iter().filter(|server| is_ours(server)) {
        let host = server.host.span();
        let quote = if text.get(host.clone()).is_some_and(|old| old.starts_with('\'')) { '\'' } else { '"' };
        let missing = server.port.is_none() && to.port != DEFAULT_PORT;
        let port = if missing { format!("\nport = {}", to.port) } else { String::new() };
        edits.push((host, format!("{quote}{}{quote}{port}", to.host)));
        edits.extend(server.port.as_ref().map(|port| (port.span(), to.port.to_string())));
    }
    if edits.is_empty() {
        return Ok(None);
    }
    edits.sort_by_key(|(at, _)| at.start);
    let (mut next, mut copied) = (String::with_capacity(text.len() + 64), 0);
    for (at, new) in edits {
        next += text.get(copied..at.start).unwrap_or_default();
        next += &new;
        copied = at.end;
    }
    next += text.get(copied..).unwrap_or_default();
    // An address with a quote in it, or a port that had to be added in braces, would break the text.
    match read(&next) {
        Ok(servers) if from == to || !servers.iter().any(is_ours) => Ok(Some(next)),
        _ => Err("could not replace its servers; write each host and port on a line of its own".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Vec<NamedServer>, String> {
        crate::pooler::pgdog::config::Config::read(text).map(|config| config.servers())
    }

    fn at(host: &str, port: u32) -> Endpoint {
        Endpoint { host: host.into(), port, ..Endpoint::default() }
    }

    #[test]
    fn only_host_and_port_of_the_moved_servers_change() {
        let text = "# ours\n[[databases]]\nname = 'a'\nhost = '10.0.0.1' # old\n\n[[databases]]\nname = \"b\"\nport=5432\nhost=\"10.0.0.1\"\n\
                    [[databases]]\nname = \"c\"\nhost = \"10.0.0.7\"\n[[databases]]\nname = \"kept\"\nhost = \"10.0.0.1\"\n";
        let (old, new, kept) = (at("10.0.0.1", 5432), at("::1", 6000), BTreeSet::from(["kept".to_owned()]));
        let there = moved(text, read, &kept, &old, &new).unwrap().unwrap();
        let wanted = text.replacen("'10.0.0.1' #", "'::1'\nport = 6000 #", 1);
        assert_eq!(there, wanted.replacen("port=5432\nhost=\"10.0.0.1\"", "port=6000\nhost=\"::1\"", 1));
        assert_eq!(moved(&there, read, &kept, &old, &new), Ok(None));
        let back = moved(&there, read, &kept, &new, &old).unwrap().unwrap();
        assert_eq!(back.replacen("\nport = 5432", "", 1), text);

        let braces = "databases = [{ name = \"a\", host = \"10.0.0.1\" }]";
        // TOML 1.1 allows a new line there, and a comma is missing.
        assert!(moved(braces, read, &kept, &old, &new).is_err());
        assert!(moved(text, read, &kept, &old, &at("a\"b", 1)).is_err());
    }

    #[test]
    fn parse_error_names_its_line_and_quotes_nothing() {
        let text = "[admin]\nuser = \"a\"\npassword = secret\n";
        let error = read(text).unwrap_err();
        assert!(error.contains("line 3") && !error.contains("secret"), "{error}");
    }
}
