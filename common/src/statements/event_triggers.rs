//! Keeps users' event triggers from firing for pgleap's statements and for replayed ones.
//!
//! These run in replica mode, which silences ordinary triggers. No setting silences the others without silencing
//! pgleap's own too. During an operation, `ENABLE ALWAYS` therefore becomes `ENABLE`, and `ENABLE REPLICA` becomes
//! `DISABLE`, which is the same outside replica mode. The first line of the trigger's comment has its real mode, so
//! that it survives `pg_upgrade` and a dump. Statements about event triggers fire none.

use crate::pg_version::{Feature, PgVersion};
use crate::quote::literal;

/// The `PGOPTIONS` with which a superuser fires no login trigger. In replica mode, a standby could refuse the login:
/// the server finds no trigger to fire, and tries to clear `pg_database.dathasloginevt`.
///
/// They also keep pgleap's statements out of `pg_stat_statements`, where they would pass for an application's.
pub fn quiet_login(major: u32) -> &'static str {
    if PgVersion(major).has(Feature::LoginTriggers) {
        "-c pg_stat_statements.track=none -c event_triggers=off"
    } else {
        "-c pg_stat_statements.track=none"
    }
}

/// The users' event triggers with their real `mode` and `comment`. A mode that a user has set since counts as real.
/// A remote node's provider keeps its own.
const TRIGGERS: &str = "\
SELECT evtname, nullif(coalesce(noted[2], whole), '') AS comment,
      CASE WHEN evtenabled = 'A' OR evtenabled = 'O' AND noted[1] = 'ALWAYS' THEN 'ALWAYS'
        WHEN evtenabled = 'R' OR evtenabled = 'D' AND noted[1] = 'REPLICA' THEN 'REPLICA' END AS mode
    FROM pg_event_trigger e, obj_description(e.oid, 'pg_event_trigger') AS whole,
      LATERAL (SELECT (SELECT regexp_matches(whole, '^pgleap: was ENABLE (ALWAYS|REPLICA).?(.*)'))) AS m(noted)
    WHERE evtname !~ '^!?pgleap_' AND evtevent <> 'login'
      AND (pg_has_role(evtowner, 'USAGE') OR evtowner NOT IN (SELECT oid FROM pg_roles WHERE rolsuper))";

/// A PL/pgSQL block that mutes the triggers if the condition holds.
pub(super) fn mute_if(condition: &str) -> String {
    format!(
        "DECLARE t record;
BEGIN
  FOR t IN {TRIGGERS} AND evtenabled IN ('A', 'R') AND {condition}
  LOOP
    EXECUTE format('ALTER EVENT TRIGGER %1$I %2$s; COMMENT ON EVENT TRIGGER %1$I IS %3$L', t.evtname,
      CASE t.mode WHEN 'ALWAYS' THEN 'ENABLE' ELSE 'DISABLE' END,
      concat_ws(chr(10), 'pgleap: was ENABLE ' || t.mode, t.comment));
  END LOOP;
END"
    )
}

/// Precedes the creation of one of the operation's schemas, in the same transaction.
pub fn mute() -> String {
    format!("DO $$ {} $$", mute_if("true"))
}

/// Follows the removal of one of the operation's schemas, in the same transaction. It acts after the last one.
pub fn restore(schema: &str) -> String {
    format!(
        "DO $$ DECLARE t record;
BEGIN
  IF EXISTS (SELECT FROM pg_namespace WHERE regexp_replace(nspname, '(_r)?_(identity|pglogical)$', '') = {}) THEN
    RETURN;
  END IF;
  FOR t IN {TRIGGERS} AND noted IS NOT NULL
  LOOP
    IF t.mode IS NOT NULL THEN EXECUTE format('ALTER EVENT TRIGGER %I ENABLE %s', t.evtname, t.mode); END IF;
    EXECUTE format('COMMENT ON EVENT TRIGGER %I IS %L', t.evtname, t.comment);
  END LOOP;
END $$",
        literal(schema)
    )
}
