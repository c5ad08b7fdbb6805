-- The transactions with changes that slot $1 has for publication $2, read up to about LSN $3: the $5 on either side of
-- LSN $4. The slot does not move. Before PostgreSQL 15, empty transactions are sent too.
WITH commits AS (
  SELECT xid::text::bigint AS xid, (changed - '0/0')::bigint AS changed,
    ('x' || encode(substring(head FROM 3 FOR 8), 'hex'))::bit(64)::bigint AS start_lsn,
    ('x' || encode(substring(head FROM 11 FOR 8), 'hex'))::bit(64)::bigint AS end_lsn,
    ('x' || encode(substring(head FROM 19 FOR 8), 'hex'))::bit(64)::bigint AS at
  FROM (
    SELECT xid, head, lag(get_byte(head, 0)) OVER () AS previous, lag(lsn) OVER () AS changed
    FROM pg_logical_slot_peek_binary_changes($1::text::name, $3::text::pg_lsn, NULL,
        'proto_version', '1', 'publication_names', $2),
      substring(data FOR 26) AS head
    WHERE head <> ''
  ) AS messages
  WHERE get_byte(head, 0) = ascii('C') AND previous NOT IN (ascii('B'), ascii('O'))
)
(SELECT * FROM commits WHERE start_lsn < $4 ORDER BY start_lsn DESC LIMIT $5)
UNION ALL
(SELECT * FROM commits WHERE start_lsn >= $4 ORDER BY start_lsn LIMIT $5)
