-- What differs between major versions. These functions are installed once, and run on both clusters.

CREATE FUNCTION {schema}.major() RETURNS int LANGUAGE sql STABLE AS $$ SELECT current_setting('server_version_num')::int / 10000 $$;

-- The columns whose NOT NULL constraint is NOT VALID, which version 18 allows. They may contain nulls.
CREATE FUNCTION {schema}.unvalidated_not_null(relation oid) RETURNS int2[] LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN ARRAY(SELECT conkey[1] FROM pg_constraint WHERE conrelid = relation AND contype = 'n' AND NOT convalidated);
END $$;

-- Adds a trigger that dumps omit, without the lock of CREATE TRIGGER. `dependency` is the type of that on its function.
CREATE FUNCTION {schema}.add_internal_trigger(relation oid, name text, function regproc, type int, mode "char", dependency "char") RETURNS void LANGUAGE plpgsql AS $$
DECLARE id oid;
BEGIN
  -- Version 11 assigns the OID itself.
  IF {schema}.major() > 11 THEN id := pg_nextoid('pg_trigger', 'oid', 'pg_trigger_oid_index'); END IF;
  INSERT INTO pg_trigger SELECT * FROM jsonb_populate_record(NULL::pg_trigger,
    jsonb_build_object('oid', id, 'tgrelid', relation, 'tgname', name, 'tgfoid', function::oid, 'tgtype', type, 'tgenabled', mode)
    || '{"tgparentid": 0, "tgisinternal": true, "tgconstrrelid": 0, "tgconstrindid": 0, "tgconstraint": 0, "tgdeferrable": false,
      "tginitdeferred": false, "tgnargs": 0, "tgattr": "", "tgargs": ""}') RETURNING oid INTO id;
  INSERT INTO pg_depend VALUES ('pg_trigger'::regclass, id, 0, 'pg_class'::regclass, relation, 0, 'a'),
    ('pg_trigger'::regclass, id, 0, 'pg_proc'::regclass, function, 0, dependency);
END $$;

-- Version 11 refuses ALTER TYPE ... ADD VALUE in a transaction, because an index could keep a value that is rolled back.
-- The publisher has already made sure that the transaction does not use it that way. Returns the type.
CREATE FUNCTION {schema}.add_labels(type regtype, labels name[]) RETURNS oid LANGUAGE plpgsql AS $$
DECLARE
  label name;
  id oid;
BEGIN
  IF ARRAY(SELECT enumlabel FROM pg_enum WHERE enumtypid = type ORDER BY enumsortorder) <> ARRAY(
      SELECT l FROM unnest(labels) WITH ORDINALITY AS u(l, at) JOIN pg_enum ON enumtypid = type AND enumlabel = l ORDER BY at)
      OR (SELECT typtype <> 'e' FROM pg_type WHERE oid = type) THEN
    RAISE 'type % has other labels than on the publisher', type;
  END IF;
  -- Positions are unique at every moment.
  UPDATE pg_enum SET enumsortorder = -1000000 - array_position(labels, enumlabel) WHERE enumtypid = type;
  UPDATE pg_enum SET enumsortorder = array_position(labels, enumlabel) WHERE enumtypid = type;
  FOR label IN SELECT unnest(labels) EXCEPT SELECT enumlabel FROM pg_enum WHERE enumtypid = type LOOP
    LOOP
      INSERT INTO pg_enum (enumtypid, enumsortorder, enumlabel) VALUES (type, array_position(labels, label), label) RETURNING oid INTO id;
      -- Values with even OIDs are compared by OID.
      EXIT WHEN id::bigint % 2 = 1;
      DELETE FROM pg_enum WHERE oid = id;
    END LOOP;
  END LOOP;
  RETURN type;
END $$;

-- Whether two texts differ only in how they print floating-point numbers: 0.1 is 0.100000001 or 0.100000000000000006 in version 11.
CREATE FUNCTION {schema}.has_equal_floats(one text, other text) RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE number constant text := '\d+(?:\.\d+)?(?:e[-+]\d+)?';
BEGIN
  RETURN regexp_replace(one, number, '0', 'g') = regexp_replace(other, number, '0', 'g') AND NOT EXISTS (
    SELECT FROM ROWS FROM (regexp_matches(one, number, 'g'), regexp_matches(other, number, 'g')) AS m(long, short)
    WHERE CASE WHEN long = short THEN false WHEN long[1] || short[1] !~ '[.e]' THEN true
      WHEN long[1]::float8 = short[1]::float8 THEN false ELSE long[1]::float4 <> short[1]::float4 END);
EXCEPTION WHEN numeric_value_out_of_range THEN
  RETURN false;
END $$;
