//! Fuzzes mechanism parameters: passes malformed parameters of every mechanism to every function that takes a
//! mechanism. The return code must be a permitted one, and nothing may crash. The calls run in a child process, so that
//! a crash is detected and its case can be reported. `ci/fuzz` runs this for longer. `PARAMETERS_SECONDS` sets the
//! least duration, and `PARAMETERS_SEED` the random seed.

mod parameters {
    pub mod calls;
    pub mod codes;
    pub mod image;
    pub mod keys;
    pub mod messages;
}

use cryptoki_sys::*;
use parameters::calls::{self, CALLS, Call};
use parameters::codes::is_permitted;
use parameters::image::{ParameterImage, ParameterRegion};
use parameters::keys::{KeyKind, KeyPool};
use parameters::messages;
use pkcs11_tests::ike::{ike, ike_prf};
use pkcs11_tests::seeded_rng::{SeededRng, env_setting};
use pkcs11_tests::{call, params, relaxed_fixture as fixture};
use std::io::Write;
use std::path::Path;
use std::ptr::null_mut;
use std::time::{Duration, Instant};

#[test]
fn malformed_parameters_return_a_permitted_code() {
    let seed = env_setting("PARAMETERS_SEED", env_setting("TEST_SEED", 1));
    println!("PARAMETERS_SEED={seed}");
    let directory = tempfile::tempdir().expect("temporary directory");
    let at = directory.path().join("case");
    let child = std::process::Command::new(std::env::current_exe().expect("path of the current executable"))
        .args(["--ignored", "--exact", "storm", "--nocapture"])
        .env("PARAMETERS_SEED", seed.to_string())
        .env("PARAMETERS_CASE", &at)
        .output()
        .expect("the child");
    let text = String::from_utf8_lossy(&child.stdout);
    println!("{text}");
    let case = std::fs::read_to_string(&at).unwrap_or_default();
    let output = String::from_utf8_lossy(&child.stderr);
    assert!(child.status.success(), "seed {seed}: {} at {case}\n{output}", child.status);
    assert!(text.contains("cases"), "nothing ran: {text}");
}

/// Returns every mechanism with a valid parameter. `secret` is the second key for mechanisms that combine two.
fn list_valid_mechanisms(secret: CK_OBJECT_HANDLE) -> Vec<(CK_MECHANISM_TYPE, ParameterImage)> {
    let (module, mut count) = (&fixture().module, 0);
    assert_eq!(call!(module, C_GetMechanismList, 0, null_mut(), &mut count), CKR_OK);
    let mut kinds = vec![0; count as usize];
    assert_eq!(call!(module, C_GetMechanismList, 0, kinds.as_mut_ptr(), &mut count), CKR_OK);
    let valid = |kind| match kind {
        CKM_CONCATENATE_BASE_AND_KEY => params::with(kind, secret),
        CKM_IKE1_PRF_DERIVE => ike(kind, secret),
        // The derived key has 16 bytes, and this mechanism requires a PRF whose output is exactly as long.
        CKM_IKE_PRF_DERIVE => ike_prf(CKM_AES_CMAC, false, None, [b"a nonce", b"another"]),
        _ => params::any_mechanism(kind),
    };
    kinds.into_iter().map(|kind| (kind, ParameterImage::of(&valid(kind)))).collect()
}

/// Randomly mutates the valid mechanism parameter, writes it into the memory `region`, and returns a mechanism that
/// points to it.
fn mutated_mechanism(
    valid: &ParameterImage,
    region: &mut ParameterRegion,
    kind: CK_MECHANISM_TYPE,
    rng: &mut SeededRng,
) -> CK_MECHANISM {
    let mut image = valid.clone();
    for _ in 0..rng.next_below(4) {
        image.mutate(rng);
    }
    image.cap_iterations(kind);
    let length = image.length() as CK_ULONG;
    // Do not claim a larger, word-aligned size. The module might take it for a different struct layout, and dereference
    // integers as pointers.
    let harmless = |size: &CK_ULONG| *size <= length || !size.is_multiple_of(size_of::<usize>() as CK_ULONG);
    let size = match rng.next_below(8) {
        0 => Some(rng.next_below(200) as CK_ULONG).filter(harmless).unwrap_or(length),
        1 => rng.choose(&[0, 1, 1 << 31, CK_ULONG::MAX]),
        _ => length,
    };
    let offset = rng.choose(&[0, 0, 0, 1, 4]);
    let pointer = if rng.next_below(20) == 0 { null_mut() } else { region.write_image(&image, offset) };
    CK_MECHANISM { mechanism: kind, pParameter: pointer.cast(), ulParameterLen: size }
}

/// A fuzz target: a mechanism with a valid parameter, and a function to call with it.
struct FuzzTarget {
    kind: CK_MECHANISM_TYPE,
    valid: ParameterImage,
    call: &'static Call,
    /// The kind of key that the function accepts with the valid parameter, or `None` if it accepts no test key.
    key: Option<KeyKind>,
}

/// Combines each mechanism with each function.
fn build_fuzz_targets(
    valid: Vec<(CK_MECHANISM_TYPE, ParameterImage)>,
    calls: &'static [Call],
    (keys, session): (&KeyPool, CK_SESSION_HANDLE),
    region: &mut ParameterRegion,
) -> Vec<FuzzTarget> {
    let mut subjects = Vec::new();
    for (kind, valid) in valid {
        for call in calls {
            let (pointer, size) = (region.write_image(&valid, 0).cast(), valid.length() as CK_ULONG);
            let with = CK_MECHANISM { mechanism: kind, pParameter: pointer, ulParameterLen: size };
            let key = keys.accepted_kind(session, call, with);
            subjects.push(FuzzTarget { kind, valid: valid.clone(), call, key });
        }
    }
    subjects
}

#[test]
#[ignore = "the child of the other"]
fn storm() {
    let seed = env_setting("PARAMETERS_SEED", 1);
    let duration = Duration::from_secs(env_setting("PARAMETERS_SECONDS", 0));
    // A number rather than a time, so that every machine runs the same cases.
    let min_cases = if pkcs11_tests::service::is_requested() { 50_000 } else { 250_000 };
    let at = std::env::var("PARAMETERS_CASE").expect("PARAMETERS_CASE");
    let mut file = std::fs::File::create(Path::new(&at)).expect("case file");
    let (mut rng, mut region) = (SeededRng(seed), ParameterRegion::new());
    let (keys, session) = (KeyPool::new(), fixture().open());
    let of_messages = messages::AEAD_MECHANISMS
        .map(|kind| (kind, ParameterImage::of(&messages::valid_parameter(kind))))
        .to_vec();
    let subjects = [
        build_fuzz_targets(
            list_valid_mechanisms(calls::wrappable_key(session)),
            &CALLS,
            (&keys, session),
            &mut region,
        ),
        build_fuzz_targets(of_messages, &messages::CALLS, (&keys, session), &mut region),
    ];
    // Count the (function, mechanism) pairs that accept one of the test keys.
    let usable = subjects.iter().flatten().filter(|subject| subject.key.is_some()).count();
    assert!(usable > 300, "only {usable} functions and mechanisms have a key that fits");
    let (begun, mut cases, mut accepted) = (Instant::now(), 0u64, 0u64);
    while cases < min_cases || begun.elapsed() < duration {
        let some = &subjects[usize::from(rng.next_below(5) == 0)];
        let FuzzTarget { kind, valid, call, key } = &some[rng.next_below(some.len())];
        let mut with = mutated_mechanism(valid, &mut region, *kind, &mut rng);
        let what = format!("case {cases}: {} of {kind:#x}, {} bytes", call.name, with.ulParameterLen);
        write_case(&mut file, &what);
        let code = (call.run)(session, &mut with, keys.random_key(*key, &mut rng));
        assert!(is_permitted(call, key.is_some(), code), "seed {seed}, {what} gave {code:#x}");
        (cases, accepted) = (cases + 1, accepted + u64::from(code == CKR_OK));
    }
    println!("{cases} cases, {accepted} taken");
    assert!(accepted > 0 && accepted < cases, "{accepted} of {cases}");
}

/// Records the current case in a file, so that it can be reported after a crash.
fn write_case(file: &mut std::fs::File, text: &str) {
    use std::os::unix::fs::FileExt;
    file.write_all_at(format!("{text:120}").as_bytes(), 0).expect("case file");
    file.flush().expect("case file");
}
