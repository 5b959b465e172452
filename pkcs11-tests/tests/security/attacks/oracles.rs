//! Padding oracle attacks: Vaudenay 2002, Bleichenbacher 1998, Manger 2001, and Bardou et al. 2012, who used
//! C_UnwrapKey as the oracle. The Marvin timing attack is covered by `ci/timing`.

use super::{AttackSession, assert_blocked_unless_allowed};
use cryptoki_sys::*;
use pkcs11_tests::call;
use pkcs11_tests::keys::{KeyPairHandles, bytes, number, yes};
use pkcs11_tests::params::{mechanism, with};
use std::ptr::null_mut;

const SECRET: [u8; 20] = *b"\x8ea secret of twenty.";

/// The attack: C_UnwrapKey reveals whether CBC padding is valid. By choosing IVs, the attacker recovers the wrapped key
/// byte by byte.
#[test]
fn cbc_padding_oracle_is_blocked() {
    let pad = |iv: [u8; 16]| with(CKM_AES_CBC_PAD, iv);
    assert_blocked_unless_allowed("unauthenticated_wrap", CKR_MECHANISM_INVALID, |at| {
        let key = at.generate_aes(32, &[yes(CKA_WRAP), yes(CKA_UNWRAP)])?;
        let generic = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
        let target = [&generic[..], &[bytes(CKA_VALUE, &SECRET), yes(CKA_EXTRACTABLE)]].concat();
        let wrapped = at.wrap(pad([3; 16]), key, at.module.create(at.session, &target)?)?;
        let is_right = |iv| at.unwrap(pad(iv), key, &wrapped[..16], &generic).is_ok();
        let found = (0..=255u8).find(|guess| {
            let mut iv = [3; 16];
            iv[15] = *guess;
            let first = is_right(iv);
            // Change the second-to-last byte as well, to confirm that the valid padding is exactly one byte long.
            iv[14] ^= 0xff;
            first && is_right(iv)
        });
        assert_eq!(found.map(|guess| guess ^ 1 ^ 3), Some(SECRET[15]), "the sixteenth byte of the secret");
        Ok(())
    });
}

/// An RSA key pair, with helpers that encrypt chosen blocks under its public key.
struct RsaOracleProbe<'a> {
    at: &'a AttackSession,
    pair: KeyPairHandles,
}

impl RsaOracleProbe<'_> {
    fn new<'a>(at: &'a AttackSession, private: &[CK_ATTRIBUTE_TYPE]) -> RsaOracleProbe<'a> {
        let private: Vec<_> = private.iter().copied().map(yes).collect();
        RsaOracleProbe { at, pair: at.generate_rsa_pair(2048, &[], &private).expect("a pair") }
    }

    fn encrypt_raw(&self, block: &[u8]) -> Vec<u8> {
        self.at.encrypt(mechanism(CKM_RSA_X_509), self.pair.public, block).expect("raw encryption")
    }

    fn decrypt(&self, kind: CK_MECHANISM_TYPE, block: &[u8]) -> Result<Vec<u8>, CK_RV> {
        self.at.decrypt(mechanism(kind), self.pair.private, &self.encrypt_raw(block))
    }

    /// Returns the result of a CKM_RSA_PKCS decryption into a buffer of `capacity` bytes.
    fn decrypt_into(&self, capacity: usize, block: &[u8]) -> CK_RV {
        let (module, session, mut sealed) = (&self.at.module, self.at.session, self.encrypt_raw(block));
        let (data, mut out, mut length) = (sealed.as_mut_ptr(), [0; 256], capacity as CK_ULONG);
        let mut kind = mechanism(CKM_RSA_PKCS);
        assert_eq!(call!(module, C_DecryptInit, session, &mut kind, self.pair.private), CKR_OK);
        let code = call!(module, C_Decrypt, session, data, 256, out.as_mut_ptr(), &mut length);
        assert_eq!(call!(module, C_DecryptInit, session, null_mut(), 0), CKR_OK);
        code
    }
}

/// Returns a block with valid PKCS#1 v1.5 padding (00 02, padding, 00, data), and a block for each kind of invalid
/// padding.
fn build_pkcs1_test_blocks(data: &[u8]) -> (Vec<u8>, Vec<Vec<u8>>) {
    let good = [&[0, 2][..], &vec![0xaa; 253 - data.len()], &[0], data].concat();
    let changed = |index: usize, byte: u8| {
        let mut block = good.clone();
        block[index] = byte;
        block
    };
    let no_end: Vec<u8> = good.iter().enumerate().map(|(n, b)| if n > 1 { b | 1 } else { *b }).collect();
    (good.clone(), vec![changed(0, 1), changed(1, 1), changed(5, 0), changed(9, 0), no_end, vec![0x55; 256]])
}

/// Implicit rejection: invalid padding causes no error, and decrypts or unwraps to a deterministic pseudorandom result.
#[test]
fn pkcs1_has_no_padding_oracle() {
    let at = AttackSession::strict();
    let rsa = RsaOracleProbe::new(&at, &[CKA_DECRYPT]);
    let (good, bad) = build_pkcs1_test_blocks(&[7; 16]);
    assert_eq!(rsa.decrypt(CKM_RSA_PKCS, &good), Ok(vec![7; 16]));
    for block in &bad {
        let opened = rsa.decrypt(CKM_RSA_PKCS, block).expect("invalid padding must not cause an error");
        assert_eq!(rsa.decrypt(CKM_RSA_PKCS, block), Ok(opened.clone()));
        assert_ne!(opened, [7; 16]);
    }
    // CKR_BUFFER_TOO_SMALL must not reveal invalid padding either. A synthetic (implicit rejection) plaintext needs a
    // buffer of exactly its length, like a real one.
    for block in bad.iter().chain([&good]) {
        let length = rsa.decrypt(CKM_RSA_PKCS, block).expect("a plaintext").len();
        assert_eq!(rsa.decrypt_into(length, block), CKR_OK);
        assert!(length == 0 || rsa.decrypt_into(length - 1, block) == CKR_BUFFER_TOO_SMALL);
    }
    let rsa = RsaOracleProbe::new(&at, &[CKA_UNWRAP]);
    let unwrap = |at: &AttackSession, rsa: &RsaOracleProbe<'_>, block: &[u8]| {
        let key = at.unwrap_aes(mechanism(CKM_RSA_PKCS), rsa.pair.private, &rsa.encrypt_raw(block), &[])?;
        Ok((at.attribute(key, CKA_VALUE_LEN)?, at.attribute(key, CKA_CHECK_VALUE)?))
    };
    assert_eq!(unwrap(&at, &rsa, &good), Err(CKR_MECHANISM_INVALID));
    // If the slot allows PKCS#1 v1.5 unwrapping, C_UnwrapKey must still not be a padding oracle: neither invalid
    // padding nor a wrong key length causes an error.
    let at = AttackSession::with_switch("unauthenticated_wrap");
    let rsa = RsaOracleProbe::new(&at, &[CKA_UNWRAP]);
    let sixteen = 16 as CK_ULONG;
    let taken = unwrap(&at, &rsa, &good).expect("valid input should be accepted");
    assert_eq!(taken.0, sixteen.to_ne_bytes());
    let wrong_length = build_pkcs1_test_blocks(&[7; 17]).0;
    for block in bad.iter().chain([&wrong_length]) {
        let opened = unwrap(&at, &rsa, block).expect("invalid padding or length must not cause an error");
        assert_eq!(unwrap(&at, &rsa, block), Ok(opened.clone()));
        assert_ne!(opened, taken);
    }
}

/// RSA-OAEP must return the same error for every kind of invalid padding, including a wrong first byte (Manger's
/// attack). This also applies to CKM_RSA_AES_KEY_WRAP.
#[test]
fn oaep_has_no_padding_oracle() {
    let at = AttackSession::strict();
    let rsa = RsaOracleProbe::new(&at, &[CKA_DECRYPT]);
    let mut blocks: Vec<Vec<u8>> = (0..8).map(|n| vec![n; 256]).collect();
    blocks.push([&[0][..], &[0xff; 255]].concat());
    for block in &blocks {
        let refused = rsa.decrypt(CKM_RSA_PKCS_OAEP, block);
        assert_eq!(refused, Err(CKR_ENCRYPTED_DATA_INVALID), "{:#x}", block[0]);
    }
    let rsa = RsaOracleProbe::new(&at, &[CKA_UNWRAP]);
    for block in &blocks {
        let ciphertext = rsa.encrypt_raw(block);
        let whole = [&ciphertext[..], &[1; 40]].concat();
        for (kind, wrapped) in [(CKM_RSA_PKCS_OAEP, &ciphertext), (CKM_RSA_AES_KEY_WRAP, &whole)] {
            let refused = at.unwrap_aes(mechanism(kind), rsa.pair.private, wrapped, &[]);
            assert_eq!(refused, Err(CKR_WRAPPED_KEY_INVALID), "{kind:#x} {:#x}", block[0]);
        }
    }
}
