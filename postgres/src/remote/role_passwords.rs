//! The file in which the operator supplies the passwords that a remote node does not reveal.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use pgleap_common::conninfo::unescaped;
use pgleap_proto::node::{Node, Remote};
use pgleap_system::error::{Code, Result, StepError, WithContext};

use crate::connector::Connector;
use crate::sql::Session;

/// A password or its verifier. It has no `Debug`, so that no log can contain it.
pub struct Password(pub String);

impl Password {
    /// `None` for a verifier, with which nobody can log in.
    pub fn plain(&self) -> Option<&str> {
        let is_hash =
            |hash: &str| hash.len() == 32 && hash.bytes().all(|byte| b"0123456789abcdef".contains(&byte));
        let is_verifier =
            self.0.starts_with("SCRAM-SHA-256$") || self.0.strip_prefix("md5").is_some_and(is_hash);
        (!is_verifier).then_some(&self.0)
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

/// Logs in once as each role with a plain password in the file, and fails if the server rejects any. The other cluster would
/// reject these roles' clients.
pub async fn verify(node: &Node, session: &Session) -> Result<()> {
    let sql = "SELECT ARRAY(SELECT rolname::text FROM pg_roles \
        WHERE rolcanlogin AND rolname <> session_user AND (rolvaliduntil < now()) IS NOT TRUE ORDER BY 1)";
    let (passwords, connector) = (read_file(node)?, Connector::new(node, "postgres")?);
    let roles: Vec<String> =
        session.query_one(sql, &[]).await.with_context(|| "could not list the roles")?.get(0);
    let mut rejected = Vec::new();
    for role in roles {
        if let Some(password) = passwords.get(&role).and_then(Password::plain)
            && connector.rejects(&role, password).await?
        {
            rejected.push(role);
        }
    }
    if rejected.is_empty() {
        return Ok(());
    }
    let message =
        format!("node {} rejects the passwords in role_passwords for: {}", node.name, rejected.join(", "));
    Err(StepError::new(Code::InvalidAgentConfiguration, message)
        .with_hint(format!("Correct these lines on host {}, or remove them.", node.host)))
}

fn parse(text: &str) -> Result<BTreeMap<String, Password>, String> {
    let mut passwords = BTreeMap::new();
    for (number, line) in (1..).zip(text.lines()) {
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        let (role, rest) = unescaped(line, |c| c == ':');
        // A SCRAM verifier contains colons.
        let password = unescaped(rest.unwrap_or_default(), |_| false).0;
        if role.is_empty() || password.is_empty() || line.contains('\0') {
            return Err(format!("line {number} is malformed"));
        }
        if passwords.insert(role, Password(password)).is_some() {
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
        for text in ["secret", "a:", ":secret", "a:secret\na:secret", "a:secret\0"] {
            assert!(parse(text).is_err_and(|reason| !reason.contains("secret")), "{text}");
        }
    }
}
