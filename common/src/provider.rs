//! Calls the program that speaks to the provider of managed clusters. `snapshot.proto` is its interface.

use std::process::Stdio;
use std::time::Duration;

use pgleap_proto::snapshot::{ProviderReply, ProviderRequest};
use pgleap_proto::{Code, Diagnostic};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// It is installed beside the agent.
pub const PROGRAM: &str = "pgleap-aws";

/// The program waits for no resource, and limits its own requests and retries.
const TIMEOUT: Duration = Duration::from_secs(300);

/// The program finds its credentials by the caller's environment and user.
///
/// # Errors
/// If it gives no reply. The provider's refusal is a reply.
pub async fn call(request: &ProviderRequest) -> Result<ProviderReply, Diagnostic> {
    let failed = |cause: &dyn std::fmt::Display| {
        Diagnostic::new(Code::ProviderUnavailable, format!("could not run {PROGRAM}: {cause}"))
    };
    let path = std::env::current_exe().map_err(|error| failed(&error))?.with_file_name(PROGRAM);
    let mut command = Command::new(&path);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(|error| {
        failed(&error).with_hint(format!(
            "Install the package pgleap-agent on this host, or build \"{}\".",
            path.display()
        ))
    })?;
    let exchange = async {
        if let Some(mut input) = child.stdin.take() {
            input.write_all(&serde_json::to_vec(request)?).await?;
        }
        child.wait_with_output().await
    };
    let output = tokio::time::timeout(TIMEOUT, exchange).await.map_err(|error| failed(&error))?;
    let output = output.map_err(|error| failed(&error))?;
    serde_json::from_slice(&output.stdout).map_err(|_| {
        failed(&format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim()))
    })
}
