//! PURE: builds the statements that hash rows.
//!
//! A row is hashed as `ROW(columns by name)::text` under the "C" collation, twice with different seeds
//! (`hashtextextended`, the same function in every major from 11; otherwise the halves of `md5`). The explicit list of
//! columns makes their order and dropped columns irrelevant. "C" makes nondeterministic collations hash by their bytes.

use pgleap_postgres::sql::{ident, literal};

/// `pg_type.oid` of types that need special treatment.
mod oid {
    pub const BYTEA: u32 = 17;
    pub const CHAR: u32 = 18;
    pub const TEXT: u32 = 25;
    pub const BPCHAR: u32 = 1042;
    pub const VARCHAR: u32 = 1043;
}

/// Types whose values are OIDs of objects, printed as names, and arrays of them: regproc, regprocedure,
/// regoper, regoperator, regclass, regcollation, regtype, regrole, regnamespace, regconfig, regdictionary
/// (pg_type.dat).
pub const OBJECTS: [u32; 22] = [
    24, 1008, 2202, 2207, 2203, 2208, 2204, 2209, 2205, 2210, 4191, 4192, 2206, 2211, 4096, 4097, 4089, 4090,
    3734, 3735, 3769, 3770,
];

/// Seeds of the two row hashes. Any two numbers will do.
const SEEDS: [i64; 2] = [0, 5_577_006_791_947_779_410];

/// The row's text contains longer values (in bytes) as a hash. Otherwise a row with several huge values would
/// exceed the server's limit of 1 GB for one text.
const MAX_INLINE_BYTES: u32 = 1 << 20;

/// The first of the flags of `HashRowsRequest.row_text`: floating-point numbers are written in binary, if one of the servers prints them with fixed precision.
pub const BINARY_FLOATS: u32 = 2;
/// Added if the servers have different encodings: all text is hashed in UTF-8.
pub const AS_UTF8: u32 = 4;
/// Added if one of the servers has no other hash function than `md5`.
pub const MD5: u32 = 8;

/// The built-in types that consist of floating-point numbers: float4, float8, point, lseg, path, box, polygon, line and
/// circle, and the arrays of the first two.
pub const FLOATS: [u32; 11] = [700, 701, 600, 601, 602, 603, 604, 628, 718, 1021, 1022];

/// A column, as the catalog describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    /// Name, unquoted.
    pub name: String,
    /// `pg_type.oid`.
    pub type_oid: u32,
    /// As `format_type` prints it with an empty search_path, so that it can be used in a cast. For a domain,
    /// this is the type below it: a cast to the domain would call the functions of its checks.
    pub type_name: String,
    /// ` COLLATE x.y`; empty if the column has the default collation or none.
    pub collate: String,
    /// Whether it contains floating-point numbers. Known only with [`BINARY_FLOATS`].
    pub has_floats: bool,
    /// Whether it is printed in an order that depends on the encoding, as the keys of `jsonb` are. Known only with [`AS_UTF8`].
    pub has_sorted_parts: bool,
}

/// A table with the columns to hash, ordered by name, and its key columns, in the key's order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    /// What to name after FROM.
    pub relation: String,
    /// Hashed columns.
    pub columns: Vec<Column>,
    /// Key columns; empty if there is no key.
    pub key: Vec<Column>,
    /// How to write a row as text, as flags such as [`BINARY_FLOATS`].
    pub row_text: u32,
}

/// A range of keys. A bound has values for all key columns, or for the first ones.
#[derive(Debug, Clone, Copy)]
pub struct Range {
    /// Number of values of the exclusive lower bound; 0 for none.
    pub after: usize,
    /// Number of values of the inclusive upper bound; 0 for none.
    pub upto: usize,
    /// Maximum number of rows; 0 for all.
    pub limit: u64,
}

impl Column {
    /// The expression for the column in the row's text, written in this way.
    fn hashed(&self, row_text: u32) -> String {
        let column = format!("t.{}", ident(&self.name));
        let digest = |bytes: &str| match row_text & MD5 {
            0 => format!("pg_catalog.sha256({bytes})"),
            _ => format!("pg_catalog.decode(pg_catalog.md5({bytes}), 'hex')"),
        };
        match self.type_oid {
            _ if self.has_sorted_parts => include_str!("sorted_parts.sql").replace("{column}", &column),
            oid::TEXT | oid::VARCHAR | oid::BPCHAR if row_text & AS_UTF8 != 0 => format!(
                "CASE WHEN pg_catalog.octet_length({column}) > {MAX_INLINE_BYTES} / 4 \
                 AND pg_catalog.octet_length(pg_catalog.convert_to({column}, 'UTF8')) > {MAX_INLINE_BYTES} \
                 THEN {}::text ELSE {column}::text END",
                digest(&format!("pg_catalog.convert_to({column}, 'UTF8')"))
            ),
            // The first eight bytes have the type's OID. Replication does not preserve the sign of NaN.
            _ if self.has_floats => format!(
                "CASE WHEN pg_catalog.format('%s', {column}) = 'NaN' THEN '' \
                 ELSE pg_catalog.substr(pg_catalog.record_send(ROW({column})), 9) END"
            ),
            // 15 changed the output of this type for bytes above 127.
            oid::CHAR => format!("{column}::int4"),
            // octet_length reads the length of a stored value from its header, and decompresses nothing.
            oid::BYTEA => format!(
                "CASE WHEN pg_catalog.octet_length({column}) > {MAX_INLINE_BYTES} THEN {} ELSE {column} END",
                digest(&column)
            ),
            oid::TEXT | oid::VARCHAR | oid::BPCHAR => {
                let text = format!("{column}::text COLLATE \"C\"");
                let [one, two] = [0, 1].map(|which| format!("{}::text", hash(&text, which, row_text)));
                let (long, short) = match self.type_oid {
                    // The cast to text would cut the trailing blanks off, which takes longer than all the rest.
                    oid::BPCHAR => (format!("({one} || {two})::bpchar"), column.clone()),
                    _ => (format!("{one} || {two}"), format!("{column}::text")),
                };
                format!(
                    "CASE WHEN pg_catalog.octet_length({column}) > {MAX_INLINE_BYTES} THEN {long} ELSE {short} END"
                )
            }
            // Each major quotes names that are its own keywords.
            object if OBJECTS.contains(&object) => {
                format!("pg_catalog.translate({column}::text, '\"\\', '')")
            }
            _ => column,
        }
    }

    /// Element `number` of the parameter (a `text[]`) as a value of the column.
    fn parameter(&self, number: usize) -> String {
        format!("$1[{number}]::{}", self.type_name)
    }
}

impl Table {
    fn from(&self) -> String {
        format!("{} AS t", self.relation)
    }

    fn row_text(&self) -> String {
        let columns: Vec<_> = self.columns.iter().map(|column| column.hashed(self.row_text)).collect();
        if self.row_text & AS_UTF8 != 0 {
            return format!(
                "pg_catalog.encode(pg_catalog.convert_to(ROW({})::text, 'UTF8'), 'escape') COLLATE \"C\"",
                columns.join(", ")
            );
        }
        format!("ROW({})::text COLLATE \"C\"", columns.join(", "))
    }

    /// One of the two hashes of r.
    fn hash(&self, which: usize) -> String {
        hash("r", which, self.row_text)
    }

    /// The key columns as k1, k2, ...
    fn key_columns(&self) -> String {
        let each = self.key.iter().enumerate();
        each.map(|(i, column)| format!("t.{} AS k{}, ", ident(&column.name), i + 1)).collect()
    }

    fn key_names(&self, suffix: &str) -> String {
        (1..=self.key.len()).map(|i| format!("k{i}{suffix}")).collect::<Vec<_>>().join(", ")
    }

    /// `(a, b) op ($1[n], $1[n+1])` over the first `count` key columns.
    fn bound(&self, operator: &str, count: usize, first_parameter: usize) -> String {
        let key = self.key.get(..count).unwrap_or(&self.key);
        let columns: Vec<_> = key.iter().map(|c| format!("t.{}", ident(&c.name))).collect();
        let values: Vec<_> = key.iter().enumerate().map(|(i, c)| c.parameter(first_parameter + i)).collect();
        format!("({}) {operator} ({})", columns.join(", "), values.join(", "))
    }

    /// The key columns, to order by.
    fn order(&self) -> String {
        let order: Vec<_> = self.key.iter().map(|c| format!("t.{}", ident(&c.name))).collect();
        order.join(", ")
    }

    /// The WHERE clause of a range. Parameters: the values of `after`, then those of `upto`.
    fn filter(&self, range: Range) -> String {
        let mut bounds = Vec::new();
        if range.after > 0 {
            bounds.push(self.bound(">", range.after, 1));
        }
        if range.upto > 0 {
            bounds.push(self.bound("<=", range.upto, 1 + range.after));
        }
        if bounds.is_empty() { String::new() } else { format!(" WHERE {}", bounds.join(" AND ")) }
    }

    /// The rows of a range in key order, with their text r. Parameters as in [`Table::filter`].
    fn range_rows(&self, range: Range) -> String {
        // OFFSET 0 keeps the planner from computing the row's text once for each hash.
        let limit = if range.limit > 0 { format!("LIMIT {}", range.limit) } else { "OFFSET 0".to_owned() };
        format!(
            "SELECT {}{} AS r FROM {}{} ORDER BY {} {limit}",
            self.key_columns(),
            self.row_text(),
            self.from(),
            self.filter(range),
            self.order()
        )
    }

    /// Returns the key of the last row of a range with a limit: `last` text[]. Returns no row if the range has
    /// fewer rows than the limit.
    pub fn range_last(&self, range: Range) -> String {
        let order = self.order();
        format!(
            "SELECT ARRAY[{}] AS last FROM (SELECT {} FROM {}{} ORDER BY {order} LIMIT 1 OFFSET {}) AS x",
            self.key_names("::text"),
            self.key_columns().trim_end_matches(", "),
            self.from(),
            self.filter(range),
            range.limit.saturating_sub(1)
        )
    }

    /// Returns one row for a range of keys: `rows` int8, `sum` text. With a limit also `last` text[] (NULL
    /// without rows).
    pub fn range_sum(&self, range: Range) -> String {
        if range.limit == 0 {
            // Nothing needs the rows in order, or more than once.
            return format!(
                "SELECT pg_catalog.count(*) AS rows, {} AS sum \
                 FROM (SELECT {} AS h1, {} AS h2 FROM (SELECT {} AS r FROM {}{} OFFSET 0) AS x) \
                 AS y",
                sum(),
                self.hash(0),
                self.hash(1),
                self.row_text(),
                self.from(),
                self.filter(range)
            );
        }
        let backwards = self.key_names(" DESC");
        let key_texts = self.key_names("::text");
        format!(
            "WITH c AS (SELECT {}, {} AS h1, {} AS h2 FROM ({}) AS x) \
             SELECT pg_catalog.count(*) AS rows, {} AS sum, \
             (SELECT ARRAY[{key_texts}] FROM c ORDER BY {backwards} LIMIT 1) AS last FROM c",
            self.key_names(""),
            self.hash(0),
            self.hash(1),
            self.range_rows(range),
            sum(),
        )
    }

    /// Returns one row for each row of a range: `key` text[], `hash` int8; in key order.
    pub fn range_each(&self, range: Range) -> String {
        format!(
            "SELECT ARRAY[{}] AS key, {} AS hash FROM ({}) AS x ORDER BY {}",
            self.key_names("::text"),
            self.hash(0),
            self.range_rows(range),
            self.key_names("")
        )
    }

    /// Returns one row for each row found: `asked` int8 (number of the key, from 1), `hash` int8, `version`
    /// text. The parameter has the first column of all `count` keys, then the second, and so on.
    pub fn by_keys(&self, count: usize) -> String {
        let arrays: Vec<_> = (0..self.key.len())
            .map(|i| format!("pg_catalog.unnest($1[{}:{}])", i * count + 1, (i + 1) * count))
            .collect();
        let equal: Vec<_> = self
            .key
            .iter()
            .enumerate()
            .map(|(i, c)| format!("t.{} = q.k{}::{}", ident(&c.name), i + 1, c.type_name))
            .collect();
        // LATERAL with OFFSET 0 looks up each key in the key's index, whatever the statistics say.
        format!(
            "SELECT q.asked, {} AS hash, x.version \
             FROM ROWS FROM ({}) WITH ORDINALITY AS q({}, asked), \
             LATERAL (SELECT {} AS r, t.xmin::text || t.ctid::text AS version FROM {} WHERE {} OFFSET 0) AS x",
            self.hash(0),
            arrays.join(", "),
            self.key_names(""),
            self.row_text(),
            self.from(),
            equal.join(" AND ")
        )
    }

    /// Returns one bytea with the hash and TID of each row in these pages. A server without TID range scans tries this
    /// many `items` in each page.
    pub fn by_pages(&self, pages: std::ops::Range<u64>, items: Option<u64>) -> String {
        let std::ops::Range { start, end } = pages;
        let filter = match items {
            None => format!("t.ctid >= '({start},0)' AND t.ctid < '({end},0)'"),
            Some(items) => format!(
                "t.ctid = ANY (ARRAY(SELECT pg_catalog.format('(%s,%s)', page, item)::tid \
                 FROM pg_catalog.generate_series({start}, {end} - 1) AS page, \
                   pg_catalog.generate_series(1, {items}) AS item))"
            ),
        };
        format!(
            "SELECT coalesce(pg_catalog.string_agg(pg_catalog.int8send({}) || pg_catalog.tidsend(place), ''), '') \
             FROM (SELECT {} AS r, t.ctid AS place FROM {} WHERE {filter}) AS x",
            self.hash(0),
            self.row_text(),
            self.from()
        )
    }

    /// Returns `key` text[] and `hash` int8 of the rows with the TIDs in the parameter.
    pub fn by_tids(&self) -> String {
        self.each_where("t.ctid = ANY ($1::tid[])")
    }

    /// The same for the rows that this transaction or a later one has written. Frozen rows keep their `xmin`, so it also
    /// returns those of earlier epochs with such an ID.
    pub fn written_since(&self, xid: u64) -> String {
        self.each_where(&format!(
            "pg_catalog.age(t.xmin) BETWEEN 0 AND (SELECT pg_catalog.age('{}'::xid))",
            xid as u32
        ))
    }

    fn each_where(&self, filter: &str) -> String {
        format!(
            "SELECT ARRAY[{}]::text[] AS key, {} AS hash FROM (SELECT {}{} AS r FROM {} WHERE {filter}) AS x",
            self.key_names("::text"),
            self.hash(0),
            self.key_columns(),
            self.row_text(),
            self.from()
        )
    }

    fn bucketed_rows(&self, buckets: u32) -> String {
        format!(
            "SELECT h1, h2, (((h1 % {buckets}) + {buckets}) % {buckets})::int4 AS b FROM \
             (SELECT {} AS h1, {} AS h2 FROM (SELECT {} AS r FROM {} OFFSET 0) AS x OFFSET 0) AS y",
            self.hash(0),
            self.hash(1),
            self.row_text(),
            self.from()
        )
    }

    /// Returns one row for each bucket that has rows: `bucket` int4, `rows` int8, `sum` text.
    pub fn bucket_sums(&self, buckets: u32) -> String {
        format!(
            "SELECT b AS bucket, pg_catalog.count(*) AS rows, {} AS sum FROM ({}) AS z GROUP BY b",
            sum(),
            self.bucketed_rows(buckets)
        )
    }

    /// Returns one row for each hash in the buckets of the parameter: `hash` int8, `count` int8.
    pub fn bucket_each(&self, buckets: u32) -> String {
        format!(
            "SELECT h1 AS hash, pg_catalog.count(*) AS count FROM ({}) AS z WHERE b = ANY ($1::int8[]) GROUP BY h1",
            self.bucketed_rows(buckets)
        )
    }

    /// Returns one bool: whether the lower bound (parameters from 1) sorts after the upper one on this
    /// server. The bounds may be equal: a chunk can end exactly where its segment ends, and nothing is left
    /// between them. Bounds of different length may have the same common part. The longer one is then inside
    /// or at the edge of the shorter one's rows. In both cases the ranges still cover every row once.
    pub fn disordered(&self, after: usize, upto: usize) -> String {
        let common = after.min(upto);
        let values = |first: usize| {
            let key = self.key.iter().take(common).enumerate();
            key.map(|(i, c)| format!("{}{}", c.parameter(first + i), c.collate))
                .collect::<Vec<_>>()
                .join(", ")
        };
        format!("SELECT NOT (({}) <= ({}))", values(1), values(1 + after))
    }
}

/// One of the two hashes of a text, as a `bigint`.
fn hash(text: &str, which: usize, row_text: u32) -> String {
    match row_text & MD5 {
        0 => format!("pg_catalog.hashtextextended({text}, {})", SEEDS[which]),
        _ => format!(
            "('x' || pg_catalog.substr(pg_catalog.md5({text}), {}, 16))::bit(64)::int8",
            1 + 16 * which
        ),
    }
}

/// Adds the hashes. An exclusive or would not do, because a row that exists twice would vanish. `sum(bigint)`
/// is an exact numeric.
fn sum() -> String {
    let one = |h: &str| format!("coalesce(pg_catalog.sum({h}), 0)::text");
    format!("{} || ':' || {}", one("h1"), one("h2"))
}

/// Returns one text: a row with every kind of value whose text has ever depended on a setting or a build, and
/// its hash.
pub fn calibration(row_text: u32) -> String {
    let floats = if row_text & BINARY_FLOATS != 0 {
        "pg_catalog.float8send(0.1)"
    } else {
        "0.1::float8 + 0.2::float8, 1e-20::float4"
    };
    let row = format!(
        "ROW(1, {}, NULL, {floats}, 12.30::numeric, timestamptz '2026-01-02 03:04:05.678+00', \
         interval '1 year 2 days -3 hours', '\\x00ff'::bytea, 1234.5::numeric::money, ARRAY[1.5, NULL]::float8[], \
         'a\"b'::text, '{{\"k\": [1, null]}}'::jsonb, 'pg_catalog.pg_class'::regclass, true, '10.0.0.0/8'::inet)::text COLLATE \"C\"",
        literal(r"back\slash, 'quote'")
    );
    format!(
        "SELECT r || ' hashes to ' || {} || ' and ' || {} FROM (SELECT {row} AS r) AS x",
        hash("r", 0, row_text),
        hash("r", 1, row_text)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn column(name: &str, type_oid: u32, type_name: &str) -> Column {
        Column {
            has_floats: false,
            has_sorted_parts: false,
            name: name.into(),
            type_oid,
            type_name: type_name.into(),
            collate: String::new(),
        }
    }

    fn table() -> Table {
        let id = column("id", 20, "bigint");
        let part = column("pa\"rt", 1042, "character(3)");
        Table {
            relation: "ONLY s.t".into(),
            columns: vec![id.clone(), part.clone()],
            key: vec![id, part],
            row_text: 0,
        }
    }

    #[test]
    fn bounds_take_their_parameters_in_order() {
        let sql = table().range_sum(Range { after: 2, upto: 1, limit: 0 });
        assert!(
            sql.contains(
                r#"(t."id", t."pa""rt") > ($1[1]::bigint, $1[2]::character(3)) AND (t."id") <= ($1[3]::bigint)"#
            ),
            "{sql}"
        );
        assert!(sql.contains("FROM ONLY s.t AS t") && sql.contains("OFFSET 0"), "{sql}");
    }

    #[test]
    fn the_end_of_a_chunk_is_found_without_reading_its_rows() {
        let sql = table().range_last(Range { after: 0, upto: 1, limit: 500 });
        assert!(
            sql.contains(
                r#"WHERE (t."id") <= ($1[1]::bigint) ORDER BY t."id", t."pa""rt" LIMIT 1 OFFSET 499"#
            ),
            "{sql}"
        );
        assert!(!sql.contains("ROW("), "{sql}");
    }

    #[test]
    fn an_open_range_has_no_filter_but_an_order() {
        let sql = table().range_each(Range { after: 0, upto: 0, limit: 7 });
        assert!(!sql.contains("WHERE"), "{sql}");
        assert!(sql.contains(r#"ORDER BY t."id", t."pa""rt" LIMIT 7"#), "{sql}");
    }

    #[test]
    fn order_is_compared_over_the_common_part() {
        assert_eq!(table().disordered(1, 1), "SELECT NOT (($1[1]::bigint) <= ($1[2]::bigint))");
        assert_eq!(table().disordered(2, 1), "SELECT NOT (($1[1]::bigint) <= ($1[3]::bigint))");
    }

    #[test]
    fn long_value_is_replaced_by_its_hash() {
        assert!(column("b", 17, "bytea").hashed(0).contains("sha256"));
        assert!(column("c", 18, "\"char\"").hashed(0).ends_with("::int4"));
        assert_eq!(column("r", 2205, "regclass").hashed(0), r#"pg_catalog.translate(t."r"::text, '"\', '')"#);
        assert_eq!(column("n", 1700, "numeric").hashed(0), "t.\"n\"");
    }
}
