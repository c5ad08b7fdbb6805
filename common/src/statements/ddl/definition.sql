-- Describes a table or view as statements, and makes the subscriber's equal to the publisher's description.

-- What could run a user's code when these objects' definitions are parsed or planned: functions, operators, and types
-- other than enums, because of the checks of domains. `of_column` is 0 unless it is a column's type.
CREATE FUNCTION {schema}.user_code(class oid, ids oid[])
RETURNS TABLE (of_class oid, id oid, of_column int) LANGUAGE sql STABLE AS $$
  SELECT d.refclassid, d.refobjid, d.objsubid
  FROM pg_depend d
  WHERE d.classid = class AND d.objid = ANY (ids)
    AND (d.refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass)
      OR d.refclassid = 'pg_type'::regclass
        AND NOT EXISTS (
          SELECT FROM pg_type t JOIN pg_type e ON e.oid IN (t.oid, t.typelem)
          WHERE t.oid = d.refobjid AND e.typtype = 'e'
        ))
$$;

CREATE FUNCTION {schema}.has_user_code(class oid, ids oid[]) RETURNS boolean LANGUAGE sql STABLE AS $$
  SELECT EXISTS (SELECT FROM {schema}.user_code(class, ids))
$$;

-- Whether this is a partition whose owner is not that of its parent.
CREATE FUNCTION {schema}.has_other_owner(id oid) RETURNS boolean LANGUAGE sql STABLE AS $$
  SELECT EXISTS (
    SELECT FROM pg_class c JOIN pg_inherits ON inhrelid = c.oid JOIN pg_class parent ON parent.oid = inhparent
    WHERE c.oid = id AND c.relispartition AND c.relowner <> parent.relowner
  )
$$;

-- Refuses if the superuser would run an ordinary role's code because of partitioning. Many statements evaluate parts of
-- a partition key. Only a superuser can attach a partition to another owner's table, which plans and checks much more.
CREATE FUNCTION {schema}.refuse_untrusted_partitions(tables oid[], others oid[], has_mixed_owners boolean)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  above oid[] := ARRAY(SELECT DISTINCT unnest({schema}.ancestors(t) || t) FROM unnest(tables) AS t);
  related oid[] := ARRAY(
    SELECT DISTINCT unnest({schema}.with_descendants(t))
    FROM (
      SELECT unnest(above || others)
      UNION
      SELECT unnest(ARRAY[conrelid, confrelid])
      FROM pg_constraint WHERE contype = 'f' AND ARRAY[conrelid, confrelid] && above
    ) AS found(t)
  );
  object text;
BEGIN
  SELECT pg_describe_object(of_class, id, 0) INTO object
  FROM (
      SELECT *
      FROM {schema}.user_code('pg_class'::regclass,
        ARRAY(
          SELECT partrelid FROM pg_partitioned_table
          WHERE partrelid = ANY (related) AND (has_mixed_owners OR partexprs IS NOT NULL)
        ))
      WHERE has_mixed_owners OR of_column = 0
      UNION ALL
      SELECT code.*
      FROM (
          VALUES ('pg_class'::regclass, ARRAY(SELECT indexrelid FROM pg_index WHERE indrelid = ANY (related))),
            ('pg_constraint', ARRAY(SELECT oid FROM pg_constraint WHERE conrelid = ANY (related))),
            ('pg_statistic_ext', ARRAY(SELECT oid FROM pg_statistic_ext WHERE stxrelid = ANY (related)))
        ) AS o(class, ids),
        {schema}.user_code(class, ids) AS code
      WHERE has_mixed_owners
    ) AS used
    JOIN pg_roles ON rolname = {schema}.owner(of_class, id)
  -- The functions of the sandbox belong to a superuser, but run any statement.
  WHERE NOT rolsuper
    OR of_class = 'pg_proc'::regclass AND id IN (SELECT oid FROM pg_proc WHERE pronamespace = '{schema}'::regnamespace)
  LIMIT 1;
  IF FOUND THEN
    RAISE 'its partitioning would run % as superuser; if you trust it, make a superuser its owner on the publisher%',
      object, CASE WHEN has_mixed_owners THEN ', or give the partitions the owner of their parent' ELSE '' END;
  END IF;
END $$;

-- What ALTER TABLE cannot change, or not for every table. Partitions have identity columns only from version 17 on.
CREATE FUNCTION {schema}.shape(id oid) RETURNS text LANGUAGE sql STABLE {portable} AS $$
  SELECT replace(
    concat_ws(' ', c.relkind, CASE c.relkind WHEN 'r' THEN c.relpersistence END,
      CASE c.relkind WHEN 'p' THEN {schema}.normalized(pg_get_partkeydef(id)) END,
      ARRAY(
        SELECT concat_ws(' ', a.attname, format_type(a.atttypid, a.atttypmod), @regcollation(nullif(a.attcollation, 0)),
          CASE WHEN NOT c.relispartition THEN nullif(a.attidentity, '') END, @attgenerated(a),
          {schema}.normalized(pg_get_expr(d.adbin, id)))
        FROM pg_attribute a LEFT JOIN pg_attrdef d ON d.adrelid = id AND d.adnum = a.attnum AND @attgenerated(a) <> ''
        WHERE a.attrelid = id AND a.attnum > 0 AND NOT a.attisdropped
        ORDER BY a.attnum
      )::text),
    '"', '')
  FROM pg_class c WHERE c.oid = id
$$;

-- The sequences of a table's serial and identity columns.
CREATE FUNCTION {schema}.own_sequences(id oid)
RETURNS TABLE (sequence regclass, of_column name, identity "char", type regtype, options text) LANGUAGE sql STABLE AS $$
  SELECT seqrelid::regclass, a.attname, CASE d.deptype WHEN 'i' THEN a.attidentity END, seqtypid::regtype,
    format('INCREMENT %s MINVALUE %s MAXVALUE %s START %s CACHE %s %sCYCLE', seqincrement, seqmin, seqmax, seqstart,
      seqcache, CASE WHEN NOT seqcycle THEN 'NO ' END)
  FROM pg_depend d
    JOIN pg_sequence ON seqrelid = d.objid
    JOIN pg_attribute a ON a.attrelid = id AND a.attnum = d.refobjsubid
  WHERE d.classid = 'pg_class'::regclass AND d.refclassid = 'pg_class'::regclass AND d.refobjid = id
    AND d.deptype IN ('a', 'i')
$$;

-- A table's memberships in users' publications. Versions before 15 lack two columns, whose names then refer
-- to `absent`.
CREATE FUNCTION {schema}.memberships(id oid)
RETURNS TABLE (key text, statement text) LANGUAGE sql STABLE {portable} AS $$
  SELECT 'publication ' || pubname,
    format('DO %L',
      format(
        'BEGIN IF NOT EXISTS (SELECT FROM pg_publication WHERE pubname = %1$L) THEN RETURN; END IF; '
        'BEGIN ALTER PUBLICATION %1$I DROP TABLE ONLY %2$s; EXCEPTION WHEN undefined_object THEN NULL; END; '
        'EXECUTE %3$L; END',
        pubname, id::regclass,
        concat(format('ALTER PUBLICATION %I ADD TABLE ONLY %s', pubname, id::regclass),
          (
            SELECT ' (' || string_agg(quote_ident(attname), ', ' ORDER BY attnum) || ')'
            FROM pg_attribute WHERE attrelid = id AND attnum = ANY (member.prattrs)
          ),
          ' WHERE (' || pg_get_expr(member.prqual, id) || ')')))
  FROM (SELECT NULL::pg_node_tree AS prqual, NULL::int2vector AS prattrs) AS absent,
    LATERAL (SELECT prpubid, prqual, prattrs FROM pg_publication_rel WHERE prrelid = id) AS member
    JOIN pg_publication p ON p.oid = prpubid
  WHERE pubname NOT IN ({subscriptions}, {schema_name} || '_list') AND NOT puballtables
$$;

-- Everything else about a relation. Parts are created in the order of their `stage`, and removed in the opposite order.
-- `role` is NULL where the superuser may run the statement. Parts from stage 10 on would harm the copy of the rows or
-- need them. A foreign key is a part of both of its tables; `other` is the other one.
CREATE FUNCTION {schema}.parts(id oid)
RETURNS TABLE (key text, state text, stage int, statement text, removal text, role name, other jsonb)
LANGUAGE sql STABLE {portable} AS $$
  WITH r AS (
    SELECT *, oid::regclass AS name, 'ALTER TABLE ' || oid::regclass AS alter_table, pg_get_userbyid(relowner) AS owner
    FROM pg_class WHERE oid = id
  ),
  a AS (
    SELECT a.*, format('ALTER TABLE ONLY %s ALTER %I ', r.name, a.attname) AS alter_column
    FROM r, pg_attribute a WHERE a.attrelid = id AND a.attnum > 0 AND NOT a.attisdropped
  ),
  part(key, stage, statement, removal, role, other) AS (
    SELECT 'sequence ' || sequence, 1,
      format(
        'CREATE SEQUENCE IF NOT EXISTS %1$s; ALTER SEQUENCE %1$s AS %2$s %3$s RESTART; '
        'ALTER SEQUENCE %1$s OWNER TO %4$I; ALTER SEQUENCE %1$s OWNED BY %5$s.%6$I',
        sequence, type, options, owner, r.name, of_column),
      NULL, NULL::name, NULL::oid
    FROM r, {schema}.own_sequences(id)
    WHERE identity IS NULL
    UNION ALL
    SELECT 'not null ' || attname, 2, format('%s ALTER %I SET NOT NULL', alter_table, attname),
      format('%s ALTER %I DROP NOT NULL', alter_table, attname), owner, NULL
    FROM r, a WHERE attnotnull AND attnum <> ALL ({schema}.unvalidated_not_null(id))
    UNION ALL
    SELECT 'unvalidated not null ' || conname, 10,
      format('%s ADD CONSTRAINT %I %s', alter_table, conname, pg_get_constraintdef(k.oid)),
      format('%s DROP CONSTRAINT IF EXISTS %I', alter_table, conname), owner, NULL
    FROM r, pg_constraint k WHERE conrelid = id AND contype = 'n' AND NOT convalidated AND conislocal
    UNION ALL
    SELECT 'default ' || attname, 2, alter_column || 'SET DEFAULT ' || pg_get_expr(adbin, id),
      alter_column || 'DROP DEFAULT', owner, NULL
    FROM r, a JOIN pg_attrdef ON adrelid = id AND adnum = attnum
    WHERE @attgenerated(a) = ''
    UNION ALL
    SELECT 'statistics target ' || attname, 2, alter_column || 'SET STATISTICS ' || attstattarget,
      alter_column || 'SET STATISTICS -1', NULL, NULL
    FROM a WHERE attstattarget >= 0
    UNION ALL
    SELECT 'storage ' || attname, 2, alter_column || 'SET STORAGE ' || (kinds ->> attstorage::text),
      alter_column || 'SET STORAGE ' || (kinds ->> typstorage::text), NULL, NULL
    FROM r, a JOIN pg_type t ON t.oid = atttypid, jsonb_object('{p,PLAIN,e,EXTERNAL,m,MAIN,x,EXTENDED}') AS kinds
    WHERE attstorage <> typstorage AND relkind <> 'v'
    UNION ALL
    SELECT 'option ' || option_name, 2, format('%s SET (%I = %L)', alter_table, option_name, option_value),
      format('%s RESET (%I)', alter_table, option_name), NULL, NULL
    FROM r, pg_options_to_table(reloptions)
    UNION ALL
    SELECT 'row security ' || verb, 2, format('%s %s ROW LEVEL SECURITY', alter_table, verb),
      format('%s %s ROW LEVEL SECURITY', alter_table, opposite), NULL, NULL
    FROM r,
      LATERAL (
        VALUES (relrowsecurity, 'ENABLE', 'DISABLE'), (relforcerowsecurity, 'FORCE', 'NO FORCE')
      ) AS flag(is_set, verb, opposite)
    WHERE is_set
    UNION ALL
    -- A partitioned index is invalid while some partitions lack it. It comes after them, so that this stays so.
    SELECT 'constraint ' || conname, CASE WHEN NOT indisvalid THEN 8 WHEN convalidated THEN 3 ELSE 10 END,
      format('ALTER TABLE %s%s ADD CONSTRAINT %I %s', CASE WHEN NOT indisvalid THEN 'ONLY ' END, r.name, conname,
        pg_get_constraintdef(k.oid)),
      format('%s DROP CONSTRAINT IF EXISTS %I CASCADE', alter_table, conname),
      CASE WHEN contype = 'c' OR {schema}.has_user_code('pg_class'::regclass, ARRAY[conindid]) THEN owner END, NULL
    FROM r, pg_constraint k LEFT JOIN pg_index ON indexrelid = conindid
    WHERE conrelid = id AND contype IN ('c', 'p', 'u', 'x')
    UNION ALL
    SELECT 'attached index ' || inhrelid::regclass, 9,
      format('ALTER INDEX %s ATTACH PARTITION %s', inhparent::regclass, inhrelid::regclass), NULL,
      CASE WHEN {schema}.has_user_code('pg_class'::regclass, ARRAY[inhrelid]) THEN owner END, NULL
    FROM r, pg_index i JOIN pg_inherits ON inhrelid = i.indexrelid JOIN pg_index above ON above.indexrelid = inhparent
    WHERE i.indrelid = id AND (i.indisvalid OR relkind = 'p') AND NOT above.indisvalid
    UNION ALL
    SELECT 'index ' || indexrelid::regclass, CASE WHEN indisvalid THEN 3 ELSE 8 END,
      overlay(
        definition PLACING ' ON ' FROM length(head) + 1 FOR CASE WHEN relkind = 'p' AND indisvalid THEN 9 ELSE 4 END),
      format('DROP INDEX IF EXISTS %s CASCADE', indexrelid::regclass),
      CASE WHEN {schema}.has_user_code('pg_class'::regclass, ARRAY[indexrelid]) THEN owner END, NULL
    FROM r, pg_index, pg_get_indexdef(indexrelid) AS definition,
      substring(definition FROM '^CREATE (?:UNIQUE )?INDEX (?:(?:"[^"]*")+|[^" ]+)') AS head
    WHERE indrelid = id AND (indisvalid OR relkind = 'p')
      AND NOT EXISTS (
        SELECT FROM pg_constraint WHERE conrelid = id AND conindid = indexrelid AND contype IN ('p', 'u', 'x')
      )
    -- The comment of the row type has the identity that identity.rs has replaced.
    UNION ALL
    SELECT 'replica identity', CASE relkind WHEN 'p' THEN 9 ELSE 4 END,
      set_identity
        || CASE original WHEN 'f' THEN 'FULL' WHEN 'n' THEN 'NOTHING' ELSE 'USING INDEX ' || quote_ident(of_index) END,
      set_identity || 'DEFAULT', NULL, NULL
    FROM r, format('COMMENT ON TYPE %s IS NULL; %s REPLICA IDENTITY ', reltype::regtype, alter_table) AS set_identity,
      LATERAL (
        SELECT coalesce(
            substring(
              obj_description(reltype, 'pg_type') FROM '^pgleap: replica identity was (.), is ' || relreplident::text),
            relreplident::text),
          (SELECT c.relname FROM pg_index JOIN pg_class c ON c.oid = indexrelid WHERE indrelid = id AND indisreplident)
      ) AS i(original, of_index)
    WHERE relkind IN ('r', 'p') AND (original IN ('f', 'n') OR original = 'i' AND of_index IS NOT NULL)
    UNION ALL
    SELECT 'statistics ' || s.oid_name, 4, pg_get_statisticsobjdef(s.oid), 'DROP STATISTICS IF EXISTS ' || s.oid_name,
      pg_get_userbyid(stxowner), NULL
    FROM (
      SELECT oid, stxowner, format('%s.%I', stxnamespace::regnamespace, stxname) AS oid_name
      FROM pg_statistic_ext WHERE stxrelid = id
    ) AS s
    UNION ALL
    SELECT 'policy ' || polname, 4,
      concat(
        format('CREATE POLICY %I ON %s AS %s FOR %s TO %s', polname, r.name,
          CASE WHEN polpermissive THEN 'PERMISSIVE' ELSE 'RESTRICTIVE' END,
          jsonb_object('{*,ALL,r,SELECT,a,INSERT,w,UPDATE,d,DELETE}') ->> polcmd::text,
          CASE polroles WHEN '{0}' THEN 'PUBLIC' ELSE array_to_string(polroles::regrole[], ', ') END),
        ' USING (' || pg_get_expr(polqual, id) || ')', ' WITH CHECK (' || pg_get_expr(polwithcheck, id) || ')'),
      format('DROP POLICY IF EXISTS %I ON %s', polname, r.name), owner, NULL
    FROM r, pg_policy WHERE polrelid = id
    UNION ALL
    SELECT 'comment ' || object, CASE classoid WHEN 'pg_class'::regclass THEN 9 ELSE 12 END,
      format('COMMENT ON %s IS %L', object, description), format('COMMENT ON %s IS NULL', object), NULL, other
    FROM (
        SELECT tableoid, oid, NULL::oid FROM pg_class WHERE oid = id
        UNION ALL
        SELECT r.tableoid, indexrelid, NULL
        FROM pg_class r, pg_index WHERE r.oid = id AND indrelid = id AND (indisvalid OR relkind = 'p')
        UNION ALL
        SELECT tableoid, oid, nullif(CASE conrelid WHEN id THEN confrelid ELSE conrelid END, 0)
        FROM pg_constraint
        WHERE id IN (conrelid, confrelid)
          AND (contype IN ('c', 'p', 'u', 'x') OR contype = 'f' AND @conparentid(pg_constraint) = 0)
        UNION ALL SELECT tableoid, oid, NULL FROM pg_trigger
        WHERE tgrelid = id AND NOT tgisinternal AND @tgparentid(pg_trigger) = 0
        UNION ALL SELECT tableoid, oid, NULL FROM pg_rewrite WHERE ev_class = id
        UNION ALL SELECT tableoid, oid, NULL FROM pg_policy WHERE polrelid = id
      ) AS described(classoid, objoid, other)
      JOIN pg_description USING (classoid, objoid),
      pg_identify_object(classoid, objoid, objsubid) AS o,
      concat(CASE WHEN objsubid > 0 THEN 'column' ELSE replace(o.type, 'table constraint', 'constraint') END, ' ',
        o.identity) AS object
    UNION ALL
    -- What a role other than the owner has granted comes later, and in the original order.
    SELECT concat_ws(' ', privilege, grantee_name, 'by ' || other_grantor),
      CASE WHEN other_grantor IS NULL THEN 4 ELSE 7 END,
      format('GRANT %s TO %s%s', privilege, grantee_name, CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END),
      format('REVOKE %s FROM %s CASCADE', privilege, grantee_name), other_grantor, NULL
    FROM (
        SELECT coalesce(relacl, acldefault('r', relowner)), ' ON ' || name FROM r
        UNION ALL SELECT attacl, format(' (%I) ON %s', attname, r.name) FROM r, a
        UNION ALL
        SELECT {schema}.real_acl(sequence, relkind, relacl, relowner), ' ON SEQUENCE ' || sequence
        FROM {schema}.own_sequences(id) JOIN pg_class ON oid = sequence
      ) AS o(acl, object),
      aclexplode(nullif(acl, '{}')), concat(privilege_type, object) AS privilege,
      LATERAL (
        SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END,
          (SELECT rolname FROM r, pg_authid u WHERE u.oid = grantor AND grantor <> relowner AND NOT rolsuper)
      ) AS g(grantee_name, other_grantor)
    WHERE (privilege_type <> 'MAINTAIN' OR grantee <> (SELECT relowner FROM r))
      AND grantee IS DISTINCT FROM (SELECT {schema}.worker())
    UNION ALL
    SELECT 'parent ' || parent, 5,
      CASE
        WHEN relispartition
          THEN format('ALTER TABLE %s ATTACH PARTITION %s %s', parent, r.name, pg_get_expr(relpartbound, id))
        ELSE format('%s INHERIT %s', alter_table, parent)
      END,
      CASE
        WHEN relispartition THEN format('ALTER TABLE %s DETACH PARTITION %s', parent, r.name)
        ELSE format('%s NO INHERIT %s', alter_table, parent)
      END,
      CASE WHEN relispartition AND NOT {schema}.has_other_owner(id) THEN owner END, NULL
    FROM r, (SELECT inhparent::regclass FROM pg_inherits WHERE inhrelid = id ORDER BY inhseqno) AS p(parent)
    -- Those of stage 6 are never removed, because a recorded definition may lack them.
    UNION ALL SELECT m.key, 6, m.statement, NULL, NULL, NULL FROM {schema}.memberships(id) AS m
    -- INHERIT leaves columns and constraints local, so that they would remain when the parent drops them.
    UNION ALL
    SELECT 'inherited column ' || attname, 6,
      format(
        'WITH a AS (UPDATE pg_attribute SET attislocal = %L WHERE (attrelid, attname) = (%L::regclass, %L) '
        'AND attinhcount > 0 RETURNING attrelid, attnum, attislocal) '
        'UPDATE pg_constraint SET conislocal = attislocal FROM a '
        'WHERE (conrelid, contype, conkey[1]) = (attrelid, ''n'', attnum) AND coninhcount > 0',
        attislocal, r.name, attname),
      NULL, NULL, NULL
    FROM r, a WHERE attinhcount > 0 AND NOT relispartition
    UNION ALL
    SELECT 'inherited constraint ' || conname, 12,
      format(
        'UPDATE pg_constraint SET conislocal = %L WHERE (conrelid, conname) = (%L::regclass, %L) AND coninhcount > 0',
        conislocal, r.name, conname),
      NULL, NULL, NULL
    FROM r, pg_constraint WHERE conrelid = id AND coninhcount > 0 AND NOT relispartition
    UNION ALL
    SELECT 'unlogged sequence ' || sequence, 6, format('ALTER SEQUENCE %s SET UNLOGGED', sequence), NULL, NULL, NULL
    FROM {schema}.own_sequences(id) JOIN pg_class ON oid = sequence WHERE relpersistence = 'u'
    UNION ALL
    SELECT 'type', 6, format('%s OF %s', alter_table, reloftype::regtype), NULL, NULL, NULL FROM r WHERE reloftype <> 0
    UNION ALL
    SELECT format('target %s of %s', attnum, indexrelid::regclass), 6,
      format('ALTER INDEX %s ALTER %s SET STATISTICS %s', indexrelid::regclass, attnum, attstattarget), NULL, NULL, NULL
    FROM pg_index JOIN pg_attribute ON attrelid = indexrelid
    WHERE indrelid = id AND indisvalid AND attstattarget >= 0 AND indkey[attnum - 1] = 0
    UNION ALL
    SELECT format('option %s of %s', option_name, attname), 6,
      alter_column || format('SET (%I = %L)', option_name, option_value), NULL, NULL, NULL
    FROM a, pg_options_to_table(attoptions)
    WHERE option_name <> 'pg_attver'
    UNION ALL
    SELECT 'option toast.' || option_name, 6, format('%s SET (toast.%I = %L)', alter_table, option_name, option_value),
      NULL, NULL, NULL
    FROM r JOIN pg_class t ON t.oid = r.reltoastrelid, pg_options_to_table(t.reloptions)
    UNION ALL
    SELECT 'compression ' || attname, 6,
      alter_column || 'SET COMPRESSION ' || CASE method WHEN 'p' THEN 'pglz' ELSE 'lz4' END, NULL, NULL, NULL
    FROM (SELECT ''::"char" AS attcompression) AS absent,
      LATERAL (SELECT attname, alter_column, attcompression AS method FROM a) AS c
    WHERE method IN ('p', 'l')
    UNION ALL
    SELECT 'tablespace of ' || indexrelid::regclass, CASE WHEN indisvalid THEN 6 ELSE 9 END, move, NULL, NULL, NULL
    FROM r, pg_index, {schema}.move_index(indexrelid) AS move
    WHERE indrelid = id AND (indisvalid OR relkind = 'p') AND move IS NOT NULL
    UNION ALL
    SELECT 'clustered index', 6, format('%s CLUSTER ON %I', alter_table, x.relname), NULL, NULL, NULL
    FROM r, pg_index JOIN pg_class x ON x.oid = indexrelid
    WHERE indrelid = id AND indisclustered AND indisvalid
    -- The provider has accepted the label on the publisher, and may not be loaded in an apply worker.
    UNION ALL
    SELECT concat_ws(' ', 'security label', provider, attname), 6,
      format(
        'DELETE FROM pg_seclabel WHERE (objoid, classoid, objsubid, provider) = (%1$s); '
        'INSERT INTO pg_seclabel VALUES (%1$s, %2$L)',
        format(
          '%1$L::regclass, ''pg_class''::regclass, '
          'coalesce((SELECT attnum FROM pg_attribute WHERE attrelid = %1$L::regclass AND attname = %2$L), 0), %3$L',
          r.name, attname, provider),
        label),
      NULL, NULL, NULL
    FROM r, pg_seclabel LEFT JOIN a ON attnum = objsubid
    WHERE objoid = id AND classoid = 'pg_class'::regclass
    -- Before any grant, which would be recorded as an initial privilege.
    UNION ALL
    SELECT 'extension', 1,
      format('ALTER EXTENSION %I ADD %s %s', extname, (pg_identify_object(classid, id, 0)).type, r.name),
      NULL, NULL, NULL
    FROM r, pg_depend JOIN pg_extension e ON e.oid = refobjid
    WHERE classid = 'pg_class'::regclass AND objid = id AND deptype = 'e'
    UNION ALL
    SELECT 'extension configuration', 6,
      format(
        'UPDATE pg_extension SET extconfig = extconfig || %1$L::regclass::oid, '
        'extcondition = extcondition || %2$L::text '
        'WHERE extname = %3$L AND (%1$L::regclass::oid = ANY (extconfig)) IS NOT TRUE',
        r.name, extcondition[array_position(extconfig, id)], extname),
      NULL, NULL, NULL
    FROM r, pg_extension WHERE id = ANY (extconfig)
    UNION ALL
    SELECT kind || ' ' || fired.name, 10,
      definition
        || CASE
          WHEN enabled = 'O' THEN ''
          ELSE format('; %s %s %s %I', alter_table,
            jsonb_object('{D,DISABLE,R,ENABLE REPLICA,A,ENABLE ALWAYS}') ->> enabled::text, kind, fired.name)
        END,
      format('DROP %s IF EXISTS %I ON %s', kind, fired.name, r.name), CASE WHEN has_expression THEN owner END, NULL
    FROM r,
      (
        SELECT 'TRIGGER', tgname, tgenabled, @triggerdef(oid), tgqual IS NOT NULL
        FROM pg_trigger
        WHERE tgrelid = id AND NOT tgisinternal AND @tgparentid(pg_trigger) = 0
          AND NOT {schema}.is_own_trigger(tgfoid)
        UNION ALL
        SELECT 'RULE', rulename, ev_enabled, rtrim(pg_get_ruledef(oid), ';'), true
        FROM pg_rewrite WHERE ev_class = id AND rulename <> '_RETURN'
      ) AS fired(kind, name, enabled, definition, has_expression)
    -- Before version 15, the triggers that partitions inherit are internal.
    UNION ALL
    SELECT 'inherited trigger ' || tgname, 11,
      format('ALTER TABLE ONLY %s %s TRIGGER %I', r.name,
        jsonb_object('{O,ENABLE,D,DISABLE,R,ENABLE REPLICA,A,ENABLE ALWAYS}') ->> tgenabled::text, tgname),
      NULL, NULL, NULL
    FROM r, pg_trigger WHERE tgrelid = id AND @tgparentid(pg_trigger) <> 0 AND (NOT tgisinternal OR tgfoid >= 16384)
    -- The publisher has validated the key. Only a partitioned table has to do that again, as its owner.
    UNION ALL
    SELECT format('foreign key %s of %s', conname, of_table), 11,
      format('ALTER TABLE %s ADD CONSTRAINT %I %s', of_table, conname, pg_get_constraintdef(k.oid))
        || CASE
          WHEN convalidated AND c.relkind = 'r'
            THEN format(' NOT VALID; SELECT {schema}.declare_valid(%L::regclass, %L)', of_table, conname)
          ELSE ''
        END,
      format('ALTER TABLE %s DROP CONSTRAINT IF EXISTS %I', of_table, conname),
      CASE c.relkind WHEN 'p' THEN pg_get_userbyid(c.relowner) END,
      CASE conrelid WHEN id THEN confrelid ELSE conrelid END
    FROM pg_constraint k JOIN pg_class c ON c.oid = conrelid, LATERAL (SELECT conrelid::regclass) AS t(of_table)
    WHERE contype = 'f' AND @conparentid(k) = 0 AND id IN (conrelid, confrelid)
  )
  SELECT replace(key, '"', ''),
    replace(CASE WHEN key LIKE 'comment %' OR stage = 6 THEN statement ELSE {schema}.normalized(statement) END,
      '"', ''),
    stage, statement, removal, role, CASE WHEN other IS NOT NULL THEN {schema}.names(ARRAY[other]) -> 0 END
  FROM part
$$;

-- The names of a table's NOT NULL constraints, by column. They exist from version 18 on.
CREATE FUNCTION {schema}.not_null_names(id oid) RETURNS jsonb LANGUAGE sql STABLE AS $$
  SELECT coalesce(jsonb_object_agg(attname, conname), '{}')
  FROM pg_constraint JOIN pg_attribute ON (attrelid, attnum) = (conrelid, conkey[1])
  WHERE conrelid = id AND contype = 'n' AND convalidated
$$;

CREATE FUNCTION {schema}.rename_not_null(id oid, names jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE one record;
BEGIN
  FOR one IN SELECT * FROM jsonb_each_text({schema}.not_null_names(id)) WHERE value <> names ->> key LOOP
    BEGIN
      EXECUTE format('ALTER TABLE %s RENAME CONSTRAINT %I TO %I', id::regclass, one.value, names ->> one.key);
    -- The name is taken, the constraint is inherited, or a child has another name for it. The rows matter more.
    EXCEPTION WHEN duplicate_object OR invalid_table_definition OR undefined_object THEN NULL;
    END;
  END LOOP;
END $$;

-- A table with its descendants and the views that depend on them, each after what it depends on. Materialized views are
-- included if their rows can be sent.
CREATE FUNCTION {schema}.definitions(root oid) RETURNS jsonb LANGUAGE sql STABLE {portable} AS $$
  WITH RECURSIVE family(id, depth) AS (
    SELECT root, 0 UNION SELECT inhrelid, depth + 1 FROM family JOIN pg_inherits ON inhparent = id
  ),
  dependent(id, depth) AS (
    SELECT * FROM family
    UNION
    SELECT v.oid, depth + 100
    FROM dependent
      JOIN pg_depend d ON d.classid = 'pg_rewrite'::regclass AND d.refclassid = 'pg_class'::regclass AND d.refobjid = id
      JOIN pg_rewrite w ON w.oid = d.objid AND w.rulename = '_RETURN'
      JOIN pg_class v ON v.oid = w.ev_class AND v.oid <> id
    WHERE depth < 10000 AND (v.relkind = 'v' OR pg_table_size(v.oid) <= {later})
  )
  SELECT jsonb_agg(
    jsonb_build_object(
      'name', {schema}.names(ARRAY[id]) -> 0,
      'kind', relkind,
      'owner', pg_get_userbyid(relowner),
      'shape', {schema}.shape(id),
      'not_null_names', {schema}.not_null_names(id),
      'ancestors', {schema}.names({schema}.ancestors(id)),
      'has_other_owner', {schema}.has_other_owner(id),
      'published', EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = id AND prpubid = {schema}.publication()),
      'statement', CASE relkind
        WHEN 'v' THEN format('CREATE VIEW %s AS %s', id::regclass, pg_get_viewdef(id))
        WHEN 'm'
          THEN format('CREATE MATERIALIZED VIEW %s%s%s AS %s WITH NO DATA', id::regclass,
            (SELECT ' USING ' || quote_ident(amname) FROM pg_am WHERE oid = relam AND amname <> 'heap'),
            (SELECT ' TABLESPACE ' || quote_ident(spcname) FROM pg_tablespace WHERE oid = reltablespace),
            rtrim(pg_get_viewdef(id), ';'))
        ELSE concat({schema}.create_table(id),
          (
            SELECT string_agg(
              format('; ALTER TABLE %s ALTER %I ADD GENERATED %s AS IDENTITY (SEQUENCE NAME %s %s)', id::regclass,
                of_column, CASE identity WHEN 'a' THEN 'ALWAYS' ELSE 'BY DEFAULT' END, sequence, options),
              '')
            FROM {schema}.own_sequences(id) WHERE identity IS NOT NULL
          ))
      END,
      'role', CASE
        WHEN relkind IN ('v', 'm')
              AND {schema}.has_user_code('pg_rewrite'::regclass, ARRAY(SELECT oid FROM pg_rewrite WHERE ev_class = id))
            OR (relkind = 'p' OR generated <> '{}')
              AND ({schema}.has_user_code('pg_class'::regclass, ARRAY[id])
                OR {schema}.has_user_code('pg_attrdef'::regclass, generated))
          THEN pg_get_userbyid(relowner)
      END,
      'parts', (SELECT jsonb_agg(to_jsonb(p) - 'removal') FROM {schema}.parts(id) AS p))
    ORDER BY depth, id)
  FROM (SELECT id, max(depth) AS depth FROM dependent GROUP BY id) AS found
    JOIN pg_class ON oid = id AND relkind IN ('r', 'p', 'v', 'm') AND relpersistence <> 't',
    LATERAL (
      SELECT ARRAY(
        SELECT d.oid FROM pg_attrdef d JOIN pg_attribute ON attrelid = id AND attnum = adnum
        WHERE adrelid = id AND @attgenerated(pg_attribute) <> ''
      )
    ) AS g(generated)
$$;

CREATE FUNCTION {schema}.run_part(part jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  IF part ->> 'role' IS NULL THEN EXECUTE {schema}.in_own_syntax(part ->> 'statement');
  ELSE PERFORM {schema}.run_as((part ->> 'role')::name, part ->> 'statement', '{"search_path": "pg_catalog"}'); END IF;
  -- See `screen_part`.
  IF part ? 'validated' THEN
    PERFORM {schema}.declare_valid((part #>> '{validated,0}')::regclass, (parse_ident(part #>> '{validated,1}'))[1]);
  END IF;
END $$;

CREATE FUNCTION {schema}.give_relation(id oid, owner text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
  PERFORM {schema}.give('TABLE ' || id::regclass, relnamespace::regnamespace::text, owner) FROM pg_class WHERE oid = id;
END $$;

-- Makes the relations as their definitions say. Before the copy, it empties the tables and leaves the late parts out.
-- A view that exists is left alone. So is a foreign key whose other table is not usable; that table brings it along.
CREATE FUNCTION {schema}.establish(definitions jsonb, before_copy boolean) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  definition jsonb;
  id oid;
  ids oid[] := '{}';
  wanted jsonb[] := '{}';
  -- The memberships that only the subscriber has survive a recreation too.
  own jsonb[] := ARRAY(
    SELECT to_jsonb(m)
    FROM jsonb_array_elements(definitions) AS d, {schema}.relation(d -> 'name') AS t, {schema}.memberships(t) AS m
    WHERE before_copy AND NOT d -> 'parts' @> jsonb_build_array(jsonb_build_object('key', replace(m.key, '"', '')))
  );
  -- By table: the publisher's names, or else the present ones.
  not_null_names jsonb := (
    SELECT jsonb_object_agg(d ->> 'name',
      {schema}.not_null_names({schema}.relation(d -> 'name')) || coalesce(d -> 'not_null_names', '{}'))
    FROM jsonb_array_elements(definitions) AS d
  );
  former oid[] := ARRAY(SELECT {schema}.relation(d -> 'name') FROM jsonb_array_elements(definitions) AS d);
  -- A NOT VALID constraint cannot wait for the copy if a parent that is not copied requires it.
  required text[] := ARRAY(
    SELECT CASE contype WHEN 'c' THEN 'constraint ' ELSE 'unvalidated not null ' END || replace(conname, '"', '')
    FROM jsonb_array_elements(definitions) AS d, jsonb_array_elements(nullif(d -> 'ancestors', 'null')) AS name,
      {schema}.relation(name) AS parent JOIN pg_constraint ON conrelid = parent
    WHERE array_position(former, parent) IS NULL AND contype IN ('c', 'n') AND NOT convalidated AND NOT connoinherit
  );
  one record;
BEGIN
  IF {schema}.has_remote() THEN definitions := {schema}.screen_definitions(definitions); END IF;
  PERFORM {schema}.set_muted(false);
  IF before_copy THEN PERFORM {schema}.drop_misshapen(definitions); END IF;
  FOR definition IN SELECT * FROM jsonb_array_elements(definitions) LOOP
    id := {schema}.relation(definition -> 'name');
    CONTINUE WHEN definition ->> 'kind' IN ('v', 'm') AND (id IS NOT NULL OR before_copy);
    IF id IS NULL THEN
      PERFORM {schema}.run_part(definition);
      id := {schema}.relation(definition -> 'name');
    ELSIF before_copy AND definition ->> 'kind' = 'r' THEN
      PERFORM {schema}.restore_checks(id, {schema}.empty_without_checks(id, false));
    END IF;
    PERFORM {schema}.give_relation(id, definition ->> 'owner');
    -- Before it inherits them. A new partition takes its parent's names, as with PARTITION OF.
    PERFORM {schema}.rename_not_null(id, {schema}.not_null_names({schema}.relation(definition #> '{ancestors,0}'))
      || (not_null_names -> (definition ->> 'name')));
    ids := ids || id;
    wanted := array_append(wanted, to_jsonb(ARRAY(
      SELECT CASE WHEN p ->> 'key' = ANY (required) THEN p || '{"stage": 3}' ELSE p END
      FROM jsonb_array_elements(nullif(definition -> 'parts', 'null')) AS p
    )));
  END LOOP;
  PERFORM {schema}.refuse_untrusted_partitions(
    ids || ARRAY(
      SELECT {schema}.relation(name)
      FROM jsonb_array_elements(definitions) AS d, jsonb_array_elements(nullif(d -> 'ancestors', 'null')) AS name
      WHERE name <> 'null'
    ),
    ARRAY(
      SELECT {schema}.relation(p -> 'other')
      FROM unnest(wanted) AS w, jsonb_array_elements(w) AS p
      WHERE p -> 'other' <> 'null'
    ),
    definitions @> '[{"has_other_owner": true}]'
      OR EXISTS (SELECT FROM unnest(ids) AS t WHERE {schema}.has_other_owner(t)));
  FOR one IN
    SELECT p.removal AS statement, CASE WHEN p.stage IN (5, 7) THEN p.role END AS role
    FROM unnest(ids, wanted) WITH ORDINALITY AS r(id, parts, at), {schema}.parts(r.id) WITH ORDINALITY AS p
    WHERE p.removal IS NOT NULL AND NOT {schema}.is_unusable({schema}.relation(p.other), ids)
      AND (before_copy AND p.stage = 10 AND p.key <> ALL (required)
        OR NOT r.parts @> jsonb_build_array(jsonb_build_object('key', p.key, 'state', p.state)))
    ORDER BY p.stage DESC, r.at, p.ordinality DESC
  LOOP
    PERFORM {schema}.run_part(to_jsonb(one));
  END LOOP;
  -- Partitions come first, so that the parent's indexes and constraints adopt theirs.
  FOR one IN
    SELECT DISTINCT (p ->> 'stage')::int AS stage, r.at, r.id
    FROM unnest(ids, wanted) WITH ORDINALITY AS r(id, parts, at), jsonb_array_elements(r.parts) AS p
    WHERE NOT before_copy OR (p ->> 'stage')::int < 10
    ORDER BY 1, 2 DESC
  LOOP
    FOREACH definition IN ARRAY ARRAY(
      SELECT p FROM jsonb_array_elements(wanted[one.at]) AS p
      WHERE (p ->> 'stage')::int = one.stage
        AND (p ->> 'key', p ->> 'state') NOT IN (SELECT key, state FROM {schema}.parts(one.id))
        AND NOT {schema}.is_unusable({schema}.relation(p -> 'other'), ids)
    ) LOOP
      CONTINUE WHEN definition ->> 'key' LIKE 'MAINTAIN %' AND current_setting('server_version_num')::int < 170000;
      CONTINUE WHEN definition ->> 'key' LIKE 'compression %' AND {schema}.major() < 14;
      CONTINUE WHEN definition ->> 'key' LIKE 'unlogged sequence %' AND {schema}.major() < 15;
      CONTINUE WHEN definition ->> 'key' LIKE 'unvalidated not null %' AND {schema}.major() < 18;
      PERFORM {schema}.run_part(definition);
    END LOOP;
  END LOOP;
  PERFORM {schema}.run_part(m) FROM unnest(own) AS m;
  IF before_copy THEN
    -- A view with GROUP BY may need a primary key.
    PERFORM {schema}.establish(jsonb_agg(d), false)
    FROM jsonb_array_elements(definitions) AS d WHERE d ->> 'kind' IN ('v', 'm') HAVING count(*) > 0;
    PERFORM {schema}.set_muted(false);
    -- For the agent's event.
    PERFORM {schema}.set_task(ids[1], 'RESYNC', 'stale',
      jsonb_build_object('recreated', string_agg(t::regclass::text, ', ')))
    FROM jsonb_array_elements(definitions) AS d, {schema}.relation(d -> 'name') AS t
    WHERE array_position(former, t) IS NULL HAVING count(*) > 0;
  END IF;
  PERFORM {schema}.renew_identity(t) FROM unnest({schema}.logged(ids)) AS t;
  PERFORM {schema}.note_triggers(ARRAY(SELECT oid FROM pg_trigger WHERE tgrelid = ANY (ids)), true);
  PERFORM {schema}.set_muted(true);
  DELETE FROM {schema}.local_changes
  WHERE key IN (SELECT p.key FROM unnest(ids) AS t, {schema}.describe('pg_class'::regclass, t) AS p);
END $$;
ALTER FUNCTION {schema}.establish SET pgleap.local = 'internal' SET client_min_messages = error;
