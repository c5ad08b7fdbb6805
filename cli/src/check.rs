//! `pgleap check`: every prerequisite, why it matters, and how to fix it.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use futures::{StreamExt, TryStreamExt};
use indicatif::ProgressBar;
use pgleap_common::quote::{ident, literal};
use pgleap_common::units::count;
use pgleap_proto::fleet::finding::Severity;
use pgleap_proto::fleet::{CheckRequest, CheckSummary, Finding, FindingItem, check_event};
use pgleap_proto::{Code, Diagnostic};

use super::output::{Out, Tone};
use super::{Connection, Failure, Outcome};

#[derive(Debug, Args)]
pub struct Check {
    /// Cluster name in the fleet file. Or a connection string for a primary (postgresql://…), which needs no coordinator or agent
    cluster: String,
    /// With a connection string: the major version to upgrade to
    #[arg(long, value_name = "MAJOR", value_parser = super::values::new_major())]
    to: Option<u32>,
    /// Skip the test restore of the schema with the new binaries, which can take minutes
    #[arg(long)]
    quick: bool,
    /// Also print the checks that passed
    #[arg(long, short)]
    all: bool,
    /// Print only the SQL statements that fix the findings, as a script for psql
    #[arg(long, visible_alias = "cures")]
    fix_sql: bool,
}

impl Check {
    pub(super) async fn run(mut self, connection: &Connection, out: &mut Out) -> Outcome {
        if !super::import_postgres::is_connection_string(&self.cluster) {
            self.cluster.make_ascii_lowercase();
        }
        let request = CheckRequest { cluster: self.cluster.clone(), quick: self.quick };
        let mut stream = match (super::import_postgres::is_connection_string(&self.cluster), self.to) {
            (false, None) => connection.open().await?.check(request).await?.into_inner().boxed(),
            (true, Some(to)) => {
                let mut events =
                    super::check_server::events(&self.cluster, to).await.map_err(|error| error.diagnostic)?;
                // The errors come last, where they stay on the screen.
                events.sort_by_key(|event| match &event.kind {
                    Some(check_event::Kind::Finding(finding)) if !out.json => finding.severity(),
                    _ => Severity::Error,
                });
                futures::stream::iter(events).map(Ok).boxed()
            }
            _ => {
                return Err(Diagnostic::unspecified("a connection string and --to must be used together")
                    .with_hint("For example: pgleap check postgresql://postgres@db1 --to 18")
                    .into());
            }
        };
        let spinner =
            if out.terminal && !out.json { ProgressBar::new_spinner() } else { ProgressBar::hidden() };
        spinner.enable_steady_tick(Duration::from_millis(120));
        spinner.set_message("querying the agents");
        let (mut summary, mut fixes, mut restart) = (None, FixScript::default(), Restart::default());
        while let Some(event) = stream.try_next().await? {
            if out.json {
                out.value(&event)?;
            }
            if let Some(check_event::Kind::Finding(finding)) = &event.kind {
                restart.add(finding);
            }
            match event.kind {
                Some(check_event::Kind::Finding(finding)) if self.fix_sql && !out.json => fixes.add(&finding),
                Some(check_event::Kind::Finding(finding))
                    if !out.json && (self.all || finding.severity() != Severity::Ok) =>
                {
                    let mut text = render(out, &finding);
                    if self.to.is_some() && !self.all && finding.severity() == Severity::Note {
                        text = brief(&text);
                    }
                    spinner.suspend(|| out.line(&text))?;
                }
                Some(check_event::Kind::Log(log)) => {
                    spinner.set_message(format!("{}: {}", log.source, log.line))
                }
                Some(check_event::Kind::Summary(totals)) => summary = Some(totals),
                _ => {}
            }
        }
        spinner.finish_and_clear();
        if self.fix_sql && !out.json {
            if restart.is_needed {
                out.line(&restart.script())?;
            }
            if !restart.is_needed || !fixes.0.is_empty() {
                out.line(&fixes.script(if self.to.is_some() { "the cluster" } else { &self.cluster }))?;
            }
        }
        if restart.is_needed {
            out.notice(&restart.notice());
        }
        let summary = summary.ok_or_else(|| {
            Diagnostic::new(Code::CheckInterrupted, "the check was interrupted").with_hint("Run it again.")
        })?;
        self.conclude(out, &summary)
    }

    fn conclude(&self, out: &Out, summary: &CheckSummary) -> Outcome {
        let CheckSummary { ok, notes, warnings, errors, next } = summary;
        out.notice(&format!(
            "{ok} ok, {}, {}, {}",
            count(*notes, "note", "notes"),
            count(*warnings, "warning", "warnings"),
            count(*errors, "error", "errors")
        ));
        if *errors > 0 {
            // A connection string may have a password.
            let again = if self.to.is_some() {
                " the check again".to_owned()
            } else {
                format!(": pgleap check {}", self.cluster)
            };
            out.notice(&format!("nothing was changed; fix the errors, then run{again}"));
            return Err(Failure::CheckFailed);
        }
        let plan = format!("pgleap plan {}", self.cluster);
        out.notice(&format!("next: {}", if next.is_empty() { &plan } else { next }));
        Ok(())
    }
}

/// The settings of all findings, so that one restart is enough.
#[derive(Debug, Default)]
pub(super) struct Restart {
    settings: BTreeMap<String, String>,
    /// Notes alone are not worth a restart.
    pub is_needed: bool,
}

impl Restart {
    pub fn add(&mut self, finding: &Finding) {
        for (name, value) in &finding.settings {
            self.is_needed |= finding.severity() >= Severity::Warning;
            if self.settings.get(name).is_none_or(|known| known.parse::<u64>().ok() < value.parse().ok()) {
                self.settings.insert(name.clone(), value.clone());
            }
        }
    }

    pub fn notice(&self) -> String {
        let options =
            String::from_iter(self.settings.iter().map(|(name, value)| format!(" -p {name}={value}")));
        format!(
            "one restart, standbys first, is enough for all settings; with Patroni: patronictl edit-config{options}   (without: see --fix-sql)"
        )
    }

    fn script(&self) -> String {
        // In a single literal, a list of libraries would be the name of one.
        let list = |value: &str| Vec::from_iter(value.split(',').map(literal)).join(", ");
        let lines = self
            .settings
            .iter()
            .map(|(name, value)| format!("ALTER SYSTEM SET {} = {};\n", ident(name), list(value)));
        format!(
            "-- Without Patroni, set these on every node with psql -v settings=on, and restart it.\n\\if :{{?settings}}\n{}\\endif",
            String::from_iter(lines)
        )
    }
}

/// The statements that fix findings, by database.
#[derive(Debug, Default)]
struct FixScript(BTreeMap<String, Vec<String>>);

impl FixScript {
    fn add(&mut self, finding: &Finding) {
        let fixable = finding.items.iter().filter(|item| !item.statement.is_empty());
        let line = |item: &FindingItem| {
            let statement = format!("-- {}\n{}", comment(&item.name), item.statement);
            if item.rewrites { format!("\\if :pgleap_rewrite\n{statement}\n\\endif") } else { statement }
        };
        let lines: Vec<String> = fixable.map(line).collect();
        if !lines.is_empty() {
            self.0.entry(finding.database.clone()).or_default().extend(lines);
        }
    }

    /// A script for psql. Each statement waits only briefly for its lock, and can be run again.
    fn script(&self, cluster: &str) -> String {
        if self.0.is_empty() {
            return "-- No finding can be fixed by an SQL statement.".to_owned();
        }
        let mut text = format!(
            "-- Run this script on the primary of {} with psql -f FILE, then run pgleap check again.\n\
             -- Each statement locks its table briefly, or times out after 3 s. In that case, run the script again.\n\
             -- The statements between \\if and \\endif rewrite a whole table and block all access to it meanwhile.\n\
             -- They run only with: psql -v rewrite=on -f FILE",
            comment(cluster)
        );
        if self.0.values().flatten().any(|statement| statement.starts_with("\\if ")) {
            // psql 10 cannot test whether a variable is set. It leaves one that is not set as it is.
            text += "\n\\set rewrite :rewrite\nSELECT :'rewrite' <> ':rewrite' AS pgleap_rewrite \\gset";
        }
        for (database, statements) in &self.0 {
            let connect = format!("\\connect -reuse-previous=on {}", conninfo(database));
            text += &format!("\n\n{connect}\nSET lock_timeout = '3s';\n{}", statements.join("\n"));
        }
        text
    }
}

/// Prevents a name from ending the SQL comment that contains it.
fn comment(name: &str) -> String {
    name.replace(['\n', '\r'], " ")
}

/// A connection string that names only the database, as an argument of a psql meta-command. libpq escapes with
/// backslashes, and so does psql in single quotes. psql then strips double quotes, as from an identifier.
fn conninfo(database: &str) -> String {
    let escaped = |text: &str, quote: &str| text.replace('\\', r"\\").replace('\'', quote);
    let value = format!("dbname='{}'", escaped(database, r"\'")).replace('"', &"\"".repeat(4));
    format!("'{}'", escaped(&value, "''").replace('\n', r"\n"))
}

/// If a finding has more items than this, each is printed on its own line.
const MAX_INLINE_ITEMS: usize = 5;

/// The start of a note.
fn brief(text: &str) -> String {
    const MAX_WORDS: usize = 40;
    let first = text.lines().next().unwrap_or_default();
    first
        .match_indices(' ')
        .nth(MAX_WORDS)
        .map_or_else(|| first.to_owned(), |(at, _)| format!("{} … (see --all)", &first[..at]))
}

fn render(out: &Out, finding: &Finding) -> String {
    let label = match finding.severity() {
        Severity::Ok => out.paint(Tone::Good, "ok     "),
        Severity::Note => out.paint(Tone::Dim, "note   "),
        Severity::Warning => out.paint(Tone::Warn, "warning"),
        Severity::Error => out.paint(Tone::Bad, "ERROR  "),
    };
    let mut message = finding.message.clone();
    if let Some(first) = finding.items.first().filter(|_| finding.items.len() > MAX_INLINE_ITEMS) {
        // A list of the first few items at the end of the message would be redundant.
        if let Some(at) = message.find(&format!(": {}", first.name)) {
            message.truncate(at);
            message += &format!(": {}", finding.items.len());
        }
        message.extend(finding.items.iter().map(|item| format!("\n           {}", item.name)));
    }
    let mut text = format!("{label}  {}: {}: {message}", finding.check, finding.subject);
    // Several checks can share a code, so the check's name gives the more specific explanation.
    let code = match finding.code.as_str() {
        "" => String::new(),
        code => format!("{code}; see \"pgleap explain {}\"", finding.check),
    };
    for (name, value) in [("detail", &finding.why), ("hint", &finding.cure), ("code", &code)] {
        if !value.is_empty() && finding.severity() != Severity::Ok {
            // Each statement to run starts a new line.
            let value = value.replace('\n', "\n           ");
            text.push_str(&format!("\n         {} {value}", out.paint(Tone::Dim, &format!("{name}:"))));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(database: &str, names: &[&str]) -> Finding {
        let item = |name: &&str| FindingItem {
            name: (*name).into(),
            statement: format!("FIX {};", name.len()),
            rewrites: *name == "large",
        };
        Finding {
            check: "replica-identity".into(),
            severity: Severity::Error.into(),
            subject: "here".into(),
            message: format!("tables: {}, and so on", names.first().unwrap_or(&"none")),
            items: names.iter().map(item).collect(),
            database: database.into(),
            ..Finding::default()
        }
    }

    #[test]
    fn finding_points_to_the_explanation_of_its_check() {
        let finding = Finding { code: "PGL-1015".into(), cure: "Add a key.".into(), ..finding("app", &[]) };
        let text = render(&Out::captured(false), &finding);
        assert!(text.contains("hint: Add a key.") && text.contains("code: PGL-1015"), "{text}");
        assert!(text.contains("pgleap explain replica-identity"), "{text}");
    }

    #[test]
    fn long_list_has_one_item_per_line() {
        let out = Out::captured(false);
        let few = render(&out, &finding("app", &["a", "b"]));
        assert!(few.ends_with("here: tables: a, and so on"), "{few}");
        let many = render(&out, &finding("app", &["t1", "t2", "t3", "t4", "t5", "t6"]));
        assert!(many.contains("here: tables: 6\n           t1\n"), "{many}");
        assert_eq!(many.lines().count(), 7);
    }

    #[test]
    fn one_restart_gets_the_highest_value_of_each_setting() {
        let mut restart = Restart::default();
        for (name, value) in [("slots", "9"), ("slots", "12"), ("slots", "10"), ("wal_level", "logical")] {
            restart.add(&Finding { settings: [(name.into(), value.into())].into(), ..finding("", &[]) });
        }
        assert!(
            restart.is_needed && restart.notice().contains("edit-config -p slots=12 -p wal_level=logical ")
        );
    }

    #[test]
    fn fixes_are_a_psql_script() {
        let mut fixes = FixScript::default();
        assert_eq!(fixes.script("ledger").lines().count(), 1);
        fixes.add(&finding("app", &["a\nb"]));
        fixes.add(&finding(r"it's \", &["c"]));
        fixes.add(&finding("app", &["large"]));
        let text = fixes.script("ledger");
        assert!(text.contains("\n\\if :pgleap_rewrite\n-- large\nFIX 5;\n\\endif"), "{text}");
        let app = "\n\\connect -reuse-previous=on 'dbname=\\'\\'app\\'\\''\nSET lock_timeout = '3s';\n-- a b\nFIX 3;\n";
        assert!(text.contains(&app.replace("\\'\\'", "''")), "{text}");
        assert!(text.contains(r"'dbname=''it\\''s \\\\'''"), "{text}");
    }
}
