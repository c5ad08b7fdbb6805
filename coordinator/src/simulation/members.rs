//! The operators of a group that changes. They add members one after the other. Later they replace members:
//! they remove one, or destroy its disk first, and add it again with an empty disk. They change one member at
//! a time, and complete a change that has started even after faults have ended.

use std::time::Duration;

use rand::RngExt;
use tokio::time::{sleep, timeout};

use super::coordinator::{RPC_TIMEOUT, address, back_off};
use super::network::transmit;
use super::sim::Shared;
use crate::raft::{MembershipChange, ProposeError, Raft, View};

/// With this number of voters one may lose its disk, because the others are a majority without it.
const MIN_VOTERS_TO_REPLACE: usize = 3;

/// Changes the group until faults end and every member is a voter.
pub(super) async fn work(sim: &Shared) {
    if !sim.profile.grows {
        return;
    }
    for id in 2..=sim.profile.members {
        sleep(sim.between(0, 5_000)).await;
        add(sim, id).await;
    }
    while !sim.is_healing() {
        sleep(sim.between(3_000, 40_000)).await;
        if !sim.is_healing() {
            replace(sim).await;
        }
    }
}

/// Empties the disk, runs `members add`, starts the member and waits until it is a voter. The order matters:
/// a running member requests to join automatically, and emptying its disk after that would lose a member.
async fn add(sim: &Shared, id: u64) {
    let machine = &sim.coordinators[id as usize - 1];
    machine.replace(sim);
    let added = MembershipChange::Add { member: id, address: address(id) };
    sim.count("members added", format_args!("adding c{id}"));
    change(sim, added).await;
    machine.start(sim);
    let votes = |view: &View| view.group.members.iter().any(|member| member.id == id && member.voter);
    until(sim, votes).await;
}

/// Replaces a follower with a member that has an empty disk.
async fn replace(sim: &Shared) {
    let id = sim.draw(|rng| rng.random_range(1..=sim.profile.members));
    let view = until(sim, |_| true).await;
    let voters = view.group.members.iter().filter(|member| member.voter).count();
    if voters < MIN_VOTERS_TO_REPLACE || view.member == id {
        return;
    }
    if sim.chance(0.5) {
        sim.count("disks lost", format_args!("c{id} loses its disk"));
        let machine = &sim.coordinators[id as usize - 1];
        machine.replace(sim);
        machine.start(sim);
        sleep(sim.between(0, 5_000)).await;
    }
    sim.count("members removed", format_args!("removing c{id}"));
    change(sim, MembershipChange::Remove { member: id }).await;
    add(sim, id).await;
}

/// Returns the leader's view once it satisfies `wanted`.
async fn until(sim: &Shared, wanted: impl Fn(&View) -> bool) -> View {
    loop {
        if let Some(raft) = any_reachable(sim).await
            && let Ok(Ok(view)) = timeout(RPC_TIMEOUT, raft.read()).await
            && wanted(&view)
        {
            return view;
        }
        back_off(sim).await;
    }
}

/// Retries a membership change until it is committed. Transfers leadership first if the change would remove
/// the leader.
async fn change(sim: &Shared, wish: MembershipChange) {
    let id = format!("members-request-{}", sim.draw(rand::Rng::next_u64));
    loop {
        if let Some(raft) = any_reachable(sim).await {
            match timeout(RPC_TIMEOUT, raft.change("operator sim", &id, wish.clone())).await {
                Ok(Ok(())) => return,
                Ok(Err(ProposeError::Membership(why))) => {
                    sim.note(format_args!("{wish:?} is refused: {why}"));
                    let others = (1..=sim.profile.members)
                        .filter(|to| !matches!(&wish, MembershipChange::Remove { member } if member == to));
                    let others: Vec<u64> = others.collect();
                    let to = sim.draw(|rng| others[rng.random_range(0..others.len())]);
                    if matches!(wish, MembershipChange::Remove { .. }) {
                        let _ = timeout(RPC_TIMEOUT, raft.transfer(to)).await;
                    }
                }
                _ => {}
            }
        }
        back_off(sim).await;
    }
}

/// A random coordinator that runs and can be reached.
async fn any_reachable(sim: &Shared) -> Option<Raft> {
    let at = sim.draw(|rng| rng.random_range(0..sim.coordinators.len()));
    let at = &sim.coordinators[at];
    if transmit(sim, "operator", &at.name).await { at.raft() } else { None }
}

/// Joins the group as a member with an empty disk does: it retries until it is accepted.
pub(super) async fn join(sim: Shared, id: u64, raft: Raft) {
    let name = &sim.coordinators[id as usize - 1].name;
    while raft.latest().group.id.is_empty() {
        sleep(Duration::from_millis(500)).await;
        let at = sim.draw(|rng| rng.random_range(0..sim.coordinators.len()));
        let at = &sim.coordinators[at];
        if !transmit(&sim, name, &at.name).await {
            continue;
        }
        let Some(leader) = at.raft().filter(|_| at.id != id) else { continue };
        let identity = raft.identity().to_owned();
        let wish = MembershipChange::Join { member: id, identity, address: address(id) };
        let joined = timeout(RPC_TIMEOUT, leader.change(name, "", wish)).await;
        if matches!(joined, Ok(Ok(()))) && transmit(&sim, &at.name, name).await {
            let _ = raft.introduce(leader.latest().group.as_ref().clone());
        }
    }
}
