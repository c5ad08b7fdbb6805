//! Determines how a PgBouncer logs in to its servers. It has a pool for each user seen since it started.

use std::collections::BTreeSet;
use std::path::Path;

use pgleap_common::tls::certificates;
use pgleap_proto::agent::{Login, PoolerLogins};

use super::ini::pairs;
use super::repoint::reached;
use super::{Ends, PgBouncerDriver, status};
use crate::error::Result;
use crate::pooler::console::column;

impl PgBouncerDriver {
    pub(super) async fn logins_of_pools(&mut self, ends: &Ends) -> Result<PoolerLogins> {
        let (from, to) = (self.place(&ends.from), self.place(&ends.to));
        let files = self.files()?;
        let console = self.control().await?;
        let (shown, settings) = (status::databases(console).await?, status::settings(console).await?);
        let pools = console.run("SHOW POOLS").await?;
        let setting = |name: &str| settings.get(name).map_or("", String::as_str);
        // A file that the agent may not read may have any password.
        let passwords =
            std::fs::read_to_string(setting("auth_file")).ok().filter(|_| setting("auth_user").is_empty());
        let explicit: BTreeSet<String> = files.entries().map(|(entry, _)| entry.name.clone()).collect();
        let moved = files.moved_entries(self.beside(), self.rule(&from, &to));
        let mut logins = Vec::new();
        for database in self.at(&shown, &from, &explicit) {
            let name = if explicit.contains(&database.name) { database.name.as_str() } else { "*" };
            let Some((_, entry)) = moved.iter().rfind(|(moved, _)| moved == name) else { continue };
            let before = database.host.as_deref().unwrap_or_default();
            let [before, after] =
                ends.routes(&self.config, before, &reached(entry).0.unwrap_or_default()).await;
            let has_own = pairs(entry)
                .unwrap_or_default()
                .iter()
                .any(|pair| ["password", "auth_user"].contains(&&*pair.key));
            let own = pools.iter().filter(|row| column(row, "database") == Some(&database.name));
            logins.extend(own.filter_map(|row| column(row, "user")).map(|user| Login {
                user: user.to_owned(),
                database: database.database.clone(),
                before: before.clone(),
                after: after.clone(),
                lacks_password: !has_own && passwords.as_ref().is_some_and(|text| !has_password(text, user)),
            }));
        }
        let authorities = certificates(Path::new(setting("server_tls_ca_file")));
        Ok(PoolerLogins {
            logins,
            sslmode: setting("server_tls_sslmode").to_owned(),
            authorities: authorities.into_iter().map(|authority| authority.subject).collect(),
            has_certificate: !setting("server_tls_cert_file").is_empty(),
            ..PoolerLogins::default()
        })
    }
}

/// Whether the text of an `auth_file` has a password for this user.
fn has_password(auth_file: &str, user: &str) -> bool {
    let name = super::quoted(user);
    let behind = auth_file.lines().filter_map(|line| line.trim_start().strip_prefix(&name));
    let mut passwords = behind.filter(|behind| behind.starts_with([' ', '\t'])).map(str::trim_start);
    passwords.any(|password| password.starts_with("\"\"\"") || !password.starts_with("\"\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_password_is_none() {
        let text = "\"app\" \"\"\"x\"\n\"trusted\" \"\"\n;\"gone\" \"x\"\n\"a\"\"b\" \"md5x\"\n";
        let found = ["app", "a\"b", "trusted", "gone", "a", "ap"].map(|user| has_password(text, user));
        assert_eq!(found, [true, true, false, false, false, false]);
    }
}
