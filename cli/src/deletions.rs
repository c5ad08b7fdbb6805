//! What the commands that delete data share: the consent to losses, and the dry run.

use clap::Args;
use pgleap_proto::fleet::ListDeletionsRequest;
use pgleap_proto::fleet::list_deletions_request::Command;

use super::output::{Out, Tone};
use super::status::label;
use super::{Connection, Outcome};

#[derive(Debug, Args)]
pub struct Losses {
    /// Consent to the loss of data that only one cluster has; the refusal names each value
    #[arg(id = "losses", long = "accept", value_delimiter = ',', value_name = "LOSS")]
    pub accept: Vec<String>,
}

pub(super) async fn dry_run(connection: &Connection, out: &mut Out, command: Command) -> Outcome {
    let request = ListDeletionsRequest { command: Some(command) };
    let reply = connection.open().await?.list_deletions(request).await?.into_inner();
    if out.json {
        return Ok(out.value(&reply)?);
    }
    for deletion in &reply.deletions {
        out.line(&format!("{} {deletion}", label(out, "deletes")))?;
    }
    for loss in &reply.losses {
        let text = out.paint(Tone::Bad, &loss.description);
        out.line(&format!("{} {text}   (--accept {})", label(out, "loses"), loss.accept))?;
    }
    out.notice("dry run: nothing was changed");
    Ok(())
}
