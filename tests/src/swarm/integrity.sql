-- Orphans in the catalogs, and flags that contradict them. NULL if there are none.
SELECT string_agg(what, '; ') FROM (
  SELECT format('dependency of %s %s on %s %s', classid::regclass, objid, refclassid::regclass, refobjid) FROM pg_depend
  WHERE classid <> 0 AND (pg_describe_object(classid, objid, 0) IS NULL OR pg_describe_object(refclassid, refobjid, 0) IS NULL)
  UNION ALL
  SELECT format('dependency of %s %s on role %s', classid::regclass, objid, refobjid) FROM pg_shdepend
  WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND (pg_describe_object(classid, objid, 0) IS NULL OR pg_describe_object(refclassid, refobjid, 0) IS NULL)
  UNION ALL
  SELECT format('%s of relation %s', catalog, id) FROM (
    SELECT 'publication', prrelid FROM pg_publication_rel UNION ALL SELECT 'subscription', srrelid FROM pg_subscription_rel
    UNION ALL SELECT 'trigger', tgrelid FROM pg_trigger UNION ALL SELECT 'statistics', starelid FROM pg_statistic
  ) AS entry(catalog, id) WHERE id NOT IN (SELECT oid FROM pg_class)
  UNION ALL
  SELECT 'flags of ' || oid::regclass FROM pg_class c WHERE oid >= 16384 AND (
    NOT relhasindex AND oid IN (SELECT indrelid FROM pg_index) OR NOT relhastriggers AND oid IN (SELECT tgrelid FROM pg_trigger)
    OR relkind = 'r' AND oid IN (SELECT ev_class FROM pg_rewrite WHERE rulename = '_RETURN')
    OR relchecks <> (SELECT count(*) FROM pg_constraint WHERE conrelid = c.oid AND contype = 'c'))
  UNION ALL
  SELECT 'index ' || indexrelid::regclass FROM pg_index WHERE NOT (indisvalid AND indisready AND indislive)
  UNION ALL
  SELECT 'trigger ' || tgname FROM pg_trigger
  WHERE tgisinternal AND (tgenabled <> 'O' OR tgconstraint NOT IN (SELECT oid FROM pg_constraint))
  UNION ALL
  SELECT 'path of ' || proname FROM pg_proc WHERE proconfig::text ~ 'pgleap'
  UNION ALL
  SELECT 'constraint ' || conname FROM pg_constraint
  WHERE conname ~ '^amount_' AND pg_get_constraintdef(oid) <> 'CHECK ((VALUE > 0)) NOT VALID'
  UNION ALL
  SELECT 'row security of ' || relname FROM pg_class WHERE relname ~ '^secure_' AND relrowsecurity <> relforcerowsecurity
  UNION ALL
  SELECT 'privileges of ' || relname FROM pg_class
  WHERE oid = to_regclass('swarm.audit') AND has_table_privilege(relowner, oid, 'DELETE')
    OR relowner NOT IN (SELECT oid FROM pg_roles)
  UNION ALL
  SELECT 'mode of ' || tgname FROM pg_trigger WHERE tgname = 'pay' AND tgenabled <> 'A'
  UNION ALL
  SELECT 'label ' || label FROM pg_seclabel
) AS found(what)
