//! The function in which an agent runs statements as another role.
//!
//! `SET ROLE` is not enough, because the role's code can reset it. Within a SECURITY DEFINER function it cannot
//! (guc.c, `GUC_NOT_WHILE_SEC_REST`).

use crate::sql::ident;

/// The owner may alter a committed function from another session at any time. So it runs only in a superuser's session,
/// and only as its owner, which together prove that it still is SECURITY DEFINER. The owner may also have set
/// `search_path`.
const TEMPLATE: &str = "CREATE FUNCTION {signature} LANGUAGE plpgsql SECURITY DEFINER AS $definer$ BEGIN \
    IF (pg_catalog.current_setting('is_superuser') OPERATOR(pg_catalog.=) 'on' \
      AND pg_catalog.pg_get_userbyid({owner}) OPERATOR(pg_catalog.=) CURRENT_USER) IS NOT TRUE \
    THEN RAISE insufficient_privilege USING MESSAGE = 'this function was altered, or called by another role'; END IF; \
    {body}; END $definer$";

/// PL/pgSQL that revokes what roles have been granted on the function in the variable `name`, also by default
/// privileges. That removes their dependencies too.
pub(super) const REVOKE_GRANTS: &str = "DECLARE holder regrole; BEGIN \
    FOR holder IN SELECT DISTINCT grantee FROM pg_proc, aclexplode(nullif(proacl, '{}')) \
      WHERE oid = to_regproc(name) AND grantee NOT IN (0, 10) \
    LOOP EXECUTE format('REVOKE ALL ON FUNCTION %s FROM %s CASCADE', name, holder); END LOOP; END";

/// `owner` is an expression for the OID of the role to which the caller gives the function. No argument may contain a
/// user's text.
pub(super) fn create(signature: &str, owner: &str, body: &str) -> String {
    TEMPLATE.replace("{signature}", signature).replace("{owner}", owner).replace("{body}", body)
}

/// Creates a temporary function, whose owner may change.
pub(super) fn temporary(name: &str, body: &str) -> String {
    let owner = format!(
        "(SELECT proowner FROM pg_catalog.pg_proc WHERE proname OPERATOR(pg_catalog.=) '{name}' \
           AND pronamespace OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema())"
    );
    create(&format!("pg_temp.{name}(query text, given text[]) RETURNS SETOF record"), &owner, body)
}

/// Creates a temporary function of this role. The transaction has to drop it or roll back, so that no other session
/// sees it.
pub(super) fn uncommitted(name: &str, role: &str, body: &str) -> String {
    format!("{}; ALTER FUNCTION pg_temp.{name} OWNER TO {}", temporary(name, body), ident(role))
}
