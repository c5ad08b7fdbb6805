use super::table::every;
use super::*;
use crate::state::records::Guarded;

const SPEC: Spec = Spec { avoids_pause: true, ..every("test", 1_000, &[Role::Subscriber]) };

#[derive(Debug)]
struct Fake {
    node: Node,
    role: Mutex<Role>,
    behavior: Mutex<&'static str>,
    /// The number of rounds that the task's state has seen.
    rounds: Mutex<u32>,
}

impl Subject for Fake {
    fn node(&self) -> &Node {
        &self.node
    }

    fn role(&self) -> Role {
        *lock(&self.role)
    }
}

#[async_trait]
impl Task for (Arc<Fake>, u32) {
    async fn round(&mut self) -> Result<()> {
        self.1 += 1;
        *lock(&self.0.rounds) = self.1;
        let behavior = *lock(&self.0.behavior);
        match behavior {
            "failed" => Err(StepError::unspecified("failed")),
            "panicked" => panic!("on purpose"),
            "not ended" => std::future::pending().await,
            _ => Ok(()),
        }
    }
}

fn start(name: &str) -> (Scope, Arc<Fake>, DropGuard) {
    let node = Node { data_dir: name.to_owned(), ..Node::default() };
    let fake = Arc::new(Fake { node, role: Role::Subscriber.into(), behavior: "".into(), rounds: 0.into() });
    let config = AgentConfig { state_dir: name.into(), ..AgentConfig::of_host("h") };
    let host = Scope::host(Arc::new(config), CancellationToken::new());
    let (scope, guard) = host.child("op", name, Some(fake.clone()));
    let own = fake.clone();
    scope.spawn(&SPEC, move |_| (own.clone(), 0_u32));
    (host, fake, guard)
}

/// The clock of these tests is paused.
async fn advance(seconds: f64) {
    sleep(Duration::from_secs_f64(seconds)).await;
}

#[tokio::test(start_paused = true)]
async fn lasting_failure_needs_attention_within_a_minute() {
    let (host, fake, _guard) = start("failures");
    for behavior in ["failed", "panicked", "not ended"] {
        *lock(&fake.behavior) = "";
        advance(10.0).await;
        *lock(&fake.behavior) = behavior;
        advance(20.0).await;
        assert!(!host.states("op")[0].needs_attention, "{behavior}");
        advance(30.0).await;
        let state = host.states("op").remove(0);
        assert!(state.needs_attention && state.last_error.unwrap().message.contains(behavior), "{behavior}");
        assert_eq!(*lock(&fake.rounds) == 1, behavior == "panicked", "only a panic discards the state");
    }
}

#[tokio::test(start_paused = true)]
async fn task_runs_only_in_its_role_and_outside_a_pause() {
    let (host, fake, _guard) = start("roles");
    pause_window::extend(&fake.node);
    advance(1.5).await;
    assert_eq!(*lock(&fake.rounds), 0);
    advance(2.0).await;
    *lock(&fake.role) = Role::Publisher;
    advance(9.0).await;
    assert_eq!((*lock(&fake.rounds), host.states("op").len()), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn unreadable_directory_is_reported_and_stops_no_task() {
    let directory = tempfile::tempdir().unwrap();
    let config = AgentConfig { state_dir: directory.path().into(), ..AgentConfig::of_host("h") };
    let host = Scope::host(Arc::new(config), CancellationToken::new());
    let names = async || {
        advance(2.0).await;
        Vec::from_iter(host.states("op").into_iter().map(|state| state.name))
    };
    records::save(directory.path(), "op", "n1", &Guarded {}).unwrap();
    host.for_each::<Guarded>(|scope| scope.repeat(&SPEC, |_| async { Ok(()) }));
    assert_eq!(names().await, ["test"]);
    let records = directory.path().join(Guarded::DIRECTORY);
    std::fs::remove_dir_all(&records).unwrap();
    std::os::unix::fs::symlink(&records, &records).unwrap();
    assert_eq!(names().await, ["records", "test"]);
    std::fs::remove_file(&records).unwrap();
    advance(2.0).await;
    assert_eq!(names().await, ["records"]);
}

#[tokio::test(start_paused = true)]
async fn work_on_demand_is_shown_until_it_succeeds() {
    let (host, fake, guard) = start("demand");
    drop(guard);
    *lock(&fake.behavior) = "failed";
    let own = fake.clone();
    let round = move |_| {
        let mut task = (own.clone(), 0_u32);
        async move { task.round().await }
    };
    let work = tokio::spawn(Scope::detached(host.config.clone(), "op", "n").complete(&SPEC, round));
    advance(60.0).await;
    assert!(host.states("op")[0].needs_attention && !work.is_finished());
    *lock(&fake.behavior) = "";
    work.await.unwrap();
    assert_eq!(host.states("op"), []);
}
