//! What applications change. The scenarios with whole fleets use it, too.

use rand::RngExt as _;
use rand::rngs::StdRng;

/// Statements of every kind that applications and their migration tools send.
pub const HISTORY: &str = include_str!("history.sql");

/// A random migration script. Some of its statements fail, as in life.
pub fn script(random: &mut StdRng, statements: usize) -> String {
    let mut text = String::new();
    let mut open = false;
    for _ in 0..statements {
        let (a, b, n) = (random.random_range(0..6), random.random_range(0..6), random.random_range(0..1000));
        let one = match random.random_range(0..39) {
            0..3 => format!("CREATE TABLE t{a} (id int PRIMARY KEY, c{b} int DEFAULT {n})"),
            3 => format!("CREATE TABLE IF NOT EXISTS t{a} (id int PRIMARY KEY)"),
            4..9 => format!(
                "INSERT INTO t{a} (id) SELECT g FROM generate_series({n}, {n} + 20) g ON CONFLICT DO NOTHING"
            ),
            9 => format!("UPDATE t{a} SET id = id + 10000 WHERE id % 7 = {b}"),
            10 => format!("DELETE FROM t{a} WHERE id % 5 = {b}"),
            11 => format!("ALTER TABLE t{a} ADD COLUMN c{b} text DEFAULT 'x;y''{n}'"),
            12 => format!("ALTER TABLE t{a} ADD COLUMN c{b} timestamptz DEFAULT now()"),
            13 => format!("ALTER TABLE t{a} ADD COLUMN c{b} float8 DEFAULT random()"),
            14 => format!("ALTER TABLE t{a} DROP COLUMN c{b}"),
            15 => format!("ALTER TABLE t{a} RENAME COLUMN c{b} TO c{}", n % 6),
            16 => format!("ALTER TABLE t{a} RENAME TO t{b}"),
            17 => format!("ALTER TABLE t{a} ALTER COLUMN c{b} TYPE text"),
            18 => format!("CREATE INDEX i{b} ON t{a} (id)"),
            19 => format!("DROP INDEX IF EXISTS i{b}"),
            20 => format!("CREATE TABLE t{b} AS SELECT * FROM t{a}"),
            21 => format!("DROP TABLE IF EXISTS t{a} CASCADE"),
            22 => format!("TRUNCATE t{a}"),
            23 => format!(
                "CREATE OR REPLACE FUNCTION f{a}() RETURNS int LANGUAGE sql AS $$ SELECT {n}; -- it's; $$"
            ),
            24 => format!(
                "DO $$ BEGIN EXECUTE 'CREATE TABLE t{a} (id int PRIMARY KEY); INSERT INTO t{a} VALUES ({n})'; END $$"
            ),
            25 => format!("COMMENT ON TABLE t{a} IS 'number; {n}'"),
            26 => format!(
                "CREATE TABLE t{a} (id int PRIMARY KEY) \\; CREATE INDEX ON t{a} (id) \\; INSERT INTO t{a} VALUES ({n})"
            ),
            27 => format!("SAVEPOINT s; ALTER TABLE t{a} ADD c{b} int; ROLLBACK TO s"),
            28 => format!("ALTER TABLE t{a} ALTER id TYPE bigint, ADD \"c{b}\" timestamptz DEFAULT now()"),
            29 => format!("ALTER TABLE t{a} ALTER c{b} TYPE text USING concat(c{b}, clock_timestamp())"),
            30 => format!(
                "/* DROP TABLE t{a}; /* it's */ {} */ ALTER TABLE t{a} ADD IF NOT EXISTS c{b} int \\; \
                 DO $x$ BEGIN COMMENT ON TABLE t{a} IS $$;{n}$$; END $x$ \\; ALTER TABLE t{a} ADD \"c;{b}\" text DEFAULT E'\\';{n}'",
                "and so on ".repeat(n / 10)
            ),
            31 => format!(
                "CREATE TEMP TABLE t{a} (id int) \\; GRANT SELECT ON t{a} TO PUBLIC \\; ALTER TABLE t{a} ADD c{b} int \\; DROP TABLE t{a}"
            ),
            32 => format!(
                "SET TimeZone = 'Etc/GMT+{b}' \\; ALTER TABLE t{a} ADD c{b} timestamptz DEFAULT '2020-01-01 12:00' \\; RESET TimeZone"
            ),
            33 => format!(
                "DO $$ DECLARE k int := {n}; BEGIN CREATE TABLE t{b} AS SELECT g AS id, random() FROM generate_series(1, k) g; END $$"
            ),
            34 => format!("CREATE MATERIALIZED VIEW v{b} AS SELECT random(), now()"),
            35 => format!("REFRESH MATERIALIZED VIEW v{b}"),
            36 => format!("DROP MATERIALIZED VIEW v{b}"),
            _ if open => (if n % 3 == 0 { "ROLLBACK" } else { "COMMIT" }).to_owned(),
            _ => "BEGIN".to_owned(),
        };
        match one.as_str() {
            "BEGIN" => open = true,
            "COMMIT" | "ROLLBACK" => open = false,
            _ => {}
        }
        text += &one;
        text += ";\n";
    }
    if open { text + "COMMIT;" } else { text }
}
