-- What the triggers remember between two events. Configuration parameters would be cheaper, but any user can set them.

-- Serializable transactions would conflict if they searched the table's index. They find the session's rows by address
-- instead, unless the query has added some at another isolation level. This returns the addresses by key, or else NULL.
CREATE FUNCTION {schema}.addresses() RETURNS jsonb LANGUAGE plpgsql STABLE AS $$
DECLARE noted jsonb;
BEGIN
  IF current_setting('transaction_isolation') <> 'serializable' OR {schema}.may_replay()
    OR current_setting('pgleap.searching', true) = statement_timestamp()::text
  THEN
    RETURN NULL;
  END IF;
  noted := nullif(current_setting('pgleap.addresses', true), '');
  RETURN coalesce(noted -> statement_timestamp()::text, '{}');
END $$;

-- Rows are only added, because a transaction with thousands of statements would keep passing its own dead rows.
-- The plans are made while the table is empty, so they must not be sequential scans. Process 0 stands for the
-- whole database.
CREATE FUNCTION {schema}.remember(of_key text, new_value jsonb, of_pid int DEFAULT pg_backend_pid()) RETURNS void
LANGUAGE plpgsql SET enable_seqscan = off SET enable_tidscan = on AS $$
DECLARE
  addresses jsonb := CASE WHEN of_pid = pg_backend_pid() THEN {schema}.addresses() END;
  address tid := addresses ->> of_key;
  last int;
  ignored text;
BEGIN
  IF addresses IS NULL THEN
    last := (SELECT seq FROM {schema}.state WHERE pid = of_pid AND key = of_key ORDER BY seq DESC LIMIT 1);
  ELSE
    -- Any user can set the addresses, so no earlier value may remain.
    DELETE FROM {schema}.state WHERE ctid = address AND (pid = of_pid AND key = of_key) IS TRUE
    RETURNING seq INTO last;
  END IF;
  INSERT INTO {schema}.state (pid, key, seq, value) VALUES (of_pid, of_key, coalesce(last, 0) + 1, new_value)
  RETURNING ctid INTO address;
  IF addresses IS NOT NULL THEN
    ignored := set_config('pgleap.addresses',
      jsonb_build_object(statement_timestamp()::text, addresses || jsonb_build_object(of_key, address))::text, false);
  ELSIF of_pid = pg_backend_pid() THEN
    ignored := set_config('pgleap.searching', statement_timestamp()::text, false);
  END IF;
END $$;

CREATE FUNCTION {schema}.recall(of_key text, of_pid int DEFAULT pg_backend_pid())
RETURNS jsonb LANGUAGE plpgsql SET enable_seqscan = off SET enable_tidscan = on AS $$
DECLARE addresses jsonb := CASE WHEN of_pid = pg_backend_pid() THEN {schema}.addresses() END;
BEGIN
  IF addresses IS NOT NULL THEN RETURN {schema}.recall_at((addresses ->> of_key)::tid, of_key); END IF;
  RETURN (SELECT value FROM {schema}.state WHERE pid = of_pid AND key = of_key ORDER BY seq DESC LIMIT 1);
END $$;

CREATE FUNCTION {schema}.recall_at(address tid, of_key text)
RETURNS jsonb LANGUAGE plpgsql SET enable_seqscan = off SET enable_tidscan = on AS $$
BEGIN
  RETURN (
    SELECT CASE WHEN pid = pg_backend_pid() AND key = of_key AND at >= statement_timestamp() THEN value END
    FROM {schema}.state WHERE ctid = address
  );
END $$;

CREATE FUNCTION {schema}.forget_at(address tid)
RETURNS void LANGUAGE plpgsql SET enable_seqscan = off SET enable_tidscan = on AS $$
BEGIN
  DELETE FROM {schema}.state WHERE ctid = address;
END $$;

-- Returns what an earlier event of the statement has left, and forgets it.
CREATE FUNCTION {schema}.take(of_key text, otherwise jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE value jsonb := {schema}.recall(of_key);
BEGIN
  IF value IS NOT NULL THEN PERFORM {schema}.remember(of_key, NULL); END IF;
  RETURN coalesce(value, otherwise);
END $$;

CREATE FUNCTION {schema}.is_local(of_key text) RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN EXISTS (SELECT FROM {schema}.local_changes WHERE key = of_key);
END $$;

-- The relation with this schema and name, or NULL.
CREATE FUNCTION {schema}.relation(name jsonb) RETURNS oid LANGUAGE sql STABLE AS $$
  SELECT to_regclass(quote_ident(name ->> 0) || '.' || quote_ident(name ->> 1))::oid
$$;

CREATE FUNCTION {schema}.names(relations oid[]) RETURNS jsonb LANGUAGE plpgsql STABLE AS $$
BEGIN
  RETURN (
    SELECT jsonb_agg(to_jsonb((pg_identify_object_as_address('pg_class'::regclass, id, 0)).object_names))
    FROM unnest(relations) AS id
  );
END $$;

-- See privileges.sql.
CREATE FUNCTION {schema}.refuse_write() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  RAISE insufficient_privilege USING
    MESSAGE = format('pgleap: only a superuser may change table %I.%I', TG_TABLE_SCHEMA, TG_TABLE_NAME);
END $$;
