//! What the subscriber's nodes need for a failover within their cluster.

use pgleap_agent::pg::{sql, standby};
use pgleap_agent::upgrade::node_settings;

use crate::pair::server;
use crate::scenario;

#[test]
fn only_node_settings_that_patroni_provides_are_reset() {
    scenario("failover::only_node_settings_that_patroni_provides_are_reset", async || {
        let server = server("one", 15);
        let node = &server.node;
        standby::write_identity(node).unwrap();
        let log = format!("{}/server.log", node.data_dir);
        let resets_with = async |options: &str| {
            server.run("pg_ctl", &["-D", &node.data_dir, "-l", &log, "-o", options, "-w", "-s", "restart"]);
            node_settings::resets(&sql::connect_any(node).await.unwrap(), node).await.unwrap()
        };
        let all = ["cluster_name", "port", "unix_socket_directories"]
            .map(|name| format!("ALTER SYSTEM RESET {name}"));
        assert_eq!(resets_with("-F").await, all[1..]);
        assert_eq!(resets_with("--cluster_name=scope").await, all);
        for statement in &all {
            server.sql("postgres", statement);
        }
        assert!(resets_with("--cluster_name=scope").await.is_empty());
    });
}
