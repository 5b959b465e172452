//! Measures a cluster with a managed etcd: how long it takes to set up, and its write latency beside that of a cluster
//! with an external etcd, or of an earlier build. All run the same etcd program.

use crate::hosts::{A, B, C, Hosts, wait_for};
use cryptoki_sys::*;
use pkcs11_tests::etcd::{Etcd, etcd_program};
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::managed::{ManagedHost, form_cluster, host_name, wait_until_converged};
use pkcs11_tests::network::{load_client_module, load_module_copy};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::statistics::{Samples, interleave};
use pkcs11_tests::targets::Target::AtMost;
use pkcs11_tests::targets::{NO_REGRESSION, PerformanceTargets, milliseconds, process_cpu_time};
use pkcs11_tests::{Module, call};
use std::path::Path;
use std::time::{Duration, Instant};

/// In each round, each of the three hosts of each cluster creates one key.
const ROUND_COUNT: usize = 200;
/// Two builds are compared with a much narrower margin.
const BUILD_ROUND_COUNT: usize = 1000;
const IDLE_ROUND_COUNT: usize = 60;
/// An idle host publishes its status once in this time.
const IDLE_ROUND_TIME: Duration = Duration::from_secs(5);

pub fn measure_setup_and_latency(library: &Path, targets: &mut PerformanceTargets) {
    println!("\nA managed etcd, which runs {}:", etcd_program().display());
    let managed = measure_setup(targets);
    compare_latency(library, &managed, targets);
}

/// Measures the time from three empty hosts to a remote client's first signature, with the default password cost.
fn measure_setup(targets: &mut PerformanceTargets) -> [ManagedHost; 3] {
    let hosts = [A, B, C].map(|index| ManagedHost::new(&host_name(index)));
    for host in &hosts {
        std::fs::write(&host.config, "[[slot]]\npath = \"token.db\"\n").expect("write the configuration");
    }
    let begun = Instant::now();
    form_cluster(&hosts);
    println!("  three hosts run after {:.1} s", begun.elapsed().as_secs_f64());
    let client = hosts[A].enroll_client("web1");
    pkcs11_tests::cli::run_for_json(&client, &["key", "create", "site"]);
    sign_with_only_key(&load_client_module(&client));
    let seconds = begun.elapsed().as_secs_f64();
    targets.check("From nothing to a signature by a client of three hosts, s", seconds, AtMost(30.0));
    hosts
}

fn sign_with_only_key(client: &Module) {
    let session = client.user();
    let find = || client.find(session, &[number(CKA_CLASS, CKO_PRIVATE_KEY)]).expect("find").pop();
    let key = wait_for("the key is on the client's host", Duration::from_millis(5), find);
    assert_eq!(call!(client, C_SignInit, session, &mut mechanism(CKM_ECDSA), key), CKR_OK);
    let (mut hash, mut signature, mut length) = ([1; 32], [0; 64], 64);
    assert_eq!(
        call!(client, C_Sign, session, hash.as_mut_ptr(), 32, signature.as_mut_ptr(), &mut length),
        CKR_OK
    );
    assert_eq!(call!(client, C_Finalize, std::ptr::null_mut()), CKR_OK);
}

fn compare_latency(library: &Path, managed: &[ManagedHost; 3], targets: &mut PerformanceTargets) {
    let mut external = Hosts::new(library, Etcd::start_without_links);
    external.add_third_host();
    let modules = managed.each_ref().map(|host| load_client_module(&host.config));
    let clusters = [
        modules.each_ref().map(|module| (module, module.user())),
        [A, B, C].map(|host| (&external.module, external.open_user_session(host))),
    ];
    let [managed_ms, external_ms] = time_key_creations(ROUND_COUNT, clusters);
    let (managed, external) = (managed_ms.median(), external_ms.median());
    println!("  creating a key: median {managed:.2} ms, and {external:.2} ms with an external etcd");
    let ratio = managed_ms.ratio_to(&external_ms);
    targets.check(
        "Time to create a key with a managed etcd, relative to an external one",
        ratio,
        AtMost(1.3),
    );
    for module in &modules {
        assert_eq!(call!(module, C_Finalize, std::ptr::null_mut()), CKR_OK);
    }
}

/// Compares a cluster of this build with one of an earlier build, whose command is beside its library.
pub fn compare_builds(libraries: [&Path; 2], targets: &mut PerformanceTargets) {
    let clusters = libraries.map(|library| {
        let mut hosts = [A, B, C].map(|index| ManagedHost::new(&host_name(index)));
        hosts.iter_mut().for_each(|host| host.program = Some(library.with_file_name("strongroom")));
        form_cluster(&hosts);
        wait_until_converged(&hosts.each_ref());
        hosts
    });
    let [own, earlier] = measure_idle_load(&clusters);
    println!(
        "  three idle hosts use {:.2}% of a core, and {:.2}% with the earlier build",
        own.median(),
        earlier.median()
    );
    let extra = own.combine(&earlier, |own, earlier| own - earlier).estimate();
    targets.check("Load of three idle hosts beyond the earlier build's, % of a core", extra, AtMost(0.5));

    let modules = [0, 1]
        .map(|build| clusters[build].each_ref().map(|host| load_module_copy(libraries[build], &host.config)));
    let [own, earlier] = time_key_creations(
        BUILD_ROUND_COUNT,
        modules.each_ref().map(|hosts| hosts.each_ref().map(|module| (module, module.user()))),
    );
    println!(
        "  creating a key: median {:.2} ms, and {:.2} ms with the earlier build",
        own.median(),
        earlier.median()
    );
    targets.check(
        "Rate of creating keys, relative to the earlier build",
        earlier.ratio_to(&own),
        NO_REGRESSION,
    );
    for module in modules.iter().flatten() {
        assert_eq!(call!(module, C_Finalize, std::ptr::null_mut()), CKR_OK);
    }
}

/// Returns the processor time of each cluster's services and etcd members, in percent of one core.
fn measure_idle_load(clusters: &[[ManagedHost; 3]; 2]) -> [Samples; 2] {
    let pids = clusters.each_ref().map(|hosts| {
        let processes = hosts.iter().flat_map(|host| [host.daemon(), host.etcd_process()]);
        Vec::from_iter(processes.map(|process| process.expect("the service and its etcd run").pid))
    });
    let read = |cluster: usize| -> Duration {
        pids[cluster].iter().map(|pid| process_cpu_time(*pid).expect("the process runs")).sum()
    };
    let mut loads = <[Samples; 2]>::default();
    for _ in 0..IDLE_ROUND_COUNT {
        let before = [0, 1].map(read);
        std::thread::sleep(IDLE_ROUND_TIME);
        for (cluster, load) in loads.iter_mut().enumerate() {
            load.0.push(100.0 * (read(cluster) - before[cluster]).div_duration_f64(IDLE_ROUND_TIME));
        }
    }
    loads
}

/// Returns each cluster's time to create a key with durability `quorum`, in milliseconds. The hosts take turns, because a
/// write is faster on the host whose etcd is the leader.
fn time_key_creations(rounds: usize, clusters: [[(&Module, CK_SESSION_HANDLE); 3]; 2]) -> [Samples; 2] {
    let mut key_count = 0;
    interleave(rounds, |cluster| {
        let times = clusters[cluster].map(|(module, session)| {
            key_count += 1;
            time_key_creation(module, session, &format!("key-{key_count}"))
        });
        times.iter().sum::<f64>() / times.len() as f64
    })
}

/// Returns the time in milliseconds.
fn time_key_creation(module: &Module, session: CK_SESSION_HANDLE, label: &str) -> f64 {
    let template =
        [yes(CKA_TOKEN), number(CKA_VALUE_LEN, 32), yes(CKA_ENCRYPT), bytes(CKA_LABEL, label.as_bytes())];
    let begun = Instant::now();
    module.generate(session, CKM_AES_KEY_GEN, &template).expect("a key");
    milliseconds(begun.elapsed())
}
