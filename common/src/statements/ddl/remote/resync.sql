-- Resynchronization in an operation with a remote node.

-- A local subscriber does not trust a remote publisher with its superuser, so every statement gets a role. Returns the
-- definitions that way, and without the parts that only write catalogs.
CREATE FUNCTION {schema}.screen_definitions(definitions jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
  is_trusted boolean := {schema}.is_restricted();
  definition jsonb;
  screened jsonb[] := '{}';
BEGIN
  FOR definition IN SELECT * FROM jsonb_array_elements(definitions) LOOP
    CONTINUE WHEN NOT is_trusted AND definition ->> 'kind' IN ('v', 'm')
      AND {schema}.is_powerful({schema}.owner('pg_class'::regclass, {schema}.relation(definition -> 'name')));
    -- `resync` creates an empty table in the place of a missing one.
    IF NOT is_trusted AND EXISTS (
      SELECT FROM pg_class
      WHERE oid = {schema}.relation(definition -> 'name') AND {schema}.is_powerful(pg_get_userbyid(relowner))
        AND (relkind <> 'r' OR relhasindex OR pg_relation_size(oid) > 0)
    ) THEN
      RAISE 'a managed server cannot replace a relation of a superuser';
    END IF;
    definition := definition || jsonb_build_object('parts', ARRAY(
      SELECT CASE WHEN is_trusted THEN p ELSE {schema}.screen_part(p, definition ->> 'owner') END
      FROM jsonb_array_elements(nullif(definition -> 'parts', 'null')) AS p
      WHERE p ->> 'key' !~ '^inherited (column|constraint) '
    ));
    IF NOT is_trusted THEN definition := {schema}.screen_part(definition, definition ->> 'owner'); END IF;
    screened := array_append(screened, definition);
  END LOOP;
  RETURN to_jsonb(screened);
END $$;

-- A foreign key is added by the owner of its table, who cannot call `declare_valid`.
CREATE FUNCTION {schema}.screen_part(part jsonb, owner name) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
  key text[] := regexp_match(part ->> 'statement',
    '^ALTER TABLE ((?:"[^"]*"|\.)+) ADD CONSTRAINT ((?:"[^"]*")+) FOREIGN KEY ');
  statement text := split_part(part ->> 'statement', '; SELECT {schema}.declare_valid(', 1);
  of_table name := {schema}.owner('pg_class'::regclass, to_regclass(key[1]));
  role name := coalesce(part ->> 'role', CASE WHEN NOT {schema}.is_powerful(of_table) THEN of_table END, owner);
BEGIN
  IF owner IS NULL OR {schema}.is_powerful(owner) OR {schema}.is_powerful(role) THEN
    RAISE 'a managed server cannot act as role "%"', CASE WHEN {schema}.is_powerful(role) THEN role ELSE owner END;
  END IF;
  RETURN part || jsonb_build_object('role', role)
    || CASE WHEN key IS NOT NULL AND statement <> part ->> 'statement'
      THEN jsonb_build_object('statement', statement, 'validated', key) ELSE '{}' END;
END $$;

-- The error with which a table refuses these rows of its publisher, or NULL. It keeps none of them.
CREATE FUNCTION {schema}.try_rows(of_table oid, rows text) RETURNS text LANGUAGE plpgsql {settings}
SET session_replication_role = replica SET pgleap.local = 'internal' SET lock_timeout = '1s' AS $$
BEGIN
  PERFORM {schema}.run_as({schema}.owner('pg_class'::regclass, of_table),
    format('INSERT INTO %s (%s) OVERRIDING SYSTEM VALUE SELECT %s FROM json_array_elements($1::json) AS r',
      of_table::regclass, string_agg(quote_ident(name), ', '),
      string_agg(format('(r ->> %s)::%s', at - 1, format_type(atttypid, -1)), ', ')),
    '{"search_path": "", "row_security": "off"}', rows)
  FROM jsonb_array_elements_text({schema}.outlines(ARRAY[of_table]) #> '{0,columns}') WITH ORDINALITY AS c(name, at)
    JOIN pg_attribute ON attrelid = of_table AND attname = name::name;
  RAISE SQLSTATE 'PGLEB';
EXCEPTION
  WHEN SQLSTATE 'PGLEB' OR lock_not_available THEN RETURN NULL;
  WHEN OTHERS THEN RETURN SQLERRM;
END $$;
