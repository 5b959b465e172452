//! The scenarios of the cluster benchmark: write latency, replication throughput, catch-up, joining, and signing during
//! replication. Each is compared with its baseline or target.

use crate::hosts::{A, B, C, Hosts, wait_for};
use cryptoki_sys::*;
use pkcs11_tests::call;
use pkcs11_tests::keys::{P256, bytes, number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::targets::{PerformanceTargets, ResourceUsage, percentile_ms};
use std::time::{Duration, Instant};

/// The number of keys created one at a time for the latency measurement.
const LATENCY_SAMPLE_COUNT: usize = 200;
/// The number of records in one replication transaction.
const BATCH_SIZE: usize = 64;
/// How long Strongroom runs before the etcd baseline takes its turn, and vice versa.
const TIME_SLICE: Duration = Duration::from_millis(700);

/// The target for a host that catches up, in records per second of wall-clock time.
const CATCH_UP_TARGET_RATE: f64 = 10_000.0;

/// Measures how long host A takes to create a key with durability `quorum`, and how long the key takes to appear on
/// host B. The measurements alternate with plain etcd puts of the same size.
pub fn measure_latency(hosts: &mut Hosts, targets: &mut PerformanceTargets) {
    println!("\nOne key at a time, with durability quorum ({LATENCY_SAMPLE_COUNT} times):");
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
    let (put, create) = (percentile_ms(&mut puts, 50), percentile_ms(&mut made, 50));
    println!("  a put of {} bytes: {put:.2} ms; a key: {create:.2} ms (median)", size.1);
    println!("  99 of 100: {:.2} ms; {:.2} ms", percentile_ms(&mut puts, 99), percentile_ms(&mut made, 99));
    targets.check_at_most("a key in puts", create / put, 3.0);
    targets.check_at_most("found on the other host after ms (median)", percentile_ms(&mut seen, 50), 50.0);
    targets.check_at_most(
        "found on the other host after ms (99 of 100)",
        percentile_ms(&mut seen, 99),
        250.0,
    );
    assert_eq!(call!(hosts.module, C_Logout, here), CKR_OK);
    assert_eq!(call!(hosts.module, C_Logout, there), CKR_OK);
}

/// Measures how fast host A's replication agent sends a backlog of records to etcd, compared with plain etcd
/// transactions. Host B's agent is stopped during the measurement.
pub fn measure_send_throughput(hosts: &mut Hosts, count: usize, targets: &mut PerformanceTargets) {
    println!("\nA stream of {count} records from A:");
    hosts.stop_agent(B);
    hosts.stop_agent(A);
    let begun = Instant::now();
    hosts.create_records(count, "stream");
    println!("  made in {:.1} s", begun.elapsed().as_secs_f64());
    let records = hosts.records_prefix();
    let there = hosts.baseline.count(&records);
    let (mut ours, mut bare, mut processor) = (Vec::new(), Vec::new(), Duration::ZERO);
    hosts.start_agent(A);
    let mut size = None;
    loop {
        hosts.pause_agent(A);
        let size = *size.get_or_insert_with(|| hosts.baseline.size_of_newest(&records));
        let before = hosts.baseline.count(&records);
        if before == there + count {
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
    let mean = |rates: &[f64]| rates.iter().sum::<f64>() / rates.len() as f64;
    let sent = mean(&ours) * TIME_SLICE.as_secs_f64() * ours.len() as f64;
    println!(
        "  {:.0} records a second, {:.0} in bare transactions of {BATCH_SIZE} of the same size ({} bytes)",
        mean(&ours),
        mean(&bare),
        size.unwrap_or_default().1,
    );
    println!("  {:.0} records for a second of the agent's processor time", sent / processor.as_secs_f64());
    println!("  the agent's memory: {:.0} MiB at most", hosts.agent_resource_usage(A).memory);
    targets.check_at_least("of the bare rate", mean(&ours) / mean(&bare), 0.5);
    targets.check_at_most("MiB of the sending agent", hosts.agent_resource_usage(A).memory, 150.0);
}

/// Restarts host B's replication agent, and measures how fast it fetches the records that were written while it was
/// stopped.
pub fn measure_catch_up(hosts: &mut Hosts, count: usize, targets: &mut PerformanceTargets) {
    println!("\nB was away, and catches up {count} records:");
    let begun = Instant::now();
    hosts.start_agent(B);
    let (time, costs) = (begun.elapsed(), hosts.agent_resource_usage(B));
    print_throughput(count, time, &costs);
    hosts.wait_until_in_sync(B);
    targets.check_at_least("records a second", count as f64 / time.as_secs_f64(), CATCH_UP_TARGET_RATE);
    targets.check_at_most("MiB of the agent", costs.memory, 150.0);
}

/// Measures how fast the new host C fetches all records when it joins the cluster.
pub fn measure_join(hosts: &mut Hosts, count: usize, targets: &mut PerformanceTargets) {
    println!("\nC joins, and reads {count} records from nothing:");
    let (time, costs) = hosts.join(C);
    print_throughput(count, time, &costs);
    hosts.start_agent(C);
    hosts.wait_until_in_sync(C);
    targets.check_at_least("records a second", count as f64 / time.as_secs_f64(), CATCH_UP_TARGET_RATE);
    targets.check_at_most("MiB of the command that joins", costs.memory, 150.0);
    hosts.stop_agent(C);
}

fn print_throughput(count: usize, time: Duration, costs: &ResourceUsage) {
    let (wall, processor) = (time.as_secs_f64(), costs.cpu_time.as_secs_f64());
    println!(
        "  in {wall:.1} s and {processor:.1} s of its processor time: {:.0} and {:.0} a second; {:.0} MiB at most",
        count as f64 / wall,
        count as f64 / processor,
        costs.memory
    );
}

/// Compares host B's signing rate in two states: idle, and while it applies records replicated from host A.
pub fn measure_signing_under_replication(hosts: &mut Hosts, count: usize, targets: &mut PerformanceTargets) {
    println!("\nP-256 signatures on B, at rest and while {count} records come in:");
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
    for round in 0..4 {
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
        let begun = Instant::now();
        busy.push(measure_signing_rates(hosts, there, key, &mut || !hosts.is_connected(B)));
        let ((clock, own), (clock_at_rest, own_at_rest)) = (busy[round], rest[round]);
        println!(
            "  taken in {:.2} s: {clock:.0} a second, {own:.0} of processor time; at rest {clock_at_rest:.0} and {own_at_rest:.0}",
            begun.elapsed().as_secs_f64()
        );
    }
    let ratio = |of: fn(&(f64, f64)) -> f64| {
        let mut ratios: Vec<f64> = busy.iter().zip(&rest).map(|(busy, rest)| of(busy) / of(rest)).collect();
        ratios.sort_by(f64::total_cmp);
        ratios[ratios.len() / 2]
    };
    println!("  of the rate at rest, by processor time: {:.2} (median)", ratio(|rates| rates.1));
    targets.check_at_least("of the rate at rest, by the clock (median)", ratio(|rates| rates.0), 0.9);
}

/// Returns this thread's CPU time.
fn thread_cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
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
