CREATE FUNCTION is_future(timestamptz) RETURNS boolean LANGUAGE sql IMMUTABLE AS 'SELECT $1 > NOW()';
CREATE FUNCTION is_short(text) RETURNS boolean LANGUAGE plpgsql AS 'BEGIN RETURN length($1) < 9; END';
CREATE DOMAIN future AS timestamptz CONSTRAINT bad_domain CHECK (VALUE > now());
COMMENT ON CONSTRAINT bad_domain ON DOMAIN future IS 'it''s kept';
CREATE TABLE checked (
  id int PRIMARY KEY, at timestamptz, utc timestamp, day date, tenant text, "USER" text,
  CONSTRAINT ok_past CHECK (at <= now() + '1 min' AND at > '2000-01-01 UTC'),
  CONSTRAINT ok_swapped CHECK (CURRENT_TIMESTAMP >= at OR at IS NULL),
  CONSTRAINT ok_utc CHECK (utc <= now() AT TIME ZONE 'utc'),
  CONSTRAINT ok_words CHECK ("USER" || id <> 'now() USER' AND id::text <> '' AND random() >= 0),
  CONSTRAINT ok_function CHECK (is_short(tenant)),
  CONSTRAINT ok_age CHECK (age(utc, utc) < '1 year'),
  CONSTRAINT bad_age CHECK (age(utc) < '1 year'),
  CONSTRAINT bad_between CHECK (at BETWEEN now() - interval '1 day' AND now()),
  CONSTRAINT bad_cast CHECK (at::date = day),
  CONSTRAINT bad_function CHECK (is_future(at)),
  CONSTRAINT bad_local CHECK (utc <= now()),
  CONSTRAINT bad_negated CHECK (NOT at < now()),
  CONSTRAINT bad_role CHECK ("USER" = current_user),
  CONSTRAINT bad_setting CHECK (tenant = current_setting('app.tenant')),
  CONSTRAINT bad_today CHECK (day <= current_date)
);
COMMENT ON CONSTRAINT bad_role ON checked IS 'kept';
CREATE TABLE parent (
  at timestamptz PRIMARY KEY CONSTRAINT bad_inherited CHECK (at > now()),
  CONSTRAINT bad_only CHECK (at > clock_timestamp()) NO INHERIT
);
CREATE TABLE child (PRIMARY KEY (at), CONSTRAINT bad_inherited CHECK (at > now())) INHERITS (parent);
CREATE TABLE whole (at timestamptz PRIMARY KEY CONSTRAINT bad_partitioned CHECK (at > now())) PARTITION BY RANGE (at);
CREATE TABLE part PARTITION OF whole DEFAULT;
