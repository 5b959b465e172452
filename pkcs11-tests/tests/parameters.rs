//! Fuzzes mechanism parameters: passes malformed parameters of every mechanism to every function that takes a
//! mechanism. The return code must be a permitted one, and nothing may crash. The calls run in a child process, so that
//! a crash is detected and its case can be reported. `ci/fuzz` runs this for longer. `PARAMETERS_SECONDS` sets the
//! duration, and `PARAMETERS_SEED` the random seed.

mod parameters {
    pub mod calls;
    pub mod codes;
    pub mod image;
    pub mod keys;
    pub mod messages;
}

use cryptoki_sys::*;
use parameters::calls::{self, CALLS, Call};
use parameters::codes::right;
use parameters::image::{Image, Region};
use parameters::keys::{Keys, Kind};
use parameters::messages;
use pkcs11_tests::chance::{Chance, setting};
use pkcs11_tests::ike::ike;
use pkcs11_tests::{call, loosened as fixture, params};
use std::io::Write;
use std::path::Path;
use std::ptr::null_mut;
use std::time::{Duration, Instant};

#[test]
fn spoiled_parameters_get_the_right_code() {
    let clock = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("a clock");
    let seed = setting("PARAMETERS_SEED", clock.as_nanos() as u64 % 1_000_000);
    println!("PARAMETERS_SEED={seed}");
    let folder = tempfile::tempdir().expect("folder");
    let at = folder.path().join("case");
    let child = std::process::Command::new(std::env::current_exe().expect("this program"))
        .args(["--ignored", "--exact", "storm", "--nocapture"])
        .env("PARAMETERS_SEED", seed.to_string())
        .env("PARAMETERS_CASE", &at)
        .output()
        .expect("the child");
    let text = String::from_utf8_lossy(&child.stdout);
    println!("{text}");
    let case = std::fs::read_to_string(&at).unwrap_or_default();
    let said = String::from_utf8_lossy(&child.stderr);
    assert!(child.status.success(), "seed {seed}: {} at {case}\n{said}", child.status);
    assert!(text.contains("cases"), "nothing ran: {text}");
}

/// Returns every mechanism with a valid parameter. `secret` is the second key for mechanisms that combine two.
fn mechanisms(secret: CK_OBJECT_HANDLE) -> Vec<(CK_MECHANISM_TYPE, Image)> {
    let (module, mut count) = (&fixture().module, 0);
    assert_eq!(call!(module, C_GetMechanismList, 0, null_mut(), &mut count), CKR_OK);
    let mut kinds = vec![0; count as usize];
    assert_eq!(call!(module, C_GetMechanismList, 0, kinds.as_mut_ptr(), &mut count), CKR_OK);
    let good = |kind| match kind {
        CKM_CONCATENATE_BASE_AND_KEY => params::with(kind, secret),
        CKM_IKE1_PRF_DERIVE => ike(kind, secret),
        _ => params::of_any(kind),
    };
    kinds.into_iter().map(|kind| (kind, Image::of(&good(kind)))).collect()
}

/// Mutates a valid parameter at random, and writes it into the region.
fn spoiled(good: &Image, region: &mut Region, kind: CK_MECHANISM_TYPE, chance: &mut Chance) -> CK_MECHANISM {
    let mut image = good.clone();
    for _ in 0..chance.below(4) {
        image.spoil(chance);
    }
    image.calm(kind);
    let length = image.length() as CK_ULONG;
    // The mechanism may also accept a longer structure, with pointers where this one has integers. So a size that is a
    // multiple of the word size must not exceed this structure's.
    let harmless = |size: &CK_ULONG| *size <= length || !size.is_multiple_of(size_of::<usize>() as CK_ULONG);
    let size = match chance.below(8) {
        0 => Some(chance.below(200) as CK_ULONG).filter(harmless).unwrap_or(length),
        1 => chance.one(&[0, 1, 1 << 31, CK_ULONG::MAX]),
        _ => length,
    };
    let offset = chance.one(&[0, 0, 0, 1, 4]);
    let pointer = if chance.below(20) == 0 { null_mut() } else { region.lay(&image, offset) };
    CK_MECHANISM { mechanism: kind, pParameter: pointer.cast(), ulParameterLen: size }
}

/// A fuzz target: a mechanism with a valid parameter, and a function to call with it.
struct Subject {
    kind: CK_MECHANISM_TYPE,
    good: Image,
    call: &'static Call,
    /// The kind of key that the function accepts with the good parameter.
    key: Option<Kind>,
}

/// Combines each mechanism with each function.
fn subjects(
    good: Vec<(CK_MECHANISM_TYPE, Image)>,
    calls: &'static [Call],
    (keys, session): (&Keys, CK_SESSION_HANDLE),
    region: &mut Region,
) -> Vec<Subject> {
    let mut subjects = Vec::new();
    for (kind, good) in good {
        for call in calls {
            let (place, size) = (region.lay(&good, 0).cast(), good.length() as CK_ULONG);
            let with = CK_MECHANISM { mechanism: kind, pParameter: place, ulParameterLen: size };
            let key = keys.fitting(session, call, with);
            subjects.push(Subject { kind, good: good.clone(), call, key });
        }
    }
    subjects
}

#[test]
#[ignore = "the child of the other"]
fn storm() {
    let seed = setting("PARAMETERS_SEED", 1);
    let patience = Duration::from_secs(setting("PARAMETERS_SECONDS", 6));
    let at = std::env::var("PARAMETERS_CASE").expect("PARAMETERS_CASE");
    let mut file = std::fs::File::create(Path::new(&at)).expect("case file");
    let (mut chance, mut region) = (Chance(seed), Region::new());
    let (keys, session) = (Keys::new(), fixture().open());
    let of_messages = messages::KINDS.map(|kind| (kind, Image::of(&messages::parameter(kind)))).to_vec();
    let subjects = [
        subjects(mechanisms(calls::wrapped(session)), &CALLS, (&keys, session), &mut region),
        subjects(of_messages, &messages::CALLS, (&keys, session), &mut region),
    ];
    // Counts the functions and mechanisms that work with one of the keys.
    let usable = subjects.iter().flatten().filter(|subject| subject.key.is_some()).count();
    assert!(usable > 300, "only {usable} functions and mechanisms have a key that fits");
    let (begun, mut cases, mut taken) = (Instant::now(), 0u64, 0u64);
    while begun.elapsed() < patience {
        let some = &subjects[usize::from(chance.below(5) == 0)];
        let Subject { kind, good, call, key } = &some[chance.below(some.len())];
        let mut with = spoiled(good, &mut region, *kind, &mut chance);
        let what = format!("case {cases}: {} of {kind:#x}, {} bytes", call.name, with.ulParameterLen);
        write_case(&mut file, &what);
        let code = (call.run)(session, &mut with, keys.one_of(*key, &mut chance));
        assert!(right(call, key.is_some(), code), "seed {seed}, {what} gave {code:#x}");
        (cases, taken) = (cases + 1, taken + u64::from(code == CKR_OK));
    }
    println!("{cases} cases, {taken} taken");
    assert!(taken > 0 && taken < cases, "{taken} of {cases}");
}

/// Records the current case in a file, so that it can be reported after a crash.
fn write_case(file: &mut std::fs::File, text: &str) {
    use std::os::unix::fs::FileExt;
    file.write_all_at(format!("{text:120}").as_bytes(), 0).expect("case file");
    file.flush().expect("case file");
}
