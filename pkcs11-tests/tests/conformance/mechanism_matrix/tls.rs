//! Checks the TLS 1.2 key derivation mechanisms: master secret, key block and exporter.

use super::MechanismMatrixFixture;
use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, bytes, no, number, template, yes};
use pkcs11_tests::params::{mechanism, with_invalid_parameter};
use pkcs11_tests::tls::{exporter_mechanism, key_block_mechanism, key_block_output, master_secret_mechanism};
use pkcs11_tests::{Result, call, check};
use std::ptr::{null_mut, read};

const CLIENT_AND_SERVER_RANDOM: (&[u8; 32], &[u8; 32]) = (&[1; 32], &[2; 32]);

impl MechanismMatrixFixture {
    /// Creates a readable generic secret, like those of a TLS handshake.
    fn create_readable_secret(&self, value: &[u8]) -> CK_OBJECT_HANDLE {
        let kind = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
        let open = [no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE), yes(CKA_DERIVE), bytes(CKA_VALUE, value)];
        self.at.module.create(self.session, &[&kind[..], &open].concat()).expect("a secret")
    }

    pub fn check_master_secret_derivation(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (&self.at.module, self.session);
        let of_rsa = matches!(kind, CKM_TLS12_MASTER_KEY_DERIVE | CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE);
        let base = self.create_readable_secret(&[&[3, 3], &[7; 46][..]].concat());
        let version: *mut CK_VERSION = Box::leak(Box::new(CK_VERSION { major: 9, minor: 9 }));
        let with = |client: &[u8; 32]| {
            master_secret_mechanism(
                kind,
                client,
                CLIENT_AND_SERVER_RANDOM.1,
                if of_rsa { version } else { null_mut() },
            )
        };
        let open = [no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)];
        let value = |with| -> Result<Vec<u8>> {
            module.attribute(session, module.derive(session, with, base, &open)?, CKA_VALUE)
        };
        let one = value(with(CLIENT_AND_SERVER_RANDOM.0)).unwrap_or_else(|e| panic!("{kind:#x}: {e:#x}"));
        assert_eq!((one.len(), value(with(CLIENT_AND_SERVER_RANDOM.0))), (48, Ok(one.clone())), "{kind:#x}");
        assert_ne!(value(with(&[9; 32])), Ok(one), "{kind:#x}");
        // SAFETY: `version` points to a leaked, initialised `CK_VERSION`.
        let report = unsafe { read(version) };
        assert_eq!((report.major, report.minor), if of_rsa { (3, 3) } else { (9, 9) }, "{kind:#x}");
        if !of_rsa {
            let place = master_secret_mechanism(
                kind,
                CLIENT_AND_SERVER_RANDOM.0,
                CLIENT_AND_SERVER_RANDOM.1,
                version,
            );
            assert_eq!(value(place), Err(CKR_MECHANISM_PARAM_INVALID), "{kind:#x}");
        }
        // The master secret is restricted to TLS mechanisms: the TLS PRF is an HMAC, so allowing plain HMAC would
        // reveal the derived keys.
        let made =
            module.derive(session, with(CLIENT_AND_SERVER_RANDOM.0), base, &open).expect("a master secret");
        assert_eq!(
            self.init_operation("sign", mechanism(CKM_SHA256_HMAC), made),
            Err(CKR_MECHANISM_INVALID),
            "{kind:#x}"
        );
        self.run_single_part("sign", mechanism(CKM_TLS_MAC), made, b"the handshake's hash");
        let short =
            module.derive(session, with(CLIENT_AND_SERVER_RANDOM.0), base, &[number(CKA_VALUE_LEN, 32)]);
        assert_eq!(short, Err(CKR_TEMPLATE_INCONSISTENT), "{kind:#x}");
        self.check_tls_rejections(kind);
    }

    fn check_tls_rejections(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (&self.at.module, self.session);
        let derive = |with, base| module.derive(session, with, base, &[]);
        assert_eq!(
            derive(with_invalid_parameter(kind), self.secret),
            Err(CKR_MECHANISM_PARAM_INVALID),
            "{kind:#x}"
        );
        assert_eq!(derive(mechanism(kind), self.ec.private), Err(CKR_KEY_TYPE_INCONSISTENT), "{kind:#x}");
    }

    /// Checks the TLS exporter. An empty context gives a different result from no context.
    pub fn check_exporter(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session) = (&self.at.module, self.session);
        let derive = |label: &[u8], context| {
            module.derive_secret_value(session, exporter_mechanism(kind, label, context), self.secret, 40)
        };
        let one = derive(b"EXPORTER-test", None).unwrap_or_else(|e| panic!("{kind:#x}: {e:#x}"));
        let contexts: [Option<&[u8]>; 3] = [None, Some(b""), Some(b"x")];
        let made = contexts.map(|context| derive(b"EXPORTER-test", context).expect("a key"));
        assert!(made[0] == one && made[1] != one && made[2] != one && made[1] != made[2], "{kind:#x}");
        for shown in [b"client finished", b"server finished"] {
            assert_eq!(derive(shown, None), Err(CKR_MECHANISM_PARAM_INVALID), "{kind:#x}");
        }
        self.check_tls_rejections(kind);
    }

    /// Checks that the MAC keys, cipher keys and IVs are slices of the key block that CKM_TLS_KDF returns.
    pub fn check_key_block(&self, kind: CK_MECHANISM_TYPE) {
        let (module, session, base) = (&self.at.module, self.session, self.create_readable_secret(&[7; 48]));
        let derive = |sizes, out, attributes: &[Attribute]| {
            let (mut list, mut with) =
                (template(attributes), key_block_mechanism(kind, CLIENT_AND_SERVER_RANDOM, sizes, out));
            let (list, count) = (list.as_mut_ptr(), list.len() as CK_ULONG);
            check(call!(module, C_DeriveKey, session, &mut with, base, list, count, null_mut()))
        };
        let aes = [number(CKA_KEY_TYPE, CKK_AES), yes(CKA_ENCRYPT)];
        let (out, returns_ivs) = (key_block_output(), kind == CKM_TLS12_KEY_AND_MAC_DERIVE);
        derive([160, 128, 96], out, &aes).unwrap_or_else(|e| panic!("{kind:#x}: {e:#x}"));
        // SAFETY: `out` points to a valid output structure, to which the module has written the handles and IVs.
        let (made, vectors) = unsafe {
            let made = read(out);
            (made, [made.pIVClient, made.pIVServer].map(|vector| read(vector.cast::<[u8; 12]>())))
        };
        let keys = [made.hClientMacSecret, made.hServerMacSecret, made.hClientKey, made.hServerKey];
        let pieces = keys.map(|key| module.attribute(session, key, CKA_VALUE).expect("a key of the block"));
        let whole = module.derive_secret_value(
            session,
            exporter_mechanism(CKM_TLS_KDF, b"key expansion", None),
            base,
            96,
        );
        // The exporter concatenates the client and server randoms in the opposite order to key expansion, so swap them.
        let turned = (CLIENT_AND_SERVER_RANDOM.1, CLIENT_AND_SERVER_RANDOM.0);
        let again = key_block_output();
        let mut with = key_block_mechanism(kind, turned, [160, 128, 96], again);
        let (mut list, count) = (template(&aes), aes.len() as CK_ULONG);
        let code = call!(module, C_DeriveKey, session, &mut with, base, list.as_mut_ptr(), count, null_mut());
        // SAFETY: `again` points to a valid output structure.
        let turned = unsafe { read(again) };
        let first = module.attribute(session, turned.hClientMacSecret, CKA_VALUE);
        assert_eq!((code, first), (CKR_OK, whole.map(|whole| whole[..20].to_vec())), "{kind:#x}");
        assert_eq!(pieces.map(|piece| piece.len()), [20, 20, 16, 16], "{kind:#x}");
        assert_eq!(vectors.iter().all(|vector| *vector != [0; 12]), returns_ivs, "{kind:#x}");
        // With a MAC key size of 0, no MAC key handles are returned. A request for neither MAC keys nor cipher keys is
        // rejected.
        derive([0, 256, 32], out, &aes).expect("keys for AES-GCM");
        // SAFETY: `out` points to a valid output structure.
        let made = unsafe { read(out) };
        assert_eq!((made.hClientMacSecret, made.hServerMacSecret), (0, 0), "{kind:#x}");
        assert!(made.hClientKey != 0 && made.hServerKey != made.hClientKey, "{kind:#x}");
        for sizes in [[0, 0, 128], [7, 128, 0], [160, 1 << 40, 0], [CK_ULONG::MAX, 128, 0]] {
            assert_eq!(derive(sizes, out, &aes), Err(CKR_MECHANISM_PARAM_INVALID), "{kind:#x} {sizes:?}");
        }
        assert_eq!(derive([0, 128, 0], null_mut(), &aes), Err(CKR_MECHANISM_PARAM_INVALID), "{kind:#x}");
        let hidden = [&aes[..], &[yes(CKA_SENSITIVE)]].concat();
        assert_eq!(derive([0, 128, 0], out, &hidden), Err(CKR_TEMPLATE_INCONSISTENT), "{kind:#x}");
        self.check_tls_rejections(kind);
    }
}
