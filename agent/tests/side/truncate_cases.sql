-- referenced tables, with later rows in the same transaction
INSERT INTO parent VALUES (1), (2); INSERT INTO child VALUES (1, 1), (2, 2);
BEGIN; INSERT INTO parent VALUES (3); TRUNCATE parent CASCADE; INSERT INTO parent VALUES (1); COMMIT;
-- only the referencing table
INSERT INTO child VALUES (1, 1); TRUNCATE child;
-- partitions, through their parent and alone
INSERT INTO parted VALUES (1), (11); TRUNCATE parted; INSERT INTO parted VALUES (2), (12); TRUNCATE parted_high;
-- inheritance
INSERT INTO base VALUES (1); INSERT INTO derived VALUES (2); TRUNCATE ONLY base;
-- rolled back
INSERT INTO base VALUES (3); BEGIN; SAVEPOINT s; TRUNCATE base; ROLLBACK TO s; INSERT INTO base VALUES (4); COMMIT;
-- in replica mode
SET session_replication_role = replica; TRUNCATE base;
-- with disabled triggers
INSERT INTO base VALUES (5); ALTER TABLE base DISABLE TRIGGER ALL; TRUNCATE base; ALTER TABLE base ENABLE TRIGGER ALL;
-- with triggers that an ordinary owner has disabled
CREATE TABLE owned (id int PRIMARY KEY); ALTER TABLE owned OWNER TO client; SET ROLE client; INSERT INTO owned VALUES (1);
BEGIN; ALTER TABLE owned DISABLE TRIGGER ALL; TRUNCATE owned; ALTER TABLE ONLY public.owned ENABLE TRIGGER ALL; COMMIT;
-- after that
INSERT INTO owned VALUES (2); TRUNCATE owned; INSERT INTO owned VALUES (2); DROP TABLE owned;
-- by an ordinary role, in a function, at another isolation level
INSERT INTO t (v) VALUES ('a'); SET ROLE client;
BEGIN ISOLATION LEVEL SERIALIZABLE; DO $$ BEGIN TRUNCATE t; END $$; COMMIT;
-- a trigger fills its own table again
INSERT INTO seeded VALUES (1), (2) ON CONFLICT DO NOTHING; TRUNCATE seeded;
-- a trigger writes to another table of the statement
TRUNCATE seeded, journal;
-- a new table, in its own transaction and later
BEGIN; CREATE TABLE fresh (id int PRIMARY KEY); INSERT INTO fresh VALUES (1); TRUNCATE fresh; INSERT INTO fresh VALUES (2);
COMMIT; TRUNCATE fresh; INSERT INTO fresh VALUES (3);
-- a renamed and rewritten table
ALTER TABLE fresh RENAME TO "Fr""esh"; VACUUM FULL "Fr""esh"; TRUNCATE "Fr""esh"; INSERT INTO "Fr""esh" VALUES (3);
-- a table that was unlogged meanwhile
ALTER TABLE "Fr""esh" SET UNLOGGED; TRUNCATE "Fr""esh"; INSERT INTO "Fr""esh" VALUES (4);
ALTER TABLE "Fr""esh" SET LOGGED; TRUNCATE "Fr""esh"; INSERT INTO "Fr""esh" VALUES (5);
-- the end
DROP TABLE "Fr""esh"; TRUNCATE parent, child, parted, base;
