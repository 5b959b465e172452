//! Tests of TLS 1.2 key derivation: NIST's vector, and that no key material leaks.

use super::params::{TlsKeys, TlsSecretParams};
use super::*;
use strongroom_crypto::Hash;

const PRE_MASTER_SECRET_HEX: &str =
    "f8938ecc9edebc5030c0c6a441e213cd24e6f770a50dda07876f8d55da062bcadb386b411fd4fe4313a604fce6c17fbc";
const MASTER_SECRET_HEX: &str =
    "202c88c00f84a17a20027079604787461176455539e705be730890602c289a5001e34eeb3a043e5d52a65e66125188bf";

fn derive(id: u64, key: &Arc<Key>, params: Params) -> Vec<u8> {
    let length = (id == CKM_TLS_KDF).then_some(128);
    derive_bytes(find(id).unwrap(), key, &params, length).unwrap().to_vec()
}

fn build_tls_secret_params(seed: &[&[u8]]) -> Params {
    Params::TlsSecret(TlsSecretParams { hash: Hash::Sha256, seed: seed.concat(), master: true })
}

/// NIST's first vector for TLS 1.2 with SHA-256 (CAVP, SP 800-135).
#[test]
fn matches_sp800_135_vector() {
    let [client, server, later_client, later_server] = [
        "36c129d01a3200894b9179faac589d9835d58775f9b5ea3587cb8fd0364cae8c",
        "f6c9575ed7ddd73e1f7d16eca115415812a43c2b747daaaae043abfb50053fce",
        "62e1fd91f23f558a605f28478c58cf72637b89784d959df7e946d3f07bd1b616",
        "ae6c806f8ad4d80784549dff28a4b58fd837681a51d928c3e30ee5ff14f39868",
    ]
    .map(hex);
    let pre_master = secret_key(CKK_GENERIC_SECRET, &hex(PRE_MASTER_SECRET_HEX));
    let seed = build_tls_secret_params(&[b"master secret", &client, &server]);
    assert_eq!(derive(CKM_TLS12_MASTER_KEY_DERIVE_DH, &pre_master, seed.clone()), hex(MASTER_SECRET_HEX));
    // This pre-master secret does not begin with a valid TLS version, so two zero bytes are returned in place of the
    // version.
    let returned = derive(CKM_TLS12_MASTER_KEY_DERIVE, &pre_master, seed);
    assert_eq!(returned, [&hex(MASTER_SECRET_HEX)[..], &[0, 0]].concat());
    let master = secret_key(CKK_GENERIC_SECRET, &hex(MASTER_SECRET_HEX));
    let seed = [b"key expansion", &later_server[..], &later_client].concat();
    let block = hex("d06139889fffac1e3a71865f504aa5d0d2a2e89506c6f2279b670c3e1b74f531016a2530c51a3a0f7e1d6590d0f0566b
                     2f387f8d11fd4f731cdd572d2eae927f6f2f81410b25e6960be68985add6c38445ad9f8c64bf8068bf9a6679485d966f
                     1ad6f68b43495b10a683755ea2b858d70ccac7ec8b053c6bd41ca299d4e51928");
    let keys = TlsKeys { hash: Hash::Sha256, seed: seed.clone(), mac: 20, key: 32, iv: 12 };
    assert_eq!(derive(CKM_TLS12_KEY_AND_MAC_DERIVE, &master, Params::TlsKeys(keys)), block);
    assert_eq!(derive(CKM_TLS_KDF, &master, build_tls_secret_params(&[&seed])), block);
}

#[test]
fn only_a_valid_protocol_version_is_returned() {
    for (begin, returned) in [([3, 3], [3, 3]), ([3, 0], [3, 0]), ([3, 5], [0, 0]), ([2, 3], [0, 0])] {
        let value = [begin.to_vec(), vec![7; 46]].concat();
        let made = |key: &Arc<Key>| {
            derive(CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE, key, build_tls_secret_params(&[b"seed"]))
        };
        assert_eq!(made(&secret_key(CKK_GENERIC_SECRET, &value))[48..], returned, "{begin:?}");
        let mut object = object(CKO_SECRET_KEY, CKK_GENERIC_SECRET, &[(CKA_VALUE, &value)]);
        object.set(CKA_TOKEN, Value::Bool(true));
        assert_eq!(made(&key_with_material(object, vec![]))[48..], [0, 0], "of a key that stays");
    }
}

/// The MAC in a Finished message is public, so deriving a key with a Finished label would reveal that key.
#[test]
fn finished_labels_cannot_derive_keys() {
    let (key, row) = (secret_key(CKK_GENERIC_SECRET, &hex(MASTER_SECRET_HEX)), find(CKM_TLS_KDF).unwrap());
    let derive = |seed: &[&[u8]]| derive_bytes(row, &key, &build_tls_secret_params(seed), Some(32));
    for server in [true, false] {
        let params = Params::TlsMac { hash: Hash::Sha256, length: 32, server };
        let shown = sign(CKM_TLS_MAC, &key, params, b"the handshake").unwrap();
        let label: &[u8] = if server { b"server finished" } else { b"client finished" };
        assert_eq!(derive(&[label, b"the handshake"]).err(), Some(Error::MechanismParamInvalid));
        assert_eq!(derive(&[&label[..5], &label[5..], b"x"]).err(), Some(Error::MechanismParamInvalid));
        assert_ne!(derive(&[b"EXPORTER-x", b"the handshake"]).unwrap()[..], shown);
    }
}
