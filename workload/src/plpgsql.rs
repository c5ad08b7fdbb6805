//! Finds the SQL within a PL/pgSQL function, which its validator only parses. Each variable becomes a null of its type.
//!
//! This is no full parser. A part that it gets wrong fails on both versions, and so is not reported.

use std::collections::HashMap;

use crate::statement::query;
use crate::tokens::{Kind, Token, enclosing, find, is_at, is_before, read, write};

/// A statement or expression that can be prepared on its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// To prepare.
    pub sql: String,
    /// As the function has it.
    pub source: Vec<Token>,
    /// It is the query of `RETURN QUERY`, so its columns must have the function's types exactly.
    pub is_result: bool,
    /// The type of a variable is unknown, so an ambiguity means nothing.
    pub is_guessed: bool,
}

/// What a function knows from its declaration.
#[derive(Debug, Clone, Default)]
pub struct Scope {
    /// Names, which may be empty, and types.
    pub arguments: Vec<(String, String)>,
    /// One on which it is a trigger.
    pub table: Option<String>,
}

/// A record stands for its query up to this length.
const MAX_RECORD_BYTES: usize = 4096;
const TEXT_VARIABLES: &str =
    "tg_op tg_name tg_when tg_level tg_table_name tg_table_schema tg_relname sqlerrm sqlstate";

#[derive(Debug, Clone)]
enum Variable {
    /// An expression of its type.
    Typed(String),
    /// The query that last filled it, if that is known.
    Record(Option<String>),
}

#[derive(Default)]
struct Reader {
    variables: HashMap<String, Variable>,
    parts: Vec<Part>,
}

/// The parts of a body.
pub fn parts(body: &[Token], scope: &Scope) -> Vec<Part> {
    let mut reader = Reader::default();
    let mut declare = |name: &str, kind: &str| reader.variables.insert(name.to_owned(), of_type(&read(kind)));
    for name in TEXT_VARIABLES.split(' ') {
        declare(name, "text");
    }
    for (name, kind) in
        [("found", "boolean"), ("tg_argv", "text[]"), ("tg_relid", "oid"), ("tg_nargs", "integer")]
    {
        declare(name, kind);
    }
    for name in ["new", "old"] {
        declare(name, scope.table.as_deref().unwrap_or("record"));
    }
    for (number, (name, kind)) in (1..).zip(&scope.arguments) {
        declare(name, kind);
        declare(&format!("${number}"), kind);
    }
    let mut is_declaring = false;
    for mut rest in crate::tokens::statements(body) {
        while let Some(first) = rest.first() {
            is_declaring = first.is("declare") || is_declaring && !first.is("begin");
            let length = match () {
                () if first.is_any("declare begin else loop exception") => 1,
                // A label, or an option of the compiler.
                () if first.is_any("<< #") => 3,
                () if is_declaring => reader.declaration(rest),
                () => reader.statement(rest),
            };
            rest = rest.get(length..).unwrap_or_default();
        }
    }
    reader.parts
}

fn of_type(name: &[Token]) -> Variable {
    match name {
        [only] if only.is("record") || only.name().is_some_and(|name| name.starts_with("any")) => {
            Variable::Record(None)
        }
        [table @ .., _, column, _, last] if last.is("type") => {
            Variable::Typed(format!("((NULL::{}).{})", write(table), column.text))
        }
        [table @ .., _, last] if last.is("rowtype") => Variable::Typed(format!("(NULL::{})", write(table))),
        _ => Variable::Typed(format!("(NULL::{})", write(name))),
    }
}

impl Reader {
    /// Returns how many tokens it has read, as `statement` does.
    fn declaration(&mut self, tokens: &[Token]) -> usize {
        let start = if is_at(tokens, 1, "constant") { 2 } else { 1 };
        let value = find(tokens, start, ":= = default");
        let end = find(tokens, start, ":= = default not collate").unwrap_or(tokens.len());
        let variable = match tokens.get(start..end).unwrap_or_default() {
            _ if find(tokens, 1, "cursor").is_some_and(|at| at < 4) => {
                find(tokens, 1, "for is").and_then(|at| self.add("", &tokens[at + 1..]));
                Some(of_type(&read("refcursor")))
            }
            [alias, _, other] if alias.is("alias") => self.variable(other).cloned(),
            [other, _, last] if last.is("type") => self.variable(other).cloned(),
            name => {
                value.and_then(|at| self.add("SELECT ", &tokens[at + 1..]));
                Some(of_type(name))
            }
        };
        self.variables.extend(tokens[0].name().zip(variable));
        tokens.len()
    }

    /// Reads a statement, or the head of one that contains others. Returns how many tokens that took.
    fn statement(&mut self, tokens: &[Token]) -> usize {
        let until = |words| find(tokens, 1, words).unwrap_or(tokens.len());
        let after = |words| tokens.get(until(words) + 1..).unwrap_or_default();
        let head = |words| &tokens[1..until(words)];
        let is_assignment = self.variable(&tokens[0]).is_some() && until(":= =") < tokens.len();
        match tokens[0].text.to_ascii_lowercase().as_str() {
            _ if is_assignment => drop(self.add("SELECT ", after(":= ="))),
            "if" | "elsif" | "elseif" | "when" => {
                // Names alone are those of exceptions.
                if head("then").iter().any(|token| !matches!(token.kind, Kind::Word | Kind::String)) {
                    self.add("SELECT ", head("then"));
                }
                return until("then") + 1;
            }
            "case" => {
                self.add("SELECT ", head("when"));
                return until("when");
            }
            "while" => {
                self.add("SELECT ", head("loop"));
                return until("loop");
            }
            "for" | "foreach" => {
                self.iteration(head("loop"));
                return until("loop");
            }
            "return" if is_at(tokens, 1, "query") => {
                if self.sql(&tokens[2..]).is_some() {
                    self.parts.last_mut().into_iter().for_each(|part| part.is_result = true);
                }
            }
            "return" if is_at(tokens, 1, "next") => drop(self.add("SELECT ", &tokens[2..])),
            "return" | "perform" | "assert" => drop(self.add("SELECT ", &tokens[1..])),
            "exit" | "continue" => drop(self.add("SELECT ", after("when"))),
            "raise" => {
                drop(self.add("SELECT ", tokens.get(until(",") + 1..until("using")).unwrap_or_default()))
            }
            "open" => drop(self.sql(after("for"))),
            _ => drop(self.sql(tokens)),
        }
        tokens.len()
    }

    fn iteration(&mut self, head: &[Token]) {
        let Some(at) = find(head, 1, "in") else { return };
        let source =
            head.get(at + 1 + usize::from(is_at(head, at + 1, "reverse array"))..).unwrap_or_default();
        if let Some(dots) = find(source, 0, "..") {
            self.variables.extend(head[0].name().map(|name| (name, of_type(&read("integer")))));
            self.add("SELECT ", &source[..dots]);
            self.add("SELECT ", &source[dots + 1..find(source, dots, "by").unwrap_or(source.len())]);
        } else if is_at(head, at + 1, "array") {
            self.add("SELECT ", source);
        } else {
            let query = self.sql(source);
            self.fill(&head[0], query);
        }
    }

    /// Adds a statement of SQL, or the constant one that `EXECUTE` runs. Returns its text.
    fn sql(&mut self, tokens: &[Token]) -> Option<String> {
        let into =
            (0..tokens.len()).find(|at| tokens[*at].is("into") && !is_before(tokens, *at, "insert merge"));
        let mut tokens = tokens.to_vec();
        let mut target = None;
        if let Some(into) = into {
            let mut end = into + 2 + usize::from(is_at(&tokens, into + 1, "strict"));
            target = tokens.get(end - 1).cloned();
            while is_at(&tokens, end, ", .") {
                end += 2;
            }
            tokens.drain(into..end.min(tokens.len()));
        }
        let text = match &tokens
            [..find(&tokens, 0, "using").filter(|_| is_at(&tokens, 0, "execute")).unwrap_or(tokens.len())]
        {
            [execute, constant] if execute.is("execute") && constant.kind == Kind::String => {
                self.dynamic(constant)
            }
            [execute, expression @ ..] if execute.is("execute") => self.add("SELECT ", expression).and(None),
            statement => query(statement).and_then(|range| self.add("", &statement[range])),
        };
        target.inspect(|target| self.fill(target, text.clone()));
        text
    }

    /// No variable is known within it, and its parameters are those of `USING`.
    fn dynamic(&mut self, constant: &Token) -> Option<String> {
        let tokens = read(&constant.string()?);
        let statement = crate::tokens::statements(&tokens).next()?;
        let known = std::mem::take(&mut self.variables);
        let added = query(statement).and_then(|range| self.add("", &statement[range]));
        self.variables = known;
        added
    }

    fn fill(&mut self, target: &Token, query: Option<String>) {
        if let Some(Variable::Record(known)) = target.name().and_then(|name| self.variables.get_mut(&name)) {
            *known = query.filter(|query| query.len() <= MAX_RECORD_BYTES);
        }
    }

    fn variable(&self, token: &Token) -> Option<&Variable> {
        self.variables.get(&token.name().unwrap_or_else(|| token.text.clone()))
    }

    /// Returns the part's text. An expression of one token cannot fail.
    fn add(&mut self, prefix: &str, source: &[Token]) -> Option<String> {
        if source.len() < 2 {
            return None;
        }
        let brackets = enclosing(source);
        let mut tokens = Vec::new();
        let mut is_guessed = false;
        let mut skipped = 0;
        let mut is_assigning = HashMap::new();
        for (at, token) in source.iter().enumerate() {
            if token.is_any("set where from returning") {
                is_assigning.insert(brackets[at], token.is("set"));
            }
            if skipped > 0 {
                skipped -= 1;
                continue;
            }
            let is_column = is_before(source, at, ". :: as into update join")
                || is_at(source, at + 1, "( => :=")
                || is_assigning.get(&brackets[at]) == Some(&true) && is_before(source, at, "set ,")
                || brackets[at].is_some_and(|open| lists_columns(source, open));
            let field = source.get(at + 2).filter(|_| is_at(source, at + 1, "."));
            let text = match (self.variable(token).filter(|_| !is_column), field) {
                (Some(Variable::Typed(expression)), _) => expression.clone(),
                (Some(Variable::Record(Some(query))), Some(field)) => {
                    skipped = 2;
                    format!("(SELECT r.{} FROM ({query}) AS r)", field.text)
                }
                (None, _) if token.kind != Kind::Parameter => token.text.clone(),
                _ => {
                    skipped = if field.is_some() { 2 } else { 0 };
                    is_guessed = true;
                    "(NULL)".to_owned()
                }
            };
            tokens.push(token.replaced(token.kind, text));
        }
        let sql = format!("{prefix}{}", write(&tokens));
        self.parts.push(Part { sql: sql.clone(), source: source.to_vec(), is_result: false, is_guessed });
        Some(sql)
    }
}

/// Whether the parenthesis is that of `INSERT INTO name (…)`, `ON CONFLICT (…)` or `USING (…)`.
fn lists_columns(tokens: &[Token], open: usize) -> bool {
    let table = if open > 3 && is_at(tokens, open - 2, ".") { open - 3 } else { open.saturating_sub(1) };
    is_before(tokens, open, "conflict using")
        || is_before(tokens, table, "into") && !is_at(tokens, open + 1, "select")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn statements_and_expressions_are_found_with_typed_variables() {
        let body = "#variable_conflict use_column
            DECLARE n CONSTANT int := f(1); r record; price s.t.price%TYPE;
            BEGIN <<outer>>
              FOR r IN SELECT a FROM t WHERE id = wanted LOOP
                IF r.a > n THEN price := NEW.b + 1; ELSE CONTINUE WHEN g(); END IF;
              END LOOP;
              INSERT INTO s.t (price) VALUES (price) RETURNING id INTO STRICT n;
              UPDATE t SET price = price WHERE n = $1;
              EXECUTE 'SELECT ''n'', n FROM t WHERE a = $1' INTO r USING n;
              RETURN QUERY SELECT 1;
            EXCEPTION WHEN unique_violation OR others THEN RAISE 'x %', h(n) USING HINT = 'y'; END";
        let scope =
            Scope { arguments: vec![("wanted".into(), "bigint".into())], table: Some("public.u".into()) };
        let found = parts(&read(body), &scope);
        let expected = [
            "SELECT f(1)",
            "SELECT a FROM t WHERE id = (NULL::bigint)",
            "SELECT (SELECT r.a FROM (SELECT a FROM t WHERE id = (NULL::bigint)) AS r) > (NULL::int)",
            "SELECT (NULL::public.u).b + 1",
            "SELECT g()",
            "INSERT INTO s.t (price) VALUES (((NULL::s.t).price)) RETURNING id",
            "UPDATE t SET price = ((NULL::s.t).price) WHERE (NULL::int) = (NULL::bigint)",
            "SELECT 'n', n FROM t WHERE a = (NULL)",
            "SELECT 1",
            "SELECT h((NULL::int))",
        ];
        assert_eq!(Vec::from_iter(found.iter().map(|part| part.sql.as_str())), expected);
        assert!(found[7].is_guessed && found[8].is_result && !found[1].is_result);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 3000, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn any_body_gives_single_statements(words in prop::collection::vec(prop::sample::select(vec![
            "declare", "begin", "for", "in", "loop", "if", "then", "case", "when", "return", "query", "execute", "into",
            "using", "raise", "select", "cursor", "constant", "by", "..", "(", ")", ",", ".", ";", ":=", "new", "'a;b'", "$$", "copy",
        ]), 0..14)) {
            for part in parts(&read(&words.join(" ")), &Scope::default()) {
                prop_assert!(read(&part.sql).iter().all(|token| !token.is(";")), "{}", part.sql);
            }
        }
    }
}
