//! Prints data to stdout and everything else to stderr. No other part of the command line prints.

use std::io::{self, BufRead, IsTerminal, Write};

use pgleap_proto::{Code, Diagnostic};
use serde::Serialize;

use super::Failure;
use super::screen::{Screen, wrapped};

/// The output of a subcommand.
#[derive(Debug)]
pub struct Out {
    /// `--json` was given.
    pub json: bool,
    /// stdout is a terminal.
    pub terminal: bool,
    color: bool,
    /// The reader of stdout has exited, as `head` does. Further output is discarded without an error.
    closed: bool,
    /// Tests capture data here instead of printing it.
    captured: Option<Vec<u8>>,
}

/// The meaning of a text, shown as a color if the terminal supports it.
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
    /// The output with or without `--json`.
    pub fn new(json: bool) -> Out {
        let terminal = io::stdout().is_terminal();
        let color = terminal && !json && std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty());
        Out { json, terminal, color, closed: false, captured: None }
    }

    /// Captures the data for stdout, without a terminal or colors.
    #[cfg(test)]
    pub(super) fn captured(json: bool) -> Out {
        Out { json, terminal: false, color: false, closed: false, captured: Some(Vec::new()) }
    }

    /// The data that would have gone to stdout.
    #[cfg(test)]
    pub(super) fn data(self) -> String {
        String::from_utf8(self.captured.unwrap_or_default()).unwrap()
    }

    /// Whether the reader of stdout has exited, so that a streaming subcommand can exit too.
    pub fn is_closed(&self) -> bool {
        self.closed
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.closed {
            return Ok(());
        }
        let written = match &mut self.captured {
            Some(captured) => captured.write_all(bytes),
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

    /// Colors a text according to its meaning.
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

    /// Prints one line of data.
    pub fn line(&mut self, text: &str) -> io::Result<()> {
        self.write(format!("{text}\n").as_bytes())
    }

    /// Prints one JSON document on one line.
    pub fn value(&mut self, value: &impl Serialize) -> io::Result<()> {
        let text = serde_json::to_string(value)?;
        self.line(&text)
    }

    /// Prints a notice to stderr.
    pub fn notice(&self, text: &str) {
        // A closed stderr must not terminate a subcommand during an operation.
        let _ = writeln!(io::stderr().lock(), "{text}");
    }

    /// Prompts for confirmation of `action`. Any answer other than yes is a refusal. Without a terminal, the
    /// action proceeds unless it is irreversible.
    pub(super) fn confirm(&self, action: &str, effect: &str, irreversible: bool) -> Result<(), Failure> {
        let unconfirmed =
            Diagnostic::new(Code::ConfirmationRequired, format!("cannot {action} without confirmation"));
        if !io::stdin().is_terminal() {
            let error = unconfirmed.with_detail(effect).with_hint("Use --yes to confirm.");
            return if irreversible { Err(error.into()) } else { Ok(()) };
        }
        self.notice(&format!("{effect}\nDo you want to {action}? [y/N]"));
        let mut answer = String::new();
        io::stdin().lock().read_line(&mut answer)?;
        match answer.trim() {
            "y" | "Y" | "yes" => Ok(()),
            _ => Err(unconfirmed.with_detail("Nothing was changed.").into()),
        }
    }

    /// Prints why the subcommand failed.
    pub fn error(&mut self, error: &Diagnostic, code: &str) {
        if self.json {
            let (message, Diagnostic { detail, hint, .. }) = (error.to_string(), error);
            let error =
                serde_json::json!({ "code": code, "message": message, "detail": detail, "hint": hint });
            // The subcommand has failed already.
            let _ = self.value(&serde_json::json!({ "error": error }));
        }
        let label =
            if io::stderr().is_terminal() { self.paint(Tone::Bad, "error:") } else { "error:".to_owned() };
        self.notice(&format!("{label} {}", error_text(error, code)));
    }

    /// Prints text, wrapped between words on a terminal.
    pub(super) fn print_wrapped(&mut self, text: &str) -> io::Result<()> {
        if self.terminal { self.line(&wrapped(text, size().1).join("\n")) } else { self.line(text) }
    }

    /// On a terminal, replaces what `screen` shows. See [`Screen::repaint`].
    pub(super) fn repaint(&mut self, screen: &mut Screen, text: &str, last: bool) -> io::Result<()> {
        self.write(screen.repaint(text, size(), last).as_bytes())?;
        io::stdout().lock().flush()
    }
}

/// The message, followed by lines for the detail, the hint and the code.
fn error_text(error: &Diagnostic, code: &str) -> String {
    let code = if code.is_empty() { String::new() } else { format!("{code}; see \"pgleap explain {code}\"") };
    let fields = [("detail", &error.detail), ("hint", &error.hint), ("code", &code)];
    let fields = fields.into_iter().filter(|(_, value)| !value.is_empty());
    let mut text = error.message.clone();
    text.extend(fields.map(|(name, value)| format!("\n{name}: {value}")));
    text
}

/// Rows and columns of the terminal.
fn size() -> (usize, usize) {
    let (rows, columns) = console::Term::stdout().size();
    (rows.into(), columns.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_has_message_detail_hint_and_code() {
        let error = Diagnostic::new(Code::ServerDown, "m").with_detail("D.").with_hint("H.");
        let expected = "m\ndetail: D.\nhint: H.\ncode: PGL-2101; see \"pgleap explain PGL-2101\"";
        assert_eq!(error_text(&error, "PGL-2101"), expected);
        assert_eq!(error_text(&Diagnostic::unspecified("m; h"), ""), "m; h");

        let mut out = Out::captured(true);
        out.error(&error, "PGL-2101");
        let expected =
            serde_json::json!({ "code": "PGL-2101", "message": "m. D. H.", "detail": "D.", "hint": "H." });
        assert_eq!(serde_json::from_str::<serde_json::Value>(&out.data()).unwrap()["error"], expected);
    }
}
