//! Runs published test vectors through the C interface, including those that must fail. The directory with the vectors
//! of NIST and others is read in full: a file of an unknown family fails the test, and so does a family without
//! vectors. A sample of each Project Wycheproof set is tested. A mechanism that passes no vector must not be
//! advertised.

mod acvp {
    pub mod file;
    pub mod signatures;
}
mod nist {
    pub mod asymmetric;
    pub mod derivation;
    pub mod digests;
    pub mod file;
    pub mod ike;
    pub mod symmetric;
    pub mod tls12;
}
mod published {
    pub mod calls;
    pub mod hashes;
    pub mod others;
}
mod wycheproof {
    pub mod ciphers;
    pub mod sample;
    pub mod secrets;
    pub mod signatures;
}

use crate::wycheproof::sample::VectorCounts;
use crate::wycheproof::{ciphers, secrets, signatures};
use cryptoki_sys::*;
use nist::file::Vector;
use nist::{asymmetric, derivation, digests, ike, symmetric, tls12};
use pkcs11_tests::{call, relaxed_fixture as fixture};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::ptr::null_mut;

/// Runs one vector. Returns false if the module does not support what the vector tests.
type VectorRunner = fn(&Vector) -> bool;

fn select_runner(directory: &str, file: &str) -> VectorRunner {
    match (directory, file) {
        ("ECB" | "CBC", _) => symmetric::run_ecb_or_cbc_vector,
        ("CFB", name) if name.starts_with("CFB128") => symmetric::run_cfb128_vector,
        ("CFB", name) if name.starts_with("CFB8") => symmetric::run_cfb8_vector,
        ("CFB", _) => symmetric::run_cfb1_vector,
        ("CTS", _) => symmetric::run_cts_vector,
        ("OFB", _) => symmetric::run_ofb_vector,
        ("XTS", _) => symmetric::run_xts_vector,
        ("ChaCha20", _) => symmetric::run_chacha20_vector,
        ("GCM", _) => symmetric::run_gcm_vector,
        ("CTR", _) => symmetric::run_ctr_vector,
        ("3DES", _) => symmetric::run_triple_des_vector,
        ("CMAC", _) => digests::run_cmac_vector,
        ("HMAC", _) => digests::run_hmac_vector,
        ("XCBC", _) => digests::run_xcbc_vector,
        ("keywrap", _) => symmetric::run_key_wrap_vector,
        ("SHA1" | "SHA2" | "SHA3" | "blake2", _) => digests::digest,
        ("SHAKE", _) => digests::run_shake_vector,
        ("RSA", name) if name.contains("PSS") => asymmetric::run_rsa_pss_vector,
        ("RSA", _) => asymmetric::run_rsa_pkcs1_vector,
        ("ECDSA", "SigVer.rsp") => asymmetric::run_ecdsa_vector,
        ("ECDSA", "PKV.rsp") => asymmetric::run_public_key_vector,
        ("ECDSA", "KeyPair.rsp") => asymmetric::run_key_pair_vector,
        ("ECDH", _) => asymmetric::run_ecdh_vector,
        ("KBKDF", "nist-800-108-KBKDF-CTR.txt") => derivation::run_counter_mode_vector,
        ("KBKDF", "sp800_108_fb.vec") => derivation::run_feedback_mode_vector,
        ("KBKDF", "sp800_108_pipe.vec") => derivation::run_double_pipeline_vector,
        ("KBKDF", _) => derivation::run_chained_mode_vector,
        ("TLS12", "tls.fax") => tls12::run_key_derivation_vector,
        ("TLS12", _) => tls12::run_extended_master_secret_vector,
        ("IKE", "ikev2.fax") => ike::run_ikev2_vector,
        ("IKE", _) => ike::run_ikev1_vector,
        _ => panic!("no runner for {directory}/{file}"),
    }
}

fn list_directory(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).unwrap_or_else(|e| panic!("{}: {e}", directory.display()));
    let mut found: Vec<_> = entries.map(|entry| entry.expect("entry").path()).collect();
    found.sort();
    found
}

fn run_all_vector_files() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("vectors/nist");
    // For each directory: (vectors that passed, negative vectors among them).
    let mut counts: BTreeMap<String, (usize, usize)> = BTreeMap::new();
    for directory in list_directory(&root) {
        let name = directory.file_name().expect("name").to_string_lossy().into_owned();
        // Skip the `KDF` directory. No PKCS#11 mechanism exposes that bare KDF, so a unit test in
        // `src/crypto/derive.rs` runs its vectors.
        if name == "KDF" {
            continue;
        }
        for path in list_directory(&directory) {
            let run = select_runner(&name, &path.file_name().expect("name").to_string_lossy());
            let before = counts.entry(name.clone()).or_default().0;
            for vector in nist::file::read_vector_file(&path) {
                if run(&vector) {
                    let count = counts.get_mut(&name).expect("the entry was just inserted");
                    count.0 += 1;
                    count.1 += usize::from(vector.must_fail);
                }
            }
            assert!(counts[&name].0 > before, "{}: no vector was run", path.display());
        }
    }
    let minimum = [
        ("3DES", 20, 0),
        ("CBC", 300, 0),
        ("CFB", 130, 0),
        ("CMAC", 12, 0),
        ("CTR", 9, 0),
        ("CTS", 8, 1),
        ("ChaCha20", 3, 0),
        ("ECB", 300, 0),
        ("ECDH", 50, 20),
        ("ECDSA", 80, 60),
        ("GCM", 400, 100),
        ("HMAC", 36, 0),
        ("IKE", 24, 0),
        ("KBKDF", 100, 0),
        ("OFB", 50, 0),
        ("RSA", 200, 100),
        ("SHA1", 60, 0),
        ("SHA2", 400, 0),
        ("SHA3", 250, 0),
        ("SHAKE", 40, 0),
        ("TLS12", 6, 0),
        ("XCBC", 5, 0),
        ("XTS", 30, 0),
        ("blake2", 36, 0),
        ("keywrap", 250, 100),
    ];
    assert_eq!(counts.keys().map(String::as_str).collect::<Vec<_>>(), minimum.map(|(name, ..)| name));
    for (name, all, refused) in minimum {
        let count = counts[name];
        assert!(count.0 >= all && count.1 >= refused, "{name}: {count:?}");
    }
}

type SetRunner = fn(&mut VectorCounts);

/// The vector sets of Project Wycheproof and NIST's ACVP: name, runner, minimum number of vectors, and minimum number
/// of negative vectors.
const VECTOR_SETS: [(&str, SetRunner, usize, usize); 20] = [
    ("ML-DSA of ACVP", acvp::signatures::run_ml_dsa_vectors, 70, 40),
    ("SLH-DSA of ACVP", acvp::signatures::run_slh_dsa_vectors, 40, 20),
    ("HSS", published::others::run_hss_vectors, 6, 4),
    ("Diffie-Hellman", published::others::run_dh_vectors, 2, 0),
    ("ECDSA", signatures::run_ecdsa_vectors, 100, 50),
    ("EdDSA", signatures::run_eddsa_vectors, 8, 4),
    ("RSA PKCS#1", signatures::run_rsa_pkcs1_vectors, 50, 20),
    ("RSA-PSS", signatures::run_rsa_pss_vectors, 50, 20),
    ("ML-DSA", signatures::run_ml_dsa_vectors, 10, 5),
    ("AEAD", ciphers::run_aead_vectors, 15, 8),
    ("ciphers", ciphers::run_cipher_vectors, 3, 2),
    ("key wrap", ciphers::run_key_wrap_vectors, 15, 8),
    ("MAC", ciphers::run_mac_vectors, 50, 10),
    ("GMAC", ciphers::run_gmac_vectors, 3, 1),
    ("ECDH", secrets::run_ecdh_vectors, 20, 5),
    ("XDH", secrets::run_xdh_vectors, 5, 0),
    ("HKDF", secrets::run_hkdf_vectors, 20, 5),
    ("PBKDF2", secrets::run_pbkdf2_vectors, 8, 0),
    ("ML-KEM", secrets::run_ml_kem_vectors, 10, 0),
    ("RSA-OAEP", secrets::run_rsa_oaep_vectors, 50, 20),
];

fn run_all_vector_sets() {
    for (name, walk, minimum, refused) in VECTOR_SETS {
        let mut count = VectorCounts::default();
        let begun = std::time::Instant::now();
        walk(&mut count);
        println!("{name}: {} vectors, {} to refuse, {:.1?}", count.0, count.1, begun.elapsed());
        assert!(count.0 >= minimum && count.1 >= refused, "{name}: {}, {}", count.0, count.1);
    }
    let mut count = VectorCounts::default();
    secrets::run_rsa_pkcs1_decryption_vectors(&mut count);
    assert!(count.0 > 20, "{}", count.0);
}

/// The advertised mechanisms that have no published test vector, grouped by the reason. Random key generation
/// mechanisms need no vectors and are not listed.
const MECHANISMS_WITHOUT_VECTORS: &[(&str, &[CK_MECHANISM_TYPE])] = &[
    ("nobody publishes any; its two halves, OAEP and KWP, pass theirs", &[CKM_RSA_AES_KEY_WRAP]),
    (
        "the same; its parts, agreement, X9.63's KDF and KWP, pass theirs",
        &[CKM_ECDH_AES_KEY_WRAP, CKM_ECDH_COF_AES_KEY_WRAP, CKM_ECDH_X_AES_KEY_WRAP],
    ),
    (
        "bytes joined, mixed and cut: nothing to publish",
        &[
            CKM_CONCATENATE_BASE_AND_KEY,
            CKM_CONCATENATE_BASE_AND_DATA,
            CKM_CONCATENATE_DATA_AND_BASE,
            CKM_XOR_BASE_AND_DATA,
            CKM_EXTRACT_KEY_FROM_KEY,
        ],
    ),
    ("NIST has none; the matrix makes its keys again by HMACs", &[CKM_IKE1_EXTENDED_DERIVE]),
    (
        "no package with free terms has any; the function passes CAVP's, with the labels of keys",
        &[CKM_TLS_MAC, CKM_TLS12_MAC],
    ),
];

#[test]
fn all_vectors_pass_and_cover_every_mechanism() {
    std::thread::scope(|scope| {
        scope.spawn(run_all_vector_files);
        scope.spawn(run_all_vector_sets);
    });
    let (module, mut count) = (&fixture().module, 0);
    assert_eq!(call!(module, C_GetMechanismList, 0, null_mut(), &mut count), CKR_OK);
    let mut kinds = vec![0; count as usize];
    assert_eq!(call!(module, C_GetMechanismList, 0, kinds.as_mut_ptr(), &mut count), CKR_OK);
    let passed = published::calls::passed_mechanisms();
    let excused = |kind| MECHANISMS_WITHOUT_VECTORS.iter().any(|(_, kinds)| kinds.contains(&kind));
    let mut missing = Vec::new();
    for kind in kinds {
        let mut info = CK_MECHANISM_INFO::default();
        assert_eq!(call!(module, C_GetMechanismInfo, 0, kind, &mut info), CKR_OK);
        const USES: CK_FLAGS = CKF_SIGN
            | CKF_VERIFY
            | CKF_ENCRYPT
            | CKF_DIGEST
            | CKF_WRAP
            | CKF_UNWRAP
            | CKF_DERIVE
            | CKF_ENCAPSULATE;
        let makes_keys = info.flags & USES == 0 && kind != CKM_PKCS5_PBKD2;
        if passed.contains(&kind) {
            assert!(!excused(kind), "{kind:#x} now has vectors: remove it from the list of exemptions");
        } else if !makes_keys && !excused(kind) {
            missing.push(format!("{kind:#x}"));
        }
    }
    assert!(missing.is_empty(), "no published vector for {}", missing.join(", "));
}
