-- Sets pgleap.unconvertible to the objects whose names, definitions or comments are invalid in pgleap.encoding.
DO $$
DECLARE
  one record;
  object text;
  objects text[] := '{}';
BEGIN
  FOR one IN
    SELECT * FROM (
      SELECT '', *, 0 FROM (
        SELECT tableoid, oid, nspname::text FROM pg_namespace
        UNION ALL SELECT tableoid, oid, concat(relname, ' ', pg_get_expr(relpartbound, 0)) FROM pg_class
        UNION ALL SELECT tableoid, oid, concat(typname, ' ', typdefault) FROM pg_type
        UNION ALL SELECT 'pg_type'::regclass, enumtypid, enumlabel::text FROM pg_enum
        UNION ALL SELECT tableoid, oid, pg_get_functiondef(oid) FROM pg_proc WHERE @prokind(pg_proc) <> 'a'
        UNION ALL SELECT tableoid, oid, pg_get_expr(adbin, adrelid) FROM pg_attrdef
        UNION ALL SELECT tableoid, oid, concat(conname, ' ', pg_get_expr(conbin, conrelid)) FROM pg_constraint
        UNION ALL SELECT tableoid, oid, pg_get_ruledef(oid) FROM pg_rewrite
        UNION ALL SELECT tableoid, oid, pg_get_triggerdef(oid) FROM pg_trigger WHERE NOT tgisinternal
        UNION ALL
        SELECT 'pg_class'::regclass, indexrelid, concat(pg_get_expr(indexprs, indrelid), pg_get_expr(indpred, indrelid))
        FROM pg_index
        UNION ALL
        SELECT tableoid, oid, concat(polname, pg_get_expr(polqual, polrelid), pg_get_expr(polwithcheck, polrelid))
        FROM pg_policy
        UNION ALL SELECT tableoid, oid, concat(srvname, srvoptions) FROM pg_foreign_server
        UNION ALL SELECT 'pg_user_mapping'::regclass, umid, umoptions::text FROM pg_user_mappings
        UNION ALL SELECT 'pg_class'::regclass, ftrelid, ftoptions::text FROM pg_foreign_table
      ) AS definitions
      WHERE definitions.oid >= 16384
      UNION ALL SELECT '', 'pg_class'::regclass, attrelid, attname::text, attnum FROM pg_attribute
      UNION ALL SELECT 'comment on ', classoid, objoid, description, objsubid FROM pg_description
      UNION ALL SELECT 'security label on ', classoid, objoid, label, objsubid FROM pg_seclabel
      UNION ALL
      SELECT 'comment on ', tableoid, oid, shobj_description(oid, 'pg_database'), 0
      FROM pg_database WHERE datname = current_database()
    ) AS texts(prefix, class, id, content, part)
    WHERE content COLLATE "C" ~ '[^[:ascii:]]'
  LOOP
    BEGIN
      PERFORM convert_to(one.content, current_setting('pgleap.encoding'));
    EXCEPTION WHEN character_not_in_repertoire OR untranslatable_character THEN
      object := pg_describe_object(one.class, one.id, one.part);
      IF getdatabaseencoding() = 'SQL_ASCII' THEN object := encode(convert_to(object, 'SQL_ASCII'), 'escape'); END IF;
      objects := objects || concat(one.prefix, object, ': ', SQLERRM);
      EXIT WHEN cardinality(objects) = 1000;
    END;
  END LOOP;
  PERFORM set_config('pgleap.unconvertible', objects::text, false);
END $$
