//! The file in which the operator supplies the passwords that a remote node does not reveal.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use futures::future::ready;
use futures::{StreamExt, stream};
use pgleap_common::conninfo::unescaped;
use pgleap_proto::node::{Node, Remote};
use pgleap_system::error::{Code, Result, StepError, WithContext};

use crate::authentication::Secret;
use crate::connector::Connector;
use crate::sql::Session;

/// Each login occupies one of the server's connections for a moment.
const CONCURRENT_LOGINS: usize = 4;
/// The most roles that a message names.
const MAX_NAMED: usize = 20;

/// A password or its verifier. It has no `Debug`, so that no log can contain it.
pub struct Password {
    /// As in the file.
    pub text: String,
    /// Whether the operator has waived its test.
    pub is_trusted: bool,
}

impl Password {
    /// `None` for a verifier.
    pub fn plain(&self) -> Option<&str> {
        matches!(self.secret(), Secret::Plain(_)).then_some(&self.text)
    }

    fn secret(&self) -> Secret<'_> {
        let is_hash =
            |hash: &&str| hash.len() == 32 && hash.bytes().all(|byte| b"0123456789abcdef".contains(&byte));
        let scram = self.text.strip_prefix("SCRAM-SHA-256$").and_then(|rest| rest.split('$').next());
        let md5 = self.text.strip_prefix("md5").filter(is_hash);
        scram.map(Secret::Scram).or(md5.map(Secret::Md5)).unwrap_or(Secret::Plain(&self.text))
    }
}

/// The passwords by role. A host without the file knows none; the new cluster's need not have it.
pub fn read(node: &Node) -> Result<BTreeMap<String, Password>> {
    let is_missing =
        |remote: &Remote| Path::new(&remote.role_passwords).try_exists().is_ok_and(|exists| !exists);
    if node.remote.as_deref().is_some_and(is_missing) { Ok(BTreeMap::new()) } else { read_file(node) }
}

/// Errors never quote the file's content.
fn read_file(node: &Node) -> Result<BTreeMap<String, Password>> {
    let Some(path) =
        node.remote.as_ref().map(|remote| &remote.role_passwords).filter(|path| !path.is_empty())
    else {
        return Ok(BTreeMap::new());
    };
    let read = || {
        let metadata = std::fs::metadata(path).map_err(|error| error.to_string())?;
        if !metadata.is_file() || metadata.permissions().mode() & 0o077 != 0 {
            return Err("it is not a private regular file".to_owned());
        }
        parse(&std::fs::read_to_string(path).map_err(|error| error.to_string())?)
    };
    read().map_err(|reason| {
        let message = format!("could not read role_passwords file \"{path}\" on host {}: {reason}", node.host);
        StepError::new(Code::InvalidAgentConfiguration, message).with_hint(
            "The file must belong to the agent's user, have mode 0600, and contain one line ROLE:PASSWORD for each role.",
        )
    })
}

/// What a server has said about the passwords of its roles that can log in.
#[derive(Debug, Default)]
pub struct Tested {
    /// The roles whose line it has not confirmed, each with the reason.
    pub unconfirmed: BTreeMap<String, String>,
    /// The roles without a line, or with one that needs no test.
    pub untested: Vec<String>,
}

impl Tested {
    /// Fails unless the server has confirmed every line. The other cluster could reject the role's clients.
    pub fn require_confirmed(&self, node: &Node) -> Result<()> {
        if self.unconfirmed.is_empty() {
            return Ok(());
        }
        let roles =
            Vec::from_iter(self.unconfirmed.iter().map(|(role, reason)| format!("{role} ({reason})")));
        let message = format!(
            "node {} does not confirm the passwords in role_passwords for: {}",
            node.name,
            some(&roles)
        );
        Err(StepError::new(Code::InvalidAgentConfiguration, message).with_hint(format!(
            "Correct these lines on host {}. To use a line without a test, begin it with \"!\".",
            node.host
        )))
    }

    /// For the operator who moves the writes away from the node.
    pub fn note(&self, node: &Node) -> Option<String> {
        (!self.untested.is_empty()).then(|| {
            format!(
                "these roles have no tested line in role_passwords, so the other cluster may lack the passwords that they \
                 have on node {}: {}",
                node.name,
                some(&self.untested)
            )
        })
    }
}

fn some(names: &[String]) -> String {
    let more = if names.len() > MAX_NAMED {
        format!(", and {} more", names.len() - MAX_NAMED)
    } else {
        String::new()
    };
    names[..names.len().min(MAX_NAMED)].join(", ") + &more
}

/// Has the server confirm each line of the file.
pub async fn test(node: &Node, session: &Session) -> Result<Tested> {
    let sql = concat!(
        "SELECT ARRAY(SELECT rolname::text FROM pg_roles WHERE rolcanlogin AND rolname <> session_user \
         AND (rolvaliduntil < now()) IS NOT TRUE AND NOT ",
        crate::is_providers_role!(),
        " AND NOT ",
        crate::is_pgleaps_role!(),
        " ORDER BY 1)"
    );
    let (passwords, connector) = (&read_file(node)?, &Connector::new(node, "postgres")?);
    let roles: Vec<String> =
        session.query_one(sql, &[]).await.with_context(|| "could not list the roles")?.get(0);
    let (untested, roles): (Vec<_>, Vec<_>) =
        roles.into_iter().partition(|role| passwords.get(role).is_none_or(|password| password.is_trusted));
    let tests = stream::iter(roles).map(|role| async move {
        let error = connector.confirm(&role, passwords.get(&role)?.secret()).await.err()?;
        Some((role, error.to_string()))
    });
    Ok(Tested { unconfirmed: tests.buffered(CONCURRENT_LOGINS).filter_map(ready).collect().await, untested })
}

/// Fails unless the server confirms each line of the file.
pub async fn verify(node: &Node, session: &Session) -> Result<()> {
    test(node, session).await?.require_confirmed(node)
}

fn parse(text: &str) -> Result<BTreeMap<String, Password>, String> {
    let mut passwords = BTreeMap::new();
    for (number, line) in (1..).zip(text.lines()) {
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        let trusted = line.strip_prefix('!');
        let (role, rest) = unescaped(trusted.unwrap_or(line), |c| c == ':');
        // A SCRAM verifier contains colons.
        let password = unescaped(rest.unwrap_or_default(), |_| false).0;
        if role.is_empty() || password.is_empty() || line.contains('\0') {
            return Err(format!("line {number} is malformed"));
        }
        if passwords.insert(role, Password { text: password, is_trusted: trusted.is_some() }).is_some() {
            return Err(format!("line {number} repeats a role"));
        }
    }
    Ok(passwords)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_have_passwords_or_verifiers() {
        let passwords =
            parse("# roles\n\na\\:b:c:\\\\ \r\nhashed:SCRAM-SHA-256$1:a$b:c\nshort:md5abc").unwrap();
        assert_eq!(Vec::from_iter(passwords.keys()), ["a:b", "hashed", "short"]);
        assert_eq!(
            Vec::from_iter(passwords.values().map(Password::plain)),
            [Some("c:\\ "), None, Some("md5abc")]
        );
        let marked = parse("!a:secret\n\\!b:secret").unwrap();
        let marked = Vec::from_iter(marked.iter().map(|(role, password)| (&role[..], password.is_trusted)));
        assert_eq!(marked, [("!b", false), ("a", true)]);
        for text in ["secret", "a:", ":secret", "a:secret\na:secret", "a:secret\0"] {
            assert!(parse(text).is_err_and(|reason| !reason.contains("secret")), "{text}");
        }
    }
}
