//! The work that is measured at each latency. Each function prepares without latency, and then takes one sample.

use crate::client::Client;
use cryptoki_sys::*;
use pkcs11_tests::cli::RunCommand;
use pkcs11_tests::keys::{bytes, number, sign, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::targets::milliseconds;
use pkcs11_tests::{Module, PIN, Result, call, check};
use std::process::Command;
use std::ptr::{addr_of_mut, null_mut};
use std::time::{Duration, Instant};

pub struct Sample {
    /// In the unit that the workload's name gives.
    pub value: f64,
    /// The round trips of one operation, unless several threads share the link.
    pub round_trips: Option<f64>,
}

pub struct Workload {
    pub name: &'static str,
    /// Takes the round-trip time, and how long to repeat a fast operation. Returns `None` if the client does not support
    /// the work.
    pub measure: fn(&Client<'_>, Duration, Duration) -> Option<Sample>,
}

pub const WORKLOADS: [Workload; 7] = [
    Workload { name: "OpenSSL's engine starts, finds a key and signs (ms)", measure: start_engine },
    Workload { name: "P-256 signature (ms)", measure: sign_once },
    Workload { name: "AES-GCM of 1 KiB (ms)", measure: encrypt_once },
    Workload { name: "Envelope: unwrap a key, encrypt, destroy it (ms)", measure: use_envelope },
    Workload { name: "64 new threads each sign once (ms)", measure: sign_on_new_threads::<64> },
    Workload { name: "8 threads (signatures per second)", measure: sign_on_threads::<8> },
    Workload { name: "64 threads (signatures per second)", measure: sign_on_threads::<64> },
];

/// Times a whole `openssl` process. nginx loads its key in the same way.
fn start_engine(client: &Client<'_>, latency: Duration, _: Duration) -> Option<Sample> {
    let digest = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&digest, [7; 32]).expect("write the digest");
    let key = format!("pkcs11:object=key-0;type=private;pin-value={}", String::from_utf8_lossy(PIN));
    let mut openssl = Command::new("openssl");
    openssl.args(["pkeyutl", "-sign", "-hexdump", "-engine", "pkcs11", "-keyform", "engine", "-inkey", &key]);
    openssl.arg("-in").arg(digest.path()).env("PKCS11_MODULE_PATH", &client.module_path);
    let (time, round_trips) = client.with_latency(latency, || time(|| drop(openssl.expect_success())));
    Some(Sample { value: milliseconds(time), round_trips: Some(round_trips as f64) })
}

fn time(work: impl FnOnce()) -> Duration {
    let start = Instant::now();
    work();
    start.elapsed()
}

/// Repeats the operation until `pass` has elapsed since `start`, and at least once. Returns the count.
fn repeat(start: Instant, pass: Duration, mut operation: impl FnMut() -> Result<()>) -> u32 {
    let mut count = 0;
    while count == 0 || start.elapsed() < pass {
        operation().expect("an operation");
        count += 1;
    }
    count
}

/// Measures the time of an operation that the program has performed before.
fn measure_repeated(
    client: &Client<'_>,
    latency: Duration,
    pass: Duration,
    mut operation: impl FnMut() -> Result<()>,
) -> Option<Sample> {
    match operation() {
        // p11-kit forwards only the mechanisms whose parameters it can serialise.
        Err(CKR_MECHANISM_INVALID) => return None,
        result => result.expect("an operation"),
    }
    let start = Instant::now();
    let (count, round_trips) = client.with_latency(latency, || repeat(start, pass, operation));
    let round_trips = Some(round_trips as f64 / f64::from(count));
    Some(Sample { value: milliseconds(start.elapsed() / count), round_trips })
}

fn find_signing_key(module: &Module, session: CK_SESSION_HANDLE) -> CK_OBJECT_HANDLE {
    module.find(session, &[bytes(CKA_LABEL, b"key-0"), number(CKA_CLASS, CKO_PRIVATE_KEY)]).expect("a search")
        [0]
}

/// Encrypts 1 KiB with AES-GCM and the next IV.
fn encrypt(
    module: &Module,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
    counter: &mut u128,
) -> Result<()> {
    *counter += 1;
    let mut iv = counter.to_le_bytes();
    let mut parameter = CK_GCM_PARAMS {
        pIv: iv.as_mut_ptr(),
        ulIvLen: 12,
        ulIvBits: 96,
        pAAD: null_mut(),
        ulAADLen: 0,
        ulTagBits: 128,
    };
    let mut gcm = CK_MECHANISM {
        mechanism: CKM_AES_GCM,
        pParameter: addr_of_mut!(parameter).cast(),
        ulParameterLen: size_of_val(&parameter) as CK_ULONG,
    };
    let (mut plaintext, mut ciphertext, mut length) = ([5; 1024], [0; 1040], 1040);
    check(call!(module, C_EncryptInit, session, &mut gcm, key))?;
    check(call!(
        module,
        C_Encrypt,
        session,
        plaintext.as_mut_ptr(),
        1024,
        ciphertext.as_mut_ptr(),
        &mut length
    ))
}

fn sign_once(client: &Client<'_>, latency: Duration, pass: Duration) -> Option<Sample> {
    client.with_login(|session| {
        let key = find_signing_key(&client.module, session);
        measure_repeated(client, latency, pass, || check(sign(&client.module, session, key)))
    })
}

fn encrypt_once(client: &Client<'_>, latency: Duration, pass: Duration) -> Option<Sample> {
    client.with_login(|session| {
        let (key, mut counter) = (client.module.aes_with_usages(session, &[CKA_ENCRYPT]), 0);
        measure_repeated(client, latency, pass, || encrypt(&client.module, session, key, &mut counter))
    })
}

fn use_envelope(client: &Client<'_>, latency: Duration, pass: Duration) -> Option<Sample> {
    let (module, key_wrap, mut counter) = (&client.module, mechanism(CKM_AES_KEY_WRAP), 0);
    client.with_login(|session| {
        let (wrapping_key, data_key) =
            (module.aes_wrapping_key(session), module.aes_with_usages(session, &[CKA_ENCRYPT]));
        let wrapped = module.wrap(session, key_wrap, wrapping_key, data_key);
        let template = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES), yes(CKA_ENCRYPT)];
        measure_repeated(client, latency, pass, || {
            let key = module.unwrap(
                session,
                key_wrap,
                wrapping_key,
                wrapped.as_ref().map_err(|code| *code)?,
                &template,
            )?;
            encrypt(module, session, key, &mut counter)?;
            module.destroy(session, key)
        })
    })
}

/// Runs `work` for each input on a thread of its own, and returns the results.
fn on_threads<I: Send, T: Send>(inputs: impl IntoIterator<Item = I>, work: impl Fn(I) -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = inputs.into_iter().map(|input| scope.spawn(move || work(input))).collect();
        threads.into_iter().map(|thread| thread.join().expect("join the thread")).collect()
    })
}

/// Lets each of `threads` new threads open a session and sign once. Returns the sessions.
fn open_and_sign(client: &Client<'_>, key: CK_OBJECT_HANDLE, threads: usize) -> Vec<CK_SESSION_HANDLE> {
    on_threads(0..threads, |_| {
        let session = client.open_session();
        assert_eq!(sign(&client.module, session, key), CKR_OK);
        session
    })
}

fn sign_on_new_threads<const THREADS: usize>(
    client: &Client<'_>,
    latency: Duration,
    _: Duration,
) -> Option<Sample> {
    client.with_login(|session| {
        let key = find_signing_key(&client.module, session);
        let (time, _) = client.with_latency(latency, || time(|| drop(open_and_sign(client, key, THREADS))));
        Some(Sample { value: milliseconds(time), round_trips: None })
    })
}

fn sign_on_threads<const THREADS: usize>(
    client: &Client<'_>,
    latency: Duration,
    pass: Duration,
) -> Option<Sample> {
    let module = &client.module;
    client.with_login(|session| {
        let key = find_signing_key(module, session);
        let sessions = open_and_sign(client, key, THREADS);
        // The pass must be long compared with a round trip, and with starting the threads.
        let pass = pass.max(Duration::from_millis(50)).max(5 * latency);
        let rate = || {
            let start = Instant::now();
            let counts =
                on_threads(&sessions, |session| repeat(start, pass, || check(sign(module, *session, key))));
            f64::from(counts.iter().sum::<u32>()) / start.elapsed().as_secs_f64()
        };
        // A client opens more connections only when calls overlap, so the first pass includes their handshakes.
        let (value, _) = client.with_latency(latency, || [rate(), rate()][1]);
        Some(Sample { value, round_trips: None })
    })
}
