//! Makes texts equal that PostgreSQL prints differently for the same definition.
//!
//! | cause | one form | the other form |
//! | --- | --- | --- |
//! | views qualify columns only until 15 | `SELECT t.a FROM t` | `SELECT a FROM t` |
//! | each major quotes its own keywords | `json` | `"json"` |
//! | 17 has one more privilege | `SELECT` | `MAINTAIN, SELECT` |
//! | a restore moves the cast of an array to its elements | `(ARRAY[a, b])::text[]` | `ARRAY[(a)::text, (b)::text]` |
//! | 11 prints floats with fixed precision | `'0.100000001'::real` | `'0.1'::real` |
//! | an earlier major lacks some of the planner's settings | a function with `SET enable_memoize TO 'off'` | without it |
//! | a restore flattens `AND` and `OR` | `((a AND b) AND c)` | `(a AND b AND c)` |
//!
//! What this module removes still counts when a definition is compared with an earlier one on the same
//! server.

use std::collections::HashSet;

/// Operators, from the weakest binding to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    Or,
    And,
    Not,
    Is,
    Comparison,
    Other,
    Sum,
    Product,
    Power,
    Cast,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// An identifier, without its quotes, or a keyword.
    Name,
    Operator(Precedence),
    /// The opening parenthesis of a function call.
    Call,
    /// A literal or punctuation.
    Other,
}

#[derive(Debug, Clone)]
struct Token {
    kind: Kind,
    text: String,
}

impl Token {
    fn is(&self, sign: &str) -> bool {
        self.kind != Kind::Name && self.text == sign
    }

    fn precedence(&self) -> Option<Precedence> {
        match self.kind {
            Kind::Operator(precedence) => Some(precedence),
            _ => None,
        }
    }
}

/// How the names begin of the settings that choose a plan, and that some supported versions lack.
const PLANNER_SETTINGS: [&str; 6] = [
    "enable_",
    "jit",
    "plan_cache_mode",
    "hash_mem_multiplier",
    "recursive_worktable_factor",
    "parallel_leader_",
];

/// A function's definition has each setting on a line of its own, before the body.
fn without_planner_settings(text: &str) -> String {
    if !text.starts_with("CREATE OR REPLACE ") {
        return text.to_owned();
    }
    let is_planners = |line: &str| {
        let name = line.strip_prefix(" SET ").and_then(|rest| rest.split(' ').next());
        name.is_some_and(|name| {
            !name.contains('.') && PLANNER_SETTINGS.iter().any(|start| name.starts_with(start))
        })
    };
    let mut lines = text.split_inclusive('\n').enumerate().peekable();
    let head = std::iter::from_fn(|| lines.next_if(|(at, line)| *at == 0 || line.starts_with(' ')));
    let head = String::from_iter(head.map(|(_, line)| line).filter(|line| !is_planners(line)));
    head + &String::from_iter(lines.map(|(_, line)| line))
}

/// The text without the differences in the table above.
pub(super) fn normal(aspect: &str, text: &str) -> String {
    if aspect == super::queries::GRANTS {
        let privileges = text.split(", ").filter(|privilege| !privilege.starts_with("MAINTAIN"));
        return privileges.collect::<Vec<_>>().join(", ");
    }
    let mut tokens = tokens(&without_planner_settings(text));
    if text.starts_with("AS\n") || text.starts_with("CREATE RULE") || text.contains("BEGIN ATOMIC") {
        // A table or alias also occurs on its own, in FROM. A schema does not, and stays.
        let alone = (0..tokens.len()).filter(|at| !is_qualifier(&tokens, *at));
        let alone: HashSet<&str> = alone.map(|at| tokens[at].text.as_str()).collect();
        tokens = without_qualifiers(&tokens, |name| alone.contains(name));
    }
    for at in (0..tokens.len()).rev() {
        if let Some((length, elements)) = cast_elements(&tokens[at..]) {
            tokens.splice(at..at + length, elements);
        }
        // The names in a constant such as '"json"'::regclass are quoted by the keywords, too.
        if let [constant, cast, name, ..] = &mut tokens[at..]
            && cast.is("::")
            && name.text == "regclass"
        {
            constant.text.retain(|c| c != '"');
        }
    }
    for at in 0..tokens.len() {
        if let [constant, cast, name, ..] = &mut tokens[at..]
            && cast.is("::")
            && let Some(short) = shortest_float(constant.text.trim_matches('\''), &name.text)
        {
            constant.text = format!("'{short}'");
        }
    }
    let redundant = redundant_parentheses(&tokens);
    let kept = tokens.iter().enumerate().filter(|(at, _)| !redundant.contains(at));
    kept.map(|(_, token)| token.text.as_str()).collect::<Vec<_>>().join(" ")
}

/// The normal form of an expression without the casts and quotes that PostgreSQL adds around numbers, depending on the
/// width of the columns that they meet. The text of a function is printed as it was written.
pub(super) fn widthless(aspect: &str, text: &str) -> String {
    if !["definition", "bounds", "default", "generated"].contains(&aspect)
        || text.starts_with("CREATE OR REPLACE")
    {
        return text.to_owned();
    }
    let is_cast = |word: &&str| ["smallint", "integer", "bigint", "numeric"].contains(word);
    let normal = normal(aspect, text);
    let mut words = normal.split(' ').peekable();
    let mut kept = String::new();
    while let Some(word) = words.next() {
        let unquoted = word.trim_matches('\'');
        if word != "::" || words.next_if(is_cast).is_none() {
            kept.extend([if unquoted.parse::<i64>().is_ok() { unquoted } else { word }, " "]);
        }
    }
    kept
}

fn tokens(text: &str) -> Vec<Token> {
    let is_operator = |c: &char| "+-*/<>=~!@#%^&|`?".contains(*c);
    let mut tokens: Vec<Token> = Vec::new();
    let mut rest = text.chars().peekable();
    let mut follows_name = false;
    while let Some(c) = rest.next() {
        let mut text = String::from(c);
        let mut take = |more: &dyn Fn(&char) -> bool| text.extend(std::iter::from_fn(|| rest.next_if(more)));
        let kind = match c {
            '\'' => {
                take(&|c| *c != '\'');
                text.extend(rest.next());
                Kind::Other
            }
            '"' => {
                text.clear();
                while let Some(c) = rest.next().filter(|c| *c != '"' || rest.next_if_eq(&'"').is_some()) {
                    text.push(c);
                }
                Kind::Name
            }
            c if c.is_alphabetic() || c == '_' => {
                take(&|c| c.is_alphanumeric() || matches!(c, '_' | '$'));
                match text.as_str() {
                    "OR" => Kind::Operator(Precedence::Or),
                    "AND" => Kind::Operator(Precedence::And),
                    "NOT" => Kind::Operator(Precedence::Not),
                    "IS" => Kind::Operator(Precedence::Is),
                    "OPERATOR" => Kind::Operator(Precedence::Other),
                    _ => Kind::Name,
                }
            }
            c if c.is_ascii_digit() => {
                take(&|c| c.is_alphanumeric() || *c == '.');
                Kind::Other
            }
            c if is_operator(&c) => {
                take(&is_operator);
                Kind::Operator(match text.as_str() {
                    "=" | "<" | ">" | "<=" | ">=" | "<>" => Precedence::Comparison,
                    "+" | "-" => Precedence::Sum,
                    "*" | "/" | "%" => Precedence::Product,
                    "^" => Precedence::Power,
                    _ => Precedence::Other,
                })
            }
            ':' => {
                take(&|c| *c == ':');
                Kind::Operator(Precedence::Cast)
            }
            '(' if follows_name => Kind::Call,
            _ => Kind::Other,
        };
        follows_name = kind == Kind::Name;
        if !c.is_whitespace() {
            tokens.push(Token { kind, text });
        }
    }
    tokens
}

fn is_qualifier(tokens: &[Token], at: usize) -> bool {
    matches!(&tokens[at..], [name, dot, ..] if name.kind == Kind::Name && dot.is("."))
}

fn without_qualifiers(tokens: &[Token], remove: impl Fn(&str) -> bool) -> Vec<Token> {
    let is_removed = |at: usize| is_qualifier(tokens, at) && remove(&tokens[at].text);
    let kept = (0..tokens.len()).filter(|at| !is_removed(*at) && !at.checked_sub(1).is_some_and(is_removed));
    kept.map(|at| tokens[at].clone()).collect()
}

/// If the tokens begin with `(ARRAY[a, b])::type[]`: its length, and `ARRAY[(a)::type, (b)::type]`.
fn cast_elements(tokens: &[Token]) -> Option<(usize, Vec<Token>)> {
    let [open, array, bracket, rest @ ..] = tokens else { return None };
    if !(open.is("(") && array.text == "ARRAY" && bracket.is("[")) {
        return None;
    }
    // The position after each element.
    let (mut ends, mut depth) = (Vec::new(), 0);
    for (at, token) in rest.iter().enumerate() {
        if depth == 0 && (token.is(",") || token.is("]")) {
            ends.push(at);
        }
        depth += i32::from(token.is("(") || token.is("[")) - i32::from(token.is(")") || token.is("]"));
        if depth < 0 {
            break;
        }
    }
    let last = *ends.last()?;
    let [_, close, cast, after @ ..] = &rest[last..] else { return None };
    let mut pairs = after.windows(2).take_while(|pair| pair[0].precedence().is_none());
    let type_length = pairs.position(|pair| pair[0].is("[") && pair[1].is("]"))?;
    if !(close.is(")") && cast.is("::")) {
        return None;
    }
    let (mut result, mut start) = (vec![array.clone(), bracket.clone()], 0);
    for end in ends {
        let element = [open].into_iter().chain(&rest[start..end]).chain([close, cast]);
        result.extend(element.chain(&after[..type_length]).chain([&rest[end]]).cloned());
        start = end + 1;
    }
    Some((tokens.len() - after.len() + type_length + 2, result))
}

/// The positions of parentheses that change neither the order of evaluation nor the arguments of a call.
fn redundant_parentheses(tokens: &[Token]) -> HashSet<usize> {
    let mut redundant = HashSet::new();
    // Each open parenthesis, with the weakest operator directly inside it.
    let mut open: Vec<(usize, Precedence)> = Vec::new();
    for (at, token) in tokens.iter().enumerate() {
        let mut operator = token.precedence();
        if token.is("(") {
            open.push((at, Precedence::Cast));
        } else if let Some((start, inside)) = open.pop_if(|_| token.is(")")) {
            let left = start.checked_sub(1).and_then(|before| tokens[before].precedence());
            let right = tokens.get(at + 1).and_then(Token::precedence);
            let is_associative = matches!(inside, Precedence::And | Precedence::Or | Precedence::Cast);
            let binds =
                left > Some(inside) || left == Some(inside) && !is_associative || right > Some(inside);
            if !binds && tokens[start].kind != Kind::Call {
                redundant.extend([start, at]);
                operator = Some(inside);
            }
        }
        if let (Some(operator), Some((_, weakest))) = (operator, open.last_mut()) {
            *weakest = operator.min(*weakest);
        }
    }
    redundant
}

/// A number as PostgreSQL prints it from version 12 on.
fn shortest_float(text: &str, type_name: &str) -> Option<String> {
    let (fixed, scientific, digits) = match type_name {
        "real" => text.parse::<f32>().map(|value| (value.to_string(), format!("{value:e}"), 6)).ok()?,
        "double" => text.parse::<f64>().map(|value| (value.to_string(), format!("{value:e}"), 15)).ok()?,
        _ => return None,
    };
    let (mantissa, exponent) = scientific.split_once('e')?;
    let exponent: i32 = exponent.parse().ok()?;
    Some(if (-4..digits).contains(&exponent) { fixed } else { format!("{mantissa}e{exponent:+03}") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_definition_has_one_normal_form() {
        for (one, other) in [
            ("AS\n SELECT t.a,\n    t.b\n   FROM public.t;", "AS\n SELECT a,\n    b\n   FROM public.t;"),
            ("((\"json\" > 1.5))", "(json > 1.5)"),
            ("nextval('public.\"json\"'::regclass)", "nextval('public.json'::regclass)"),
            ("((((id >= 1) AND (id <= 5)) AND (b > 0)))", "(((id >= 1) AND (id <= 5) AND (b > 0)))"),
            ("(a OR (b OR (c AND d)))", "(a OR b OR (c AND d))"),
            (
                "((s)::text = ANY ((ARRAY['a,'::character varying, NULL::character varying])::text[]))",
                "((s)::text = ANY (ARRAY[('a,'::character varying)::text, (NULL::character varying)::text]))",
            ),
            (
                "CREATE OR REPLACE f()\n SET enable_memoize TO 'off'\nAS $$ $$",
                "CREATE OR REPLACE f()\nAS $$ $$",
            ),
            (
                "(ARRAY[f(a, b), (c + 1)])::numeric(5,2)[]",
                "ARRAY[(f(a, b))::numeric(5,2), ((c + 1))::numeric(5,2)]",
            ),
        ] {
            assert_eq!(normal("", one), normal("", other));
        }
        assert_eq!(normal("grants", "INSERT, MAINTAIN, SELECT"), "INSERT, SELECT");
    }

    #[test]
    fn different_definitions_stay_different() {
        for (one, other) in [
            ("a > 1.5", "a > 15"),
            ("'a b'", "'ab'"),
            ("'x.y'", "'y'"),
            ("((a OR b) AND c)", "(a OR (b AND c))"),
            ("(NOT (a AND b))", "((NOT a) AND b)"),
            ("((a + b) * c)", "(a + (b * c))"),
            ("((a - b) - c)", "(a - (b - c))"),
            ("((a / b))::numeric", "(a / (b)::numeric)"),
            ("abs((a - b))", "(abs(a) - b)"),
            ("(ARRAY['a', 'b'])::text[]", "ARRAY[('a')::text, ('c')::text]"),
            ("REFERENCES one.t(id)", "REFERENCES other.t(id)"),
            ("AS\n SELECT t.a FROM one.t;", "AS\n SELECT a FROM other.t;"),
            ("CREATE OR REPLACE f()\n SET search_path TO 'a'\nAS $$ $$", "CREATE OR REPLACE f()\nAS $$ $$"),
            ("CREATE OR REPLACE f()\nAS $$\n SET jit TO off;\n$$", "CREATE OR REPLACE f()\nAS $$\n$$"),
            ("WHEN ((new.a > 1))", "WHEN ((old.a > 1))"),
        ] {
            assert_ne!(normal("", one), normal("", other));
        }
    }

    /// The body of a function may be any text.
    #[test]
    fn unbalanced_text_is_normalized_too() {
        for text in ["", ")(", "(ARRAY[", "(ARRAY[a,)", "(ARRAY[])::", "'", "\"", "a."] {
            assert!(normal("", text).len() <= text.len() * 2);
        }
    }
}
