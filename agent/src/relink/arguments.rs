//! Checks what a standby asks the primary's rsync to do. It accepts only the arguments that pgleap's client
//! makes rsync send. PURE.
//!
//! No text from the client reaches the sender's command line unchecked. Each option is compared, letter by
//! letter, with those that `rsync --archive --hard-links --relative` generates. A path only selects one of
//! the offered directories, and the agent then writes the command line from the offer. Filter rules do not
//! arrive as arguments: see [`super::filters`].

use std::path::{Component, Path, PathBuf};

/// Letters that `--archive --hard-links --relative` puts before the `e`: links, hard links, owner, group,
/// devices, times, perms, recursive, relative, and verbosity.
const SHORT_OPTIONS: &str = "lHogDtprRv";
/// Long options that pgleap's client uses and that rsync forwards to the sender.
const LONG_OPTIONS: [&str; 2] = ["--numeric-ids", "--no-implied-dirs"];
/// Maximum number of paths in a request: seed and data directory, or the two directories of a tablespace.
const MAX_PATHS: usize = 2;

/// A request with accepted arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SenderRequest {
    /// Options to pass on, all of them from the list above.
    pub options: Vec<String>,
    /// What to read: each `base`, and the part below it that the receiver will see.
    pub sources: Vec<Source>,
}

/// One requested directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    /// The part before `/./`.
    pub base: PathBuf,
    /// The part after it; empty for the directory itself.
    pub below: PathBuf,
}

/// Reads the arguments that rsync gave to its remote shell, from the program's name on.
pub fn parse(arguments: &[String]) -> Result<SenderRequest, String> {
    let [program, server, sender, rest @ ..] = arguments else {
        return Err("too few arguments".to_owned());
    };
    if program != "rsync" || server != "--server" || sender != "--sender" {
        return Err("only `rsync --server --sender` is served".to_owned());
    }
    let dot =
        rest.iter().position(|argument| argument == ".").ok_or("the \".\" before the paths is missing")?;
    let (options, paths) = (&rest[..dot], &rest[dot + 1..]);
    let (short, long): (Vec<&String>, Vec<&String>) =
        options.iter().partition(|option| !option.starts_with("--"));
    let [short] = short[..] else {
        return Err("exactly one group of one-letter options is expected".to_owned());
    };
    check_short(short)?;
    if let Some(option) = long.iter().find(|option| !LONG_OPTIONS.contains(&option.as_str())) {
        return Err(format!("option {option:?} is not allowed"));
    }
    if paths.is_empty() || paths.len() > MAX_PATHS {
        return Err(format!("{} paths; one or two are expected", paths.len()));
    }
    let sources = paths.iter().map(|path| parse_source(path)).collect::<Result<_, _>>()?;
    let options = options.iter().map(|option| without_negotiation(option)).collect();
    Ok(SenderRequest { options, sources })
}

/// Checks a group like `-lHogDtprRe.LsfxCIvu`: allowed letters, each once, then `e` with the protocol's
/// capabilities, which always ends the group.
fn check_short(group: &str) -> Result<(), String> {
    let refuse = |why: &str| Err(format!("options {group:?}: {why}"));
    let Some(letters) = group.strip_prefix('-') else { return refuse("not an option") };
    let (letters, capabilities) = letters.split_once('e').unwrap_or((letters, ""));
    for (index, letter) in letters.char_indices() {
        if !SHORT_OPTIONS.contains(letter) || letters[..index].contains(letter) {
            return refuse("an option that pgleap does not use");
        }
    }
    if !letters.contains('r') || !letters.contains('R') {
        return refuse("a recursive transfer with relative names is expected");
    }
    if !capabilities.chars().all(|c| c.is_ascii_alphanumeric() || c == '.') {
        return refuse("capabilities have unexpected characters");
    }
    Ok(())
}

/// Removes the capability `v`. With it, the client would name checksums before its filter rules, and the
/// place where the rules start would depend on both versions of rsync (see [`super::filters`]). rsync then
/// uses MD5.
fn without_negotiation(option: &str) -> String {
    match option.split_once('e') {
        Some((letters, capabilities)) if !option.starts_with("--") => {
            format!("{letters}e{}", capabilities.replace('v', ""))
        }
        _ => option.to_owned(),
    }
}

fn parse_source(argument: &str) -> Result<Source, String> {
    let refuse = |why: &str| Err(format!("path {argument:?} {why}"));
    let Some(path) = unescaped(argument) else { return refuse("ends in a backslash") };
    if path.chars().any(char::is_control) {
        return refuse("has control characters");
    }
    let mut halves = path.split("/./");
    let (Some(base), Some(below), None) = (halves.next(), halves.next(), halves.next()) else {
        return refuse("does not have exactly one \"/./\"");
    };
    let source =
        Source { base: PathBuf::from(if base.is_empty() { "/" } else { base }), below: below.into() };
    if !source.base.is_absolute() || source.below.is_absolute() {
        return refuse("is not absolute");
    }
    let climbs = |path: &Path| path.components().any(|part| part == Component::ParentDir);
    if climbs(&source.base) || climbs(&source.below) {
        return refuse("contains \"..\"");
    }
    Ok(source)
}

/// Removes the quoting that rsync (since 3.2.4) adds for a remote shell: a backslash before each character
/// that a shell could interpret. There is no shell here, so wildcards remain ordinary characters.
fn unescaped(argument: &str) -> Option<String> {
    let mut plain = String::with_capacity(argument.len());
    let mut characters = argument.chars();
    while let Some(character) = characters.next() {
        plain.push(if character == '\\' { characters.next()? } else { character });
    }
    Some(plain)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parsed(line: &str) -> Result<SenderRequest, String> {
        parse(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn accepts_the_arguments_of_the_own_client() {
        let line = "rsync --server --sender -lHogDtprRe.LsfxCIvu --numeric-ids --no-implied-dirs . /n3/./15 /n3/./18";
        let request = parsed(line).unwrap();
        assert_eq!(request.options, ["-lHogDtprRe.LsfxCIu", "--numeric-ids", "--no-implied-dirs"]);
        assert_eq!(request.sources[0], Source { base: "/n3".into(), below: "15".into() });
        assert_eq!(request.sources[1], Source { base: "/n3".into(), below: "18".into() });
    }

    #[test]
    fn unescapes_paths_without_expansion() {
        let path = |text: &str| {
            let mut arguments: Vec<String> =
                ["rsync", "--server", "--sender", "-rRe.", "."].map(str::to_owned).to_vec();
            arguments.push(text.to_owned());
            parse(&arguments).map(|request| request.sources[0].base.join(&request.sources[0].below))
        };
        assert_eq!(path(r"/n\ 3/./a\'b").unwrap(), Path::new("/n 3/a'b"));
        assert_eq!(path("/n 3/./15").unwrap(), Path::new("/n 3/15"), "rsync before 3.2.4 does not quote");
        assert_eq!(path("/n3/./$(id)*").unwrap(), Path::new("/n3/$(id)*"), "just characters");
        assert!(path(r"/n3/./\").is_err());
        assert!(path("/n3/./a\nb").is_err());
    }

    #[test]
    fn refuses_attacks() {
        for (line, part) in [
            ("rsync --server", "too few"),
            ("rsync --server --daemon .", "only"),
            ("rsync --daemon --sender -rRe. . /a/./b", "only"),
            ("rsync --server -rRe. . /a/./b", "only"),
            ("sh --server --sender -rRe. . /a/./b", "only"),
            ("/bin/rsync --server --sender -rRe. . /a/./b", "only"),
            ("rsync --server --sender -rRe. --remove-source-files . /a/./b", "not allowed"),
            ("rsync --server --sender -rRe. --files-from=/etc/passwd . /a/./b", "not allowed"),
            ("rsync --server --sender -rRe. --temp-dir=/x . /a/./b", "not allowed"),
            ("rsync --server --sender -rRe. --numeric-ids=x . /a/./b", "not allowed"),
            ("rsync --server --sender -rRe. --log-file=/x . /a/./b", "not allowed"),
            ("rsync --server --sender -rRse. . /a/./b", "does not use"),
            ("rsync --server --sender -rRLe. . /a/./b", "does not use"),
            ("rsync --server --sender -rRke. . /a/./b", "does not use"),
            ("rsync --server --sender -rrRe. . /a/./b", "does not use"),
            ("rsync --server --sender -rRe.;id . /a/./b", "unexpected"),
            ("rsync --server --sender -rRe.=/bin/sh . /a/./b", "unexpected"),
            ("rsync --server --sender -re. . /a/./b", "relative"),
            ("rsync --server --sender -rRe. -rRe. . /a/./b", "exactly one"),
            ("rsync --server --sender . /a/./b", "exactly one"),
            ("rsync --server --sender -rRe. /a/./b", "missing"),
            ("rsync --server --sender -rRe. .", "0 paths"),
            ("rsync --server --sender -rRe. . /a/./b /a/./c /a/./d", "3 paths"),
            ("rsync --server --sender -rRe. . /a/b", "exactly one"),
            ("rsync --server --sender -rRe. . /a/./b/./c", "exactly one"),
            ("rsync --server --sender -rRe. . a/./b", "not absolute"),
            ("rsync --server --sender -rRe. . /a/.//etc", "not absolute"),
            ("rsync --server --sender -rRe. . /a/./../b", "\"..\""),
            ("rsync --server --sender -rRe. . /a/../c/./b", "\"..\""),
            (r"rsync --server --sender -rRe. . /a/./.\./b", "\"..\""),
            ("rsync --server --sender -rRe. . --daemon", "exactly one"),
        ] {
            let error = parsed(line).unwrap_err();
            assert!(error.contains(part), "{line}: {error}");
        }
    }

    proptest! {
        /// Accepted requests contain only our own options, and paths that stay below their base.
        #[test]
        fn any_arguments_are_refused_or_harmless(
            arguments in prop::collection::vec(
                prop_oneof![
                    Just("rsync".to_owned()), Just("--server".to_owned()), Just("--sender".to_owned()), Just(".".to_owned()),
                    Just("--numeric-ids".to_owned()), Just("/n3/./15".to_owned()),
                    "-[lHogDtprRvse.]{1,12}", "/[a-z./\\\\]{0,12}", "\\PC{0,8}",
                ],
                0..8,
            ),
            whole in any::<bool>(),
        ) {
            let begin = ["rsync", "--server", "--sender"].map(str::to_owned);
            let arguments: Vec<String> = if whole { begin.into_iter().chain(arguments).collect() } else { arguments };
            if let Ok(request) = parse(&arguments) {
                for option in &request.options {
                    prop_assert!(LONG_OPTIONS.contains(&option.as_str()) || check_short(option).is_ok(), "{}", option);
                }
                for source in &request.sources {
                    let path = source.base.join(&source.below);
                    prop_assert!(path.starts_with(&source.base) && path.is_absolute());
                    prop_assert!(!path.components().any(|part| part == Component::ParentDir));
                }
            }
        }
    }
}
