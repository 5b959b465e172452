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

/// SP 800-56A defines the check by an exponentiation.
#[test]
fn the_check_of_a_peer_agrees_with_its_definition() {
    for prime in groups::all() {
        let group = Group::new(&prime, &[2]).unwrap();
        let mut carry = 0;
        let order: Vec<u8> =
            prime.iter().map(|byte| std::mem::replace(&mut carry, byte << 7) | byte >> 1).collect();
        let mut verdicts = Vec::new();
        for number in 0..if prime.len() == 256 { 200 } else { 4 } {
            let length = [prime.len(), 1 + 37 * number % prime.len()][number % 2];
            let blocks = (0u8..).flat_map(|block| crate::Hash::Sha512.digest(&[number as u8, block]));
            let peer: Vec<u8> = std::iter::once(0x7f).chain(blocks).take(length).collect();
            let is_in_subgroup = strip_leading_zeros(&power::power(&peer, &order, &prime).unwrap()) == [1];
            assert_eq!(
                group.validate_public(&peer).is_ok(),
                is_in_subgroup,
                "{} bytes, {number}",
                prime.len()
            );
            verdicts.push(is_in_subgroup);
        }
        assert!(prime.len() > 256 || verdicts.contains(&true) && verdicts.contains(&false));
    }
}
