//! Attacks that pass a hidden key as the data of a MAC whose key the attacker knows.

use super::{AttackSession, assert_blocked_unless_allowed};
use cryptoki_sys::*;
use pkcs11_tests::Result;
use pkcs11_tests::derivation::{byte_array_field, counter, field, iteration_variable, sp800_108};
use pkcs11_tests::ike::{ike, ike_prf, ike1_prf, ike2_prf_plus};
use pkcs11_tests::keys::{no, number, yes};
use pkcs11_tests::params::mechanism;

fn xor(one: &[u8], other: &[u8]) -> Vec<u8> {
    one.iter().zip(other).map(|(one, other)| one ^ other).collect()
}

/// Reads a key of 16 bytes. The first unknown byte ends a block of the CMAC's input, and the block before cancels a right
/// guess. Two inputs then have the same MAC, which their check values show.
fn read_through_cmac(at: &AttackSession, target: CK_OBJECT_HANDLE) -> Result<Vec<u8>> {
    let cipher = at.import_aes(&[0; 16], &[yes(CKA_ENCRYPT), yes(CKA_DECRYPT)])?;
    let base = at.import_aes(&[0; 16], &[yes(CKA_DERIVE)])?;
    let decrypt = |block: &[u8]| at.decrypt(mechanism(CKM_AES_ECB), cipher, block);
    let first_state = at.encrypt(mechanism(CKM_AES_ECB), cipher, &[&[1][..], &[0; 15]].concat())?;
    let check_value = |guess: &[u8], difference: u8| {
        let (before, after) = (vec![0; 16 - guess.len()], vec![0; guess.len() - 1]);
        let state = decrypt(&[&[0; 15][..], &[difference]].concat())?;
        let cancelling = xor(&decrypt(&xor(&state, &[&before, guess].concat()))?, &first_state);
        let fields = [
            counter(CK_SP800_108_ITERATION_VARIABLE, 8),
            byte_array_field(&[&[0; 15][..], &cancelling, &before].concat()),
            field(CK_SP800_108_KEY_HANDLE, target),
            byte_array_field(&[&after[..], &[difference]].concat()),
        ];
        let kdf = sp800_108(CKM_SP800_108_COUNTER_KDF, CKM_AES_CMAC, &fields, b"");
        let key =
            at.module.derive(at.session, kdf, base, &[number(CKA_VALUE_LEN, 16), yes(CKA_SENSITIVE)])?;
        at.attribute(key, CKA_CHECK_VALUE)
    };
    let mut known = Vec::new();
    while known.len() < 16 {
        known.push(0);
        while check_value(&known, 0)? != check_value(&known, 1)? {
            *known.last_mut().expect("a guess") += 1;
        }
    }
    Ok(known)
}

#[test]
fn reading_a_key_through_cmac_is_blocked() {
    assert_blocked_unless_allowed("keys_as_data", CKR_KEY_FUNCTION_NOT_PERMITTED, |at| {
        let target = at.generate_aes(16, &[yes(CKA_DERIVE), yes(CKA_ENCRYPT), no(CKA_EXTRACTABLE)])?;
        at.assert_key_recovered(target, &read_through_cmac(at, target)?);
        Ok(())
    });
}

/// Calls each mechanism that takes a key as data, with `key` in each place where it is data, and with both kinds of PRF.
fn use_as_data(at: &AttackSession, key: CK_OBJECT_HANDLE) -> Vec<Result<()>> {
    let aes = at.import_aes(&[7; 16], &[yes(CKA_DERIVE)]).expect("a readable key");
    let generic = at.generate_secret_with_usages(&[CKA_DERIVE], &[no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)]);
    let mut calls = Vec::new();
    for (prf, own, length) in [(CKM_AES_CMAC, aes, 16), (CKM_SHA256_HMAC, generic, 32)] {
        let handle = field(CK_SP800_108_KEY_HANDLE, key);
        let counted = [counter(CK_SP800_108_ITERATION_VARIABLE, 8), handle];
        let mechanisms = [
            (sp800_108(CKM_SP800_108_COUNTER_KDF, prf, &counted, b""), own),
            (sp800_108(CKM_SP800_108_FEEDBACK_KDF, prf, &[iteration_variable(), handle], b""), own),
            (sp800_108(CKM_SP800_108_DOUBLE_PIPELINE_KDF, prf, &[iteration_variable(), handle], b""), own),
            (ike_prf(prf, true, None, [b"a nonce", b"another"]), key),
            (ike1_prf(prf, key, None, [b"a cookie", b"another"], 0), own),
            (ike2_prf_plus(prf, Some(key), b"data"), own),
        ];
        calls.extend(mechanisms.map(|(mechanism, base)| (mechanism, base, length)));
    }
    calls.extend(
        (CKM_IKE2_PRF_PLUS_DERIVE..=CKM_IKE1_EXTENDED_DERIVE).map(|kind| (ike(kind, generic), key, 32)),
    );
    let derive = |(mechanism, base, length)| {
        let new =
            [number(CKA_KEY_TYPE, CKK_GENERIC_SECRET), number(CKA_VALUE_LEN, length), yes(CKA_SENSITIVE)];
        at.module.derive(at.session, mechanism, base, &new).map(drop)
    };
    calls.into_iter().map(derive).collect()
}

#[test]
fn a_hidden_key_of_any_length_is_data_only_under_a_switch() {
    for length in [16, 20, 24, 32, 100] {
        let results = |at: AttackSession, more: &[_]| {
            let attributes = [&[number(CKA_VALUE_LEN, length)], more].concat();
            use_as_data(&at, at.generate_secret_with_usages(&[CKA_DERIVE], &attributes))
        };
        for hidden in [[yes(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)], [no(CKA_SENSITIVE), no(CKA_EXTRACTABLE)]] {
            assert_eq!(results(AttackSession::strict(), &hidden), [Err(CKR_KEY_FUNCTION_NOT_PERMITTED); 16]);
            assert_eq!(
                results(AttackSession::with_switch("loosening"), &hidden),
                [Err(CKR_KEY_FUNCTION_NOT_PERMITTED); 16]
            );
            for switch in ["keys_as_data", "joined_keys"] {
                assert_eq!(results(AttackSession::with_switch(switch), &hidden), [Ok(()); 16], "{switch}");
            }
        }
        assert_eq!(
            results(AttackSession::strict(), &[no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)]),
            [Ok(()); 16]
        );
    }
}
