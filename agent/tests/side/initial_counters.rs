//! A cluster for a logical copy starts with the counters of the old one.

use std::path::Path;

use pgleap_host::upgrade::counters;
use pgleap_proto::Lsn;
use pgleap_proto::agent::Counters;

use crate::postgres::Cluster;
use crate::{majors, scenario};

#[test]
fn any_counters_give_a_cluster_that_survives_a_crash() {
    scenario("initial_counters::any_counters_give_a_cluster_that_survives_a_crash", async || {
        let cases = [(0, 0, 0), ((1 << 32) + 3, 20_000, 1 << 40), ((4 << 32) - 1, 3 << 30, 0xAB_FFFF_FFF0)];
        for (major, bin) in majors() {
            for (xid, oid, lsn) in cases {
                let server = Cluster::start("new", major, &bin, "");
                let data = server.node.data_dir.as_str();
                server.run("pg_ctl", &["-D", data, "-w", "-s", "stop"]);
                counters::set(&server.node, Path::new(data), Counters { xid, oid }, Lsn(lsn)).await.unwrap();
                server.run("pg_ctl", &["-D", data, "-l", &format!("{data}/server.log"), "-w", "-s", "start"]);
                server.sql("template1", "CREATE DATABASE d TEMPLATE template0");
                server.sql("d", "CREATE TABLE t AS SELECT txid_current() AS xid");
                server.restart("immediate");
                let checks = format!(
                    "SELECT {xid} - xid BETWEEN -1000 AND 1 << 17, tableoid >= {oid}, \
                       pg_current_wal_lsn() - '{}' BETWEEN -1 << 24 AND 1 << 26, \
                       (SELECT count(*) FROM pg_database WHERE age(datfrozenxid) BETWEEN 0 AND 1000) FROM t",
                    Lsn(lsn)
                );
                assert_eq!(server.sql("d", &checks), "t|t|t|4\n", "{major}: {xid}");
                server.run("vacuumdb", &["--all", "--freeze"]);
            }
        }
    });
}
