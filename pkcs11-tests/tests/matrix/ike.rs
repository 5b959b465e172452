//! IKE key derivation checks of the mechanism matrix: each key must equal an HMAC, or a chain of HMACs.

use crate::Bench;
use cryptoki_sys::*;
use pkcs11_tests::ike::{extended_1, extended_2, first, ike, next};
use pkcs11_tests::keys::{bytes, no, number, yes};
use pkcs11_tests::params::mechanism;

const PRF: CK_MECHANISM_TYPE = CKM_SHA256_HMAC;
const LENGTH: CK_ULONG = 32;

impl Bench {
    pub fn derives_for_ike(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session, base) = (&self.at.module, self.session, self.secret);
        let value = |with, length| module.derived_value(session, with, base, length);
        let hmac = |data: &[u8]| self.whole("sign", mechanism(PRF), base, data);
        let uses = [CKA_EXTRACTABLE, CKA_DERIVE, CKA_SIGN].map(yes);
        let open = [&uses[..], &[no(CKA_SENSITIVE), bytes(CKA_VALUE, b"agreed")]].concat();
        let agreed = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
        let agreed = module.create(session, &[&agreed[..], &open].concat()).expect("a secret");
        let most = 255 * LENGTH;
        match kind {
            CKM_IKE_PRF_DERIVE => {
                assert_eq!(value(first(PRF, false, None, [b"Ni", b"Nr"]), LENGTH), Ok(hmac(b"NiNr")));
                let new = first(PRF, false, Some(agreed), [b"Ni", b"Nr"]);
                assert_eq!(value(new, LENGTH), Ok(hmac(b"agreedNiNr")));
                assert_eq!(value(new, LENGTH - 1), Err(CKR_KEY_SIZE_RANGE));
                let both = first(PRF, true, Some(agreed), [b"Ni", b"Nr"]);
                assert_eq!(value(both, LENGTH), Err(CKR_ARGUMENTS_BAD));
                let empty = first(PRF, false, None, [b"Ni", b""]);
                assert_eq!(value(empty, LENGTH), Err(CKR_MECHANISM_PARAM_INVALID));
                let made = module.derive(session, new, base, &[]).expect("a key");
                let type_of = |key| module.attribute(session, key, CKA_KEY_TYPE);
                assert_eq!(type_of(made), Ok(CKK_SHA256_HMAC.to_ne_bytes().to_vec()));
                for prf in [CKM_AES_CMAC, CKM_AES_XCBC_MAC] {
                    let by_aes = first(prf, false, None, [b"Ni", b"Nr"]);
                    let made = module.derive(session, by_aes, base, &[]).expect("an AES key");
                    assert_eq!(type_of(made), Ok(CKK_AES.to_ne_bytes().to_vec()));
                }
            }
            CKM_IKE1_PRF_DERIVE => {
                let with = |previous| next(PRF, agreed, previous, [b"CKYi", b"CKYr"], 7);
                assert_eq!(value(with(None), LENGTH), Ok(hmac(b"agreedCKYiCKYr\x07")));
                assert_eq!(
                    value(with(Some(agreed)), 20),
                    Ok(hmac(b"agreedagreedCKYiCKYr\x07")[..20].to_vec())
                );
                assert_eq!(value(with(None), LENGTH + 1), Err(CKR_KEY_SIZE_RANGE));
                assert_eq!(module.derive(session, with(None), base, &[]), Err(CKR_TEMPLATE_INCOMPLETE));
                let nobody = next(PRF, 0xffff, None, [b"CKYi", b"CKYr"], 7);
                assert_eq!(value(nobody, LENGTH), Err(CKR_KEY_HANDLE_INVALID));
            }
            CKM_IKE1_EXTENDED_DERIVE => {
                let one = hmac(b"agreeddata");
                let two = hmac(&[&one[..], b"agreeddata"].concat());
                let whole = [one, two].concat();
                assert_eq!(value(extended_1(PRF, Some(agreed), b"data"), 50), Ok(whole[..50].to_vec()));
                assert_eq!(value(extended_1(PRF, Some(agreed), b"data"), 20), Ok(whole[..20].to_vec()));
                // Without a seed, a key that is long enough is only shortened.
                let of_agreed = |data: &[u8]| self.whole("sign", mechanism(PRF), agreed, data);
                let one = of_agreed(&[0]);
                let whole = [&one[..], &of_agreed(&one)].concat();
                let own = |length| module.derived_value(session, extended_1(PRF, None, b""), agreed, length);
                assert_eq!(own(2 * LENGTH), Ok(whole));
                assert_eq!(own(5), Ok(b"agree".to_vec()));
                assert_eq!(
                    value(extended_1(PRF, None, b""), 14),
                    Err(CKR_TEMPLATE_INCONSISTENT),
                    "base is hidden"
                );
                assert_eq!(value(extended_1(PRF, None, b"data"), most + 1), Err(CKR_KEY_SIZE_RANGE));
            }
            _ => {
                let one = hmac(b"agreeddata\x01");
                let two = hmac(&[&one[..], b"agreeddata\x02"].concat());
                let whole = [one, two].concat();
                assert_eq!(value(extended_2(PRF, Some(agreed), b"data"), 50), Ok(whole[..50].to_vec()));
                assert_eq!(
                    value(extended_2(PRF, None, b"data"), most).map(|made| made.len()),
                    Ok(most as usize)
                );
                assert_eq!(value(extended_2(PRF, None, b"data"), most + 1), Err(CKR_KEY_SIZE_RANGE));
            }
        }
        if matches!(kind, CKM_IKE1_EXTENDED_DERIVE | CKM_IKE2_PRF_PLUS_DERIVE) {
            let no_length = module.derive(session, ike(kind, agreed), base, &[]);
            assert_eq!(no_length, Err(CKR_TEMPLATE_INCOMPLETE), "{kind:#x}");
        }
        self.refuses_to_derive(kind);
    }
}
