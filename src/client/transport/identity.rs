//! The identity file of an enrolled client (`service_identity`). It is in PEM format, and holds the client's private
//! key, its certificate, and the pinned public keys of the token's hosts.

use crate::transport::tls::{self, PublicKey};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use once_cell::race::OnceBox;
use rustls::pki_types::pem::{PemObject, SectionKind};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use std::io::{Error, ErrorKind, Result};
use std::path::{Path, PathBuf};

#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    /// The private key, as PKCS#8 DER.
    pub(crate) key: Vec<u8>,
    pub(crate) certificate: Vec<u8>,
    pub hosts: Vec<PublicKey>,
}

/// An append-only list of the identities that this process has read, oldest first. It is lock-free, because a forked
/// child could inherit a lock in the locked state.
static READ: OnceBox<Read> = OnceBox::new();

struct Read {
    path: PathBuf,
    identity: Identity,
    next: OnceBox<Read>,
}

impl Identity {
    /// Reads the identity file. If that fails, returns what this process or its parent last read from it: servers start
    /// as root, and their workers cannot read the file, even if they call C_Initialize again.
    pub(crate) fn latest(path: &Path) -> Result<Identity> {
        let (mut end, mut last) = (&READ, None);
        while let Some(read) = end.get() {
            last = if read.path == path { Some(&read.identity) } else { last };
            end = &read.next;
        }
        let identity = Identity::read(path).or_else(|error| last.cloned().ok_or(error))?;
        if last != Some(&identity) {
            let mut new =
                Box::new(Read { path: path.into(), identity: identity.clone(), next: OnceBox::new() });
            // Another thread may have appended an entry in the meantime.
            while let Err(back) = end.set(new) {
                (new, end) = (back, end.get().map_or(end, |other| &other.next));
            }
        }
        Ok(identity)
    }

    /// Reads an identity file. Errors have the kind `InvalidInput`, and name the file.
    pub fn read(path: &Path) -> Result<Identity> {
        let read = std::fs::read(path).and_then(|text| {
            Identity::parse(&text).ok_or_else(|| Error::other("it is not in the format that `strongroom enroll` writes"))
        });
        read.map_err(|error| Error::new(ErrorKind::InvalidInput, format!("{}: {error}", path.display())))
    }

    fn parse(text: &[u8]) -> Option<Identity> {
        let (mut key, mut certificate, mut hosts) = (None, None, Vec::new());
        for section in <(SectionKind, Vec<u8>)>::pem_slice_iter(text) {
            match section.ok()? {
                (SectionKind::PrivateKey, der) => key = Some(der),
                (SectionKind::Certificate, der) => certificate = Some(der),
                (SectionKind::PublicKey, der) => hosts.push(tls::key_in(&der)?),
                _ => {}
            }
        }
        let identity = Identity { key: key?, certificate: certificate?, hosts };
        (!identity.hosts.is_empty() && identity.signing_key().is_ok()).then_some(identity)
    }

    /// Encodes the identity as the content of its PEM file.
    pub fn text(&self) -> String {
        let mut text =
            "# This client of Strongroom, and the hosts that it believes. Keep it secret.\n".to_owned();
        text += &section("PRIVATE KEY", &self.key);
        text += &section("CERTIFICATE", &self.certificate);
        self.hosts.iter().fold(text, |text, host| text + &section("PUBLIC KEY", &tls::key_info(host)))
    }

    fn signing_key(&self) -> Result<std::sync::Arc<dyn rustls::sign::SigningKey>> {
        rustls::crypto::ring::sign::any_eddsa_type(&PrivatePkcs8KeyDer::from(&self.key[..]))
            .map_err(Error::other)
    }

    pub(crate) fn certified_key(&self) -> Result<CertifiedKey> {
        Ok(CertifiedKey::new(vec![CertificateDer::from(self.certificate.clone())], self.signing_key()?))
    }
}

fn section(tag: &str, der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|line| BASE64_STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN {tag}-----\n{lines}-----END {tag}-----\n")
}

/// Generates an Ed25519 key pair. Returns the private key as PKCS#8 in the form that OpenSSL reads (RFC 8410 §7), and
/// the public key.
pub(crate) fn new_key() -> Result<(Vec<u8>, PublicKey)> {
    const BEFORE_SEED: [u8; 16] =
        [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];
    let mut key = [&BEFORE_SEED[..], &[0; 32]].concat();
    let filled = tls::provider().secure_random.fill(&mut key[BEFORE_SEED.len()..]);
    filled.map_err(|_| Error::other("the system's random number generator failed"))?;
    let identity = Identity { key, certificate: Vec::new(), hosts: Vec::new() };
    let public = identity.signing_key()?.public_key().and_then(|info| tls::key_in(&info));
    Ok((identity.key, public.ok_or(ErrorKind::InvalidData)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_is_read_whole_or_not_at_all() {
        let (key, public) = new_key().unwrap();
        let text =
            Identity { key: key.clone(), certificate: vec![7; 300], hosts: vec![public, [1; 32]] }.text();
        for text in [text.clone(), text.replace('\n', "\r\n")] {
            let read = Identity::parse(text.as_bytes()).unwrap();
            assert_eq!(
                (read.key, read.certificate, read.hosts),
                (key.clone(), vec![7; 300], vec![public, [1; 32]])
            );
        }
        assert!(Identity::parse(&text.as_bytes()[..text.len() / 2]).is_none());
        assert!(Identity::parse(text.split("-----BEGIN PUBLIC").next().unwrap().as_bytes()).is_none());
    }
}
