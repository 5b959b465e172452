//! Tests of the AES mechanisms: published examples, and invalid input for each mode.

use super::*;

const SP800_38A_KEY: &str = "2b7e151628aed2a6abf7158809cf4f3c";
const SP800_38A_PLAINTEXT: &str = "6bc1bee22e409f96e93d7e117393172aae2d8a571e03ac9c9eb76fac45af8e51";

fn sample_iv_params() -> Params {
    Params::Iv((0..16).collect())
}

#[test]
fn block_modes_match_sp800_38a_vectors() {
    let key = aes_key(&hex(SP800_38A_KEY));
    let block: [u8; 16] = hex("f0f1f2f3f4f5f6f7f8f9fafbfcfdfeff").try_into().unwrap();
    for (id, params, expected) in [
        (CKM_AES_ECB, Params::None, "3ad77bb40d7a3660a89ecaf32466ef97f5d3d58503b9699de785895a96fdbaaf"),
        (CKM_AES_CBC, sample_iv_params(), "7649abac8119b246cee98e9b12e9197d5086cb9b507219ee95db113a917678b2"),
        // The CFB1 example in SP 800-38A, F.3.1, has only 16 bits of data.
        (CKM_AES_CFB1, sample_iv_params(), "68b3"),
        (
            CKM_AES_CTR,
            Params::Ctr { counter_bits: 128, block },
            "874d6191b620e3261bef6864990db6ce9806f66b7970fdff8617187bb9fffdff",
        ),
    ] {
        let plain = &hex(SP800_38A_PLAINTEXT)[..expected.len() / 2];
        assert_eq!(encrypt(id, &key, params, plain), Ok(hex(expected)), "{}", find(id).unwrap().name);
    }
}

#[test]
fn gcm_matches_published_test_case_4() {
    let key = aes_key(&hex("feffe9928665731c6d6a8f9467308308"));
    let aad = hex("feedfacedeadbeeffeedfacedeadbeefabaddad2");
    let params = |bits| gcm(&hex("cafebabefacedbaddecaf888"), &aad, bits);
    let plain = hex("d9313225f88406e5a55909c5aff5269a86a7a9531534f7da2e4c303d8a318a72
                     1c3c0c95956809532fcf0e2449a6b525b16aedf5aa0de657ba637b39");
    let sealed = hex("42831ec2217774244b7221b784d0d49ce3aa212f2c02a4e035c17e2329aca12e
                      21d514b25466931c7d8f6a5aac84aa051ba30b396a0aac973d58e091
                      5bc94fbc3221a5db94fae95ae7121a47");
    for bits in [128, 120, 112, 104, 96, 64, 32] {
        let expected = &sealed[..plain.len() + bits / 8];
        assert_eq!(encrypt(CKM_AES_GCM, &key, params(bits), &plain).unwrap(), expected);
        let started =
            find(CKM_AES_GCM).unwrap().cipher.unwrap()(Arc::clone(&key), params(bits), Direction::Encrypt);
        assert_eq!(run_multi_part(started, &plain, 4).unwrap(), expected);
        assert_eq!(decrypt(CKM_AES_GCM, &key, params(bits), expected).unwrap(), plain);
    }
}

#[test]
fn gcm_rejects_invalid_parameters_and_accepts_long_ivs() {
    let key = aes_key(&[1; 32]);
    for bad in [gcm(&[], b"", 128), gcm(&[1; 12], b"", 0), gcm(&[1; 12], b"", 100)] {
        assert_eq!(encrypt(CKM_AES_GCM, &key, bad, b"").err(), Some(Error::MechanismParamInvalid));
    }
    let start = find(CKM_AES_GCM).unwrap().cipher.unwrap();
    for length in [1, 8, 16, 60, 128, 129, 256, 1000] {
        let params = || gcm(&seeded_bytes(length, 2), b"aad", 128);
        let sealed = encrypt(CKM_AES_GCM, &key, params(), b"data").unwrap();
        assert_eq!(
            run_multi_part(start(Arc::clone(&key), params(), Direction::Encrypt), b"data", 1).unwrap(),
            sealed
        );
        assert_eq!(decrypt(CKM_AES_GCM, &key, params(), &sealed).unwrap(), b"data", "IV of {length}");
    }
}

#[test]
fn tampered_gcm_ciphertext_releases_no_plaintext() {
    let key = aes_key(&[1; 16]);
    let start =
        |params| find(CKM_AES_GCM).unwrap().cipher.unwrap()(Arc::clone(&key), params, Direction::Decrypt);
    let params = || gcm(&[2; 12], b"aad", 96);
    let sealed = encrypt(CKM_AES_GCM, &key, params(), &[9; 100]).unwrap();
    for at in [0, 50, 99, 100, 111] {
        let mut changed = sealed.clone();
        changed[at] ^= 0x10;
        let mut out = [7; 100];
        assert_eq!(start(params()).unwrap().one_shot(&changed, &mut out), Err(Error::EncryptedDataInvalid));
        assert_eq!(out, [0; 100]);
        let mut parts = start(params()).unwrap();
        for piece in split_into_random_chunks(&changed, 5) {
            assert_eq!((parts.update_length(piece.len()), parts.update(piece, &mut [])), (0, Ok(0)));
        }
        let mut out = [7; 100];
        assert_eq!(parts.finish(&mut out), Err(Error::EncryptedDataInvalid));
        assert_eq!(out, [0; 100]);
    }
    let other = decrypt(CKM_AES_GCM, &key, gcm(&[2; 12], b"", 96), &sealed);
    assert_eq!(other.err(), Some(Error::EncryptedDataInvalid));
    let short = decrypt(CKM_AES_GCM, &key, params(), &sealed[..11]);
    assert_eq!(short.err(), Some(Error::EncryptedDataLenRange));
}

#[test]
fn partial_blocks_are_rejected() {
    let key = aes_key(&[1; 16]);
    for (id, params) in [(CKM_AES_ECB, Params::None), (CKM_AES_CBC, sample_iv_params())] {
        for length in [1, 15, 17, 40] {
            let data = seeded_bytes(length, 1);
            assert_eq!(encrypt(id, &key, params.clone(), &data).err(), Some(Error::DataLenRange));
            assert_eq!(decrypt(id, &key, params.clone(), &data).err(), Some(Error::EncryptedDataLenRange));
        }
    }
    for length in [0, 1, 15, 17, 40] {
        let opened = decrypt(CKM_AES_CBC_PAD, &key, sample_iv_params(), &seeded_bytes(length, 1));
        assert_eq!(opened.err(), Some(Error::EncryptedDataLenRange));
    }
}

#[test]
fn cbc_padding_is_checked() {
    let key = aes_key(&[1; 16]);
    let block = |end: &[u8]| [vec![0xee; 32 - end.len()], end.to_vec()].concat();
    for (end, kept) in [(&[1][..], 31), (&[2, 2], 30), (&[16; 16], 16)] {
        let sealed = encrypt(CKM_AES_CBC, &key, sample_iv_params(), &block(end)).unwrap();
        assert_eq!(decrypt(CKM_AES_CBC_PAD, &key, sample_iv_params(), &sealed).unwrap(), block(end)[..kept]);
    }
    for end in [&[0][..], &[17], &[3, 2, 3], &[255], &[15; 14]] {
        let sealed = encrypt(CKM_AES_CBC, &key, sample_iv_params(), &block(end)).unwrap();
        let opened = decrypt(CKM_AES_CBC_PAD, &key, sample_iv_params(), &sealed);
        assert_eq!(opened.err(), Some(Error::EncryptedDataInvalid), "{end:?}");
    }
}

#[test]
fn ctr_counter_has_1_to_128_bits() {
    for counter_bits in [0, 129] {
        let params = Params::Ctr { counter_bits, block: [0; 16] };
        assert_eq!(
            encrypt(CKM_AES_CTR, &aes_key(&[1; 16]), params, &[0; 16]),
            Err(Error::MechanismParamInvalid)
        );
    }
}

#[test]
fn ctr_counter_overflow_is_rejected() {
    let key = aes_key(&[1; 16]);
    let params = || Params::Ctr { counter_bits: 8, block: [0xfe; 16] };
    assert!(encrypt(CKM_AES_CTR, &key, params(), &[0; 32]).is_ok());
    assert_eq!(encrypt(CKM_AES_CTR, &key, params(), &[0; 33]).err(), Some(Error::DataLenRange));
    let whole = Params::Ctr { counter_bits: 128, block: [0xff; 16] };
    assert!(encrypt(CKM_AES_CTR, &key, whole, &[0; 16]).is_ok());
}

#[test]
fn key_wrap_matches_rfc3394_and_rfc5649_vectors() {
    let kek = aes_key(&(0..16).collect::<Vec<u8>>());
    let plain = hex("00112233445566778899aabbccddeeff");
    let wrapped = hex("1fa68b0a8112b447aef34bd8fb5a7b829d3e862371d2cfe5");
    let row = find(CKM_AES_KEY_WRAP).unwrap();
    let standard = || Params::Iv(vec![0xa6; 8]);
    for params in [Params::None, standard()] {
        assert_eq!(row.wrap.unwrap()(&kek, params.clone(), &plain).unwrap()[..], wrapped);
        assert_eq!(row.unwrap.unwrap()(&kek, params, &wrapped).unwrap()[..], plain);
    }
    assert_eq!(encrypt(CKM_AES_KEY_WRAP, &kek, standard(), &plain).unwrap(), wrapped);
    let kek = aes_key(&hex("5840df6e29b02af1ab493b705bf16ea1ae8338f4dcc176a8"));
    for (plain, wrapped) in [
        (
            "c37b7e6492584340bed12207808941155068f738",
            "138bdeaa9b8fa7fc61f97742e72248ee5ae6ae5360d1ae6a5f54f373fa543b6a",
        ),
        ("466f7250617369", "afbeb0f07dfbf5419200f2ccb50bb24f"),
    ] {
        for id in [CKM_AES_KEY_WRAP_KWP, CKM_AES_KEY_WRAP_PAD] {
            let row = find(id).unwrap();
            assert_eq!(row.wrap.unwrap()(&kek, Params::None, &hex(plain)).unwrap()[..], hex(wrapped));
            assert_eq!(row.unwrap.unwrap()(&kek, Params::None, &hex(wrapped)).unwrap()[..], hex(plain));
        }
    }
}

#[test]
fn invalid_wrapped_keys_are_rejected() {
    let kek = aes_key(&[1; 32]);
    let row = find(CKM_AES_KEY_WRAP).unwrap();
    let mut wrapped = row.wrap.unwrap()(&kek, Params::None, &[5; 24]).unwrap();
    wrapped[3] ^= 1;
    assert_eq!(row.unwrap.unwrap()(&kek, Params::None, &wrapped).err(), Some(Error::EncryptedDataInvalid));
    for length in [0, 8, 16, 23, 25] {
        assert_eq!(
            row.unwrap.unwrap()(&kek, Params::None, &seeded_bytes(length, 1)).err(),
            Some(Error::EncryptedDataLenRange),
        );
    }
    // Plaintext that is too short, or not a multiple of 8 bytes, is padded with zeros.
    for (length, filled) in [(8, 16), (17, 24)] {
        let plain = seeded_bytes(length, 1);
        let wrapped = row.wrap.unwrap()(&kek, Params::None, &plain).unwrap();
        let opened = row.unwrap.unwrap()(&kek, Params::None, &wrapped).unwrap();
        assert_eq!(opened[..], [plain, vec![0; filled - length]].concat());
    }
    let other = row.wrap.unwrap()(&kek, Params::Iv(vec![1; 8]), &[5; 24]);
    assert_eq!(other.err(), Some(Error::MechanismParamInvalid));
}

#[test]
fn aes_keys_are_16_24_or_32_bytes() {
    let mut template = object(CKO_SECRET_KEY, CKK_AES, &[]);
    for wrong in [1, 15, 17, 64] {
        template.set(CKA_VALUE_LEN, Value::Ulong(wrong));
        let made = find(CKM_AES_KEY_GEN).unwrap().generate.unwrap()(Params::None, &template);
        assert_eq!(made.err(), Some(Error::KeySizeRange));
        let value = seeded_bytes(wrong as usize, 1);
        let imported = import_key(CKO_SECRET_KEY, CKK_AES, &[(CKA_VALUE, &value)]);
        assert_eq!(imported.err(), Some(Error::AttributeValueInvalid));
    }
}

/// Checks the vectors of RFC 3962, appendix B. They need reordering, because Kerberos always swaps the last two blocks,
/// even if the last one is complete.
#[test]
fn ciphertext_stealing_matches_rfc3962_vectors() {
    let key = aes_key(b"chicken teriyaki");
    let plain = b"I would like the General Gau's Chicken, please,";
    for (length, kerberos) in [
        (17, "c6353568f2bf8cb4d8a580362da7ff7f 97"),
        (31, "fc00783e0efdb2c1d445d4c8eff7ed22 97687268d6ecccc0c07b25e25ecfe5"),
        (
            47,
            "97687268d6ecccc0c07b25e25ecfe584 b3fffd940c16a18c1b5549d2f838029e
             39312523a78662d5be7fcbcc98ebf5",
        ),
    ] {
        let mut expected = hex(kerberos);
        expected[length / 16 * 16 - 16..].rotate_left(16);
        let sealed = encrypt(CKM_AES_CTS, &key, Params::Iv(vec![0; 16]), &plain[..length]).unwrap();
        assert_eq!(sealed, expected, "{length}");
        assert_eq!(decrypt(CKM_AES_CTS, &key, Params::Iv(vec![0; 16]), &sealed).unwrap(), plain[..length]);
    }
    let whole = |id| encrypt(id, &key, Params::Iv(vec![0; 16]), &plain[..32]).unwrap();
    assert_eq!(whole(CKM_AES_CTS), whole(CKM_AES_CBC));
    type CipherFn = fn(u64, &Arc<Key>, Params, &[u8]) -> Result<Vec<u8>>;
    let short = |run: CipherFn, id, key| run(id, key, Params::Iv(vec![0; 16]), &plain[..15]).err();
    let units = secret_key(CKK_AES_XTS, &seeded_bytes(64, 1));
    for (id, key) in [(CKM_AES_CTS, &key), (CKM_AES_XTS, &units)] {
        assert_eq!(short(encrypt, id, key), Some(Error::DataLenRange));
        assert_eq!(short(decrypt, id, key), Some(Error::EncryptedDataLenRange));
    }
}

#[test]
fn xts_key_halves_must_differ() {
    let import = |value: &[u8]| import_key(CKO_SECRET_KEY, CKK_AES_XTS, &[(CKA_VALUE, value)]).err();
    assert_eq!(import(&seeded_bytes(32, 1)), None);
    for wrong in [&seeded_bytes(48, 1)[..], &[1; 32], &[1; 64], &seeded_bytes(16, 1)] {
        assert_eq!(import(wrong), Some(Error::AttributeValueInvalid));
    }
}

/// The derived key is the ciphertext, truncated to the requested key length.
#[test]
fn encrypt_data_derives_key_from_ciphertext() {
    let (key, data) = (aes_key(&hex(SP800_38A_KEY)), hex(SP800_38A_PLAINTEXT));
    let derive = |id: u64, params, length| derive_bytes(find(id).unwrap(), &key, &params, length);
    let ecb = |data: &[u8]| Params::Other(super::params::BytesOrKey::Bytes(data.to_vec()));
    let cbc = |data: &[u8]| Params::CbcData { iv: std::array::from_fn(|n| n as u8), data: data.to_vec() };
    for length in [None, Some(24), Some(32)] {
        let sealed = encrypt(CKM_AES_ECB, &key, Params::None, &data).unwrap();
        let made = derive(CKM_AES_ECB_ENCRYPT_DATA, ecb(&data), length).unwrap();
        assert_eq!(made[..], sealed[..length.unwrap_or(32)]);
        let sealed = encrypt(CKM_AES_CBC, &key, sample_iv_params(), &data).unwrap();
        let made = derive(CKM_AES_CBC_ENCRYPT_DATA, cbc(&data), length).unwrap();
        assert_eq!(made[..], sealed[..length.unwrap_or(32)]);
    }
    assert_eq!(derive(CKM_AES_ECB_ENCRYPT_DATA, ecb(&data[..16]), Some(24)).err(), Some(Error::DataLenRange));
    for odd in [&data[..17], &[]] {
        let refused = Some(Error::MechanismParamInvalid);
        assert_eq!(derive(CKM_AES_ECB_ENCRYPT_DATA, ecb(odd), None).err(), refused);
        assert_eq!(derive(CKM_AES_CBC_ENCRYPT_DATA, cbc(odd), None).err(), refused);
    }
}

/// CKM_AES_KEY_WRAP_PKCS7 must equal CKM_AES_KEY_WRAP applied to the input plus 1 to 8 bytes of PKCS#7 padding.
#[test]
fn pkcs7_key_wrap_equals_plain_wrap_of_padded_key() {
    let key = aes_key(&seeded_bytes(32, 1));
    for length in [8, 9, 15, 16, 23, 32] {
        let (plain, fill) = (seeded_bytes(length, 2), 8 - length % 8);
        let filled = [&plain[..], &vec![fill as u8; fill]].concat();
        let sealed = encrypt(CKM_AES_KEY_WRAP, &key, Params::None, &filled).unwrap();
        assert_eq!(encrypt(CKM_AES_KEY_WRAP_PKCS7, &key, Params::None, &plain).unwrap(), sealed);
        assert_eq!(decrypt(CKM_AES_KEY_WRAP_PKCS7, &key, Params::None, &sealed).unwrap(), plain);
    }
    // Invalid padding: a count of nine, a count of zero, inconsistent bytes, and a count longer than the data.
    for wrong in [[9; 16], [0; 16], std::array::from_fn(|n| if n == 15 { 2 } else { 1 }), [17; 16]] {
        let sealed = encrypt(CKM_AES_KEY_WRAP, &key, Params::None, &wrong).unwrap();
        let opened = decrypt(CKM_AES_KEY_WRAP_PKCS7, &key, Params::None, &sealed);
        assert_eq!(opened.err(), Some(Error::EncryptedDataInvalid), "{wrong:?}");
    }
    let short = encrypt(CKM_AES_KEY_WRAP_PKCS7, &key, Params::None, b"1234567");
    assert_eq!(short.err(), Some(Error::DataLenRange));
}
