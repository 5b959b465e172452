//! Withdrawals go first, and always have space: in a full etcd and during a new epoch.

use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, assert_contains, words};
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::managed::{DiskImage, ManagedHost, form_cluster, wait_until_converged};
use pkcs11_tests::network::load_module_copy;
use pkcs11_tests::seeded_rng::env_setting;
use pkcs11_tests::targets::process_cpu_time;
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{RW, SO_PIN, call, module_path};
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

const NAMES: [&str; 3] = ["hsm-a", "hsm-b", "hsm-c"];
/// The documented time in which a withdrawal holds for all clients.
const WITHDRAWAL_BOUND: Duration = Duration::from_secs(5);

#[test]
fn a_user_cannot_fill_etcd_so_far_that_a_lock_is_lost() {
    let hosts = NAMES.map(|name| {
        let mut host = ManagedHost::new(name);
        // A confined script can run only the system's programs.
        host.etcd = host.directory().join("etcd");
        std::fs::write(&host.etcd, "#!/bin/sh\nexec /usr/bin/etcd \"$@\" --quota-backend-bytes=67108864\n")
            .expect("a script");
        std::fs::set_permissions(&host.etcd, std::fs::Permissions::from_mode(0o755)).expect("a mode");
        host
    });
    form_cluster(&hosts);
    let [a, b, c] = &hosts;
    a.create_key("site");
    let program = load_module_copy(&module_path(), &a.config);
    let session = program.user();
    let data = [number(CKA_CLASS, CKO_DATA), yes(CKA_TOKEN)];
    let create = |index: u8| {
        let rest = [bytes(CKA_PRIVATE, &[index % 2]), bytes(CKA_VALUE, &vec![7; 1 << 19])];
        program.create(session, &[&data[..], &rest].concat())
    };
    assert_eq!((0..200).find_map(|index| create(index).err()), Some(CKR_DEVICE_MEMORY));
    b.wait_for_status("it names the owner", |status| {
        status["problems"].to_string().contains("largest owner is user")
    });

    b.run(&words("key suspend site"));
    b.run(&words("user lock user"));
    wait_until_converged(&hosts.each_ref());
    assert_contains(&c.run_expecting_failure(&words("crypto sign site --data text")), "locked");
    b.run(&words("user delete user --destroy-objects"));
    // Public objects outlast their creator.
    let officer = load_module_copy(&module_path(), &b.config);
    let session = officer.session(RW).expect("a session");
    officer.login(session, CKU_SO, SO_PIN).expect("an officer's login");
    let public = officer.find(session, &data).expect("a search");
    assert!(!public.is_empty());
    public.into_iter().for_each(|object| officer.destroy(session, object).expect("a deletion"));
    b.run(&words("user create user"));
    b.wait_for_status("etcd has space", |status| !status["problems"].to_string().contains("largest owner"));
    b.create_key("again");
}

#[test]
fn suspensions_overtake_a_new_epoch_that_one_host_writes() {
    const KEY_COUNT: u64 = 3000;
    let token = make_token(KEY_COUNT);
    assert_join_awaits_the_upload(&token, KEY_COUNT);
    let hosts = start_large_cluster(&token, None);
    // A restarted host does not know the revisions of etcd's values.
    hosts[0].stop();
    hosts[0].start();
    wait_until_converged(&hosts.each_ref());
    let epoch = run_epoch(&hosts);
    assert!(epoch.slowest_suspension < WITHDRAWAL_BOUND, "{epoch:?}");
    assert!(epoch.revisions < KEY_COUNT / 4, "the records were not sent in batches: {epoch:?}");
    wait_until_converged(&hosts.each_ref());
    hosts[1].run(&["cluster", "verify"]);
}

#[test]
#[ignore = "makes a very large token: ci/bench epoch"]
fn measure_a_new_epoch() {
    let key_count = env_setting("KEYS", 100_000);
    let token = make_token(key_count);
    let earlier = std::env::var_os("EARLIER_COMMAND").map(PathBuf::from);
    for program in std::iter::once(None).chain(earlier.map(Some)) {
        println!("{key_count} keys, {} build:", if program.is_some() { "the earlier" } else { "this" });
        let hosts = start_large_cluster(&token, program);
        print_sizes(&hosts[0]);
        println!("  {:.1?}", run_epoch(&hosts));
        print_sizes(&hosts[0]);
    }
}

#[test]
#[ignore = "needs 20 GiB each of memory and disk: ci/bench quota"]
fn measure_a_full_etcd() {
    let hosts = NAMES.map(ManagedHost::new);
    form_cluster(&hosts);
    let program = load_module_copy(&module_path(), &hosts[0].config);
    let session = program.user();
    let template = [number(CKA_CLASS, CKO_DATA), yes(CKA_TOKEN), bytes(CKA_VALUE, &vec![7; 1_400_000])];
    let mut count = 0;
    loop {
        match program.create(session, &template) {
            Ok(_) => count += 1,
            Err(CKR_DEVICE_MEMORY) => break,
            Err(code) => {
                println!("object {count} failed with {code:#x}");
                std::thread::sleep(Duration::from_secs(1));
            }
        }
        assert!(count < 2000, "the quota does not hold");
    }
    wait_until_converged(&hosts.each_ref());
    for host in &hosts {
        println!("{count} objects of 1.4 MB, on {}:", host.name);
        print_sizes(host);
    }
}

/// Makes a token with the AES keys `key-0`, `key-1` and so on.
fn make_token(key_count: u64) -> DiskImage {
    const THREAD_COUNT: u64 = 8;
    let host = ManagedHost::new(NAMES[0]);
    host.run(&["init"]);
    let module = &load_module_copy(&module_path(), &host.config);
    module.user();
    let generate = move |first: u64| {
        let session = module.session(RW).expect("a session");
        for key in (first..key_count).step_by(THREAD_COUNT as usize) {
            let template = [
                yes(CKA_TOKEN),
                number(CKA_VALUE_LEN, 32),
                bytes(CKA_LABEL, format!("key-{key}").as_bytes()),
            ];
            module.generate(session, CKM_AES_KEY_GEN, &template).expect("a key");
        }
    };
    std::thread::scope(|scope| {
        (0..THREAD_COUNT).for_each(|first| drop(scope.spawn(move || generate(first))))
    });
    assert_eq!(call!(module, C_Finalize, std::ptr::null_mut()), CKR_OK);
    host.copy_disk()
}

/// `cluster create` returns while it uploads a large token, but `cluster join` must end with a complete copy.
fn assert_join_awaits_the_upload(token: &DiskImage, key_count: u64) {
    let hosts = [NAMES[0], NAMES[1]].map(ManagedHost::new);
    hosts[0].restore_disk(token);
    form_cluster(&hosts);
    hosts[1].kill();
    let copied = hosts[1].run(&words("key list")).lines().filter(|line| line.starts_with("key-")).count();
    assert_eq!(copied as u64, key_count, "the join ended with a part of the token");
}

fn start_large_cluster(token: &DiskImage, program: Option<PathBuf>) -> [ManagedHost; 3] {
    let mut hosts = NAMES.map(ManagedHost::new);
    hosts.iter_mut().for_each(|host| host.program.clone_from(&program));
    hosts[0].restore_disk(token);
    form_cluster(&hosts);
    // Copying a large token takes longer than one wait may.
    let count_missing = |status: &Value| {
        let counts = Vec::from_iter(
            status["members"].as_array()?.iter().filter_map(|member| member["records"].as_u64()),
        );
        Some(counts.iter().max()? - counts.iter().min()?)
    };
    let mut missing = u64::MAX;
    while missing > 0 {
        std::thread::sleep(Duration::from_secs(2));
        let status = hosts[0].wait_for_status("the copies grow", |status| {
            count_missing(status).is_some_and(|now| now < missing)
        });
        missing = count_missing(&status).expect("a count");
    }
    wait_until_converged(&hosts.each_ref());
    hosts[0].wait_for_status("three hosts vote", |status| status["managed_etcd"]["live_voters"] == 3);
    hosts
}

#[derive(Debug, Default)]
struct EpochCost {
    duration: Duration,
    /// That of all services and their etcd.
    processor_time: Duration,
    revisions: u64,
    /// From the start of the command until all hosts have it.
    slowest_suspension: Duration,
}

/// Begins an epoch, and suspends a key every few seconds until all hosts have closed the earlier one.
fn run_epoch(hosts: &[ManagedHost; 3]) -> EpochCost {
    let processes =
        Vec::from_iter(hosts.iter().flat_map(|host| [host.daemon(), host.etcd_process()]).flatten());
    let read_time = || processes.iter().filter_map(|process| process_cpu_time(process.pid)).sum::<Duration>();
    let read_revision = || hosts[0].status()["etcd_revision"].as_u64().expect("a revision");
    let first_revision = read_revision();
    let time_before = read_time();
    let since = Instant::now();
    let mut cost = EpochCost::default();
    hosts[0].run(&["cluster", "rotate"]);
    for key in
        (0..).take_while(|_| !hosts.iter().all(|host| host.log().contains("earlier epochs are closed")))
    {
        assert!(key < 300, "the epoch does not end");
        let label = format!("key-{key}");
        let began = Instant::now();
        hosts[key % 2].command(&["key", "suspend", &label]).run();
        for host in hosts {
            wait_until("the suspension arrives", || {
                host.run_for_json(&["key", "info", &label])["state"] == "suspended"
            });
        }
        cost.slowest_suspension = cost.slowest_suspension.max(began.elapsed());
        std::thread::sleep(Duration::from_secs(2));
    }
    cost.duration = since.elapsed();
    cost.processor_time = read_time() - time_before;
    cost.revisions = read_revision() - first_revision;
    cost
}

fn print_sizes(host: &ManagedHost) {
    for (name, process) in [("service", host.daemon()), ("etcd", host.etcd_process())] {
        let status = std::fs::read_to_string(format!("/proc/{}/status", process.expect("a process").pid));
        let status = status.expect("the process's status");
        for field in ["VmHWM", "RssAnon"] {
            println!(
                "  {name}: {}",
                status.lines().find(|line| line.starts_with(field)).expect("its memory")
            );
        }
    }
    let files = ["token.db", "token.etcd/work/data/member/snap", "token.etcd/work/data/member/wal"];
    print!("{}", Command::new("du").arg("-sm").args(files).current_dir(host.directory()).expect_success());
}
