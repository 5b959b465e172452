//! Checks the IKE key derivation mechanisms by recomputing each derived key with HMAC.

use super::MechanismMatrixFixture;
use cryptoki_sys::*;
use pkcs11_tests::ike::{ike, ike_prf, ike1_extended, ike1_prf, ike2_prf_plus};
use pkcs11_tests::keys::{bytes, no, number, yes};
use pkcs11_tests::params::mechanism;

const PRF: CK_MECHANISM_TYPE = CKM_SHA256_HMAC;
const PRF_LENGTH: CK_ULONG = 32;

impl MechanismMatrixFixture {
    pub fn check_ike_derivation(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session, base) = (&self.at.module, self.session, self.secret);
        let value = |with, length| module.derive_secret_value(session, with, base, length);
        let hmac = |data: &[u8]| self.run_single_part("sign", mechanism(PRF), base, data);
        let uses = [CKA_EXTRACTABLE, CKA_DERIVE, CKA_SIGN].map(yes);
        let open = [&uses[..], &[no(CKA_SENSITIVE), bytes(CKA_VALUE, b"agreed")]].concat();
        let agreed = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
        let agreed = module.create(session, &[&agreed[..], &open].concat()).expect("a secret");
        let max_length = 255 * PRF_LENGTH;
        match kind {
            CKM_IKE_PRF_DERIVE => {
                assert_eq!(value(ike_prf(PRF, false, None, [b"Ni", b"Nr"]), PRF_LENGTH), Ok(hmac(b"NiNr")));
                let new = ike_prf(PRF, false, Some(agreed), [b"Ni", b"Nr"]);
                assert_eq!(value(new, PRF_LENGTH), Ok(hmac(b"agreedNiNr")));
                assert_eq!(value(new, PRF_LENGTH - 1), Err(CKR_KEY_SIZE_RANGE));
                let both = ike_prf(PRF, true, Some(agreed), [b"Ni", b"Nr"]);
                assert_eq!(value(both, PRF_LENGTH), Err(CKR_ARGUMENTS_BAD));
                let empty = ike_prf(PRF, false, None, [b"Ni", b""]);
                assert_eq!(value(empty, PRF_LENGTH), Err(CKR_MECHANISM_PARAM_INVALID));
                let made = module.derive(session, new, base, &[]).expect("a key");
                let type_of = |key| module.attribute(session, key, CKA_KEY_TYPE);
                assert_eq!(type_of(made), Ok(CKK_SHA256_HMAC.to_ne_bytes().to_vec()));
                for prf in [CKM_AES_CMAC, CKM_AES_XCBC_MAC] {
                    let by_aes = ike_prf(prf, false, None, [b"Ni", b"Nr"]);
                    let made = module.derive(session, by_aes, base, &[]).expect("an AES key");
                    assert_eq!(type_of(made), Ok(CKK_AES.to_ne_bytes().to_vec()));
                }
            }
            CKM_IKE1_PRF_DERIVE => {
                let with = |previous| ike1_prf(PRF, agreed, previous, [b"CKYi", b"CKYr"], 7);
                assert_eq!(value(with(None), PRF_LENGTH), Ok(hmac(b"agreedCKYiCKYr\x07")));
                assert_eq!(
                    value(with(Some(agreed)), 20),
                    Ok(hmac(b"agreedagreedCKYiCKYr\x07")[..20].to_vec())
                );
                assert_eq!(value(with(None), PRF_LENGTH + 1), Err(CKR_KEY_SIZE_RANGE));
                assert_eq!(module.derive(session, with(None), base, &[]), Err(CKR_TEMPLATE_INCOMPLETE));
                let nobody = ike1_prf(PRF, 0xffff, None, [b"CKYi", b"CKYr"], 7);
                assert_eq!(value(nobody, PRF_LENGTH), Err(CKR_KEY_HANDLE_INVALID));
            }
            CKM_IKE1_EXTENDED_DERIVE => {
                let one = hmac(b"agreeddata");
                let two = hmac(&[&one[..], b"agreeddata"].concat());
                let whole = [one, two].concat();
                assert_eq!(value(ike1_extended(PRF, Some(agreed), b"data"), 50), Ok(whole[..50].to_vec()));
                assert_eq!(value(ike1_extended(PRF, Some(agreed), b"data"), 20), Ok(whole[..20].to_vec()));
                // Without seed data, the base key is simply truncated if it is at least as long as the requested key.
                let of_agreed = |data: &[u8]| self.run_single_part("sign", mechanism(PRF), agreed, data);
                let one = of_agreed(&[0]);
                let whole = [&one[..], &of_agreed(&one)].concat();
                let own = |length| {
                    module.derive_secret_value(session, ike1_extended(PRF, None, b""), agreed, length)
                };
                assert_eq!(own(2 * PRF_LENGTH), Ok(whole));
                assert_eq!(own(5), Ok(b"agree".to_vec()));
                assert_eq!(
                    value(ike1_extended(PRF, None, b""), 14),
                    Err(CKR_TEMPLATE_INCONSISTENT),
                    "a sensitive base key must not yield a readable prefix"
                );
                assert_eq!(value(ike1_extended(PRF, None, b"data"), max_length + 1), Err(CKR_KEY_SIZE_RANGE));
            }
            _ => {
                let one = hmac(b"agreeddata\x01");
                let two = hmac(&[&one[..], b"agreeddata\x02"].concat());
                let whole = [one, two].concat();
                assert_eq!(value(ike2_prf_plus(PRF, Some(agreed), b"data"), 50), Ok(whole[..50].to_vec()));
                assert_eq!(
                    value(ike2_prf_plus(PRF, None, b"data"), max_length).map(|made| made.len()),
                    Ok(max_length as usize)
                );
                assert_eq!(value(ike2_prf_plus(PRF, None, b"data"), max_length + 1), Err(CKR_KEY_SIZE_RANGE));
            }
        }
        if matches!(kind, CKM_IKE1_EXTENDED_DERIVE | CKM_IKE2_PRF_PLUS_DERIVE) {
            let no_length = module.derive(session, ike(kind, agreed), base, &[]);
            assert_eq!(no_length, Err(CKR_TEMPLATE_INCOMPLETE), "{kind:#x}");
        }
        self.check_derivation_rejections(kind);
    }
}
