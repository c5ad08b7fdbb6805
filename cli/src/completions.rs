//! `pgleap completions`: a script by which a shell asks pgleap itself, which knows the fleet's clusters and hosts.

use std::time::Duration;

use clap::{Arg, Args, Command, CommandFactory};
use clap_complete::env::Shells;
use clap_complete::{ArgValueCandidates, CompleteEnv, CompletionCandidate, Shell};
use pgleap_proto::fleet::ShowFleetRequest;

use super::context::Environment;
use super::output::Out;
use super::{Cli, Connection, Failure, Outcome};
use pgleap_core::fleet::{self, FleetSpec};

/// The script sets it when it asks.
const VARIABLE: &str = "PGLEAP_COMPLETE";
/// How long a key press waits for the coordinators.
const PATIENCE: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub struct Completions {
    /// bash, zsh, fish, elvish or powershell
    shell: Shell,
}

impl Completions {
    pub(super) fn run(self, out: &mut Out) -> Outcome {
        let (shells, mut script) = (Shells::builtins(), Vec::new());
        let unknown = || Failure::Refused(format!("there is no completion for {}", self.shell));
        let shell = shells.completer(&self.shell.to_string()).ok_or_else(unknown)?;
        shell.write_registration(VARIABLE, "pgleap", "pgleap", "pgleap", &mut script)?;
        if self.shell == Shell::Zsh {
            // As a file in fpath it is first run by the key press that it has to answer.
            script.extend(b"[[ $funcstack[1] != _pgleap ]] || _clap_dynamic_completer_pgleap");
        }
        Ok(out.line(String::from_utf8_lossy(&script).trim_end())?)
    }
}

/// If a shell asks: answers, and ends the process. Call it before any thread exists.
pub(super) fn answer_shell() {
    let of_verb = |verb: Command| verb.mut_args(with_values);
    CompleteEnv::with_factory(|| Cli::command().mut_subcommands(of_verb)).var(VARIABLE).complete();
}

fn with_values(argument: Arg) -> Arg {
    let values: fn() -> Vec<String> = match argument.get_id().as_str() {
        "name" | "cluster" | "clusters" => {
            || declared().clusters.into_iter().map(|cluster| cluster.name).collect()
        }
        "host" => || declared().hosts.into_iter().map(|host| host.name).collect(),
        "accept" => || pgleap_coordinator::api::acceptable().into_iter().map(str::to_owned).collect(),
        "at" => || ["seed", "convert", "upgrade", "replicate", "route"].map(str::to_owned).into(),
        "code" => || {
            pgleap_core::codes::entries()
                .map(|(_, entry)| entry.code.clone())
                .chain(super::explain::steps())
                .collect()
        },
        _ => return argument,
    };
    argument
        .add(ArgValueCandidates::new(move || values().into_iter().map(CompletionCandidate::new).collect()))
}

/// The fleet that the line typed so far would reach. Empty if it does not answer.
fn declared() -> FleetSpec {
    let words: Vec<String> = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    // bash makes three words of --context=NAME, other shells one.
    let words: Vec<&str> =
        words.iter().flat_map(|word| word.splitn(2, '=')).filter(|word| !word.is_empty()).collect();
    let typed = |flag: &str| words.windows(2).find(|pair| pair[0] == flag).map(|pair| pair[1].to_owned());
    let connection = Connection {
        coordinator: typed("--coordinator"),
        tls_dir: typed("--tls-dir").map(Into::into),
        context: typed("--context"),
    };
    let ask = async {
        let mut client = connection.resolved(Environment::read()).ok()?.open_silently().await.ok()?;
        fleet::parse(&client.show_fleet(ShowFleetRequest {}).await.ok()?.into_inner().toml, "").ok()
    };
    let Ok(runtime) = tokio::runtime::Runtime::new() else { return FleetSpec::default() };
    let found = runtime.block_on(async { tokio::time::timeout(PATIENCE, ask).await });
    // A name server may still be silent.
    runtime.shutdown_background();
    found.ok().flatten().unwrap_or_default()
}
