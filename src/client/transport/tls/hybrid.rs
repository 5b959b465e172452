//! The hybrid key exchange X25519MLKEM768 (draft-ietf-tls-ecdhe-mlkem). rustls has it only in its AWS-LC provider, which
//! Windows and the pure-Rust build lack, so this module combines ring's X25519 with the token's ML-KEM.
//!
//! In both key shares and in the shared secret, the part of ML-KEM comes first.

use rustls::crypto::ring::kx_group::X25519;
use rustls::crypto::{ActiveKeyExchange, CompletedKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::ffdhe_groups::FfdheGroup;
use rustls::{Error, NamedGroup, PeerMisbehaved, ProtocolVersion};
use strongroom_crypto::Secret;
use strongroom_crypto::ml_kem::{PrivateKey, PublicKey, Set};
use strongroom_crypto::stack::with_enough_stack;

pub static X25519MLKEM768: &dyn SupportedKxGroup = &HybridGroup;

const ML_KEM_SET: Set = Set::MlKem768;
const INVALID_KEY_SHARE: Error = Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare);

#[derive(Debug)]
struct HybridGroup;

impl SupportedKxGroup for HybridGroup {
    /// Begins the exchange at a client, on a program's thread, whose stack may be small.
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let ml_kem =
            with_enough_stack(|| PrivateKey::generate_ephemeral(ML_KEM_SET)).map_err(build_internal_error)?;
        let x25519 = X25519.start()?;
        let key_share = [&ml_kem.public().map_err(build_internal_error)?, x25519.pub_key()].concat();
        Ok(Box::new(ClientExchange { ml_kem, x25519, key_share }))
    }

    /// Answers a client's key share at a server.
    fn start_and_complete(&self, client_share: &[u8]) -> Result<CompletedKeyExchange, Error> {
        let (encapsulation_key, x25519_share) =
            client_share.split_at_checked(ML_KEM_SET.public_length()).ok_or(INVALID_KEY_SHARE)?;
        // This includes the check of the coefficients that FIPS 203 §7.2 requires.
        let encapsulation_key =
            PublicKey::new(ML_KEM_SET, encapsulation_key).map_err(|_| INVALID_KEY_SHARE)?;
        let x25519 = X25519.start_and_complete(x25519_share)?;
        let (ciphertext, secret) = encapsulation_key.encapsulate().map_err(build_internal_error)?;
        Ok(CompletedKeyExchange {
            group: self.name(),
            pub_key: [ciphertext, x25519.pub_key].concat(),
            secret: combine(&secret, &x25519.secret),
        })
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        version == ProtocolVersion::TLSv1_3
    }
}

/// A client's ephemeral keys, while it waits for the server's key share.
struct ClientExchange {
    ml_kem: PrivateKey,
    x25519: Box<dyn ActiveKeyExchange>,
    key_share: Vec<u8>,
}

impl ActiveKeyExchange for ClientExchange {
    fn complete(self: Box<Self>, server_share: &[u8]) -> Result<SharedSecret, Error> {
        let (ciphertext, x25519_share) =
            server_share.split_at_checked(ML_KEM_SET.ciphertext_length()).ok_or(INVALID_KEY_SHARE)?;
        let x25519_secret = self.x25519.complete(x25519_share)?;
        let secret =
            with_enough_stack(|| self.ml_kem.decapsulate(ciphertext)).map_err(|_| INVALID_KEY_SHARE)?;
        Ok(combine(&secret, &x25519_secret))
    }

    /// Offers the X25519 key on its own too, so that a server without ML-KEM needs no further round trip.
    fn hybrid_component(&self) -> Option<(NamedGroup, &[u8])> {
        Some((self.x25519.group(), self.x25519.pub_key()))
    }

    fn complete_hybrid_component(self: Box<Self>, server_share: &[u8]) -> Result<SharedSecret, Error> {
        self.x25519.complete(server_share)
    }

    fn pub_key(&self) -> &[u8] {
        &self.key_share
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }
}

fn combine(ml_kem: &Secret, x25519: &SharedSecret) -> SharedSecret {
    SharedSecret::from([&ml_kem[..], x25519.secret_bytes()].concat())
}

fn build_internal_error(error: strongroom_base::error::Error) -> Error {
    Error::General(format!("ML-KEM failed: {}", error.to_line()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a share of the wrong lengths, and with the point of small order in place of the X25519 key.
    fn malformed(share: &[u8]) -> Vec<Vec<u8>> {
        let ml_kem = &share[..share.len() - 32];
        vec![
            Vec::new(),
            share[share.len() - 32..].to_vec(),
            ml_kem.to_vec(),
            share[..share.len() - 1].to_vec(),
            [share, &[0]].concat(),
            [ml_kem, &[0; 32]].concat(),
        ]
    }

    #[test]
    fn both_ends_get_one_secret_that_depends_on_the_ciphertext() {
        for is_altered in [false, true] {
            let client = X25519MLKEM768.start().unwrap();
            let mut server = X25519MLKEM768.start_and_complete(client.pub_key()).unwrap();
            assert_eq!((client.pub_key().len(), server.pub_key.len()), (1216, 1120));
            server.pub_key[0] ^= u8::from(is_altered);
            let secret = client.complete(&server.pub_key).unwrap();
            let (ours, theirs) = (secret.secret_bytes(), server.secret.secret_bytes());
            assert_eq!((ours[..32] != theirs[..32], &ours[32..]), (is_altered, &theirs[32..]));
        }
    }

    #[test]
    fn malformed_key_shares_are_refused() {
        let share = X25519MLKEM768.start().unwrap().pub_key().to_vec();
        let unreduced = [&[0xff; 3], &share[3..]].concat();
        for bad in malformed(&share).into_iter().chain([unreduced]) {
            assert_eq!(X25519MLKEM768.start_and_complete(&bad).err(), Some(INVALID_KEY_SHARE));
        }
        for bad in malformed(&X25519MLKEM768.start_and_complete(&share).unwrap().pub_key) {
            assert_eq!(X25519MLKEM768.start().unwrap().complete(&bad).err(), Some(INVALID_KEY_SHARE));
        }
    }
}
