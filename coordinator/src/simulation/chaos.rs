//! Injects faults at random times. Coordinators, their disks, agents and their machines crash. Connections
//! are cut in one or both directions. Processes freeze, wall clocks jump, and leadership is transferred.
//! Hosts are restored from an older image, or replaced by a clone.

use std::time::Duration;

use rand::RngExt;
use tokio::time::sleep;

use super::profile::Weights;
use super::sim::Shared;

/// Injects faults until the healing phase begins.
pub(super) async fn inject_faults(sim: Shared) {
    let interval = sim.profile.fault_interval.as_millis() as u64;
    while sim.profile.weights.total() > 0 {
        sleep(sim.between(interval / 4, interval * 2)).await;
        if sim.is_healing() {
            return;
        }
        inject_one(&sim);
    }
}

/// Starts everything that is down.
pub(super) fn repair(sim: &Shared) {
    sim.coordinators.iter().for_each(|coordinator| coordinator.start(sim));
    sim.hosts.values().for_each(|host| host.start(sim));
}

fn inject_one(sim: &Shared) {
    let Weights {
        crash_coordinator,
        fail_disk,
        crash_agent,
        crash_host,
        cut,
        isolate,
        freeze,
        jump,
        transfer,
        all_down,
        image,
        restore,
        copy,
        lose,
    } = sim.profile.weights.clone();
    let mut roll = sim.draw(|rng| rng.random_range(0..sim.profile.weights.total()));
    let mut selected = |weight: u32| {
        let here = roll < weight;
        roll = roll.saturating_sub(weight);
        here
    };
    if selected(crash_coordinator) {
        crash(sim, any_coordinator(sim));
    } else if selected(fail_disk) {
        let syncs = sim.draw(|rng| rng.random_range(0..6));
        sim.coordinators[any_coordinator(sim)].fail_after(syncs);
    } else if selected(crash_agent) {
        agent(sim, false);
    } else if selected(crash_host) {
        agent(sim, true);
    } else if selected(cut) {
        let (from, to) = (any_process(sim), any_process(sim));
        partition(sim, &[(from, to)]);
    } else if selected(isolate) {
        isolate_one(sim);
    } else if selected(freeze) {
        let (name, time) = (any_process(sim), sim.between(500, 20_000));
        sim.count("freezes", format_args!("{name} is stopped for {time:?}"));
        sim.freeze(&name, time);
    } else if selected(jump) {
        let (name, by) = (any_process(sim), sim.draw(|rng| rng.random_range(-7_200_000..=7_200_000)));
        sim.count("clock jumps", format_args!("the clock of {name} jumps by {by} ms"));
        sim.jump(&name, by);
    } else if selected(transfer) {
        transfer_leadership(sim);
    } else if selected(all_down) {
        (0..sim.coordinators.len()).for_each(|at| crash(sim, at));
    } else if selected(image) {
        sim.hosts[&any_host(sim)].take_image(sim);
    } else if selected(restore) {
        restore_host(sim);
    } else if selected(copy) {
        clone_host(sim);
    } else if selected(lose) {
        lose_host(sim);
    }
}

fn any_coordinator(sim: &Shared) -> usize {
    sim.draw(|rng| rng.random_range(0..sim.coordinators.len()))
}

fn any_host(sim: &Shared) -> String {
    let at = sim.draw(|rng| rng.random_range(0..sim.hosts.len()));
    sim.hosts.keys().nth(at).cloned().unwrap_or_default()
}

fn any_process(sim: &Shared) -> String {
    if sim.chance(0.6) { sim.coordinators[any_coordinator(sim)].name.clone() } else { any_host(sim) }
}

fn crash(sim: &Shared, at: usize) {
    if sim.coordinators[at].crash(sim) {
        later(sim, move |sim| sim.coordinators[at].start(sim));
    }
}

fn agent(sim: &Shared, machine: bool) {
    let name = any_host(sim);
    let host = &sim.hosts[&name];
    let crashed = if machine { host.crash_machine(sim) } else { host.crash(sim) };
    if crashed {
        sim.trace.count(if machine { "machine crashes" } else { "agents killed" });
        later(sim, move |sim| sim.hosts[&name].start(sim));
    }
}

/// Restores a host from an earlier image.
fn restore_host(sim: &Shared) {
    let name = any_host(sim);
    if sim.hosts[&name].restore(sim) {
        later(sim, move |sim| sim.hosts[&name].start(sim));
    }
}

/// Temporarily replaces a host with a clone.
fn clone_host(sim: &Shared) {
    let name = any_host(sim);
    let original = sim.hosts[&name].replace_with_clone(sim);
    sim.hosts[&name].start(sim);
    later(sim, move |sim| {
        sim.hosts[&name].reinstate(sim, original);
        sim.hosts[&name].start(sim);
    });
}

/// Permanently loses the host of a standby, at most one in each cluster.
fn lose_host(sim: &Shared) {
    let (at, new) = sim.draw(|rng| (rng.random_range(0..sim.profile.clusters), rng.random_bool(0.5)));
    let name = {
        let mut world = sim.world.lock().unwrap();
        let Some(cluster) = world.clusters.values_mut().nth(at).filter(|cluster| cluster.lost.is_none())
        else {
            return;
        };
        cluster.lost.insert(cluster.standby(new)).clone()
    };
    sim.count("hosts lost", format_args!("{name} is permanently lost"));
    sim.hosts[&name].lose(sim);
}

/// Cuts the incoming or outgoing connections of a process, or both.
fn isolate_one(sim: &Shared) {
    let name = any_process(sim);
    let others = sim.coordinators.iter().map(|c| c.name.clone()).chain(sim.hosts.keys().cloned());
    let others: Vec<String> = others.filter(|other| *other != name).collect();
    let directions = sim.draw(|rng| rng.random_range(1..=3));
    let mut cuts = Vec::new();
    for other in others {
        if directions & 1 == 1 {
            cuts.push((name.clone(), other.clone()));
        }
        if directions & 2 == 2 {
            cuts.push((other, name.clone()));
        }
    }
    partition(sim, &cuts);
}

fn partition(sim: &Shared, cuts: &[(String, String)]) {
    let mut cuts = cuts.to_vec();
    if let [(from, to)] = &cuts[..] {
        if from == to {
            return;
        }
        if sim.chance(0.5) {
            cuts.push((to.clone(), from.clone()));
        }
    }
    let one_way = cuts.iter().any(|(from, to)| !cuts.contains(&(to.clone(), from.clone())));
    sim.trace.count(if one_way { "one-way cuts" } else { "cuts" });
    for (from, to) in &cuts {
        sim.note(format_args!("cut {from} -> {to}"));
        sim.network.cut(from, to);
    }
    later(sim, move |sim| cuts.iter().for_each(|(from, to)| sim.network.join(from, to)));
}

fn transfer_leadership(sim: &Shared) {
    let to = any_coordinator(sim) as u64 + 1;
    let leads = |raft: &crate::raft::Raft| raft.latest().leading.is_some();
    let Some(raft) = sim.coordinators.iter().filter_map(|c| c.raft()).find(leads) else { return };
    sim.count("transfers", format_args!("transferring leadership to c{to}"));
    tokio::spawn(async move { raft.transfer(to).await });
}

fn later(sim: &Shared, what: impl FnOnce(&Shared) + Send + 'static) {
    let long = if sim.chance(0.8) { 5_000 } else { 60_000 };
    let (sim, after) = (sim.clone(), sim.between(50, long));
    tokio::spawn(async move {
        sleep(after.max(Duration::from_millis(1))).await;
        what(&sim);
    });
}
