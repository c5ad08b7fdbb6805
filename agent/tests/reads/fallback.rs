//! Reads on a real HAProxy while health checks fail.

use std::net::TcpListener;
use std::sync::Arc;

use pgleap_proto::side::Side;
use pgleap_proto::traffic::Balancer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::fake::certificates::Authority;
use crate::haproxy::{Haproxy, Named};
use crate::share::stage;
use crate::support::free_port;
use crate::{Agent, eventually};

/// The port of a health endpoint that always responds with this status.
async fn endpoint(status: &'static str) -> u16 {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.read_buf(&mut Vec::<u8>::with_capacity(1024)).await;
            let _ = stream.write_all(format!("HTTP/1.0 {status}\r\n\r\n").as_bytes()).await;
        }
    });
    port
}

/// Manages an HAProxy with servers o1, o2 and n1, whose checks go to these ports.
async fn start(checks: [u16; 3]) -> (Haproxy, Agent, Balancer, [Named; 3]) {
    let names = ["o1", "o2", "n1"];
    let servers = names.map(|name| Named::start(name, 0));
    let mut lines = vec!["option httpchk GET /replica".to_owned()];
    for ((name, server), check) in names.iter().zip(&servers).zip(checks) {
        // The first check alone decides a server's initial state, whatever `fall` is.
        lines.push(format!("server {name} 127.0.0.1:{} check port {check} inter 200ms fall 10", server.port));
    }
    let haproxy = Haproxy::start("admin", &lines).await;
    let agent = Agent::start(&Arc::new(Authority::new())).await;
    let balancer = haproxy.balancer(&["o1", "o2"], &["n1"]);
    agent.step(stage(&balancer)).await.unwrap();
    (haproxy, agent, balancer, servers)
}

/// Requests 10 percent until exactly these servers are up, and this share is active.
async fn settles(agent: &Agent, balancer: &Balancer, writer: Side, up: &[&str], percent: u32) {
    eventually(&format!("{up:?} are up at {percent} percent"), async || {
        let reply = agent.route_with(balancer, 10, Some(writer)).await.unwrap();
        let same = reply.servers.iter().all(|state| state.up == up.contains(&state.server.as_str()));
        (same && reply.effective_percent == percent, reply)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_percentage_is_a_ceiling_whatever_happens_to_the_old_servers() {
    let checks =
        [endpoint("503 Primary").await, endpoint("503 Service Unavailable").await, endpoint("200 OK").await];
    let (haproxy, mut agent, balancer, [o1, o2, _n1]) = start(checks).await;
    settles(&agent, &balancer, Side::Old, &["o1", "n1"], 10).await;
    let hits = haproxy.connect(100, "n1");
    assert!((8..=12).contains(&hits), "{hits} of 100 at 10 percent");
    drop(o1);
    settles(&agent, &balancer, Side::Old, &["o2", "n1"], 10).await;
    drop(o2);
    settles(&agent, &balancer, Side::Old, &["n1"], 0).await;

    agent.stop().await;
    haproxy.ask("set server reads/n1 weight 5").unwrap();
    agent.run().await;
    eventually("a restarted agent enforces it", async || (haproxy.weight("n1") == 0, ())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_write_owner_serves_reads_while_agents_are_dead_or_frozen() {
    let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
    let checks = [endpoint("503 Unfit").await, frozen.local_addr().unwrap().port(), free_port()];
    let (haproxy, agent, balancer, _servers) = start(checks).await;
    settles(&agent, &balancer, Side::New, &["n1"], 100).await;
    assert_eq!(haproxy.connect(10, "n1"), 10);
    settles(&agent, &balancer, Side::Old, &["o2"], 0).await;
    assert_eq!(haproxy.connect(10, "o2"), 10);
}
