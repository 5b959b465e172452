//! Tests of HSS verification: published signatures, and invalid input.

use super::*;

/// Returns the test vectors of RFC 8554, appendix F, each as (public key, message, signature).
fn published_vectors() -> Vec<[Vec<u8>; 3]> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../pkcs11-tests/vectors/hss.json");
    let file: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    let of = |test: &serde_json::Value| {
        ["public_key", "message", "signature"].map(|name| hex(test[name].as_str().unwrap()))
    };
    file["tests"].as_array().unwrap().iter().map(of).collect()
}

fn import_hss_public_key(public: &[u8]) -> Result<Arc<Key>> {
    import_key(CKO_PUBLIC_KEY, CKK_HSS, &[(CKA_VALUE, public)])
}

#[test]
fn verifies_rfc_8554_signatures() {
    let tests = published_vectors();
    assert_eq!(tests.len(), 2);
    for [public, message, signature] in &tests {
        let key = import_hss_public_key(public).unwrap();
        let check =
            |message: &[u8], signature: &[u8]| verify(CKM_HSS, &key, Params::None, message, signature);
        assert_eq!(check(message, signature), Ok(()));
        assert_eq!(check(&message[1..], signature), Err(Error::SignatureInvalid));
        // Corrupt one byte in each part of the signature: the level count; the upper tree's leaf index, type,
        // randomiser, hash chains and authentication path; the lower tree's public key; and the lower tree's signature.
        for position in [3, 7, 11, 12, 500, 1300, 1400, 1500, signature.len() - 1] {
            let mut changed = signature.clone();
            changed[position] ^= 1;
            assert!(check(message, &changed).is_err(), "{position}");
        }
        for end in [0, 3, 4, 100, 1400, signature.len() - 1] {
            assert_eq!(check(message, &signature[..end]), Err(Error::SignatureLenRange), "{end}");
        }
        assert_eq!(check(message, &[&signature[..], &[0]].concat()), Err(Error::SignatureLenRange));
    }
    let key = import_hss_public_key(&tests[0][0]).unwrap();
    let number = |kind| key.object().number(kind);
    let parsed_attributes = [CKA_HSS_LEVELS, CKA_HSS_LMS_TYPE, CKA_HSS_LMOTS_TYPE].map(number);
    assert_eq!(parsed_attributes, [Some(2), Some(5), Some(4)]);
}

/// Checks that a single LMS tree verifies as an HSS key with one level (RFC 8554 §6).
#[test]
fn verifies_single_level_signature() {
    let [[public, _, signature], _] = &published_vectors()[..] else { panic!() };
    // In the two-level vector, the upper tree signs the lower tree's public key. Use that as a single-level signature
    // and its message.
    let (upper, lower) = (12 + 32 * (1 + 34 + 5), 56);
    let public = [&[0, 0, 0, 1], &public[4..]].concat();
    let signed = [&[0; 4], &signature[4..4 + upper]].concat();
    let message = &signature[4 + upper..4 + upper + lower];
    assert_eq!(
        verify(CKM_HSS, &import_hss_public_key(&public).unwrap(), Params::None, message, &signed),
        Ok(())
    );
}

#[test]
fn malformed_keys_are_rejected() {
    let [public, ..] = &published_vectors()[0];
    for (position, value) in [(3, 0), (3, 9), (0, 1), (7, 4), (7, 10), (11, 0), (11, 5)] {
        let mut changed = public.clone();
        changed[position] = value;
        assert_eq!(
            import_hss_public_key(&changed).err(),
            Some(Error::AttributeValueInvalid),
            "{position} {value}"
        );
    }
    for bad in [&public[..59], &[&public[..], &[0]].concat(), &[]] {
        assert_eq!(import_hss_public_key(bad).err(), Some(Error::AttributeValueInvalid));
    }
    let private = import_key(CKO_PRIVATE_KEY, CKK_HSS, &[(CKA_VALUE, public)]);
    assert_eq!(private.err(), Some(Error::AttributeValueInvalid));
}
