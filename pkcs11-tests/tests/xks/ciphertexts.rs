//! Tests that the ciphertexts of `strongroom kms serve` are plain AES-GCM, as the XKS proxy API specifies: an
//! application with the key can decrypt them through PKCS#11, and vice versa.

use cryptoki_sys::*;
use pkcs11_tests::keys::{bytes as value, number};
use pkcs11_tests::kms::key_store::{KeyStore, create_store};
use pkcs11_tests::kms::{ExternalKeyStore, base64, bytes, gcm_aad};
use pkcs11_tests::params::with;
use pkcs11_tests::{Module, RW, call, check};
use serde_json::{Value, json};

const IV: &[u8; 12] = b"a fresh one.";

/// A PKCS#11 application that is logged in as the owner of the key store's keys.
struct Pkcs11Client {
    module: Module,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
}

impl Pkcs11Client {
    fn new(fixture: &KeyStore) -> Pkcs11Client {
        let module = Module::load();
        module.initialize(&fixture.vault.path("strongroom.toml")).expect("C_Initialize");
        let session = module.session(RW).expect("C_OpenSession");
        module.login(session, CKU_USER, b"battery-staple").expect("C_Login");
        let wanted = [number(CKA_CLASS, CKO_SECRET_KEY), value(CKA_LABEL, b"orders")];
        let key = module.find(session, &wanted).expect("C_FindObjects")[0];
        Pkcs11Client { module, session, key }
    }

    fn gcm_mechanism(iv: &[u8], additional: &[u8]) -> CK_MECHANISM {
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

    /// Encrypts with AES-GCM, and returns the ciphertext followed by the tag.
    fn encrypt(&self, plaintext: &[u8], iv: &[u8], additional: &[u8]) -> Vec<u8> {
        let (mut out, mut length) = (vec![0; plaintext.len() + 16], plaintext.len() as CK_ULONG + 16);
        let (mut mechanism, from) =
            (Pkcs11Client::gcm_mechanism(iv, additional), plaintext.as_ptr().cast_mut());
        check(call!(self.module, C_EncryptInit, self.session, &mut mechanism, self.key))
            .expect("C_EncryptInit");
        let size = plaintext.len() as CK_ULONG;
        let code = call!(self.module, C_Encrypt, self.session, from, size, out.as_mut_ptr(), &mut length);
        check(code).expect("C_Encrypt");
        out
    }

    fn decrypt(&self, encrypted: &[u8], iv: &[u8], additional: &[u8]) -> Result<Vec<u8>, CK_RV> {
        let (mut out, mut length) = (vec![0; encrypted.len()], encrypted.len() as CK_ULONG);
        let (mut mechanism, from) =
            (Pkcs11Client::gcm_mechanism(iv, additional), encrypted.as_ptr().cast_mut());
        check(call!(self.module, C_DecryptInit, self.session, &mut mechanism, self.key))?;
        let size = encrypted.len() as CK_ULONG;
        check(call!(self.module, C_Decrypt, self.session, from, size, out.as_mut_ptr(), &mut length))?;
        out.truncate(length as usize);
        Ok(out)
    }
}

/// Builds an XKS encrypt response from a ciphertext with its tag appended, as another XKS proxy would have returned it.
fn encrypt_response(encrypted: &[u8], metadata: &[u8]) -> Value {
    let (ciphertext, tag) = encrypted.split_at(encrypted.len() - 16);
    let mut response = json!({"ciphertext": base64(ciphertext), "authenticationTag": base64(tag),
        "initializationVector": base64(IV)});
    if !metadata.is_empty() {
        response["ciphertextMetadata"] = base64(metadata).into();
    }
    response
}

#[test]
fn ciphertexts_interoperate_with_pkcs11_and_the_sample_proxy() {
    let fixture = KeyStore::new();
    let vault = &fixture.vault;
    let migrated: ExternalKeyStore = create_store(vault, "migrated", &["--opens-sample-proxy"]);
    vault.checked_output(&["kms", "add-key", "migrated", "orders", "--key", "orders"]);
    let program = Pkcs11Client::new(&fixture);
    let proxy = fixture.serve();
    let mut kms = proxy.connect();
    let long = vec![7; 8192];
    for additional in [None, Some(&b""[..]), Some(b"project=nile"), Some(&long)] {
        let what = additional.map(<[u8]>::len);
        for store in [&fixture.pay, &migrated] {
            let encrypted = kms.request(&store.encrypt("orders", b"a data key", additional)).expect_ok();
            let whole = [bytes(&encrypted["ciphertext"]), bytes(&encrypted["authenticationTag"])].concat();
            let iv = bytes(&encrypted["initializationVector"]);
            let opened = program.decrypt(&whole, &iv, &gcm_aad(additional, b"", false));
            assert_eq!(opened.as_deref(), Ok(&b"a data key"[..]), "{what:?}");
            kms.request(&store.decrypt("orders", &encrypted, additional)).expect_ok();
        }
        let ours = encrypt_response(&program.encrypt(b"one", IV, &gcm_aad(additional, b"", false)), b"");
        let sample_proxy_response =
            encrypt_response(&program.encrypt(b"two", IV, &gcm_aad(additional, b"", true)), b"");
        for (store, encrypted, plaintext) in [
            (&fixture.pay, &ours, &b"one"[..]),
            (&migrated, &ours, b"one"),
            (&migrated, &sample_proxy_response, b"two"),
        ] {
            let decrypted = kms.request(&store.decrypt("orders", encrypted, additional)).expect_ok();
            assert_eq!(bytes(&decrypted["plaintext"]), plaintext, "{what:?}");
        }
        // Try ciphertext metadata that AWS's sample XKS proxy may be configured to add. The four-byte values could be
        // mistaken for Strongroom's key version numbers.
        let marked = [&b"v0.0.1"[..], b"\0\0\0\x01", b"\0\0\0\x09", &[7; 20]].map(|metadata| {
            encrypt_response(&program.encrypt(b"two", IV, &gcm_aad(additional, metadata, true)), metadata)
        });
        for encrypted in &marked {
            let decrypted = kms.request(&migrated.decrypt("orders", encrypted, additional)).expect_ok();
            assert_eq!(bytes(&decrypted["plaintext"]), b"two", "{what:?}: {encrypted}");
            let mut altered = encrypted.clone();
            altered["ciphertextMetadata"] = base64(b"v0.0.2").into();
            let refused = kms.request(&migrated.decrypt("orders", &altered, additional)).error();
            assert_eq!(refused, (400, "InvalidCiphertextException".into()), "{what:?}");
        }
        if additional.is_some() {
            for encrypted in marked.iter().chain([&sample_proxy_response]) {
                let refused = kms.request(&fixture.pay.decrypt("orders", encrypted, additional)).error();
                assert_eq!(refused, (400, "InvalidCiphertextException".into()), "{what:?}");
            }
        }
    }
}
