//! PgBouncer's admin console, over the unix socket of one process.

use std::io::ErrorKind;
use std::path::Path;

use pgleap_proto::traffic::PgBouncer;
use tokio::net::UnixStream;

use crate::error::{Result, WithContext};
use crate::pooler::console::Console;

fn socket(pgbouncer: &PgBouncer) -> String {
    format!("{}/.s.PGSQL.{}", pgbouncer.socket_dir, pgbouncer.port)
}

/// Whether nobody listens on the process's socket, so that the process does not run.
pub async fn is_down(pgbouncer: &PgBouncer) -> bool {
    let connected = UnixStream::connect(Path::new(&socket(pgbouncer))).await;
    connected.is_err_and(|e| matches!(e.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused))
}

/// Connects to a process.
///
/// # Errors
/// As [`Console::connect`].
pub async fn open(pgbouncer: &PgBouncer) -> Result<Console> {
    let process = format!("PgBouncer at {}", socket(pgbouncer));
    let port = u16::try_from(pgbouncer.port).with_context(|| process.clone())?;
    let mut config = tokio_postgres::Config::new();
    config
        .host_path(&pgbouncer.socket_dir)
        .port(port)
        .user(&pgbouncer.user)
        .dbname("pgbouncer")
        .application_name("pgleap");
    let cure = format!(
        "is it running, are unix_socket_dir and listen_port those of the fleet file, is \"{user}\" one of its admin_users and \
         let in without a password? user = \"pgbouncer\" is, for the operating system user that PgBouncer runs as; \
         for another one set auth_type = hba, and begin its auth_hba_file with `local pgbouncer USER peer`, where USER is the \
         agent's, and is in admin_users, in auth_file and in the fleet file",
        user = pgbouncer.user
    );
    Console::connect(process, &config, &cure).await
}

/// Quotes a database's name for a command.
pub fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
