//! The new major version is not newer than every tested one. The old one is never newer than the new one.

use pgleap_common::pg_version::PgVersion;

use super::{Check, Method, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "untested-major",
    methods: Method::ALL,
    needs: &[],
    verifies: "This release of pgleap is tested with the new major version.",
    why: "pgleap writes to system catalogs, and can corrupt them if their layout or meaning has changed.",
    hint: HINT,
    run,
};

const HINT: &str = "Update pgleap.";

fn run(view: &View<'_>) -> Verdict {
    let (new, newest) = (view.cluster.new.version, PgVersion::NEWEST_TESTED.0);
    if new <= newest {
        return view.leader_server().map(|_| Vec::new());
    }
    let message = format!("this release of pgleap is tested only up to PostgreSQL {newest}");
    Some(vec![Problem::harm(format!("PostgreSQL {new}"), message, HINT)])
}

#[cfg(test)]
mod tests {
    use pgleap_proto::fleet::finding::Severity::{Error, Note};

    use super::*;
    use crate::check::testing::healthy;
    use crate::check::{ready, run_on_server};
    use crate::fleet::WaiverSpec;

    #[test]
    fn newer_major_prevents_the_start_until_it_is_waived() {
        let mut case = healthy();
        case.cluster.new.version = PgVersion::NEWEST_TESTED.0;
        case.expect_none(CHECK.name);
        case.cluster.new.version += 1;
        case.expect(CHECK.name, Error, "[[cluster.waiver]]");
        assert!(ready(&case.findings(CHECK.name), true).is_err());
        for (year, severity, text) in [(1969, Error, "expired"), (1970, Note, "accepted until")] {
            let until = jiff::civil::date(year, 1, 1);
            case.cluster.waivers =
                vec![WaiverSpec { check: CHECK.name.into(), until, ..WaiverSpec::default() }];
            case.expect(CHECK.name, severity, text);
        }
    }

    #[test]
    fn newer_major_is_an_error_with_only_a_login() {
        let server = healthy().server(0).clone();
        let findings = run_on_server("db1", server, false, PgVersion::NEWEST_TESTED.0 + 1);
        assert!(findings.iter().any(|found| found.check == CHECK.name && found.severity() == Error));
    }
}
