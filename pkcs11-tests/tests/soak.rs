//! Stress test on one host: multi-threaded processes log in to one token, create and destroy keys, and are killed at
//! random. Afterwards, every change that returned `CKR_OK` must be present, and logins with the correct password must
//! not have caused a lockout. `ci/soak` runs it for minutes. `SOAK_SECONDS` sets the duration, and `SOAK_SEED` the
//! random seed.

use cryptoki_sys::*;
use pkcs11_tests::chance::{Chance, setting};
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::{Module, PIN, RW, call, cheap_config, tool_path};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::ptr::null_mut;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

const PROCESSES: usize = 8;
const THREADS: usize = 4;
/// The minimum numbers of killed processes and of created keys. A shorter run proves nothing, so the test continues
/// until both are reached.
const LEAST: (usize, usize) = (8, 50);

/// The prefix of every key's label.
const LABEL: &str = "storm-";

/// Reports an event to the parent process. It is a single write, so a kill cannot truncate it.
fn say(word: &str, label: &str) {
    std::io::stdout().write_all(format!("{word} {label}\n").as_bytes()).expect("a pipe");
}

/// Generates keys in an endless loop, and destroys every third. No other thread uses these labels.
fn work(module: &Module, name: &str) {
    let session = module.session(RW).expect("C_OpenSession");
    for round in 0.. {
        let label = format!("{name}-{round}");
        let template = [number(CKA_VALUE_LEN, 32), yes(CKA_TOKEN), bytes(CKA_LABEL, label.as_bytes())];
        let key = module.generate(session, CKM_AES_KEY_GEN, &template).expect("C_GenerateKey");
        say("made", &label);
        if round % 3 == 2 {
            // If the process is killed during this call, the key may or may not exist.
            say("ending", &label);
            assert_eq!(module.destroy(session, key), Ok(()));
            say("ended", &label);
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
        for thread in 0..THREADS {
            let module = &module;
            scope.spawn(move || work(module, &format!("{LABEL}{process}-{thread}")));
        }
    });
}

/// Starts a worker process. Its output lines are sent to the channel, including those written just before it is killed.
fn begin(config: &Path, said: &Sender<String>) -> Child {
    let mut child = Command::new(std::env::current_exe().expect("this program"))
        .args(["--exact", "role_worker", "--ignored", "--nocapture", "--test-threads=1"])
        .env("STRONGROOM_CONFIG", config)
        .stdout(Stdio::piped())
        .spawn()
        .expect("a process");
    let (output, said) = (child.stdout.take().expect("stdout"), said.clone());
    std::thread::spawn(move || {
        for line in BufReader::new(output).lines() {
            said.send(line.expect("text")).expect("the storm");
        }
    });
    child
}

/// What the processes reported about their keys.
#[derive(Default)]
struct Told {
    made: BTreeSet<String>,
    /// Keys whose destruction was in progress, so they may or may not exist.
    ending: BTreeSet<String>,
    ended: BTreeSet<String>,
}

impl Told {
    fn hear(&mut self, lines: impl Iterator<Item = String>) {
        for line in lines {
            // Other lines come from the test harness.
            let Some((word, label)) = line.split_once(' ') else { continue };
            let label = label.to_owned();
            match word {
                "made" => drop(self.made.insert(label)),
                "ending" => drop(self.made.remove(&label) && self.ending.insert(label)),
                "ended" => drop(self.ending.remove(&label) && self.ended.insert(label)),
                _ => assert!(!line.contains("panicked"), "{line}"),
            }
        }
    }
}

/// Kills and restarts workers until the time is up. Returns how many were killed.
fn storm(config: &Path, chance: &mut Chance, told: &mut Told) -> usize {
    let (said, heard): (Sender<String>, Receiver<String>) = channel();
    let end = Instant::now() + Duration::from_secs(setting("SOAK_SECONDS", 5));
    let mut running: Vec<Child> = (0..PROCESSES).map(|_| begin(config, &said)).collect();
    let mut killed = 0;
    let kill = |child: &mut Child| {
        assert!(child.try_wait().expect("its state").is_none(), "a process ended by itself");
        child.kill().expect("kill -9");
        child.wait().expect("its end");
    };
    while Instant::now() < end || killed < LEAST.0 || told.made.len() < LEAST.1 {
        std::thread::sleep(Duration::from_millis(chance.below(600) as u64));
        told.hear(heard.try_iter());
        let one = &mut running[chance.below(PROCESSES)];
        kill(one);
        killed += 1;
        *one = begin(config, &said);
    }
    running.iter_mut().for_each(kill);
    drop(said);
    told.hear(heard.iter());
    killed + PROCESSES
}

/// Returns the labels of all secret keys in the token.
fn labels(module: &Module, session: CK_SESSION_HANDLE) -> Vec<String> {
    let keys = module.find(session, &[number(CKA_CLASS, CKO_SECRET_KEY)]).expect("C_FindObjects");
    let label = |key| module.attribute(session, key, CKA_LABEL).expect("CKA_LABEL");
    keys.into_iter().map(|key| String::from_utf8(label(key)).expect("text")).collect()
}

#[test]
fn killed_processes_lose_nothing_and_lock_nobody() {
    let seed = setting("SOAK_SEED", 1);
    println!("SOAK_SEED={seed}");
    let (_folder, config) = cheap_config();
    let module = Module::load();
    module.initialize(&config).expect("C_Initialize");
    module.make_token();
    let mut told = Told::default();
    let killed = storm(&config, &mut Chance(seed), &mut told);
    let session = module.user();
    let there = labels(&module, session);
    let once: BTreeSet<_> = there.iter().cloned().collect();
    assert_eq!(there.len(), once.len(), "a key is there twice");
    println!("{killed} kills; {} keys made, {} destroyed", told.made.len(), told.ended.len());
    let lost: Vec<_> = told.made.difference(&once).collect();
    assert!(lost.is_empty(), "keys that were answered with CKR_OK are lost: {lost:?}");
    let back: Vec<_> = told.ended.intersection(&once).collect();
    assert!(back.is_empty(), "destroyed keys are there: {back:?}");
    // There may be more keys than were reported: at most one for each thread that was killed before its report.
    let silent = there.len() - told.made.len() - told.ending.intersection(&once).count();
    assert!(silent <= killed * THREADS, "{silent} keys of nobody");
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    let verified =
        Command::new(tool_path()).arg("--config").arg(&config).arg("verify").output().expect("verify");
    assert!(verified.status.success(), "{}", String::from_utf8_lossy(&verified.stdout));
}
