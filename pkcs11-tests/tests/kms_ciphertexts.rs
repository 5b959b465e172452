//! Tests that the ciphertexts of `strongroom kms serve` are plain AES-GCM, as the XKS proxy API specifies: an
//! application with the key can decrypt them through PKCS#11, and vice versa.

mod keystore;

use cryptoki_sys::*;
use keystore::{KeyStore, make_store};
use pkcs11_tests::keys::{bytes as value, number};
use pkcs11_tests::kms::{Store, authenticated, base64, bytes};
use pkcs11_tests::params::with;
use pkcs11_tests::{Module, RW, call, check};
use serde_json::{Value, json};

const IV: &[u8; 12] = b"a fresh one.";

/// A PKCS#11 application that is logged in as the owner of the key store's keys.
struct Program {
    module: Module,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
}

impl Program {
    fn new(house: &KeyStore) -> Program {
        let module = Module::load();
        module.initialize(&house.vault.path("strongroom.toml")).expect("C_Initialize");
        let session = module.session(RW).expect("C_OpenSession");
        module.login(session, CKU_USER, b"battery-staple").expect("C_Login");
        let wanted = [number(CKA_CLASS, CKO_SECRET_KEY), value(CKA_LABEL, b"orders")];
        let key = module.find(session, &wanted).expect("C_FindObjects")[0];
        Program { module, session, key }
    }

    fn gcm(iv: &[u8], additional: &[u8]) -> CK_MECHANISM {
        // The buffers are leaked, because the mechanism points to them.
        let (iv, additional) = (iv.to_vec().leak(), additional.to_vec().leak());
        with(
            CKM_AES_GCM,
            CK_GCM_PARAMS {
                pIv: iv.as_mut_ptr(),
                ulIvLen: iv.len() as CK_ULONG,
                ulIvBits: 8 * iv.len() as CK_ULONG,
                pAAD: additional.as_mut_ptr(),
                ulAADLen: additional.len() as CK_ULONG,
                ulTagBits: 128,
            },
        )
    }

    /// Ciphertext and tag.
    fn encrypt(&self, plaintext: &[u8], iv: &[u8], additional: &[u8]) -> Vec<u8> {
        let (mut out, mut length) = (vec![0; plaintext.len() + 16], plaintext.len() as CK_ULONG + 16);
        let (mut mechanism, from) = (Program::gcm(iv, additional), plaintext.as_ptr().cast_mut());
        check(call!(self.module, C_EncryptInit, self.session, &mut mechanism, self.key))
            .expect("C_EncryptInit");
        let size = plaintext.len() as CK_ULONG;
        let code = call!(self.module, C_Encrypt, self.session, from, size, out.as_mut_ptr(), &mut length);
        check(code).expect("C_Encrypt");
        out
    }

    fn decrypt(&self, encrypted: &[u8], iv: &[u8], additional: &[u8]) -> Result<Vec<u8>, CK_RV> {
        let (mut out, mut length) = (vec![0; encrypted.len()], encrypted.len() as CK_ULONG);
        let (mut mechanism, from) = (Program::gcm(iv, additional), encrypted.as_ptr().cast_mut());
        check(call!(self.module, C_DecryptInit, self.session, &mut mechanism, self.key))?;
        let size = encrypted.len() as CK_ULONG;
        check(call!(self.module, C_Decrypt, self.session, from, size, out.as_mut_ptr(), &mut length))?;
        out.truncate(length as usize);
        Ok(out)
    }
}

/// Builds the encrypt response that another proxy would have returned for this ciphertext.
fn answer(encrypted: &[u8], metadata: &[u8]) -> Value {
    let (ciphertext, tag) = encrypted.split_at(encrypted.len() - 16);
    let mut answer = json!({"ciphertext": base64(ciphertext), "authenticationTag": base64(tag),
        "initializationVector": base64(IV)});
    if !metadata.is_empty() {
        answer["ciphertextMetadata"] = base64(metadata).into();
    }
    answer
}

#[test]
fn programs_and_the_sample_proxy_understand_each_other() {
    let house = KeyStore::new();
    let vault = &house.vault;
    let migrated: Store = make_store(vault, "migrated", &["--opens-sample-proxy"]);
    vault.said(&["kms", "add-key", "migrated", "orders", "--key", "orders"]);
    let program = Program::new(&house);
    let proxy = house.serve();
    let mut kms = proxy.connect();
    let long = vec![7; 8192];
    for additional in [None, Some(&b""[..]), Some(b"project=nile"), Some(&long)] {
        let what = additional.map(<[u8]>::len);
        for store in [&house.pay, &migrated] {
            let encrypted = kms.ask(&store.encrypt("orders", b"a data key", additional)).fine();
            let whole = [bytes(&encrypted["ciphertext"]), bytes(&encrypted["authenticationTag"])].concat();
            let iv = bytes(&encrypted["initializationVector"]);
            let opened = program.decrypt(&whole, &iv, &authenticated(additional, b"", false));
            assert_eq!(opened.as_deref(), Ok(&b"a data key"[..]), "{what:?}");
            kms.ask(&store.decrypt("orders", &encrypted, additional)).fine();
        }
        let ours = answer(&program.encrypt(b"one", IV, &authenticated(additional, b"", false)), b"");
        let theirs = answer(&program.encrypt(b"two", IV, &authenticated(additional, b"", true)), b"");
        for (store, encrypted, plaintext) in
            [(&house.pay, &ours, &b"one"[..]), (&migrated, &ours, b"one"), (&migrated, &theirs, b"two")]
        {
            let decrypted = kms.ask(&store.decrypt("orders", encrypted, additional)).fine();
            assert_eq!(bytes(&decrypted["plaintext"]), plaintext, "{what:?}");
        }
        // Metadata that the sample proxy may be configured to add. The four-byte values look like version numbers.
        let marked = [&b"v0.0.1"[..], b"\0\0\0\x01", b"\0\0\0\x09", &[7; 20]].map(|metadata| {
            answer(&program.encrypt(b"two", IV, &authenticated(additional, metadata, true)), metadata)
        });
        for encrypted in &marked {
            let decrypted = kms.ask(&migrated.decrypt("orders", encrypted, additional)).fine();
            assert_eq!(bytes(&decrypted["plaintext"]), b"two", "{what:?}: {encrypted}");
            let mut altered = encrypted.clone();
            altered["ciphertextMetadata"] = base64(b"v0.0.2").into();
            let refused = kms.ask(&migrated.decrypt("orders", &altered, additional)).error();
            assert_eq!(refused, (400, "InvalidCiphertextException".into()), "{what:?}");
        }
        if additional.is_some() {
            for encrypted in marked.iter().chain([&theirs]) {
                let refused = kms.ask(&house.pay.decrypt("orders", encrypted, additional)).error();
                assert_eq!(refused, (400, "InvalidCiphertextException".into()), "{what:?}");
            }
        }
    }
}
