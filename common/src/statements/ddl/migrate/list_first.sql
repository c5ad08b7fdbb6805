-- Lists the tables of a publication of version 1, which stays FOR ALL TABLES until the migration. With `lock`,
-- this first waits for the transactions that have written to those that it adds.
DO $$
DECLARE
  publication oid := (SELECT oid FROM pg_publication WHERE pubname IN ({subscriptions}) AND puballtables LIMIT 1);
  tables oid[] := ARRAY(
    SELECT t.oid FROM ({publishable}) AS t
    WHERE publication IS NOT NULL
      AND NOT EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = t.oid AND prpubid = publication)
  );
BEGIN
  IF {lock} AND tables <> '{}' THEN
    EXECUTE format('LOCK TABLE ONLY %s IN SHARE MODE', array_to_string(tables::regclass[], ', ONLY '));
  END IF;
  {list_tables}
END $$
