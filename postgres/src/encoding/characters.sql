-- Lists the characters of the database's encoding that Unicode has: their bytes, those in UTF-8, and whether the
-- conversion back yields the same bytes. Every server encoding is UTF-8, a single-byte one, or a variant of EUC.
DO $$
DECLARE
  own name := getdatabaseencoding();
  longest int := pg_encoding_max_length(pg_char_to_encoding(own));
  bytes bytea;
  unicode bytea;
  known text[] := '{}';
BEGIN
  FOR bytes IN
    SELECT decode(CASE WHEN longest > 1 THEN '8e' ELSE '' END || to_hex(a), 'hex') FROM generate_series(128, 255) AS a
    UNION ALL
    SELECT decode(prefix || to_hex(a) || to_hex(b), 'hex')
    FROM unnest('{"", 8f, 8ea1, 8ea2, 8ea3, 8ea4, 8ea5, 8ea6, 8ea7}'::text[]) AS prefix,
      generate_series(161, 254) AS a, generate_series(161, 254) AS b
    WHERE length(prefix) / 2 + 2 <= longest
  LOOP
    BEGIN
      unicode := convert(bytes, own, 'UTF8');
      known := array_append(known, encode(bytes, 'hex') || ' ' || encode(unicode, 'hex'));
      IF convert(unicode, 'UTF8', own) = bytes THEN
        known[cardinality(known)] := known[cardinality(known)] || ' =';
      END IF;
    EXCEPTION WHEN untranslatable_character OR character_not_in_repertoire THEN NULL;
    END;
  END LOOP;
  PERFORM set_config('pgleap.characters', array_to_string(known, ','), false);
END $$
