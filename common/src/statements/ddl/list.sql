-- Adds `tables` to the list of `publication`. The columns depend on the major version, and version 11 assigns the
-- OIDs itself.
  DECLARE ids oid[];
  BEGIN
    IF current_setting('server_version_num')::int >= 120000 THEN
      ids := ARRAY(SELECT pg_nextoid('pg_publication_rel', 'oid', 'pg_publication_rel_oid_index') FROM unnest(tables));
    END IF;
    WITH listed AS (
      INSERT INTO pg_publication_rel
      SELECT entry.*
      FROM unnest(tables, ids) AS u(t, entry_id),
        jsonb_populate_record(NULL::pg_publication_rel,
          jsonb_build_object('oid', entry_id, 'prpubid', publication, 'prrelid', t, 'prexcept', false)) AS entry
      RETURNING oid, prpubid, prrelid
    )
    INSERT INTO pg_depend (classid, objid, objsubid, refclassid, refobjid, refobjsubid, deptype)
    SELECT 'pg_publication_rel'::regclass, l.oid, 0, of.class, of.id, 0, 'a'
    FROM listed l,
      LATERAL (VALUES ('pg_publication'::regclass, l.prpubid), ('pg_class'::regclass, l.prrelid)) AS of(class, id);
  END;
