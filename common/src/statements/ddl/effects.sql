-- Describes what a statement did, in a form that every supported major version computes alike.

-- Marks the present point of the transaction, and returns what `is_written` needs to recognize the catalog rows
-- that were written since the previous mark. Call it in a new subtransaction, whose ID is then the newest one of
-- the transaction.
CREATE FUNCTION {schema}.next_span()
RETURNS bigint[] LANGUAGE plpgsql SET enable_seqscan = off SET enable_tidscan = on AS $$
DECLARE
  mark record;
  top bigint := txid_current();
  top_age int := age((top & 4294967295)::text::xid);
  since bigint := coalesce(nullif(current_setting('pgleap.since', true), ''), '0');
BEGIN
  INSERT INTO {schema}.state DEFAULT VALUES RETURNING ctid, xmin, cmin INTO mark;
  DELETE FROM {schema}.state WHERE ctid = mark.ctid;
  PERFORM set_config('pgleap.since', mark.cmin::text, true);
  RETURN ARRAY[top, top_age, age(mark.xmin), since];
END $$;

CREATE FUNCTION {schema}.is_written(xmin xid, cmin cid, span bigint[]) RETURNS boolean LANGUAGE sql AS $$
  SELECT CASE WHEN age(xmin) NOT BETWEEN span[3] AND span[2] THEN false WHEN cmin::text::bigint < span[4] THEN false
    ELSE txid_status(span[1] + span[2] - age(xmin)) = 'in progress' END
$$;

-- Names are compared without quotes, because each major version quotes its own keywords. They also name
-- transforms differently, and the later ones do not qualify the type json.
CREATE FUNCTION {schema}.key(type text, identity text) RETURNS text LANGUAGE sql IMMUTABLE AS $$
  SELECT type || ' ' || replace(
    CASE
      WHEN type = 'transform' THEN replace(identity, ' on language ', ' language ')
      WHEN strpos(identity, 'json') = 0 THEN identity
      ELSE regexp_replace(identity, '([(,]| AS )json(?=[,) [])', '\1pg_catalog.json', 'g')
    END,
    '"', '')
$$;

CREATE FUNCTION {schema}.key(class oid, id oid, sub_id int DEFAULT 0) RETURNS text LANGUAGE plpgsql STABLE AS $$
DECLARE object record;
BEGIN
  object := pg_identify_object(class, id, sub_id);
  RETURN {schema}.key(object.type, object.identity);
END $$;

-- Whether objects in this schema are replicated.
CREATE FUNCTION {schema}.is_replicated(of_schema text) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$
  SELECT coalesce(of_schema, '') !~ '^pg_(toast_)?temp' AND strpos(coalesce(of_schema, ''), {schema_name}) <> 1
$$;

-- On a remote node, pgleap's triggers are ordinary ones. Users can choose the same names, but not these functions.
CREATE FUNCTION {schema}.is_own_trigger(function oid) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN {schema}.has_remote() AND EXISTS (
    SELECT FROM pg_proc p JOIN pg_namespace n ON n.oid = pronamespace
    WHERE p.oid = function AND nspname IN ({schema_name}, 'pgleap_fence') AND nspowner = proowner
      AND nspowner = (SELECT nspowner FROM pg_namespace WHERE nspname = {schema_name})
  );
END $$;

-- The relation that the present statement names. Sequences that it creates are reported before it.
CREATE FUNCTION {schema}.target(tag text) RETURNS oid LANGUAGE plpgsql AS $$
BEGIN
  RETURN (
    SELECT objid FROM pg_event_trigger_ddl_commands() WHERE classid = 'pg_class'::regclass AND command_tag = tag LIMIT 1
  );
END $$;

-- The objects that the present event created or changed, as [class, OID]. An index, a trigger and the like stand for
-- their table.
CREATE FUNCTION {schema}.changed_objects(tag text, span bigint[]) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
  kind text;
  objects jsonb;
BEGIN
  IF tag IN ('GRANT', 'REVOKE') THEN
    -- PostgreSQL does not report their objects.
    kind := (SELECT object_type FROM pg_event_trigger_ddl_commands() LIMIT 1);
    objects := (
      SELECT jsonb_agg(jsonb_build_array(class, id))
      FROM (
        SELECT tableoid AS class, oid AS id, xmin, cmin
        FROM pg_class WHERE kind IN ('TABLE', 'SEQUENCE') AND relacl IS NOT NULL
        UNION ALL
        SELECT 'pg_class'::regclass::oid, attrelid, xmin, cmin
        FROM pg_attribute WHERE kind = 'TABLE' AND current_setting('pgleap.columns', true) IS DISTINCT FROM 'off'
        UNION ALL
        SELECT tableoid, oid, xmin, cmin
        FROM pg_proc WHERE kind IN ('FUNCTION', 'PROCEDURE', 'ROUTINE') AND proacl IS NOT NULL
        UNION ALL SELECT tableoid, oid, xmin, cmin FROM pg_type WHERE kind IN ('TYPE', 'DOMAIN') AND typacl IS NOT NULL
        UNION ALL SELECT tableoid, oid, xmin, cmin FROM pg_namespace WHERE kind = 'SCHEMA'
        UNION ALL SELECT tableoid, oid, xmin, cmin FROM pg_language WHERE kind = 'LANGUAGE'
        UNION ALL SELECT tableoid, oid, xmin, cmin FROM pg_foreign_data_wrapper WHERE kind = 'FOREIGN DATA WRAPPER'
        UNION ALL SELECT tableoid, oid, xmin, cmin FROM pg_foreign_server WHERE kind = 'FOREIGN SERVER'
      ) AS candidate
      WHERE {schema}.is_written(xmin, cmin, span)
    );
  ELSIF tag = 'ALTER DEFAULT PRIVILEGES' THEN
    objects := (
      SELECT jsonb_agg(jsonb_build_array(tableoid, oid)) FROM pg_default_acl WHERE {schema}.is_written(xmin, cmin, span)
    );
  ELSIF tag = 'CREATE EXTENSION' THEN
    objects := (
      SELECT jsonb_agg(jsonb_build_array(tableoid, oid)) FROM pg_extension WHERE {schema}.is_written(xmin, cmin, span)
    );
  ELSE
    objects := (
      SELECT jsonb_agg(CASE
        WHEN relation <> 0 THEN jsonb_build_array('pg_class'::regclass::oid, relation)
        WHEN domain <> 0 THEN jsonb_build_array('pg_type'::regclass::oid, domain)
        ELSE jsonb_build_array(classid, objid)
      END)
      FROM (
        SELECT classid, objid,
          CASE classid
            WHEN 'pg_class'::regclass THEN (SELECT indrelid FROM pg_index WHERE indexrelid = objid)
            WHEN 'pg_constraint'::regclass THEN (SELECT conrelid FROM pg_constraint WHERE oid = objid)
            WHEN 'pg_trigger'::regclass THEN (SELECT tgrelid FROM pg_trigger WHERE oid = objid)
            WHEN 'pg_rewrite'::regclass THEN (SELECT ev_class FROM pg_rewrite WHERE oid = objid)
            WHEN 'pg_policy'::regclass THEN (SELECT polrelid FROM pg_policy WHERE oid = objid)
          END AS relation,
          CASE classid
            WHEN 'pg_constraint'::regclass THEN (SELECT contypid FROM pg_constraint WHERE oid = objid)
          END AS domain
        FROM pg_event_trigger_ddl_commands()
        WHERE classid <> 'pg_largeobject'::regclass
      ) AS reported
    );
    IF tag = 'ALTER TABLE' THEN
      -- A partition that was attached.
      objects := objects
        || coalesce(
          (
            SELECT jsonb_agg(jsonb_build_array('pg_class'::regclass::oid, inhrelid))
            FROM pg_inherits WHERE inhparent = {schema}.target(tag) AND {schema}.is_written(xmin, cmin, span)
          ),
          '[]');
    END IF;
  END IF;
  RETURN (
    SELECT coalesce(jsonb_agg(DISTINCT o), '[]')
    FROM jsonb_array_elements(objects) AS o
    WHERE {schema}.is_replicated((pg_identify_object((o ->> 0)::oid, (o ->> 1)::oid, 0)).schema)
      -- A domain or function that uses a temporary table's type is dropped with it.
      AND NOT (
        pg_my_temp_schema() <> 0 AND (o ->> 0)::oid <> 'pg_class'::regclass
        AND EXISTS (
          SELECT FROM pg_depend d JOIN pg_type t ON t.oid = d.refobjid
          WHERE d.classid = (o ->> 0)::oid AND d.objid = (o ->> 1)::oid AND d.refclassid = 'pg_type'::regclass
            AND t.typnamespace = pg_my_temp_schema()
        ))
  );
END $$;

-- The comment that the present COMMENT statement has set.
CREATE FUNCTION {schema}.changed_comment() RETURNS jsonb LANGUAGE plpgsql AS $$
BEGIN
  RETURN (
    SELECT jsonb_object_agg({schema}.key(c.classid, c.objid, c.objsubid) || ': comment',
      coalesce({schema}.digest(d.description), ''))
    FROM pg_event_trigger_ddl_commands() c
      LEFT JOIN pg_description d ON (d.objoid, d.classoid, d.objsubid) = (c.objid, c.classid, c.objsubid)
    WHERE c.command_tag = 'COMMENT'
  );
END $$;

-- An expression without casts and parentheses, which change when it is dumped and restored.
CREATE FUNCTION {schema}.normalized(expression text) RETURNS text LANGUAGE sql IMMUTABLE AS $$
  SELECT regexp_replace(expression,
    '(''[^'']*'')|::(?:(?:"[^"]*"|\w+)\.)?(?:"[^"]*"|\w+)(?: varying| precision)?(?:\([-\d,]+\))?'
      || '(?: with(?:out)? time zone)?(?:\[\])*|[\s()]',
    '\1', 'g')
$$;

-- Major versions print queries too differently. Their string constants and the relations that they read stand for them.
CREATE FUNCTION {schema}.query_summary(query text, class oid, id oid, of_relation oid)
RETURNS text LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN concat_ws(' ',
    ARRAY(
      SELECT m[1] FROM regexp_matches(query, '(''[^'']*'')|"[^"]*"', 'g') AS m
      WHERE m[1] IS NOT NULL
      GROUP BY 1
      ORDER BY m[1] COLLATE "C"
    ),
    ARRAY(
      SELECT DISTINCT refobjid::regclass::text COLLATE "C"
      FROM pg_depend
      WHERE classid = class AND objid = id AND refclassid = 'pg_class'::regclass AND refobjid <> of_relation
      ORDER BY 1
    ));
END $$;

-- The same in every encoding, unless Unicode lacks one of the characters.
CREATE FUNCTION {schema}.digest(value text) RETURNS text LANGUAGE plpgsql STABLE AS $$
BEGIN
  IF getdatabaseencoding() IN ('UTF8', 'SQL_ASCII') THEN RETURN md5(value); END IF;
  BEGIN
    RETURN md5(convert_to(value, 'UTF8'));
  EXCEPTION WHEN untranslatable_character THEN RETURN md5(value);
  END;
END $$;

-- MAINTAIN exists from version 17 on, where it is part of ALL.
CREATE FUNCTION {schema}.privileges(acl aclitem[]) RETURNS text LANGUAGE plpgsql STABLE AS $$
BEGIN
  IF cardinality(acl) = 0 THEN RETURN ''; END IF;
  RETURN array_to_string(
    ARRAY(
      SELECT DISTINCT format('%s=%s%s', CASE grantee WHEN 0 THEN 'PUBLIC' ELSE pg_get_userbyid(grantee) END,
        privilege_type, CASE WHEN is_grantable THEN '*' END) COLLATE "C"
      FROM aclexplode(acl) WHERE privilege_type <> 'MAINTAIN' AND NOT {schema}.is_own_role(pg_get_userbyid(grantee))
      ORDER BY 1
    ),
    ' ');
END $$;

CREATE FUNCTION {schema}.describe_relation(id oid, object text)
RETURNS SETOF {schema}.property LANGUAGE plpgsql STABLE {portable} AS $$
DECLARE alter_table text := 'ALTER TABLE ' || id::regclass;
BEGIN
  RETURN QUERY
    SELECT object || p.aspect, p.state, c.xmin, c.cmin, NULL
    FROM pg_class c,
      LATERAL (
        VALUES (': properties',
            concat_ws(' ', CASE c.relkind WHEN 'r' THEN c.relpersistence END, c.relrowsecurity, c.relforcerowsecurity,
              c.reloptions,
              coalesce((SELECT amname FROM pg_am WHERE oid = c.relam AND c.relkind <> 'p'),
                CASE WHEN c.relkind IN ('r', 'm') THEN 'heap'::name END),
              nullif(c.reloftype, 0)::regtype,
              ARRAY(SELECT inhparent::regclass FROM pg_inherits WHERE inhrelid = id ORDER BY inhseqno))),
          (': partitioning definition',
            {schema}.normalized(concat(CASE c.relkind WHEN 'p' THEN pg_get_partkeydef(id) END,
              pg_get_expr(c.relpartbound, id)))),
          (': privileges', {schema}.privileges({schema}.real_acl(id, c.relkind, c.relacl, c.relowner)))
      ) AS p(aspect, state)
    WHERE c.oid = id;
  RETURN QUERY
    SELECT object || ': parameters',
      concat_ws(' ', seqtypid::regtype, seqstart, seqincrement, seqmin, seqmax, seqcache, seqcycle), xmin, cmin, NULL
    FROM pg_sequence WHERE seqrelid = id;
  IF FOUND THEN RETURN; END IF;
  RETURN QUERY
    SELECT format('%s column %s%s', object, a.attname, p.aspect), p.state, a.xmin, a.cmin, p.repair
    FROM pg_attribute a
      JOIN pg_type t ON t.oid = a.atttypid
      LEFT JOIN pg_attrdef d ON d.adrelid = id AND d.adnum = a.attnum
      CROSS JOIN LATERAL (
        SELECT pg_get_expr(d.adbin, id), format('%s ALTER %I ', alter_table, a.attname) OFFSET 0
      ) AS e(expression, alter_column),
      LATERAL (
        VALUES ('',
            concat_ws(' ', format_type(a.atttypid, a.atttypmod), @regcollation(nullif(a.attcollation, t.typcollation)),
              -- From version 17 on, a partition inherits the identity.
              (SELECT a.attidentity FROM pg_class WHERE a.attidentity <> '' AND oid = id AND NOT relispartition),
              nullif(@attgenerated(a), '')),
            NULL),
          (': not null', a.attnotnull::text,
            e.alter_column || CASE WHEN a.attnotnull THEN 'SET' ELSE 'DROP' END || ' NOT NULL'),
          (': default definition', coalesce({schema}.normalized(e.expression), ''),
            CASE WHEN @attgenerated(a) = '' THEN e.alter_column || 'SET DEFAULT ' || e.expression END),
          (': value in existing rows', CASE WHEN @atthasmissing(a) THEN array_to_string(@attmissingval(a), '') END,
            NULL),
          (': privileges', CASE WHEN a.attacl IS NULL THEN '' ELSE {schema}.privileges(a.attacl) END, NULL)
      ) AS p(aspect, state, repair)
    WHERE a.attrelid = id AND a.attnum > 0 AND NOT a.attisdropped AND p.state IS NOT NULL;
  -- Replacing a default does not always write the column's own row.
  RETURN QUERY
    SELECT format('%s column %s: default definition', object, a.attname), {schema}.normalized(pg_get_expr(d.adbin, id)),
      d.xmin, d.cmin,
      CASE
        WHEN @attgenerated(a) = ''
          THEN format('%s ALTER %I SET DEFAULT %s', alter_table, a.attname, pg_get_expr(d.adbin, id))
      END
    FROM pg_attrdef d JOIN pg_attribute a ON a.attrelid = id AND a.attnum = d.adnum
    WHERE d.adrelid = id;
  -- Versions name the foreign keys of partitions differently.
  RETURN QUERY
    SELECT format('%s foreign key for %s: name', object, parent.conname), k.conname::text, k.xmin, k.cmin,
      format('DO %L',
        format(
          'BEGIN EXECUTE (SELECT %L || quote_ident(k.conname) || %L FROM pg_constraint k '
          'JOIN pg_constraint p ON p.oid = k.conparentid AND p.conrelid <> k.conrelid '
          'WHERE k.conrelid = %L::regclass AND k.contype = ''f'' AND p.conname = %L); END',
          alter_table || ' RENAME CONSTRAINT ', ' TO ' || quote_ident(k.conname), id::regclass, parent.conname))
    FROM pg_constraint k JOIN pg_constraint parent ON parent.oid = @conparentid(k)
    WHERE k.conrelid = id AND k.contype = 'f' AND parent.conrelid <> id;
  -- NOT NULL is a constraint only from version 18 on.
  RETURN QUERY
    SELECT {schema}.key(k.tableoid, k.oid) || ': definition', {schema}.normalized(definition), k.xmin, k.cmin,
      format('%s ADD CONSTRAINT %I %s', alter_table, k.conname, definition)
        || concat(CASE WHEN k.contype IN ('p', 'u', 'x') THEN '; ' || {schema}.move_index(k.conindid) END)
    FROM pg_constraint k, pg_get_constraintdef(k.oid) AS definition
    WHERE k.conrelid = id AND (k.contype IN ('c', 'p', 'u', 'x') OR k.contype = 'f' AND @conparentid(k) = 0);
  RETURN QUERY
    SELECT {schema}.key(c.tableoid, c.oid) || ': definition', {schema}.normalized(definition), written.xmin,
      written.cmin, CASE c.reltablespace WHEN 0 THEN definition ELSE {schema}.create_index(c.oid) END
    FROM pg_index i
      JOIN pg_class c ON c.oid = i.indexrelid,
      pg_get_indexdef(c.oid) AS definition,
      LATERAL (VALUES (i.xmin, i.cmin), (c.xmin, c.cmin)) AS written(xmin, cmin)
    WHERE i.indrelid = id AND (i.indisvalid OR c.relkind = 'I')
      AND NOT EXISTS (
        SELECT FROM pg_constraint WHERE conrelid = id AND conindid = c.oid AND contype IN ('p', 'u', 'x')
      );
  RETURN QUERY
    SELECT {schema}.key(tableoid, oid) || ': definition',
      {schema}.normalized(@triggerdef(oid)) || tgenabled::text, xmin, cmin, NULL
    FROM pg_trigger WHERE tgrelid = id AND NOT tgisinternal AND @tgparentid(pg_trigger) = 0
      AND NOT {schema}.is_own_trigger(tgfoid);
  RETURN QUERY
    SELECT {schema}.key(tableoid, oid) || ': definition',
      concat_ws(' ', ev_type, ev_enabled, is_instead, {schema}.query_summary(pg_get_ruledef(oid), tableoid, oid, id)),
      xmin, cmin, NULL
    FROM pg_rewrite WHERE ev_class = id;
  RETURN QUERY
    SELECT {schema}.key(tableoid, oid) || ': definition',
      concat_ws(' ', polcmd, polpermissive, polroles::regrole[],
        CASE
          WHEN concat(polqual, polwithcheck) ~ 'SUBLINK' THEN {schema}.query_summary(conditions, tableoid, oid, id)
          ELSE {schema}.normalized(conditions)
        END),
      xmin, cmin, NULL
    FROM pg_policy, concat(pg_get_expr(polqual, id), ' WITH CHECK ', pg_get_expr(polwithcheck, id)) AS conditions
    WHERE polrelid = id;
END $$;

-- The properties of one object. Objects of the remaining classes are described by their name and owner alone.
CREATE FUNCTION {schema}.describe(class oid, id oid) RETURNS SETOF {schema}.property LANGUAGE plpgsql STABLE AS $$
DECLARE object text := {schema}.key(class, id);
BEGIN
  RETURN NEXT (object, 'exists'::text, NULL::xid, NULL::cid, NULL::text);
  IF class NOT IN ('pg_extension'::regclass, 'pg_user_mapping'::regclass)
    AND NOT ({schema}.has_remote() AND {schema}.is_superuser({schema}.owner(class, id)))
  THEN
    RETURN NEXT (object || ': owner', {schema}.owner(class, id)::text, NULL::xid, NULL::cid, NULL::text);
  END IF;
  CASE class
  WHEN 'pg_class'::regclass THEN
    RETURN QUERY SELECT * FROM {schema}.describe_relation(id, object);
  WHEN 'pg_proc'::regclass THEN
    RETURN QUERY
      SELECT object || p.aspect, p.state, xmin, cmin, NULL
      FROM pg_proc,
        LATERAL (
          VALUES (': properties',
              concat_ws(' ', {schema}.digest(prosrc), prorettype::regtype, proretset, proargnames, proargmodes,
                provolatile, proisstrict, prosecdef, proleakproof, proparallel, procost,
                nullif(array_remove(proconfig, {schema}.lent_path(proconfig)), '{}'))),
            (': privileges', {schema}.privileges(coalesce(proacl, acldefault('f', proowner))))
        ) AS p(aspect, state)
      WHERE oid = id;
  WHEN 'pg_type'::regclass THEN
    RETURN QUERY
      SELECT object || p.aspect, p.state, t.xmin, t.cmin, NULL
      FROM pg_type t,
        LATERAL (
          VALUES (': definition',
              concat_ws(' ', typtype, format_type(nullif(typbasetype, 0), typtypmod), typnotnull,
                {schema}.normalized(pg_get_expr(typdefaultbin, 0)))),
            (': privileges', {schema}.privileges(coalesce(typacl, acldefault('T', typowner))))
        ) AS p(aspect, state)
      WHERE oid = id;
    RETURN QUERY
      SELECT object || ': labels', array_agg(enumlabel ORDER BY enumsortorder)::text, NULL::xid, NULL::cid, NULL
      FROM pg_enum WHERE enumtypid = id
      HAVING count(*) > 0;
    RETURN QUERY
      SELECT {schema}.key(tableoid, oid) || ': definition', {schema}.normalized(pg_get_constraintdef(oid)), xmin, cmin,
        NULL
      FROM pg_constraint WHERE conrelid = 0 AND contypid = id AND contype = 'c';
    RETURN QUERY SELECT p.* FROM pg_type t, {schema}.describe_relation(t.typrelid, object) AS p
      WHERE t.oid = id AND t.typrelid <> 0 AND strpos(p.key, object || ' column ') = 1;
  WHEN 'pg_statistic_ext'::regclass THEN
    RETURN NEXT (object || ': definition', {schema}.normalized(pg_get_statisticsobjdef(id)), NULL::xid, NULL::cid,
      NULL::text);
  ELSE
    RETURN QUERY SELECT object || ': privileges', {schema}.privileges(acl), xmin, cmin, NULL FROM (
      SELECT tableoid, oid, xmin, cmin, coalesce(nspacl, acldefault('n', nspowner)) FROM pg_namespace
      UNION ALL SELECT tableoid, oid, xmin, cmin, defaclacl FROM pg_default_acl
      UNION ALL SELECT tableoid, oid, xmin, cmin, lanacl FROM pg_language
      UNION ALL SELECT tableoid, oid, xmin, cmin, fdwacl FROM pg_foreign_data_wrapper
      UNION ALL SELECT tableoid, oid, xmin, cmin, srvacl FROM pg_foreign_server) AS o(of_class, oid, xmin, cmin, acl)
    WHERE of_class = class AND oid = id;
  END CASE;
END $$;

CREATE FUNCTION {schema}.describe_all(objects jsonb) RETURNS SETOF {schema}.property LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN QUERY SELECT p.key, replace(p.state, '"', ''), p.xmin, p.cmin, p.repair
    FROM jsonb_array_elements(objects) AS o, {schema}.describe((o ->> 0)::oid, (o ->> 1)::oid) AS p;
END $$;

-- The keys of those objects that belong to an extension.
CREATE FUNCTION {schema}.extension_members(objects jsonb) RETURNS jsonb LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN (
    SELECT coalesce(jsonb_agg({schema}.key(classid, objid)), '[]')
    FROM jsonb_array_elements(objects) AS o
      JOIN pg_depend ON (classid, objid, objsubid, deptype) = ((o ->> 0)::oid, (o ->> 1)::oid, 0, 'e')
  );
END $$;

-- The differences between the publisher's facts and what a replay did: its `objects`, `dropped` objects and `comment`.
CREATE FUNCTION {schema}.differences(facts jsonb, replay jsonb)
RETURNS TABLE (key text, expected text, actual text) LANGUAGE plpgsql STABLE AS $$
DECLARE
  states jsonb := coalesce(replay -> 'comment', '{}')
    || coalesce((SELECT jsonb_object_agg(p.key, p.state) FROM {schema}.describe_all(replay -> 'objects') AS p), '{}');
  -- From version 14 on, EXTRACT, AT TIME ZONE and the like are no longer printed as function calls.
  printed_alike boolean := ((facts ->> 'version')::int < 140000)
    = (current_setting('server_version_num')::int < 140000);
  has_long_floats boolean := least((facts ->> 'version')::int / 10000, {schema}.major()) < 12;
  special text := 'extract|date_part|timezone|substring|position|overlay|trim|overlaps|normalize|collation';
  -- An extension can have another version here, and so other members for GRANT ON ALL TABLES and the like.
  members jsonb := CASE WHEN facts ? 'members' THEN {schema}.extension_members(replay -> 'objects') ELSE '[]' END;
  absent text[] := ARRAY(SELECT m FROM jsonb_array_elements_text(facts -> 'members') AS m WHERE NOT members ? m);
BEGIN
  RETURN QUERY
    SELECT *
    FROM (
      SELECT e.key, e.value, states ->> e.key
      FROM jsonb_each_text(facts -> 'states') AS e
      WHERE CASE
        WHEN states ? e.key
          THEN states ->> e.key <> e.value AND (printed_alike OR e.value !~* special OR states ->> e.key !~* special)
            AND NOT (has_long_floats AND {schema}.has_equal_floats(e.value, states ->> e.key))
        -- VACUUM FULL, which is not replicated, writes that value into the rows.
        ELSE e.key !~ ': value in existing rows$'
          AND NOT EXISTS (SELECT FROM unnest(absent) AS m WHERE e.key = m OR strpos(e.key, m || ': ') = 1)
      END
      UNION ALL
      SELECT s.key, 'unchanged', 'changed'
      FROM jsonb_each_text(states) AS s
      WHERE s.value = 'exists' AND NOT facts -> 'objects' ? s.key AND NOT members ? s.key
      UNION ALL
      SELECT d.key, 'kept', 'dropped' FROM jsonb_each(replay -> 'dropped') AS d
      WHERE NOT facts -> 'dropped' ? d.key AND d.key !~ '^(table constraint|domain constraint|default value) '
        AND NOT (d.key LIKE 'type %' AND d.value = 'false')
      UNION ALL
      SELECT d.key, 'dropped', 'kept' FROM jsonb_each(facts -> 'dropped') AS d
      WHERE d.value = 'true' AND NOT replay -> 'dropped' ? d.key
        AND CASE
          WHEN d.key ~ '^(table constraint|domain constraint|default value) '
            THEN states ? (d.key || ': definition') AND NOT facts -> 'states' ? (d.key || ': definition')
          ELSE NOT facts ? 'if_exists'
        END
    ) AS found(key, expected, actual)
    WHERE NOT {schema}.is_local(found.key);
END $$;
