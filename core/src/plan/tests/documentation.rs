//! The documents generated from the step table.

use pgleap_proto::node::Capability;

use super::*;
use crate::plan::table::{After, At, Each, rows};

#[test]
fn the_documentation_is_the_table() {
    let mut text = String::from(
        "# The steps of an operation\n\n\
         This page is generated from the step table in `core/src/plan/table/`, and a test fails if it is out of date.\n\
         To regenerate it, run `PGLEAP_UPDATE_GOLDEN=1 cargo test -p pgleap-core the_documentation`.\n\n\
         A step starts as soon as all steps under *depends on* are done, so standbys are processed in parallel.\n\
         [`parallel_clones`](fleet-file.md#clusteroptions) decides the order and sources of their seeds.\n\
         `cancel` undoes every started step in reverse order. An empty *undo* means that there is nothing to undo.\n\
         `finish` undoes only the steps that are needed while both clusters exist. A *move*, a [*copy*](copy.md)\n\
         and a [*snapshot*](fleet-file.md#clustersnapshot) skip some steps; a step that depends on a skipped one inherits its dependencies. A [remote node](managed.md) skips\n\
         those that need its *host*, and `check` probes the other needs. `pgleap plan` shows what its steps do instead.\n\n\
         The [runbook](runbook.md#a-step-failed) lists the errors of each step and the checks that detect them in advance.\n",
    );
    let need = |need: &Capability| {
        need.as_str_name().trim_start_matches("CAPABILITY_").to_lowercase().replace('_', " ")
    };
    let mut phase = None;
    for row in rows() {
        if phase != Some(row.phase) {
            phase = Some(row.phase);
            let again = match row.phase.repeated_checks() {
                [] => String::new(),
                names => format!("These checks run again before the phase starts: {}.\n\n", names.join(", ")),
            };
            text.push_str(&format!(
                "\n## {}\n\n{again}| step | for | runs on | action | depends on | may wait for | undo | undone by `finish` | methods | needs |\n\
                 | --- | --- | --- | --- | --- | --- | --- | --- | --- | --- |\n",
                row.phase
            ));
        }
        let each = match row.each {
            Each::Leader => "new primary",
            Each::LeaderOnRds => "new primary, on RDS",
            Each::UnderPatroni => "the old cluster, if Patroni manages it",
            Each::LeaderToPatroni => "new primary, if Patroni will manage it",
            Each::ReplicaToPatroni => "each new standby, if Patroni will manage it",
            Each::LeaderByPatroni => "new primary, if Patroni creates the seed",
            Each::ReplicaByPatroni => "each new standby, if Patroni creates the seed",
            Each::Replica => "each new standby",
            Each::New => "each new node",
            Each::BorrowedLeader => "new primary, if it is borrowed",
            Each::BorrowedReplica => "each new standby, if it is borrowed",
            Each::Replacing => "each new node, if it replaces a member",
            Each::BesideOld => "each new node, if its host has an old node",
            Each::BorrowedWithTakeover => "each new node, with `takeover` and borrowed members",
            Each::WithTakeover => "each new node, with `takeover`",
            Each::WithChecksums => "each new node, with `enable_checksums`",
            Each::Retired | Each::Old => "each old node",
            Each::Pooler => "each pooler",
            Each::Balancer => "each balancer",
        };
        let at = match row.at {
            At::OldLeader => "old primary",
            At::Upstream => "upstream",
            At::NewLeader => "new primary",
            At::Node => each.trim_start_matches("each ").split(',').next().unwrap(),
        };
        let node = match row.each {
            Each::Leader
            | Each::LeaderOnRds
            | Each::UnderPatroni
            | Each::LeaderToPatroni
            | Each::LeaderByPatroni
            | Each::BorrowedLeader => "*primary*",
            Each::Replica | Each::ReplicaToPatroni | Each::ReplicaByPatroni | Each::BorrowedReplica => {
                "*standby*"
            }
            Each::New
            | Each::Old
            | Each::Retired
            | Each::Replacing
            | Each::BesideOld
            | Each::WithTakeover
            | Each::BorrowedWithTakeover
            | Each::WithChecksums => "*node*",
            Each::Pooler => "*pooler*",
            Each::Balancer => "*balancer*",
        };
        let finish = match row.finish {
            Finish::Keep => "",
            Finish::Convert => "run by `convert` or `finish`",
            Finish::RemoveOld => "run by `finish --remove-old`",
            Finish::TakeService | Finish::TakePort => "run by `finish --take-port`",
            Finish::TakeBack => "yes",
            Finish::TakeBackWhenLeading => "if the new cluster accepts writes",
            Finish::StopOld | Finish::StopNew => "run by `finish --decommission`",
        };
        let expand = |text: &str| {
            text.replace("{node}", node)
                .replace("{upstream}", "*upstream*")
                .replace("{leader}", "*primary*")
                .replace("{old}", "*old primary*")
        };
        let follows: Vec<String> = row
            .after
            .iter()
            .map(|after| match after {
                After::All(phase, name) => format!("every {phase}.{name}"),
                After::Leader(phase, name) | After::Same(phase, name) => format!("{phase}.{name}"),
            })
            .collect();
        text.push_str(&format!(
            "| `{}` | {each} | {at} | {} | {} | {} | {} | {finish} | {} | {} |\n",
            row.name,
            expand(row.title),
            follows.join(", "),
            row.waits_for.map(expand).unwrap_or_default(),
            row.undo.unwrap_or_default(),
            format!("{:?}", row.methods).trim_matches(['[', ']']).to_lowercase(),
            Vec::from_iter(row.needs.iter().map(need)).join(", "),
        ));
    }
    text.push_str(
        "\n*primary* is the first new node, and *standby* is each of the others. *upstream* is the old node that the\n\
         new primary streams from: a standby, or the *old primary* if there is none.\n",
    );
    crate::golden::check("docs/steps.md", &text);
}
