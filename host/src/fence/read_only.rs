//! The second lock binds the sessions that the client authentication file admits: superusers on the local
//! socket, such as operators, jobs of the host, monitoring and Patroni. Every database of the subscriber
//! has `default_transaction_read_only = on`, so these sessions can read but not write.
//!
//! The lock is in the catalog (`pg_db_role_setting`) and not in a file, for three reasons. One transaction
//! sets it or removes it. Standbys receive it with the WAL, so a promoted standby is closed from its first
//! moment. A clone that keeps replaying is opened together with its primary. `CONNECTION LIMIT 0` would
//! reach the standbys too, and would reject readers there. Two more settings go with the lock: the
//! operation that owns it (`pgleap.closed`), and the value that the database's owner had set before
//! (`pgleap.found`), which pgleap restores.
//!
//! A session can still make itself read-write; a switchover looks for the rows that it wrote. Apply
//! workers run as a role that the setting does not bind ([`pgleap_postgres::subscription_owner`]), because triggers
//! that they fire may write.

use pgleap_common::quote::{ident, literal};
use pgleap_common::statements::{
    CLOSED_FOR as MARK, READ_ONLY as LOCK, SAVED_READ_ONLY as SAVED_VALUE, close_database, set_of_database,
};
use pgleap_postgres::sql::Session;
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::Row;

use crate::pg::hba::Rewind;

/// Longest wait for a session that drops or alters one of the databases at this moment.
const LOCK_TIMEOUT: &str = "2s";

/// Settings of every database that accepts connections. A database that was only partly dropped has a
/// connection limit of -2 and accepts none.
pub(super) const SETTINGS: &str = "SELECT d.datname::text, coalesce(s.setconfig, '{}'), pg_is_in_recovery(), \
      ARRAY(SELECT pg_get_userbyid(r.setrole)::text FROM pg_db_role_setting r, unnest(r.setconfig) AS entry \
        WHERE r.setdatabase = d.oid AND r.setrole <> 0 AND entry LIKE 'pgleap.closed=%') \
    FROM pg_database d \
    LEFT JOIN pg_db_role_setting s ON s.setdatabase = d.oid AND s.setrole = 0 \
    WHERE d.datallowconn AND d.datconnlimit <> -2 ORDER BY 1";

/// One database and its settings.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Database {
    name: String,
    settings: Vec<String>,
    /// The roles that pgleap has exempted from the lock for a rewind. Their settings have the mark, too.
    exempt: Vec<String>,
}

impl Database {
    fn get(&self, name: &str) -> Option<&str> {
        self.settings.iter().find_map(|setting| setting.strip_prefix(name)?.strip_prefix('='))
    }

    /// The operation that closed the database.
    fn closed_for(&self) -> Option<&str> {
        self.get(MARK)
    }

    fn is_closed(&self) -> bool {
        self.closed_for().is_some() && self.get(LOCK) == Some("on")
    }

    fn set(&self, name: &str, value: &str) -> String {
        set_of_database(&self.name, name, value) + ";"
    }

    fn reset(&self, name: &str) -> String {
        self.get(name)
            .map_or_else(String::new, |_| format!("ALTER DATABASE {} RESET {name};", ident(&self.name)))
    }

    /// Statements that close the database; empty if it is closed already.
    fn close(&self, operation: &str) -> String {
        if self.is_closed() && self.closed_for() == Some(operation) {
            return String::new();
        }
        // If the database is marked, pgleap has saved the owner's value already.
        let found = self.get(LOCK).filter(|_| self.closed_for().is_none());
        let found = found.map_or_else(String::new, |found| self.set(SAVED_VALUE, found));
        found + &close_database(&self.name, operation).join(";") + ";"
    }

    /// Statements after which exactly the roles of this rewind are exempt.
    fn exempt_only(&self, rewind: &Rewind, operation: &str) -> String {
        let alter = |role: &str| format!("ALTER ROLE {} IN DATABASE {}", ident(role), ident(&self.name));
        let mut statements = String::new();
        for role in self.exempt.iter().filter(|role| !rewind.exempts(role, &self.name)) {
            statements.push_str(&format!("{0} RESET {LOCK};{0} RESET {MARK};", alter(role)));
        }
        for role in &rewind.roles {
            if rewind.exempts(role, &self.name) && !self.exempt.contains(role) {
                statements.push_str(&format!(
                    "{0} SET {LOCK} = off;{0} SET {MARK} = {1};",
                    alter(role),
                    literal(operation)
                ));
            }
        }
        statements
    }

    /// Statements that open the database; empty unless this operation has closed it.
    fn open(&self, operation: &str) -> String {
        if self.closed_for() != Some(operation) {
            return String::new();
        }
        let lock = self.get(SAVED_VALUE).map_or_else(|| self.reset(LOCK), |found| self.set(LOCK, found));
        lock + &self.reset(SAVED_VALUE) + &self.reset(MARK) + &self.exempt_only(&Rewind::default(), operation)
    }
}

/// The databases of a server, closed or not.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Databases(Vec<Database>);

impl Databases {
    /// Stands for those of a fenced remote node, which has only one lock.
    pub(super) fn closed(operation: &str) -> Databases {
        let settings = vec![format!("{LOCK}=on"), format!("{MARK}={operation}")];
        Databases(vec![Database { name: String::new(), settings, exempt: Vec::new() }])
    }

    /// A database that is not closed; `None` if all are closed.
    pub fn writable(&self) -> Option<&str> {
        self.0.iter().find(|database| !database.is_closed()).map(|database| database.name.as_str())
    }

    /// The operation that closed one of the databases.
    pub fn closed_for(&self) -> Option<&str> {
        self.0.iter().find_map(Database::closed_for)
    }
}

/// Prepares the statement of [`close`] and [`open`].
pub(super) async fn ready(session: &Session) -> Result<()> {
    session.ready(SETTINGS).await.map(drop).with_context(|| "could not prepare to read the database settings")
}

/// From the rows of [`SETTINGS`].
pub(super) fn of_rows(rows: &[Row]) -> Databases {
    Databases(rows.iter().map(database).collect())
}

fn database(row: &Row) -> Database {
    Database { name: row.get(0), settings: row.get(1), exempt: row.get(3) }
}

/// Closes every database of a primary for this operation, in one transaction. Existing sessions are not bound
/// by that. A standby receives the lock from its primary.
pub(super) async fn close(session: &Session, operation: &str, rewind: &Rewind) -> Result<()> {
    let close = |database: &Database| database.close(operation) + &database.exempt_only(rewind, operation);
    alter(session, close, "could not make the databases read-only").await
}

/// Restores the earlier settings of every database that this operation has closed.
pub(super) async fn open(session: &Session, operation: &str) -> Result<()> {
    alter(session, |database| database.open(operation), "could not make the databases writable").await
}

async fn alter(session: &Session, change: impl Fn(&Database) -> String, context: &str) -> Result<()> {
    let rows = session.fetch(SETTINGS, &[]).await.with_context(|| context.to_owned())?;
    let on_primary = rows.iter().filter(|row| !row.get::<_, bool>(2));
    let statements: String = on_primary.map(|row| change(&database(row))).collect();
    if statements.is_empty() {
        return Ok(());
    }
    // One message is one transaction. It does not wait for a standby, because clients wait.
    let local = "SELECT set_config('synchronous_commit', 'local', true)";
    let all = format!("{local}, set_config('lock_timeout', '{LOCK_TIMEOUT}', true); {statements}");
    session.batch_execute(&all).await.with_context(|| context.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn database(settings: &[&str]) -> Database {
        Database {
            name: "app".into(),
            settings: settings.iter().map(|&setting| setting.into()).collect(),
            exempt: Vec::new(),
        }
    }

    #[test]
    fn previous_setting_is_saved_and_restored() {
        let plain = database(&["work_mem=5MB"]);
        assert_eq!(
            plain.close("app-1"),
            "ALTER DATABASE \"app\" SET default_transaction_read_only = 'on';\
             ALTER DATABASE \"app\" SET pgleap.closed = 'app-1';"
        );
        assert_eq!(plain.open("app-1"), "");
        let own = database(&["default_transaction_read_only=true"]);
        assert!(own.close("app-1").starts_with("ALTER DATABASE \"app\" SET pgleap.found = 'true';"));
        let closed =
            database(&["default_transaction_read_only=on", "pgleap.found=true", "pgleap.closed=app-1"]);
        assert!(closed.is_closed() && closed.close("app-1").is_empty() && closed.open("app-2").is_empty());
        assert_eq!(
            closed.open("app-1"),
            "ALTER DATABASE \"app\" SET default_transaction_read_only = 'true';\
             ALTER DATABASE \"app\" RESET pgleap.found;ALTER DATABASE \"app\" RESET pgleap.closed;"
        );
    }

    #[test]
    fn removed_lock_is_set_again_and_not_saved_as_the_previous_setting() {
        let off = database(&["default_transaction_read_only=off", "pgleap.closed=app-1"]);
        assert_eq!(Databases(vec![off.clone()]).writable(), Some("app"));
        assert!(!off.close("app-1").contains("pgleap.found"));
        assert_eq!(
            off.open("app-1"),
            "ALTER DATABASE \"app\" RESET default_transaction_read_only;ALTER DATABASE \"app\" RESET pgleap.closed;"
        );
    }
}
