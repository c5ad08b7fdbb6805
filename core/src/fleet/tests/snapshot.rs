//! `method = "snapshot"`.

use pgleap_proto::snapshot::Choices;

use crate::fleet::samples::{REMOTE, SNAPSHOT};
use crate::fleet::{Method, diff, parse_new};

const TARGET: &str = "target = \"shop-18\"";
const REPLICA: &str = "[[cluster.new.node]]\nname = \"shop-r\"\nhost = \"ops1\"\n\
    connection = \"host=r.example.com user=pgleap sslrootcert=/ca passfile=/p\"\n";

fn with_keys(keys: &str) -> String {
    SNAPSHOT.replace(TARGET, &format!("{TARGET}\n{keys}"))
}

#[track_caller]
fn assert_fault(text: &str, key: &str, words: &str) {
    let error = parse_new(text, "f").unwrap_err();
    let [fault] = &error.faults[..] else { panic!("{error}") };
    assert!(fault.key == format!("cluster.{key}") && fault.message.contains(words), "{error}");
}

#[test]
fn absent_choices_stay_absent() {
    let plain = parse_new(SNAPSHOT, "f").unwrap();
    let cluster = &plain.clusters[0];
    assert_eq!((cluster.method(), &cluster.copy), (Method::Snapshot, &None));
    let instances = cluster.instances().unwrap();
    assert_eq!(instances.choices, Some(Choices::default()));
    assert_eq!(
        (&*instances.new_endpoints[0].host, instances.new_endpoints[0].port),
        ("shop-18.example.com", 5432)
    );

    let keys =
        "multi_az = false\nread_replicas = 0\nengine_version = \"18.3\"\nparameters = { \"a.b\" = \"1\" }";
    let chosen = parse_new(&with_keys(keys), "f").unwrap();
    let expected = Choices {
        multi_az: Some(false),
        read_replicas: Some(0),
        engine_version: Some("18.3".into()),
        parameters: [("a.b".into(), "1".into())].into(),
        ..Choices::default()
    };
    assert_eq!(chosen.clusters[0].instances().unwrap().choices, Some(expected));
    assert_eq!(diff(&plain, &chosen), ["cluster shop: snapshot: changed"]);
}

#[test]
fn the_same_major_is_no_move() {
    let text = SNAPSHOT.replace("version = 15", "version = 14").replace("version = 18", "version = 14");
    let cluster = &parse_new(&text, "f").unwrap().clusters[0];
    assert!(!cluster.is_move() && !cluster.runs_pg_upgrade() && !cluster.restores_schema());
    assert_fault(&text.replacen("version = 14", "version = 13", 1), "new.version", "15 or later");
}

#[test]
fn each_mistake_is_one_fault() {
    let long = format!("target = \"{}\"", "a".repeat(41));
    for (from, to, key, words) in [
        ("service = \"rds\"", "", "snapshot.service", "missing"),
        ("\"rds\"", "\"azure\"", "snapshot.service", "invalid value"),
        ("eu-central-1", "eu-central-1a", "snapshot.region", "invalid region"),
        ("source = \"shop\"", "source = \"Shop\"", "snapshot.source", "invalid identifier"),
        (TARGET, "target = \"a--b\"", "snapshot.target", "invalid identifier"),
        (TARGET, "target = \"18\"", "snapshot.target", "invalid identifier"),
        (TARGET, "target = \"shop\"", "snapshot.target", "same as source"),
        (TARGET, &long, "snapshot.target", "maximum is 40"),
        ("method = \"snapshot\"", "", "snapshot", "applies only"),
        ("user=pgleap", "user=other", "new.node.connection", "user differs"),
        ("connection = \"host=", "data_dir = \"/srv/18\" # ", "new.node.connection", "required"),
        ("[cluster.old]", "[cluster.options]\nddl = \"warn\"\n[cluster.old]", "options.ddl", "\"snapshot\""),
        ("[cluster.old]", "[cluster.copy]\n[cluster.old]", "copy", "logical copy"),
    ] {
        assert_fault(&SNAPSHOT.replace(from, to), key, words);
    }
    assert_fault(
        &REMOTE.replace("[cluster.old]", "method = \"snapshot\"\n[cluster.old]"),
        "snapshot",
        "missing",
    );
    assert_fault(&with_keys("engine_version = \"17.2\""), "snapshot.engine_version", "PostgreSQL 18");
    assert_fault(&with_keys("iops = 3000").replace("\"rds\"", "\"aurora\""), "snapshot.iops", "Aurora");
    assert_fault(
        &with_keys("parameters = { \"rds.logical_replication\" = \"0\" }"),
        "snapshot.parameters",
        "reverse",
    );
    assert_fault(&(with_keys("read_replicas = 0") + REPLICA), "snapshot.read_replicas", "less than");
    let elsewhere =
        format!("{SNAPSHOT}{}[[host]]\nname = \"ops2\"\nagent = \"b:1\"", REPLICA.replace("ops1", "ops2"));
    assert_fault(&elsewhere, "new.node.host", "differs");
}

#[test]
fn two_clusters_cannot_have_one_target() {
    let (_, cluster) = SNAPSHOT.split_once("[[cluster]]").unwrap();
    let other = format!("[[cluster]]{}", cluster.replace("shop", "other"));
    parse_new(&format!("{SNAPSHOT}{other}"), "f").unwrap();
    let same = other.replace("target = \"other-18\"", TARGET);
    assert_fault(&format!("{SNAPSHOT}{same}"), "snapshot.target", "target of cluster shop");
}
