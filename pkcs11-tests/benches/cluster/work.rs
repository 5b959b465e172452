//! The scenarios of the cluster benchmark: write latency, replication throughput, catch-up, joining, and signing during
//! replication. Each is compared with its baseline or target.

use crate::hosts::{A, B, C, Hosts, wait_for};
use cryptoki_sys::*;
use pkcs11_tests::call;
use pkcs11_tests::keys::{P256, bytes, number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::statistics::{MIN_ROUNDS, Samples};
use pkcs11_tests::targets::Target::{AtLeast, AtMost};
use pkcs11_tests::targets::{
    PerformanceTargets, ResourceUsage, milliseconds, percentile_ms, thread_cpu_time,
};
use std::time::{Duration, Instant};

/// The number of keys created one at a time for the latency measurement.
const LATENCY_SAMPLE_COUNT: usize = 200;
/// The number of records in one replication transaction.
const BATCH_SIZE: usize = 64;
/// How long Strongroom runs before the etcd baseline takes its turn, and vice versa.
const TIME_SLICE: Duration = Duration::from_millis(300);

/// The target for a host that catches up, in records per second of wall-clock time.
const CATCH_UP_TARGET_RATE: f64 = 10_000.0;

/// Measures how long host A takes to create a key with durability `quorum`, and how long the key takes to appear on
/// host B. The measurements alternate with plain etcd puts of the same size.
pub fn measure_latency(hosts: &mut Hosts, targets: &mut PerformanceTargets) {
    println!("\nCreating {LATENCY_SAMPLE_COUNT} keys one at a time, with durability quorum:");
    let (here, there) = (hosts.open_user_session(A), hosts.open_user_session(B));
    let records = hosts.records_prefix();
    let make = |hosts: &Hosts, label: &str| {
        let template =
            [yes(CKA_TOKEN), number(CKA_VALUE_LEN, 32), yes(CKA_ENCRYPT), bytes(CKA_LABEL, label.as_bytes())];
        hosts.module.generate(here, CKM_AES_KEY_GEN, &template).expect("a key");
    };
    make(hosts, "first");
    let size = hosts.baseline.size_of_newest(&records);
    let (mut puts, mut made, mut seen) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..LATENCY_SAMPLE_COUNT {
        puts.push(hosts.baseline.put(size));
        let label = format!("key-{round}");
        let wanted = [bytes(CKA_LABEL, label.as_bytes())];
        let begun = Instant::now();
        make(hosts, &label);
        made.push(begun.elapsed());
        wait_for("the key is on B", Duration::from_micros(200), || {
            (hosts.module.find(there, &wanted).expect("find").len() == 1).then_some(())
        });
        seen.push(begun.elapsed());
    }
    let [put_ms, create_ms, seen_ms] =
        [&puts, &made, &seen].map(|times| times.iter().copied().map(milliseconds).collect::<Samples>());
    for (name, times) in [("a plain put of the same size", &mut puts), ("creating a key", &mut made)] {
        let [median, p99] = [50, 99].map(|percentile| percentile_ms(times, percentile));
        println!("  {name}: median {median:.2} ms, 99th percentile {p99:.2} ms");
    }
    targets.check("Time to create a key, relative to a plain put", create_ms.ratio_to(&put_ms), AtMost(3.0));
    targets.check("Replication latency, median, ms", seen_ms.estimate(), AtMost(50.0));
    targets.check("Replication latency, 99th percentile, ms", percentile_ms(&mut seen, 99), AtMost(250.0));
    assert_eq!(call!(hosts.module, C_Logout, here), CKR_OK);
    assert_eq!(call!(hosts.module, C_Logout, there), CKR_OK);
}

/// Measures how fast host A's replication agent sends a backlog of records to etcd, compared with plain etcd
/// transactions. Host B's agent is stopped during the measurement.
pub fn measure_send_throughput(hosts: &mut Hosts, count: usize, targets: &mut PerformanceTargets) {
    println!("\nHost A sends {count} records:");
    // A record that is still unsent would be counted as one of the new ones.
    hosts.wait_until_in_sync(B);
    hosts.stop_agent(B);
    hosts.stop_agent(A);
    let begun = Instant::now();
    hosts.create_records(count, "stream");
    println!("  created in {:.1} s", begun.elapsed().as_secs_f64());
    let records = hosts.records_prefix();
    let there = hosts.baseline.count(&records);
    let (mut ours, mut bare, mut processor) = (Vec::new(), Vec::new(), Duration::ZERO);
    hosts.start_agent(A);
    let mut size = None;
    loop {
        hosts.pause_agent(A);
        let size = *size.get_or_insert_with(|| hosts.baseline.size_of_newest(&records));
        let before = hosts.baseline.count(&records);
        if before >= there + count {
            break;
        }
        bare.push(hosts.baseline.measure_throughput(size, BATCH_SIZE, TIME_SLICE));
        let spent = hosts.agent_resource_usage(A).cpu_time;
        let begun = Instant::now();
        hosts.resume_agent(A);
        std::thread::sleep(TIME_SLICE);
        hosts.pause_agent(A);
        let time = begun.elapsed().as_secs_f64();
        let after = hosts.baseline.count(&records);
        if after < there + count {
            ours.push((after - before) as f64 / time);
            processor += hosts.agent_resource_usage(A).cpu_time - spent;
        }
        hosts.resume_agent(A);
    }
    hosts.resume_agent(A);
    assert!(!ours.is_empty(), "{count} records are too few to measure the rate of sending");
    let sent = ours.iter().sum::<f64>() * TIME_SLICE.as_secs_f64();
    let (ours, bare) = (Samples(ours), Samples(bare));
    println!(
        "  {:.0} records per second; a plain client sends {:.0} of the same size ({} bytes), {BATCH_SIZE} at a time",
        ours.median(),
        bare.median(),
        size.unwrap_or_default().1,
    );
    println!("  {:.0} records per second of the agent's CPU time", sent / processor.as_secs_f64());
    targets.check("Rate of sending, relative to a plain etcd client", ours.ratio_to(&bare), AtLeast(0.5));
    targets.check(
        "Peak memory of the sending agent, MiB",
        hosts.agent_resource_usage(A).memory,
        AtMost(150.0),
    );
}

/// Restarts host B's replication agent, and measures how fast it fetches the records that were written while it was
/// stopped.
pub fn measure_catch_up(hosts: &mut Hosts, count: usize, targets: &mut PerformanceTargets) {
    println!("\nHost B was offline, and catches up on {count} records:");
    let begun = Instant::now();
    hosts.start_agent(B);
    let (time, costs) = (begun.elapsed(), hosts.agent_resource_usage(B));
    print_throughput(count, time, &costs);
    hosts.wait_until_in_sync(B);
    targets.check(
        "Catching up, records per second",
        count as f64 / time.as_secs_f64(),
        AtLeast(CATCH_UP_TARGET_RATE),
    );
    targets.check("Peak memory while catching up, MiB", costs.memory, AtMost(150.0));
}

/// Measures how fast the new host C fetches all records when it joins the cluster.
pub fn measure_join(hosts: &mut Hosts, count: usize, targets: &mut PerformanceTargets) {
    println!("\nHost C joins, and fetches {count} records:");
    let (time, costs) = hosts.join(C);
    print_throughput(count, time, &costs);
    hosts.start_agent(C);
    hosts.wait_until_in_sync(C);
    targets.check(
        "Joining, records per second",
        count as f64 / time.as_secs_f64(),
        AtLeast(CATCH_UP_TARGET_RATE),
    );
    targets.check("Peak memory while joining, MiB", costs.memory, AtMost(150.0));
    hosts.stop_agent(C);
}

fn print_throughput(count: usize, time: Duration, costs: &ResourceUsage) {
    let (wall, processor) = (time.as_secs_f64(), costs.cpu_time.as_secs_f64());
    println!(
        "  {wall:.1} s, with {processor:.1} s of CPU time: {:.0} records per CPU second",
        count as f64 / processor
    );
}

/// Compares host B's signing rate in two states: idle, and while it applies records replicated from host A.
pub fn measure_signing_under_replication(hosts: &mut Hosts, count: usize, targets: &mut PerformanceTargets) {
    println!("\nP-256 signatures per second on host B, idle and while it receives {count} records:");
    let here = hosts.open_user_session(A);
    let pair = [yes(CKA_TOKEN), bytes(CKA_LABEL, b"signer")];
    let public = [&pair[..], &[bytes(CKA_EC_PARAMS, P256)]].concat();
    hosts.module.generate_pair(here, CKM_EC_KEY_PAIR_GEN, &public, &pair).expect("a pair");
    if !hosts.is_connected(B) {
        hosts.start_agent(B);
    }
    let there = hosts.open_user_session(B);
    let wanted = [bytes(CKA_LABEL, b"signer"), number(CKA_CLASS, CKO_PRIVATE_KEY)];
    let key = wait_for("the key is on B", Duration::from_millis(5), || {
        hosts.module.find(there, &wanted).expect("find").first().copied()
    });
    let (mut rest, mut busy) = (Vec::new(), Vec::new());
    for round in 0..MIN_ROUNDS {
        hosts.stop_agent(B);
        let records = hosts.records_prefix();
        let before = hosts.baseline.count(&records);
        hosts.create_records(count, &format!("incoming-{round}"));
        wait_for("A has sent them", Duration::from_millis(50), || {
            (hosts.baseline.count(&records) == before + count).then_some(())
        });
        // Lets recent writes reach the disk.
        std::thread::sleep(Duration::from_secs(1));
        let since = Instant::now();
        rest.push(measure_signing_rates(hosts, there, key, &mut || since.elapsed() < Duration::from_secs(1)));
        hosts.spawn_agent(B);
        let hosts = &*hosts;
        busy.push(measure_signing_rates(hosts, there, key, &mut || !hosts.is_connected(B)));
        println!("  {:.0} while idle, and {:.0} while receiving", rest[round].0, busy[round].0);
    }
    let ratio = |of: fn(&(f64, f64)) -> f64| {
        busy.iter().zip(&rest).map(|(busy, rest)| of(busy) / of(rest)).collect::<Samples>().estimate()
    };
    println!("  ratio per second of the signing thread's CPU time: {}", ratio(|rates| rates.1));
    targets.check(
        "Signing rate while receiving, relative to an idle host",
        ratio(|rates| rates.0),
        AtLeast(0.9),
    );
}

/// Signs while `more` returns true. Returns signatures per second of wall-clock time, and of the thread's CPU time.
fn measure_signing_rates(
    hosts: &Hosts,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
    more: &mut dyn FnMut() -> bool,
) -> (f64, f64) {
    let (begun, spent, mut count) = (Instant::now(), thread_cpu_time(), 0u64);
    while more() {
        for _ in 0..100 {
            let (mut hash, mut signature, mut length) = ([1; 32], [0; 64], 64);
            assert_eq!(call!(hosts.module, C_SignInit, session, &mut mechanism(CKM_ECDSA), key), CKR_OK);
            let (out, length) = (signature.as_mut_ptr(), &mut length);
            assert_eq!(call!(hosts.module, C_Sign, session, hash.as_mut_ptr(), 32, out, length), CKR_OK);
        }
        count += 100;
    }
    let rate = |time: Duration| count as f64 / time.as_secs_f64();
    (rate(begun.elapsed()), rate(thread_cpu_time() - spent))
}
