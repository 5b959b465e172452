//! Faults among the etcd members: links are cut, one-way or flapping; members are killed at each message of a write, or
//! run out of disk space.

use crate::among_writers::among_writers;
use crate::hosts::{A, B, C, Hosts, soon};
use crate::partitions::everywhere;
use cryptoki_sys::*;
use pkcs11_tests::links::MEMBERS;
use std::time::Duration;

fn leader(hosts: &Hosts) -> usize {
    soon("etcd has a leader", || hosts.etcd.leader())
}

/// Isolates the leader, and then every member, so that etcd loses its quorum.
pub fn cut_off(hosts: &mut Hosts) {
    hosts.etcd.links.isolate(leader(hosts));
    let user = hosts.user(A);
    // A pending write has been applied locally, and must not be repeated.
    soon("a majority is left", || match hosts.try_pair(user, "minority") {
        Ok(()) | Err(CKR_PENDING) => Some(()),
        Err(_) => None,
    });
    everywhere(hosts, &["minority"]);
    (0..MEMBERS).for_each(|member| hosts.etcd.links.isolate(member));
    for host in [A, B, C] {
        hosts.cut_off(host);
    }
    let user = hosts.user(A);
    assert_eq!(hosts.try_pair(user, "refused"), Err(CKR_TOKEN_WRITE_PROTECTED));
    assert_eq!(hosts.sign(user, hosts.find(user, "minority")[0]), CKR_OK);
    let alone = hosts.user(C);
    hosts.pair(alone, "no-majority");
    hosts.etcd.links.mend();
    [A, B, C].iter().for_each(|host| hosts.connected(*host));
    everywhere(hosts, &["no-majority"]);
    assert!(hosts.find(hosts.user(A), "refused").is_empty());
}

/// Flapping links: between two members, around one member, and in one direction only.
pub fn flapping(hosts: &mut Hosts) {
    among_writers(hosts, "flapping-members", &[A, B], |hosts, confirmed| {
        for round in 0..4 {
            let links = &hosts.etcd.links;
            let (one, next, last) = (round % MEMBERS, (round + 1) % MEMBERS, (round + 2) % MEMBERS);
            match round {
                0 => links.cut(one, next),
                1 => links.isolate(one),
                // This member leads, or wants to, and receives nothing from the others.
                2 => [next, last].iter().for_each(|other| links.mute(*other, one)),
                // The others receive nothing from this member.
                _ => [next, last].iter().for_each(|other| links.mute(one, *other)),
            }
            // Longer than an election takes.
            std::thread::sleep(Duration::from_millis(700));
            links.mend();
            confirmed.one_more(&[A, B]);
        }
    });
}

/// Kills each etcd member in turn just before each message of a write, including the messages among the members.
pub fn die_at_each_word(hosts: &mut Hosts) {
    let user = hosts.user(A);
    hosts.all_the_same();
    hosts.etcd.mine.lay(0, 0);
    hosts.pair(user, "struck-by-nobody");
    let words = hosts.etcd.mine.clear() as usize;
    assert!(words > 5, "{words}");
    let strikes: Vec<(usize, usize)> =
        (0..MEMBERS).flat_map(|member| (1..=words).map(move |word| (member, word))).collect();
    let mut confirmed = Vec::new();
    for (member, word) in strikes {
        let label = format!("struck-{member}-{word}");
        let user = hosts.user(A);
        hosts.etcd.mine.lay(hosts.etcd.process(member), word as i64);
        let made = hosts.try_pair(user, &label);
        soon("it dies", || hosts.etcd.is_dead(member).then_some(()));
        hosts.etcd.mine.clear();
        match made {
            Ok(()) => confirmed.push(label),
            Err(code) => {
                assert!([CKR_PENDING, CKR_TOKEN_WRITE_PROTECTED].contains(&code), "{label}: {code:#x}")
            }
        }
        hosts.etcd.start_member(member);
        hosts.etcd.wait_for(member);
    }
    println!("  {words} words of a write");
    [A, B, C].iter().for_each(|host| hosts.connected(*host));
    hosts.all_the_same();
    let there = hosts.user(B);
    for label in &confirmed {
        assert_eq!(hosts.find(there, label).len(), 1, "{label} was confirmed, and is lost");
    }
}

/// One member's disk is full, so that member exits and the others continue. Then all disks are full.
pub fn full_disks(hosts: &mut Hosts) {
    among_writers(hosts, "full-disks", &[A, B], |hosts, confirmed| {
        for members in [&[0][..], &[0, 1, 2]] {
            members.iter().for_each(|member| hosts.etcd.leave_no_room(*member));
            for member in members {
                soon("it ends", || hosts.etcd.is_dead(*member).then_some(()));
            }
            if members.len() < MEMBERS {
                confirmed.one_more(&[A, B]);
            } else {
                hosts.cut_off(A);
                let user = hosts.user(C);
                assert_eq!(hosts.sign(user, hosts.find(user, "constant")[0]), CKR_OK);
            }
            members.iter().for_each(|member| hosts.etcd.start_member(*member));
            members.iter().for_each(|member| hosts.etcd.wait_for(*member));
            confirmed.one_more(&[A, B]);
        }
    });
}
