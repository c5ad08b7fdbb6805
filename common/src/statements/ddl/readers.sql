-- A function in an index, a constraint or a generated column may read other tables, even if it is declared immutable.
-- This finds those tables, so that they get their rows first.

-- The objects that this one may use when it is evaluated. PostgreSQL records no dependencies for a function's text, so
-- each word counts as a name in any schema. Relation 0 stands for any.
CREATE FUNCTION {schema}.objects_used(class oid, id oid) RETURNS TABLE (used_class oid, used oid)
LANGUAGE sql STABLE AS $$
  SELECT next.*
  FROM (SELECT) AS one
    LEFT JOIN pg_proc p ON class = p.tableoid AND p.oid = id,
    LATERAL (
      -- Languages 12 and 13 are internal and C. An extension's C function may read the extension's tables.
      SELECT refclassid, refobjid FROM pg_depend
      WHERE (classid, objid) = (class, id)
        AND class <> 'pg_class'::regclass AND refclassid <> 'pg_language'::regclass
        AND (class <> 'pg_type'::regclass OR refclassid = class)
        AND (refclassid <> 'pg_extension'::regclass OR prolang = 13)
      UNION ALL
      SELECT classid, objid FROM pg_depend
      WHERE class = 'pg_extension'::regclass AND (refclassid, refobjid) = (class, id)
        AND (classid = 'pg_class'::regclass) IS TRUE
      UNION ALL SELECT tableoid, oid FROM pg_constraint WHERE class = 'pg_type'::regclass AND contypid = id
      UNION ALL
      SELECT f.tableoid, f.oid FROM pg_amproc JOIN pg_proc f ON f.oid = amproc
      WHERE class = 'pg_opfamily'::regclass AND amprocfamily = id AND f.prolang > 13
      UNION ALL SELECT class, inhrelid FROM pg_inherits WHERE class = 'pg_class'::regclass AND inhparent = id
      UNION ALL
      SELECT w.tableoid, w.oid FROM pg_rewrite w JOIN pg_class v ON v.oid = ev_class
      WHERE class = 'pg_class'::regclass AND ev_class = id AND relkind = 'v'
      UNION ALL
      SELECT named.tableoid, named.oid
      FROM (
          SELECT DISTINCT {schema}.unquoted(m[1])
          FROM unnest(ARRAY['(?:"[^"]*")+', '\w+', '(?:[\w$]|[^[:ascii:]])+', '[-+*/<>=~!@#%^&|`?]+']) AS pattern,
            regexp_matches(prosrc, pattern, 'g') AS m
          WHERE prolang > 13
        ) AS words(word),
        LATERAL (
          SELECT tableoid, oid, relnamespace FROM pg_class WHERE relname = word
          UNION ALL SELECT tableoid, oid, pronamespace FROM pg_proc WHERE proname = word
          UNION ALL
          SELECT f.tableoid, f.oid, oprnamespace FROM pg_operator JOIN pg_proc f ON f.oid = oprcode
          WHERE oprname = word AND f.prolang > 13
          OFFSET 0
        ) AS named
      WHERE named.oid >= 16384 AND {schema}.is_replicated(relnamespace::regnamespace::text)
      UNION ALL
      SELECT 'pg_class'::regclass::oid, 0
      WHERE prolang > 13 AND prosrc ~* '\m(execute\M|spi_|plpy\M|plv8\M|ts_stat\M|U&")|_to_xml'
        OR prolang = 13 AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (class, id, 'e'))
      OFFSET 0
    ) AS next
$$;

-- The relations that a function, an operator, an operator class or a domain may read.
CREATE FUNCTION {schema}.relations_read(of_class oid, object oid) RETURNS oid[] LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN ARRAY(
    WITH RECURSIVE used(class, id) AS (
      SELECT of_class, object UNION SELECT next.* FROM used, {schema}.objects_used(class, id) AS next
    )
    SELECT id FROM used WHERE class = 'pg_class'::regclass
  );
END $$;

-- What may be read when a row is written to `reader`. The result is stored in `of_index` or in a generated column, or
-- is only checked.
CREATE FUNCTION {schema}.readers()
RETURNS TABLE (reader oid, of_index oid, is_generated boolean, reads oid[]) LANGUAGE plpgsql STABLE AS $$
DECLARE code record;
BEGIN
  FOR code IN
    SELECT DISTINCT refclassid, refobjid FROM pg_depend
    WHERE refclassid = ANY ('{pg_proc, pg_operator, pg_opclass, pg_type}'::regclass[]) AND refobjid >= 16384
      AND (classid = ANY ('{pg_class, pg_constraint, pg_attrdef}'::regclass[])) IS TRUE
  LOOP
    reads := {schema}.relations_read(code.refclassid, code.refobjid);
    CONTINUE WHEN reads = '{}';
    RETURN QUERY
      SELECT caller.*, reads
      FROM pg_depend,
        LATERAL (
          -- Before version 15, a generated column has the dependency itself.
          SELECT coalesce(indrelid, objid), indexrelid, objsubid > 0 AND refclassid <> 'pg_type'::regclass
          FROM pg_class c LEFT JOIN pg_index ON indexrelid = c.oid WHERE (c.tableoid, c.oid) = (classid, objid)
          UNION ALL
          SELECT conrelid, NULL, false FROM pg_constraint WHERE (tableoid, oid, contype) = (classid, objid, 'c')
          UNION ALL
          SELECT adrelid, NULL, true FROM pg_attrdef d JOIN pg_attribute a ON (attrelid, attnum) = (adrelid, adnum)
          WHERE (d.tableoid, d.oid) = (classid, objid) AND @attgenerated(a) <> ''
          OFFSET 0
        ) AS caller
      WHERE (refclassid, refobjid) = (code.refclassid, code.refobjid);
  END LOOP;
END $$;

-- Those of the tables in these steps that read another one, and so have to wait for it. Tables that read each other do
-- not wait, and neither do those of one inheritance tree, which are resynchronized together.
CREATE FUNCTION {schema}.waiting_readers(steps text[]) RETURNS oid[] LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN ARRAY(
    WITH RECURSIVE incomplete(id) AS (
      -- A table that has its rows may stay in step `copying` until a restricted server's initial copy ends.
      SELECT relation FROM {schema}.tasks()
      WHERE step = ANY (steps)
        AND CASE WHEN step = 'copying' AND {schema}.is_seeding() THEN {schema}.is_copying(relation) ELSE true END
      EXCEPT
      SELECT unnest({schema}.with_descendants(above))
      FROM (
        SELECT DISTINCT unnest({schema}.ancestors(relation) || relation)
        FROM {schema}.tasks() WHERE step = ANY (steps) AND NOT is_pending
      ) AS failed(above)
    ),
    need(reader, source) AS (
      SELECT DISTINCT reader, source FROM {schema}.readers(), unnest(reads) AS source
      WHERE reader IN (TABLE incomplete) AND (source = 0 OR source IN (TABLE incomplete))
    ),
    edge(reader, source) AS (
      TABLE need
      UNION ALL SELECT inhrelid, inhparent FROM pg_inherits
      UNION ALL SELECT inhparent, inhrelid FROM pg_inherits
    ),
    reached(start, id) AS (
      SELECT source, source FROM need UNION SELECT start, source FROM reached JOIN edge ON reader = id
    ),
    -- These may read any table, so they come after all others.
    unknown(id) AS (SELECT 0::oid UNION SELECT reader FROM unknown JOIN edge ON source = id)
    SELECT DISTINCT unnest({schema}.ancestors(reader) || reader)
    FROM (TABLE need EXCEPT SELECT id, start FROM reached) AS acyclic
    WHERE source <> 0 OR EXISTS (TABLE incomplete EXCEPT TABLE unknown)
  );
END $$;
