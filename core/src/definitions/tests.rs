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
        let digest = number(&text);
        let normal_digest = number(text.trim_matches(['<', '>']));
        DefinitionPart { subject, aspect, text, digest, normal_digest, widthless_digest: normal_digest }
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
    let digest = sum(|part| part.digest);
    let normal_digest = sum(|part| part.normal_digest);
    let definition = Definition { digest, normal_digest, parts, ..Definition::default() };
    if text.is_empty() { Objects::new() } else { [(object, definition)].into() }
}

/// What happened, the kind of the object, its three states, and what is found.
type Case<'a> = (&'a str, &'a str, [&'a str; 3], Vec<(Class, &'a str)>);

/// Compares one object: at the conversion, on the old cluster now, on the new cluster now.
fn found(writer: Side, kind: &str, [before, old, new]: [&str; 3]) -> Vec<(Class, String)> {
    let earlier = Earlier { old: one(kind, before), new: one(kind, before), takeover: None };
    let states = States { old: one(kind, old), new: one(kind, new), earlier: Some(earlier), old_major: 15 };
    let differences = states.compare(writer);
    assert_eq!(states.differing().len(), usize::from(!differences.is_empty()), "the digests agree");
    let line = |difference: &Difference| {
        let reasons = difference.changes.iter().map(|change| format!("{} {}", change.what, change.reason));
        (difference.class, reasons.collect::<Vec<_>>().join("; ").trim().to_owned())
    };
    differences.iter().map(line).collect()
}

const ID: &str = "|owner|OWNER TO app; column id|type|integer; column id|not null|NOT NULL";

#[test]
fn changes_before_a_switchover_are_told_apart() {
    use Class::{BlocksRollback, Maintenance, Missing};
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
        ("it was replicated", "table", [ID, &noted, &noted], vec![]),
        ("the application made a table", "table", ["", ID, ""], vec![(Missing, "; column id")]),
        ("the application dropped a table", "table", [ID, "", ID], vec![(Missing, "; column id")]),
        ("the operator added an index", "table", [ID, ID, &indexed], vec![(Maintenance, "index i")]),
        (
            "the operator widened a key",
            "table",
            [ID, ID, &bigint],
            vec![(
                BlocksRollback,
                "column id the old cluster cannot hold every bigint in a column of type integer",
            )],
        ),
        (
            "the operator dropped a NOT NULL",
            "table",
            [ID, ID, &nullable],
            vec![(BlocksRollback, "column id the old cluster rejects NULL in column id")],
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
            vec![(BlocksRollback, "the old cluster has no such table; column id")],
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
            vec![(BlocksRollback, "label b the old cluster has no label b")],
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
            vec![(BlocksRollback, "constraint a the old cluster rejects rows that violate constraint a")],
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
    let differences =
        States { old: table(ID), new, earlier: Some(earlier), old_major: 15 }.compare(Side::New);
    let classes: Vec<Class> = differences.iter().map(|difference| difference.class).collect();
    assert_eq!(classes, [Class::Missing, Class::BlocksRollback]);
    assert_eq!(differences[0].describe(), "table public.x in database \"app\": column note");
    assert!(differences[0].blocks_switchover() && !differences[1].blocks_switchover());
}

#[test]
fn without_earlier_definitions_nobody_is_named() {
    let new = one("table", &ID.replace("integer", "bigint"));
    let differences = States { old: one("table", ID), new, earlier: None, old_major: 15 }.compare(Side::Old);
    assert_eq!(differences[0].class, Class::Unexplained);
    let change = &differences[0].changes[0];
    assert_eq!((change.old.as_deref(), change.new.as_deref()), (Some("integer"), Some("bigint")));
    assert!(differences[0].blocks_switchover());
}

#[test]
fn definitions_are_equal_by_their_exact_or_normal_form() {
    assert!(is_equal(Some([1, 2]), Some([4, 2])) && !is_equal(Some([1, 2]), Some([4, 5])));
    assert!(is_equal(Some([1, 2]), Some([1, 5])), "the same text");
    assert!(is_equal(None, None) && !is_equal(Some([0; 2]), None));
}

#[test]
fn a_change_of_the_subscriber_is_maintenance_unless_it_allows_more() {
    let (select, member) = ("grants to a|grants|SELECT", "member of g|membership|");
    // Each case is more permissive in this direction and maintenance in the opposite one.
    for (kind, less, more) in [
        ("table", "", "grants to public|grants|SELECT"),
        ("table", select, "grants to a|grants|INSERT, SELECT"),
        ("table", select, "grants to a|grants|SELECT WITH GRANT OPTION"),
        ("table", "column c|grants|GRANT UPDATE TO a", "column c|grants|GRANT SELECT TO a, UPDATE TO a"),
        ("table", "|row security|ENABLE ROW LEVEL SECURITY", ""),
        ("table", "", "policy p|definition|AS PERMISSIVE FOR ALL TO public"),
        ("table", "policy p|definition|AS RESTRICTIVE FOR ALL TO public", ""),
        ("view", "|options|WITH (security_barrier=true)", ""),
        ("function", "|definition|f()", "|definition|f() SECURITY DEFINER"),
        ("role", "|attributes|NOLOGIN", "|attributes|LOGIN"),
        ("role", "|valid until|VALID UNTIL '2030-01-01'", "|valid until|VALID UNTIL 'infinity'"),
        ("role", "", member),
        ("role", member, "member of g|membership|WITH ADMIN OPTION"),
        ("role", "member of g|membership|; member of g|set|SET FALSE", member),
        ("role", "member of g|membership|; member of g|inherit|INHERIT FALSE", member),
    ] {
        let [less, more] = [less, more].map(|parts| format!("column c|type|text; {parts}"));
        assert_eq!(found(Side::Old, kind, [&less, &less, &more])[0].0, Class::Permissive, "{more}");
        assert_eq!(found(Side::Old, kind, [&more, &more, &less])[0].0, Class::Maintenance, "{less}");
    }
    for (kind, only_on_subscriber, class) in [
        (
            "function",
            "|definition|f(); |owner|OWNER TO a; grants to public|grants|EXECUTE",
            Class::Maintenance,
        ),
        ("function", "|definition|f() SECURITY DEFINER", Class::Permissive),
        ("view", "|definition|SELECT 1; grants to public|grants|SELECT", Class::Permissive),
        ("role", "|attributes|NOLOGIN", Class::Maintenance),
        ("role", "|attributes|LOGIN", Class::Permissive),
    ] {
        assert_eq!(found(Side::Old, kind, ["", "", only_on_subscriber])[0].0, class, "{only_on_subscriber}");
    }
}

#[test]
fn memberships_are_compared_by_their_effect() {
    let member = "|attributes|LOGIN CREATEROLE; member of g|membership|WITH ADMIN OPTION";
    let admin_only = format!("{member}; member of g|inherit|INHERIT FALSE; member of g|set|SET FALSE");
    let no_member = "|attributes|LOGIN CREATEROLE";
    let classes = |old_major, old: &str| {
        let earlier = Earlier { old: one("role", no_member), new: one("role", no_member), takeover: None };
        let states = States {
            old: one("role", old),
            new: one("role", &admin_only),
            earlier: Some(earlier),
            old_major,
        };
        states.compare(Side::New).iter().map(|one| one.class).collect::<Vec<_>>()
    };
    assert_eq!(classes(15, member), [Class::Permissive]);
    assert_eq!(classes(15, no_member), [], "in 15, CREATEROLE implies the ADMIN option");
    assert_eq!(classes(16, no_member), [Class::Missing]);
}

#[test]
fn what_a_resynchronized_table_lacks_is_not_maintenance() {
    let old = one("table", &format!("{ID}; index i|definition|btree (a)"));
    for (is_resynchronized, class) in [(false, Class::Maintenance), (true, Class::Missing)] {
        let mut new = one("table", ID);
        new.values_mut().for_each(|table| table.is_resynchronized = is_resynchronized);
        let earlier = Some(Earlier { old: old.clone(), new: old.clone(), takeover: None });
        assert_eq!(
            States { old: old.clone(), new, earlier, old_major: 15 }.compare(Side::Old)[0].class,
            class
        );
    }
}

#[test]
fn type_that_may_change_values_blocks_the_switchover_to_its_cluster() {
    // Whether the switchover is blocked, and whether the rollback is.
    for (old, new, expected) in [
        ("integer", "bigint", [false, false]),
        ("integer[]", "numeric[]", [false, false]),
        ("numeric(8,2)", "numeric(12,2)", [false, false]),
        ("character varying(20)", "text", [false, false]),
        ("text", "character varying(20)", [true, false]),
        ("numeric(8,2)", "numeric(12,1)", [true, false]),
        ("numeric(8,2)[]", "numeric(12,1)[]", [true, false]),
        ("numeric(8,2)", "numeric(12,4)", [false, true]),
        ("numeric(8,2)", "numeric", [false, true]),
        ("integer", "numeric(20,-1)", [true, false]),
        ("integer", "text", [false, true]),
        ("timestamp with time zone", "timestamp(0) with time zone", [true, false]),
        ("timestamp with time zone", "timestamp without time zone", [true, true]),
        ("timestamp with time zone", "date", [true, true]),
        ("double precision", "real", [true, true]),
        ("text", "character(5)", [true, true]),
        ("text", "name", [true, true]),
        ("text", "jsonb", [true, false]),
        ("boolean", "text", [true, true]),
        ("numeric(8,2)", "public.tenths", [true, true]),
    ] {
        for (kind, subject) in [("table", "column c"), ("type", "column c"), ("domain", "")] {
            let object = |name| one(kind, &format!("{subject}|type|{name}"));
            let blocks = [(Side::Old, None), (Side::New, Some(object(new)))].map(|(writer, takeover)| {
                let earlier = Some(Earlier { old: object(old), new: object(old), takeover });
                let states = States { old: object(old), new: object(new), earlier, old_major: 15 };
                states.compare(writer)[0].blocks_switchover()
            });
            assert_eq!(blocks, expected, "{kind}: {old} to {new}");
        }
    }
}

#[test]
fn another_type_of_the_same_name_blocks_the_switchover() {
    let old = one("type", "|type|AS ENUM; label a|label|");
    for (new, class) in [
        (one("domain", "|type|name"), Class::Lossy),
        (one("type", "|type|AS ENUM; label b|label|"), Class::Lossy),
        (Objects::new(), Class::Maintenance),
    ] {
        let earlier = Some(Earlier { old: old.clone(), new: old.clone(), takeover: None });
        assert_eq!(
            States { old: old.clone(), new, earlier, old_major: 15 }.compare(Side::Old)[0].class,
            class
        );
    }
}
