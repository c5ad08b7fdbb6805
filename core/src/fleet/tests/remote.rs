//! Nodes that are connection strings.

use crate::fleet::samples::{REMOTE, leaving_remote};
use crate::fleet::{Method, parse_new};

#[test]
fn a_connection_string_gives_the_method_and_the_logins() {
    let cluster = &parse_new(REMOTE, "f").unwrap().clusters[0];
    let (old, new) = (&cluster.old.nodes[0], &cluster.new.nodes[0]);
    assert_eq!(cluster.method(), Method::Copy);
    assert_eq!(cluster.old_node(old).remote_login(), Some(cluster.reach_old(old)));
    assert_eq!(cluster.new_node(new).remote_login(), Some(cluster.reach_back(new)));

    let cluster = &parse_new(&leaving_remote(), "f").unwrap().clusters[0];
    let new = &cluster.new.nodes[0];
    assert_eq!((cluster.new_node(new).superuser, cluster.neighbor(new)), ("postgres".into(), None));
    assert_eq!(cluster.reach_back(new).sslmode, "require");
}

#[test]
fn each_mistake_is_one_fault_that_quotes_no_password() {
    let local = "[[cluster.old.node]]\nname = \"o2\"\nhost = \"ops1\"\ndata_dir = \"/srv/15\"\n[cluster.new]";
    for (from, to, key, text) in [
        ("pgleap@", "pgleap:hunter2@", "old.node.connection", "contains a password"),
        ("pgleap@", "pgleap:hunter2/x@", "old.node.connection", "malformed"),
        ("host=new", "host=new port=x", "new.node.connection", "port is invalid"),
        ("user=pgleap", "user=pgleap password=hunter2", "new.node.connection", "contains a password"),
        ("user=pgleap", "user=pgleap hunter2", "new.node.connection", "malformed"),
        ("user=pgleap", "user=pgleap sslpassword=hunter2", "new.node.connection", "unsupported"),
        ("user=pgleap", "user=pgleap sslmode=require", "new.node.connection", "does not verify"),
        ("user=pgleap", "", "new.node.connection", "no user"),
        ("&passfile=/", "&passfile=", "old.node.connection", "absolute"),
        ("version = 15", "version = 10", "old.version", "needs a superuser"),
        ("host=new", "host=a,new", "new.node.connection", "not one"),
        ("host=new", "host=old", "new.node.connection", "already used"),
        ("[cluster.new]", local, "old.node.connection", "this one has none"),
        ("[cluster.new]", "data_dir = \"/srv\"\n[cluster.new]", "old.node.data_dir", "does not apply"),
        ("[cluster.new]", "[cluster.new]\npatroni.scope = \"s\"", "new.patroni", "does not apply"),
        ("[cluster.old]", "method = \"clone\"\n[cluster.old]", "method", "cannot be cloned"),
        ("[cluster.old]", "options.streams = 2\n[cluster.old]", "options.streams", "does not apply"),
        (
            "[cluster.old]",
            "[cluster.old]\nreplication = { user = \"r\", passfile = \"/p\" }",
            "old.replication.sslmode",
            "verified",
        ),
    ] {
        let error = parse_new(&REMOTE.replace(from, to), "f").unwrap_err();
        let [fault] = &error.faults[..] else { panic!("{to}: {error}") };
        assert!(fault.key == format!("cluster.{key}") && fault.message.contains(text), "{to}: {error}");
        assert!(!error.to_string().contains("hunter2"), "{error}");
    }
}
