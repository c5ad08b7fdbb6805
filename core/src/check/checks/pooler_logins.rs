//! The new primary will accept the logins that the poolers currently use.

use super::{Check, Method, Need, Problem, Verdict, View, few};

pub(super) const CHECK: Check = Check {
    name: "pooler-logins",
    methods: Method::ALL,
    needs: &[Need::Agents],
    verifies: "The new primary will accept the logins that the poolers currently use.",
    why: "After a switchover, poolers connect to another server, possibly from another address. If that fails, clients get errors when writes have already moved.",
    hint: "Correct pg_hba.conf, the certificate or the pooler's credentials as the finding says.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    view.leader()?;
    let problems = view.facts.logins.refusals().into_iter().map(|(refusal, poolers)| {
        let poolers: Vec<String> = poolers.into_iter().map(str::to_owned).collect();
        Problem::warning(format!("pooler {}", few(&poolers)), refusal.why, refusal.hint)
    });
    let gap = view.facts.logins.gap().map(|gap| Problem::note("poolers", gap.why, gap.hint));
    Some(problems.chain(gap).collect())
}

#[cfg(test)]
mod tests {
    use pgleap_proto::fleet::finding::Severity::{Note, Warning};

    use crate::check::logins::tests::requiring;
    use crate::check::testing::movable;

    #[test]
    fn reports_a_failing_login_with_its_pooler() {
        let mut case = movable();
        case.facts.logins = requiring("md5");
        case.expect_none("pooler-logins");
        case.facts.logins = requiring("reject");
        case.expect("pooler-logins", Warning, "pooler p: user \"app\" would connect from 10.0.0.1");
    }

    #[test]
    fn reports_unchecked_logins() {
        let mut case = movable();
        case.facts.logins = requiring("md5");
        case.facts.logins.target.admissions.clear();
        case.expect("pooler-logins", Note, "pg_hba.conf of the target primary");
        case.facts.logins = requiring("md5");
        case.facts.logins.silent.push("q".into());
        case.expect("pooler-logins", Note, "pooler q");
    }
}
