-- For an SQL_ASCII database. Each % becomes a byte that is invalid in UTF-8.
DO $$ BEGIN EXECUTE replace($script$
  CREATE TYPE drink AS ENUM ('th%');
  CREATE TABLE menu (id int PRIMARY KEY, dish text DEFAULT 'pur%e' CHECK (dish <> '%'), drink drink DEFAULT 'th%');
  CREATE FUNCTION greeting() RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT ''sant%''';
  CREATE VIEW special AS SELECT 'p%che'::text AS dish;
  COMMENT ON TABLE menu IS '%t%';
  INSERT INTO menu VALUES (1);
  COMMENT ON DATABASE $script$ || current_database() || ' IS ''caf%''', '%', E'\351');
END $$;
