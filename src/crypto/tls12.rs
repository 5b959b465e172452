//! TLS 1.2's pseudo-random function (RFC 5246 §5).

use super::Secret;
use super::hash::Hmac;

/// Computes `length` bytes of the TLS 1.2 PRF (P_hash). `keyed` is an HMAC keyed with the secret, and `seed` is the
/// label followed by the seed.
pub fn prf(keyed: &Hmac, seed: &[u8], length: usize) -> Secret {
    let run = |pieces: &[&[u8]]| {
        let (mut state, mut out) = (keyed.clone(), Secret::zeroed(keyed.length()));
        pieces.iter().for_each(|piece| state.update(piece));
        state.finish(&mut out);
        out
    };
    let mut out = Secret::zeroed(length);
    let mut chain = run(&[seed]);
    for part in out.chunks_mut(keyed.length()) {
        part.copy_from_slice(&run(&[&chain, seed])[..part.len()]);
        chain = run(&[&chain]);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Hash;

    /// Checks the TLS 1.2 PRF against the SHA-256 test vector posted to the IETF TLS mailing list in 2009.
    #[test]
    fn prf_matches_working_group_sha256_vector() {
        let bytes = |hex: &str| -> Vec<u8> {
            (0..hex.len() / 2).map(|n| u8::from_str_radix(&hex[2 * n..2 * n + 2], 16).unwrap()).collect()
        };
        let keyed = Hmac::new(Hash::Sha256, &bytes("9bbe436ba940f017b17652849a71db35"));
        let seed = [&b"test label"[..], &bytes("a0ba9f936cda311827a6f796ffd5198c")].concat();
        let expected = bytes(
            "e3f229ba727be17b8d122620557cd453c2aab21d07c3d495329b52d4e61edb5a6b301791e90d35c9c9a46b4e14baf9af\
             0fa022f7077def17abfd3797c0564bab4fbc91666e9def9b97fce34f796789baa48082d122ee42c5a72e5a5110fff701\
             87347b66",
        );
        assert_eq!(prf(&keyed, &seed, 100)[..], expected);
        assert_eq!(prf(&keyed, &seed, 33)[..], expected[..33]);
    }
}
