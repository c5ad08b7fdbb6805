//! `pgleap diff`: the schema differences between the two clusters.

use clap::Args;
use pgleap_common::pg_version::PgVersion;
use pgleap_common::units::count;
use pgleap_core::format::DIFFERENCE_CLASSES;
use pgleap_proto::fleet::{Change, DiffReply, DiffRequest, Difference};

use super::output::{Out, Tone};
use super::{Connection, Failure, Outcome};

#[derive(Debug, Args)]
pub struct Diff {
    /// Cluster or operation
    #[arg(value_parser = super::values::name)]
    name: String,
}

impl Diff {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let reply = connection.open().await?.diff(DiffRequest { name: self.name }).await?.into_inner();
        if out.json {
            out.value(&reply)?;
        } else {
            for line in render(&reply, out) {
                out.line(&line)?;
            }
        }
        let is_unresolved =
            |difference: &Difference| matches!(difference.class.as_str(), "missing" | "unexplained");
        if reply.left_out > 0 || reply.differences.iter().any(is_unresolved) {
            return Err(Failure::NeedsAttention);
        }
        Ok(())
    }
}

/// The text output. `-` marks the old cluster, `+` the new one.
fn render(reply: &DiffReply, out: &Out) -> Vec<String> {
    let side = |sign: &str, side: &str, major: u32| {
        let writes = if reply.writer == side { ", accepts writes" } else { "" };
        out.paint(Tone::Strong, &format!("{sign} {side} cluster, PostgreSQL {}{writes}", PgVersion(major)))
    };
    let mut lines = vec![side("---", "old", reply.old_major), side("+++", "new", reply.new_major)];
    if !reply.unexplained.is_empty() {
        lines.push(format!("Cannot determine which cluster was changed: {}.", reply.unexplained));
    }
    for ((class, title), tone) in
        DIFFERENCE_CLASSES.into_iter().zip([Tone::Bad, Tone::Warn, Tone::Warn, Tone::Good, Tone::Good])
    {
        let mut differences =
            reply.differences.iter().filter(|difference| difference.class == class).peekable();
        if differences.peek().is_some() {
            lines.extend([String::new(), out.paint(tone, title)]);
        }
        for Difference { database, kind, name, changes, accept, .. } in differences {
            let place = if database.is_empty() { String::new() } else { format!("{database}: ") };
            let accept = if accept.is_empty() { String::new() } else { format!("   (--accept {accept})") };
            lines.push(format!("  {place}{kind} {name}{accept}"));
            lines.extend(changes.iter().flat_map(|change| changed(change, out)));
        }
    }
    if reply.differences.is_empty() {
        lines.push("The schemas are identical.".to_owned());
    }
    if reply.left_out > 0 {
        lines.push(format!("{}.", count(reply.left_out, "more object differs", "more objects differ")));
    }
    lines
}

/// One changed property. A multi-line text is shown only from its first differing line to its last.
fn changed(change: &Change, out: &Out) -> Vec<String> {
    let whole = |text: &Option<String>| -> Vec<String> {
        let text = text.as_ref().map(|text| format!("{} {text}", change.what).trim().to_owned());
        text.iter().flat_map(|text| text.lines()).map(str::to_owned).collect()
    };
    let (old, new) = (whole(&change.old), whole(&change.new));
    let same = |one: &mut dyn Iterator<Item = (&String, &String)>| one.take_while(|(a, b)| a == b).count();
    let before = same(&mut old.iter().zip(&new));
    let most = old.len().min(new.len()) - before;
    let after = same(&mut old.iter().rev().zip(new.iter().rev())).min(most);
    let part = |sign: char, tone: Tone, lines: &[String]| -> Vec<String> {
        let shown = lines.iter().take(lines.len() - after).skip(before);
        shown.map(|line| out.paint(tone, &format!("{sign}   {line}"))).collect()
    };
    let mut lines = Vec::new();
    // The first line names a function or view whose later lines differ.
    lines.extend(old.first().filter(|_| before > 0).map(|line| format!("    {line}")));
    lines.extend(part('-', Tone::Bad, &old));
    lines.extend(part('+', Tone::Good, &new));
    if !change.reason.is_empty() {
        lines.push(out.paint(Tone::Dim, &format!("      {}", change.reason)));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_formatted_as_a_diff() {
        let change = |what: &str, old: Option<&str>, new: Option<&str>, reason: &str| Change {
            what: what.into(),
            old: old.map(str::to_owned),
            new: new.map(str::to_owned),
            reason: reason.into(),
        };
        let difference = |class: &str, kind: &str, changes: Vec<Change>| Difference {
            database: "app".into(),
            kind: kind.into(),
            name: "public.x".into(),
            class: class.into(),
            changes,
            accept: if (class, kind) == ("missing", "table") { "ddl:public.x".into() } else { String::new() },
        };
        let reply = DiffReply {
            old_major: 15,
            new_major: 18,
            writer: "old".into(),
            differences: vec![
                difference("missing", "table", vec![change("column note", Some("text NOT NULL"), None, "")]),
                difference(
                    "missing",
                    "function",
                    vec![change("", Some("CREATE f\nA\nB\nEND"), Some("CREATE f\nA\nC\nEND"), "")],
                ),
                difference(
                    "closes-way-back",
                    "table",
                    vec![change(
                        "column id",
                        Some("integer"),
                        Some("bigint"),
                        "the old cluster cannot hold it",
                    )],
                ),
            ],
            ..DiffReply::default()
        };
        let expected = "\
--- old cluster, PostgreSQL 15, accepts writes
+++ new cluster, PostgreSQL 18

Not replicated: changed on the publisher and missing on the subscriber
  app: table public.x   (--accept ddl:public.x)
-   column note text NOT NULL
  app: function public.x
    CREATE f
-   B
+   C

Maintenance that prevents rollback once an incompatible value is written
  app: table public.x
-   column id integer
+   column id bigint
      the old cluster cannot hold it";
        assert_eq!(render(&reply, &Out::captured(false)).join("\n"), expected);
    }
}
