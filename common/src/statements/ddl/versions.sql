-- What differs between major versions. These functions are installed once, and run on both clusters.

CREATE FUNCTION {schema}.major() RETURNS int LANGUAGE sql STABLE AS $$
  SELECT current_setting('server_version_num')::int / 10000
$$;

-- Version 10 knows only EXECUTE PROCEDURE.
CREATE FUNCTION {schema}.in_own_syntax(statement text) RETURNS text LANGUAGE plpgsql STABLE AS $$
BEGIN
  IF {schema}.major() > 10 OR statement !~* '^CREATE\s+(CONSTRAINT\s+)?TRIGGER\M' THEN RETURN statement; END IF;
  RETURN regexp_replace(statement,
    '^((?:[^''"]|''[^'']*''|"[^"]*")*?\mEXECUTE\s+)FUNCTION\M', '\1PROCEDURE', 'i');
END $$;

-- A statement about a function, without its clauses for parameters that this version lacks, or NULL if it has none.
-- It is empty if nothing else was to be altered.
CREATE FUNCTION {schema}.without_unknown_settings(statement text, standard_strings boolean) RETURNS text
LANGUAGE plpgsql STABLE AS $$
DECLARE
  value constant text := '(?:''_*''|"_*"|[-+]?[\w.]+)';
  assignment constant text := format('(?:\s+TO\M|\s*=)\s*%1$s(?:\s*,\s*%1$s)*', value);
  source record;
  name text;
  clause text[];
  shorter text;
BEGIN
  SELECT * INTO source FROM {schema}.split(statement, standard_strings);
  -- An UPDATE in the body has a SET too.
  source.outline := regexp_replace(source.outline, '\mBEGIN\s+ATOMIC\M.*', '', 'i');
  FOR name IN
    SELECT m[1] FROM regexp_matches(source.outline, '\m(?:RE)?SET\s+(\w+_\w+|jit)\M(?!\.)', 'gi') AS m
    WHERE current_setting(m[1], true) IS NULL
  LOOP
    clause := regexp_match(source.outline,
      format('^(.*)(\mRESET\s+%1$s\M|\mSET\s+%1$s(?:%2$s|\s+FROM\s+CURRENT\M))', name, assignment), 'i');
    CONTINUE WHEN clause IS NULL;
    source.statement := overlay(source.statement PLACING '' FROM length(clause[1]) + 1 FOR length(clause[2]));
    source.outline := overlay(source.outline PLACING '' FROM length(clause[1]) + 1 FOR length(clause[2]));
    shorter := CASE WHEN source.outline ~* '^ALTER\s+\w+\s+[\w."$]+\s*(\(_*\))?\s*(RESTRICT)?\s*$' THEN ''
      ELSE source.statement END;
  END LOOP;
  RETURN shorter;
END $$;

-- The columns whose NOT NULL constraint is NOT VALID, which version 18 allows. They may contain nulls.
CREATE FUNCTION {schema}.unvalidated_not_null(relation oid) RETURNS int2[] LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN ARRAY(SELECT conkey[1] FROM pg_constraint WHERE conrelid = relation AND contype = 'n' AND NOT convalidated);
END $$;

-- Whether two texts differ only in how they print floating-point numbers: 0.1 is 0.100000001 or 0.100000000000000006 in
-- version 11.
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
