//! `pgleap-agent rsh`: the remote shell that rsync starts on the standby. It opens `Peer.Rsync` to the
//! primary's agent, and relays standard input, output and error. It ends with the sender's exit code.
//!
//! Separate threads read standard input and write standard output. Only a few frames may wait between them
//! and the connection. So memory stays limited, and a slow side slows the other one down.

use std::io::{Read as _, Write as _};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::ExitCode;

use futures::StreamExt as _;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use pgleap_common::tls::TlsFiles;
use pgleap_proto::agent::{RsyncFrame, RsyncOpen, rsync_frame};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::peer_client;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::serve::{FRAME_BYTES, MAX_QUEUED_FRAMES};

/// Exit code for a failed connection, as with ssh. rsync then reports a closed connection.
const CONNECTION_FAILED: u8 = 255;

/// The command line of the remote shell; see [`super::command::Shell`].
#[derive(Debug, Clone, clap::Args)]
pub struct RshArguments {
    /// Directory with ca.crt, tls.crt and tls.key.
    #[arg(long)]
    pub tls_dir: PathBuf,
    /// Address of the primary's agent.
    #[arg(long)]
    pub agent: String,
    /// Name of the primary's host.
    #[arg(long)]
    pub host: String,
    /// The operation whose files are offered.
    #[arg(long)]
    pub operation: String,
    /// Arguments that rsync appends: a host name, then the remote command.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, required = true)]
    pub command: Vec<String>,
}

/// Runs until the transfer ends.
pub fn rsh_main(arguments: RshArguments) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => return fail(format!("could not start: {error}")),
    };
    let result = runtime.block_on(transfer(arguments));
    // Does not wait for the threads: one may be blocked in reading standard input, and ends with the process.
    runtime.shutdown_background();
    match result {
        Ok(code) => ExitCode::from(code),
        Err(error) => fail(error.to_string()),
    }
}

fn fail(message: String) -> ExitCode {
    let _ = writeln!(std::io::stderr(), "pgleap-agent rsh: {message}");
    ExitCode::from(CONNECTION_FAILED)
}

/// Makes a pipe blocking. rsync gives its remote shell non-blocking pipes (pipe.c, `piped_child`), but the
/// threads here need blocking ones.
fn make_blocking(fd: impl AsFd) -> Result<()> {
    let context = || "could not prepare standard input and output";
    let flags = OFlag::from_bits_retain(fcntl(&fd, FcntlArg::F_GETFL).with_context(context)?);
    fcntl(&fd, FcntlArg::F_SETFL(flags - OFlag::O_NONBLOCK)).with_context(context)?;
    Ok(())
}

async fn transfer(arguments: RshArguments) -> Result<u8> {
    pgleap_common::service::no_core_dumps();
    make_blocking(std::io::stdin())?;
    make_blocking(std::io::stdout())?;
    let RshArguments { tls_dir, agent, host, operation, command } = arguments;
    let tls =
        TlsFiles::in_directory(&tls_dir).load().with_context(|| "could not read the agent's certificate")?;
    let mut client = peer_client::connect(&agent, &host, &tls).await?;
    let (frames, outgoing) = mpsc::channel(MAX_QUEUED_FRAMES);
    let open = RsyncOpen { operation, arguments: command.into_iter().skip(1).collect() };
    let open = RsyncFrame { kind: Some(rsync_frame::Kind::Open(open)) };
    frames.send(open).await.with_context(|| "could not open the transfer")?;
    let response = client.rsync(ReceiverStream::new(outgoing)).await;
    let mut incoming =
        response.map_err(|status| peer_client::refused(&host, "could not read files", &status))?.into_inner();
    std::thread::spawn(move || read_input(&frames));
    let (to_output, output) = mpsc::channel::<Vec<u8>>(MAX_QUEUED_FRAMES);
    let writing = tokio::task::spawn_blocking(move || write_output(output));
    let mut exit_code = None;
    while let Some(frame) = incoming.next().await {
        let frame = frame.map_err(|status| peer_client::refused(&host, "could not read files", &status))?;
        match frame.kind {
            Some(rsync_frame::Kind::Data(bytes)) => {
                if to_output.send(bytes).await.is_err() {
                    break; // rsync has closed its end, and reports the reason itself.
                }
            }
            Some(rsync_frame::Kind::Stderr(text)) => {
                let _ = std::io::stderr().write_all(text.as_bytes());
            }
            Some(rsync_frame::Kind::ExitCode(code)) => exit_code = Some(code),
            _ => return Err(StepError::unspecified(format!("host {host} sent a frame of an unknown kind"))),
        }
    }
    drop(to_output);
    writing.await.with_context(|| "could not write to rsync")?.with_context(|| "could not write to rsync")?;
    let code = exit_code.ok_or_else(|| {
        StepError::new(Code::RelinkTransferFailed, format!("host {host} aborted the transfer"))
    })?;
    Ok(u8::try_from(code).unwrap_or(CONNECTION_FAILED))
}

fn read_input(frames: &mpsc::Sender<RsyncFrame>) {
    let mut input = std::io::stdin().lock();
    let mut buffer = vec![0; FRAME_BYTES];
    loop {
        let kind = match input.read(&mut buffer) {
            Ok(0) => rsync_frame::Kind::Eof(true),
            Ok(count) => rsync_frame::Kind::Data(buffer[..count].to_vec()),
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
            // Sends no end of input: the other side then assumes that the client is gone, and kills its
            // sender.
            Err(_) => return,
        };
        let end = matches!(kind, rsync_frame::Kind::Eof(_));
        if frames.blocking_send(RsyncFrame { kind: Some(kind) }).is_err() || end {
            return;
        }
    }
}

fn write_output(mut bytes: mpsc::Receiver<Vec<u8>>) -> std::io::Result<()> {
    let mut output = std::io::stdout().lock();
    while let Some(piece) = bytes.blocking_recv() {
        output.write_all(&piece)?;
        output.flush()?;
    }
    Ok(())
}
