//! Performance regression tests: they count the instructions of the most frequent calls with callgrind, and fail if a call
//! exceeds its ceiling, or if the build under test has none. Unlike times, these counts do not depend on the machine.

// The `call!` macro is only a shorthand for tests, so it may expand its arguments inside an unsafe block.
#![allow(clippy::macro_metavars_in_unsafe)]

use cryptoki_sys::*;
use pkcs11_tests::cli::RunCommand;
use pkcs11_tests::keys::{P256, bytes, number, sign, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::service::Service;
use pkcs11_tests::{Module, PIN, Profile, RW, call, cheap_config, fixture, module_profile};
use std::process::Command;

const ROUNDS: u64 = 200;
const MAX_RETRIES: usize = 2;
const MAX_REMOTE_RETRIES: usize = 9;
const REPEATED_GCM: &str = "encrypt_repeatedly";
/// The lowest pass counts, because a busy machine polls more often, and each poll takes an encryption off the fast path.
const REPEATED_GCM_PASSES: usize = 8;

/// The functions that poll the token file. Most calls reach them only once the last poll is 25 ms old, so the load of the
/// machine decides how often.
const POLLS: [&str; 2] = ["Token>::refresh_and_get_store", "Token>::check_ready"];

/// Returns how many of a call's instructions in [`POLLS`] are left out of its count.
fn polling_allowance(name: &str) -> u64 {
    match name {
        // A search always polls, so its ceiling limits the cost of a poll: about 22,000 instructions.
        "C_FindObjectsInit" => 0,
        // These run in short rounds, so their ceilings limit the frequency of polls.
        "C_OpenSession" | "C_GetSessionInfo" | "C_CloseSession" | REPEATED_GCM => 5_000,
        _ => u64::MAX,
    }
}

/// The maximum instruction count per call in the debug build, set 2 to 4% above the last measurement.
///
/// If you make a call cheaper, lower its limit. If you raise one, say why in the commit.
const INSTRUCTION_CEILINGS: &[(&str, u64)] = &[
    ("C_SignInit", 18_150),
    ("C_Sign", 204_000),
    ("C_EncryptInit", 19_250),
    ("C_Encrypt", 5_340),
    ("C_DigestInit", 3_790),
    ("C_Digest", 10_160),
    ("C_GenerateRandom", 4_390),
    ("C_FindObjectsInit", 190_000),
    ("C_FindObjects", 12_060),
    ("C_OpenSession", 4_860),
    ("C_CloseSession", 6_660),
    ("C_GetSessionInfo", 3_346),
    ("C_CreateObject", 55_200),
    // The limit for C_DestroyObject is the total for four calls, because each benchmark round destroys four objects.
    ("C_DestroyObject", 49_100),
    ("C_WrapKey", 26_900),
    ("C_UnwrapKey", 46_800),
    ("C_DeriveKey", 77_800),
    ("C_EncapsulateKey", 380_000),
    // This measures repeated logins of a user, not the first login in the process.
    ("C_Login", 560_000),
    // This measures the generation of a token key, not a session key.
    ("C_GenerateKey", 1_295_000),
    // C_EncryptInit and C_Encrypt together, when a session uses one key for AES-GCM again and again.
    (REPEATED_GCM, 10_000),
];

/// The workload that callgrind measures, run as a child process:
///
/// * P-256 signing, AES-GCM and SHA-256 of 64 bytes, 32 random bytes, a search by label, and opening and closing sessions;
/// * creating, unwrapping, deriving (HKDF), encapsulating and destroying session keys;
/// * repeated logins, token key generation, and repeated AES-GCM with one key.
#[test]
#[ignore = "the role that is counted"]
fn work() {
    let (module, session) = (&fixture().module, fixture().session);
    let (pair, aes) = (module.generate_ec_pair(session, P256), module.generate_aes_key(session));
    let label = bytes(CKA_LABEL, b"one of many");
    let stored = [number(CKA_VALUE_LEN, 32), yes(CKA_TOKEN), label.clone()];
    module.generate(session, CKM_AES_KEY_GEN, &stored).expect("a token key");
    let secret = [
        number(CKA_CLASS, CKO_SECRET_KEY),
        number(CKA_KEY_TYPE, CKK_GENERIC_SECRET),
        bytes(CKA_VALUE, &[7; 32]),
    ];
    let wrapping = module.aes_wrapping_key(session);
    let inner = [number(CKA_VALUE_LEN, 32), yes(CKA_EXTRACTABLE)];
    let inner = module.generate(session, CKM_AES_KEY_GEN, &inner).expect("a key to wrap");
    let wrapped = module.wrap(session, mechanism(CKM_AES_KEY_WRAP), wrapping, inner).expect("wrapped");
    let new_aes = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)];
    let new_aes_32 = [&new_aes[..], &[number(CKA_VALUE_LEN, 32)]].concat();
    let base = module.generate_derivation_key(session);
    let kem = module.pair_with_parameter_set(session, CKM_ML_KEM_KEY_PAIR_GEN, CKP_ML_KEM_512);
    let (mut plain, mut sealed) = ([5u8; 64], [0u8; 80]);
    while_counting(&mut || {
        assert_eq!(sign(module, session, pair.private), CKR_OK);
        let (mut gcm, mut length) = (mechanism(CKM_AES_GCM), 80);
        assert_eq!(call!(module, C_EncryptInit, session, &mut gcm, aes), CKR_OK);
        let (data, out) = (plain.as_mut_ptr(), sealed.as_mut_ptr());
        assert_eq!(call!(module, C_Encrypt, session, data, 64, out, &mut length), CKR_OK);
        assert_eq!(call!(module, C_DigestInit, session, &mut mechanism(CKM_SHA256)), CKR_OK);
        assert_eq!(call!(module, C_Digest, session, data, 64, out, &mut 32), CKR_OK);
        assert_eq!(call!(module, C_GenerateRandom, session, out, 32), CKR_OK);
        assert_eq!(module.find(session, std::slice::from_ref(&label)).expect("a search").len(), 1);
        let made = module.create(session, &secret).expect("a secret");
        module.destroy(session, made).expect("C_DestroyObject");
        module.wrap(session, mechanism(CKM_AES_KEY_WRAP), wrapping, inner).expect("wrapped");
        let back = module.unwrap(session, mechanism(CKM_AES_KEY_WRAP), wrapping, &wrapped, &new_aes);
        let derived = module.derive(session, mechanism(CKM_HKDF_DERIVE), base, &new_aes_32);
        let (_, shared) = module.encapsulate(session, kem.public, &new_aes_32).expect("a shared key");
        for made in [back.expect("unwrapped"), derived.expect("derived"), shared] {
            module.destroy(session, made).expect("C_DestroyObject");
        }
    });
    // Short rounds keep the polls of these calls rare, even on a busy machine.
    while_counting(&mut || {
        let another = module.session(RW).expect("a session");
        let mut info = CK_SESSION_INFO::default();
        assert_eq!(call!(module, C_GetSessionInfo, another, &mut info), CKR_OK);
        assert_eq!(call!(module, C_CloseSession, another), CKR_OK);
    });
    // Measure logins and token key generation last, because C_Logout destroys the session keys used above.
    while_counting(&mut || {
        assert_eq!(call!(module, C_Logout, session), CKR_OK);
        module.login(session, CKU_USER, PIN).expect("a login");
    });
    while_counting(&mut || {
        module.generate(session, CKM_AES_KEY_GEN, &stored).expect("a token key");
    });
    for _ in 0..REPEATED_GCM_PASSES {
        let session = module.session(RW).expect("a session");
        let (aes, mut gcm) = (module.generate_aes_key(session), mechanism(CKM_AES_GCM));
        let mut encrypt = || {
            assert_eq!(call!(module, C_EncryptInit, session, &mut gcm, aes), CKR_OK);
            assert_eq!(
                call!(module, C_Encrypt, session, plain.as_mut_ptr(), 64, sealed.as_mut_ptr(), &mut 80),
                CKR_OK
            );
        };
        (0..2).for_each(|_| encrypt());
        encrypt_repeatedly(&mut encrypt);
    }
}

/// Callgrind starts a new file before this function, so that its calls are counted separately.
#[inline(never)]
#[unsafe(no_mangle)]
fn encrypt_repeatedly(round: &mut dyn FnMut()) {
    while_counting(round);
}

/// Callgrind counts only what runs inside this function. Setup, such as the first login, would outweigh everything
/// else.
#[inline(never)]
#[unsafe(no_mangle)]
fn while_counting(round: &mut dyn FnMut()) {
    (0..ROUNDS).for_each(|_| round());
}

/// Returns the instruction count per round in a line of the output of `callgrind_annotate`.
fn instructions_per_round(line: &str) -> u64 {
    let number: String = line.trim_start().chars().take_while(|c| *c != ' ').filter(|c| *c != ',').collect();
    number.parse::<u64>().expect("a number") / ROUNDS
}

/// Returns the inclusive instruction count of one call.
fn instructions_per_call(list: &str, function: &str) -> u64 {
    let ours = format!(":{function} [");
    let line = list.lines().find(|line| line.contains(&ours));
    instructions_per_round(line.unwrap_or_else(|| panic!("no {function}")))
}

/// Returns the instructions that one call spends in [`POLLS`], whose lines name their callers: `poll'caller'…`.
fn polling_instructions_per_call(list: &str, function: &str) -> u64 {
    let caller = format!("'{function}'");
    let is_poll = |line: &&str| POLLS.iter().any(|poll| line.contains(&format!("{poll}'")));
    list.lines().filter(is_poll).filter(|line| line.contains(&caller)).map(instructions_per_round).sum()
}

/// Runs [`work`] under callgrind, and returns the count for each row of [`INSTRUCTION_CEILINGS`].
fn measure_instruction_counts() -> Vec<u64> {
    let directory = tempfile::tempdir().expect("temporary directory");
    let out = directory.path().join("counts");
    let run = |program: &str, arguments: &[&str]| {
        let output =
            Command::new(program).args(arguments).output().unwrap_or_else(|e| panic!("{program}: {e}"));
        assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("text")
    };
    let this = std::env::current_exe().expect("this program");
    let to = format!("--callgrind-out-file={}", out.display());
    let role = pkcs11_tests::role::arguments("work");
    let role = role.each_ref().map(String::as_str);
    let counts = "--toggle-collect=while_counting";
    let split = format!("--dump-before={REPEATED_GCM}");
    let callers = POLLS.map(|poll| format!("--separate-callers40=*{poll}"));
    let options = ["--tool=callgrind", counts, &split, &callers[0], &callers[1], &to];
    run("valgrind", &[&options[..], &[this.to_str().expect("path")], &role].concat());
    let files =
        (1..=REPEATED_GCM_PASSES).map(|part| out.with_extension(part.to_string())).chain([out.clone()]);
    let lists: Vec<String> = files
        .map(|out| {
            run(
                "callgrind_annotate",
                &["--inclusive=yes", "--threshold=100", "--auto=no", out.to_str().expect("path")],
            )
        })
        .collect();
    let count = |name: &str| {
        let (lists, functions) = match name {
            REPEATED_GCM => (&lists[1..], &["C_EncryptInit", "C_Encrypt"][..]),
            _ => (&lists[..1], &[name][..]),
        };
        let counts = lists.iter().map(|list| {
            let sum =
                |of: fn(&str, &str) -> u64| functions.iter().map(|function| of(list, function)).sum::<u64>();
            sum(instructions_per_call) - sum(polling_instructions_per_call).min(polling_allowance(name))
        });
        counts.min().expect("a pass")
    };
    INSTRUCTION_CEILINGS.iter().map(|(name, _)| count(name)).collect()
}

#[test]
fn no_call_takes_more_instructions_than_before() {
    assert_eq!(module_profile(), Some(Profile::Debug), "only the debug build has these ceilings");
    let exceeds =
        |counts: &[u64]| counts.iter().zip(INSTRUCTION_CEILINGS).any(|(count, (_, ceiling))| count > ceiling);
    let mut lowest = measure_instruction_counts();
    // Retry and keep the lowest counts. A busy machine adds instructions by causing extra polls of the token file,
    // whereas a real regression shows in every run.
    for _ in 0..MAX_RETRIES {
        if exceeds(&lowest) {
            lowest =
                lowest.into_iter().zip(measure_instruction_counts()).map(|(old, new)| old.min(new)).collect();
        }
    }
    for (count, (name, ceiling)) in lowest.iter().zip(INSTRUCTION_CEILINGS) {
        println!("{name}: {count} of {ceiling}");
    }
    assert!(!exceeds(&lowest), "a call takes more instructions than its ceiling");
}

#[test]
#[ignore = "the role that is counted"]
fn remote_work() {
    let (_directory, config) = cheap_config();
    let (service, module) = (Service::start(&config), Module::load());
    module.initialize(&service.client).expect("C_Initialize");
    module.create_token();
    let (session, public) = (module.user(), [bytes(CKA_EC_PARAMS, P256)]);
    let pair = module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &[yes(CKA_TOKEN), yes(CKA_SIGN)]);
    let key = pair.expect("a key pair").private;
    let mut round = || assert_eq!(sign(&module, session, key), CKR_OK);
    (0..ROUNDS).for_each(|_| round());
    while_counting(&mut round);
}

/// Runs [`remote_work`] under callgrind, and returns the instructions of one signature.
fn measure_remote_signature() -> u64 {
    let directory = tempfile::tempdir().expect("temporary directory");
    let out = directory.path().join("counts");
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=callgrind", "--toggle-collect=while_counting"]);
    valgrind
        .arg(format!("--callgrind-out-file={}", out.display()))
        .arg(std::env::current_exe().expect("this program"));
    valgrind.args(pkcs11_tests::role::arguments("remote_work")).expect_success();
    let list = Command::new("callgrind_annotate")
        .args(["--inclusive=yes", "--threshold=100", "--auto=no"])
        .arg(out)
        .expect_success();
    instructions_per_call(&list, "C_SignInit") + instructions_per_call(&list, "C_Sign")
}

#[test]
fn client_of_a_socket_signs_within_its_ceiling() {
    let ceiling = match module_profile() {
        Some(Profile::Debug) => 110_000,
        Some(Profile::Shipped) => 12_100,
        other => panic!("only the debug build and the shipped build have a ceiling, not {other:?}"),
    };
    // The client spins until the response arrives, which adds up to 1,000 instructions, depending on the scheduler. A real
    // regression shows in every run.
    let mut lowest = measure_remote_signature();
    for _ in 0..MAX_REMOTE_RETRIES {
        if lowest > ceiling {
            lowest = lowest.min(measure_remote_signature());
        }
    }
    println!("a signature at the socket: {lowest} of {ceiling}");
    assert!(lowest <= ceiling, "{lowest} instructions");
}
