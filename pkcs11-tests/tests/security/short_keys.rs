//! Keys whose length can no longer be derived keep working. `short_derived_keys` makes them as 0.5.0 did.

use cryptoki_sys::*;
use pkcs11_tests::derivation::{kdf, with_string_data};
use pkcs11_tests::exclusive::ExclusiveFixture;
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Module, allow, call};
use std::ptr::null_mut;

fn mac(module: &Module, session: CK_SESSION_HANDLE, label: &[u8], kind: CK_MECHANISM_TYPE) -> [u8; 32] {
    let key = module.find(session, &[bytes(CKA_LABEL, label)]).expect("a search")[0];
    let (mut data, mut out) = (*b"text", [0; 32]);
    assert_eq!(call!(module, C_SignInit, session, &mut mechanism(kind), key), CKR_OK);
    assert_eq!(call!(module, C_Sign, session, data.as_mut_ptr(), 4, out.as_mut_ptr(), &mut 32), CKR_OK);
    out
}

#[test]
fn stored_keys_of_a_refused_length_keep_working() {
    let at = ExclusiveFixture::new();
    let (module, strict) = (&at.module, std::fs::read(&at.config).expect("the configuration"));
    let derive_both = |session| {
        let root = |kind| {
            module.generate(session, kind, &[number(CKA_VALUE_LEN, 32), yes(CKA_DERIVE)]).expect("a root")
        };
        let key = |key_type, length, label| {
            [
                number(CKA_KEY_TYPE, key_type),
                number(CKA_VALUE_LEN, length),
                bytes(CKA_LABEL, label),
                yes(CKA_TOKEN),
                yes(CKA_SIGN),
            ]
        };
        let (hkdf, ecb) =
            (kdf(CKM_HKDF_DERIVE, b"text"), with_string_data(CKM_AES_ECB_ENCRYPT_DATA, &[5; 32]));
        let card = [&key(CKK_AES, 24, b"card")[..], &[yes(CKA_EXTRACTABLE)]].concat();
        [
            module
                .derive(
                    session,
                    hkdf,
                    root(CKM_GENERIC_SECRET_KEY_GEN),
                    &key(CKK_GENERIC_SECRET, 14, b"short"),
                )
                .map(drop),
            module.derive(session, ecb, root(CKM_AES_KEY_GEN), &card).map(drop),
        ]
    };
    let macs = |session| {
        [mac(module, session, b"short", CKM_SHA256_HMAC), mac(module, session, b"card", CKM_AES_CMAC)]
    };

    allow(&at.config, &["short_derived_keys"]);
    module.initialize(&at.config).expect("C_Initialize");
    module.create_token();
    let session = module.user();
    assert_eq!(derive_both(session), [Ok(()); 2]);
    let before = macs(session);
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);

    std::fs::write(&at.config, strict).expect("the configuration");
    module.initialize(&at.config).expect("C_Initialize");
    let session = module.user();
    assert_eq!(derive_both(session), [Err(CKR_KEY_SIZE_RANGE); 2]);
    assert_eq!(macs(session), before);
}
