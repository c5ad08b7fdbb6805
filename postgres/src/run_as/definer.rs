//! The function in which an agent runs statements as another role.
//!
//! `SET ROLE` is not enough, because the role's code can reset it. Within a SECURITY DEFINER function it cannot
//! (guc.c, `GUC_NOT_WHILE_SEC_REST`).

use crate::sql::{ident, literal};

/// The owner may alter a committed function from another session at any time. So it runs only in an agent's session,
/// and only as its owner, which together prove that it still is SECURITY DEFINER. The owner may also have set
/// `search_path`.
const TEMPLATE: &str = "CREATE FUNCTION {signature} LANGUAGE plpgsql SECURITY DEFINER AS $definer$ BEGIN \
    IF ({caller} AND pg_catalog.pg_get_userbyid({owner}) OPERATOR(pg_catalog.=) CURRENT_USER) IS NOT TRUE \
    THEN RAISE insufficient_privilege USING MESSAGE = 'this function was altered, or called by another role'; END IF; \
    {body}; END $definer$";

/// An expression for the condition by which a function recognizes sessions like this one. `SET role` on the function
/// makes it false, and so does `SET session_authorization`, which works only in a superuser's session.
const CALLER: &str = "CASE WHEN current_setting('is_superuser')::boolean \
    THEN $c$pg_catalog.current_setting('is_superuser') OPERATOR(pg_catalog.=) 'on'$c$ \
    ELSE format($c$pg_catalog.current_setting('role') OPERATOR(pg_catalog.=) 'none' \
      AND pg_catalog.pg_get_userbyid(%L) OPERATOR(pg_catalog.=) SESSION_USER$c$, \
      quote_ident(SESSION_USER)::regrole::oid) END";

pub(super) const GIVE_TEMPORARY: &str = include_str!("give_temporary.sql");

/// PL/pgSQL that revokes what roles have been granted on the function in the variable `name`, also by default
/// privileges. That removes their dependencies too.
pub(super) const REVOKE_GRANTS: &str = "DECLARE holder regrole; BEGIN \
    FOR holder IN SELECT DISTINCT grantee FROM pg_proc, aclexplode(nullif(proacl, '{}')) \
      WHERE oid = to_regproc(name) AND grantee NOT IN (0, 10) \
    LOOP EXECUTE format('REVOKE ALL ON FUNCTION %s FROM %s CASCADE', to_regproc(name)::regprocedure, holder); \
    END LOOP; END";

/// An expression for the `CREATE FUNCTION` statement. `owner` is an expression for the OID of the role to which the
/// caller gives the function. No argument may contain a user's text.
pub(super) fn create(signature: &str, owner: &str, body: &str) -> String {
    let create = TEMPLATE.replace("{signature}", signature).replace("{owner}", owner).replace("{body}", body);
    format!("replace({}, '{{caller}}', {CALLER})", literal(&create))
}

/// An expression for the role that runs the code of the role with this OID. A remote node's login cannot act as the
/// provider's superusers, and need not be protected from them.
pub(super) fn acting_for(role: &str) -> String {
    format!(
        "(SELECT CASE WHEN rolsuper AND NOT pg_has_role(r.oid, 'USAGE') THEN quote_ident(SESSION_USER)::regrole::oid \
           ELSE r.oid END FROM pg_roles r WHERE r.oid = {role})"
    )
}

/// PL/pgSQL that creates a temporary function, whose owner may change.
pub(super) fn temporary(name: &str, body: &str) -> String {
    let owner = format!(
        "(SELECT proowner FROM pg_catalog.pg_proc WHERE proname OPERATOR(pg_catalog.=) '{name}' \
           AND pronamespace OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema())"
    );
    let signature = format!("pg_temp.{name}(query text, given text[]) RETURNS SETOF record");
    format!("EXECUTE {}", create(&signature, &owner, body))
}

/// Creates a temporary function of this role. The transaction has to drop it or roll back, so that no other session
/// sees it.
pub(super) fn uncommitted(name: &str, role: &str, body: &str) -> String {
    let owner = acting_for(&format!("{}::regrole", literal(&ident(role))));
    let create = temporary(name, body);
    let block = format!(
        "DECLARE name text := 'pg_temp.{name}'; owner oid := {owner}; BEGIN {create}; {GIVE_TEMPORARY}; END"
    );
    format!("DO {}", literal(&block))
}
