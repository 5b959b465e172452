//! Tests of C_WrapKeyAuthenticated and C_UnwrapKeyAuthenticated (PKCS#11 3.2), which wrap keys with associated data.
//! The nonce and tag are in the parameter, the token generates the nonce, and all rules of C_WrapKey and C_UnwrapKey
//! apply.

use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, bytes, no, number, template, template_attribute, yes};
use pkcs11_tests::params::{mechanism, without_parameter};
use pkcs11_tests::{Module, RW, Result, call, check, fixture};
use std::collections::BTreeSet;
use std::ptr::{from_mut, null_mut};

const AEAD_MECHANISMS: [CK_MECHANISM_TYPE; 2] = [CKM_AES_GCM, CKM_AES_CCM];
const AAD: &[u8] = b"whose key this is";

/// The values from which a GCM or CCM message parameter is built.
#[derive(Clone)]
struct AeadParams {
    kind: CK_MECHANISM_TYPE,
    nonce: Vec<u8>,
    tag: [u8; 16],
    fixed_bits: CK_ULONG,
    generator: CK_GENERATOR_FUNCTION,
}

impl AeadParams {
    fn new(kind: CK_MECHANISM_TYPE) -> AeadParams {
        AeadParams { kind, nonce: vec![0; 12], tag: [0; 16], fixed_bits: 0, generator: CKG_GENERATE }
    }

    fn with_mechanism<T>(&mut self, f: impl FnOnce(&mut CK_MECHANISM) -> T) -> T {
        let (nonce, length, tag) =
            (self.nonce.as_mut_ptr(), self.nonce.len() as CK_ULONG, self.tag.as_mut_ptr());
        let mut gcm = CK_GCM_MESSAGE_PARAMS {
            pIv: nonce,
            ulIvLen: length,
            ulIvFixedBits: self.fixed_bits,
            ivGenerator: self.generator,
            pTag: tag,
            ulTagBits: 128,
        };
        let mut ccm = CK_CCM_MESSAGE_PARAMS {
            // The token knows the length of the key to wrap, so it ignores `ulDataLen`.
            ulDataLen: 4711,
            pNonce: nonce,
            ulNonceLen: length,
            ulNonceFixedBits: self.fixed_bits,
            nonceGenerator: self.generator,
            pMAC: tag,
            ulMACLen: 16,
        };
        let (pointer, size) = match self.kind {
            CKM_AES_CCM => (from_mut(&mut ccm).cast(), size_of_val(&ccm)),
            _ => (from_mut(&mut gcm).cast(), size_of_val(&gcm)),
        };
        let size = size as CK_ULONG;
        f(&mut CK_MECHANISM { mechanism: self.kind, pParameter: pointer, ulParameterLen: size })
    }
}

struct WrapFixture {
    module: &'static Module,
    session: CK_SESSION_HANDLE,
    wrapping: CK_OBJECT_HANDLE,
}

impl WrapFixture {
    fn new() -> WrapFixture {
        let (module, session) = (&fixture().module, fixture().open());
        WrapFixture { module, session, wrapping: generate_wrapping_key(module, session, &[]) }
    }

    /// Wraps `key` into a buffer of exactly `capacity` bytes (`None` passes NULL). Returns the wrapped key or error,
    /// and the output length that the call reported.
    fn wrap_into(
        &self,
        parts: &mut AeadParams,
        key: CK_OBJECT_HANDLE,
        aad: &[u8],
        capacity: Option<usize>,
    ) -> (Result<Vec<u8>>, CK_ULONG) {
        let (mut out, mut length) =
            (vec![0xee; capacity.unwrap_or(0).max(1)], capacity.unwrap_or(0) as CK_ULONG);
        let target = capacity.map_or(null_mut(), |_| out.as_mut_ptr());
        let (session, by) = (self.session, self.wrapping);
        let (aad, size) = (aad.as_ptr().cast_mut(), aad.len() as CK_ULONG);
        let code = parts.with_mechanism(|with| {
            let length = &mut length;
            call!(self.module, C_WrapKeyAuthenticated, session, with, by, key, aad, size, target, length)
        });
        out.truncate(length as usize);
        (check(code).map(|()| out), length)
    }

    fn wrap(&self, parts: &mut AeadParams, key: CK_OBJECT_HANDLE) -> Result<Vec<u8>> {
        self.wrap_into(parts, key, AAD, Some(4096)).0
    }

    fn unwrap(
        &self,
        parts: &mut AeadParams,
        wrapped: &[u8],
        aad: &[u8],
        attributes: &[Attribute],
    ) -> Result<CK_OBJECT_HANDLE> {
        let (mut list, mut key) = (template(attributes), 0);
        let (data, size) = (wrapped.as_ptr().cast_mut(), wrapped.len() as CK_ULONG);
        let (start, count) = (list.as_mut_ptr(), list.len() as CK_ULONG);
        let (aad, length) = (aad.as_ptr().cast_mut(), aad.len() as CK_ULONG);
        let (session, by, new) = (self.session, self.wrapping, &mut key);
        check(parts.with_mechanism(|with| {
            let module = self.module;
            call!(
                module,
                C_UnwrapKeyAuthenticated,
                session,
                with,
                by,
                data,
                size,
                start,
                count,
                aad,
                length,
                new
            )
        }))?;
        Ok(key)
    }

    /// Checks that two keys have the same value, by encrypting the same block with each.
    fn assert_same_key(&self, one: CK_OBJECT_HANDLE, other: CK_OBJECT_HANDLE) {
        let of = |key| {
            let (mut out, mut length) = ([0; 16], 16);
            let mut ecb = mechanism(CKM_AES_ECB);
            check(call!(self.module, C_EncryptInit, self.session, &mut ecb, key)).expect("C_EncryptInit");
            let mut block = [3u8; 16];
            let data = block.as_mut_ptr();
            check(call!(self.module, C_Encrypt, self.session, data, 16, out.as_mut_ptr(), &mut length))
                .expect("C_Encrypt");
            out
        };
        assert_eq!(of(one), of(other));
    }
}

impl Drop for WrapFixture {
    fn drop(&mut self) {
        call!(self.module, C_CloseSession, self.session);
    }
}

fn generate_wrapping_key(
    module: &Module,
    session: CK_SESSION_HANDLE,
    more: &[Attribute],
) -> CK_OBJECT_HANDLE {
    let attributes = [&[number(CKA_VALUE_LEN, 32), yes(CKA_WRAP), yes(CKA_UNWRAP)], more].concat();
    module.generate(session, CKM_AES_KEY_GEN, &attributes).expect("a wrapping key")
}

fn aes_key_template() -> [Attribute; 2] {
    [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)]
}

#[test]
fn wrap_and_unwrap_round_trip() {
    let run = WrapFixture::new();
    let (target, pair) =
        (run.module.generate_aes_key(run.session), run.module.generate_rsa_pair(run.session));
    for kind in AEAD_MECHANISMS {
        let mut parts = AeadParams::new(kind);
        assert_eq!(run.wrap_into(&mut parts, target, AAD, None).1, 32, "a length query");
        let short = run.wrap_into(&mut parts, target, AAD, Some(31));
        assert_eq!((short.0, short.1), (Err(CKR_BUFFER_TOO_SMALL), 32));
        assert_eq!(
            (&parts.nonce[..], parts.tag),
            (&[0; 12][..], [0; 16]),
            "no nonce or tag should have been written"
        );
        let wrapped = run
            .wrap_into(&mut parts, target, AAD, Some(32))
            .0
            .expect("a buffer as long as the key should suffice");
        assert_ne!((&parts.nonce[..], parts.tag), (&[0; 12][..], [0; 16]));
        run.assert_same_key(
            target,
            run.unwrap(&mut parts, &wrapped, AAD, &aes_key_template()).expect("unwrap"),
        );
        // Wrap an RSA private key, this time without associated data.
        let wrapped = run.wrap_into(&mut parts, pair.private, &[], Some(4096)).0.expect("a private key");
        let rsa = [number(CKA_CLASS, CKO_PRIVATE_KEY), number(CKA_KEY_TYPE, CKK_RSA)];
        let back = run.unwrap(&mut parts, &wrapped, &[], &rsa).expect("unwrap");
        let modulus = |key| run.module.attribute(run.session, key, CKA_MODULUS);
        assert_eq!(modulus(back), modulus(pair.public));
        for computed in [CKA_LOCAL, CKA_ALWAYS_SENSITIVE, CKA_NEVER_EXTRACTABLE] {
            assert_eq!(run.module.attribute(run.session, back, computed), Ok(vec![CK_FALSE]));
        }
    }
}

/// C_UnwrapKey can unwrap the output of C_WrapKeyAuthenticated if the tag is appended to the ciphertext.
#[test]
fn plain_unwrap_accepts_authenticated_wrap_output() {
    let run = WrapFixture::new();
    let target = run.module.generate_aes_key(run.session);
    let mut parts = AeadParams::new(CKM_AES_GCM);
    let wrapped = [run.wrap(&mut parts, target).expect("wrap"), parts.tag.to_vec()].concat();
    let mut params = CK_GCM_PARAMS {
        pIv: parts.nonce.as_mut_ptr(),
        ulIvLen: 12,
        ulIvBits: 96,
        pAAD: AAD.as_ptr().cast_mut(),
        ulAADLen: AAD.len() as CK_ULONG,
        ulTagBits: 128,
    };
    let mut by = CK_MECHANISM {
        mechanism: CKM_AES_GCM,
        pParameter: from_mut(&mut params).cast(),
        ulParameterLen: size_of::<CK_GCM_PARAMS>() as CK_ULONG,
    };
    let (attributes, mut key) = (aes_key_template(), 0);
    let mut list = template(&attributes);
    let (data, size) = (wrapped.as_ptr().cast_mut(), wrapped.len() as CK_ULONG);
    let (session, start) = (run.session, list.as_mut_ptr());
    check(call!(run.module, C_UnwrapKey, session, &mut by, run.wrapping, data, size, start, 2, &mut key))
        .expect("C_UnwrapKey");
    run.assert_same_key(target, key);
}

#[test]
fn forgeries_are_rejected() {
    let run = WrapFixture::new();
    let target = run.module.generate_aes_key(run.session);
    for kind in AEAD_MECHANISMS {
        let mut good = AeadParams::new(kind);
        let wrapped = run.wrap(&mut good, target).expect("wrap");
        let refused = |change: fn(&mut AeadParams), wrapped: &[u8], aad: &[u8]| {
            let mut parts = good.clone();
            change(&mut parts);
            assert_eq!(
                run.unwrap(&mut parts, wrapped, aad, &aes_key_template()),
                Err(CKR_WRAPPED_KEY_INVALID),
                "{kind:#x}"
            );
        };
        refused(|_| (), &wrapped, b"whose key that is");
        refused(|_| (), &wrapped, b"");
        refused(|parts| parts.tag[15] ^= 1, &wrapped, AAD);
        refused(|parts| parts.nonce[0] ^= 1, &wrapped, AAD);
        for place in [0, 31] {
            let mut altered = wrapped.clone();
            altered[place] ^= 0x80;
            refused(|_| (), &altered, AAD);
        }
        refused(|_| (), &wrapped[..16], AAD);
        refused(|_| (), &[], AAD);
        run.unwrap(&mut good.clone(), &wrapped, AAD, &aes_key_template())
            .expect("the unmodified wrapped key should unwrap");
    }
}

/// Wrapping two keys with the same nonce leaks the XOR of their values. The token therefore rejects caller-supplied
/// nonces, as in C_WrapKey, and never repeats a nonce that it generates.
#[test]
fn token_generates_unique_nonces() {
    let run = WrapFixture::new();
    let target = run.module.generate_aes_key(run.session);
    for kind in AEAD_MECHANISMS {
        let mut seen = BTreeSet::new();
        for turn in 0..200 {
            let generator = if turn % 2 == 0 { CKG_GENERATE } else { CKG_GENERATE_RANDOM };
            let mut parts = AeadParams { generator, ..AeadParams::new(kind) };
            run.wrap(&mut parts, target).expect("wrap");
            assert!(seen.insert(parts.nonce), "{kind:#x}: repeated");
        }
        for (parts, reason) in [
            (AeadParams { generator: CKG_NO_GENERATE, ..AeadParams::new(kind) }, "the caller's"),
            (AeadParams { generator: CKG_GENERATE_COUNTER, ..AeadParams::new(kind) }, "a counter from zero"),
            (AeadParams { fixed_bits: 8, ..AeadParams::new(kind) }, "88 random bits"),
            (
                AeadParams {
                    nonce: vec![0; if kind == CKM_AES_CCM { 6 } else { 8 }],
                    ..AeadParams::new(kind)
                },
                "too short",
            ),
            (AeadParams { fixed_bits: CK_ULONG::MAX, ..AeadParams::new(kind) }, "an absurd fixed part"),
        ] {
            let result = run.wrap(&mut parts.clone(), target);
            assert_eq!(result, Err(CKR_MECHANISM_PARAM_INVALID), "{kind:#x}: {reason}");
        }
    }
}

#[test]
fn wrapping_rules_are_enforced() {
    let run = WrapFixture::new();
    let (module, session) = (run.module, run.session);
    let made = |more: &[Attribute]| {
        let key = [&[number(CKA_VALUE_LEN, 32), yes(CKA_ENCRYPT)], more].concat();
        module.generate(session, CKM_AES_KEY_GEN, &key).expect("a key")
    };
    let wrap = |wrapping, key| {
        let run = WrapFixture { wrapping, session: module.session(RW).expect("session"), module };
        run.wrap(&mut AeadParams::new(CKM_AES_GCM), key)
    };
    let free = made(&[yes(CKA_EXTRACTABLE)]);
    wrap(run.wrapping, free).expect("an extractable key should be wrapped");
    assert_eq!(wrap(run.wrapping, made(&[])), Err(CKR_KEY_UNEXTRACTABLE));
    let kept = made(&[yes(CKA_EXTRACTABLE), yes(CKA_WRAP_WITH_TRUSTED)]);
    assert_eq!(wrap(run.wrapping, kept), Err(CKR_KEY_NOT_WRAPPABLE));
    assert_eq!(wrap(free, free), Err(CKR_KEY_FUNCTION_NOT_PERMITTED));
    assert_eq!(wrap(run.wrapping, 0xffff), Err(CKR_KEY_HANDLE_INVALID));
    assert_eq!(wrap(0xffff, free), Err(CKR_WRAPPING_KEY_HANDLE_INVALID));
    assert_eq!(wrap(module.generate_generic_secret(session), free), Err(CKR_WRAPPING_KEY_TYPE_INCONSISTENT));
    let weak = [number(CKA_VALUE_LEN, 16), yes(CKA_WRAP)];
    let weak = module.generate(session, CKM_AES_KEY_GEN, &weak).expect("a weaker key");
    assert_eq!(wrap(weak, free), Err(CKR_WRAPPING_KEY_SIZE_RANGE));
    // A wrapped key must match CKA_WRAP_TEMPLATE, and an unwrapped key gets CKA_UNWRAP_TEMPLATE.
    let only = [bytes(CKA_LABEL, b"may leave")];
    let inner = template(&only);
    let narrow = [CKA_WRAP_TEMPLATE, CKA_UNWRAP_TEMPLATE].map(|kind| template_attribute(kind, &inner));
    let narrow = generate_wrapping_key(module, session, &narrow);
    assert_eq!(wrap(narrow, free), Err(CKR_KEY_HANDLE_INVALID));
    let labelled = made(&[yes(CKA_EXTRACTABLE), only[0].clone()]);
    let by_narrow = WrapFixture { wrapping: narrow, session: module.session(RW).expect("session"), module };
    let mut parts = AeadParams::new(CKM_AES_GCM);
    let wrapped = by_narrow.wrap(&mut parts, labelled).expect("the key matches CKA_WRAP_TEMPLATE");
    let other = [&aes_key_template()[..], &[bytes(CKA_LABEL, b"another")]].concat();
    assert_eq!(by_narrow.unwrap(&mut parts, &wrapped, AAD, &other), Err(CKR_TEMPLATE_INCONSISTENT));
    let back = by_narrow.unwrap(&mut parts, &wrapped, AAD, &aes_key_template()).expect("unwrap");
    assert_eq!(module.attribute(session, back, CKA_LABEL), Ok(b"may leave".to_vec()));
    let open = [&aes_key_template()[..], &[no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)]].concat();
    assert_eq!(by_narrow.unwrap(&mut parts, &wrapped, AAD, &open), Err(CKR_TEMPLATE_INCONSISTENT));
}

#[test]
fn invalid_arguments_are_rejected() {
    let run = WrapFixture::new();
    let (module, session, target) = (run.module, run.session, run.module.generate_aes_key(run.session));
    let (mut out, mut length, by) = ([0; 64], 64, run.wrapping);
    let place = out.as_mut_ptr();
    let wrap = |with: *mut CK_MECHANISM, aad: *mut u8, size, length: *mut CK_ULONG| {
        call!(module, C_WrapKeyAuthenticated, session, with, by, target, aad, size, place, length)
    };
    assert_eq!(wrap(null_mut(), null_mut(), 0, &mut length), CKR_ARGUMENTS_BAD);
    // C_WrapKeyAuthenticated must reject CK_GCM_PARAMS (it needs the message parameters), a missing parameter, and
    // non-AEAD mechanisms.
    assert_eq!(wrap(&mut mechanism(CKM_AES_GCM), null_mut(), 0, &mut length), CKR_MECHANISM_PARAM_INVALID);
    let mut none = CK_MECHANISM { mechanism: CKM_AES_GCM, pParameter: null_mut(), ulParameterLen: 0 };
    assert_eq!(wrap(&mut none, null_mut(), 0, &mut length), CKR_MECHANISM_PARAM_INVALID);
    for kind in [CKM_AES_KEY_WRAP_KWP, CKM_AES_CBC, CKM_SHA256, 0x7777] {
        assert_eq!(wrap(&mut without_parameter(kind), null_mut(), 0, &mut length), CKR_MECHANISM_INVALID);
    }
    let mut parts = AeadParams::new(CKM_AES_GCM);
    assert_eq!(parts.with_mechanism(|with| wrap(with, null_mut(), 5, &mut length)), CKR_ARGUMENTS_BAD);
    assert_eq!(parts.with_mechanism(|with| wrap(with, place, CK_ULONG::MAX, &mut length)), CKR_ARGUMENTS_BAD);
    assert_eq!(parts.with_mechanism(|with| wrap(with, null_mut(), 0, null_mut())), CKR_ARGUMENTS_BAD);
    // The associated data may overlap the output buffer for the wrapped key.
    out[..AAD.len()].copy_from_slice(AAD);
    length = 64;
    assert_eq!(parts.with_mechanism(|with| wrap(with, place, AAD.len() as CK_ULONG, &mut length)), CKR_OK);
    run.assert_same_key(
        target,
        run.unwrap(&mut parts, &out[..32], AAD, &aes_key_template()).expect("unwrap"),
    );
    let unwrap = |with: *mut CK_MECHANISM, new: *mut CK_OBJECT_HANDLE| {
        let none = null_mut();
        call!(module, C_UnwrapKeyAuthenticated, session, with, by, place, 32, none, 0, null_mut(), 0, new)
    };
    assert_eq!(parts.with_mechanism(|with| unwrap(with, null_mut())), CKR_ARGUMENTS_BAD);
    assert_eq!(parts.with_mechanism(|with| unwrap(with, &mut 0)), CKR_TEMPLATE_INCOMPLETE);
    assert_eq!(unwrap(null_mut(), &mut 0), CKR_ARGUMENTS_BAD);
}

/// Shorter nonces collide after few wraps. A counter could not prevent that, because each copy of a key has its own.
#[test]
fn a_sensitive_key_needs_96_random_bits() {
    let at = WrapFixture::new();
    let generate = |sensitive: Attribute| {
        let attributes = [number(CKA_VALUE_LEN, 32), yes(CKA_EXTRACTABLE), sensitive];
        at.module.generate(at.session, CKM_AES_KEY_GEN, &attributes).expect("a key")
    };
    let (hidden, readable) = (generate(yes(CKA_SENSITIVE)), generate(no(CKA_SENSITIVE)));
    for length in 7..=13 {
        let parts = || AeadParams { nonce: vec![0; length], ..AeadParams::new(CKM_AES_CCM) };
        let expected = if length < 12 { Err(CKR_MECHANISM_PARAM_INVALID) } else { Ok(()) };
        assert_eq!(at.wrap(&mut parts(), hidden).map(drop), expected, "{length}");
        assert_eq!(at.wrap_into(&mut parts(), hidden, AAD, None).0.map(drop), expected, "{length}");
        let mut parts = parts();
        let wrapped = at.wrap(&mut parts, readable).expect("a readable key");
        let aes = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)];
        at.unwrap(&mut parts, &wrapped, AAD, &aes).expect("any nonce unwraps");
    }
}
