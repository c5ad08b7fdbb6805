-- Existing rows may violate a domain's NOT VALID constraint, but an apply worker checks every value that it receives.
-- While a cluster subscribes, such a constraint is therefore relaxed: it accepts everything in replica mode, and still
-- applies to every other session. The original expression is part of the relaxed one, so nothing else has to be stored.

-- How a relaxed definition begins, exactly as PostgreSQL prints it.
-- agent/src/replication/definitions/queries.rs removes it too.
CREATE FUNCTION {schema}.relaxed_prefix() RETURNS text LANGUAGE sql IMMUTABLE AS $$
  SELECT 'CHECK (COALESCE(NULLIF(((''pgleap: ''::text || current_setting(''session_replication_role''::text))'
    ' = ''pgleap: replica''::text), false),'::text
$$;

CREATE FUNCTION {schema}.relax_domains(is_relaxed boolean) RETURNS void LANGUAGE plpgsql {settings}
SET pgleap.local = 'internal' SET session_replication_role = replica SET enable_seqscan = off AS $$
DECLARE
  prefix constant text := {schema}.relaxed_prefix();
  id oid;
  one record;
  definition text;
BEGIN
  FOREACH id IN ARRAY ARRAY(SELECT oid FROM pg_constraint k
    WHERE contypid >= 16384 AND contype = 'c' AND NOT convalidated
      AND (strpos(pg_get_constraintdef(oid), prefix) = 1) <> is_relaxed
      AND {schema}.is_replicated(connamespace::regnamespace::text)
      -- Adding the constraint evaluates nothing, except that a literal of a user's type could run that user's code.
      AND NOT EXISTS (SELECT FROM pg_depend
        WHERE classid = k.tableoid AND objid = k.oid AND refclassid = 'pg_type'::regclass AND deptype = 'n')
    ORDER BY oid)
  LOOP
    -- The initial copy replaces the expressions while it loads rows.
    IF {schema}.is_seeding() THEN
      LOCK TABLE {copy}.domain_checks IN SHARE MODE;
      IF EXISTS (SELECT FROM {copy}.domain_checks) THEN RETURN; END IF;
    END IF;
    -- ALTER DOMAIN does not lock the domain.
    SELECT contypid::regtype AS domain, conname INTO one FROM pg_constraint
    WHERE oid = id AND NOT convalidated FOR UPDATE OF pg_constraint;
    CONTINUE WHEN NOT FOUND;
    definition := left(pg_get_constraintdef(id), -length(' NOT VALID'));
    CONTINUE WHEN (strpos(definition, prefix) = 1) = is_relaxed;
    definition := CASE WHEN is_relaxed THEN prefix || substr(definition, length('CHECK (') + 1) || ')'
      ELSE 'CHECK (' || left(substr(definition, length(prefix) + 1), -1) END;
    BEGIN
      EXECUTE format('ALTER DOMAIN %1$s DROP CONSTRAINT %2$I; ALTER DOMAIN %1$s ADD CONSTRAINT %2$I %3$s NOT VALID; '
        'COMMENT ON CONSTRAINT %2$I ON DOMAIN %1$s IS %4$L',
        one.domain, one.conname, definition, obj_description(id, 'pg_constraint'));
    EXCEPTION WHEN OTHERS THEN
      IF {schema}.is_transient(SQLSTATE) THEN RAISE; END IF;
      -- Either form is right for clients, so this must not fail a switchover. `maintain` tries again.
      RAISE WARNING 'pgleap: could not replace constraint % of domain %: %', one.conname, one.domain, SQLERRM;
    END;
  END LOOP;
END $$;
