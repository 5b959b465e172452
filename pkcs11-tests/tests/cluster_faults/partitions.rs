//! Network faults between a host and etcd: one-way partitions, flapping connections and latency.

use crate::among_writers::among_writers;
use crate::hosts::{A, B, C, Hosts, soon};
use cryptoki_sys::*;
use pkcs11_tests::wires::Way;
use std::time::Duration;

/// A's responses and B's requests are silently held back, so neither host sees a connection error.
pub fn one_way(hosts: &mut Hosts) {
    let hosts = &*hosts;
    let (users, there) = ([hosts.user(A), hosts.user(B)], hosts.user(C));
    // The logins were counted in the users' records, and etcd has those changes now.
    hosts.all_the_same();
    let before = hosts.etcd.keys(&hosts.prefix()).len();
    // The latency leaves enough time to hold back A's response before it arrives.
    hosts.wires[A].slow(Duration::from_secs(1));
    hosts.wires[B].hold(Way::There);
    std::thread::scope(|scope| {
        let write = |host: usize| hosts.try_pair(users[host], &format!("one-way-{host}"));
        let writers = [A, B].map(|host| scope.spawn(move || write(host)));
        soon("A's request arrives", || (hosts.etcd.keys(&hosts.prefix()).len() > before).then_some(()));
        hosts.wires[A].hold(Way::Back);
        soon("C hears of it", || hosts.find(there, "one-way-0").first().copied());
        for writer in writers {
            assert_eq!(writer.join().expect("a writer"), Err(CKR_PENDING), "nobody can know");
        }
        assert!(hosts.find(there, "one-way-1").is_empty(), "B's request did not");
    });
    for host in [A, B] {
        let why = hosts.cut_off(host);
        assert!(why.contains("no answer"), "{why}");
        let user = hosts.user(host);
        assert_eq!(hosts.try_pair(user, "refused"), Err(CKR_TOKEN_WRITE_PROTECTED));
        assert!(hosts.find(user, "refused").is_empty());
        let key = hosts.find(user, &format!("one-way-{host}"))[0];
        assert_eq!(hosts.sign(user, key), CKR_OK, "it is here, and pending");
    }
    [A, B].iter().for_each(|host| hosts.mend(*host));
    everywhere(hosts, &["one-way-0", "one-way-1"]);
}

/// Asserts that every host finds exactly one key for each label, and can sign with it.
pub fn everywhere(hosts: &Hosts, labels: &[&str]) {
    for host in [A, B, C] {
        let user = hosts.user(host);
        for label in labels {
            let key = soon(label, || hosts.find(user, label).first().copied());
            assert_eq!(hosts.sign(user, key), CKR_OK, "{label} on {host}");
            assert_eq!(hosts.find(user, label).len(), 1, "{label} on {host}");
        }
    }
}

/// B's connections are cut and restored repeatedly, each time at a different point in a write.
pub fn flapping(hosts: &mut Hosts) {
    among_writers(hosts, "flapping", &[B], |hosts, confirmed| {
        for round in 0..8 {
            confirmed.one_more(&[B]);
            std::thread::sleep(Duration::from_millis(3 * round));
            hosts.wires[B].cut();
            std::thread::sleep(Duration::from_millis(20 * (round % 4)));
            hosts.wires[B].mend();
        }
    });
}

/// A's connection drops briefly, and is slow. etcd keeps its quorum, so writers wait instead of failing. The same holds
/// while A is connected and runs a full resync.
pub fn a_moment(hosts: &mut Hosts) {
    let (hosts, user) = (&*hosts, hosts.user(A));
    let write = |label: String| {
        let made = hosts.try_pair(user, &label);
        assert!(matches!(made, Ok(()) | Err(CKR_PENDING)), "{label}: {made:x?}");
    };
    for round in 0..2 {
        hosts.wires[A].cut();
        hosts.wires[A].mend();
        hosts.wires[A].slow(Duration::from_millis(50));
        (0..3).for_each(|n| write(format!("moment-{round}-{n}")));
        hosts.connected(A);
    }
    std::thread::scope(|scope| {
        let again = scope.spawn(|| hosts.strongroom(A, &["cluster", "resync"], ""));
        for n in 0.. {
            write(format!("read-again-{n}"));
            if again.is_finished() {
                break;
            }
        }
        again.join().expect("the command");
    });
    hosts.mend(A);
}

/// Every message takes 200 ms.
pub fn slow(hosts: &mut Hosts) {
    hosts.wires.iter().for_each(|wires| wires.slow(Duration::from_millis(200)));
    let user = hosts.user(A);
    hosts.pair(user, "slowly");
    let there = hosts.user(B);
    let key = soon("it comes slowly", || hosts.find(there, "slowly").first().copied());
    assert_eq!(hosts.destroy(there, key), CKR_OK);
    let user = hosts.user(A);
    soon("it goes slowly", || hosts.find(user, "slowly").is_empty().then_some(()));
    [A, B, C].iter().for_each(|host| hosts.mend(*host));
}
