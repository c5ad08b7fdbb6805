//! PgBouncer's admin console, over the unix socket of one process.

use std::io::ErrorKind;
use std::path::Path;

use pgleap_proto::traffic::PgBouncer;
use pgleap_system::error::{Result, StepError, WithContext};
use tokio::net::UnixStream;

use crate::pooler::console::Console;

pub(super) fn socket(pgbouncer: &PgBouncer) -> String {
    format!("{}/.s.PGSQL.{}", pgbouncer.socket_dir, pgbouncer.port)
}

/// Whether nothing listens on the process's socket, which means that it is not running.
pub async fn is_down(pgbouncer: &PgBouncer) -> bool {
    let connected = UnixStream::connect(Path::new(&socket(pgbouncer))).await;
    connected.is_err_and(|e| matches!(e.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused))
}

/// Connects to a process.
pub async fn open(pgbouncer: &PgBouncer) -> Result<Console> {
    let process = format!("PgBouncer at {}", socket(pgbouncer));
    let port = u16::try_from(pgbouncer.port).with_context(|| format!("invalid port of {process}"))?;
    let mut config = tokio_postgres::Config::new();
    config
        .host_path(&pgbouncer.socket_dir)
        .port(port)
        .user(&pgbouncer.user)
        .dbname("pgbouncer")
        .application_name("pgleap");
    let hint = format!(
        "Check that PgBouncer is running, that unix_socket_dir and listen_port match the fleet file, and that \
         \"{user}\" is in admin_users and can log in without a password. User \"pgbouncer\" can, if the agent \
         runs as the same operating system user as PgBouncer. Otherwise set auth_type = hba, start \
         auth_hba_file with \"local pgbouncer USER peer\", where USER is the agent's user, and name USER in \
         admin_users, auth_file and the fleet file.",
        user = pgbouncer.user
    );
    Console::connect(process, &config, &hint).await
}

// PgBouncer reports every console error with the same SQLSTATE and in English, so only the text
// identifies it.

/// Whether the console refused a command because the user is not in `admin_users`.
pub fn is_not_admin(error: &StepError) -> bool {
    error.message.contains("admin access needed")
}

/// Whether RESUME failed because there is nothing to resume.
pub fn is_not_paused(error: &StepError) -> bool {
    error.message.contains("is not paused") || error.message.contains("no such database")
}

/// Quotes a database's name for a command.
pub fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
