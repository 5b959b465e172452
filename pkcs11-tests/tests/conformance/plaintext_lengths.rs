//! Tests that a decryption buffer need only be as long as the plaintext, even where that length is known only once the
//! padding is removed.

use cryptoki_sys::*;
use pkcs11_tests::all_functions::pointer_and_length;
use pkcs11_tests::keys::{number, yes};
use pkcs11_tests::params::{ccm, mechanism};
use pkcs11_tests::{Fixture, PIN, Result, call, check, relaxed_fixture};
use std::ptr::null_mut;

/// The fill byte that shows which parts of a buffer were not written.
const FILL_BYTE: u8 = 0xee;

struct DecryptSession {
    at: &'static Fixture,
    session: CK_SESSION_HANDLE,
    /// The encryption key and the decryption key, in that order.
    keys: [CK_OBJECT_HANDLE; 2],
}

impl DecryptSession {
    fn encrypt(&self, kind: &mut CK_MECHANISM, plain: &[u8]) -> Result<Vec<u8>> {
        let (module, (data, size)) = (&self.at.module, pointer_and_length(plain));
        let (mut out, mut length) = (vec![0; 600], 600);
        check(call!(module, C_EncryptInit, self.session, kind, self.keys[0]))?;
        check(call!(module, C_Encrypt, self.session, data, size, out.as_mut_ptr(), &mut length))?;
        out.truncate(length as usize);
        Ok(out)
    }

    fn init_decrypt(&self, kind: &mut CK_MECHANISM) {
        check(call!(self.at.module, C_DecryptInit, self.session, kind, self.keys[1])).expect("C_DecryptInit");
    }

    /// Calls C_Decrypt, or C_DecryptFinal if `sealed` is `None`, with a buffer of `capacity` bytes. Returns the code,
    /// the reported length, and the buffer followed by guard bytes.
    fn finish_decrypt(&self, sealed: Option<&[u8]>, capacity: usize) -> (CK_RV, usize, Vec<u8>) {
        let (module, mut memory, mut length) = (&self.at.module, vec![FILL_BYTE; 600], capacity as CK_ULONG);
        let out = memory.as_mut_ptr();
        let code = match sealed.map(pointer_and_length) {
            Some((data, size)) => call!(module, C_Decrypt, self.session, data, size, out, &mut length),
            None => call!(module, C_DecryptFinal, self.session, out, &mut length),
        };
        (code, length as usize, memory)
    }

    /// Checks that the last call of a decryption returns `plain`, and needs a buffer of exactly that length.
    fn assert_exact_buffer_suffices(&self, sealed: Option<&[u8]>, plain: &[u8], name: &str) {
        for capacity in [0, plain.len() / 2, plain.len().saturating_sub(1)] {
            if capacity < plain.len() {
                let (code, needed, memory) = self.finish_decrypt(sealed, capacity);
                assert_eq!(code, CKR_BUFFER_TOO_SMALL, "{name}: {capacity} bytes");
                assert!((plain.len()..plain.len() + 256).contains(&needed), "{name}: {capacity} bytes");
                assert!(memory.iter().all(|byte| *byte == FILL_BYTE), "{name}: {capacity} bytes");
            }
        }
        let (code, length, memory) = self.finish_decrypt(sealed, plain.len());
        assert_eq!((code, &memory[..length]), (CKR_OK, plain), "{name}");
        assert!(
            memory[length..].iter().all(|byte| *byte == FILL_BYTE),
            "{name}: bytes were written past the buffer"
        );
    }

    /// Checks both single-part and multi-part decryption.
    fn check_single_and_multi_part(&self, kind: &mut CK_MECHANISM, sealed: &[u8], plain: &[u8]) {
        let name = format!("{:#x} of {} bytes", kind.mechanism, plain.len());
        let (module, (data, size)) = (&self.at.module, pointer_and_length(sealed));
        self.init_decrypt(kind);
        let mut max_length = 0;
        check(call!(module, C_Decrypt, self.session, data, size, null_mut(), &mut max_length))
            .expect("length");
        assert!(max_length as usize >= plain.len(), "{name}");
        self.assert_exact_buffer_suffices(Some(sealed), plain, &name);
        self.init_decrypt(kind);
        // After CKR_BUFFER_TOO_SMALL, an application may switch to multi-part calls.
        assert_eq!(self.finish_decrypt(Some(sealed), plain.len() - 1).0, CKR_BUFFER_TOO_SMALL, "{name}");
        let (mut first, mut length) = (vec![0; 600], 600);
        check(call!(module, C_DecryptUpdate, self.session, data, size, first.as_mut_ptr(), &mut length))
            .unwrap_or_else(|code| panic!("{name}: {code:#x}"));
        self.assert_exact_buffer_suffices(None, &plain[length as usize..], &format!("{name}, in parts"));
    }
}

#[test]
fn exact_size_plaintext_buffer_is_accepted() {
    let at = relaxed_fixture();
    let (module, session) = (&at.module, at.open());
    let (aes, rsa) = (module.generate_aes_key(session), module.generate_rsa_pair(session));
    let des3 = module.generate(session, CKM_DES3_KEY_GEN, &[]).expect("a key");
    let of_aes = [
        CKM_AES_CBC_PAD,
        CKM_AES_KEY_WRAP_KWP,
        CKM_AES_KEY_WRAP_PKCS7,
        CKM_AES_CBC,
        CKM_AES_CTR,
        CKM_AES_GCM,
    ];
    let of_rsa = [CKM_RSA_PKCS, CKM_RSA_PKCS_OAEP];
    let kinds = (of_aes.iter().map(|kind| (*kind, [aes; 2])))
        .chain(of_rsa.map(|kind| (kind, [rsa.public, rsa.private])))
        .chain([(CKM_DES3_CBC_PAD, [des3; 2])]);
    for (kind, keys) in kinds {
        let (run, mut kind) = (DecryptSession { at, session, keys }, mechanism(kind));
        let mut tested = 0;
        for length in [1, 5, 15, 16, 17, 47, 48] {
            let plain: Vec<u8> = (0..length).collect();
            // Unpadded block modes reject partial blocks, so those lengths are skipped.
            if let Ok(sealed) = run.encrypt(&mut kind, &plain) {
                run.check_single_and_multi_part(&mut kind, &sealed, &plain);
                tested += 1;
            }
        }
        assert!(tested >= 2, "{:#x}", kind.mechanism);
    }
    let run = DecryptSession { at, session, keys: [aes; 2] };
    let sealed = run.encrypt(&mut ccm(5), b"plain").expect("C_Encrypt");
    run.check_single_and_multi_part(&mut ccm(5), &sealed, b"plain");
}

/// With a CKA_ALWAYS_AUTHENTICATE key, CKR_BUFFER_TOO_SMALL reports the maximum plaintext length instead of the actual
/// one. Otherwise one context-specific login would reveal the lengths of many plaintexts.
#[test]
fn always_authenticate_key_does_not_leak_plaintext_lengths() {
    // Use `relaxed_fixture` like the other test in this file, because a process can load only one module configuration.
    let (at, session) = (relaxed_fixture(), relaxed_fixture().open());
    let (module, mut kind) = (&at.module, mechanism(CKM_RSA_PKCS));
    let (public, private) =
        ([number(CKA_MODULUS_BITS, 2048)], [yes(CKA_ALWAYS_AUTHENTICATE), yes(CKA_DECRYPT)]);
    let pair = module.generate_pair(session, CKM_RSA_PKCS_KEY_PAIR_GEN, &public, &private).expect("a pair");
    let run = DecryptSession { at, session, keys: [pair.public, pair.private] };
    let sealed =
        [&b"short"[..], b"a longer one"].map(|plain| run.encrypt(&mut kind, plain).expect("C_Encrypt"));
    run.init_decrypt(&mut kind);
    module.login(session, CKU_CONTEXT_SPECIFIC, PIN).expect("the password");
    for sealed in &sealed {
        let (code, needed, _) = run.finish_decrypt(Some(sealed), 4);
        assert_eq!((code, needed), (CKR_BUFFER_TOO_SMALL, 256 - 11));
    }
    let (code, length, memory) = run.finish_decrypt(Some(&sealed[0]), 256);
    assert_eq!((code, &memory[..length]), (CKR_OK, &b"short"[..]));
}
