-- The parents get columns after their children were created.
CREATE TABLE vehicle (id int PRIMARY KEY CHECK (id > 0), gone int);
CREATE TABLE insured (policy text COLLATE "C" DEFAULT 'none');
CREATE TABLE "truck's" (plate text NOT NULL CHECK (plate <> ''), twice int GENERATED ALWAYS AS (id * 2) STORED)
  INHERITS (vehicle, insured) WITH (fillfactor = 70, toast.autovacuum_enabled = off);
CREATE TABLE tanker (liquid text) INHERITS ("truck's");
ALTER TABLE vehicle ADD color text, DROP gone;
ALTER TABLE insured ADD PRIMARY KEY (policy);
ALTER TABLE "truck's" ADD PRIMARY KEY (id);
ALTER TABLE tanker ADD PRIMARY KEY (id);
INSERT INTO "truck's" (id, plate, color) VALUES (1, 'AB 12', 'red');
CREATE TABLE sold (id int PRIMARY KEY, was "truck's");
INSERT INTO sold SELECT id, t FROM "truck's" t;
ALTER TABLE sold ADD price int DEFAULT 7;
