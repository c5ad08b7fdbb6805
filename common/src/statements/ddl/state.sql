-- What the triggers remember between two events. Configuration parameters would be cheaper, but any user can set them.

-- Rows are only added, because a transaction with thousands of statements would keep passing its own dead rows.
-- The plans are made while the table is empty, so they must not be sequential scans. Process 0 stands for the
-- whole database.
CREATE FUNCTION {schema}.remember(of_key text, new_value jsonb, of_pid int DEFAULT pg_backend_pid()) RETURNS void
LANGUAGE plpgsql SET enable_seqscan = off AS $$
BEGIN
  INSERT INTO {schema}.state (pid, key, seq, value)
  VALUES (of_pid, of_key,
    coalesce((SELECT seq + 1 FROM {schema}.state WHERE pid = of_pid AND key = of_key ORDER BY seq DESC LIMIT 1), 1),
    new_value);
END $$;

CREATE FUNCTION {schema}.recall(of_key text, of_pid int DEFAULT pg_backend_pid())
RETURNS jsonb LANGUAGE plpgsql SET enable_seqscan = off AS $$
BEGIN
  RETURN (SELECT value FROM {schema}.state WHERE pid = of_pid AND key = of_key ORDER BY seq DESC LIMIT 1);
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
