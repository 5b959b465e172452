//! One key of each kind for the parameter fuzzer, and a search for the kind that a call accepts.

use super::calls::{Call, module};
use cryptoki_sys::*;
use pkcs11_tests::keys::{BP384, ED448, P256, X448, X25519, bytes, number, yes};
use pkcs11_tests::relaxed_fixture as fixture;
use pkcs11_tests::seeded_rng::SeededRng;

/// A key's CKA_CLASS, CKA_KEY_TYPE and CKA_VALUE_LEN, which decide whether a mechanism accepts it. The length is 0 for
/// asymmetric keys.
pub type KeyKind = [CK_ULONG; 3];

pub struct KeyPool(Vec<(CK_OBJECT_HANDLE, KeyKind)>);

impl KeyPool {
    pub fn new() -> KeyPool {
        let (at, session) = (module(), fixture().session);
        let pair = |kind, params, public: &[CK_ATTRIBUTE_TYPE], private: &[CK_ATTRIBUTE_TYPE]| {
            let public = public.iter().copied().map(yes).chain([bytes(CKA_EC_PARAMS, params)]);
            let private: Vec<_> = private.iter().copied().map(yes).collect();
            at.generate_pair(session, kind, &public.collect::<Vec<_>>(), &private).expect("a pair")
        };
        let curve = |params| {
            let private = [CKA_SIGN, CKA_DERIVE, CKA_UNWRAP];
            pair(CKM_EC_KEY_PAIR_GEN, params, &[CKA_VERIFY, CKA_WRAP], &private)
        };
        let montgomery =
            |params| pair(CKM_EC_MONTGOMERY_KEY_PAIR_GEN, params, &[CKA_WRAP], &[CKA_DERIVE, CKA_UNWRAP]);
        let pairs = [
            at.rsa_with_all_usages(session),
            curve(P256),
            curve(BP384),
            montgomery(X25519),
            montgomery(X448),
            at.generate_ed25519_pair(session),
            pair(CKM_EC_EDWARDS_KEY_PAIR_GEN, ED448, &[], &[]),
            at.generate_dh_pair(session),
            at.pair_with_parameter_set(session, CKM_ML_DSA_KEY_PAIR_GEN, CKP_ML_DSA_65),
            at.pair_with_parameter_set(session, CKM_SLH_DSA_KEY_PAIR_GEN, CKP_SLH_DSA_SHA2_128F),
            at.pair_with_parameter_set(session, CKM_ML_KEM_KEY_PAIR_GEN, CKP_ML_KEM_768),
        ];
        let uses =
            [CKA_ENCRYPT, CKA_DECRYPT, CKA_WRAP, CKA_UNWRAP, CKA_SIGN, CKA_VERIFY, CKA_DERIVE].map(yes);
        let made = |kind, length: &[CK_ULONG]| {
            let length = length.iter().map(|length| number(CKA_VALUE_LEN, *length));
            at.generate(session, kind, &length.chain(uses.clone()).collect::<Vec<_>>()).expect("a key")
        };
        let secrets = [
            made(CKM_AES_KEY_GEN, &[32]),
            made(CKM_AES_KEY_GEN, &[16]),
            made(CKM_GENERIC_SECRET_KEY_GEN, &[48]),
            made(CKM_CHACHA20_KEY_GEN, &[]),
            made(CKM_DES3_KEY_GEN, &[]),
            made(CKM_AES_XTS_KEY_GEN, &[64]),
            made(CKM_HKDF_KEY_GEN, &[32]),
        ];
        let all = secrets.into_iter().chain(pairs.iter().flat_map(|pair| [pair.public, pair.private]));
        let number = |key, kind| {
            let value = at.attribute(session, key, kind).ok().and_then(|value| value.try_into().ok());
            value.map_or(0, CK_ULONG::from_ne_bytes)
        };
        let kind = |key| [CKA_CLASS, CKA_KEY_TYPE, CKA_VALUE_LEN].map(|kind| number(key, kind));
        KeyPool(all.map(|key| (key, kind(key))).collect())
    }

    /// Tries each test key with the valid mechanism `good`. Returns the kind of the first key that `call` accepts, or
    /// `None`.
    pub fn accepted_kind(
        &self,
        session: CK_SESSION_HANDLE,
        call: &Call,
        good: CK_MECHANISM,
    ) -> Option<KeyKind> {
        let of_key = |code| {
            matches!(
                code,
                CKR_KEY_TYPE_INCONSISTENT
                    | CKR_KEY_SIZE_RANGE
                    | CKR_KEY_FUNCTION_NOT_PERMITTED
                    | CKR_WRAPPING_KEY_TYPE_INCONSISTENT
                    | CKR_UNWRAPPING_KEY_TYPE_INCONSISTENT
                    | CKR_MECHANISM_INVALID
            )
        };
        self.0.iter().find(|(key, _)| !of_key((call.run)(session, &mut { good }, *key))).map(|found| found.1)
    }

    /// Returns a random key of this kind, or of any kind if `kind` is `None`.
    pub fn random_key(&self, kind: Option<KeyKind>, rng: &mut SeededRng) -> CK_OBJECT_HANDLE {
        let fits = |key: &&(_, KeyKind)| kind.is_none_or(|kind| key.1 == kind);
        rng.choose(&self.0.iter().filter(fits).collect::<Vec<_>>()).0
    }
}
