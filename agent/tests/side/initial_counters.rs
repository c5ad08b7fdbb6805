//! A cluster for a logical copy starts with the counters of the old one.

use std::path::Path;

use pgleap_host::upgrade::counters;
use pgleap_proto::Lsn;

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
                let (node, directory) = (&server.node, Path::new(data));
                counters::set_xid(node, directory, xid).await.unwrap();
                counters::set_oid_and_wal(node, directory, oid, Lsn(lsn)).await.unwrap();
                // As if pg_resetwal had been killed before it wrote the new segment.
                for entry in directory.join("pg_wal").read_dir().unwrap() {
                    let path = entry.unwrap().path();
                    if path.is_file() && xid % 2 == 1 {
                        std::fs::remove_file(path).unwrap();
                        counters::repair(node, directory).await.unwrap();
                        break;
                    }
                }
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
