//! Randomised differential cases for public-key algorithms.

use super::*;
use std::cell::RefCell;

pub(crate) fn p224(rng: &mut InputGenerator) {
    ec_case(Curve::P224, rng);
}
pub(crate) fn p256(rng: &mut InputGenerator) {
    ec_case(Curve::P256, rng);
}
pub(crate) fn p384(rng: &mut InputGenerator) {
    ec_case(Curve::P384, rng);
}
pub(crate) fn p521(rng: &mut InputGenerator) {
    ec_case(Curve::P521, rng);
}
pub(crate) fn brainpool_p256(rng: &mut InputGenerator) {
    ec_case(Curve::BrainpoolP256, rng);
}
pub(crate) fn brainpool_p384(rng: &mut InputGenerator) {
    ec_case(Curve::BrainpoolP384, rng);
}

fn ec_case(curve: Curve, rng: &mut InputGenerator) {
    let length = curve.field_length();
    let mut scalar = rng.bytes(length);
    // Keep the scalar below the group order by clearing its top bit. For P-521, whose first byte holds only one bit,
    // clear the whole byte.
    scalar[0] = if curve == Curve::P521 { 0 } else { scalar[0] & 0x7f };
    let ours = aws_lc::ec::PrivateKey::new(curve, &scalar).unwrap();
    let theirs = portable::ec::PrivateKey::new(curve, &scalar).unwrap();
    let point = ours.public_point().unwrap();
    assert_eq!(point, theirs.public_point().unwrap());
    let our_public = aws_lc::ec::PublicKey::new(curve, &point).unwrap();
    let their_public = portable::ec::PublicKey::new(curve, &point).unwrap();
    assert_eq!((our_public.point(), their_public.point()), (point.clone(), point.clone()));
    let (prehash, mut first, mut second) =
        ([rng.bytes(1), rng.bytes_up_to(80)].concat(), vec![0; 2 * length], vec![0; 2 * length]);
    ours.sign(&prehash, &mut first).unwrap();
    theirs.sign(&prehash, &mut second).unwrap();
    for signature in [&first, &second] {
        assert_eq!(our_public.verify(&prehash, signature), Ok(()));
        assert_eq!(their_public.verify(&prehash, signature), Ok(()));
        let wrong = rng.flip_bit(signature);
        assert_eq!(our_public.verify(&prehash, &wrong), Err(Error::SignatureInvalid));
        assert_eq!(their_public.verify(&prehash, &wrong), Err(Error::SignatureInvalid));
    }
    // Half of all random x coordinates lie on the curve, whereas a corrupted uncompressed point almost never does.
    let mut compressed = rng.bytes(length + 1);
    compressed[0] = rng.choose(&[2, 3]);
    compressed[1] &= if curve == Curve::P521 { 1 } else { 0xff };
    for peer in [compressed, rng.flip_bit(&point)] {
        let agreed = ours.agree(&peer);
        assert_eq!(agreed, theirs.agree(&peer), "{peer:02x?}");
    }
}

pub(crate) fn ed25519(rng: &mut InputGenerator) {
    let (seed, message) = (rng.bytes(32), rng.bytes_up_to(300));
    let ours = aws_lc::ed25519::PrivateKey::new(&seed).unwrap();
    let theirs = portable::ed25519::PrivateKey::new(&seed).unwrap();
    assert_eq!(ours.public(), theirs.public());
    let scheme =
        if rng.next_below(2) == 0 { EdScheme::Pure } else { EdScheme::Prehash(rng.bytes_up_to(255)) };
    let (mut first, mut second) = ([0; 64], [0; 64]);
    ours.sign_as(&scheme, &message, &mut first).unwrap();
    theirs.sign_as(&scheme, &message, &mut second).unwrap();
    assert_eq!(first, second);
    let our_public = aws_lc::ed25519::PublicKey::new(&ours.public()).unwrap();
    let their_public = portable::ed25519::PublicKey::new(&ours.public()).unwrap();
    for signature in [first.to_vec(), rng.flip_bit(&first)] {
        let verdict = our_public.verify_as(&scheme, &message, &signature);
        assert_eq!(verdict, their_public.verify_as(&scheme, &message, &signature));
        assert_eq!(verdict.is_ok(), signature == first);
    }
}

pub(crate) fn x25519(rng: &mut InputGenerator) {
    let (private, peer) = (rng.array(), rng.array());
    assert_eq!(aws_lc::x25519::public(&private), portable::x25519::public(&private));
    assert_eq!(aws_lc::x25519::agree(&private, &peer), portable::x25519::agree(&private, &peer));
}

pub(crate) fn ml_dsa_44(rng: &mut InputGenerator) {
    ml_dsa(ml_dsa::Set::ALL[0], rng);
}
pub(crate) fn ml_dsa_65(rng: &mut InputGenerator) {
    ml_dsa(ml_dsa::Set::ALL[1], rng);
}
pub(crate) fn ml_dsa_87(rng: &mut InputGenerator) {
    ml_dsa(ml_dsa::Set::ALL[2], rng);
}

fn ml_dsa(set: ml_dsa::Set, rng: &mut InputGenerator) {
    let (seed, mu) = (rng.bytes(ml_dsa::SEED), rng.bytes(64).try_into().unwrap());
    let ours = aws_lc::ml_dsa::PrivateKey::from_seed(set, &seed).unwrap();
    let theirs = portable::ml_dsa::PrivateKey::from_seed(set, &seed).unwrap();
    let public = ours.public().unwrap();
    assert_eq!((ours.expanded(), &public), (theirs.expanded(), &theirs.public().unwrap()));
    let expanded = ours.expanded().unwrap();
    assert_eq!(aws_lc::ml_dsa::PrivateKey::from_expanded(set, &expanded).unwrap().public().unwrap(), public);
    assert_eq!(
        portable::ml_dsa::PrivateKey::from_expanded(set, &expanded).unwrap().public().unwrap(),
        public
    );
    let our_public = aws_lc::ml_dsa::PublicKey::new(set, &public).unwrap();
    let their_public = portable::ml_dsa::PublicKey::new(set, &public).unwrap();
    let (mut first, mut second) = (vec![0; set.signature_length()], vec![0; set.signature_length()]);
    ours.sign(&mu, false, &mut first).unwrap();
    theirs.sign(&mu, rng.next_below(2) == 0, &mut second).unwrap();
    for signature in [&first, &second] {
        for input in [signature.clone(), rng.flip_bit(signature)] {
            let verdict = our_public.verify(&mu, &input);
            assert_eq!(verdict, their_public.verify(&mu, &input), "{set:?}");
            assert_eq!(verdict.is_ok(), input == *signature, "{set:?}");
        }
    }
}

pub(crate) fn ml_kem_512(rng: &mut InputGenerator) {
    ml_kem(ml_kem::Set::ALL[0], rng);
}
pub(crate) fn ml_kem_768(rng: &mut InputGenerator) {
    ml_kem(ml_kem::Set::ALL[1], rng);
}
pub(crate) fn ml_kem_1024(rng: &mut InputGenerator) {
    ml_kem(ml_kem::Set::ALL[2], rng);
}

fn ml_kem(set: ml_kem::Set, rng: &mut InputGenerator) {
    let seed = rng.bytes(ml_kem::SEED);
    let ours = aws_lc::ml_kem::PrivateKey::from_seed(set, &seed).unwrap();
    let theirs = portable::ml_kem::PrivateKey::from_seed(set, &seed).unwrap();
    let public = theirs.public().unwrap();
    assert_eq!((ours.expanded(), ours.public()), (theirs.expanded(), Ok(public.clone())));
    // Each backend accepts an ephemeral key of the other, which includes a round trip.
    let ephemeral = aws_lc::ml_kem::PrivateKey::generate_ephemeral(set).unwrap();
    let taken = portable::ml_kem::PrivateKey::from_expanded(set, &ephemeral.expanded().unwrap());
    assert_eq!(taken.unwrap().public(), ephemeral.public());
    let ephemeral = portable::ml_kem::PrivateKey::generate_ephemeral(set).unwrap();
    let taken = aws_lc::ml_kem::PrivateKey::from_expanded(set, &ephemeral.expanded().unwrap());
    assert_eq!(taken.unwrap().public(), ephemeral.public());
    let expanded = ours.expanded().unwrap();
    for input in [expanded.to_vec(), rng.flip_bit(&expanded)] {
        let taken = aws_lc::ml_kem::PrivateKey::from_expanded(set, &input).map(|key| key.public());
        assert_eq!(taken, portable::ml_kem::PrivateKey::from_expanded(set, &input).map(|key| key.public()));
    }
    let our_public = aws_lc::ml_kem::PublicKey::new(set, &public).unwrap();
    let their_public = portable::ml_kem::PublicKey::new(set, &public).unwrap();
    for (ciphertext, secret) in [our_public.encapsulate().unwrap(), their_public.encapsulate().unwrap()] {
        for input in [ciphertext.clone(), rng.flip_bit(&ciphertext)] {
            let opened = ours.decapsulate(&input).unwrap();
            assert_eq!(opened, theirs.decapsulate(&input).unwrap(), "{set:?}");
            assert_eq!(opened == secret, input == ciphertext, "{set:?}");
        }
    }
}

/// An RSA key in both backends. It is regenerated only occasionally, because that takes as long as hundreds of cases.
struct Rsa {
    ours: aws_lc::rsa::PrivateKey,
    theirs: portable::rsa::PrivateKey,
    our_public: aws_lc::rsa::PublicKey,
    their_public: portable::rsa::PublicKey,
    length: usize,
}

fn with_rsa(rng: &mut InputGenerator, case: impl FnOnce(&mut InputGenerator, &Rsa)) {
    thread_local! { static KEY: RefCell<Option<Rsa>> = const { RefCell::new(None) }; }
    KEY.with_borrow_mut(|key| {
        if key.is_none() || rng.next_below(500) == 0 {
            let bits = rng.choose(&[2048, 2048, 3072]);
            let parts = aws_lc::rsa::PrivateKey::generate(bits, &[1, 0, 1]).unwrap();
            *key = Some(Rsa {
                ours: aws_lc::rsa::PrivateKey::new(&parts).unwrap(),
                theirs: portable::rsa::PrivateKey::new(&parts).unwrap(),
                our_public: aws_lc::rsa::PublicKey::new(&parts.public).unwrap(),
                their_public: portable::rsa::PublicKey::new(&parts.public).unwrap(),
                length: bits / 8,
            });
        }
        case(rng, key.as_ref().unwrap());
    });
}

const HASHES: [Hash; 4] = [Hash::Sha1, Hash::Sha256, Hash::Sha384, Hash::Sha3_256];

pub(crate) fn rsa_signatures(rng: &mut InputGenerator) {
    with_rsa(rng, |rng, key| {
        let (data, mut first, mut second) = (rng.bytes_up_to(100), vec![0; key.length], vec![0; key.length]);
        key.ours.sign_pkcs1(&data, &mut first).unwrap();
        key.theirs.sign_pkcs1(&data, &mut second).unwrap();
        assert_eq!(first, second);
        for signature in [first.clone(), rng.flip_bit(&first)] {
            let verdict = key.our_public.verify_pkcs1(&data, &signature);
            assert_eq!(verdict, key.their_public.verify_pkcs1(&data, &signature));
            assert_eq!(verdict.is_ok(), signature == first);
            assert_eq!(key.our_public.recover_pkcs1(&signature), key.their_public.recover_pkcs1(&signature));
        }
        let (hash, mgf, salt) = (rng.choose(&HASHES), rng.choose(&HASHES), rng.next_below(65));
        let digest = rng.bytes(hash.length());
        key.ours.sign_pss(hash, mgf, salt, &digest, &mut first).unwrap();
        key.theirs.sign_pss(hash, mgf, salt, &digest, &mut second).unwrap();
        for signature in [first.clone(), second, rng.flip_bit(&first)] {
            let verdict = key.our_public.verify_pss(hash, mgf, salt, &digest, &signature);
            assert_eq!(verdict, key.their_public.verify_pss(hash, mgf, salt, &digest, &signature));
        }
    });
}

pub(crate) fn rsa_encryption(rng: &mut InputGenerator) {
    with_rsa(rng, |rng, key| {
        // Either random bytes, which are hardly ever valid padding, or a block that begins like valid padding.
        let mut block = rng.bytes(key.length);
        block[0] = 0;
        block[1] = rng.choose(&[2, 2, block[1]]);
        let (mut first, mut second) = (vec![0; key.length], vec![0; key.length]);
        key.our_public.raw(&block, &mut first).unwrap();
        key.their_public.raw(&block, &mut second).unwrap();
        assert_eq!(first, second);
        assert_eq!(key.ours.decrypt_pkcs1(&first, &[]), key.theirs.decrypt_pkcs1(&first, &[]));
        assert_eq!(key.ours.decrypt_pkcs1(&first, &[16, 32]), key.theirs.decrypt_pkcs1(&first, &[16, 32]));
        let text = rng.bytes_up_to(key.length - 11);
        key.our_public.encrypt_pkcs1(&text, &mut first).unwrap();
        key.their_public.encrypt_pkcs1(&text, &mut second).unwrap();
        assert_eq!(key.theirs.decrypt_pkcs1(&first, &[]).unwrap()[..], text);
        assert_eq!(key.ours.decrypt_pkcs1(&second, &[]).unwrap()[..], text);
        let (hash, mgf) = (rng.choose(&HASHES), rng.choose(&HASHES));
        let (label, text) = (rng.bytes_up_to(20), rng.bytes_up_to(100));
        key.our_public.encrypt_oaep(hash, mgf, &label, &text, &mut first).unwrap();
        key.their_public.encrypt_oaep(hash, mgf, &label, &text, &mut second).unwrap();
        for (input, good) in [(first.clone(), true), (second, true), (rng.flip_bit(&first), false)] {
            let opened = key.ours.decrypt_oaep(hash, mgf, &label, &input);
            assert_eq!(opened, key.theirs.decrypt_oaep(hash, mgf, &label, &input));
            assert_eq!(opened.is_ok(), good);
        }
    });
}

/// Tests modular exponentiation: occasionally in the smallest Diffie-Hellman groups, which is slow, otherwise modulo a
/// random odd number.
pub(crate) fn power(rng: &mut InputGenerator) {
    let modulus = if rng.next_below(20) == 0 {
        let groups = dh::groups::all();
        groups[rng.next_below(2)].clone()
    } else {
        let length = 1 + rng.next_below(150);
        let mut odd = rng.bytes(length);
        odd[0] |= 0x80;
        odd[length - 1] |= 1;
        odd
    };
    let mut base = rng.bytes(modulus.len());
    base[0] &= 0x7f;
    let exponent = rng.bytes_up_to(dh::PRIVATE_BITS / 8);
    let powers =
        [aws_lc::power::power, portable::power::power].map(|power| power(&base, &exponent, &modulus));
    assert!(powers[0].is_ok() && powers[0] == powers[1], "{base:02x?} {exponent:02x?} {modulus:02x?}");
}
