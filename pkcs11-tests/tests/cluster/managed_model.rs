//! Random histories of a cluster of virtual machines. It starts with one host, grows and shrinks, and its hosts are
//! reverted, cloned, renumbered and cut off from each other. [`VirtualMachines`] makes the checks after each event.
//!
//! `SOAK_SEED` determines a history's events, but not their timing. `SOAK_EVENTS` sets their number. Further histories,
//! with the following seeds, start until `SOAK_SECONDS` have passed. With `SOAK_WORKLOAD=1`, each history runs under a
//! [`Workload`] of nginx and Java. `SOAK_HEALING=1` adds the events in which a client works while the cluster heals, and
//! `SOAK_HEALING=2` also frozen disks, which need root.

use crate::support::A;
use crate::support::managed_network::run_in_namespaces;
use crate::support::virtual_machines::NetworkStart::{Early, Late};
use crate::support::virtual_machines::healing::attach_freezable_disk;
use crate::support::virtual_machines::{CloneAddress, MAX_MEMBERS, Snapshot, VirtualMachines};
use crate::support::workload::{ClientImpact, Workload};
use pkcs11_tests::seeded_rng::{SeededRng, env_setting};
use std::ops::RangeInclusive;
use std::time::Instant;

/// Grows to three hosts, reverts the first to its first snapshot with a late network, renumbers all, and removes one.
const DEFAULT_SEED: u64 = 1639;
const DEFAULT_EVENT_COUNT: u64 = 5;

#[derive(Clone, Copy)]
enum Event {
    Join,
    Remove,
    TakeSnapshots,
    /// Reverts a host to the oldest snapshot of all, with a late network. That is the likeliest cause of a second cluster.
    RevertToOldest,
    /// Reverts so many hosts. A revert of all hosts cannot be detected.
    Revert(usize),
    Clone,
    RenumberOne,
    RenumberAll,
    CutLink,
    Reset,
    NewEpoch,
    NewGeneration,
    RevertUnderClient,
    EpochTwice,
    FreezeDisk,
}

/// Each event with its weight, and the numbers of members to which that weight applies.
const EVENTS: [(Event, usize, RangeInclusive<usize>); 14] = [
    (Event::Join, 12, 1..=2),
    (Event::Join, 1, 3..=MAX_MEMBERS - 1),
    (Event::Remove, 4, 2..=MAX_MEMBERS),
    (Event::TakeSnapshots, 2, 1..=MAX_MEMBERS),
    (Event::RevertToOldest, 4, 2..=MAX_MEMBERS),
    (Event::Revert(1), 4, 2..=MAX_MEMBERS),
    (Event::Revert(2), 2, 3..=MAX_MEMBERS),
    (Event::Clone, 2, 2..=MAX_MEMBERS),
    (Event::RenumberOne, 1, 1..=MAX_MEMBERS),
    (Event::RenumberAll, 2, 2..=MAX_MEMBERS),
    (Event::CutLink, 2, 2..=MAX_MEMBERS),
    (Event::Reset, 1, 1..=MAX_MEMBERS),
    (Event::NewEpoch, 1, 1..=MAX_MEMBERS),
    (Event::NewGeneration, 1, 1..=MAX_MEMBERS),
];

/// Each event with the value of `SOAK_HEALING` from which it occurs. They need three members.
const HEALING_EVENTS: [(Event, u64); 3] =
    [(Event::RevertUnderClient, 1), (Event::EpochTwice, 1), (Event::FreezeDisk, 2)];
const HEALING_EVENT_WEIGHT: usize = 5;

#[test]
fn random_histories_lose_no_key_and_leave_one_cluster() {
    run_in_namespaces("role_histories");
}

#[test]
#[ignore = "a role of the cluster's tests"]
fn role_histories() {
    let (since, event_count) = (Instant::now(), env_setting("SOAK_EVENTS", DEFAULT_EVENT_COUNT));
    let workload_setting = env_setting("SOAK_WORKLOAD", 0);
    let healing = env_setting("SOAK_HEALING", 0);
    for seed in env_setting("SOAK_SEED", DEFAULT_SEED).. {
        println!(
            "To replay: SOAK_SEED={seed} SOAK_EVENTS={event_count} SOAK_WORKLOAD={workload_setting} SOAK_HEALING={healing} TEST_ETCD={} \
             ci/cargo test --workspace --test cluster managed_model:: -- --nocapture",
            pkcs11_tests::managed::etcd_program().display()
        );
        let mut rng = SeededRng(seed);
        let mut cluster = if healing == 2 {
            VirtualMachines::start_with(1, attach_freezable_disk)
        } else {
            VirtualMachines::start(1)
        };
        // Before the first snapshot, so that a reverted host still has the client and its keys.
        let mut workload = (workload_setting != 0).then(|| Workload::start(&cluster));
        let mut snapshots = vec![cluster.take_snapshot(A)];
        for _ in 0..event_count {
            let impact = run_random_event(&mut cluster, &mut snapshots, &mut rng, healing);
            workload.iter_mut().for_each(|workload| workload.check_event(&cluster, impact));
        }
        cluster.verify();
        workload.iter_mut().for_each(|workload| workload.check_event(&cluster, ClientImpact::HostStaysUp));
        if since.elapsed().as_secs() >= env_setting("SOAK_SECONDS", 0) {
            return;
        }
    }
}

/// `snapshots` are in the order of their age. There is at least one of each member, and none of another host.
fn run_random_event(
    cluster: &mut VirtualMachines,
    snapshots: &mut Vec<Snapshot>,
    rng: &mut SeededRng,
    healing: u64,
) -> ClientImpact {
    let mut members = cluster.members.clone();
    let added = HEALING_EVENTS.into_iter().filter(|(_, level)| *level <= healing);
    let added = added.map(|(event, _)| (event, HEALING_EVENT_WEIGHT, 3..=MAX_MEMBERS));
    let possible = EVENTS.into_iter().chain(added).filter(|(_, _, sizes)| sizes.contains(&members.len()));
    let event = rng.choose(&Vec::from_iter(possible.flat_map(|(event, weight, _)| vec![event; weight])));
    (1..members.len()).for_each(|index| members.swap(index, rng.next_below(index + 1)));
    let host = members[0];
    let mut impact = ClientImpact::HostStaysUp;
    match event {
        Event::Join => {
            let new = (0..MAX_MEMBERS).find(|host| !members.contains(host)).expect("an unused machine");
            cluster.join(new);
            snapshots.push(cluster.take_snapshot(new));
            impact = ClientImpact::NewAddress;
        }
        Event::Remove => {
            cluster.remove(host);
            snapshots.retain(|snapshot| snapshot.host != host);
        }
        Event::TakeSnapshots => snapshots.extend(members.iter().map(|host| cluster.take_snapshot(*host))),
        Event::RevertToOldest => cluster.revert(&[&snapshots[0]], Late),
        Event::Revert(count) => {
            let of_host = |host| Vec::from_iter(snapshots.iter().filter(|snapshot| snapshot.host == host));
            let chosen = Vec::from_iter(members[..count].iter().map(|host| rng.choose(&of_host(*host))));
            cluster.revert(&chosen, rng.choose(&[Early, Late]));
        }
        Event::Clone => cluster.run_clone(host, rng.choose(&[CloneAddress::Original, CloneAddress::Own])),
        Event::RenumberOne => {
            cluster.renumber(&[host]);
            cluster.wait_until_healed();
            impact = if members.len() == 1 { ClientImpact::AllHostsMove } else { ClientImpact::NewAddress };
        }
        Event::RenumberAll => {
            cluster.renumber(&members);
            cluster.reconnect(host);
            impact = ClientImpact::AllHostsMove;
        }
        Event::CutLink => cluster.interrupt_link(host, members[1]),
        Event::Reset => {
            let hosts = &members[..=rng.next_below(members.len())];
            cluster.reset(hosts);
            if hosts == members {
                impact = ClientImpact::AllHostsRestart;
            }
        }
        Event::RevertUnderClient => cluster.revert_under_client(&members[..=rng.next_below(2)], members[2]),
        Event::EpochTwice => {
            cluster.begin_epoch_twice(host, [&["cluster", "rotate"]; 2]);
            impact = ClientImpact::AllHostsRestart;
        }
        Event::FreezeDisk => cluster.freeze_disk(host, rng.choose(&[false, true])),
        Event::NewEpoch => cluster.run(host, &["cluster", "rotate"]),
        Event::NewGeneration => cluster.run(host, &["cluster", "recover", "--force"]),
    }
    impact
}
