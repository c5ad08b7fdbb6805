-- Refuses the few statements after which the subscriber would stop, or give a role's code other roles' privileges.

CREATE FUNCTION {schema}.is_of_this_transaction(writer xid, span bigint[]) RETURNS boolean LANGUAGE sql AS $$
  SELECT {schema}.is_written(writer, '0', span[1:3] || 0::bigint)
$$;

-- Before version 16, an apply worker has the privileges of all owners of the database's tables (workers.sql). The
-- operator has accepted that for the code that existed when this cluster began to publish the database. A superuser's
-- session accepts it for another role. Later code proves nothing, because a failed concurrent build leaves its index.
CREATE FUNCTION {schema}.refuse_reaching_code(tag text, span bigint[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  began xid := coalesce(
    (SELECT xmin FROM pg_subscription WHERE oid = {schema}.subscription()),
    (SELECT xmin FROM pg_namespace WHERE oid = '{schema}'::regnamespace));
  code record;
  owners record;
  harm text;
BEGIN
  SELECT min(name) AS name, min(name) FILTER (WHERE is_new) AS new_name, array_agg(author) FILTER (WHERE is_new) AS new
  INTO code
  FROM (
    SELECT name, author,
      CASE WHEN {schema}.is_of_this_transaction(writer, span)
        THEN NOT bool_or(age(writer) > age(began)) OVER (PARTITION BY author)
          AND NOT EXISTS (SELECT FROM {schema}.state WHERE pid = 0 AND key = 'accepted code of ' || author)
      END AS is_new
    FROM ({applied_code}) AS applied, unnest(writers) AS writer
  ) AS uses;
  IF code.name IS NULL THEN RETURN; END IF;
  -- A table's row type changes with its owner, but not with its columns or privileges.
  SELECT string_agg(quote_ident(rolname), ', ' ORDER BY rolname) AS names,
    count(*) > 1 OR bool_or(rolsuper) AS are_mixed,
    count(*) FILTER (WHERE NOT is_new) > 1 OR bool_or(rolsuper AND NOT is_new) AS were_mixed
  INTO owners
  FROM (
      SELECT relowner, bool_and({schema}.is_of_this_transaction(t.xmin, span)) AS is_new
      FROM pg_class c JOIN pg_type t ON t.oid = reltype
      WHERE relkind = 'r' AND relpersistence = 'p' AND c.oid >= 16384 AND relnamespace <> '{schema}'::regnamespace
      GROUP BY relowner
    ) AS owner
    JOIN pg_authid r ON r.oid = relowner;
  IF owners.are_mixed IS NOT TRUE OR owners.were_mixed AND code.new_name IS NULL THEN RETURN; END IF;
  harm := format('PostgreSQL %s, which is kept for a rollback, runs %s with the privileges of %s',
    {old_major}, coalesce(code.new_name, code.name), owners.names);
  IF {schema}.is_superuser(session_user) THEN
    INSERT INTO {schema}.state (pid, key) SELECT DISTINCT 0, 'accepted code of ' || unnest(code.new);
    RAISE WARNING 'pgleap: from now on, %', harm;
    RETURN;
  END IF;
  RAISE SQLSTATE 'PGLEA' USING
    MESSAGE = format('pgleap: this %s needs a superuser''s consent until the upgrade is finished', tag),
    DETAIL = format('Afterwards %s.', harm),
    HINT = 'If you trust the owner of that code, run the statement in a superuser''s session, after SET ROLE.'
      || CASE tag WHEN 'CREATE INDEX' THEN ' After CONCURRENTLY, drop the invalid index first.' ELSE '' END;
EXCEPTION WHEN SQLSTATE 'PGLEA' OR transaction_rollback THEN
  RAISE;
-- Otherwise the statement would succeed, and its table would be resynchronized.
WHEN OTHERS THEN
  RAISE SQLSTATE 'PGLEA' USING MESSAGE = format('pgleap: could not check this %s: %s', tag, SQLERRM);
END $$;

-- From version 16 on, an apply worker refuses such a table (row_security.sql). An old cluster assumes that version.
CREATE FUNCTION {schema}.refuse_exposed_rows(tag text, statement text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE forced record;
BEGIN
  IF {schema}.major() < 16 AND {schema}.major() <> {old_major}
    OR tag !~ '^(CREATE|ALTER) (TABLE|VIEW|RULE|FUNCTION|PROCEDURE|ROUTINE|SCHEMA|EXTENSION)|INTO'
    OR tag = 'ALTER TABLE' AND statement ~* '\m(NO\s+FORCE|DISABLE)\s+ROW\M' AND statement !~* '\mENABLE\s+ROW\M'
  THEN
    RETURN;
  END IF;
  FOR forced IN
    SELECT relowner, string_agg(c.oid::regclass::text, ', ') AS tables
    FROM pg_depend JOIN pg_trigger t ON (t.tableoid, t.oid) = (classid, objid)
      JOIN pg_class c ON c.oid = tgrelid JOIN pg_authid r ON r.oid = relowner
    WHERE refclassid = 'pg_proc'::regclass AND refobjid = '{schema}.announce_truncate'::regproc AND tgtype = 31
      AND relrowsecurity AND relforcerowsecurity AND NOT (rolsuper OR rolbypassrls)
    GROUP BY relowner
  LOOP
    CONTINUE WHEN NOT {schema}.could_expose_rows(forced.relowner);
    RAISE SQLSTATE 'PGLEA' USING
      MESSAGE = format('pgleap: this %s would stop the replication of the upgrade', tag),
      DETAIL = format('Role %s would have forced row-level security and a view, rule or SECURITY DEFINER function, '
        'beside tables of other roles.', forced.relowner::regrole),
      HINT = format('Run it after the upgrade has finished. If that role may see all rows, give it BYPASSRLS '
        'and wait a few seconds, or do without FORCE ROW LEVEL SECURITY on %s.', forced.tables);
  END LOOP;
END $$;
