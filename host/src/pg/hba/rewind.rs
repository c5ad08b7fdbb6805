//! Computes the lines that admit the Patroni of other members, so that it can rewind them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::ranges::{covers, range, width, word};
use super::tokens::{self, Token};
use super::{Answers, Refused, is_regex, matches, parts, quoted, rejects, written};

/// The sessions that a fence admits for a rewind. The default admits none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewind {
    /// The roles that Patroni may use.
    pub roles: Vec<String>,
    /// The addresses of the members.
    pub addresses: Vec<IpAddr>,
}

impl Rewind {
    /// The database to which Patroni connects by default.
    pub const DATABASE: &'static str = "postgres";

    /// Whether sessions of this role in this database are read-write.
    pub fn exempts(&self, role: &str, database: &str) -> bool {
        database == Self::DATABASE && self.roles.iter().any(|own| own == role)
    }

    /// The original lines, restricted to these sessions. A line that cannot be evaluated here admits none.
    pub(super) fn lines(&self, original: &str, major: u32, answers: &Answers) -> Result<String, Refused> {
        let mut out = String::new();
        for role in &self.roles {
            out.push_str(&format!("# Patroni may rewind the members at {:?} as {role:?}.\n", self.addresses));
            for line in tokens::lines(original, major) {
                let (kind, databases, users) = parts(&line)?;
                let rejecting = rejects(&line.rest);
                let applies = |name: &Token| {
                    name.is_keyword("all")
                        || name.text == Self::DATABASE
                        || rejecting && (is_regex(name, major) || name.text.starts_with("same"))
                };
                if kind == "local"
                    || !databases.iter().any(applies)
                    || !matches(role, users, line.number, major, answers).unwrap_or(rejecting)
                {
                    continue;
                }
                let rests = if rejecting { vec![line.rest.clone()] } else { self.restricted(&line.rest) };
                for rest in rests {
                    out.push_str(&written(kind, Self::DATABASE, &quoted(role), &rest));
                }
            }
        }
        Ok(out)
    }

    /// The part of a line after the users, for each of the addresses that it matches.
    fn restricted(&self, rest: &str) -> Vec<String> {
        let one = |address: &IpAddr| {
            let behind = match word(rest)? {
                ("all", behind) => behind,
                _ => range(rest).filter(|(net, bits, _)| covers(*net, *bits, *address))?.2,
            };
            Some(format!("{address}/{} {behind}", width(*address)))
        };
        self.addresses.iter().filter_map(one).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_role_is_admitted_from_the_member_to_one_database() {
        let original = "local all all peer\nhost app all all trust\nhost all app all trust\nhost all all 10.1.0.0/16 trust\n\
                        hostnossl all all samenet reject\nhostssl all all 10.0.0.0/8 cert\nhost all all all md5\n";
        let rewind = Rewind { roles: vec!["r".into()], addresses: vec!["10.0.0.4".parse().unwrap()] };
        let text = rewind.lines(original, 16, &Answers::new()).unwrap();
        assert_eq!(
            text.lines().skip(1).collect::<Vec<_>>(),
            [
                r#"hostnossl postgres "r" samenet reject"#,
                r#"hostssl postgres "r" 10.0.0.4/32 cert"#,
                r#"host postgres "r" 10.0.0.4/32 md5"#,
            ]
        );
    }
}
