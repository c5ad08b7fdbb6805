//! Proves which rules a server without `pg_hba_file_rules` has loaded. Such a server reports a file that it has
//! rejected only in its log.
//!
//! Its fence begins with lines that ask two roles for their passwords in different ways, which no other file does.
//! Neither the roles nor the databases of these lines exist, and the agent disconnects without an answer.

use std::io;
use std::path::Path;
use std::time::Duration;

use pgleap_postgres::sql::Session;
use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext};
use pgleap_system::wait::Wait;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::file::{could_not, digest, is_fence};

/// The database that every fence names. A second one identifies the fence.
const ANY_FENCE: &str = "pgleap_probe";
/// Each method, with the code by which the server requests it.
const METHODS: [(&str, u8); 2] = [("password", 3), ("md5", 5)];
const PROTOCOL_VERSION: u32 = 3 << 16;
/// A connection that was already queued at the signal may get the old rules, and the server may be full for a moment.
const RETRY_TIMEOUT: Duration = Duration::from_millis(500);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The rules of a fence, after the lines that identify them.
pub(super) fn identified(rules: &str) -> String {
    let own = digest(rules.as_bytes());
    let line =
        |(method, _): (&str, u8)| format!("local {ANY_FENCE},pgleap_{own} {ANY_FENCE}_{method} {method}\n");
    METHODS.map(line).concat() + rules
}

/// The database that identifies the fence with this text.
fn identity(text: &str) -> Option<&str> {
    let start = format!("local {ANY_FENCE},");
    text.lines().find_map(|line| line.strip_prefix(start.as_str()))?.split(' ').next()
}

/// After the signal to reload: fails unless the server uses the present fence, or no fence if the file is open.
pub(super) async fn confirm(node: &Node, session: &Session) -> Result<()> {
    let context = || "could not check whether the server has loaded its client authentication file";
    let sql = "SELECT current_setting('hba_file'), current_setting('port')";
    let row = session.fetch_one(sql, &[]).await.with_context(context)?;
    let (file, port): (&str, &str) = (row.get(0), row.get(1));
    let socket = Path::new(&node.socket_dir).join(format!(".s.PGSQL.{port}"));
    let bytes = std::fs::read(file).with_context(could_not("read", Path::new(file)))?;
    let (is_fenced, text) = (is_fence(&bytes), String::from_utf8_lossy(&bytes));
    let database = identity(&text).filter(|_| is_fenced).unwrap_or(ANY_FENCE);
    let wait = Wait::of(RETRY_TIMEOUT);
    loop {
        let found = has_lines(&socket, database).await;
        if found.as_ref().is_ok_and(|found| *found == is_fenced) {
            return Ok(());
        }
        if !wait.again().await {
            found.with_context(context).with_code(Code::FenceIneffective)?;
            let message = format!("the server rejected its client authentication file \"{file}\"");
            return Err(StepError::new(Code::FenceIneffective, message)
                .with_detail("The previous rules remain active.")
                .with_hint("Check the server log."));
        }
    }
}

/// Whether the server has loaded the lines for this database.
async fn has_lines(socket: &Path, database: &str) -> io::Result<bool> {
    for (method, code) in METHODS {
        let role = format!("{ANY_FENCE}_{method}");
        if timeout(ANSWER_TIMEOUT, request(socket, &role, database)).await?? != Some(code) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The code of the server's first authentication request; `None` if its rules reject the login.
async fn request(socket: &Path, role: &str, database: &str) -> io::Result<Option<u8>> {
    let parameters = format!("user\0{role}\0database\0{database}\0\0");
    let length = u32::try_from(parameters.len() + 8).map_err(io::Error::other)?;
    let mut startup = [length.to_be_bytes(), PROTOCOL_VERSION.to_be_bytes()].concat();
    startup.extend_from_slice(parameters.as_bytes());
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(&startup).await?;
    let (kind, length) = (stream.read_u8().await?, stream.read_u32().await?);
    let mut body = Vec::new();
    stream.take(u64::from(length.saturating_sub(4))).read_to_end(&mut body).await?;
    match (kind, body.as_slice()) {
        (b'R', [0, 0, 0, code, ..]) => Ok(Some(*code)),
        (b'E', fields) if fields.split(|byte| *byte == 0).any(|field| field.starts_with(b"C28")) => Ok(None),
        _ => Err(io::Error::other(String::from_utf8_lossy(&body).replace('\0', " "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fence_has_its_own_identity() {
        let (one, other) = (identified("local all a peer\n"), identified("local all b peer\n"));
        assert!(one.ends_with(" pgleap_probe_md5 md5\nlocal all a peer\n"), "{one}");
        assert!(identity(&one).is_some_and(|name| name.len() < 64));
        assert_ne!(identity(&one), identity(&other));
        assert_eq!(identity("local all a peer\n"), None);
    }
}
