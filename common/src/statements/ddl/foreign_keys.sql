-- Replays a statement on tables that were emptied because their rows follow it. Changing a column's type recreates the
-- foreign keys that reference it, and their validation would fail. The publisher has validated them.

-- Drops a foreign key of a partitioned table, and returns the parts that add it again without a scan: each partition
-- gets a key of its own, which its parent then adopts.
CREATE FUNCTION {schema}.drop_partitioned_key(key oid) RETURNS jsonb[] LANGUAGE plpgsql AS $$
DECLARE
  root pg_constraint;
  parts jsonb[];
BEGIN
  SELECT * INTO root FROM pg_constraint WHERE oid = key;
  WITH RECURSIVE family(id, relation, name, depth) AS (
    SELECT key, root.conrelid::regclass, root.conname, 0
    -- As on the publisher, a partition's key gets its parent's name unless that is taken.
    UNION ALL SELECT k.oid, k.conrelid::regclass,
      CASE WHEN name IN (SELECT conname FROM pg_constraint WHERE conrelid = k.conrelid) THEN k.conname ELSE name END,
      depth + 1
    FROM family JOIN pg_constraint k ON @conparentid(k) = id AND k.conrelid <> relation)
  SELECT array_agg(jsonb_build_object('role', role, 'statement', statement) ORDER BY depth DESC, id, step) INTO parts
  FROM family JOIN pg_class c ON c.oid = relation, LATERAL (VALUES
    (1, pg_get_userbyid(relowner), format('ALTER TABLE %s ADD CONSTRAINT %I %s %s',
      relation, name, pg_get_constraintdef(key), CASE relkind WHEN 'r' THEN 'NOT VALID' END)),
    (2, NULL, format('SELECT {schema}.declare_valid(%L, %L)', c.oid, name)),
    (3, NULL, format('COMMENT ON CONSTRAINT %I ON %s IS ', name, relation)
      || CASE depth WHEN 0 THEN quote_literal(obj_description(key, 'pg_constraint')) END)) AS p(step, role, statement)
  WHERE statement IS NOT NULL;
  PERFORM {schema}.run_parts(ARRAY[jsonb_build_object('role', {schema}.owner('pg_class'::regclass, root.conrelid),
    'statement', format('ALTER TABLE %s DROP CONSTRAINT %I', root.conrelid::regclass, root.conname))]);
  RETURN parts;
END $$;

-- Runs them without recording their effects as those of the replay.
CREATE FUNCTION {schema}.run_parts(parts jsonb[]) RETURNS void LANGUAGE plpgsql SET pgleap.local = 'internal' AS $$
DECLARE part jsonb;
BEGIN
  FOREACH part IN ARRAY parts LOOP PERFORM {schema}.run_part(part); END LOOP;
END $$;

CREATE FUNCTION {schema}.run_without_validation(entry {schema}.ddl, statement text, drops_keys boolean) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
  referenced oid[] := ARRAY(SELECT {schema}.relation(t) FROM jsonb_array_elements(entry.facts -> 'referenced') AS t);
  keys bigint := (SELECT count(*) FROM pg_constraint WHERE drops_keys AND confrelid = ANY (referenced));
  key record;
  restore jsonb[] := '{}';
BEGIN
  -- A partitioned table that references itself is empty, so its validation succeeds.
  FOR key IN SELECT k.oid, conrelid, conname, relkind FROM pg_constraint k JOIN pg_class c ON c.oid = conrelid
    WHERE contype = 'f' AND convalidated AND @conparentid(k) = 0 AND confrelid = ANY (referenced)
      AND NOT (relkind = 'p' AND conrelid = confrelid)
  LOOP
    IF drops_keys AND key.relkind = 'p' THEN
      restore := restore || {schema}.drop_partitioned_key(key.oid);
    ELSE
      PERFORM {schema}.set_validated(key.conrelid, key.conname, false);
      restore := array_append(restore,
        jsonb_build_object('statement', format('SELECT {schema}.declare_valid(%L, %L)', key.conrelid, key.conname)));
    END IF;
  END LOOP;
  PERFORM {schema}.run_as(entry.role, statement, entry.settings);
  PERFORM {schema}.run_parts(restore);
  -- Old minor releases adopt a key incompletely if the referenced table is partitioned too.
  IF keys < (SELECT count(*) FROM pg_constraint WHERE drops_keys AND confrelid = ANY (referenced)) THEN
    RAISE 'could not recreate a foreign key between two partitioned tables';
  END IF;
EXCEPTION WHEN wrong_object_type THEN
  -- Before version 18, the key of a partitioned table cannot be recreated as NOT VALID.
  IF drops_keys OR {schema}.major() >= 18 THEN RAISE; END IF;
  PERFORM {schema}.run_without_validation(entry, statement, true);
END $$;
