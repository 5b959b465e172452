//! Ceilings for the system calls of a member's service: while its clients are idle, and while they wait for the quorum.

use cryptoki_sys::*;
use pkcs11_tests::cli::run_for_json;
use pkcs11_tests::keys::{number, yes};
use pkcs11_tests::managed::{ManagedHost, start_cluster, wait_until_converged};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::system_calls::SystemCallLog;
use pkcs11_tests::{PIN, RW, call, tool_path};
use std::time::{Duration, Instant};

fn restart_with_log(host: &mut ManagedHost) -> SystemCallLog {
    let log = SystemCallLog::new(host.directory(), &tool_path());
    host.stop();
    host.program = Some(log.program.clone());
    host.start();
    host.program = None;
    host.wait_until_connected();
    log
}

#[test]
fn idle_clients_cost_their_host_no_system_calls() {
    const SLOTS: u64 = 50;
    let [mut host] = start_cluster();
    // Each slot of four programs is one of 200 clients.
    let configs = [0, 1, 2, 3].map(|program| host.directory().join(format!("program-{program}/config.toml")));
    let clients = || (0..configs.len()).flat_map(|program| (0..SLOTS).map(move |slot| (program, slot)));
    for (program, slot) in clients() {
        let line = host.run_for_json(&["serve", "enroll", &format!("client-{program}-{slot}")]);
        run_for_json(
            &configs[program],
            &["enroll", line["line"].as_str().expect("a line"), "--slot", &slot.to_string()],
        );
    }
    let log = restart_with_log(&mut host);
    let rate = || {
        let start = Instant::now();
        // A host publishes its status at this interval.
        log.during(|| std::thread::sleep(Duration::from_secs(5))).len() as f64 / start.elapsed().as_secs_f64()
    };
    let (alone, modules) = (rate(), configs.each_ref().map(|config| load_client_module(config)));
    for (program, slot) in clients() {
        let (module, mut session) = (&modules[program], 0);
        assert_eq!(call!(module, C_OpenSession, slot, RW, std::ptr::null_mut(), None, &mut session), CKR_OK);
        module.login(session, CKU_USER, PIN).expect("a login");
    }
    // Load slows the host's timers, so the rate without clients is measured both before and after.
    let with_clients = (0..4).map(|_| rate()).find(|rate| *rate <= 1.1 * alone).unwrap_or_else(rate);
    for module in modules {
        assert_eq!(call!(module, C_Finalize, std::ptr::null_mut()), CKR_OK);
    }
    println!("system calls a second: {alone:.0} without clients, {with_clients:.0} with them");
    // The first measurement afterwards includes the disconnections.
    let mut without = std::iter::once(alone).chain((0..4).map(|_| rate()).skip(1));
    assert!(alone > 0.0 && without.any(|rate| with_clients <= 1.1 * rate));
}

#[test]
fn waiting_for_the_quorum_does_not_poll() {
    const THREADS: usize = 16;
    const KEYS: usize = 20;
    let mut hosts = start_cluster::<3>();
    let log = restart_with_log(&mut hosts[0]);
    wait_until_converged(&hosts.each_ref());
    let (config, socket) = (hosts[0].directory().join("client.toml"), hosts[0].directory().join("socket"));
    std::fs::write(&config, format!("[[slot]]\nservice = \"unix:{}\"\n", socket.display())).expect("a file");
    let module = load_client_module(&config);
    module.user();
    let make_keys = || {
        let (session, template) =
            (module.session(RW).expect("a session"), [number(CKA_VALUE_LEN, 32), yes(CKA_TOKEN)]);
        for _ in 0..KEYS {
            // Under strace, a busy machine can exceed the quorum timeout. Such a key has waited all the longer.
            assert!(matches!(module.generate(session, CKM_AES_KEY_GEN, &template), Ok(_) | Err(CKR_PENDING)));
        }
    };
    let count = |_| {
        let start = Instant::now();
        let calls = log
            .during(|| std::thread::scope(|scope| (0..THREADS).for_each(|_| drop(scope.spawn(make_keys)))));
        // The calls that an idle host makes in the same time are not those of the keys.
        let idle = log.during(|| std::thread::sleep(start.elapsed())).len();
        let each = calls.len().saturating_sub(idle) / (THREADS * KEYS);
        let checks = calls.iter().filter(|call| *call == "lseek").count();
        println!("system calls for each key: {each}; when idle: {idle}; lseek in all: {checks}");
        assert!(checks < THREADS * KEYS, "the service checks its descriptors");
        each
    };
    // The count grows while the machine is busy, so the best round counts.
    assert!((0..6).map(count).any(|each| (1..=150).contains(&each)), "too many system calls for each key");
}
