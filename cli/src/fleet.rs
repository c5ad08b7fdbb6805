//! `pgleap fleet apply` and `pgleap fleet show`. For `pgleap fleet import`, see `import`.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use pgleap_proto::fleet::{ApplyFleetRequest, ShowFleetRequest};
use pgleap_proto::{Code, Diagnostic};
use pgleap_system::text_file;

use super::client::request_id;
use super::import::Import;
use super::output::{Out, Tone};
use super::{Connection, Failure, Outcome};
use pgleap_core::fleet::{diff, parse, parse_new};

#[derive(Debug, Args)]
pub struct Fleet {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Validate a fleet file and make it the active one
    Apply {
        /// The fleet file (TOML)
        file: PathBuf,
        /// Only report errors and what would change. Without a coordinator, only errors are reported
        #[arg(long)]
        dry_run: bool,
    },
    /// Print the active fleet file and whether each agent is reachable
    Show,
    /// Query Patroni, PostgreSQL or the RDS API, and print the cluster's section of a fleet file for
    /// review. Needs no coordinator and changes nothing
    Import(Box<Import>),
}

impl Fleet {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        match self.command {
            Command::Apply { file, dry_run: true } => dry_run(connection, out, &file).await,
            Command::Apply { file, dry_run: false } => apply(connection, out, &file).await,
            Command::Show => show(connection, out).await,
            Command::Import(args) => args.run(out).await,
        }
    }
}

async fn apply(connection: &Connection, out: &mut Out, file: &Path) -> Outcome {
    let toml = text_file::read(file)?;
    let request = ApplyFleetRequest { toml, source: file.display().to_string(), request_id: request_id() };
    let reply = connection.open().await?.apply_fleet(request).await?.into_inner();
    if out.json {
        return Ok(out.value(&reply)?);
    }
    for change in &reply.changes {
        out.line(change)?;
    }
    out.notice(&format!("applied fleet file \"{}\" (generation {})", file.display(), reply.generation));
    Ok(())
}

async fn dry_run(connection: &Connection, out: &mut Out, file: &Path) -> Outcome {
    let toml = text_file::read(file)?;
    let spec = parse_new(&toml, &file.display().to_string())
        .map_err(|error| Diagnostic::new(Code::InvalidFleetFile, error.to_string()))?;
    let active = async {
        Ok::<_, Failure>(connection.open().await?.show_fleet(ShowFleetRequest {}).await?.into_inner())
    };
    let changes = match active.await {
        Ok(reply) => diff(&parse(&reply.toml, "the active fleet file").unwrap_or_default(), &spec),
        Err(Failure::Refused(error) | Failure::Unreachable(error)) => {
            out.notice(&format!(
                "{} is valid; could not compare it with the active file: {error}",
                file.display()
            ));
            return Ok(());
        }
        Err(other) => return Err(other),
    };
    if out.json {
        return Ok(out.value(&changes)?);
    }
    for change in &changes {
        out.line(change)?;
    }
    let changed = if changes.is_empty() { "changes nothing" } else { "would make these changes" };
    out.notice(&format!("{} is valid and {changed}; next: pgleap fleet apply {0}", file.display()));
    Ok(())
}

async fn show(connection: &Connection, out: &mut Out) -> Outcome {
    let reply = connection.open().await?.show_fleet(ShowFleetRequest {}).await?.into_inner();
    if out.json {
        return Ok(out.value(&reply)?);
    }
    if reply.generation == 0 {
        out.notice("no fleet file has been applied; next: pgleap fleet apply FILE");
        return Ok(());
    }
    out.line(reply.toml.trim_end())?;
    out.notice("");
    out.notice(&format!(
        "generation {}, applied {} by {}",
        reply.generation, reply.applied_at, reply.applied_by
    ));
    for agent in &reply.agents {
        let state = if agent.reachable {
            out.paint(Tone::Good, &format!("reachable, version {}", agent.version))
        } else {
            out.paint(Tone::Bad, &agent.error)
        };
        out.notice(&format!("agent {} at {}: {state}", agent.host, agent.address));
    }
    Ok(())
}
