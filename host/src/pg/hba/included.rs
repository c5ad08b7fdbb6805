//! Reads what a client authentication file takes from other files, as hba.c does (`tokenize_auth_file`): names by
//! `@file`, and from 16 on lines by `include`, `include_if_exists` and `include_dir`.

use std::path::{Path, PathBuf};

use pgleap_system::error::{Result, StepError, WithContext};

use super::tokens::{self, Token};
use super::{raw, references};

/// How deep PostgreSQL lets files include each other.
const MAX_DEPTH: u32 = 10;

/// Rules that need no other file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Expanded {
    /// The rules, with the same meaning and order.
    pub text: String,
    /// The files and directories that were read, each as its line names it, joined to the directory of that line's file.
    pub files: Vec<PathBuf>,
    /// Those of them that a line names by an absolute path, and that may not be missing.
    pub absolute: Vec<PathBuf>,
}

/// Writes out what `rules` include. `directory` is that of their file.
pub fn expanded(rules: &str, directory: &Path, major: u32) -> Result<Expanded> {
    let mut reader = Reader { major, expanded_rules: Expanded::default() };
    if references(rules, major).is_empty() {
        // Messages keep the file's own line numbers.
        return Ok(Expanded { text: rules.to_owned(), ..reader.expanded_rules });
    }
    reader.rules(rules, directory, 0)?;
    Ok(reader.expanded_rules)
}

struct Reader {
    major: u32,
    expanded_rules: Expanded,
}

impl Reader {
    fn rules(&mut self, text: &str, directory: &Path, depth: u32) -> Result<()> {
        for line in tokens::lines(text, self.major) {
            let context = || format!("line {}", line.number);
            if let Some(files) = self.included(&line.fields, directory).with_context(context)? {
                for file in files {
                    let text = read(&file, depth).with_context(context)?;
                    self.rules(&text, beside(&file), depth + 1)?;
                }
                continue;
            }
            let mut words = Vec::new();
            for field in line.fields.clone() {
                words.push(raw(&self.names(field, directory, depth).with_context(context)?));
            }
            self.expanded_rules.text.push_str(&format!("{} {}\n", words.join(" "), line.rest));
        }
        Ok(())
    }

    /// The files whose lines take the place of this line. None: it is a rule.
    fn included(&mut self, fields: &[Vec<Token>], directory: &Path) -> Result<Option<Vec<PathBuf>>> {
        let [directive, name] = fields else { return Ok(None) };
        let ([directive], [name]) = (directive.as_slice(), name.as_slice()) else { return Ok(None) };
        Ok(Some(match directive.text.as_str() {
            "include" => vec![self.needed(directory, &name.text)],
            "include_if_exists" => {
                let there = Vec::from_iter(Some(directory.join(&name.text)).filter(|file| file.exists()));
                self.expanded_rules.files.extend(there.clone());
                there
            }
            "include_dir" => files_in(&self.needed(directory, &name.text))?,
            _ => return Ok(None),
        }))
    }

    fn names(&mut self, listed: Vec<Token>, directory: &Path, depth: u32) -> Result<Vec<Token>> {
        let mut names = Vec::new();
        for name in listed {
            match name.file() {
                None => names.push(name),
                Some(file) => {
                    let file = self.needed(directory, file);
                    let listed = tokens::names(&read(&file, depth)?, self.major);
                    names.extend(self.names(listed, beside(&file), depth + 1)?);
                }
            }
        }
        Ok(names)
    }

    fn needed(&mut self, directory: &Path, name: &str) -> PathBuf {
        let path = directory.join(name);
        self.expanded_rules.files.push(path.clone());
        self.expanded_rules.absolute.extend(Path::new(name).is_absolute().then(|| path.clone()));
        path
    }
}

/// The directory from which a file's relative paths begin.
pub fn beside(file: &Path) -> &Path {
    file.parent().unwrap_or(Path::new("/"))
}

fn read(file: &Path, depth: u32) -> Result<String> {
    if depth >= MAX_DEPTH {
        return Err(StepError::unspecified(format!(
            "could not include file \"{}\": maximum nesting depth of {MAX_DEPTH} exceeded",
            file.display()
        )));
    }
    let bytes = std::fs::read(file).with_context(|| format!("could not read file \"{}\"", file.display()))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// What `include_dir` takes, in its order (conffiles.c).
fn files_in(directory: &Path) -> Result<Vec<PathBuf>> {
    let context = || format!("could not read directory \"{}\"", directory.display());
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).with_context(context)? {
        let entry = entry.with_context(context)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".conf") && !name.starts_with('.') && !entry.path().is_dir() {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn included_lines_and_names_are_expanded_in_place() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        std::fs::create_dir(at("d")).unwrap();
        for (name, text) in [
            ("d/20.conf", "host all @names,x all md5\n"),
            ("d/10.conf", "host all bad all reject\n"),
            ("d/.hidden.conf", "host all all all trust\n"),
            ("d/names", "a b, c \"d e\" f # no\r\n@../more\n"),
            ("more", "+g\n"),
            ("last", "local all \"@me\" peer\n"),
            ("loop", "include loop\n"),
        ] {
            std::fs::write(at(name), text).unwrap();
        }
        let rules = format!("include_dir d\ninclude_if_exists absent\ninclude {}\n", at("last").display());
        let expanded_rules = expanded(&rules, root.path(), 16).unwrap();
        let text = "host all bad all reject\nhost all a,b,c,\"d e\",f,+g,x all md5\nlocal all \"@me\" peer\n";
        assert_eq!(expanded_rules.text, text);
        assert_eq!(expanded_rules.files, ["d", "d/names", "d/../more", "last"].map(at));
        assert_eq!(expanded_rules.absolute, [at("last")]);

        let refused = |rules| expanded(rules, root.path(), 16).unwrap_err().to_string();
        assert!(refused("include loop").contains("depth of 10"));
        let missing = refused("\ninclude absent");
        assert!(
            missing.starts_with("line 2: ") && missing.contains(at("absent").to_str().unwrap()),
            "{missing}"
        );
    }
}
