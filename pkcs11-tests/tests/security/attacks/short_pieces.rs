//! Attacks that lengthen a key by one byte at a time, and find each byte from the check value.

use super::{AttackSession, assert_blocked_unless_allowed};
use cryptoki_sys::*;
use pkcs11_tests::Result;
use pkcs11_tests::derivation::{
    byte_array_field, counter, ecdh, iteration_variable, kdf, leak_copy, sp800_108, with_string_data,
};
use pkcs11_tests::keys::{P256, bytes, no, number, template, template_attribute, yes};
use pkcs11_tests::params::with;
use pkcs11_tests::tls::{key_block_mechanism, key_block_output};

const SWITCH: &str = "short_derived_keys";

impl AttackSession {
    /// Reads the `length` bytes of the keys that `make` makes with one byte more each time. They grow at their end, or
    /// else at their start.
    fn read_growing_key(
        &self,
        mut known: Vec<u8>,
        length: usize,
        grows_at_end: bool,
        make: impl Fn(CK_ULONG) -> Result<CK_OBJECT_HANDLE>,
    ) -> Result<Vec<u8>> {
        while known.len() < length {
            let wanted = self.attribute(make(known.len() as CK_ULONG + 1)?, CKA_CHECK_VALUE)?;
            let guess = |byte| {
                if grows_at_end { [&known[..], &[byte]].concat() } else { [&[byte], &known[..]].concat() }
            };
            let has_check_value = |value: &Vec<u8>| {
                let generic = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
                let given = [bytes(CKA_VALUE, value), bytes(CKA_CHECK_VALUE, &wanted)];
                self.module.create(self.session, &[generic, given].concat()).is_ok()
            };
            known = (0..=255).map(guess).find(has_check_value).expect("one of the guesses");
        }
        Ok(known)
    }

    fn derive_length(
        &self,
        by: CK_MECHANISM,
        base: CK_OBJECT_HANDLE,
        length: CK_ULONG,
    ) -> Result<CK_OBJECT_HANDLE> {
        self.module.derive(self.session, by, base, &[number(CKA_VALUE_LEN, length)])
    }
}

#[test]
fn reading_a_hidden_shared_secret_is_blocked() {
    let imposed = [yes(CKA_SENSITIVE), no(CKA_EXTRACTABLE)];
    let imposed = template(&imposed);
    assert_blocked_unless_allowed(SWITCH, CKR_KEY_SIZE_RANGE, |at| {
        let private = [yes(CKA_DERIVE), template_attribute(CKA_DERIVE_TEMPLATE, &imposed)];
        let pair = at.module.generate_pair(
            at.session,
            CKM_EC_KEY_PAIR_GEN,
            &[bytes(CKA_EC_PARAMS, P256)],
            &private,
        )?;
        let agreement = ecdh(CKM_ECDH1_DERIVE, CKD_NULL, b"", &at.attribute(pair.public, CKA_EC_POINT)?);
        let secret = at.read_growing_key(vec![], 32, false, |length| {
            at.derive_length(agreement, pair.private, length)
        })?;
        at.assert_key_recovered(at.derive_aes(agreement, pair.private, 32)?, &secret);
        Ok(())
    });
    assert_blocked_unless_allowed(SWITCH, CKR_KEY_SIZE_RANGE, |at| {
        let public = [number(CKA_PARAMETER_SET, CKP_ML_KEM_512)];
        let private = [template_attribute(CKA_DECAPSULATE_TEMPLATE, &imposed)];
        let pair = at.module.generate_pair(at.session, CKM_ML_KEM_KEY_PAIR_GEN, &public, &private)?;
        let aes = [number(CKA_KEY_TYPE, CKK_AES), yes(CKA_ENCRYPT)];
        let (ciphertext, target) = at.module.encapsulate(at.session, pair.public, &aes)?;
        let secret = at.read_growing_key(vec![], 32, true, |length| {
            at.module.decapsulate(at.session, pair.private, &[number(CKA_VALUE_LEN, length)], &ciphertext)
        })?;
        at.assert_key_recovered(target, &secret);
        Ok(())
    });
}

#[test]
fn reading_the_neighbour_of_a_known_derived_key_is_blocked() {
    let ecb = |data: &[u8]| with_string_data(CKM_AES_ECB_ENCRYPT_DATA, data);
    let counted = |fields: &[_]| sp800_108(CKM_SP800_108_COUNTER_KDF, CKM_AES_CMAC, fields, b"");
    let count = |bits| counter(CK_SP800_108_ITERATION_VARIABLE, bits);
    let device = |serial| counted(&[count(8), byte_array_field(&[b"device\0\0\0", &[serial][..]].concat())]);
    for (own, target, both) in [
        (ecb(&[1; 16]), ecb(&[2; 16]), ecb([[1; 16], [2; 16]].as_flattened())),
        (device(1), device(2), counted(&[byte_array_field(b"\x01device"), count(32)])),
    ] {
        assert_blocked_unless_allowed(SWITCH, CKR_KEY_SIZE_RANGE, |at| {
            // The factory has the root too, and gives the attacker the key of their own card.
            let factory = at.import_aes(&[9; 32], &[yes(CKA_DERIVE)])?;
            let own = at.module.derive_secret_value(at.session, own, factory, 16)?;
            let root = at.import_aes(&[9; 32], &[yes(CKA_DERIVE), yes(CKA_SENSITIVE)])?;
            let keys = at.read_growing_key(own, 32, true, |length| at.derive_length(both, root, length))?;
            at.assert_key_recovered(at.derive_aes(target, root, 16)?, &keys[16..]);
            Ok(())
        });
    }
}

#[test]
fn a_short_result_without_a_length_is_blocked() {
    assert_blocked_unless_allowed(SWITCH, CKR_KEY_SIZE_RANGE, |at| {
        let root = at.generate_secret_with_usages(&[CKA_DERIVE], &[]);
        at.module.derive(at.session, with(CKM_SHA512_T_KEY_DERIVATION, 8 as CK_ULONG), root, &[]).map(drop)
    });
}

#[test]
fn the_switch_allows_only_the_former_lengths() {
    let shortest = |at: AttackSession| {
        let root = at.generate_secret_with_usages(&[CKA_DERIVE], &[]);
        (1..).find(|length| at.derive_length(kdf(CKM_HKDF_DERIVE, b"text"), root, *length).is_ok())
    };
    assert_eq!(shortest(AttackSession::strict()), Some(16));
    for (switch, length) in [("keys_as_data", 16), (SWITCH, 14), ("joined_keys", 14), ("loosening", 1)] {
        assert_eq!(shortest(AttackSession::with_switch(switch)), Some(length), "{switch}");
    }
}

#[test]
fn each_key_of_one_call_obeys_the_rule_on_lengths() {
    let at = AttackSession::strict();
    let aes = at.generate_aes(16, &[yes(CKA_DERIVE)]).expect("a root");
    let generic = at.generate_secret_with_usages(&[CKA_DERIVE], &[number(CKA_VALUE_LEN, 48)]);
    let accepted = |is_accepted: &dyn Fn(CK_ULONG) -> bool| {
        (1..=64).filter(|length| is_accepted(*length)).collect::<Vec<_>>()
    };
    let additional_lengths = |kind, prf, first_field, root| {
        accepted(&|length| {
            let attributes = [number(CKA_VALUE_LEN, length)];
            let additional = CK_DERIVED_KEY {
                pTemplate: leak_copy(&template(&attributes)),
                ulAttributeCount: 1,
                phKey: leak_copy(&[0]),
            };
            let params = CK_SP800_108_KDF_PARAMS {
                prfType: prf,
                ulNumberOfDataParams: 1,
                pDataParams: leak_copy(&[first_field]),
                ulAdditionalDerivedKeys: 1,
                pAdditionalDerivedKeys: leak_copy(&[additional]),
            };
            at.derive_length(with(kind, params), root, 16).is_ok()
        })
    };
    let (count, chain) = (counter(CK_SP800_108_ITERATION_VARIABLE, 8), iteration_variable());
    assert_eq!(
        additional_lengths(CKM_SP800_108_COUNTER_KDF, CKM_SHA256_HMAC, count, generic),
        [16, 24, 32, 48, 56, 64]
    );
    let pipeline = CKM_SP800_108_DOUBLE_PIPELINE_KDF;
    assert_eq!(additional_lengths(pipeline, CKM_SHA256_HMAC, chain, generic), [16, 24, 32, 40, 48, 56, 64]);
    assert_eq!(additional_lengths(pipeline, CKM_AES_CMAC, chain, aes), [16, 32, 48, 64]);

    let mac_lengths = accepted(&|length| {
        let randoms = (&[1; 32], &[2; 32]);
        let block =
            key_block_mechanism(CKM_TLS12_KEY_SAFE_DERIVE, randoms, [8 * length, 128, 0], key_block_output());
        at.module.derive(at.session, block, generic, &[]).is_ok()
    });
    assert_eq!(mac_lengths, (16..=64).step_by(4).collect::<Vec<_>>());
}
