-- Hides the CHECK constraints of domains, which every input of a value would run. The caller provides the table
-- `domain_checks` for their expressions, and the domain `unchecked`, whose constraint is always true.

CREATE FUNCTION {copy}.hide_domain_checks(domains oid[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  WITH saved AS (
    INSERT INTO {copy}.domain_checks
    SELECT oid, conbin FROM pg_constraint
    WHERE contypid = ANY (domains) AND contype = 'c' AND oid NOT IN (SELECT id FROM {copy}.domain_checks)
    RETURNING id
  )
  UPDATE pg_constraint SET conbin = (SELECT conbin FROM pg_constraint WHERE contypid = '{copy}.unchecked'::regtype)
  FROM saved WHERE oid = id;
END $$;

CREATE FUNCTION {copy}.restore_domain_checks() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  WITH saved AS (DELETE FROM {copy}.domain_checks RETURNING *)
  UPDATE pg_constraint SET conbin = expression FROM saved WHERE oid = id;
END $$;
