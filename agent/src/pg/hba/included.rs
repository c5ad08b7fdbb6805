//! Reads what a client authentication file takes from other files, as hba.c does (`tokenize_auth_file`): names by
//! `@file`, and from 16 on lines by `include`, `include_if_exists` and `include_dir`.

use std::path::{Path, PathBuf};

use super::tokens::{self, Token};
use super::{raw, references};
use crate::error::{Result, StepError, WithContext};

/// How deep PostgreSQL lets files include each other.
const DEPTH: u32 = 10;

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
///
/// # Errors
/// When a file cannot be read, or files include each other without end.
pub fn expanded(rules: &str, directory: &Path, major: u32) -> Result<Expanded> {
    let mut reader = Reader { major, found: Expanded::default() };
    if references(rules, major).is_empty() {
        // Messages keep the file's own line numbers.
        return Ok(Expanded { text: rules.to_owned(), ..reader.found });
    }
    reader.rules(rules, directory, 0)?;
    Ok(reader.found)
}

struct Reader {
    major: u32,
    found: Expanded,
}

impl Reader {
    fn rules(&mut self, text: &str, directory: &Path, depth: u32) -> Result<()> {
        for line in tokens::lines(text, self.major) {
            let doing = || format!("line {}", line.number);
            if let Some(files) = self.included(&line.fields, directory).with_context(doing)? {
                for file in files {
                    let text = read(&file, depth).with_context(doing)?;
                    self.rules(&text, beside(&file), depth + 1)?;
                }
                continue;
            }
            let mut words = Vec::new();
            for field in line.fields.clone() {
                words.push(raw(&self.names(field, directory, depth).with_context(doing)?));
            }
            self.found.text.push_str(&format!("{} {}\n", words.join(" "), line.rest));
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
                self.found.files.extend(there.clone());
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
        self.found.files.push(path.clone());
        self.found.absolute.extend(Path::new(name).is_absolute().then(|| path.clone()));
        path
    }
}

/// The directory from which a file's relative paths begin.
pub fn beside(file: &Path) -> &Path {
    file.parent().unwrap_or(Path::new("/"))
}

fn read(file: &Path, depth: u32) -> Result<String> {
    if depth >= DEPTH {
        return Err(StepError::unspecified(format!(
            "{} is included more than {DEPTH} files deep",
            file.display()
        )));
    }
    let bytes = std::fs::read(file).with_context(|| file.display().to_string())?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// What `include_dir` takes, in its order (conffiles.c).
fn files_in(directory: &Path) -> Result<Vec<PathBuf>> {
    let doing = || directory.display().to_string();
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).with_context(doing)? {
        let entry = entry.with_context(doing)?;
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
    fn lines_and_names_of_other_files_stand_in_their_place() {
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
        let found = expanded(&rules, root.path(), 16).unwrap();
        let text = "host all bad all reject\nhost all a,b,c,\"d e\",f,+g,x all md5\nlocal all \"@me\" peer\n";
        assert_eq!(found.text, text);
        assert_eq!(found.files, ["d", "d/names", "d/../more", "last"].map(at));
        assert_eq!(found.absolute, [at("last")]);

        let refused = |rules| expanded(rules, root.path(), 16).unwrap_err().message;
        assert!(refused("include loop").contains("more than 10 files deep"));
        assert!(refused("\ninclude absent").starts_with(&format!("line 2: {}", at("absent").display())));
    }
}
