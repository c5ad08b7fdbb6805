//! How the coordinator reacts to an agent that has dropped slots to protect its disk.

use std::sync::Arc;

use pgleap_proto::Code;
use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, CreateSlots};
use pgleap_proto::traffic::{KeptWal, ReleasedSlots, StrayRows};
use tokio::sync::watch;

use crate::driver::tests::{Coordinator, Fixture, OP};
use crate::testing::Behaviour;
use pgleap_core::fleet::GuardSpec;
use pgleap_core::plan::{Plan, PlannedStep};
use pgleap_core::state::samples::{plan, reason};
use pgleap_core::state::{Command, Operation, Status};

/// A step that makes slots on node o1, and one after it.
fn steps(fixture: &Fixture) -> Vec<PlannedStep> {
    let node = Some(Node { name: "o1".into(), ..Node::default() });
    let action = Action { kind: Some(Kind::CreateSlots(CreateSlots { node, ..CreateSlots::default() })) };
    vec![PlannedStep { action, ..fixture.on(1, "s.slots", &[]) }, fixture.on(2, "s.b", &["s.slots"])]
}

async fn begin(coordinator: &Coordinator, steps: Vec<PlannedStep>, guard: Option<GuardSpec>) {
    let plan = Arc::new(Plan { guard, ..plan("c", steps).as_ref().clone() });
    coordinator.propose(Command::StartOperation { id: OP.into(), plan, generation: 0 }).await;
}

fn released() -> KeptWal {
    let released = ReleasedSlots { slots: vec!["pgleap_aaaaaa_5".into()], ..ReleasedSlots::default() };
    KeptWal { node: "o1".into(), released: Some(released), ..KeptWal::default() }
}

fn stopped_for_slots(operation: &Operation) -> bool {
    matches!(&operation.status, Status::Stopped(stop)
        if stop.reason.is(Code::SlotsReleased) && stop.reason.text().contains("o1") && stop.evidence == ["slots: pgleap_aaaaaa_5"])
}

#[tokio::test]
async fn released_slots_stop_a_running_step() {
    let fixture = Fixture::new().await;
    let coordinator = fixture.coordinator();
    let (_go, wait) = watch::channel(false);
    fixture.second.script("s.b", [Behaviour::Hold(wait)]);
    begin(&coordinator, steps(&fixture), Some(GuardSpec::default())).await;
    coordinator.until("in progress", |op| super::guarded_nodes(op).len() == 1).await;
    fixture.first.keeps(KeptWal { node: "o1".into(), bytes: 7, ..KeptWal::default() });
    let seen = || coordinator.live.traffic_now(OP).wal.get("o1").map(|kept| kept.bytes);
    crate::testing::poll("the figures are known", || seen() == Some(7)).await;
    fixture.first.keeps(released());
    coordinator.until("stopped", stopped_for_slots).await;
}

#[tokio::test]
async fn released_slots_stop_an_operation_that_is_ready() {
    let fixture = Fixture::new().await;
    let coordinator = fixture.coordinator();
    begin(&coordinator, steps(&fixture), Some(GuardSpec::default())).await;
    coordinator.until_ready().await;
    fixture.first.keeps(released());
    coordinator.until("stopped", stopped_for_slots).await;
    // A retry finds the same.
    coordinator.propose(Command::Retry { operation: OP.into() }).await;
    coordinator.until("stopped again", stopped_for_slots).await;
}

#[tokio::test]
async fn plan_without_a_guard_is_not_monitored() {
    let fixture = Fixture::new().await;
    let coordinator = fixture.coordinator();
    begin(&coordinator, steps(&fixture), None).await;
    coordinator.until_ready().await;
    assert!(super::guarded_nodes(&coordinator.operation()).is_empty());
}

#[tokio::test]
async fn release_on_the_subscriber_replaces_the_stop_and_names_the_local_writes() {
    let fixture = Fixture::new().await;
    let coordinator = fixture.coordinator();
    begin(&coordinator, steps(&fixture), Some(GuardSpec::default())).await;
    coordinator.until_ready().await;
    let disturbed = Command::Disturbed {
        operation: OP.into(),
        reason: reason("a local write"),
        evidence: Vec::new(),
        failover: false,
    };
    coordinator.propose(disturbed).await;
    let local_writes = vec![StrayRows { table: "public.t".into(), rows: 2, ..StrayRows::default() }];
    let slots = ReleasedSlots { subscriber: true, local_writes, ..ReleasedSlots::default() };
    fixture.first.keeps(KeptWal { released: Some(slots), ..released() });
    let is_replaced = |operation: &Operation| {
        let Status::Stopped(stop) = &operation.status else { return false };
        stop.reason.text().contains("2 rows of table public.t")
            && stop.evidence == ["stopped before: a local write"]
    };
    coordinator.until("stopped for the slots", is_replaced).await;
}
