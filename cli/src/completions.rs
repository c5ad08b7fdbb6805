//! `pgleap completions`: a script that makes the shell call pgleap, which knows the clusters and hosts.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Arg, Args, Command, CommandFactory};
use clap_complete::env::Shells;
use clap_complete::{ArgValueCandidates, CompleteEnv, CompletionCandidate, Shell};
use pgleap_proto::Diagnostic;
use pgleap_proto::fleet::ShowFleetRequest;

use super::context::Environment;
use super::output::Out;
use super::{Cli, Connection, Outcome};
use pgleap_core::fleet::{self, FleetSpec};

/// The environment variable that the script sets when it requests completions.
const VARIABLE: &str = "PGLEAP_COMPLETE";
/// How long a key press waits for the coordinators.
const FLEET_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub struct Completions {
    /// bash, zsh, fish, elvish or powershell
    shell: Shell,
}

impl Completions {
    pub(super) fn run(self, out: &mut Out) -> Outcome {
        let (shells, mut script) = (Shells::builtins(), Vec::new());
        let unknown = || Diagnostic::unspecified(format!("completion is not supported for {}", self.shell));
        let shell = shells.completer(&self.shell.to_string()).ok_or_else(unknown)?;
        shell.write_registration(VARIABLE, "pgleap", "pgleap", "pgleap", &mut script)?;
        if self.shell == Shell::Zsh {
            // As a file in fpath, the script is first run by the key press that it must complete.
            script.extend(b"[[ $funcstack[1] != _pgleap ]] || _clap_dynamic_completer_pgleap");
        }
        Ok(out.line(String::from_utf8_lossy(&script).trim_end())?)
    }
}

/// Prints completions and exits if a shell requests them. Must be called before any thread is started.
pub(super) fn complete_if_requested() {
    let add_values = |subcommand: Command| subcommand.mut_args(with_values);
    CompleteEnv::with_factory(|| Cli::command().mut_subcommands(add_values)).var(VARIABLE).complete();
}

fn with_values(argument: Arg) -> Arg {
    let values: fn() -> Vec<String> = match argument.get_id().as_str() {
        "name" | "cluster" | "clusters" => {
            || active_fleet().clusters.into_iter().map(|cluster| cluster.name).collect()
        }
        "host" => || active_fleet().hosts.into_iter().map(|host| host.name).collect(),
        "accept" => || pgleap_coordinator::api::acceptable().into_iter().map(str::to_owned).collect(),
        "at" => || ["seed", "convert", "upgrade", "replicate", "route"].map(str::to_owned).into(),
        "code" => || {
            pgleap_core::codes::entries()
                .flat_map(|(_, entry)| entry.checks.iter().chain([&entry.code]).cloned())
                .chain(super::explain::steps())
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect()
        },
        _ => return argument,
    };
    argument
        .add(ArgValueCandidates::new(move || values().into_iter().map(CompletionCandidate::new).collect()))
}

/// The fleet that the command line typed so far refers to. Empty if no coordinator is reachable.
fn active_fleet() -> FleetSpec {
    let words: Vec<String> = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    // bash splits --context=NAME into three words; other shells pass one.
    let words: Vec<&str> =
        words.iter().flat_map(|word| word.splitn(2, '=')).filter(|word| !word.is_empty()).collect();
    let option = |flag: &str| words.windows(2).find(|pair| pair[0] == flag).map(|pair| pair[1].to_owned());
    let connection = Connection {
        coordinator: option("--coordinator"),
        tls_dir: option("--tls-dir").map(Into::into),
        context: option("--context"),
    };
    let query = async {
        let mut client = connection.resolved(Environment::read()).ok()?.open_silently().await.ok()?;
        fleet::parse(&client.show_fleet(ShowFleetRequest {}).await.ok()?.into_inner().toml, "").ok()
    };
    let Ok(runtime) = tokio::runtime::Runtime::new() else { return FleetSpec::default() };
    let result = runtime.block_on(async { tokio::time::timeout(FLEET_QUERY_TIMEOUT, query).await });
    // Do not wait for a pending DNS lookup.
    runtime.shutdown_background();
    result.ok().flatten().unwrap_or_default()
}
