//! The [check of the client path](crate::pooler::client_path) through PgBouncer's socket, with the passwords of `auth_file`.

use pgleap_system::error::Result;
use tokio::net::UnixStream;

use super::console::socket;
use super::logins::plain_password;
use super::{Driver, Ends, PgBouncerDriver, status};
use crate::pooler::client_path::{Pool, check_direction, check_logins};
use crate::pooler::console::column;

impl PgBouncerDriver {
    pub(super) async fn check_clients(&mut self, ends: &Ends) -> Result<()> {
        let pooler = format!("pooler {} on host {}", self.name, self.config.host);
        check_direction(&pooler, &self.aliases(&ends.back()).await?, &ends.from)?;
        let mut aliases = self.aliases(ends).await?;
        let console = self.control().await?;
        let settings = status::settings(console).await?;
        let (rows, databases) = (console.run("SHOW POOLS").await?, console.run("SHOW DATABASES").await?);
        aliases.retain(|name| {
            !databases
                .iter()
                .any(|row| column(row, "name") == Some(name) && column(row, "paused") == Some("1"))
        });
        // Without the file, no login is completed.
        let passwords =
            settings.get("auth_file").and_then(|path| std::fs::read_to_string(path).ok()).unwrap_or_default();
        let socket = socket(&self.definition);
        let password = |pool: &Pool<'_>| plain_password(&passwords, pool.user);
        check_logins(&pooler, Pool::all(&rows, &aliases), password, || UnixStream::connect(&socket)).await
    }
}
