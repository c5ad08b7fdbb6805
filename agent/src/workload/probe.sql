-- The body of the function in which a role's SQL is tried. `query` has the probes as JSON, and `given` the role's
-- settings. Each probe is rolled back, which releases its locks.
DECLARE
  probe record;
  setting text;
  is_done boolean;
  is_prepared boolean;
  state text;
  message text;
  -- Of the parameters, and then of the columns.
  found_types regtype[];
  output text;
  width int;
BEGIN
  FOREACH setting IN ARRAY given LOOP
    BEGIN
      PERFORM set_config(split_part(setting, '=', 1), substr(setting, strpos(setting, '=') + 1), true);
    EXCEPTION WHEN OTHERS THEN
      -- A login goes on without such a setting, too.
      NULL;
    END;
  END LOOP;
  FOR probe IN
    SELECT * FROM json_to_recordset(query::json)
      AS p(mode text, sql text, types text, parameters int, is_described boolean, columns int,
        setting text, value text)
  LOOP
    is_done := false; is_prepared := false;
    state := NULL; message := NULL; found_types := NULL; output := NULL;
    BEGIN
      IF probe.setting IS NOT NULL THEN
        setting := set_config(probe.setting, probe.value, true);
      END IF;
      IF probe.mode = 'run' THEN
        EXECUTE probe.sql INTO output;
      ELSIF probe.mode = 'parse' THEN
        BEGIN
          -- The server parses the whole text before it analyzes the first statement, at which it stops.
          EXECUTE 'SELECT $1; ' || probe.sql;
        EXCEPTION WHEN undefined_parameter THEN
          NULL;
        END;
      ELSE
        -- Before version 16, only the types of parameters can be read. So each column is paired with a parameter.
        width := probe.columns;
        FOR pass IN 1..CASE WHEN probe.is_described THEN 2 ELSE 0 END LOOP
          BEGIN
            EXECUTE (
              SELECT format('PREPARE pgleap_probe %s AS WITH q(%s) AS (%s) SELECT %s FROM q', probe.types,
                string_agg('c' || n, ','), probe.sql,
                string_agg(format('COALESCE(c%s, $%s)', n, probe.parameters + n), ',') FILTER (WHERE n <= width))
              FROM generate_series(1, coalesce(width, 1665)) AS n);
            is_prepared := true;
            EXIT;
          EXCEPTION
            -- Too many names. In any language, the smaller number in the message is that of the columns.
            WHEN invalid_column_reference THEN
              width := (SELECT min(number[1]::int) FROM regexp_matches(SQLERRM, '[0-9]+', 'g') AS number);
            WHEN syntax_error_or_access_rule_violation OR feature_not_supported OR program_limit_exceeded THEN
              EXIT;
          END;
        END LOOP;
        IF NOT is_prepared THEN
          EXECUTE 'PREPARE pgleap_probe ' || probe.types || ' AS ' || probe.sql;
        END IF;
        IF is_prepared OR probe.parameters > 0 THEN
          SELECT parameter_types INTO found_types FROM pg_prepared_statement() WHERE name = 'pgleap_probe';
        END IF;
        EXECUTE 'DEALLOCATE pgleap_probe';
      END IF;
      is_done := true;
      RAISE SQLSTATE 'P0000';
    EXCEPTION WHEN OTHERS OR assert_failure THEN
      IF NOT is_done THEN
        state := SQLSTATE;
        message := SQLERRM;
      END IF;
      -- Many probes may need that lock.
      IF state = '55P03' THEN
        setting := set_config('lock_timeout', '1ms', true);
      END IF;
    END;
    RETURN QUERY SELECT state, message, found_types::text[], found_types::oid[], output;
  END LOOP;
END
