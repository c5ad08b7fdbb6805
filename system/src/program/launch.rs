//! Starts PostgreSQL outside the agent's own service, so that neither the agent's end nor its sandbox affects
//! the server.
//!
//! Every process that a service starts is in the service's control group and under its restrictions. So under
//! systemd the agent passes `pg_ctl start` to a socket of systemd (`pgleap-postgres.socket`), which creates a
//! separate service for each request. That service runs [`serve`], which starts the server, replies, and
//! runs until the server has exited. Without the socket (in a terminal, under another service manager) the
//! agent starts the program directly.
//!
//! This module only ever starts `pg_ctl start`. It does not decide whether to start it: the step has decided
//! that.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::ExitCode;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};

use super::{Printed, Program, in_flight};
use crate::error::{Code, Diagnostic, Result, StepError, WithContext};
use crate::processes;

/// Environment variable with the socket's path. The agent's unit sets it.
pub const SOCKET: &str = "PGLEAP_LAUNCH_SOCKET";
/// Size limit of a request, which is a command line.
const MAX_REQUEST_BYTES: u64 = 1024 * 1024;

/// The service's reply. The service may be of another version than the agent.
#[derive(Debug, Serialize, Deserialize)]
enum Reply {
    Started {
        stdout: String,
        stderr: String,
    },
    Failed {
        /// The text of `diagnostic`.
        message: String,
        evidence: Vec<String>,
        #[serde(default)]
        diagnostic: Option<Diagnostic>,
    },
}

impl Reply {
    fn failed(error: StepError) -> Reply {
        Reply::Failed {
            message: error.to_string(),
            evidence: error.evidence,
            diagnostic: Some(error.diagnostic),
        }
    }
}

impl Program {
    /// Runs `pg_ctl start` in a separate service if systemd offers that, and otherwise directly. Waits until
    /// `pg_ctl` has exited; the server that it has started keeps running.
    pub async fn launch(&self) -> Result<Printed> {
        let Some(socket) = std::env::var_os(SOCKET) else { return self.run().await };
        let context = || format!("could not start \"{}\"", self.path.display());
        in_flight::uncancellable(request_launch(socket, self.clone())).await.with_context(context)?
    }
}

async fn request_launch(socket: OsString, program: Program) -> Result<Printed> {
    let exchange = async {
        let mut stream = UnixStream::connect(&socket).await?;
        stream.write_all(&serde_json::to_vec(&program)?).await?;
        stream.shutdown().await?;
        let mut reply = Vec::new();
        stream.read_to_end(&mut reply).await?;
        if reply.is_empty() {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the service exited without a reply"));
        }
        io::Result::Ok(serde_json::from_slice::<Reply>(&reply)?)
    };
    let reply = exchange.await.map_err(|error| {
        let (path, socket) = (program.path.display(), Path::new(&socket).display());
        StepError::new(
            Code::SystemdStartFailed,
            format!("could not start \"{path}\" through \"{socket}\": {error}"),
        )
        .with_detail("The server is started through this socket so that it does not stop with the agent.")
        .with_hint("Check \"systemctl status pgleap-postgres.socket 'pgleap-postgres@*'\".")
    })?;
    match reply {
        Reply::Started { stdout, stderr } => Ok(Printed { stdout, stderr }),
        Reply::Failed { message, evidence, diagnostic } => {
            let diagnostic = diagnostic.unwrap_or_else(|| Diagnostic::unspecified(message));
            Err(StepError::from(diagnostic).with_evidence(evidence))
        }
    }
}

/// `pgleap-agent launch`: handles one request on standard input, which is the socket's connection. Exits when
/// the server that it has started exits. On SIGTERM it requests a fast shutdown and waits for it.
pub fn serve() -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.and_then(|runtime| runtime.block_on(try_serve())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "pgleap-agent launch: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn try_serve() -> io::Result<()> {
    // Makes the server this process's child when pg_ctl exits, so that this process notices the server's exit.
    nix::sys::prctl::set_child_subreaper(true)?;
    let (mut sigterm, mut sigchld) = (signal(SignalKind::terminate())?, signal(SignalKind::child())?);
    let connection = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    connection.set_nonblocking(true)?;
    let mut connection = UnixStream::from_std(connection)?;
    let mut request = Vec::new();
    (&mut connection).take(MAX_REQUEST_BYTES).read_to_end(&mut request).await?;
    let program: Program = serde_json::from_slice(&request)?;
    let reply = {
        let starting = start(&program);
        tokio::pin!(starting);
        loop {
            tokio::select! {
                reply = &mut starting => break reply,
                _ = sigterm.recv() => interrupt()?,
            }
        }
    };
    // The agent that sent the request may be gone, but the server runs in any case.
    let _ = connection.write_all(&serde_json::to_vec(&reply)?).await;
    let _ = connection.shutdown().await;
    drop(connection);
    while children_live()? {
        tokio::select! {
            _ = sigchld.recv() => {}
            _ = sigterm.recv() => interrupt()?,
        }
    }
    Ok(())
}

async fn start(program: &Program) -> Reply {
    let is_start = program.name() == "pg_ctl" && program.args.first().is_some_and(|verb| verb == "start");
    if !is_start {
        let message =
            format!("cannot launch \"{}\": only \"pg_ctl start\" is allowed", program.path.display());
        return Reply::failed(StepError::unspecified(message));
    }
    let mut program = program.clone();
    // The unit protects the postmaster from the kernel's OOM killer. With these variables its children are
    // not protected.
    for key in ["PG_OOM_ADJUST_FILE", "PG_OOM_ADJUST_VALUE"] {
        if let Ok(value) = std::env::var(key) {
            program.env.entry(key.to_owned()).or_insert(value);
        }
    }
    match program.run().await {
        Ok(Printed { stdout, stderr }) => Reply::Started { stdout, stderr },
        Err(error) => Reply::failed(error),
    }
}

/// Reaps children that have exited. Returns whether any child is left.
fn children_live() -> io::Result<bool> {
    loop {
        match waitpid(Pid::from_raw(-1), Some(WaitPidFlag::WNOHANG)) {
            Ok(WaitStatus::StillAlive) => return Ok(true),
            Err(Errno::ECHILD) => return Ok(false),
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Requests a fast shutdown (postmaster.c: SIGINT), even if pg_ctl still waits for the server.
fn interrupt() -> io::Result<()> {
    let of = |parent: i32| processes::pids(parent).map_err(io::Error::other);
    for child in of(std::process::id() as i32)? {
        let name = std::fs::read_to_string(format!("/proc/{child}/comm")).unwrap_or_default();
        let servers = if name.trim() == "pg_ctl" { of(child)? } else { vec![child] };
        for server in servers {
            match kill(Pid::from_raw(server), Signal::SIGINT) {
                Ok(()) | Err(Errno::ESRCH) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}
