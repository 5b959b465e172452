//! Shamir's secret sharing over GF(2^8), byte by byte, in constant time.

use super::Secret;
use getrandom::SysRng;
use getrandom::rand_core::UnwrapErr;
use strongroom_base::error::{Error, Result};
use vsss_rs::Gf256;
use zeroize::Zeroize;

/// Splits a secret into `shares` shares (at most 255), each one byte longer than the secret. Any `threshold` shares (at
/// least 2) recover the secret; fewer reveal nothing about it.
pub fn split(secret: &Secret, threshold: usize, shares: usize) -> Result<Vec<Secret>> {
    // `UnwrapErr` panics if the system's random generator fails. That panic fails only the current call, not the
    // process.
    let shares = Gf256::split_array(threshold, shares, &secret[..], UnwrapErr(SysRng));
    shares
        .map(|shares| shares.into_iter().map(Secret::from).collect())
        .map_err(|e| Error::GeneralError.because(format_args!("cannot split the secret into shares: {e}")))
}

/// Recovers the secret from at least `threshold` shares; fewer yield a wrong value. Returns `EncryptedDataInvalid` for
/// malformed or duplicate shares.
pub fn combine(shares: &[Secret]) -> Result<Secret> {
    let mut plain: Vec<Vec<u8>> = shares.iter().map(|share| share.to_vec()).collect();
    let secret = Gf256::combine_array(&plain);
    plain.zeroize();
    secret.map(Secret::from).map_err(|_| Error::EncryptedDataInvalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threshold_shares_recover_the_secret() {
        let secret = Secret::random(32).unwrap();
        let shares = split(&secret, 3, 5).unwrap();
        assert_eq!(shares.len(), 5);
        for left_out in 0..5 {
            let mut some = shares.clone();
            some.remove(left_out);
            assert_eq!(combine(&some).unwrap(), secret);
            some.pop();
            assert_eq!(combine(&some).unwrap(), secret);
            some.pop();
            assert_ne!(combine(&some).ok(), Some(secret.clone()));
        }
        let twice = vec![shares[0].clone(), shares[0].clone(), shares[1].clone()];
        assert!(combine(&twice).is_err() && combine(&[]).is_err());
        assert!(split(&secret, 3, 2).is_err());
    }

    /// Combines two fixed shares, (1, 0x07) and (2, 0x01). They lie on the line 0x05 + 0x02 * x in AES's field GF(2^8),
    /// so the secret is 0x05.
    #[test]
    fn combine_matches_known_answer() {
        let shares = [Secret::from(&[1, 7][..]), Secret::from(&[2, 1][..])];
        assert_eq!(combine(&shares).unwrap()[..], [5]);
    }
}
