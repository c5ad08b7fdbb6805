//! No switchover locks out a role, and the master user administers all roles after the login has been dropped.

use anyhow::{Result, ensure};
use pgleap_proto::fleet::OperationStatus;
use pgleap_tests::harness::connect;
use pgleap_tests::harness::managed::LOGIN;
use pgleap_tests::managed;
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::switching::Side;

use super::schema::supply;

const BEFORE: &str = "SET ROLE postgres; CREATE ROLE team ADMIN postgres; GRANT team TO app";
/// The replay needs the role before the agent has created it.
const DURING: &str = "SET ROLE postgres; CREATE ROLE clerk LOGIN PASSWORD 'first' IN ROLE team ROLE postgres; \
    CREATE SCHEMA desk; GRANT USAGE ON SCHEMA desk TO clerk";
const AFTERWARDS: &str = "SET ROLE postgres; ALTER ROLE app PASSWORD 'x'; ALTER ROLE clerk PASSWORD 'x'; \
    REVOKE team FROM app; REVOKE team FROM clerk; DROP ROLE team";

async fn require_refusal(scenario: &Scenario, text: &str) -> Result<()> {
    let ran = scenario.dry_run(Side::Old).await?;
    ensure!(ran.code != 0 && ran.text().contains(text), "{}", ran.text());
    Ok(())
}

async fn create_rotate_and_finish(scenario: &Scenario) -> Result<()> {
    let (fleet, [old, new]) = (&scenario.fleet, [Side::Old, Side::New].map(|side| scenario.leader(side)));
    old.execute("postgres", BEFORE).await?;
    scenario.prepare_for_switchover().await?;

    old.execute("postgres", DURING).await?;
    let names_role =
        |status: &OperationStatus| status.problems.iter().any(|one| one.message.contains("clerk"));
    fleet.wait_for("the status to name the role", LIMIT, names_role).await?;
    require_refusal(scenario, "add the role to the role_passwords file").await?;
    supply(fleet, Some("typo"))?;
    scenario.until_repaired(Side::Old).await?;
    require_refusal(scenario, "does not confirm the passwords in role_passwords for: clerk").await?;
    supply(fleet, Some("first"))?;
    scenario.switch().await?;
    connect(new.direct("postgres").user("clerk").password("first")).await?;

    new.execute("postgres", "SET ROLE postgres; CREATE ROLE later; ALTER ROLE clerk PASSWORD 'second'")
        .await?;
    supply(fleet, Some("second"))?;
    scenario.switch().await?;
    connect(old.direct("postgres").user("clerk").password("second")).await?;

    supply(fleet, None)?;
    fleet.wait_for("the status to name the role again", LIMIT, names_role).await?;
    supply(fleet, Some("second"))?;
    scenario.until_repaired(Side::Old).await?;
    scenario.switch().await?;

    // The file is outdated at the rollback, so clients return to its password.
    new.execute("postgres", "ALTER ROLE clerk PASSWORD 'third'").await?;
    let ran = scenario.dry_run(Side::New).await?;
    ensure!(ran.code == 0 && ran.text().contains("will expect those in the file"), "{}", ran.text());
    for server in [old, new] {
        scenario.switch().await?;
        connect(server.direct("postgres").user("clerk").password("second")).await?;
    }
    scenario.finish().await?;
    new.execute("postgres", &format!("DROP ROLE {LOGIN}")).await?;
    let members =
        "SELECT 1 WHERE pg_has_role('app', 'team', 'USAGE') AND pg_has_role('clerk', 'team', 'USAGE')";
    ensure!(new.value("postgres", members).await?.is_some(), "a membership is lost");
    new.execute("postgres", AFTERWARDS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn roles_keep_their_passwords_and_their_administrator() -> Result<()> {
    let mut scenario =
        Scenario::begin(Options { rows: 10, ..managed::between_instances("15", "18") }).await?;
    let result = Box::pin(create_rotate_and_finish(&scenario)).await;
    scenario.explain(result).await?;
    scenario.fleet.passed();
    Ok(())
}
