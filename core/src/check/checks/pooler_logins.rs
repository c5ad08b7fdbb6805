//! The new leader will let in whom the poolers log in today.

use super::{Check, Problem, Verdict, View, few};

pub(super) const CHECK: Check = Check {
    name: "pooler-logins",
    why: "After a switchover, poolers log in to another server, perhaps from another address. If that fails, their clients get errors when \
          the writes have moved already.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    view.leader()?;
    let problems = view.facts.logins.refusals().into_iter().map(|(refusal, poolers)| {
        let poolers: Vec<String> = poolers.into_iter().map(str::to_owned).collect();
        Problem::warning(format!("pooler {}", few(&poolers)), refusal.why, refusal.cure)
    });
    let gap = view.facts.logins.gap().map(|gap| Problem::note("poolers", gap.why, gap.cure));
    Some(problems.chain(gap).collect())
}

#[cfg(test)]
mod tests {
    use pgleap_proto::fleet::finding::Severity::{Note, Warning};

    use crate::check::logins::tests::asked_for;
    use crate::check::testing::movable;

    #[test]
    fn a_login_that_would_fail_is_told_with_its_pooler() {
        let mut case = movable();
        case.facts.logins = asked_for("md5");
        case.expect_none("pooler-logins");
        case.facts.logins = asked_for("reject");
        case.expect("pooler-logins", Warning, "pooler p: user \"app\" would come from 10.0.0.1");
    }

    #[test]
    fn what_was_not_compared_is_told() {
        let mut case = movable();
        case.facts.logins = asked_for("md5");
        case.facts.logins.target.admissions.clear();
        case.expect("pooler-logins", Note, "nothing is known of the rules of the other leader");
        case.facts.logins = asked_for("md5");
        case.facts.logins.silent.push("q".into());
        case.expect("pooler-logins", Note, "nothing is known of pooler q");
    }
}
