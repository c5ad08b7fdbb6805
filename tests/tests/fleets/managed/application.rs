//! Without a superuser, pgleap cannot keep its statements out of `pg_stat_statements`. They neither count as the
//! application's nor evict them, also if that shares pgleap's login.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use pgleap_proto::fleet::CompareStatementsReply;
use pgleap_proto::fleet::finding::Severity;
use pgleap_tests::harness::managed::LOGIN;
use pgleap_tests::harness::postgres::APP;
use pgleap_tests::managed;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::Side;

const BREAKING: &str = "SELECT extract(epoch FROM at) FROM visit";
const ENTRIES: &str = "SELECT count(*) FROM public.pg_stat_statements WHERE query ~ 'pgleap_(probe|answers)'";

#[tokio::test(flavor = "multi_thread")]
async fn only_the_applications_statements_are_tried() -> Result<()> {
    let mut options = managed::between_instances("11", "18");
    options.fleet.old.settings.push(("shared_preload_libraries".into(), "pg_stat_statements".into()));
    let mut scenario = Scenario::begin(options).await?;
    let old = scenario.leader(Side::Old).clone();
    let schema = format!(
        "CREATE EXTENSION pg_stat_statements SCHEMA public; CREATE SCHEMA web AUTHORIZATION postgres; \
         CREATE TABLE web.visit (id int PRIMARY KEY, at timestamp); ALTER TABLE web.visit OWNER TO postgres; \
         GRANT USAGE ON SCHEMA web TO {APP}; GRANT SELECT ON web.visit TO {APP}; \
         ALTER DATABASE shop SET search_path = web, shop, public; SELECT public.pg_stat_statements_reset()"
    );
    old.execute("shop", &schema).await?;
    for role in [APP, LOGIN] {
        old.execute("shop", &format!("SET ROLE {role}; SELECT id FROM visit; {BREAKING}")).await?;
    }
    let (findings, _) = scenario.fleet.check(&[]).await?;
    let warnings =
        findings.iter().filter(|one| one.check == "statements" && one.severity() == Severity::Warning);
    let warnings = Vec::from_iter(warnings.map(|one| &one.message));
    ensure!(
        warnings.len() == 2 && warnings.iter().all(|one| one.contains("returns numeric")),
        "{warnings:#?}"
    );

    scenario.prepare_for_switchover().await?;
    let statements = async || {
        let ran =
            scenario.fleet.pgleap(&["statements", &scenario.fleet.name, "--json", "--top", "500"]).await?;
        serde_json::from_str::<CompareStatementsReply>(&ran.stdout).with_context(|| ran.text())
    };
    statements().await?;
    let entries = old.value("shop", ENTRIES).await?;
    let reply = statements().await?;
    ensure!(old.value("shop", ENTRIES).await? == entries, "each trial adds entries to {entries:?}");
    let of_login = reply.statements.iter().filter(|one| one.role == LOGIN).map(|one| one.text.as_str());
    let of_login = BTreeSet::from_iter(of_login);
    ensure!(
        of_login == ["SELECT extract($1 FROM at) FROM visit", "SELECT id FROM visit"].into(),
        "{of_login:#?}"
    );
    ensure!(reply.review.as_ref().is_some_and(|review| review.findings.len() == 2), "{:#?}", reply.review);
    scenario.fleet.passed();
    Ok(())
}
