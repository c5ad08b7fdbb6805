//! Makes a normalized statement valid SQL again, and finds types for parameters that were constants.

use pgleap_proto::workload::Failure;

use crate::statement::{AFTER_ORDERING, numbered, query};
use crate::tokens::{Kind, Token, enclosing, find, is_at, is_before, read, write};

/// What a server is asked about a statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Question {
    /// Whether it can prepare this.
    Prepare(Query),
    /// Whether its grammar accepts this.
    Parse(String),
    /// Whether it has the setting that the statement sets or shows.
    Setting(String),
}

/// A statement that can be prepared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query(Vec<Token>);

/// These can precede a string, as in `date '2026-01-01'`.
const TYPES: &str = "date time timetz timestamp timestamptz interval text varchar char bool boolean int integer \
    bigint smallint numeric decimal real float json jsonb uuid inet cidr bytea name regclass point box circle line \
    lseg path polygon macaddr money xml tsquery tsvector jsonpath oid int2 int4 int8 float4 float8 daterange tsrange tstzrange";
const INTERVAL_FIELDS: &str = "year month day hour minute second to";
/// These take arguments of any type, so a server cannot infer one.
const UNTYPED_FUNCTIONS: &str = "concat concat_ws format count json_build_object jsonb_build_object json_build_array \
    jsonb_build_array json_object_agg jsonb_object_agg to_json to_jsonb pg_typeof row";
const CANDIDATES: [&str; 5] = ["integer", "text", "interval", "jsonb", "text[]"];
/// The parameters for which each candidate is tried alone.
const MAX_SINGLE_GUESSES: usize = 8;
/// Ambiguous or undefined function, indeterminate or mismatched type, and impossible cast.
const ERRORS_OF_TYPES: [&str; 5] = ["42725", "42883", "42P18", "42804", "42846"];

/// The question for a normalized statement. None: the text is not one statement.
pub fn question(text: &str) -> Option<Question> {
    let tokens = read(text);
    if tokens.is_empty() || tokens.iter().any(|token| token.is(";")) {
        return None;
    }
    if let Some(range) = query(&tokens) {
        return Some(Question::Prepare(Query(numbered(with_equal_keys(repaired(&without_constructors(
            &tokens[range],
        )))))));
    }
    let end = find(&tokens, 0, "to =").unwrap_or(tokens.len());
    let setting = match &tokens[..end] {
        [verb, name] | [verb, _, name]
            if verb.is_any("set show reset") && !is_at(&tokens, end - 2, ". time session") =>
        {
            name.name().filter(|name| name.contains('_'))
        }
        _ => None,
    };
    Some(setting.map_or_else(|| Question::Parse(write(&tokens)), Question::Setting))
}

/// A server takes `ARRAY[$1]` for an array of text, but infers the type of `$1` alone.
fn without_constructors(tokens: &[Token]) -> Vec<Token> {
    let mut found = Vec::new();
    let mut rest = tokens;
    loop {
        rest = match rest {
            [] => return found,
            [array, open, item, close, rest @ ..]
                if array.is("array") && open.is("[") && item.kind == Kind::Parameter && close.is("]") =>
            {
                found.push(array.replaced(item.kind, &item.text));
                rest
            }
            [first, rest @ ..] => {
                found.push(first.clone());
                rest
            }
        };
    }
}

/// An expression of `GROUP BY` or `ORDER BY` has to equal its other occurrences, but each constant has become a parameter
/// of its own.
fn with_equal_keys(mut tokens: Vec<Token>) -> Vec<Token> {
    let is_parameter = |token: &Token| token.kind == Kind::Parameter;
    let is_alike = |(a, b): (&Token, &Token)| a.is(&b.text) || is_parameter(a) && is_parameter(b);
    let ends = format!(", ) asc desc nulls order {AFTER_ORDERING}");
    for by in 0..tokens.len() {
        let mut start = (tokens[by].is("by") && is_before(&tokens, by, "group order")).then_some(by + 1);
        while let Some(from) = start {
            let key = tokens[from..find(&tokens, from, &ends).unwrap_or(tokens.len())].to_vec();
            if key.len() > 1 && key.iter().any(is_parameter) {
                for at in 0..=tokens.len() - key.len() {
                    let place = &mut tokens[at..at + key.len()];
                    if place.iter().zip(&key).all(is_alike) {
                        place
                            .iter_mut()
                            .zip(&key)
                            .for_each(|(token, same)| token.text.clone_from(&same.text));
                    }
                }
            }
            let next = find(&tokens, from, &format!(", order {AFTER_ORDERING}"));
            start = next.filter(|at| tokens[*at].is(",")).map(|at| at + 1);
        }
    }
    tokens
}

fn repaired(tokens: &[Token]) -> Vec<Token> {
    let brackets = enclosing(tokens);
    let mut found: Vec<Token> = Vec::new();
    let mut is_after_interval = false;
    for (at, token) in tokens.iter().enumerate() {
        is_after_interval &= token.is_any(INTERVAL_FIELDS);
        let is_in = |functions| brackets[at].is_some_and(|open| is_before(tokens, open, functions));
        // Only some of the fields have become parameters, and equal expressions have to stay equal.
        if is_in("extract") && is_before(tokens, at, "(") && is_at(tokens, at + 1, "from") {
            found.push(token.replaced(Kind::Word, "epoch"));
            continue;
        }
        if token.kind != Kind::Parameter {
            found.extend((!is_after_interval).then(|| token.clone()));
            continue;
        }
        let is_argument = is_before(tokens, at, "( ,") && is_at(tokens, at + 1, ", )");
        let type_words = match () {
            () if at > 3 && is_before(tokens, at, "zone") && is_at(tokens, at - 3, "with without") => 4,
            () if is_before(tokens, at, TYPES) => 1,
            () => 0,
        };
        if type_words > 0 {
            is_after_interval = is_before(tokens, at, "interval");
            let name = found.split_off(found.len().saturating_sub(type_words));
            found.extend(read(&format!(" CAST({} AS {})", token.text, write(&name))));
        } else if is_argument && is_in(UNTYPED_FUNCTIONS) {
            found.extend(read(" NULL::text"));
        } else {
            found.push(token.clone());
        }
    }
    found
}

/// An upper bound for the columns of a query's result, which is usually exact. None: its text does not show them.
pub fn max_columns(tokens: &[Token]) -> Option<usize> {
    let mut at = find(tokens, 0, "returning").or_else(|| find(tokens, 0, "select"))?;
    let mut columns = 1;
    while let Some(next) = find(tokens, at + 1, ", * from") {
        at = next;
        match tokens[at].text.as_str() {
            "," => columns += 1,
            "*" if is_at(tokens, at + 1, ", from") || at + 1 == tokens.len() => return None,
            "*" => {}
            _ if is_before(tokens, at, "distinct") => {}
            _ => break,
        }
    }
    Some(columns)
}

/// Whether another `search_path` may help.
pub fn is_about_names(failure: &Failure) -> bool {
    ["42P01", "42883", "42704"].contains(&failure.sqlstate.as_str())
}

/// Whether other types of the parameters may help.
pub fn is_about_types(failure: &Failure) -> bool {
    ERRORS_OF_TYPES.contains(&failure.sqlstate.as_str())
}

impl Query {
    /// The text. With the types that another server has found, a string no longer looks like a number that touches a word.
    pub fn text(&self, types: &[String]) -> String {
        let is_number = |name: &String| {
            ["smallint", "integer", "bigint", "numeric", "real", "double precision"].contains(&name.as_str())
        };
        let mut tokens = self.0.clone();
        for at in 1..tokens.len() {
            let kind = tokens[at - 1].parameter().and_then(|number| types.get(number - 1));
            tokens[at].is_spaced |=
                tokens[at].kind == Kind::Word && kind.is_some_and(|name| !is_number(name));
        }
        write(&tokens)
    }

    /// The text with values that the planner does not know. Unlike a generic plan, every version has that.
    pub fn with_unknown_values(&self, types: &[String]) -> String {
        let unknown = |token: &Token| match token.parameter().and_then(|number| types.get(number - 1)) {
            Some(name) => token.replaced(Kind::Word, format!("CAST((SELECT NULL::{name}) AS {name})")),
            None => token.clone(),
        };
        write(&Vec::from_iter(self.0.iter().map(unknown)))
    }

    /// The number of its parameters.
    pub fn parameters(&self) -> usize {
        self.0.iter().filter_map(Token::parameter).max().unwrap_or(0)
    }

    /// Lists of types to try in turn, if the server cannot infer them.
    pub fn guesses(&self) -> Vec<Vec<String>> {
        let tokens = &self.0;
        let brackets = enclosing(tokens);
        let is_free = |at: &usize| {
            let is_computed =
                [at.wrapping_sub(1), at + 1].into_iter().filter_map(|at| tokens.get(at)).any(|token| {
                    token.kind == Kind::Operator && !token.is_any("= <> != < > <= >=")
                        || token.is_any("is case")
                });
            let is_compared =
                is_at(tokens, at + 1, "= <>") && tokens.get(at + 2).is_some_and(Token::is_constant);
            let is_argument = is_before(tokens, *at, "( , select then else")
                && !brackets[*at].is_some_and(|open| is_before(tokens, open, "in values any"));
            !is_at(tokens, at + 1, ":: as") && (is_computed || is_compared || is_argument)
        };
        let mut free =
            Vec::from_iter((0..tokens.len()).filter(is_free).filter_map(|at| tokens[at].parameter()));
        free.dedup();
        let guess = |numbers: &[usize], candidate: &str| {
            let name = |number| if numbers.contains(&number) { candidate } else { "unknown" }.to_owned();
            Vec::from_iter((1..=self.parameters()).map(name))
        };
        let singles = free.chunks(1).take(MAX_SINGLE_GUESSES).filter(|_| free.len() > 1);
        let groups = std::iter::once(&free[..]).filter(|all| !all.is_empty()).chain(singles);
        groups.flat_map(|numbers| CANDIDATES.map(|candidate| guess(numbers, candidate))).collect()
    }

    /// Whether it returns columns whose types can depend on the version: it computes them, or reads the catalogs.
    pub fn has_computed_columns(&self) -> bool {
        let tokens = &self.0;
        let start = match find(tokens, 0, "insert update delete merge")
            .filter(|at| !is_before(tokens, *at, "for key"))
        {
            Some(at) => find(tokens, at, "returning"),
            None => Some(0),
        };
        let computes = |at: usize| {
            let token = &tokens[at];
            token.kind == Kind::Operator && !token.is_any("* = <> != < > <= >=")
                || token.name().is_some_and(|name| name.starts_with("pg_") || name == "information_schema")
                || token.name().is_some()
                    && is_at(tokens, at + 1, "(")
                    && !token.is_any("in values as from join on and or not where exists any select count")
        };
        start.is_some_and(|start| (start..tokens.len()).any(computes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(text: &str) -> Query {
        let Some(Question::Prepare(query)) = question(text) else { panic!("{text}") };
        query
    }

    #[test]
    fn normalized_text_becomes_sql() {
        let text = "SELECT EXTRACT($1 FROM a), interval $2 day, timestamp with time zone $3, a AT TIME ZONE $4, concat($5)";
        let expected = "SELECT EXTRACT(epoch FROM a), CAST($1 AS interval), CAST($2 AS timestamp with time zone), \
            a AT TIME ZONE $3, concat( NULL::text)";
        assert_eq!(query(text).text(&[]), expected);
        assert_eq!(query("EXPLAIN (ANALYZE) DELETE FROM t").text(&[]), "DELETE FROM t");
        assert_eq!(
            query("SELECT f($1, a), $2 FROM t WHERE b = ANY (ARRAY[$3]) GROUP BY c, f($4, a) ORDER BY f($5, a) DESC").text(&[]),
            "SELECT f($1, a), $2 FROM t WHERE b = ANY ($3) GROUP BY c, f($1, a) ORDER BY f($1, a) DESC"
        );
        let types = ["text", "integer"].map(String::from);
        assert_eq!(query("SELECT a = $1AND b = $2OR c").text(&types), "SELECT a = $1 AND b = $2OR c");
    }

    #[test]
    fn columns_are_counted_unless_there_is_a_star() {
        for (sql, columns) in [
            (
                "WITH w AS (SELECT * FROM t) SELECT f(a, b) * 2, a IS DISTINCT FROM b, count(*) FROM w, u",
                Some(3),
            ),
            ("INSERT INTO t SELECT * FROM u RETURNING a, b", Some(2)),
            ("SELECT a, t.* FROM t", None),
            ("VALUES (1, 2)", None),
        ] {
            assert_eq!(max_columns(&read(sql)), columns, "{sql}");
        }
    }

    #[test]
    fn utility_statements_are_only_parsed() {
        assert_eq!(question("DROP TABLE t"), Some(Question::Parse("DROP TABLE t".into())));
        assert_eq!(question("SET LOCAL work_mem = ''"), Some(Question::Setting("work_mem".into())));
        assert!(matches!(question("SET app.user_id = ''"), Some(Question::Parse(_))));
        assert_eq!(question("SELECT 1; DROP TABLE t"), None);
    }

    #[test]
    fn only_parameters_without_a_column_are_guessed() {
        let guesses = query("SELECT FROM t WHERE a = $1 AND b > now() - $2 AND c IN ($3)").guesses();
        assert_eq!(guesses.len(), CANDIDATES.len());
        assert_eq!(guesses[2], ["unknown", "interval", "unknown"]);
    }
}
