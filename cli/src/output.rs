//! Prints data to stdout and everything else to stderr. No other part of the command line prints.

use std::io::{self, BufRead, IsTerminal, Write};

use serde::Serialize;

use super::Failure;
use super::screen::{Screen, wrapped};

/// The output of a verb.
#[derive(Debug)]
pub struct Out {
    /// `--json` was given.
    pub json: bool,
    /// stdout is a terminal.
    pub terminal: bool,
    color: bool,
    /// Whoever read stdout went away, as `head` does. What follows is not printed, and no error.
    closed: bool,
    /// Keeps data here instead of printing it. Only for tests.
    kept: Option<Vec<u8>>,
}

/// What a piece of text means. It becomes a colour if the terminal shows colours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tone {
    /// Everything is fine.
    Good,
    /// It needs attention.
    Warn,
    /// It failed.
    Bad,
    /// It matters less than the text next to it.
    Dim,
    /// It is what the reader should notice first.
    Strong,
}

impl Out {
    /// The output of a verb with or without `--json`.
    pub fn new(json: bool) -> Out {
        let terminal = io::stdout().is_terminal();
        let color = terminal && !json && std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty());
        Out { json, terminal, color, closed: false, kept: None }
    }

    /// Keeps the data for stdout instead of printing it. Neither a terminal nor colours.
    #[cfg(test)]
    pub(super) fn kept(json: bool) -> Out {
        Out { json, terminal: false, color: false, closed: false, kept: Some(Vec::new()) }
    }

    /// The data that would have gone to stdout.
    #[cfg(test)]
    pub(super) fn data(self) -> String {
        String::from_utf8(self.kept.unwrap_or_default()).unwrap()
    }

    /// Whether nobody reads the data any more, so that a verb without another end may end.
    pub fn is_closed(&self) -> bool {
        self.closed
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.closed {
            return Ok(());
        }
        let written = match &mut self.kept {
            Some(kept) => kept.write_all(bytes),
            None => io::stdout().lock().write_all(bytes),
        };
        match written {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                self.closed = true;
                Ok(())
            }
            written => written,
        }
    }

    /// Colours a text according to its meaning.
    pub fn paint(&self, tone: Tone, text: &str) -> String {
        let code = match tone {
            Tone::Good => "32",
            Tone::Warn => "33",
            Tone::Bad => "31",
            Tone::Dim => "2",
            Tone::Strong => "1",
        };
        if self.color { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }

    /// Prints one line of data for people.
    ///
    /// # Errors
    /// When stdout is closed.
    pub fn line(&mut self, text: &str) -> io::Result<()> {
        self.write(format!("{text}\n").as_bytes())
    }

    /// Prints data for programs, as one JSON document on one line.
    ///
    /// # Errors
    /// When stdout is closed.
    pub fn value(&mut self, value: &impl Serialize) -> io::Result<()> {
        let text = serde_json::to_string(value)?;
        self.line(&text)
    }

    /// Prints a text to stderr: something that a person wants to know and a pipe does not.
    pub fn talk(&self, text: &str) {
        // Ignore a closed stderr: it must not end a verb during an operation.
        let _ = writeln!(io::stderr().lock(), "{text}");
    }

    /// Asks before something that cannot be undone. Every answer but yes counts as no.
    ///
    /// # Errors
    /// [`Failure::Refused`] with `no` if the answer is no, or with `unasked` if there is no terminal to ask
    /// on.
    pub(super) fn confirm(&self, question: &str, no: &str, unasked: Option<&str>) -> Result<(), Failure> {
        if !io::stdin().is_terminal() {
            return unasked.map_or(Ok(()), |why| Err(Failure::Refused(why.to_owned())));
        }
        self.talk(&format!("{question} Go on? [y/N]"));
        let mut answer = String::new();
        io::stdin().lock().read_line(&mut answer)?;
        match answer.trim() {
            "y" | "Y" | "yes" => Ok(()),
            _ => Err(Failure::Refused(no.to_owned())),
        }
    }

    /// Prints why the verb failed.
    pub fn error(&mut self, message: &str, code: &str) {
        if self.json {
            // The verb has failed already.
            let _ = self.value(&serde_json::json!({ "error": { "code": code, "message": message } }));
        }
        let label = if io::stderr().is_terminal() && self.color { "\x1b[31merror:\x1b[0m" } else { "error:" };
        self.talk(&format!("{label} {message}\nmore: pgleap explain {code}"));
    }

    /// Prints lines for people, on a terminal broken between words.
    pub(super) fn fitted(&mut self, text: &str) -> io::Result<()> {
        if self.terminal { self.line(&wrapped(text, size().1).join("\n")) } else { self.line(text) }
    }

    /// On a terminal, replaces what `screen` shows. See [`Screen::repaint`].
    pub(super) fn repaint(&mut self, screen: &mut Screen, text: &str, last: bool) -> io::Result<()> {
        self.write(screen.repaint(text, size(), last).as_bytes())?;
        io::stdout().lock().flush()
    }
}

/// Rows and columns of the terminal.
fn size() -> (usize, usize) {
    let (rows, columns) = console::Term::stdout().size();
    (rows.into(), columns.into())
}
