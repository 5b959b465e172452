//! Network faults between a host and etcd: one-way partitions, flapping connections and latency.

use crate::support::concurrent_writers::with_concurrent_writers;
use crate::support::{A, B, C, TestCluster};
use cryptoki_sys::*;
use pkcs11_tests::fault_proxy::Direction;
use pkcs11_tests::wait::{poll_until_some, wait_until};
use std::time::{Duration, Instant};
use strongroom_model::config::Config;
use strongroom_replication::etcd_client::{EtcdClient, EtcdError};

/// Checks one-way partitions: etcd's responses to host A, and host B's requests to etcd, are silently held back.
/// Neither host sees a connection error.
pub fn check_one_way_partition(hosts: &mut TestCluster) {
    let hosts = &*hosts;
    let (users, there) = ([hosts.user(A), hosts.user(B)], hosts.user(C));
    // Each login updates the user's record, so wait until those updates have reached etcd.
    hosts.assert_all_converged();
    let mut count_keys = connect_key_counter(hosts);
    let before = poll_until_some("the keys are counted", &mut count_keys);
    let log_lengths = [A, B].map(|host| hosts.log(host).len());
    hosts.proxies[A].hold(Direction::Response);
    hosts.proxies[B].hold(Direction::Request);
    std::thread::scope(|scope| {
        let write = |host: usize| hosts.try_generate_pair(users[host], &format!("one-way-{host}"));
        let writers = [A, B].map(|host| scope.spawn(move || write(host)));
        poll_until_some("A's request arrives", || {
            let asked_at = Instant::now();
            let has_arrived = count_keys()? > before;
            // A may need other responses before it sends the write. None that etcd had sent by then acknowledges it.
            if !has_arrived {
                hosts.proxies[A].hold_from(Direction::Response, asked_at);
            }
            has_arrived.then_some(())
        });
        poll_until_some("C receives it", || hosts.find(there, "one-way-0").first().copied());
        for writer in writers {
            assert_eq!(
                writer.join().expect("a writer"),
                Err(CKR_PENDING),
                "the outcome of the write should be unknown"
            );
        }
        assert!(hosts.find(there, "one-way-1").is_empty(), "B's request should not have reached etcd");
    });
    for host in [A, B] {
        hosts.wait_until_disconnected_with(host, "no response");
        // The status may already describe a new connection attempt, whereas the log keeps the first error.
        wait_until("the log names the request's timeout", || {
            hosts.log(host)[log_lengths[host]..].contains("no response within 4 s")
        });
        let user = hosts.user(host);
        assert_eq!(hosts.try_generate_pair(user, "refused"), Err(CKR_TOKEN_WRITE_PROTECTED));
        assert!(hosts.find(user, "refused").is_empty());
        let key = hosts.find(user, &format!("one-way-{host}"))[0];
        assert_eq!(hosts.sign(user, key), CKR_OK, "the pending key should be usable locally");
    }
    [A, B].iter().for_each(|host| hosts.heal(*host));
    assert_keys_on_all_hosts(hosts, &["one-way-0", "one-way-1"]);
}

/// Returns a function that counts the token's keys in etcd, over an open connection on host C's link. A busy machine
/// takes so long to start etcdctl that host A would time out while its responses wait for the count. The count
/// can fail during an election.
fn connect_key_counter(hosts: &TestCluster) -> impl FnMut() -> Option<usize> {
    let slot = Config::read(&hosts.config).expect("the configuration").slots.remove(C);
    let (cluster, prefix) = (slot.cluster.expect("a cluster"), hosts.etcd_prefix());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let report = |error: &EtcdError| println!("  the keys cannot be counted: {error}");
    let mut client = poll_until_some("a connection", || {
        runtime.block_on(EtcdClient::connect(&cluster)).inspect_err(report).ok()
    });
    move || Some(runtime.block_on(client.get_prefix(prefix.as_bytes())).inspect_err(report).ok()?.kvs.len())
}

/// Asserts that every host finds exactly one key for each label, and can sign with it.
pub fn assert_keys_on_all_hosts(hosts: &TestCluster, labels: &[&str]) {
    for host in [A, B, C] {
        let user = hosts.user(host);
        for label in labels {
            let key = poll_until_some(label, || hosts.find(user, label).first().copied());
            assert_eq!(hosts.sign(user, key), CKR_OK, "{label} on {host}");
            assert_eq!(hosts.find(user, label).len(), 1, "{label} on {host}");
        }
    }
}

/// Repeatedly cuts and restores host B's connections to etcd, each time at a different point in a write. No
/// acknowledged key may be lost.
pub fn check_flapping_connection(hosts: &mut TestCluster) {
    with_concurrent_writers(hosts, "flapping", &[B], |hosts, confirmed| {
        for round in 0..8 {
            confirmed.wait_for_new_write(&[B]);
            std::thread::sleep(Duration::from_millis(3 * round));
            hosts.proxies[B].cut();
            std::thread::sleep(Duration::from_millis(20 * (round % 4)));
            hosts.proxies[B].heal();
        }
    });
}

/// Briefly cuts and then slows host A's connection to etcd. Writes must wait instead of failing, because etcd still has
/// its quorum. Writes must also succeed while A runs `cluster resync`.
pub fn check_brief_disconnect(hosts: &mut TestCluster) {
    let (hosts, user) = (&*hosts, hosts.user(A));
    let write = |label: String| {
        let made = hosts.try_generate_pair(user, &label);
        assert!(matches!(made, Ok(()) | Err(CKR_PENDING)), "{label}: {made:x?}");
    };
    for round in 0..2 {
        hosts.proxies[A].cut();
        hosts.proxies[A].heal();
        hosts.proxies[A].add_latency(Duration::from_millis(50));
        (0..3).for_each(|n| write(format!("moment-{round}-{n}")));
        hosts.wait_until_connected(A);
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
    hosts.heal(A);
}

/// Breaks host C's connections before each response, while its agent starts with a full resync to do. The connection on
/// which it catches up must carry that resync.
pub fn check_interrupted_resync(hosts: &mut TestCluster) {
    let mut interruptions = 0;
    for response in 1.. {
        hosts.stop_agent(C);
        hosts.without_module(|| {
            let note_skipped_value = "INSERT OR REPLACE INTO meta VALUES ('left-out', x'01')";
            rusqlite::Connection::open(hosts.file(C)).unwrap().execute_batch(note_skipped_value).unwrap();
        });
        let log_length = hosts.log(C).len();
        hosts.proxies[C].break_before_response(response);
        hosts.spawn_agent(C);
        let log = poll_until_some("the agent has caught up", || {
            Some(hosts.log(C)[log_length..].split_once("caught up")?.0.to_owned())
        });
        let is_past_resync = hosts.proxies[C].cancel_break();
        let interrupted = log.rsplit_once("disconnected from etcd");
        let last_connection = interrupted.map_or(&*log, |(_, later)| later);
        assert!(last_connection.contains("starting a full resync"), "response {response}:\n{log}");
        interruptions += usize::from(interrupted.is_some());
        if is_past_resync {
            break;
        }
    }
    println!("  {interruptions} interruptions");
    assert!(interruptions > 2);
    hosts.wait_until_connected(C);
}

/// Checks that replication works when every message to or from etcd is delayed by 200 ms.
pub fn check_high_latency(hosts: &mut TestCluster) {
    hosts.proxies.iter().for_each(|proxy| proxy.add_latency(Duration::from_millis(200)));
    let user = hosts.user(A);
    hosts.generate_pair(user, "slowly");
    let there = hosts.user(B);
    let key = poll_until_some("it comes slowly", || hosts.find(there, "slowly").first().copied());
    assert_eq!(hosts.destroy(there, key), CKR_OK);
    let user = hosts.user(A);
    poll_until_some("it goes slowly", || hosts.find(user, "slowly").is_empty().then_some(()));
    [A, B, C].iter().for_each(|host| hosts.heal(*host));
}
