//! Tests that a core dump of a process using the module would contain neither the PIN nor any key, both while the keys
//! are in use and afterwards.
//!
//! A child process uses the module, and masks its own copies of the secrets. It then scans its own memory: every
//! mapping that the kernel would write to a dump.

use cryptoki_sys::*;
use pkcs11_tests::keys::{P256, bytes, no, number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::role;
use pkcs11_tests::{Module, RW, SO_PIN, call, cheap_config, check};
use std::collections::BTreeMap;
use std::hint::black_box;
use std::io::{Read, Seek, SeekFrom};
use std::ptr::null_mut;
use std::sync::mpsc;

/// A secret that the test knows. It is masked, so that the search does not find this copy.
struct MaskedSecret {
    name: &'static str,
    bytes: Vec<u8>,
}

const MASK: u8 = 0xa5;

fn mask_secret(name: &'static str, plain: &mut [u8]) -> MaskedSecret {
    let bytes = plain.iter().map(|byte| byte ^ MASK).collect();
    wipe(plain);
    MaskedSecret { name, bytes }
}

fn wipe(plain: &mut [u8]) {
    for byte in plain {
        // SAFETY: `byte` is a valid mutable reference. The write is volatile so that the compiler does not remove it.
        unsafe { std::ptr::write_volatile(byte, 0) };
    }
}

impl MaskedSecret {
    fn unmask(&self) -> Vec<u8> {
        self.bytes.iter().map(|byte| black_box(*byte) ^ MASK).collect()
    }

    /// Whether `memory` starts with the first 16 bytes of the secret, in either byte order.
    fn matches_start_of(&self, memory: &[u8]) -> bool {
        let part = &self.bytes[..self.bytes.len().min(16)];
        let Some(memory) = memory.get(..part.len()) else { return false };
        let same = |(have, want): (&u8, &u8)| have ^ MASK == *want;
        memory.iter().zip(part).all(same) || memory.iter().rev().zip(part).all(same)
    }
}

/// Returns the mappings that a core dump would contain: those that are writable and not marked `dd` (do not dump).
fn dumpable_mappings() -> Vec<(usize, usize, String)> {
    let maps = std::fs::read_to_string("/proc/self/smaps").expect("smaps");
    let (mut found, mut range) = (Vec::new(), None);
    for line in maps.lines() {
        let mut words = line.split(' ');
        let first = words.next().unwrap_or_default();
        if let Some((start, end)) = first.split_once('-').filter(|_| !first.ends_with(':')) {
            let number = |text| usize::from_str_radix(text, 16).expect("an address");
            let writable = words.next().is_some_and(|bits| bits.starts_with("rw"));
            range = writable.then(|| (number(start), number(end), line.to_owned()));
        } else if line.starts_with("VmFlags") {
            found.extend(range.take().filter(|_| !line.contains(" dd")));
        }
    }
    found
}

/// Allocates a scan buffer that is excluded from dumps. Otherwise each scan would find the copies made by the previous
/// one.
fn allocate_undumpable_buffer(length: usize) -> &'static mut [u8] {
    let (protection, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: the slice covers a new anonymous mapping, which is never unmapped.
    unsafe {
        let start = libc::mmap(null_mut(), length, protection, flags, -1, 0);
        assert!(start != libc::MAP_FAILED && libc::madvise(start, length, libc::MADV_DONTDUMP) == 0);
        std::slice::from_raw_parts_mut(start.cast(), length)
    }
}

/// Returns each secret that a core dump would contain, with the mapping in which it was found.
fn find_leaks(secrets: &[MaskedSecret]) -> Vec<String> {
    const CHUNK_SIZE: usize = 1 << 20;
    // A table of the bytes that can start a secret, in either byte order. It lets the scan skip most positions.
    let mut first = [false; 256];
    for secret in secrets {
        for byte in [secret.bytes[0], secret.bytes[secret.bytes.len().min(16) - 1]] {
            first[usize::from(byte ^ MASK)] = true;
        }
    }
    let mut memory = std::fs::File::open("/proc/self/mem").expect("mem");
    let (mut found, buffer) = (BTreeMap::new(), allocate_undumpable_buffer(CHUNK_SIZE + 16));
    for (start, end, name) in dumpable_mappings() {
        for at in (start..end).step_by(CHUNK_SIZE) {
            let content = &mut buffer[..(CHUNK_SIZE + 16).min(end - at)];
            memory.seek(SeekFrom::Start(at as u64)).expect("seek");
            if memory.read_exact(content).is_err() {
                continue;
            }
            let likely =
                content.iter().take(CHUNK_SIZE).enumerate().filter(|(_, byte)| first[usize::from(**byte)]);
            for (at, _) in likely {
                for secret in secrets.iter().filter(|secret| secret.matches_start_of(&content[at..])) {
                    *found.entry(format!("{} in {name}", secret.name)).or_insert(0) += 1;
                }
            }
        }
    }
    found.into_iter().map(|(what, times)| format!("{what}, {times} times")).collect()
}

fn read_masked(
    module: &Module,
    session: CK_SESSION_HANDLE,
    object: CK_OBJECT_HANDLE,
    kind: CK_ATTRIBUTE_TYPE,
    name: &'static str,
) -> MaskedSecret {
    let mut value = module.attribute(session, object, kind).expect("value");
    mask_secret(name, &mut value)
}

/// Signs or encrypts once, so that the key is parsed and cached, and leaves an operation running.
fn use_key(module: &Module, session: CK_SESSION_HANDLE, kind: CK_MECHANISM_TYPE, key: CK_OBJECT_HANDLE) {
    let encrypts = matches!(kind, CKM_AES_CTR | CKM_AES_GCM | CKM_AES_CBC_PAD);
    let (mut data, mut out, mut length) = ([7; 32], vec![0; 5000], 5000);
    for last in [false, true] {
        let with = &mut mechanism(kind);
        let code = if encrypts {
            call!(module, C_EncryptInit, session, with, key)
        } else {
            call!(module, C_SignInit, session, with, key)
        };
        assert_eq!(code, CKR_OK, "{kind:#x}");
        if last {
            break;
        }
        let (data, out) = (data.as_mut_ptr(), out.as_mut_ptr());
        let code = if encrypts {
            call!(module, C_Encrypt, session, data, 32, out, &mut length)
        } else {
            call!(module, C_Sign, session, data, 32, out, &mut length)
        };
        assert_eq!(code, CKR_OK, "{kind:#x}");
    }
}

#[test]
#[ignore = "a role of the test below"]
fn role_host() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    module.init_token(SO_PIN).expect("C_InitToken");
    let pin = mask_secret(
        "the PIN",
        &mut std::array::from_fn::<u8, 24, _>(|n| b'A' + (black_box(n) * 7 % 26) as u8),
    );
    let session = module.session(RW).expect("session");
    module.login(session, CKU_SO, SO_PIN).expect("SO login");
    for login in [false, true] {
        let mut plain = pin.unmask();
        if login {
            check(call!(module, C_Logout, session)).expect("logout");
            module.login(session, CKU_USER, &plain).expect("login");
        } else {
            module.init_pin(session, &plain).expect("C_InitPIN");
        }
        wipe(&mut plain);
    }
    let mut secrets = vec![pin];
    let open = [no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE), yes(CKA_TOKEN)];
    let aes = module
        .generate(session, CKM_AES_KEY_GEN, &[&open[..], &[number(CKA_VALUE_LEN, 32)]].concat())
        .expect("AES key");
    secrets.push(read_masked(&module, session, aes, CKA_VALUE, "an AES key"));
    let hmac = module
        .generate(session, CKM_GENERIC_SECRET_KEY_GEN, &[&open[..], &[number(CKA_VALUE_LEN, 48)]].concat())
        .expect("secret");
    secrets.push(read_masked(&module, session, hmac, CKA_VALUE, "an HMAC key"));
    let pair = |kind, public| module.generate_pair(session, kind, &[public], &open).expect("pair").private;
    let ec = pair(CKM_EC_KEY_PAIR_GEN, bytes(CKA_EC_PARAMS, P256));
    secrets.push(read_masked(&module, session, ec, CKA_VALUE, "a P-256 key"));
    let k1 = pair(CKM_EC_KEY_PAIR_GEN, bytes(CKA_EC_PARAMS, b"\x06\x05\x2b\x81\x04\x00\x0a"));
    secrets.push(read_masked(&module, session, k1, CKA_VALUE, "a secp256k1 key"));
    let ed = pair(CKM_EC_EDWARDS_KEY_PAIR_GEN, bytes(CKA_EC_PARAMS, b"\x06\x03\x2b\x65\x70"));
    secrets.push(read_masked(&module, session, ed, CKA_VALUE, "an Ed25519 key"));
    let ml_dsa = pair(CKM_ML_DSA_KEY_PAIR_GEN, number(CKA_PARAMETER_SET, CKP_ML_DSA_65));
    secrets.push(read_masked(&module, session, ml_dsa, CKA_SEED, "an ML-DSA seed"));
    let rsa = pair(CKM_RSA_PKCS_KEY_PAIR_GEN, number(CKA_MODULUS_BITS, 2048));
    for (kind, name) in [(CKA_PRIME_1, "an RSA prime"), (CKA_PRIVATE_EXPONENT, "an RSA exponent")] {
        secrets.push(read_masked(&module, session, rsa, kind, name));
    }
    let running = [
        (CKM_AES_CTR, aes),
        (CKM_AES_GCM, aes),
        (CKM_AES_CBC_PAD, aes),
        (CKM_AES_CMAC, aes),
        (CKM_SHA256_HMAC, hmac),
        (CKM_ECDSA, ec),
        (CKM_ECDSA_SHA256, k1),
        (CKM_EDDSA, ed),
        (CKM_ML_DSA, ml_dsa),
        (CKM_SHA256_RSA_PKCS, rsa),
    ];
    let use_all = || {
        for (kind, key) in running {
            use_key(&module, module.session(RW).expect("session"), kind, key);
        }
    };
    use_all();
    // The stack of a second thread, which stays alive until the end, is scanned too.
    std::thread::scope(|scope| {
        let (used, uses) = mpsc::channel();
        let (searched, end) = mpsc::channel::<()>();
        scope.spawn(move || {
            use_all();
            used.send(()).expect("a listener");
            end.recv().expect_err("the channel should be closed");
        });
        uses.recv().expect("the second thread should finish using the keys");
        report_leaks(&module, &secrets);
        drop(searched);
    });
    println!("searched");
}

/// Prints the secrets that a dump would contain now, and after C_Finalize. Also checks that the scan finds a planted
/// value.
fn report_leaks(module: &Module, secrets: &[MaskedSecret]) {
    let witness = mask_secret("the witness", &mut b"a text that is there for sure".map(|byte| byte));
    let plain = black_box(witness.unmask());
    assert!(!find_leaks(&[witness]).is_empty(), "the memory scan missed the planted value");
    drop(plain);
    let in_use = find_leaks(secrets);
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    let after = find_leaks(secrets);
    for (when, leaks) in [("in use", in_use), ("after C_Finalize", after)] {
        for leak in leaks {
            println!("leak {when}: {leak}");
        }
    }
}

/// Threat model, "Process memory": a core dump
#[test]
fn a_dump_holds_no_secret() {
    let (_directory, config) = cheap_config();
    let mut command = role::command("role_host");
    let ran = command.env("STRONGROOM_CONFIG", config).output().expect("run");
    let text = String::from_utf8_lossy(&ran.stdout).into_owned();
    assert!(
        ran.status.success() && text.contains("searched"),
        "{text} {}",
        String::from_utf8_lossy(&ran.stderr)
    );
    let leaks: Vec<_> = text.lines().filter_map(|line| line.find("leak ").map(|at| &line[at..])).collect();
    assert!(leaks.is_empty(), "{}", leaks.join("\n"));
}
