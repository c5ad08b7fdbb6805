//! Fits text to a terminal, and redraws only the rows that have changed.

use console::{measure_text_width as width, strip_ansi_codes};

/// The indentation of the text after a label.
const INDENT: &str = "           ";
/// Words that start a command to copy. It ends at the end of the line, or before three spaces.
const COMMANDS: [&str; 10] = [
    "pgleap ",
    "psql ",
    "patronictl ",
    "systemctl ",
    "ALTER ",
    "CREATE ",
    "DROP ",
    "SELECT ",
    "SET ",
    "REINDEX ",
];

/// Breaks lines between words. A command stays in one line, even if the terminal has to wrap that.
pub(super) fn wrapped(text: &str, columns: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for line in text.lines() {
        let mut row = String::new();
        for piece in pieces(line) {
            if width(&row) + width(piece.trim_end()) > columns && width(&row) > INDENT.len() {
                let indent = if INDENT.len() + width(piece.trim_end()) > columns { "" } else { INDENT };
                lines.push(std::mem::replace(&mut row, indent.to_owned()).trim_end().to_owned());
            }
            row.push_str(piece);
        }
        lines.push(row);
    }
    // Each line is drawn separately, so a color that spans lines is repeated on each.
    let mut color = String::new();
    for line in &mut lines {
        line.insert_str(0, &color);
        let last = line.rfind('\x1b').and_then(|at| line.get(at..)?.split_inclusive('m').next());
        color = last.filter(|code| *code != "\x1b[0m").unwrap_or_default().to_owned();
        line.push_str(if color.is_empty() { "" } else { "\x1b[0m" });
    }
    lines
}

/// The unbreakable pieces of a line, each with its trailing spaces.
fn pieces(mut rest: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let plain = strip_ansi_codes(rest);
        let plain = plain.trim_start_matches('(');
        let is_quoted_command = COMMANDS
            .iter()
            .any(|command| plain.strip_prefix('"').is_some_and(|inner| inner.starts_with(command)));
        let whole = if plain.starts_with('`') {
            rest.match_indices('`').nth(1).map_or(0, |(at, _)| at)
        } else if is_quoted_command {
            rest.match_indices('"').nth(1).map_or(0, |(at, _)| at)
        } else if COMMANDS.iter().any(|command| plain.starts_with(command)) {
            rest.find("   (").unwrap_or(rest.len())
        } else {
            0
        };
        let after = rest.get(whole..)?.trim_start_matches(|c| c != ' ').trim_start_matches(' ');
        let piece = rest.get(..rest.len() - after.len());
        rest = after;
        piece.filter(|piece| !piece.is_empty())
    })
}

/// The lines above the cursor.
#[derive(Debug, Default)]
pub(super) struct Screen {
    lines: Vec<String>,
    size: Option<(usize, usize)>,
}

impl Screen {
    /// The output that makes the terminal show `text`. If the text is too tall, its middle is omitted, unless it
    /// is the `last` one.
    pub fn repaint(&mut self, text: &str, (rows, columns): (usize, usize), last: bool) -> String {
        let height = |lines: &[String]| {
            lines.iter().map(|line| width(line).div_ceil(columns.max(1)).max(1)).sum::<usize>()
        };
        let mut lines = wrapped(text, columns);
        if !last && height(&lines) >= rows {
            // Keep the end, which has the next command.
            let mut gap = lines.len() - lines.len().min(rows / 3);
            lines.insert(gap, "  … full text: pgleap status".to_owned());
            while height(&lines) >= rows && !lines.is_empty() {
                gap = gap.saturating_sub(1);
                lines.remove(gap);
            }
        }
        let mut out = String::new();
        // Terminals reflow their rows differently when they are resized.
        if self.size.replace((rows, columns)).is_some_and(|before| before != (rows, columns)) {
            out.push_str("\x1b[H\x1b[2J");
            self.lines.clear();
        }
        if !self.lines.is_empty() {
            out.push_str(&format!("\r\x1b[{}A", height(&self.lines)));
        }
        for (at, line) in lines.iter().enumerate() {
            if self.lines.get(at) == Some(line) && height(&self.lines[..at]) == height(&lines[..at]) {
                out.push_str(&"\r\n".repeat(height(&lines[at..=at])));
            } else {
                // In a full row, the cursor is on the last character and would erase it.
                let full = width(line) > 0 && width(line).is_multiple_of(columns);
                out.push_str(&format!("{line}{}\r\n", if full { "" } else { "\x1b[K" }));
            }
        }
        self.lines = lines;
        out + "\x1b[J"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_and_commands_stay_whole() {
        let text = "  stopped  the disk is full, so `pgleap retry ledger` then\n  \
                    next     pgleap switchover ledger --accept conflicts   (or: pgleap cancel ledger)";
        let lines = [
            "  stopped  the disk is full, so",
            "           `pgleap retry ledger` then",
            "  next     pgleap switchover ledger --accept conflicts",
            "           (or: pgleap cancel ledger)",
        ];
        assert_eq!(wrapped(text, 40), lines);
        assert_eq!(wrapped(&text.replace('`', "\""), 40), lines.map(|line| line.replace('`', "\"")));
        assert_eq!(
            wrapped("\x1b[31mall of this is red\x1b[0m", 15),
            ["\x1b[31mall of this is\x1b[0m", "\x1b[31m           red\x1b[0m"]
        );
    }

    #[test]
    fn repaint_leaves_nothing_of_earlier_texts() {
        let size = |cells| std::num::NonZero::new(cells).unwrap();
        let (mut screen, mut terminal) = (Screen::default(), vt100::Parser::new(size(6), size(30), 0));
        let mut show = |text: &str, columns: u16| {
            terminal.screen_mut().set_size(size(6), size(columns));
            let written = screen.repaint(text, (6, columns.into()), false);
            terminal.process(written.as_bytes());
            (
                terminal
                    .screen()
                    .rows(0, columns)
                    .collect::<Vec<_>>()
                    .join("|")
                    .trim_end_matches('|')
                    .to_owned(),
                written,
            )
        };
        let long = "x".repeat(30);
        assert_eq!(show(&format!("head\n{long}{long}\nend"), 30).0, format!("head|{long}|{long}|end"));
        let (shown, written) = show("head\nshort\nend", 30);
        assert_eq!((shown.as_str(), written.contains("head")), ("head|short|end", false));
        assert_eq!(show("1\n2\n3\n4\n5\n6\n7\n8", 30).0, "1|2|  … full text: pgleap status|7|8");
        assert_eq!(show("head\nend", 20).0, "head|end");
    }
}
