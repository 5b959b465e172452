//! Tests of the Diffie-Hellman groups, and of modular exponentiation in both backends.

use super::*;
use crate::portable;

/// SHA-256 of the primes as they are published (OpenSSL's `openssl genpkey -genparam -algorithm DH`).
#[test]
fn primes_match_published_values() {
    let digests: Vec<String> = groups::all()
        .iter()
        .map(|prime| base16ct::lower::encode_string(&crate::Hash::Sha256.digest(prime)[..8]))
        .collect();
    let published = [
        "9cd3b7f336872f46",
        "d66436f79bbd6b2e",
        "0eaf67db3a839156",
        "48cf8b092fbce435",
        "4648414224ac881b",
        "4ee95187682bcb23",
        "227ac9066b3ddd9e",
        "d1bfe6d0925ce7e4",
        "770b14efaf6f0499",
        "39ab4feab950a312",
    ];
    assert_eq!(digests, published);
}

#[test]
fn both_implementations_agree() {
    for (number, prime) in (1u8..).zip(groups::all()) {
        let group = Group::new(&prime, &[2]).unwrap();
        let (ours, theirs) = (group.generate(300).unwrap(), group.generate(PRIVATE_BITS).unwrap());
        let public = group.public(&theirs).unwrap();
        assert_eq!(portable::power::power(&[2], &theirs, &prime).unwrap()[..], public);
        assert_eq!(group.agree(&ours, &public), portable::power::power(&public, &ours, &prime));
        let odd = [&[number], &[0xf1; 40][..]].concat();
        assert_eq!(power::power(&[7], &ours, &odd), portable::power::power(&[7], &ours, &odd));
    }
}
