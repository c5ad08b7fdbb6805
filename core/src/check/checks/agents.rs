//! Every host's agent is reachable.

use pgleap_proto::Code;

use super::{Check, Method, Need, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "agents",
    methods: Method::ALL,
    needs: &[Need::Agents],
    verifies: "The agent of every host is reachable, and of the same release as the coordinator.",
    why: "Agents do all the work on their hosts. Without the agent, nothing on a host can be checked or changed.",
    hint: "Start pgleap-agent on the host, and allow the coordinator to connect to the agent's address.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let agents = view.cluster.agents();
    let problems = agents.iter().filter_map(|(host, address)| {
        if view.facts.replies.contains_key(host) {
            return None;
        }
        if let Some(error) = view.facts.mismatches.get(host) {
            let problem = Problem::error(format!("host {host}"), &error.message, &error.hint);
            return Some(problem.with_code(Code::AgentTooOld));
        }
        let reason = view.facts.unreachable.get(host).map_or("no response", String::as_str);
        Some(Problem::error(
            format!("host {host}"),
            format!("could not connect to the agent at {address}: {reason}"),
            format!(
                "Make sure that pgleap-agent is running on {host} and that the coordinator can connect to {address}."
            ),
        ))
    });
    Some(problems.collect())
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity;

    #[test]
    fn reports_an_unreachable_agent() {
        let mut case = healthy();
        case.facts.replies.remove("db3");
        case.facts.unreachable.insert("db3".into(), "connection refused".into());
        case.expect(
            "agents",
            Severity::Error,
            "host db3: could not connect to the agent at 10.0.0.3:7432: connection refused",
        );
    }
}
