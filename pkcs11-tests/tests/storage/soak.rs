//! Stress test on one host: multi-threaded processes log in to one token, create and destroy keys, and are killed at
//! random. Afterwards, every change that returned `CKR_OK` must be present, and logins with the correct password must
//! not have caused a lockout. `ci/soak` runs it for minutes. `SOAK_SECONDS` sets the duration, and `SOAK_SEED` the
//! random seed.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::role;
use pkcs11_tests::seeded_rng::{SeededRng, env_setting};
use pkcs11_tests::{Module, PIN, RW, call, cheap_config};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use std::ptr::null_mut;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

const WORKER_PROCESS_COUNT: usize = 8;
const THREADS_PER_WORKER: usize = 4;
/// The minimum number of killed processes, and of created keys. The stress test runs past its time limit until both are
/// reached.
const MIN_KILLS_AND_KEYS: (usize, usize) = (8, 50);

/// The prefix of every key's label.
const LABEL_PREFIX: &str = "storm-";

/// Reports an event to the parent process. It is a single write, so a kill cannot truncate it.
fn report_event(word: &str, label: &str) {
    std::io::stdout().write_all(format!("{word} {label}\n").as_bytes()).expect("a pipe");
}

/// Generates keys in an endless loop, and destroys every third. No other thread uses these labels.
fn churn_keys(module: &Module, name: &str) {
    let session = module.session(RW).expect("C_OpenSession");
    for round in 0.. {
        let label = format!("{name}-{round}");
        let template = [number(CKA_VALUE_LEN, 32), yes(CKA_TOKEN), bytes(CKA_LABEL, label.as_bytes())];
        let key = module.generate(session, CKM_AES_KEY_GEN, &template).expect("C_GenerateKey");
        report_event("made", &label);
        if round % 3 == 2 {
            // If the process is killed during this call, the key may or may not exist.
            report_event("ending", &label);
            assert_eq!(module.destroy(session, key), Ok(()));
            report_event("ended", &label);
        }
    }
}

#[test]
#[ignore = "a process of the storm"]
fn role_worker() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    let session = module.session(RW).expect("C_OpenSession");
    module.login(session, CKU_USER, PIN).expect("the right PIN");
    let process = std::process::id();
    std::thread::scope(|scope| {
        for thread in 0..THREADS_PER_WORKER {
            let module = &module;
            scope.spawn(move || churn_keys(module, &format!("{LABEL_PREFIX}{process}-{thread}")));
        }
    });
}

/// Starts a worker process. Its output lines are sent to the channel, including those written just before it is killed.
fn spawn_worker(config: &Path, sender: &Sender<String>) -> Child {
    let mut child = role::command("role_worker")
        .env("STRONGROOM_CONFIG", config)
        .stdout(Stdio::piped())
        .spawn()
        .expect("a process");
    let (output, sender) = (child.stdout.take().expect("stdout"), sender.clone());
    std::thread::spawn(move || {
        for line in BufReader::new(output).lines() {
            sender.send(line.expect("text")).expect("the receiver should still exist");
        }
    });
    child
}

/// The labels of the keys that the worker processes reported as created or destroyed.
#[derive(Default)]
struct WorkerReports {
    created: BTreeSet<String>,
    /// Keys whose destruction was in progress, so they may or may not exist.
    destroying: BTreeSet<String>,
    destroyed: BTreeSet<String>,
}

impl WorkerReports {
    fn record(&mut self, lines: impl Iterator<Item = String>) {
        for line in lines {
            // Skip lines that are not worker reports, such as the test harness's own output.
            let Some((word, label)) = line.split_once(' ') else { continue };
            let label = label.to_owned();
            match word {
                "made" => drop(self.created.insert(label)),
                "ending" => drop(self.created.remove(&label) && self.destroying.insert(label)),
                "ended" => drop(self.destroying.remove(&label) && self.destroyed.insert(label)),
                _ => assert!(!line.contains("panicked"), "{line}"),
            }
        }
    }
}

/// Kills and restarts workers until the time is up. Returns how many were killed.
fn run_stress_test(config: &Path, rng: &mut SeededRng, reports: &mut WorkerReports) -> usize {
    let (sender, receiver): (Sender<String>, Receiver<String>) = channel();
    let end = Instant::now() + Duration::from_secs(env_setting("SOAK_SECONDS", 5));
    let mut running: Vec<Child> = (0..WORKER_PROCESS_COUNT).map(|_| spawn_worker(config, &sender)).collect();
    let mut killed = 0;
    let kill = |child: &mut Child| {
        assert!(
            child.try_wait().expect("the process status").is_none(),
            "a worker exited before it was killed"
        );
        child.kill().expect("kill -9");
        child.wait().expect("wait for the process to exit");
    };
    while Instant::now() < end
        || killed < MIN_KILLS_AND_KEYS.0
        || reports.created.len() < MIN_KILLS_AND_KEYS.1
    {
        std::thread::sleep(Duration::from_millis(rng.next_below(600) as u64));
        reports.record(receiver.try_iter());
        let one = &mut running[rng.next_below(WORKER_PROCESS_COUNT)];
        kill(one);
        killed += 1;
        *one = spawn_worker(config, &sender);
    }
    running.iter_mut().for_each(kill);
    drop(sender);
    reports.record(receiver.iter());
    killed + WORKER_PROCESS_COUNT
}

/// Returns the labels of all secret keys in the token.
fn list_secret_key_labels(module: &Module, session: CK_SESSION_HANDLE) -> Vec<String> {
    let keys = module.find(session, &[number(CKA_CLASS, CKO_SECRET_KEY)]).expect("C_FindObjects");
    let label = |key| module.attribute(session, key, CKA_LABEL).expect("CKA_LABEL");
    keys.into_iter().map(|key| String::from_utf8(label(key)).expect("text")).collect()
}

#[test]
fn killed_processes_cause_no_data_loss_or_lockout() {
    let seed = env_setting("SOAK_SEED", 1);
    println!("SOAK_SEED={seed}");
    let (_directory, config) = cheap_config();
    let module = Module::load();
    module.initialize(&config).expect("C_Initialize");
    module.create_token();
    let mut reports = WorkerReports::default();
    let killed = run_stress_test(&config, &mut SeededRng(seed), &mut reports);
    let session = module.user();
    let stored_labels = list_secret_key_labels(&module, session);
    let once: BTreeSet<_> = stored_labels.iter().cloned().collect();
    assert_eq!(stored_labels.len(), once.len(), "a key label occurs twice");
    println!("{killed} kills; {} keys made, {} destroyed", reports.created.len(), reports.destroyed.len());
    let lost: Vec<_> = reports.created.difference(&once).collect();
    assert!(lost.is_empty(), "keys that were created with CKR_OK are lost: {lost:?}");
    let back: Vec<_> = reports.destroyed.intersection(&once).collect();
    assert!(back.is_empty(), "destroyed keys still exist: {back:?}");
    // There may be more keys than were reported: at most one for each thread that was killed before its report.
    let unreported =
        stored_labels.len() - reports.created.len() - reports.destroying.intersection(&once).count();
    assert!(unreported <= killed * THREADS_PER_WORKER, "too many unreported keys: {unreported}");
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    cli::command(&config, &["verify"]).expect_success();
}
