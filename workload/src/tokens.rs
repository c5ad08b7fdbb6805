//! SQL as a list of tokens, without white space and comments.

pub use pgleap_common::sql_text::Kind;
use pgleap_common::sql_text::tokens;

/// One token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    pub(crate) kind: Kind,
    pub(crate) text: String,
    /// White space or a comment precedes it.
    pub(crate) is_spaced: bool,
}

impl Token {
    /// Whether it is this keyword in any case, or this operator or punctuation.
    pub(crate) fn is(&self, text: &str) -> bool {
        self.text.eq_ignore_ascii_case(text)
    }

    /// `texts` are separated by blanks.
    pub(crate) fn is_any(&self, texts: &str) -> bool {
        texts.split(' ').any(|text| self.is(text))
    }

    /// The identifier as the catalogs would have it.
    pub(crate) fn name(&self) -> Option<String> {
        match self.kind {
            Kind::Word => Some(self.text.to_ascii_lowercase()),
            Kind::Quoted => Some(self.text.strip_prefix('"')?.strip_suffix('"')?.replace("\"\"", "\"")),
            _ => None,
        }
    }

    /// The value of a string without a prefix.
    pub(crate) fn string(&self) -> Option<String> {
        match self.text.strip_prefix('\'') {
            _ if self.kind != Kind::String => None,
            Some(text) => Some(text.strip_suffix('\'')?.replace("''", "'")),
            None => {
                let tag = self.text.strip_prefix('$')?.find('$')? + 2;
                self.text.get(tag..self.text.len().checked_sub(tag)?).map(str::to_owned)
            }
        }
    }

    pub(crate) fn is_constant(&self) -> bool {
        matches!(self.kind, Kind::String | Kind::Number | Kind::Parameter)
    }

    /// The number of a parameter.
    pub(crate) fn parameter(&self) -> Option<usize> {
        self.text.strip_prefix('$').filter(|_| self.kind == Kind::Parameter)?.parse().ok()
    }

    /// Another token in its place. The text may be a whole expression.
    pub(crate) fn replaced(&self, kind: Kind, text: impl Into<String>) -> Token {
        Token { kind, text: text.into(), is_spaced: self.is_spaced }
    }
}

/// The tokens of a text.
pub fn read(sql: &str) -> Vec<Token> {
    let mut found = Vec::new();
    let mut is_spaced = false;
    for (kind, text) in tokens(sql) {
        let is_space = matches!(kind, Kind::Space | Kind::Comment);
        found.extend((!is_space).then(|| Token { kind, text: text.to_owned(), is_spaced }));
        is_spaced = is_space;
    }
    found
}

/// The text, with one blank where there was white space.
pub fn write(tokens: &[Token]) -> String {
    let mut text = String::new();
    for token in tokens {
        if token.is_spaced && !text.is_empty() {
            text.push(' ');
        }
        text += &token.text;
    }
    text
}

/// Puts a blank between each parameter and a word that follows it.
pub fn separate_parameters(tokens: &mut [Token]) {
    for at in 1..tokens.len() {
        tokens[at].is_spaced |= tokens[at].kind == Kind::Word && tokens[at - 1].kind == Kind::Parameter;
    }
}

/// Whether the text ends outside of every string, quoted name and comment.
pub fn is_complete(sql: &str) -> bool {
    tokens(&format!("{sql}\n;")).last().is_some_and(|(kind, _)| kind == Kind::Punctuation)
}

/// Whether a string ends elsewhere with `standard_conforming_strings = off`, so that words after it may be part of it.
pub fn may_escape_quote(tokens: &[Token]) -> bool {
    tokens.iter().any(|token| token.text.starts_with('\'') && token.text.ends_with("\\'"))
}

/// The statements of a script.
pub fn statements(tokens: &[Token]) -> impl Iterator<Item = &[Token]> {
    tokens.split(|token| token.is(";")).filter(|statement| !statement.is_empty())
}

/// Whether the token at this position is one of `texts`.
pub(crate) fn is_at(tokens: &[Token], at: usize, texts: &str) -> bool {
    tokens.get(at).is_some_and(|token| token.is_any(texts))
}

/// Likewise for the token before it.
pub(crate) fn is_before(tokens: &[Token], at: usize, texts: &str) -> bool {
    at > 0 && is_at(tokens, at - 1, texts)
}

/// The position of the first of `texts` from `from` on that is not within further brackets.
pub(crate) fn find(tokens: &[Token], from: usize, texts: &str) -> Option<usize> {
    let mut depth = 0_usize;
    for (at, token) in tokens.iter().enumerate().skip(from) {
        if depth == 0 && token.is_any(texts) {
            return Some(at);
        }
        match token.text.as_str() {
            "(" | "[" => depth += 1,
            ")" | "]" => depth = depth.checked_sub(1)?,
            _ => {}
        }
    }
    None
}

/// The position of the bracket that closes the one at `at`.
pub(crate) fn closing(tokens: &[Token], at: usize) -> Option<usize> {
    find(tokens, at + 1, ") ]")
}

/// The position of the bracket that directly encloses each token.
pub(crate) fn enclosing(tokens: &[Token]) -> Vec<Option<usize>> {
    let mut open = Vec::new();
    let each = tokens.iter().enumerate().map(|(at, token)| {
        if token.is_any(") ]") {
            open.pop();
        }
        let bracket = open.last().copied();
        open.extend(token.is_any("( [").then_some(at));
        bracket
    });
    each.collect()
}
