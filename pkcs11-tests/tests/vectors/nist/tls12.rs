//! Runs the test vectors for TLS 1.2 key derivation, from the pre-master secret to the key block.

use super::file::Vector;
use crate::published::calls::{derive, record_pass, secret_key_template, with_key};
use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, no, number, template, yes};
use pkcs11_tests::tls::{
    exporter_mechanism_with_randoms, key_block_mechanism, key_block_output, master_secret_mechanism,
};
use pkcs11_tests::{call, check};
use std::ptr::{null_mut, read};

/// The sizes in bits of each MAC key, cipher key and IV in the vectors' key block, which has two of each.
const KEY_BLOCK_BITS: [CK_ULONG; 3] = [160, 256, 96];

/// Returns the template of a readable secret, like those of a TLS handshake.
fn readable_template(value: &[u8]) -> Vec<Attribute> {
    [&secret_key_template(CKK_GENERIC_SECRET, value)[..], &[no(CKA_SENSITIVE), yes(CKA_EXTRACTABLE)]].concat()
}

fn read_random_field(vector: &Vector, name: &str) -> [u8; 32] {
    vector.bytes(name).try_into().expect("32 bytes")
}

/// Checks master secret derivation with both `kinds`: the RSA variant, which returns the pre-master secret's version,
/// and the DH variant.
fn check_master_secret(vector: &Vector, kinds: [CK_MECHANISM_TYPE; 2], client: &[u8; 32], server: &[u8; 32]) {
    let base = readable_template(&vector.bytes("pre_master_secret"));
    let version: *mut CK_VERSION = Box::leak(Box::new(CK_VERSION::default()));
    for (kind, version_out) in kinds.into_iter().zip([version, null_mut()]) {
        let made = derive(master_secret_mechanism(kind, client, server, version_out), &base, 48);
        assert_eq!(made, Ok(vector.bytes("master_secret")), "{}", vector.location);
    }
}

/// Runs a vector for the TLS extended master secret (RFC 7627).
pub fn run_extended_master_secret_vector(vector: &Vector) -> bool {
    let kinds = [CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE, CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE_DH];
    check_master_secret(vector, kinds, &read_random_field(vector, "session_hash"), &[0; 32]);
    true
}

pub fn run_key_derivation_vector(vector: &Vector) -> bool {
    let randoms = ["clientHello_random", "serverHello_random"].map(|name| read_random_field(vector, name));
    let kinds = [CKM_TLS12_MASTER_KEY_DERIVE, CKM_TLS12_MASTER_KEY_DERIVE_DH];
    check_master_secret(vector, kinds, &randoms[0], &randoms[1]);
    let [client, server] = ["client_random", "server_random"].map(|name| read_random_field(vector, name));
    let (base, block) = (readable_template(&vector.bytes("master_secret")), vector.bytes("key_block"));
    for kind in [CKM_TLS_KDF, CKM_TLS12_KDF] {
        // TLS key expansion puts the server's random before the client's.
        let whole = exporter_mechanism_with_randoms(kind, b"key expansion", (&server, &client), None);
        assert_eq!(derive(whole, &base, block.len()).as_ref(), Ok(&block), "{}", vector.location);
    }
    for kind in [CKM_TLS12_KEY_AND_MAC_DERIVE, CKM_TLS12_KEY_SAFE_DERIVE] {
        let made = derive_key_block(kind, &base, (&client, &server));
        // CKM_TLS12_KEY_SAFE_DERIVE does not return the two IVs at the end of the key block, so they are not compared.
        let compared_length = if kind == CKM_TLS12_KEY_SAFE_DERIVE { block.len() - 24 } else { block.len() };
        assert_eq!(made[..compared_length], block[..compared_length], "{}", vector.location);
    }
    true
}

/// Derives the keys and IVs of a key block, and concatenates them.
fn derive_key_block(kind: CK_MECHANISM_TYPE, base: &[Attribute], randoms: (&[u8; 32], &[u8; 32])) -> Vec<u8> {
    let (out, aes) = (key_block_output(), [number(CKA_KEY_TYPE, CKK_AES), yes(CKA_ENCRYPT)]);
    let (mut with, mut list) = (key_block_mechanism(kind, randoms, KEY_BLOCK_BITS, out), template(&aes));
    let (list, count) = (list.as_mut_ptr(), aes.len() as CK_ULONG);
    let made = with_key(base, |module, session, base| {
        check(call!(module, C_DeriveKey, session, &mut with, base, list, count, null_mut()))?;
        // SAFETY: `out` points to a leaked structure that the module has filled in, and both IV buffers have at least
        // 12 initialised bytes.
        let (keys, vectors) = unsafe {
            let made = read(out);
            let keys = [made.hClientMacSecret, made.hServerMacSecret, made.hClientKey, made.hServerKey];
            (keys, [made.pIVClient, made.pIVServer].map(|vector| read(vector.cast::<[u8; 12]>())))
        };
        let values: Result<Vec<_>, _> =
            keys.into_iter().map(|key| module.attribute(session, key, CKA_VALUE)).collect();
        Ok([values?.concat(), vectors.concat()].concat())
    });
    record_pass(kind, made).unwrap_or_else(|code| panic!("{kind:#x}: {code:#x}"))
}
