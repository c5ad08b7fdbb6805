//! Which connections a node that does not exist yet will accept.

use pgleap_proto::agent::{AdmissionFacts, AdmissionQuery, Arrival, InspectRequest};
use pgleap_proto::node::Node;

use crate::in_world;
use crate::support::free_port;
use crate::world::World;

async fn ask(world: &World, node: &Node) -> AdmissionFacts {
    let arrival = Arrival {
        user: "app".into(),
        database: "shop".into(),
        address: "10.0.0.5".into(),
        groups: vec!["writers".into()],
        ..Arrival::default()
    };
    let admission = Some(AdmissionQuery {
        node: Some(node.clone()),
        arrivals: vec![arrival],
        ..AdmissionQuery::default()
    });
    world.inspect(InspectRequest { admission, ..InspectRequest::default() }).await.admission.unwrap()
}

fn methods(facts: &AdmissionFacts) -> [&str; 2] {
    [&facts.admissions[0].plain_method, &facts.admissions[0].tls_method]
}

#[test]
fn rules_that_lie_ready_for_a_new_node_decide() {
    in_world("admission::rules_that_lie_ready_for_a_new_node_decide", async |world| {
        let [data_dir, config_file, rules, member] = ["later", "own.conf", "own_hba.conf", "patroni.yml"]
            .map(|name| world.servers.path(name).display().to_string());
        let node = Node {
            data_dir: data_dir.clone(),
            config_file: config_file.clone(),
            port: free_port().into(),
            ..world.new.clone()
        };
        assert_eq!(ask(world, &node).await, AdmissionFacts::default(), "it gets those of the old cluster");

        std::fs::write(
            &config_file,
            format!("data_directory = '{data_dir}'\nhba_file = '{rules}'\nssl = on\n"),
        )
        .unwrap();
        std::fs::write(&rules, "hostssl shop +writers 10.0.0.0/24 md5\n").unwrap();
        let facts = ask(world, &node).await;
        assert!(facts.rules.starts_with(&rules), "{facts:?}");
        assert_eq!((methods(&facts), facts.ssl), (["reject", "md5"], Some(true)));

        let agent = std::fs::read_to_string(&world.agent_toml).unwrap();
        let entry = format!(
            "[[patroni]]\nconfig = \"{member}\"\nstart = [\"/bin/false\"]\nstop = [\"/bin/false\"]\n"
        );
        std::fs::write(&world.agent_toml, agent + &entry).unwrap();
        world.kill_agent();
        world.start_agent().await;
        let shared = format!(
            "scope: s\nname: n1\nbootstrap: {{dcs: {{postgresql: {{pg_hba: [host all all all trust], parameters: {{ssl: 'off'}}}}}}}}\n\
             postgresql:\n  data_dir: {data_dir}\n"
        );
        for (own, expected) in [("", "trust"), ("  pg_hba: [host all all 10.0.1.0/24 md5]\n", "reject")] {
            std::fs::write(&member, shared.clone() + own).unwrap();
            let facts = ask(world, &node).await;
            assert!(facts.rules.contains("Patroni's member n1"), "{facts:?}");
            assert_eq!((methods(&facts), facts.ssl), ([expected; 2], Some(false)));
        }
    });
}
