//! Keeps the roles manageable through an upgrade to PostgreSQL 16 or later. From then on, `CREATEROLE` needs `ADMIN OPTION`,
//! and only its grantor can revoke a membership. `pg_upgrade` adds no such option, and makes the superuser every grantor.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_postgres::sql::{Session, literal};
use pgleap_postgres::{is_pgleaps_role, is_providers_role};
use pgleap_proto::step::RestoredCopy;
use pgleap_system::error::{Code, Result, WithCode, WithContext};

/// The role through which the login administers the others.
fn administrator(params: &RestoredCopy) -> String {
    format!("{}_admin", params.tag)
}

fn is_needed(params: &RestoredCopy) -> bool {
    let has_options = |major| PgVersion(major).has(Feature::GrantOptions);
    !has_options(params.old_major) && params.node.as_ref().is_some_and(|new| has_options(new.major))
}

async fn run(session: &Session, params: &RestoredCopy, script: &str) -> Result<()> {
    if !is_needed(params) {
        return Ok(());
    }
    let script =
        script.replace("{is_pgleaps}", is_pgleaps_role!()).replace("{is_providers}", is_providers_role!());
    let script = format!("SET LOCAL pgleap.administrator = {}; {script}", literal(&administrator(params)));
    let ran = session.batch_execute(&script).await;
    ran.with_context(|| "could not keep the roles manageable").with_code(Code::InheritedObjectRemains)
}

/// The login may lack privileges from here until [`grant_again`].
pub async fn revoke(session: &Session, params: &RestoredCopy) -> Result<()> {
    run(session, params, include_str!("revoke_memberships.sql")).await
}

pub async fn are_revoked(session: &Session, params: &RestoredCopy) -> Result<bool> {
    let sql = "SELECT FROM pg_roles WHERE rolname::text = $1";
    let found = session.execute(sql, &[&administrator(params)]).await;
    Ok(found.with_context(|| "could not list the roles")? > 0)
}

pub async fn grant_again(session: &Session, params: &RestoredCopy) -> Result<()> {
    run(session, params, include_str!("grant_memberships.sql")).await
}
