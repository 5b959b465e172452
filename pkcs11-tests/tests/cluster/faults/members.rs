//! Faults among the etcd members: links are cut, one-way or flapping; members are killed at each message of a write, or
//! run out of disk space.

use super::partitions::assert_keys_on_all_hosts;
use crate::support::concurrent_writers::with_concurrent_writers;
use crate::support::{A, B, C, TestCluster};
use cryptoki_sys::*;
use pkcs11_tests::links::MEMBER_COUNT;
use pkcs11_tests::wait::{poll_until_some, wait_until};
use std::time::Duration;

fn wait_for_etcd_leader(hosts: &TestCluster) -> usize {
    poll_until_some("etcd has a leader", || hosts.etcd.leader())
}

/// Isolates etcd's leader, and checks that writes still succeed. Then isolates every etcd member, and checks that
/// writes which need a quorum are refused.
pub fn check_etcd_quorum_loss(hosts: &mut TestCluster) {
    hosts.etcd.links.isolate(wait_for_etcd_leader(hosts));
    let user = hosts.user(A);
    // `CKR_PENDING` counts as success: the key exists locally and will replicate later, so a retry would create a
    // duplicate.
    poll_until_some("a majority is left", || match hosts.try_generate_pair(user, "minority") {
        Ok(()) | Err(CKR_PENDING) => Some(()),
        Err(_) => None,
    });
    assert_keys_on_all_hosts(hosts, &["minority"]);
    (0..MEMBER_COUNT).for_each(|member| hosts.etcd.links.isolate(member));
    for host in [A, B, C] {
        hosts.wait_until_disconnected(host);
    }
    let user = hosts.user(A);
    assert_eq!(hosts.try_generate_pair(user, "refused"), Err(CKR_TOKEN_WRITE_PROTECTED));
    assert_eq!(hosts.sign(user, hosts.find(user, "minority")[0]), CKR_OK);
    let session_c = hosts.user(C);
    hosts.generate_pair(session_c, "no-majority");
    hosts.etcd.links.heal();
    [A, B, C].iter().for_each(|host| hosts.wait_until_connected(*host));
    assert_keys_on_all_hosts(hosts, &["no-majority"]);
    assert!(hosts.find(hosts.user(A), "refused").is_empty());
}

/// Repeatedly cuts and restores links between etcd members: a single link, all links of one member, and one direction
/// only.
pub fn check_flapping_etcd_links(hosts: &mut TestCluster) {
    with_concurrent_writers(hosts, "flapping-members", &[A, B], |hosts, confirmed| {
        for round in 0..4 {
            let links = &hosts.etcd.links;
            let (one, next, last) =
                (round % MEMBER_COUNT, (round + 1) % MEMBER_COUNT, (round + 2) % MEMBER_COUNT);
            match round {
                0 => links.cut(one, next),
                1 => links.isolate(one),
                // Drop all traffic to member `one`, which can still send.
                2 => [next, last].iter().for_each(|other| links.block_direction(*other, one)),
                // Drop all traffic from member `one`, which can still receive.
                _ => [next, last].iter().for_each(|other| links.block_direction(one, *other)),
            }
            // Wait longer than an etcd leader election takes.
            std::thread::sleep(Duration::from_millis(700));
            links.heal();
            confirmed.wait_for_new_write(&[A, B]);
        }
    });
}

/// Kills an etcd member just before one network message of a write, for every combination of member and message.
/// Messages between etcd members count too.
pub fn kill_etcd_member_at_each_message(hosts: &mut TestCluster) {
    let user = hosts.user(A);
    hosts.assert_all_converged();
    hosts.etcd.traffic.arm(0, 0);
    hosts.generate_pair(user, "struck-by-nobody");
    let messages = hosts.etcd.traffic.disarm() as usize;
    assert!(messages > 5, "{messages}");
    let faults: Vec<(usize, usize)> =
        (0..MEMBER_COUNT).flat_map(|member| (1..=messages).map(move |message| (member, message))).collect();
    let mut confirmed = Vec::new();
    for (member, message) in faults {
        let label = format!("struck-{member}-{message}");
        let user = hosts.user(A);
        hosts.etcd.traffic.arm(hosts.etcd.pid(member), message as i64);
        let made = hosts.try_generate_pair(user, &label);
        poll_until_some("it dies", || hosts.etcd.has_member_exited(member).then_some(()));
        hosts.etcd.traffic.disarm();
        match made {
            Ok(()) => confirmed.push(label),
            Err(code) => {
                assert!([CKR_PENDING, CKR_TOKEN_WRITE_PROTECTED].contains(&code), "{label}: {code:#x}")
            }
        }
        hosts.etcd.start_member(member);
        hosts.etcd.wait_for_member(member);
    }
    println!("  {messages} words of a write");
    [A, B, C].iter().for_each(|host| hosts.wait_until_connected(*host));
    hosts.assert_all_converged();
    let session_b = hosts.user(B);
    for label in &confirmed {
        assert_eq!(hosts.find(session_b, label).len(), 1, "{label} was acknowledged but is lost");
    }
}

/// Fills the disk of one etcd member, and checks that writes continue after that member exits. Then fills the disks of
/// all members, and checks that existing keys still sign.
pub fn check_full_etcd_disks(hosts: &mut TestCluster) {
    with_concurrent_writers(hosts, "full-disks", &[A, B], |hosts, confirmed| {
        for members in [&[0][..], &[0, 1, 2]] {
            members.iter().for_each(|member| hosts.etcd.simulate_full_disk(*member));
            // A member exits at its next write. The last one may have nothing to write, once the others are gone.
            let expected = members.len().min(MEMBER_COUNT - 1);
            wait_until("the members exit", || {
                members.iter().filter(|member| hosts.etcd.has_member_exited(**member)).count() >= expected
            });
            if members.len() < MEMBER_COUNT {
                confirmed.wait_for_new_write(&[A, B]);
            } else {
                hosts.wait_until_disconnected(A);
                let user = hosts.user(C);
                assert_eq!(hosts.sign(user, hosts.find(user, "constant")[0]), CKR_OK);
            }
            members.iter().for_each(|member| hosts.etcd.kill_member(*member));
            members.iter().for_each(|member| hosts.etcd.start_member(*member));
            members.iter().for_each(|member| hosts.etcd.wait_for_member(*member));
            confirmed.wait_for_new_write(&[A, B]);
        }
    });
}
