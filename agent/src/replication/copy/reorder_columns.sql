-- Precedes a plain dump. Replaces each table of column_orders.sql as soon as it is created, when nothing depends on it.
-- As in a dump with --binary-upgrade, the replacement has all columns and constraints, and inherits afterwards.
CREATE TEMPORARY TABLE pgleap_orders AS
  SELECT * FROM jsonb_to_recordset({orders}) AS orders(nspname name, relname name, columns name[]);
CREATE INDEX ON pgleap_orders (relname);

CREATE FUNCTION pg_temp.reorder(id regclass, columns name[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  target text := id;
  parents regclass[] := ARRAY(SELECT inhparent FROM pg_inherits WHERE inhrelid = id ORDER BY inhseqno);
  parent regclass;
  inherited_columns name[] := ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = id AND NOT attislocal);
  inherited_constraints name[] := ARRAY(SELECT conname FROM pg_constraint WHERE conrelid = id AND NOT conislocal);
  elements text[] := ARRAY(
    SELECT concat_ws(' ', quote_ident(attname), format_type(atttypid, atttypmod),
      (SELECT format('COLLATE %s.%I', collnamespace::regnamespace, collname) FROM pg_collation
        WHERE oid = attcollation),
      CASE WHEN attnotnull THEN 'NOT NULL' END,
      CASE to_jsonb(a) ->> 'attgenerated'
        WHEN 's' THEN 'GENERATED ALWAYS AS (' || expression || ') STORED'
        WHEN 'v' THEN 'GENERATED ALWAYS AS (' || expression || ')'
        ELSE 'DEFAULT (' || expression || ')'
      END)
    FROM pg_attribute a LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum),
      pg_get_expr(adbin, adrelid) AS expression
    WHERE attrelid = id AND attnum > 0 ORDER BY array_position(columns, attname)
  ) || ARRAY(
    SELECT format('CONSTRAINT %I %s', conname, pg_get_constraintdef(oid)) FROM pg_constraint WHERE conrelid = id);
BEGIN
  EXECUTE format('DROP TABLE %1$s; CREATE %2$s TABLE %1$s (%3$s) %4$s', target,
    (SELECT 'UNLOGGED' FROM pg_class WHERE oid = id AND relpersistence = 'u'),
    array_to_string(elements, ', '),
    (SELECT 'WITH (' || string_agg(
        format('%s%I = %L', CASE o.relkind WHEN 't' THEN 'toast.' END, option_name, option_value), ', ') || ')'
      FROM pg_class c JOIN pg_class o ON o.oid IN (c.oid, c.reltoastrelid), pg_options_to_table(o.reloptions)
      WHERE c.oid = id));
  FOREACH parent IN ARRAY parents LOOP
    EXECUTE format('ALTER TABLE %s INHERIT %s', target, parent);
  END LOOP;
  UPDATE pg_attribute SET attislocal = false WHERE attrelid = target::regclass AND attname = ANY (inherited_columns);
  UPDATE pg_constraint SET conislocal = false
  WHERE conrelid = target::regclass AND conname = ANY (inherited_constraints);
END $$;

CREATE FUNCTION pg_temp.reorder_columns()
RETURNS event_trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE one record;
BEGIN
  SELECT c.oid::regclass AS id, relkind, columns INTO one
  FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace JOIN pgleap_orders USING (nspname, relname)
  WHERE c.oid = (SELECT objid FROM pg_event_trigger_ddl_commands() WHERE command_tag = tg_tag AND NOT in_extension)
    AND EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid);
  IF one.relkind = 'f' THEN
    RAISE 'cannot preserve the column order of foreign table %; recreate it with the inherited columns first', one.id;
  ELSIF FOUND THEN
    PERFORM pg_temp.reorder(one.id, one.columns);
  END IF;
END $$;

CREATE EVENT TRIGGER pgleap_reorder_columns ON ddl_command_end WHEN TAG IN ('CREATE TABLE', 'CREATE FOREIGN TABLE')
  EXECUTE PROCEDURE pg_temp.reorder_columns();
ALTER EVENT TRIGGER pgleap_reorder_columns ENABLE ALWAYS;
