//! `strongroom bench`: measures the token's throughput on this machine. `ci/bench` compares it with other tokens.

use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output};
use cryptoki_sys::*;
use serde::Serialize;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use strongroom_base::error::Result;
use strongroom_crypto::{Curve, Edwards};
use strongroom_model::Purpose;
use strongroom_model::mechanism::Params;
use strongroom_model::object::{Template, Value};
use strongroom_model::token::Handle;
use strongroom_operations::parameters::find_mechanism;
use strongroom_session::{Library, OperationOutput};

/// The number of persistent keys (`CKA_TOKEN`) that the benchmark creates to measure write throughput.
const STORED_KEY_COUNT: usize = 20;

#[derive(clap::Args)]
pub(crate) struct Bench {
    /// How many threads work at once [default: one for each processor].
    #[arg(long, value_name = "NUMBER")]
    threads: Option<NonZeroUsize>,
    /// How long each operation is measured.
    #[arg(long, value_name = "SECONDS", default_value_t = 0.5)]
    seconds: f32,
}

#[derive(Serialize)]
struct BenchmarkRow {
    work: &'static str,
    per_second: u64,
    by_all_threads: Option<u64>,
}

/// One operation to benchmark. It is invoked in the same way as an application would invoke it.
struct Benchmark {
    work: &'static str,
    /// The key generation mechanism and template; `None` for a digest, which has no key.
    key_generation: Option<(&'static str, Template)>,
    purpose: Purpose,
    mechanism: &'static str,
    size: usize,
}

fn list_benchmarks() -> Vec<Benchmark> {
    let sign = |work, key_generation, kind, mechanism| Benchmark {
        work,
        key_generation: Some((key_generation, vec![kind])),
        purpose: Purpose::Sign,
        mechanism,
        size: 32,
    };
    let rsa = |bits| (CKA_MODULUS_BITS, Value::Ulong(bits));
    let curve = |oid: &[u8]| (CKA_EC_PARAMS, Value::Bytes(oid.to_vec()));
    let (p256, p384) = (curve(Curve::P256.oid_der()), curve(Curve::P384.oid_der()));
    let set = (CKA_PARAMETER_SET, Value::Ulong(CKP_ML_DSA_65));
    let length = vec![(CKA_VALUE_LEN, Value::Ulong(32))];
    let aes = |work, size| Benchmark {
        work,
        key_generation: Some(("aes-key-gen", length.clone())),
        purpose: Purpose::Encrypt,
        mechanism: "aes-gcm",
        size,
    };
    vec![
        sign("RSA-2048 sign", "rsa-pkcs-key-pair-gen", rsa(2048), "sha256-rsa-pkcs"),
        sign("RSA-4096 sign", "rsa-pkcs-key-pair-gen", rsa(4096), "sha256-rsa-pkcs"),
        sign("P-256 sign", "ec-key-pair-gen", p256, "ecdsa-sha256"),
        sign("P-384 sign", "ec-key-pair-gen", p384, "ecdsa-sha384"),
        sign("Ed25519 sign", "ec-edwards-key-pair-gen", curve(Edwards::Ed25519.oid_der()), "eddsa"),
        sign("ML-DSA-65 sign", "ml-dsa-key-pair-gen", set, "ml-dsa"),
        aes("AES-256-GCM 1 KiB", 1 << 10),
        aes("AES-256-GCM 16 KiB", 16 << 10),
        Benchmark {
            work: "SHA-256 1 KiB",
            key_generation: None,
            purpose: Purpose::Digest,
            mechanism: "sha256",
            size: 1 << 10,
        },
    ]
}

impl Benchmark {
    /// Generates the session key that this benchmark signs or encrypts with.
    fn generate_session_key(
        &self,
        library: &Library,
        session: u64,
    ) -> std::result::Result<Option<Handle>, Failure> {
        let Some((key_generation, kind)) = &self.key_generation else { return Ok(None) };
        let with = |more: &[(u64, Value)]| [&kind[..], more].concat();
        let (key_generation, used) = (
            find_mechanism(key_generation)?,
            [(CKA_SIGN, Value::Bool(true)), (CKA_PRIVATE, Value::Bool(true))],
        );
        let made = match self.purpose {
            Purpose::Sign => {
                library.generate_key_pair(session, key_generation, Params::None, with(&[]), used.to_vec())?.1
            }
            _ => library.generate_key(
                session,
                key_generation,
                Params::None,
                with(&[(CKA_ENCRYPT, Value::Bool(true))]),
            )?,
        };
        Ok(Some(made))
    }

    /// Repeats the benchmarked operation until `stop` is set. Returns the number of completed operations.
    fn repeat_until_stopped(
        &self,
        library: &Library,
        session: u64,
        key: Option<Handle>,
        stop: &AtomicBool,
    ) -> Result<u64> {
        let mechanism =
            find_mechanism(self.mechanism).map_err(|_| strongroom_base::error::Error::MechanismInvalid)?;
        let (data, mut out, mut count) = (vec![5; self.size], vec![0; self.size + 4096], 0u64);
        while !stop.load(Ordering::Relaxed) {
            let mut params = match self.purpose {
                Purpose::Encrypt => {
                    let iv = [&session.to_le_bytes()[..4], &count.to_le_bytes()].concat();
                    Params::Gcm { iv: (&iv[..]).into(), aad: Vec::new(), tag_bits: 128 }
                }
                _ => Params::None,
            };
            library.start(session, self.purpose, mechanism, &mut params, key)?;
            let mut output = OperationOutput { buffer: Some(&mut out), length: 0 };
            library.run_single_part(session, self.purpose, &data, &mut output)?;
            count += 1;
        }
        Ok(count)
    }

    /// Runs the benchmarked operation for the duration `length`, with one thread per session. Returns the total
    /// operations per second.
    fn measure_rate(
        &self,
        library: &Library,
        sessions: &[u64],
        key: Option<Handle>,
        length: Duration,
    ) -> Result<u64> {
        let (stop, start) = (AtomicBool::new(false), Instant::now());
        let counts: Result<Vec<u64>> = std::thread::scope(|scope| {
            let work = |session: &u64| {
                let (session, stop) = (*session, &stop);
                scope.spawn(move || self.repeat_until_stopped(library, session, key, stop))
            };
            let threads: Vec<_> = sessions.iter().map(work).collect();
            std::thread::sleep(length);
            stop.store(true, Ordering::Relaxed);
            let ended = threads.into_iter().map(|thread| thread.join());
            ended.map(|count| count.unwrap_or(Err(strongroom_base::error::Error::GeneralError))).collect()
        });
        Ok((counts?.iter().sum::<u64>() as f64 / start.elapsed().as_secs_f64()) as u64)
    }
}

/// Measures how many persistent AES keys can be generated per second, including the durable write of each key. Destroys
/// the keys afterwards.
fn measure_key_storage(library: &Library, session: u64) -> std::result::Result<BenchmarkRow, Failure> {
    let template = vec![
        (CKA_VALUE_LEN, Value::Ulong(32)),
        (CKA_TOKEN, Value::Bool(true)),
        (CKA_LABEL, Value::Bytes(b"strongroom bench".to_vec())),
    ];
    let (start, key_generation) = (Instant::now(), find_mechanism("aes-key-gen")?);
    let made: Result<Vec<Handle>> = (0..STORED_KEY_COUNT)
        .map(|_| library.generate_key(session, key_generation, Params::None, template.clone()))
        .collect();
    let spent = start.elapsed();
    for key in made? {
        library.destroy_object(session, key)?;
    }
    let per_second = (STORED_KEY_COUNT as f64 / spent.as_secs_f64()) as u64;
    Ok(BenchmarkRow { work: "new AES key on the token", per_second, by_all_threads: None })
}

impl Run for Bench {
    fn run(&self, context: &mut Context) -> CommandResult {
        let length = Duration::try_from_secs_f32(self.seconds)
            .map_err(|_| Failure::usage("--seconds must be a number of seconds."))?;
        let threads = self.threads.or(std::thread::available_parallelism().ok()).map_or(1, NonZeroUsize::get);
        let own = context.log_in_crypto_user()?.session;
        let (slot, library) = (context.slot_id(), context.library()?);
        let mut sessions = vec![own];
        for _ in 1..threads {
            sessions.push(library.open_session(slot, true)?);
        }
        let mut rows = Vec::new();
        for task in list_benchmarks() {
            let key = task.generate_session_key(library, own)?;
            let per_second = task.measure_rate(library, &sessions[..1], key, length)?;
            let all =
                (threads > 1).then(|| task.measure_rate(library, &sessions, key, length)).transpose()?;
            rows.push(BenchmarkRow { work: task.work, per_second, by_all_threads: all });
            key.map_or(Ok(()), |key| library.destroy_object(own, key))?;
        }
        rows.push(measure_key_storage(library, own)?);
        for session in &sessions[1..] {
            library.close_session(*session)?;
        }
        Ok(Output::rows("rates", rows))
    }
}
