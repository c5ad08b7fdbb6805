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
