//! Restricts a client authentication file to the clients that a fence accepts: the agent, physical standbys, named
//! roles of subscriptions, and the server's own Patroni. These clients authenticate in exactly the same way as
//! before: the lines keep their order, and each line matches them as it did. This module only computes the text;
//! other modules write the files.

mod before_10;
mod first_match;
mod included;
mod own_patroni;
mod ranges;
mod rewind;
mod tokens;

use std::collections::BTreeMap;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_system::error::{Code, Diagnostic};

use tokens::{Line, Token};

pub use before_10::errors_before_10;
pub use first_match::method;
pub use included::{beside, expanded};
pub use own_patroni::OwnPatroni;
pub use rewind::Rewind;

/// The clients to accept, besides physical standbys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AllowedClients {
    /// The role by which the agent connects over the local socket.
    pub superuser: String,
    /// Roles by which subscriptions connect over the network. They need lines for ordinary databases, since
    /// their walsenders name one.
    pub logins: Vec<String>,
    /// The Patroni of the server's own host.
    pub patroni: OwnPatroni,
    /// The Patroni of members that may need a rewind.
    pub rewind: Rewind,
    /// Major version: names that begin with `/` are regular expressions from 16 on.
    pub major: u32,
}

/// Whether a name matches a role, by `(role, name)`, for names that only the server can evaluate. See
/// [`questions`].
pub type Answers = BTreeMap<(String, String), bool>;

/// Why a file cannot be narrowed faithfully.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub enum Refused {
    /// The rules were not [`expanded`].
    OtherFile {
        /// The line.
        line: usize,
        /// The words in that line.
        what: String,
    },
    /// A line with invalid syntax.
    Broken {
        /// The line.
        line: usize,
        /// The words in that line.
        what: String,
    },
    /// Only a running server can evaluate the name.
    Unknown {
        /// The line.
        line: usize,
        /// The role in question.
        role: String,
        /// A group, or a regular expression.
        name: String,
    },
    /// The agent itself would be locked out.
    NoAgent(String),
    /// The other cluster's subscriptions would be locked out.
    NoLogin(String),
    /// The same on PostgreSQL 9.6, where they need another kind of line.
    NoReplicationLogin(String),
    /// Patroni would consider its server dead.
    NoPatroni(String),
}

impl Refused {
    /// The error as a user sees it. Its code, if it has none, depends on what the file was restricted for.
    pub fn diagnostic(&self) -> Diagnostic {
        match self {
            Refused::OtherFile { line, what } => {
                Diagnostic::unspecified(format!("line {line} includes names or lines from another file ({what})"))
            }
            Refused::Broken { line, what } => {
                Diagnostic::unspecified(format!("line {line} ({what}) is not valid")).with_hint("Correct the line.")
            }
            Refused::Unknown { line, role, name } => Diagnostic::unspecified(format!(
                "cannot determine without a running server whether {name} in line {line} matches role \"{role}\""
            ))
            .with_hint("Name the role itself in an earlier line."),
            Refused::NoAgent(role) => Diagnostic::unspecified(format!("no \"local\" line accepts role \"{role}\""))
                .with_detail("The agent connects as this role.")
                .with_hint("Add such a line."),
            Refused::NoLogin(role) => Diagnostic::unspecified(format!("no \"host\" line accepts role \"{role}\""))
                .with_detail("The subscriptions of the other cluster connect as this role.")
                .with_hint("Add such a line."),
            Refused::NoReplicationLogin(role) => {
                Diagnostic::unspecified(format!("no \"host replication\" line accepts role \"{role}\""))
                    .with_detail("The subscriptions of the other cluster connect as this role.")
                    .with_hint("Add such a line.")
            }
            Refused::NoPatroni(role) => Diagnostic::new(
                Code::PatroniHbaLineMissing,
                format!("no \"host\" line accepts role \"{role}\" from this host's own addresses"),
            )
            .with_detail("Patroni connects as this role.")
            .with_hint(format!("Add such a line, for example \"host all {role} samehost scram-sha-256\".")),
        }
    }
}

/// Files that this file includes: `@file` in a list of names, and the include directives of 16 and later.
/// Returns the paths as written; relative ones are relative to the file itself.
fn references(original: &str, major: u32) -> Vec<String> {
    let mut found = Vec::new();
    for line in tokens::lines(original, major) {
        let word = |at: usize| line.fields.get(at).and_then(|field: &Vec<Token>| field.first());
        let includes = |word: &Token| {
            ["include", "include_if_exists", "include_dir"].iter().any(|one| word.is_keyword(one))
        };
        if word(0).is_some_and(includes) {
            found.extend(word(1).map(|file| file.text.clone()));
            continue;
        }
        found.extend(line.fields.iter().flatten().filter_map(Token::file).map(str::to_owned));
    }
    found
}

/// Returns the file for a newer major with the same meaning. A backslash at the end of a line must not join
/// lines if it did not before.
pub fn carried_over(original: &str, from: u32, to: u32) -> String {
    if PgVersion(from).has(Feature::HbaContinuations) || !PgVersion(to).has(Feature::HbaContinuations) {
        return original.to_owned();
    }
    let one = |line: &str| {
        let end = line.len() - line.trim_end_matches(['\r', '\n']).len();
        let (text, end) = line.split_at(line.len() - end);
        match text.ends_with('\\') {
            // A blank would belong to the name.
            true if tokens::ends_in_quote(text) => format!("{text}\"{end}"),
            true => format!("{text} {end}"),
            false => line.to_owned(),
        }
    };
    original.split_inclusive('\n').map(one).collect()
}

/// Each rule without comments, and with single spaces.
pub fn normalized(text: &str, major: u32) -> Vec<String> {
    let rule = |line: tokens::Line| {
        let fields = line
            .fields
            .iter()
            .map(|field| Vec::from_iter(field.iter().map(|name| name.raw.as_str())).join(","));
        Vec::from_iter(fields.chain(tokens::names(&line.rest, major).into_iter().map(|word| word.raw)))
            .join(" ")
    };
    tokens::lines(text, major).into_iter().map(rule).collect()
}

/// Names in the file that only a running server can evaluate: groups (`+name`) and, from 16 on, regular
/// expressions (`/…`).
pub fn questions(original: &str, major: u32) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    for line in tokens::lines(original, major) {
        let users = line.fields.get(2).into_iter().flatten();
        names.extend(users.filter(|token| is_question(token, major)).map(|token| token.text.clone()));
    }
    names.sort_unstable();
    names.dedup();
    names
}

fn is_group(token: &Token) -> bool {
    !token.quoted && token.text.len() > 1 && token.text.starts_with('+')
}

/// A regular expression may also be in quotes (hba.c, `regcomp_auth_token`).
fn is_regex(token: &Token, major: u32) -> bool {
    PgVersion(major).has(Feature::HbaPatterns) && token.text.starts_with('/')
}

fn is_question(token: &Token, major: u32) -> bool {
    is_group(token) || is_regex(token, major)
}

/// The lines of the narrowed file.
pub fn narrowed(original: &str, kept: &AllowedClients, answers: &Answers) -> Result<String, Refused> {
    let mut out = String::new();
    let mut agent = Entry::default();
    let mut logins = vec![Entry::default(); kept.logins.len()];
    // Leaves out Patroni's roles that the lines for subscriptions accept anyway.
    let own: Vec<&String> = kept.patroni.users.iter().filter(|user| !kept.logins.contains(user)).collect();
    let mut over_tcp = kept.patroni.over_tcp.clone();
    over_tcp.retain(|user| own.contains(&user));
    let mut unknown = None;
    // In PostgreSQL 9.6, logical replication matches the word `replication` too, and no other line.
    let mut senders = if PgVersion(kept.major).needs_pglogical() { kept.logins.clone() } else { Vec::new() };
    for line in tokens::lines(original, kept.major) {
        let (kind, databases, users) = parts(&line)?;
        if databases.iter().any(|name| name.is_keyword("replication")) {
            out.push_str(&written(kind, "replication", &raw(users), &line.rest));
            if kind != "local" && !rejects(&line.rest) {
                // A group that cannot be evaluated here keeps its line, so it may admit the role.
                senders.retain(|role| matches(role, users, line.number, kept.major, answers) == Ok(false));
            }
        }
        // The word `replication` matches only physical replication (hba.c, check_db).
        let ordinary: Vec<Token> =
            databases.iter().filter(|name| !name.is_keyword("replication")).cloned().collect();
        if ordinary.is_empty() {
            continue;
        }
        let mut keep = |role: &str, entry: &mut Entry| -> Result<(), Refused> {
            if entry.decided || !matches(role, users, line.number, kept.major, answers)? {
                return Ok(());
            }
            out.push_str(&written(kind, &raw(&ordinary), &quoted(role), &line.rest));
            entry.open |= !rejects(&line.rest);
            // No later line can match this role. That is certain only for local lines, which have no
            // addresses.
            entry.decided = kind == "local" && ordinary.iter().any(|name| name.is_keyword("all"));
            Ok(())
        };
        if kind == "local" {
            keep(&kept.superuser, &mut agent)?;
        } else {
            for (role, entry) in kept.logins.iter().zip(&mut logins) {
                keep(role, entry)?;
            }
        }
        for user in own.iter().filter(|user| kind != "local" || ***user != kept.superuser) {
            match matches(user, users, line.number, kept.major, answers) {
                Ok(true) => {}
                Ok(false) => continue,
                // This error matters only if no other line lets the role in.
                Err(refused) => {
                    unknown.get_or_insert(refused);
                    continue;
                }
            }
            let rests = match kind {
                "local" => vec![line.rest.clone()],
                _ => own_patroni::from_own_host(&line.rest, &kept.patroni.addresses),
            };
            for rest in &rests {
                out.push_str(&written(kind, &raw(&ordinary), &quoted(user), rest));
            }
            if kind != "local" && !rests.is_empty() && !rejects(&line.rest) {
                over_tcp.retain(|open| open != *user);
            }
        }
    }
    if !agent.open {
        return Err(Refused::NoAgent(kept.superuser.clone()));
    }
    if let Some(role) = senders.pop() {
        return Err(Refused::NoReplicationLogin(role));
    }
    if !PgVersion(kept.major).needs_pglogical()
        && let Some((role, _)) = kept.logins.iter().zip(&logins).find(|(_, entry)| !entry.open)
    {
        return Err(Refused::NoLogin(role.clone()));
    }
    out.push_str(&kept.rewind.lines(original, kept.major, answers)?);
    over_tcp.pop().map_or(Ok(out), |role| Err(unknown.unwrap_or(Refused::NoPatroni(role))))
}

/// What is known of one role's lines so far.
#[derive(Debug, Clone, Default)]
struct Entry {
    open: bool,
    decided: bool,
}

const KINDS: [&str; 6] = ["local", "host", "hostssl", "hostnossl", "hostgssenc", "hostnogssenc"];

type Parts<'l> = (&'l str, &'l [Token], &'l [Token]);

fn parts(line: &Line) -> Result<Parts<'_>, Refused> {
    let what = || line.fields.iter().map(|field| raw(field)).collect::<Vec<_>>().join(" ");
    let number = line.number;
    // include, include_if_exists, include_dir: from 16 on (hba.c, tokenize_auth_file).
    let first = line.fields.first().and_then(|field| field.first());
    if first.is_some_and(|word| !word.quoted && word.text.starts_with("include")) {
        return Err(Refused::OtherFile { line: number, what: what() });
    }
    if let Some(file) = line.fields.iter().flatten().find(|name| name.file().is_some()) {
        return Err(Refused::OtherFile { line: number, what: file.raw.clone() });
    }
    match line.fields.as_slice() {
        [kind, databases, users] if kind.len() == 1 && !line.rest.is_empty() => {
            let kind = kind.first().map(|token| token.text.as_str()).unwrap_or_default();
            if KINDS.contains(&kind) {
                return Ok((kind, databases, users));
            }
            Err(Refused::Broken { line: number, what: what() })
        }
        _ => Err(Refused::Broken { line: number, what: what() }),
    }
}

/// Whether the list of users contains a role (hba.c, `check_role`). One match is enough, and all matches mean
/// the same.
fn matches(role: &str, users: &[Token], line: usize, major: u32, answers: &Answers) -> Result<bool, Refused> {
    let literal = |token: &&Token| !is_question(token, major);
    if users.iter().filter(literal).any(|token| token.is_keyword("all") || token.text == role) {
        return Ok(true);
    }
    let mut matched = false;
    for token in users.iter().filter(|token| is_question(token, major)) {
        match answers.get(&(role.to_owned(), token.text.clone())) {
            Some(answer) => matched |= answer,
            None => return Err(Refused::Unknown { line, role: role.to_owned(), name: token.raw.clone() }),
        }
    }
    Ok(matched)
}

/// Whether the method is `reject`. It follows an address of one or two words, or comes first in a local line.
fn rejects(rest: &str) -> bool {
    rest.split_whitespace()
        .take_while(|word| !word.starts_with('#'))
        .take(3)
        .any(|word| word.trim_matches('"') == "reject")
}

fn raw(names: &[Token]) -> String {
    names.iter().map(|name| name.raw.as_str()).collect::<Vec<_>>().join(",")
}

fn quoted(role: &str) -> String {
    format!("\"{}\"", role.replace('"', "\"\""))
}

fn written(kind: &str, databases: &str, users: &str, rest: &str) -> String {
    format!("{kind} {databases} {users} {rest}\n")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn kept(logins: &[&str]) -> AllowedClients {
        AllowedClients {
            superuser: "postgres".into(),
            logins: logins.iter().map(|login| (*login).to_owned()).collect(),
            major: 16,
            ..AllowedClients::default()
        }
    }

    fn lines(
        original: &str,
        logins: &[&str],
        answers: &[(&str, &str, bool)],
    ) -> Result<Vec<String>, Refused> {
        let answers = answers.iter().map(|(r, n, a)| (((*r).to_owned(), (*n).to_owned()), *a)).collect();
        Ok(narrowed(original, &kept(logins), &answers)?.lines().map(str::to_owned).collect())
    }

    #[test]
    fn subscriptions_need_a_replication_line_before_version_10() {
        let kept = AllowedClients { major: 9, ..kept(&["repl"]) };
        let narrow = |line: &str| narrowed(&format!("local all all peer\n{line}"), &kept, &Answers::new());
        assert!(narrow("host replication repl all md5").is_ok());
        assert_eq!(narrow("host all repl all md5"), Err(Refused::NoReplicationLogin("repl".into())));
    }

    const ORIGINAL: &str = "\
# TYPE  DATABASE        USER            ADDRESS                 METHOD
local   all             postgres                                peer map=ops
local   all             all                                     scram-sha-256
local   app, other      \"App User\"                            trust
host    all             bad             0.0.0.0/0 reject
host    all             all             0.0.0.0/0 scram-sha-256   # everybody
host    replication,app repl, repl2     10.0.0.0/8 scram-sha-256
local   replication     all                                     peer
";

    #[test]
    fn keeps_the_agent_standbys_and_subscriptions_only() {
        assert_eq!(
            lines(ORIGINAL, &["repl"], &[]).unwrap(),
            [
                r#"local all "postgres" peer map=ops"#,
                r#"host all "repl" 0.0.0.0/0 scram-sha-256   # everybody"#,
                "host replication repl,repl2 10.0.0.0/8 scram-sha-256",
                r#"host app "repl" 10.0.0.0/8 scram-sha-256"#,
                "local replication all peer",
            ]
        );
        assert!(!lines(ORIGINAL, &[], &[]).unwrap().iter().any(|line| line.starts_with("host all")));
    }

    #[test]
    fn own_patroni_is_accepted_only_from_own_host() {
        let users = vec!["postgres".to_owned()];
        let addresses = vec!["127.0.0.1".parse().unwrap(), "10.0.0.3".parse().unwrap()];
        let patroni = OwnPatroni { users: users.clone(), over_tcp: users, addresses };
        let narrowed = |original: &str, logins: &[&str]| {
            let kept = AllowedClients { patroni: patroni.clone(), ..kept(logins) };
            narrowed(original, &kept, &Answers::new())
                .map(|text| text.lines().map(str::to_owned).collect::<Vec<_>>())
        };
        let socket = "local all postgres peer\n";
        let lines =
            narrowed(&format!("{socket}host all +dba 127.0.0.1/32 md5\nhost all all 10.0.0.0/8 md5\n"), &[]);
        assert_eq!(
            lines.unwrap(),
            [r#"local all "postgres" peer"#, r#"host all "postgres" 10.0.0.3/32 md5"#]
        );
        for closed in [
            "",
            "host all all 10.0.0.4/32 md5\n",
            "host all all 10.0.0.3/32 reject\n",
            "host all app all md5\n",
        ] {
            assert_eq!(
                narrowed(&format!("{socket}{closed}"), &[]),
                Err(Refused::NoPatroni("postgres".into()))
            );
        }
        // A role that subscriptions also use comes in from every address.
        let lines = narrowed(&format!("{socket}host all all all md5\n"), &["postgres"]);
        assert_eq!(lines.unwrap()[1..], [r#"host all "postgres" all md5"#]);
    }

    #[test]
    fn rejecting_line_keeps_rejecting() {
        let original = "local all postgres peer\nhost all repl 10.0.0.9/32 reject\nhost all all all md5\n";
        assert_eq!(
            lines(original, &["repl"], &[]).unwrap()[1..],
            [r#"host all "repl" 10.0.0.9/32 reject"#, r#"host all "repl" all md5"#]
        );
        let rejected = "local all postgres peer\nhost all repl 10.0.0.0 255.0.0.0 reject\n";
        assert_eq!(lines(rejected, &["repl"], &[]), Err(Refused::NoLogin("repl".into())));
    }

    #[test]
    fn groups_and_regular_expressions_are_evaluated_by_the_server() {
        let original = "local all +dba,\"/^post,g\" peer\nhost all \"+x\",+readers samenet md5\n";
        assert_eq!(questions(original, 16), ["+dba", "+readers", "/^post,g"]);
        assert_eq!(questions(original, 15), ["+dba", "+readers"]);
        let refused = lines(original, &["repl"], &[]).unwrap_err();
        assert!(matches!(&refused, Refused::Unknown { line: 1, .. }), "{refused}");
        let no = [("postgres", "+dba", false), ("postgres", "/^post,g", true), ("repl", "+readers", false)];
        assert_eq!(lines(original, &["repl"], &no), Err(Refused::NoLogin("repl".into())));
        let yes = [("postgres", "+dba", false), ("postgres", "/^post,g", true), ("repl", "+readers", true)];
        assert_eq!(
            lines(original, &["repl"], &yes).unwrap(),
            [r#"local all "postgres" peer"#, r#"host all "repl" samenet md5"#]
        );
        assert_eq!(lines(original, &["+x"], &yes[..2]).unwrap()[1], r#"host all "+x" samenet md5"#);
    }

    #[test]
    fn names_after_a_deciding_line_are_not_evaluated() {
        assert!(lines("local all postgres peer\nlocal all +dba md5\n", &[], &[]).is_ok());
        assert!(lines("local app postgres peer\nlocal all +dba md5\n", &[], &[]).is_err());
    }

    #[test]
    fn quoted_keywords_are_names() {
        assert_eq!(
            lines("local all \"all\" trust\nlocal \"replication\" postgres trust\n", &[], &[]).unwrap(),
            [r#"local "replication" "postgres" trust"#]
        );
        assert_eq!(
            lines("local all \"all\" trust\n", &[], &[]),
            Err(Refused::NoAgent("postgres".into())),
            "the agent itself would be locked out"
        );
    }

    #[test]
    fn refuses_what_it_cannot_narrow_and_names_the_line() {
        let line = |original: &str| match lines(original, &[], &[]).unwrap_err() {
            Refused::OtherFile { line, .. } | Refused::Broken { line, .. } => line,
            other => panic!("{other}"),
        };
        assert_eq!(line("local all postgres peer\ninclude other.conf\n"), 2);
        assert_eq!(line("include_dir d\n"), 1);
        assert_eq!(line("local @dbs postgres peer\n"), 1);
        assert_eq!(line("local all postgres peer\n\nhost all a,@users all md5\n"), 3);
        assert_eq!(line("local all postgres peer\nlocl all all trust\n"), 2);
        assert_eq!(line("local all\n"), 1);
    }

    #[test]
    fn finds_referenced_files() {
        let text = "# host @not all\nhost @dbs,app\tall 0/0 md5\nlocal all \"+x\",@\"my users\" peer\nlocal \"@none\" all peer\n\
                    include extra.conf\ninclude_dir \"rules d\"\n";
        assert_eq!(references(text, 16), ["dbs", "my users", "extra.conf", "rules d"]);
    }

    #[test]
    fn file_of_version_13_keeps_its_meaning_in_later_versions() {
        let text = "# up to here \\\r\nlocal all all peer\n# no \\\nhost all all all md5\n\" \\\nlocal a b \"c \\\r\r\n# \\";
        let carried = carried_over(text, 13, 18);
        let meant = |text: &str, major| {
            let lines = tokens::lines(text, major).into_iter();
            lines.map(|line| (line.number, line.fields, line.rest)).collect::<Vec<_>>()
        };
        assert_eq!(meant(&carried, 18), meant(text, 13));
        assert_eq!(carried_over(text, 14, 18), text);
    }

    /// Words of such files in any order, and other text that people type.
    fn files() -> impl Strategy<Value = String> {
        let word = prop_oneof![
            4 => prop::sample::select(vec![
                "local", "host", "hostssl", "all", "replication", "postgres", "repl", "\"a b\"", "+dba", "/^a", "@file", "samehost",
                "10.0.0.0/8", "10.0.0.1", "255.0.0.0", "md5", "trust", "reject", "map=x", "include", ",", "#", "\\", "\"",
            ]).prop_map(str::to_owned),
            1 => "\\PC{0,4}",
        ];
        prop::collection::vec((word, prop::sample::select(vec![" ", "\t", "\n", "\r\n", ",", ""])), 0..40)
            .prop_map(|words| words.into_iter().flat_map(|(word, space)| [word, space.to_owned()]).collect())
    }

    proptest! {
        #[test]
        fn any_file_is_narrowed_or_refused_and_narrowing_it_again_changes_nothing(file in files(), major in 13_u32..19) {
            let socket = "local all postgres peer\nhost all repl all md5\n";
            let kept = AllowedClients { major, ..kept(&["repl"]) };
            for text in [file.clone(), format!("{socket}{file}")] {
                references(&text, major);
                let answers = questions(&text, major).into_iter();
                let answers = answers.flat_map(|name| ["postgres", "repl"].map(|role| ((role.to_owned(), name.clone()), true)));
                let answers: Answers = answers.collect();
                if let Ok(once) = narrowed(&text, &kept, &answers) {
                    prop_assert_eq!(narrowed(&once, &kept, &answers), Ok(once.clone()), "{}", text);
                }
                let later = carried_over(&text, major, 18);
                prop_assert!(major < 14 || later == text);
                prop_assert_eq!(tokens::lines(&later, 18), tokens::lines(&text, major));
            }
        }
    }
}
