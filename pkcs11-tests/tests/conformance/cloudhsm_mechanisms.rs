//! Tests of AWS CloudHSM's vendor-defined mechanisms. Its AES-GCM produces the standard output with the IV prepended.
//! Its key wrapping and derivation produce the same output as the standard mechanisms.

use cryptoki_sys::*;
use pkcs11_tests::cloudhsm::{
    CLOUDHSM_AES_GCM, CLOUDHSM_WRAP_NO_PAD, CLOUDHSM_WRAP_PKCS5_PAD, CLOUDHSM_WRAP_ZERO_PAD, PrfDataField,
    kdf,
};
use pkcs11_tests::derivation::{byte_array_field, counter, field, sp800_108};
use pkcs11_tests::keys::{bytes, no, number, yes};
use pkcs11_tests::params::{mechanism, with};
use pkcs11_tests::{Module, Result, call, check, fixture};
use std::ptr::null_mut;

fn encrypt_or_decrypt(
    module: &Module,
    session: CK_SESSION_HANDLE,
    encrypt: bool,
    mut with: CK_MECHANISM,
    key: CK_OBJECT_HANDLE,
    input: &[u8],
) -> Result<Vec<u8>> {
    let (data, size) = (input.as_ptr().cast_mut(), input.len() as CK_ULONG);
    let (mut out, mut length) = (vec![0; input.len() + 64], input.len() as CK_ULONG + 64);
    check(if encrypt {
        call!(module, C_EncryptInit, session, &mut with, key)
    } else {
        call!(module, C_DecryptInit, session, &mut with, key)
    })?;
    check(if encrypt {
        call!(module, C_Encrypt, session, data, size, out.as_mut_ptr(), &mut length)
    } else {
        call!(module, C_Decrypt, session, data, size, out.as_mut_ptr(), &mut length)
    })?;
    out.truncate(length as usize);
    Ok(out)
}

/// Builds the standard GCM parameter with a caller-supplied IV, which CloudHSM's mechanism rejects.
fn gcm_mechanism_with_iv(kind: CK_MECHANISM_TYPE, iv: &[u8]) -> CK_MECHANISM {
    let iv = Box::leak(iv.to_vec().into_boxed_slice());
    with(
        kind,
        CK_GCM_PARAMS {
            pIv: iv.as_mut_ptr(),
            ulIvLen: iv.len() as CK_ULONG,
            ulIvBits: 8 * iv.len() as CK_ULONG,
            pAAD: b"additional".as_ptr().cast_mut(),
            ulAADLen: 10,
            ulTagBits: 128,
        },
    )
}

#[test]
fn gcm_prepends_generated_iv() {
    let (module, session) = (&fixture().module, fixture().open());
    let key = module.generate_aes_key(session);
    let plain = vec![5; 20_000];
    let sealed =
        encrypt_or_decrypt(module, session, true, mechanism(CLOUDHSM_AES_GCM), key, &plain).expect("encrypt");
    let again =
        encrypt_or_decrypt(module, session, true, mechanism(CLOUDHSM_AES_GCM), key, &plain).expect("encrypt");
    assert_eq!(sealed.len(), 12 + 20_000 + 16);
    assert_ne!(sealed[..12], again[..12], "each encryption should use a new IV");
    let standard = gcm_mechanism_with_iv(CKM_AES_GCM, &sealed[..12]);
    assert_eq!(encrypt_or_decrypt(module, session, false, standard, key, &sealed[12..]), Ok(plain.clone()));
    let opened = encrypt_or_decrypt(module, session, false, mechanism(CLOUDHSM_AES_GCM), key, &sealed);
    assert_eq!(opened, Ok(plain));
    for place in [0, 12, sealed.len() - 1] {
        let mut wrong = sealed.clone();
        wrong[place] ^= 1;
        let opened = encrypt_or_decrypt(module, session, false, mechanism(CLOUDHSM_AES_GCM), key, &wrong);
        assert_eq!(opened, Err(CKR_ENCRYPTED_DATA_INVALID), "{place}");
    }
    let short = encrypt_or_decrypt(module, session, false, mechanism(CLOUDHSM_AES_GCM), key, &sealed[..27]);
    assert_eq!(short, Err(CKR_ENCRYPTED_DATA_LEN_RANGE));
    let own = encrypt_or_decrypt(
        module,
        session,
        true,
        gcm_mechanism_with_iv(CLOUDHSM_AES_GCM, &[1; 12]),
        key,
        b"data",
    );
    assert_eq!(own, Err(CKR_MECHANISM_PARAM_INVALID), "a caller-supplied IV should be rejected");
    check(call!(module, C_CloseSession, session)).expect("close");
}

#[test]
fn key_wrapping_matches_standard_mechanisms() {
    let (module, session) = (&fixture().module, fixture().open());
    let wrapping = module.aes_wrapping_key(session);
    let key = module.generate_aes_key(session);
    let wrap = |kind| {
        let (mut out, mut length) = (vec![0; 64], 64);
        let mut with = CK_MECHANISM { mechanism: kind, pParameter: null_mut(), ulParameterLen: 0 };
        let out_pointer = out.as_mut_ptr();
        check(call!(module, C_WrapKey, session, &mut with, wrapping, key, out_pointer, &mut length))
            .map(|()| out[..length as usize].to_vec())
    };
    assert_eq!(wrap(CLOUDHSM_WRAP_NO_PAD), wrap(CKM_AES_KEY_WRAP));
    assert_eq!(wrap(CLOUDHSM_WRAP_ZERO_PAD), wrap(CKM_AES_KEY_WRAP_KWP));
    assert_ne!(wrap(CLOUDHSM_WRAP_NO_PAD), wrap(CLOUDHSM_WRAP_ZERO_PAD));
    assert_eq!(wrap(CLOUDHSM_WRAP_PKCS5_PAD), wrap(CKM_AES_KEY_WRAP_PKCS7));
    assert_eq!(wrap(CLOUDHSM_WRAP_PKCS5_PAD).map(|wrapped| wrapped.len()), Ok(32 + 8 + 8));
    check(call!(module, C_CloseSession, session)).expect("close");
}

/// Tests CloudHSM's SP 800-108 KDF with the two parameter layouts from AWS's examples. One has a fixed label, context
/// and length, and uses HMAC. The other has caller-ordered fields, and uses AES-CMAC.
#[test]
fn derived_keys_match_standard_mechanisms() {
    let (module, session) = (&fixture().module, fixture().open());
    let key = |kind| {
        let list = [
            number(CKA_CLASS, CKO_SECRET_KEY),
            number(CKA_KEY_TYPE, kind),
            bytes(CKA_VALUE, &[7; 32]),
            yes(CKA_DERIVE),
            yes(CKA_EXTRACTABLE),
            no(CKA_SENSITIVE),
        ];
        module.create(session, &list).expect("a base key")
    };
    let (aes, secret) = (key(CKK_AES), key(CKK_GENERIC_SECRET));
    let derive = |with, base| module.derive_secret_value(session, with, base, 100);
    let length = CK_SP800_108_DKM_LENGTH_FORMAT {
        dkmLengthMethod: CK_SP800_108_DKM_LENGTH_SUM_OF_KEYS,
        bLittleEndian: CK_FALSE,
        ulWidthInBits: 32,
    };
    let (counter, length) =
        (counter(CK_SP800_108_ITERATION_VARIABLE, 16), field(CK_SP800_108_DKM_LENGTH, length));
    let standard = |prf, fields: &[CK_PRF_DATA_PARAM], base| {
        derive(sp800_108(CKM_SP800_108_COUNTER_KDF, prf, fields, b""), base)
            .expect("derivation with the standard mechanism")
    };

    let named = [
        (4, PrfDataField::Counter(16)),
        (7, PrfDataField::Length(32)),
        (5, PrfDataField::Bytes(b"label")),
        (6, PrfDataField::Bytes(b"context")),
    ];
    let whole = standard(CKM_SHA512_HMAC, &[counter, byte_array_field(b"label\0context"), length], secret);
    assert_eq!(derive(kdf(CKM_SHA512_HMAC, &named), aes), Ok(whole.clone()));
    assert_eq!(derive(kdf(CKM_SHA512_HMAC, &named), secret), Ok(whole));

    let ordered = [
        (3, PrfDataField::Bytes(b"label")),
        (1, PrfDataField::Counter(16)),
        (3, PrfDataField::Bytes(b"context")),
        (2, PrfDataField::Length(32)),
    ];
    let whole = standard(
        CKM_AES_CMAC,
        &[byte_array_field(b"label"), counter, byte_array_field(b"context"), length],
        aes,
    );
    assert_eq!(derive(kdf(CKM_AES_CMAC, &ordered), aes), Ok(whole));
    assert_eq!(derive(kdf(CKM_AES_CMAC, &ordered), secret), Err(CKR_KEY_TYPE_INCONSISTENT));

    let mixed = [named[0], ordered[0], ordered[2], named[1]];
    for wrong in
        [&named[..3], &mixed, &ordered[2..], &[named[0]; 4], &[(8, PrfDataField::Bytes(b"label"))], &[]]
    {
        assert_eq!(derive(kdf(CKM_SHA512_HMAC, wrong), aes), Err(CKR_MECHANISM_PARAM_INVALID));
    }
    check(call!(module, C_CloseSession, session)).expect("close");
}
