//! Table tests of the comparison. Digests are made from the texts; a text in angle brackets stands for a
//! definition that two majors print differently.

use super::*;

fn number(text: &str) -> u64 {
    text.bytes().fold(7, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()))
}

/// `column id|type|integer; column id|not null|NOT NULL`
fn parts(text: &str) -> Vec<DefinitionPart> {
    let part = |line: &str| {
        let mut fields = line.trim().split('|');
        let mut next = || fields.next().unwrap().to_owned();
        let (subject, aspect, text) = (next(), next(), next());
        let (digest, plain_digest) = (number(&text), number(text.trim_matches(['<', '>'])));
        DefinitionPart { subject, aspect, text, digest, plain_digest }
    };
    text.split(';').filter(|line| !line.trim().is_empty()).map(part).collect()
}

/// One object with these parts; without parts there is none.
fn one(kind: &str, text: &str) -> Objects {
    let object = ObjectName { database: "app".into(), kind: kind.into(), name: "public.x".into() };
    let parts = parts(text);
    let sum = |digest: fn(&DefinitionPart) -> u64| {
        parts.iter().map(|part| number(&part.subject).wrapping_mul(digest(part))).fold(0, u64::wrapping_add)
    };
    let (digest, plain_digest) = (sum(|part| part.digest), sum(|part| part.plain_digest));
    let definition = Definition { object: None, digest, plain_digest, parts };
    if text.is_empty() { Objects::new() } else { [(object, definition)].into() }
}

/// What happened, the kind of the object, its three states, and what is found.
type Case<'a> = (&'a str, &'a str, [&'a str; 3], Vec<(Class, &'a str)>);

/// Compares one object: at the conversion, on the old cluster now, on the new cluster now.
fn found(writer: Side, kind: &str, [before, old, new]: [&str; 3]) -> Vec<(Class, String)> {
    let earlier = Earlier { old: one(kind, before), new: one(kind, before), takeover: None };
    let states = States { old: one(kind, old), new: one(kind, new), earlier: Some(earlier) };
    let differences = states.compare(writer);
    assert_eq!(states.differing().len(), usize::from(!differences.is_empty()), "digests tell the same");
    let line = |difference: &Difference| {
        let reasons = difference.changes.iter().map(|change| format!("{} {}", change.what, change.reason));
        (difference.class, reasons.collect::<Vec<_>>().join("; ").trim().to_owned())
    };
    differences.iter().map(line).collect()
}

const ID: &str = "|owner|OWNER TO app; column id|type|integer; column id|not null|NOT NULL";

#[test]
fn changes_before_a_switchover_are_told_apart() {
    use Class::{ClosesWayBack, Maintenance, Missing};
    let with = |more: &str| format!("{ID}; {more}");
    let bigint = ID.replace("integer", "bigint");
    let nullable = ID.replace("; column id|not null|NOT NULL", "");
    let label = "|owner|OWNER TO app; label a|label|";
    let filled = with("column note|type|text; column note|default|DEFAULT 'x'");
    let noted = with("column note|type|text");
    let indexed = with("index i|definition|btree (a)");
    let checked = with("constraint a|definition|CHECK (id > 0)");
    let renamed = with("constraint b|definition|CHECK (id > 0)");
    let cases: Vec<Case> = vec![
        ("nothing changed", "table", [ID, ID, ID], vec![]),
        ("the application added a column", "table", [ID, &filled, ID], vec![(Missing, "column note")]),
        ("it came along", "table", [ID, &noted, &noted], vec![]),
        ("the application made a table", "table", ["", ID, ""], vec![(Missing, "; column id")]),
        ("the application dropped a table", "table", [ID, "", ID], vec![(Missing, "; column id")]),
        ("the operator added an index", "table", [ID, ID, &indexed], vec![(Maintenance, "index i")]),
        (
            "the operator widened a key",
            "table",
            [ID, ID, &bigint],
            vec![(
                ClosesWayBack,
                "column id the old cluster cannot hold every bigint in a column of type integer",
            )],
        ),
        (
            "the operator dropped a NOT NULL",
            "table",
            [ID, ID, &nullable],
            vec![(ClosesWayBack, "column id the old cluster refuses NULL in column id")],
        ),
        (
            "both changed something",
            "table",
            [ID, &noted, &indexed],
            vec![(Missing, "column note"), (Maintenance, "index i")],
        ),
        (
            "the operator made a table",
            "table",
            ["", "", ID],
            vec![(ClosesWayBack, "the old cluster has no such table; column id")],
        ),
        ("the operator made a view", "view", ["", "", "|definition|SELECT 1"], vec![(Maintenance, "")]),
        (
            "the operator dropped a table that is written to",
            "table",
            [ID, ID, ""],
            vec![(Missing, "; column id")],
        ),
        (
            "the operator added a label",
            "type",
            [label, label, "|owner|OWNER TO app; label a|label|; label b|label|"],
            vec![(ClosesWayBack, "label b the old cluster has no label b")],
        ),
        (
            "a renamed check holds as before",
            "table",
            [&checked, &checked, &renamed],
            vec![(Maintenance, "constraint a ; constraint b")],
        ),
        (
            "a dropped check does not",
            "table",
            [&checked, &checked, ID],
            vec![(ClosesWayBack, "constraint a the old cluster refuses what violates constraint a")],
        ),
        (
            "both majors print a new view differently",
            "view",
            ["", "|definition|<SELECT a>", "|definition|SELECT a"],
            vec![],
        ),
    ];
    for (what, kind, states, expected) in cases {
        let expected: Vec<(Class, String)> =
            expected.into_iter().map(|(class, text)| (class, text.to_owned())).collect();
        assert_eq!(found(Side::Old, kind, states), expected, "{what}");
    }
}

/// After a switchover the new cluster writes. Its bigint keys are older than that, and its new column is not.
#[test]
fn maintenance_from_before_a_switchover_stays_maintenance() {
    let wide = ID.replace("integer", "bigint");
    let table = |text: &str| one("table", text);
    let earlier = Earlier { old: table(ID), new: table(ID), takeover: Some(table(&wide)) };
    let new = table(&format!("{wide}; column note|type|text"));
    let differences = States { old: table(ID), new, earlier: Some(earlier) }.compare(Side::New);
    let classes: Vec<Class> = differences.iter().map(|difference| difference.class).collect();
    assert_eq!(classes, [Class::Missing, Class::ClosesWayBack]);
    assert_eq!(differences[0].describe(), "table public.x in database \"app\": column note");
    assert!(differences[0].blocks_switchover() && !differences[1].blocks_switchover());
}

#[test]
fn without_earlier_definitions_nobody_is_named() {
    let new = one("table", &ID.replace("integer", "bigint"));
    let differences = States { old: one("table", ID), new, earlier: None }.compare(Side::Old);
    assert_eq!(differences[0].class, Class::Unexplained);
    let change = &differences[0].changes[0];
    assert_eq!((change.old.as_deref(), change.new.as_deref()), (Some("integer"), Some("bigint")));
    assert!(differences[0].blocks_switchover());
}
