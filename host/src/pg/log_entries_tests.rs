//! Parses logs with various configurations.

use super::*;

const CONTEXT: &str = "processing remote data for replication origin \"pg_24601\" during message type \"INSERT\" in transaction 769, \
                       finished at 0/1A2B3C8";

fn failure(entries: &[Entry]) -> &Entry {
    let found: Vec<&Entry> =
        entries.iter().filter(|entry| entry.is_failure() && entry.mentions_word("pg_24601")).collect();
    assert_eq!(found.len(), 1, "{entries:?}");
    found[0]
}

#[test]
fn apply_worker_message_is_found_with_any_prefix() {
    for prefix in ["2026-12-18 16:09:41.123 UTC [812] ", "", "Dec 18: [812]: [3-1] user=,db=,app= ", "<812>"]
    {
        let text = format!(
            "rest of a line that was cut\n\
             {prefix}LOG:  logical replication apply worker for subscription \"p\" has started\n\
             {prefix}ERROR:  logical replication target relation \"shop.coupon\" is missing replicated column: \"note\"\n\
             {prefix}CONTEXT:  {CONTEXT}\n\
             {prefix}LOG:  background worker \"logical replication apply worker\" (PID 812) exited with exit code 1\n"
        );
        let entries = parse(&text, Format::Text);
        let found = failure(&entries);
        assert_eq!(found.table(), Some("shop.coupon"));
        let expected = [
            "ERROR: logical replication target relation \"shop.coupon\" is missing replicated column: \"note\"".to_owned(),
            format!("CONTEXT: {CONTEXT}"),
        ];
        assert_eq!(found.lines(), expected);
    }
}

#[test]
fn translated_log_gives_whole_message() {
    let text =
        "[1] LOG:  so weit\n[1] FEHLER:  Spalte fehlt\n[1] ZUSAMMENHANG:  Origin »pg_24601«\n\tund mehr\n";
    let entries = parse(text, Format::Text);
    assert_eq!(
        failure(&entries).lines(),
        ["FEHLER: Spalte fehlt", "ZUSAMMENHANG: Origin »pg_24601« und mehr"]
    );
}

#[test]
fn csv_and_json_give_the_same_entry() {
    let row = |severity: &str, message: &str, context: &str| {
        format!(
            "2026-12-18 16:09:41.123 UTC,,,812,,6.32c,1,,2026-12-18 16:09:41 UTC,4/9,0,{severity},42703,\"{message}\",,,,,\"{context}\",,,,\"\",\"worker\",,0\n"
        )
    };
    let quoted = CONTEXT.replace('"', "\"\"");
    let text = format!(
        "end of a field\"\"\n{}{}",
        row("LOG", "all \"\"well\"\",\nso far", ""),
        row("ERROR", "relation \"\"shop.coupon\"\" lacks it", &quoted)
    );
    let entries = parse(&text, Format::Csv);
    assert_eq!(entries.len(), 2, "{entries:?}");
    assert_eq!(entries[0].parts, [("LOG".to_owned(), "all \"well\",\nso far".to_owned())]);
    let expected = ["ERROR: relation \"shop.coupon\" lacks it".to_owned(), format!("CONTEXT: {CONTEXT}")];
    assert_eq!(failure(&entries).lines(), expected);
    assert_eq!(failure(&entries).sqlstate, "42703");

    let line = serde_json::json!({"error_severity": "ERROR", "state_code": "42703", "message": "relation \"shop.coupon\" lacks it", "context": CONTEXT});
    let entries = parse(&format!("cut\"}}\n{line}\n"), Format::Json);
    assert_eq!(failure(&entries).lines(), expected);
    assert_eq!(failure(&entries).sqlstate, "42703");
}

#[test]
fn only_verbose_text_log_has_sqlstate() {
    let entries = parse("[1] FEHLER:  42P01: fehlt\n[1] ERROR:  FATAL: x\n[1] ERROR:  x\n", Format::Text);
    assert_eq!(entries.iter().map(|entry| &*entry.sqlstate).collect::<Vec<_>>(), ["42P01", "", ""]);
}

#[test]
fn names_are_matched_whole() {
    let entry = |text: &str| Entry { parts: vec![("ERROR".into(), text.into())], ..Entry::default() };
    assert!(!entry("origin \"pg_246011\"").mentions_word("pg_24601"));
    assert!(entry("origin pg_24601").mentions_word("pg_24601"));
    assert_eq!(entry("relation \"shop.we\"ird\", column x").table(), Some("shop.we\"ird"));
    assert_eq!(entry("relation \"a.b\": conflict=update_missing").table(), Some("a.b"));
    assert_eq!(entry("no table").table(), None);
}
