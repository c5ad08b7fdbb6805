//! What a status suggests to do next. The text of `next` and the buttons of the web page are both made from it.

use std::fmt::{self, Display};

use crate::fleet::suggestion::Subcommand;
use crate::fleet::{OperationStatus, RolloutStatus, Suggestion};

/// A command, followed by remarks and other commands. The default suggests nothing.
#[derive(Debug, Clone, Default, PartialEq)]
#[must_use]
pub struct Next(Vec<Suggestion>);

impl Next {
    /// Suggests `pgleap SUBCOMMAND NAME`.
    pub fn run(subcommand: Subcommand, name: &str) -> Next {
        Next::default().or("", subcommand, name)
    }

    /// Adds another command, after a remark that says when to run it.
    pub fn or(mut self, remark: &str, subcommand: Subcommand, name: &str) -> Next {
        self.0.push(Suggestion {
            remark: remark.to_owned(),
            subcommand: subcommand.into(),
            name: name.to_owned(),
            options: String::new(),
        });
        self
    }

    /// Sets the options of the last command. They must be quoted for the shell.
    pub fn options(mut self, options: &str) -> Next {
        if let Some(last) = self.0.last_mut() {
            options.clone_into(&mut last.options);
        }
        self
    }

    /// Adds a remark without a command.
    pub fn remark(self, remark: &str) -> Next {
        self.or(remark, Subcommand::None, "")
    }
}

/// As in `pgleap retry shop   (or undo everything: pgleap cancel shop)`.
impl Display for Next {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match Vec::from_iter(self.0.iter().map(Suggestion::text)).as_slice() {
            [] => Ok(()),
            [only] => f.write_str(only),
            [first, rest @ ..] => write!(f, "{first}   ({})", rest.join("; ")),
        }
    }
}

impl Suggestion {
    /// The command to type. None: it is only a remark.
    pub fn command(&self) -> Option<String> {
        let subcommand = Some(self.subcommand()).filter(|subcommand| *subcommand != Subcommand::None)?;
        let separator = if self.options.is_empty() { "" } else { " " };
        Some(format!(
            "pgleap {} {}{separator}{}",
            subcommand.as_str_name().to_lowercase(),
            self.name,
            self.options
        ))
    }

    fn text(&self) -> String {
        match self.command() {
            None => self.remark.clone(),
            Some(command) if self.remark.is_empty() => command,
            Some(command) => format!("{}: {command}", self.remark),
        }
    }
}

impl OperationStatus {
    /// Replaces what it suggests.
    pub fn suggest(&mut self, next: Next) {
        self.next = next.to_string();
        self.suggestions = next.0;
    }

    /// The subcommand that it suggests first.
    pub fn next_subcommand(&self) -> Option<Subcommand> {
        self.suggestions.first().map(Suggestion::subcommand)
    }
}

impl RolloutStatus {
    /// Replaces what it suggests.
    pub fn suggest(&mut self, next: Next) {
        self.next = next.to_string();
        self.suggestions = next.0;
    }
}
