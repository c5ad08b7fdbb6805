//! The primary's side of a relink: a read-only rsync sender for a standby's agent. The agents' own connection
//! relays its standard input and output.
//!
//! The agent starts the sender without a shell, with an empty environment, and with arguments written from
//! the offer ([`Offer::sender_arguments`]). `--sender` makes it read only. The sender ends with the call. The
//! client sends rsync's own protocol on the sender's standard input. The agent passes the filter rules in it
//! on only if they merely leave files out ([`RuleFilter`]).

use std::pin::Pin;
use std::process::{ExitStatus, Stdio};

use futures::{Stream, StreamExt as _};
use pgleap_common::tls::Peer;
use pgleap_proto::agent::{RsyncFrame, RsyncOpen, rsync_frame};
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, StepError};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::arguments;
use super::filters::RuleFilter;
use super::offer::{self, Offer};

/// Bytes of one frame.
pub const FRAME_BYTES: usize = 128 * 1024;
/// Number of frames that may wait to be sent. With [`FRAME_BYTES`] this limits memory to two megabytes for each
/// call.
pub const MAX_QUEUED_FRAMES: usize = 16;
/// Longest line of the sender's standard error to pass on, in bytes.
const MAX_STDERR_LINE_BYTES: u64 = 4096;

/// The response of `Peer.Rsync`.
pub type RsyncStream = Pin<Box<dyn Stream<Item = Result<RsyncFrame, Status>> + Send>>;

/// Handles `Peer.Rsync`: starts the sender that the first frame asks for, and relays its input and output.
///
/// # Errors
/// As [`offer::find`]. `invalid_argument` for anything but the arguments of pgleap's client.
/// `permission_denied` for a path that is not offered.
pub async fn serve_rsync<S>(config: &AgentConfig, peer: &Peer, mut input: S) -> Result<RsyncStream, Status>
where
    S: Stream<Item = Result<RsyncFrame, Status>> + Send + Unpin + 'static,
{
    let first = input.next().await.transpose()?.and_then(|frame| frame.kind);
    let Some(rsync_frame::Kind::Open(open)) = first else {
        return Err(Status::invalid_argument("the first frame must open the transfer"));
    };
    let (offer, arguments) = admit(config, peer, open).await?;
    tracing::info!(%peer, operation = offer.operation, ?arguments, "serving rsync");
    let mut child = start(&arguments)?;
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_FRAMES);
    let (Some(stdin), Some(stdout), Some(stderr)) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        return Err(Status::internal("rsync was started without pipes"));
    };
    tokio::spawn(relay(offer, child, Pipes { stdin, stdout, stderr }, input, sender));
    Ok(Box::pin(ReceiverStream::new(receiver)))
}

/// Checks the peer, the offer that it asks for, and the directories that it wants from this offer.
async fn admit(config: &AgentConfig, peer: &Peer, open: RsyncOpen) -> Result<(Offer, Vec<String>), Status> {
    let (state_dir, peer) = (config.state_dir.clone(), peer.clone());
    let checked = tokio::task::spawn_blocking(move || {
        let offer = offer::find(&state_dir, &peer, &open.operation)?;
        let request =
            arguments::parse(&open.arguments).map_err(|why| refused(tonic::Code::InvalidArgument, &why))?;
        let arguments =
            offer.sender_arguments(&request).map_err(|why| refused(tonic::Code::PermissionDenied, &why))?;
        Ok((offer, arguments))
    });
    checked.await.map_err(|error| Status::internal(error.to_string()))?
}

fn refused(code: tonic::Code, why: &str) -> Status {
    StepError::new(Code::RelinkTransferFailed, format!("rsync was refused: {why}")).into_status(code)
}

fn start(arguments: &[String]) -> Result<Child, Status> {
    let mut command = tokio::process::Command::new("rsync");
    command.args(arguments).env_clear().env("PATH", "/usr/bin:/bin:/usr/local/bin").env("LC_ALL", "C");
    command.current_dir("/").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.kill_on_drop(true);
    command.spawn().map_err(|error| {
        StepError::new(
            Code::RelinkTransferFailed,
            format!("could not start rsync on the primary's host: {error}"),
        )
        .with_hint("Install rsync.")
        .into_status(tonic::Code::FailedPrecondition)
    })
}

struct Pipes {
    stdin: ChildStdin,
    stdout: ChildStdout,
    stderr: ChildStderr,
}

type Frames = mpsc::Sender<Result<RsyncFrame, Status>>;

/// Relays input and output until the sender has ended or the client is gone. Dropping the child kills the
/// sender.
async fn relay<S>(offer: Offer, mut child: Child, pipes: Pipes, input: S, frames: Frames)
where
    S: Stream<Item = Result<RsyncFrame, Status>> + Send + Unpin + 'static,
{
    let feeding = feed(input, pipes.stdin);
    let output =
        async { tokio::join!(read_output(pipes.stdout, &frames), read_errors(pipes.stderr, &frames)) };
    // If a client disconnects, `feed` ends with an error, and `frames` is closed.
    let mut feeding = std::pin::pin!(feeding);
    let mut output = std::pin::pin!(output);
    let mut fed = false;
    loop {
        tokio::select! {
            result = &mut feeding, if !fed => match result {
                Ok(()) => fed = true,
                Err(error) => {
                    tracing::warn!(operation = offer.operation, %error, "rsync client disconnected or was refused");
                    // If the client is gone, this frame is discarded.
                    let _ = frames.try_send(Err(error));
                    return;
                }
            },
            _ = &mut output => break,
            () = frames.closed() => {
                return tracing::warn!(operation = offer.operation, "rsync client disconnected");
            }
        }
    }
    let last = match child.wait().await {
        Ok(status) => last_frame(offer, status).await,
        Err(error) => Err(Status::internal(format!("could not wait for rsync: {error}"))),
    };
    let _ = frames.send(last).await;
}

/// The last frame with the exit code. Returns an error instead if a server was started while the files
/// were copied.
async fn last_frame(offer: Offer, status: ExitStatus) -> Result<RsyncFrame, Status> {
    let stale = tokio::task::spawn_blocking(move || offer.stale()).await;
    if let Some(error) = stale.map_err(|error| Status::internal(error.to_string()))? {
        return Err(error.into_status(tonic::Code::FailedPrecondition));
    }
    // 20 is rsync's own code for a signal (errcode.h, RERR_SIGNAL).
    Ok(RsyncFrame { kind: Some(rsync_frame::Kind::ExitCode(status.code().unwrap_or(20))) })
}

/// Passes frames on to the sender's standard input. Succeeds if the client announces the end, or if the
/// sender has closed its input. Returns an error if the client disconnects without announcing the end.
async fn feed<S>(mut input: S, mut stdin: ChildStdin) -> Result<(), Status>
where
    S: Stream<Item = Result<RsyncFrame, Status>> + Send + Unpin,
{
    let mut open = true;
    let mut filter = RuleFilter::default();
    while let Some(frame) = input.next().await {
        match frame?.kind {
            Some(rsync_frame::Kind::Data(bytes)) if open => {
                let bytes = filter.pass(bytes).map_err(|why| refused(tonic::Code::PermissionDenied, &why))?;
                open = stdin.write_all(&bytes).await.is_ok();
            }
            Some(rsync_frame::Kind::Data(_)) => {}
            Some(rsync_frame::Kind::Eof(true)) => return Ok(()),
            _ => return Err(Status::invalid_argument("unexpected frame")),
        }
    }
    Err(Status::aborted("the client's stream ended without an end of input"))
}

async fn read_output(mut stdout: ChildStdout, frames: &Frames) {
    let mut buffer = vec![0; FRAME_BYTES];
    // A failed read means that the sender has ended. Its exit status gives the reason.
    while let Ok(count @ 1..) = stdout.read(&mut buffer).await {
        let data = rsync_frame::Kind::Data(buffer[..count].to_vec());
        if frames.send(Ok(RsyncFrame { kind: Some(data) })).await.is_err() {
            return;
        }
    }
}

async fn read_errors(stderr: ChildStderr, frames: &Frames) {
    let mut stderr = BufReader::new(stderr);
    loop {
        let mut line = Vec::new();
        let mut limited = (&mut stderr).take(MAX_STDERR_LINE_BYTES);
        if !matches!(limited.read_until(b'\n', &mut line).await, Ok(1..)) {
            return;
        }
        let text = String::from_utf8_lossy(&line).into_owned();
        if frames.send(Ok(RsyncFrame { kind: Some(rsync_frame::Kind::Stderr(text)) })).await.is_err() {
            return;
        }
    }
}
