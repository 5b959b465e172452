//! Unpacks the files of OpenSSH that an approver's SSH key involves: the private key, of which only the public half is
//! read, and the signature that `ssh-keygen -Y sign` writes.

use crate::pem;
use crate::ssh::take_string;
use ssh_key::{Algorithm, EcdsaCurve, SshSig};

/// Returns the public line of a private key in OpenSSH's format. It needs no passphrase, because that half is not encrypted.
pub fn public_line_of_private_key(file: &[u8]) -> Option<String> {
    let blocks = pem::blocks(file)?;
    let block = blocks.iter().find(|block| block.tag() == "OPENSSH PRIVATE KEY")?;
    ssh_key::PrivateKey::from_bytes(block.contents()).ok()?.public_key().to_openssh().ok()
}

/// Returns the raw signature in an `SSH SIGNATURE` file, without verifying it. For ECDSA that is r and s, each padded to
/// the length of the curve's order.
pub fn unpack_signature(file: &[u8]) -> Option<Vec<u8>> {
    let envelope = SshSig::from_pem(pem::text(file)?).ok()?;
    let length = match envelope.algorithm() {
        Algorithm::Ecdsa { curve: EcdsaCurve::NistP256 } => 32,
        Algorithm::Ecdsa { curve: EcdsaCurve::NistP384 } => 48,
        Algorithm::Ecdsa { curve: EcdsaCurve::NistP521 } => 66,
        _ => return Some(envelope.signature_bytes().to_vec()),
    };
    pad_ecdsa_signature(envelope.signature_bytes(), length)
}

/// Converts two `mpint`s (RFC 5656 §3.1.2), which may have a zero for the sign and lack all other leading zeros.
fn pad_ecdsa_signature(mut mpints: &[u8], length: usize) -> Option<Vec<u8>> {
    let mut signature = Vec::new();
    for _ in ["r", "s"] {
        let integer = take_string(&mut mpints)?;
        let integer = integer.strip_prefix(&[0]).unwrap_or(integer);
        signature.resize(signature.len() + length.checked_sub(integer.len())?, 0);
        signature.extend(integer);
    }
    Some(signature)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ecdsa_integers_get_a_fixed_length() {
        let mpints = [0, 0, 0, 3, 0, 0x80, 1, 0, 0, 0, 1, 7];
        assert_eq!(pad_ecdsa_signature(&mpints, 2), Some(vec![0x80, 1, 0, 7]));
        assert_eq!(pad_ecdsa_signature(&mpints, 1), None);
        assert_eq!(pad_ecdsa_signature(&mpints[..11], 2), None);
    }
}
