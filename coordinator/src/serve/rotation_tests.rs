//! Certificates are rotated during requests: first a new CA is trusted, then new certificates are issued,
//! and then the old CA is removed.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use jiff::Timestamp;
use pgleap_common::protocol::{self, Gate, Release};
use pgleap_common::tls;
use pgleap_proto::agent::HelloRequest;
use pgleap_proto::bounds;
use pgleap_proto::raft::ListRequest;
use pgleap_proto::raft::members_client::MembersClient;
use tokio::sync::oneshot;
use tonic::transport::Channel;

use super::*;
use crate::testing::FakeAgent;
use crate::testing::service::Services;

/// Two CAs and a holder's directory, whose certificate comes from the first CA at the beginning.
struct Cas(tempfile::TempDir);

impl Cas {
    fn new() -> Cas {
        let dir = tempfile::tempdir().unwrap();
        for ca in ["old", "new"] {
            crate::pki::init(&dir.path().join(ca), Timestamp::now()).unwrap();
        }
        Cas(dir)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// The directory of a holder with a certificate of the CA `ca`. The holder trusts the CAs in `trust`.
    fn issue(&self, ca: &str, role: Role, name: &str, trust: &[&str]) -> PathBuf {
        // Certificates of the new CA expire later, which shows which one is in use.
        let (out, days) = (self.path(name), if ca == "new" { 2 } else { 1 });
        crate::pki::issue(
            &self.path(ca),
            role,
            name,
            &out,
            days,
            &self.certificates(trust),
            Timestamp::now(),
        )
        .unwrap();
        out
    }

    fn certificates(&self, cas: &[&str]) -> Vec<PathBuf> {
        cas.iter().map(|ca| self.path(ca).join("ca.crt")).collect()
    }

    fn trust(&self, name: &str, cas: &[&str]) {
        crate::pki::trust(&self.path(name), &self.certificates(cas)).unwrap();
    }
}

fn load(directory: &Path) -> TlsIdentity {
    TlsFiles::in_directory(directory).load().unwrap()
}

async fn connect(identity: &TlsIdentity, address: SocketAddr) -> Option<MembersClient<Channel>> {
    let endpoint = tls::endpoint(&address.to_string()).unwrap();
    let channel = identity.connect(&endpoint, Role::Coordinator, "").await.ok()?;
    let mut client = MembersClient::new(channel);
    // With TLS 1.3, a client learns of its rejection only from the first call.
    client.list(ListRequest {}).await.ok().map(|_| client)
}

/// Reconnects until the server accepts this holder, or refuses it if `wanted` is false.
async fn until_accepted(identity: &TlsIdentity, address: SocketAddr, wanted: bool) {
    let requesting = async {
        while connect(identity, address).await.is_some() != wanted {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), requesting).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ca_is_rotated_without_failed_requests() {
    let cas = Cas::new();
    let tls_dir = cas.issue("old", Role::Coordinator, "c1", &["old"]);
    let data = tempfile::tempdir().unwrap();
    let config = ServeConfig {
        data_dir: data.path().join("data"),
        listen: "127.0.0.1:0".parse().unwrap(),
        tls_dir,
        member: 1,
        advertise: None,
        begin: true,
        join: vec![],
        metrics: None,
        web: None,
        notify_dir: Default::default(),
    };
    let coordinator = Coordinator::open(config).await.unwrap();
    let address = coordinator.address();
    let (stop, stopped) = oneshot::channel::<()>();
    let serving = tokio::spawn(coordinator.run(async move { drop(stopped.await) }));

    let old_only = load(&cas.issue("old", Role::Viewer, "old-only", &["old"]));
    let new_only = load(&cas.issue("new", Role::Viewer, "new-only", &["new"]));
    let alice = load(&cas.issue("old", Role::Viewer, "alice", &["old"]));
    alice.watch();
    let reloading = alice.clone();

    // One connection that lives on, and a new one for every other request.
    let (ending, requests) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU32::new(0)));
    let mut lasting = connect(&alice, address).await.unwrap();
    let requesting = {
        let (ending, requests) = (ending.clone(), requests.clone());
        tokio::spawn(async move {
            while !ending.load(Ordering::SeqCst) {
                lasting.list(ListRequest {}).await.unwrap();
                assert!(connect(&alice, address).await.is_some(), "a request failed");
                requests.fetch_add(1, Ordering::SeqCst);
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
    };

    // Both are trusted everywhere, then the certificates change.
    cas.trust("alice", &["old", "new"]);
    cas.trust("c1", &["old", "new"]);
    // Its certificate is not trusted by this one yet; it would be by alice.
    let both = load(&cas.issue("new", Role::Viewer, "both", &["old", "new"]));
    until_accepted(&both, address, true).await;
    cas.issue("new", Role::Coordinator, "c1", &["old", "new"]);
    until_accepted(&new_only, address, true).await;
    // An old certificate is accepted while both CAs are trusted.
    cas.trust("old-only", &["old", "new"]);
    let old_certificate = load(&cas.path("old-only"));
    until_accepted(&old_certificate, address, true).await;
    let before = reloading.ends();
    cas.issue("new", Role::Viewer, "alice", &["old", "new"]);
    crate::testing::poll("alice's certificate is reloaded", || reloading.ends() > before).await;
    cas.trust("c1", &["new"]);
    until_accepted(&old_certificate, address, false).await;
    until_accepted(&new_only, address, true).await;
    assert!(connect(&old_only, address).await.is_none());
    let before = requests.load(Ordering::SeqCst);
    crate::testing::poll("requests continue", || requests.load(Ordering::SeqCst) > before + 5).await;
    ending.store(true, Ordering::SeqCst);
    requesting.await.unwrap();
    stop.send(()).unwrap();
    serving.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnect_presents_the_current_certificate() {
    let cas = Cas::new();
    let agent = FakeAgent::new("db1");
    let serve = |identity: TlsIdentity, listener: TcpListener| {
        let (stop, stopped) = oneshot::channel::<()>();
        let server = bounds::server()
            .layer(Gate::new(protocol::agent_of("h1"), Release::current()))
            .add_service(pgleap_proto::agent::agent_server::AgentServer::new(Services(agent.clone())))
            .serve_with_incoming_shutdown(identity.incoming(listener), async move { drop(stopped.await) });
        (stop, tokio::spawn(server))
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, served) = serve(load(&cas.issue("old", Role::Agent, "db1", &["old"])), listener);

    let identity = load(&cas.issue("old", Role::Coordinator, "c1", &["old"]));
    let data = tempfile::tempdir().unwrap();
    let (raft, _thread) = crate::testing::open_raft(&data.path().join("data"));
    let agents = Agents::new(identity.clone(), raft);
    let hello = async || {
        let mut client = agents.client("db1", &address.to_string()).await.ok()?;
        client.hello(HelloRequest::default()).await.ok()
    };
    assert!(hello().await.is_some());

    // The agent comes back with nothing but the new CA.
    cas.issue("new", Role::Coordinator, "c1", &["new"]);
    identity.watch();
    drop(stop);
    served.await.unwrap().unwrap();
    let listener = TcpListener::bind(address).await.unwrap();
    let (_stop, _served) = serve(load(&cas.issue("new", Role::Agent, "db1", &["new"])), listener);
    let requesting = async {
        while hello().await.is_none() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), requesting).await.unwrap();
}
