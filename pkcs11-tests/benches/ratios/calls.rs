//! Measures how much time a PKCS#11 call adds to the underlying crypto library call, for 64 bytes of data. Covers the
//! symmetric ciphers, MACs and digests. Only Strongroom is measured, on a separate token that allows triple
//! DES.

use crate::raw::{
    self, build_aead_operation, build_cipher_operation, build_hmac_operation, digest, select_aead,
};
use crate::subject::{BenchmarkedModule, CHEAP_PASSWORDS};
use crate::timing::Settings;
use crate::{Operation, rustcrypto};
use aws_lc_sys as aws;
use cryptoki_sys::*;
use pkcs11_tests::cloudhsm::{
    CLOUDHSM_AES_GCM, CLOUDHSM_WRAP_NO_PAD, CLOUDHSM_WRAP_PKCS5_PAD, CLOUDHSM_WRAP_ZERO_PAD,
};
use pkcs11_tests::keys::{number, yes};
use pkcs11_tests::markdown_table::MarkdownTable;
use pkcs11_tests::params::{ccm, mechanism};
use pkcs11_tests::statistics::format_number;
use pkcs11_tests::targets::{PerformanceTargets, Target};
use pkcs11_tests::{ALLOW_SWITCHES, call};
use std::path::Path;
use std::ptr::null_mut;

const DATA_LENGTH: usize = 64;
/// The target for a call's overhead over the raw primitive.
const MAX_OVERHEAD_MICROS: Target = Target::AtMost(1.0);

type Hash = unsafe extern "C" fn() -> *const aws::EVP_MD;

/// Each hash with its digest, HMAC and general-length HMAC mechanisms.
const HASHES: [(Hash, [CK_MECHANISM_TYPE; 3]); 16] = [
    (aws::EVP_sha1, [CKM_SHA_1, CKM_SHA_1_HMAC, CKM_SHA_1_HMAC_GENERAL]),
    (aws::EVP_sha224, [CKM_SHA224, CKM_SHA224_HMAC, CKM_SHA224_HMAC_GENERAL]),
    (aws::EVP_sha256, [CKM_SHA256, CKM_SHA256_HMAC, CKM_SHA256_HMAC_GENERAL]),
    (aws::EVP_sha384, [CKM_SHA384, CKM_SHA384_HMAC, CKM_SHA384_HMAC_GENERAL]),
    (aws::EVP_sha512, [CKM_SHA512, CKM_SHA512_HMAC, CKM_SHA512_HMAC_GENERAL]),
    (aws::EVP_sha512_224, [CKM_SHA512_224, CKM_SHA512_224_HMAC, CKM_SHA512_224_HMAC_GENERAL]),
    (aws::EVP_sha512_256, [CKM_SHA512_256, CKM_SHA512_256_HMAC, CKM_SHA512_256_HMAC_GENERAL]),
    (aws::EVP_sha512, [CKM_SHA512_T, CKM_SHA512_T_HMAC, CKM_SHA512_T_HMAC]),
    (aws::EVP_sha3_224, [CKM_SHA3_224, CKM_SHA3_224_HMAC, CKM_SHA3_224_HMAC_GENERAL]),
    (aws::EVP_sha3_256, [CKM_SHA3_256, CKM_SHA3_256_HMAC, CKM_SHA3_256_HMAC_GENERAL]),
    (aws::EVP_sha3_384, [CKM_SHA3_384, CKM_SHA3_384_HMAC, CKM_SHA3_384_HMAC_GENERAL]),
    (aws::EVP_sha3_512, [CKM_SHA3_512, CKM_SHA3_512_HMAC, CKM_SHA3_512_HMAC_GENERAL]),
    (aws::EVP_blake2b256, [CKM_BLAKE2B_160, CKM_BLAKE2B_160_HMAC, CKM_BLAKE2B_160_HMAC_GENERAL]),
    (aws::EVP_blake2b256, [CKM_BLAKE2B_256, CKM_BLAKE2B_256_HMAC, CKM_BLAKE2B_256_HMAC_GENERAL]),
    (aws::EVP_blake2b256, [CKM_BLAKE2B_384, CKM_BLAKE2B_384_HMAC, CKM_BLAKE2B_384_HMAC_GENERAL]),
    (aws::EVP_blake2b256, [CKM_BLAKE2B_512, CKM_BLAKE2B_512_HMAC, CKM_BLAKE2B_512_HMAC_GENERAL]),
];

/// Returns an operation that runs the mechanism's raw primitive on 64 bytes, or `None` if there is no such baseline.
fn build_raw_operation(kind: CK_MECHANISM_TYPE) -> Option<Operation<'static>> {
    if let Some((hash, [digests, ..])) = HASHES.iter().find(|(_, kinds)| kinds.contains(&kind)) {
        // SAFETY: the function only returns a pointer to a static table.
        let (hash, digests) = (unsafe { hash() }, *digests == kind);
        let blake2 = (CKM_BLAKE2B_160..=CKM_BLAKE2B_512_KEY_GEN).contains(&kind);
        return Some(match (digests, blake2) {
            // One extra block accounts for computing the initial value of SHA-512/t.
            (true, _) if kind == CKM_SHA512_T => digest(hash, DATA_LENGTH + 128),
            (true, _) => digest(hash, DATA_LENGTH),
            (false, false) => build_hmac_operation(hash, DATA_LENGTH),
            // AWS-LC has no HMAC with BLAKE2b, so hash the same number of blocks.
            (false, true) => digest(hash, 4 * DATA_LENGTH),
        });
    }
    // SAFETY: these functions only return pointers to static tables.
    let cipher = |kind: unsafe extern "C" fn() -> *const aws::EVP_CIPHER| {
        build_cipher_operation(unsafe { kind() }, DATA_LENGTH)
    };
    Some(match kind {
        CKM_AES_ECB => cipher(aws::EVP_aes_256_ecb),
        CKM_AES_CBC | CKM_AES_CBC_PAD | CKM_AES_CTS => cipher(aws::EVP_aes_256_cbc),
        CKM_AES_CTR => cipher(aws::EVP_aes_256_ctr),
        CKM_AES_OFB => cipher(aws::EVP_aes_256_ofb),
        CKM_AES_CFB128 => cipher(aws::EVP_aes_256_cfb128),
        CKM_AES_CFB8 => cipher(aws::EVP_aes_256_cfb8),
        CKM_AES_CFB1 => cipher(aws::EVP_aes_256_cfb1),
        CKM_AES_XTS => cipher(aws::EVP_aes_256_xts),
        CKM_DES3_ECB | CKM_DES3_CBC => rustcrypto::build_triple_des_operation(DATA_LENGTH),
        // Padding adds a block, and so does the subkey that CMAC mixes into the last one.
        CKM_DES3_CBC_PAD | CKM_DES3_CMAC | CKM_DES3_CMAC_GENERAL => {
            rustcrypto::build_triple_des_operation(DATA_LENGTH + 8)
        }
        CKM_AES_GCM | CKM_AES_GMAC => build_aead_operation(DATA_LENGTH, select_aead(true)),
        // CloudHSM's GCM mechanism generates its own IV, so the baseline generates one too.
        CLOUDHSM_AES_GCM => {
            let (mut seal, mut iv) = (build_aead_operation(DATA_LENGTH, select_aead(true)), [0; 12]);
            // SAFETY: the pointer and the length belong to the same array.
            Box::new(move || seal() && unsafe { aws::RAND_bytes(iv.as_mut_ptr(), iv.len()) } == 1)
        }
        CKM_AES_CCM => raw::build_ccm_operation(DATA_LENGTH),
        CKM_CHACHA20_POLY1305 => build_aead_operation(DATA_LENGTH, select_aead(false)),
        CKM_CHACHA20 => raw::build_chacha20_operation(DATA_LENGTH),
        CKM_AES_CMAC | CKM_AES_CMAC_GENERAL | CKM_AES_XCBC_MAC | CKM_AES_XCBC_MAC_96 => {
            raw::build_cmac_operation(DATA_LENGTH)
        }
        CKM_AES_KEY_WRAP
        | CKM_AES_KEY_WRAP_PAD
        | CKM_AES_KEY_WRAP_KWP
        | CKM_AES_KEY_WRAP_PKCS7
        | CLOUDHSM_WRAP_NO_PAD
        | CLOUDHSM_WRAP_PKCS5_PAD
        | CLOUDHSM_WRAP_ZERO_PAD => raw::build_key_wrap_operation(DATA_LENGTH),
        _ => return None,
    })
}

/// Generates a key that suits the mechanism.
fn key(subject: &BenchmarkedModule, kind: CK_MECHANISM_TYPE) -> CK_OBJECT_HANDLE {
    let (maker, length) = match kind {
        CKM_CHACHA20 | CKM_CHACHA20_POLY1305 => (CKM_CHACHA20_KEY_GEN, None),
        CKM_AES_XTS => (CKM_AES_XTS_KEY_GEN, Some(64)),
        CKM_AES_XCBC_MAC | CKM_AES_XCBC_MAC_96 => (CKM_AES_KEY_GEN, Some(16)),
        CKM_DES3_ECB..=CKM_DES3_CBC_PAD | CKM_DES3_CMAC | CKM_DES3_CMAC_GENERAL => (CKM_DES3_KEY_GEN, None),
        kind if HASHES.iter().any(|(_, kinds)| kinds.contains(&kind)) => {
            (CKM_GENERIC_SECRET_KEY_GEN, Some(32))
        }
        _ => (CKM_AES_KEY_GEN, Some(32)),
    };
    let length = length.map(|length| number(CKA_VALUE_LEN, length));
    let attributes: Vec<_> = length.into_iter().chain([yes(CKA_ENCRYPT), yes(CKA_SIGN)]).collect();
    subject.module.generate(subject.session, maker, &attributes).expect("a key")
}

/// Returns a closure that runs the mechanism through Strongroom: the Init call, then the single-part call.
fn build_module_operation(
    subject: &BenchmarkedModule,
    kind: CK_MECHANISM_TYPE,
    flags: CK_FLAGS,
) -> Operation<'_> {
    let (module, session) = (&subject.module, subject.session);
    let mut with = if kind == CKM_AES_CCM { ccm(DATA_LENGTH) } else { mechanism(kind) };
    let (mut data, mut out, size) = ([5u8; DATA_LENGTH], [0u8; 2 * DATA_LENGTH], DATA_LENGTH as CK_ULONG);
    let key = if flags & CKF_DIGEST == 0 { key(subject, kind) } else { 0 };
    Box::new(move || {
        let (data, mut capacity, out) = (data.as_mut_ptr(), out.len() as CK_ULONG, out.as_mut_ptr());
        let (begun, done) = if flags & CKF_DIGEST != 0 {
            let begun = call!(module, C_DigestInit, session, &mut with);
            (begun, call!(module, C_Digest, session, data, size, out, &mut capacity))
        } else if flags & CKF_SIGN != 0 {
            let begun = call!(module, C_SignInit, session, &mut with, key);
            (begun, call!(module, C_Sign, session, data, size, out, &mut capacity))
        } else {
            let begun = call!(module, C_EncryptInit, session, &mut with, key);
            (begun, call!(module, C_Encrypt, session, data, size, out, &mut capacity))
        };
        (begun, done) == (CKR_OK, CKR_OK)
    })
}

/// Returns the mechanism's name in the C headers.
fn lookup_mechanism_name(kind: CK_MECHANISM_TYPE) -> String {
    let headers =
        [include_str!("../../../include/pkcs11.h"), include_str!("../../../include/strongroom.h")].concat();
    let numbers = [format!(" {kind:#x}UL"), format!(" (CKM_VENDOR_DEFINED | {:#x}UL)", kind & 0xffff)];
    let of = |line: &str| numbers.iter().find_map(|number| line.strip_suffix(&number[..]).map(str::to_owned));
    let mut names = headers.lines().filter_map(|line| of(line.strip_prefix("#define ")?));
    names.find(|mechanism_name| mechanism_name.starts_with("CKM_")).unwrap_or_else(|| format!("{kind:#x}"))
}

/// Compares each mechanism that has a raw baseline with that baseline.
pub fn measure_call_overhead(path: &Path, settings: &Settings, targets: &mut PerformanceTargets) {
    let relaxed_rules = ALLOW_SWITCHES.map(|switch| format!("{switch} = true\n")).concat();
    let subject =
        BenchmarkedModule::load_strongroom(path, &format!("{CHEAP_PASSWORDS}[slot.allow]\n{relaxed_rules}"));
    let mut count = 0;
    assert_eq!(call!(subject.module, C_GetMechanismList, 0, null_mut(), &mut count), CKR_OK);
    let mut kinds = vec![0; count as usize];
    assert_eq!(call!(subject.module, C_GetMechanismList, 0, kinds.as_mut_ptr(), &mut count), CKR_OK);
    let build_pair = |kind| {
        let mut info = CK_MECHANISM_INFO::default();
        assert_eq!(call!(subject.module, C_GetMechanismInfo, 0, kind, &mut info), CKR_OK);
        let pair = [build_raw_operation(kind)?, build_module_operation(&subject, kind, info.flags)];
        Some((lookup_mechanism_name(kind), pair))
    };
    let (names, pairs): (Vec<_>, Vec<_>) = kinds.into_iter().filter_map(build_pair).unzip();
    let mut table = MarkdownTable::new(["Mechanism", "Raw", "Strongroom", "Overhead", "Verdict"]);
    for (name, [raw, ours]) in names.iter().zip(settings.with_short_passes().measure_pairs(pairs)) {
        let overhead = ours.combine(&raw, |ours, raw| 1e6 / ours - 1e6 / raw).estimate();
        let verdict = targets.check_unlisted(&format!("{name}: overhead, µs"), overhead, MAX_OVERHEAD_MICROS);
        let times = [raw, ours].map(|rates| format_number(1e6 / rates.median()));
        table.add_row(name, times.into_iter().chain([overhead.to_string(), verdict.to_string()]));
    }
    table.print(&format!(
        "CPU time for {DATA_LENGTH} bytes, in µs. The overhead must be {MAX_OVERHEAD_MICROS}:"
    ));
}
