//! The identity file of an enrolled client (the `service_identity` setting). It is in PEM format, and holds the
//! client's private key, its certificate, and the pinned TLS public keys of the token's hosts.
//!
//! What the client knows about its cluster is in lines between the PEM sections, which older releases skip.
//! docs/specification/file-format.md specifies them.

use crate::transport::{dns_cache, tls};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use once_cell::race::OnceBox;
use rustls::pki_types::pem::{PemObject, SectionKind};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use std::collections::BTreeMap;
use std::io::{Error, ErrorKind, Result};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use strongroom_model::Id;
use strongroom_model::config::{Address, RemoteSlot};
use strongroom_protocol::directory::{IdentityKey, MemberAddress};
use strongroom_protocol::trust::TrustedHosts;

const TOKEN_FIELD: &str = "Token";
const MEMBER_LIST_FIELD: &str = "Member-List";
const MEMBER_ADDRESS_FIELD: &str = "Member-Address";
const RESOLVED_FIELD: &str = "Resolved";

/// The maximum number of IP addresses that are saved for one name.
const MAX_SAVED_ADDRESSES: usize = 8;

#[derive(Clone, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The private key, as PKCS#8 DER.
    pub(crate) key: Vec<u8>,
    pub(crate) certificate: Vec<u8>,
    /// The ID of the token at which the client is enrolled. Files of older releases lack it.
    pub token: Option<Id>,
    pub hosts: TrustedHosts,
    /// The addresses that members have published. Reading the file does not verify their signatures.
    pub addresses: Vec<MemberAddress>,
    /// The IP addresses that each `HOST:PORT` last resolved to, for programs that start while DNS is down.
    pub(crate) resolved: BTreeMap<String, Vec<SocketAddr>>,
}

/// A cache of the client identity files that this process has read, as an append-only linked list. It uses no lock,
/// because a forked child could inherit a lock in the locked state.
static IDENTITY_CACHE: OnceBox<CachedIdentity> = OnceBox::new();

struct CachedIdentity {
    path: PathBuf,
    identity: ClientIdentity,
    next: OnceBox<CachedIdentity>,
}

impl ClientIdentity {
    /// Reads the identity file. If that fails, returns the identity that this process or its parent last read from that
    /// path. This fallback serves daemons that start as root: their unprivileged workers call C_Initialize again, but
    /// cannot read the file.
    pub(crate) fn read_or_cached(path: &Path) -> Result<ClientIdentity> {
        let (mut end, mut last) = (&IDENTITY_CACHE, None);
        while let Some(read) = end.get() {
            last = if read.path == path { Some(&read.identity) } else { last };
            end = &read.next;
        }
        let identity = ClientIdentity::read(path).or_else(|error| last.cloned().ok_or(error))?;
        if last != Some(&identity) {
            let mut new = Box::new(CachedIdentity {
                path: path.into(),
                identity: identity.clone(),
                next: OnceBox::new(),
            });
            // Another thread may have appended an entry in the meantime.
            while let Err(back) = end.set(new) {
                (new, end) = (back, end.get().map_or(end, |other| &other.next));
            }
        }
        Ok(identity)
    }

    /// Reads an identity file. Errors have the kind `InvalidInput`, and name the file.
    pub fn read(path: &Path) -> Result<ClientIdentity> {
        let read = std::fs::read(path).and_then(|text| {
            ClientIdentity::parse(&text).ok_or_else(|| {
                Error::other("the file is not in the format that `strongroom client join` writes")
            })
        });
        read.map_err(|error| Error::new(ErrorKind::InvalidInput, format!("{}: {error}", path.display())))
    }

    fn parse(text: &[u8]) -> Option<ClientIdentity> {
        let (mut key, mut certificate, mut hosts) = (None, None, Vec::new());
        for section in <(SectionKind, Vec<u8>)>::pem_slice_iter(text) {
            match section.ok()? {
                (SectionKind::PrivateKey, der) => key = Some(der),
                (SectionKind::Certificate, der) => certificate = Some(der),
                (SectionKind::PublicKey, der) => hosts.push(tls::decode_spki(&der)?),
                _ => {}
            }
        }
        let mut identity = ClientIdentity::new(key?, certificate?, hosts);
        for (name, value) in String::from_utf8_lossy(text).lines().filter_map(|line| line.split_once(':')) {
            match name {
                TOKEN_FIELD => identity.token = Some(Id::parse(value.trim().as_bytes())?),
                MEMBER_LIST_FIELD => identity.hosts.number = value.trim().parse().ok()?,
                MEMBER_ADDRESS_FIELD => identity.addresses.push(parse_member_address(value)?),
                RESOLVED_FIELD => identity.resolved.extend(parse_resolved_name(value)),
                _ => {}
            }
        }
        (!identity.hosts.keys.is_empty() && identity.signing_key().is_ok()).then_some(identity)
    }

    /// An identity that knows only its hosts' keys.
    pub(crate) fn new(key: Vec<u8>, certificate: Vec<u8>, keys: Vec<IdentityKey>) -> ClientIdentity {
        let hosts = TrustedHosts { number: 0, keys };
        ClientIdentity {
            key,
            certificate,
            token: None,
            hosts,
            addresses: Vec::new(),
            resolved: BTreeMap::new(),
        }
    }

    /// Records the IP addresses of the names that this slot uses. A name that does not resolve keeps its earlier ones.
    pub fn resolve_names(&mut self, slot: &RemoteSlot) {
        let published = self.addresses.iter().filter(|_| slot.discovery).filter_map(MemberAddress::verified);
        let hosts: Vec<_> = slot.service.iter().cloned().chain(published).collect();
        let names = hosts.iter().filter_map(Address::host).filter(|host| host.parse::<SocketAddr>().is_err());
        dns_cache::prefetch(names.clone());
        let resolve = |name: &str| {
            dns_cache::refresh_fallback(name);
            let mut found = dns_cache::cached_addresses(name);
            found.truncate(MAX_SAVED_ADDRESSES);
            found.sort_unstable();
            Some((name.to_owned(), if found.is_empty() { self.resolved.get(name)?.clone() } else { found }))
        };
        self.resolved = names.filter_map(resolve).collect();
    }

    /// Encodes the identity as the content of its PEM file.
    pub fn pem(&self) -> String {
        let mut pem =
            "# The identity of a Strongroom client, and the public keys of its trusted hosts. Keep this file \
             secret.\n".to_owned();
        pem += &format_pem_section("PRIVATE KEY", &self.key);
        pem += &format_pem_section("CERTIFICATE", &self.certificate);
        // These lines precede the keys, so that a truncated file does not end in a truncated number.
        if let Some(token) = self.token {
            pem += &format!("{TOKEN_FIELD}: {token}\n");
        }
        if self.hosts.number != 0 {
            pem += &format!("{MEMBER_LIST_FIELD}: {}\n", self.hosts.number);
        }
        pem.extend(self.addresses.iter().filter_map(format_member_address));
        for (name, addresses) in &self.resolved {
            let addresses: Vec<_> = addresses.iter().map(SocketAddr::to_string).collect();
            pem += &format!("{RESOLVED_FIELD}: {name} {}\n", addresses.join(" "));
        }
        self.hosts
            .keys
            .iter()
            .fold(pem, |pem, host| pem + &format_pem_section("PUBLIC KEY", &tls::encode_spki(host)))
    }

    fn signing_key(&self) -> Result<std::sync::Arc<dyn rustls::sign::SigningKey>> {
        rustls::crypto::ring::sign::any_eddsa_type(&PrivatePkcs8KeyDer::from(&self.key[..]))
            .map_err(Error::other)
    }

    pub(crate) fn certified_key(&self) -> Result<CertifiedKey> {
        Ok(CertifiedKey::new(vec![CertificateDer::from(self.certificate.clone())], self.signing_key()?))
    }
}

/// Returns `None` for an invalid address: its text comes from a host, and could otherwise add lines to the file.
fn format_member_address(member: &MemberAddress) -> Option<String> {
    let (address, version) = (member.verified()?, member.version);
    let (host, signature) = (BASE64_STANDARD.encode(member.host), BASE64_STANDARD.encode(member.signature));
    Some(format!("{MEMBER_ADDRESS_FIELD}: {address} {version} {host} {signature}\n"))
}

fn parse_member_address(value: &str) -> Option<MemberAddress> {
    let [address, version, host, signature, ..] = value.split_whitespace().collect::<Vec<_>>()[..] else {
        return None;
    };
    Some(MemberAddress {
        host: BASE64_STANDARD.decode(host).ok()?.try_into().ok()?,
        version: version.parse().ok()?,
        address: address.to_owned(),
        signature: BASE64_STANDARD.decode(signature).ok()?.try_into().ok()?,
    })
}

/// Returns `None` for a damaged line, which the caller skips: the client works without it.
fn parse_resolved_name(value: &str) -> Option<(String, Vec<SocketAddr>)> {
    let (name, addresses) = value.trim().split_once(' ')?;
    let addresses = addresses.split_whitespace().map(|address| address.parse().ok());
    Some((name.to_owned(), addresses.collect::<Option<_>>()?))
}

fn format_pem_section(tag: &str, der: &[u8]) -> String {
    let lines: String = der.chunks(48).map(|line| BASE64_STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN {tag}-----\n{lines}-----END {tag}-----\n")
}

/// Generates an Ed25519 key pair. Returns the private key as PKCS#8 in the form that OpenSSL reads (RFC 8410 §7), and
/// the public key.
pub(crate) fn generate_key_pair() -> Result<(Vec<u8>, IdentityKey)> {
    const PKCS8_PREFIX: [u8; 16] =
        [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];
    let mut key = [&PKCS8_PREFIX[..], &[0; 32]].concat();
    let filled = tls::provider().secure_random.fill(&mut key[PKCS8_PREFIX.len()..]);
    filled.map_err(|_| Error::other("the system's random number generator failed"))?;
    let identity = ClientIdentity::new(key, Vec::new(), Vec::new());
    let public = identity.signing_key()?.public_key().and_then(|info| tls::decode_spki(&info));
    Ok((identity.key, public.ok_or(ErrorKind::InvalidData)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_crypto::ed25519::PrivateKey;

    fn signed_address(address: &str) -> MemberAddress {
        let (key, mut signature) = (PrivateKey::new(&[1; 32]).unwrap(), [0; 64]);
        key.sign(&MemberAddress::signed_bytes(2, address), &mut signature).unwrap();
        MemberAddress { host: key.public(), version: 2, address: address.into(), signature }
    }

    fn identity() -> ClientIdentity {
        let (key, public) = generate_key_pair().unwrap();
        ClientIdentity {
            key,
            certificate: vec![7; 300],
            token: Some(Id([9; 16])),
            hosts: TrustedHosts { number: 12, keys: vec![public, [1; 32]] },
            addresses: vec![signed_address("[2001:db8::1]:9466")],
            resolved: parse_resolved_name("b:1 192.0.2.1:1 [2001:db8::1]:1").into_iter().collect(),
        }
    }

    #[test]
    fn identity_file_round_trips_and_truncation_is_rejected() {
        let identity = identity();
        let text = identity.pem();
        for text in [text.clone(), text.replace('\n', "\r\n")] {
            assert!(ClientIdentity::parse(text.as_bytes()) == Some(identity.clone()));
        }
        assert!(ClientIdentity::parse(&text.as_bytes()[..text.len() / 2]).is_none());
        assert!(ClientIdentity::parse(text.split("-----BEGIN PUBLIC").next().unwrap().as_bytes()).is_none());
    }

    #[test]
    fn file_with_only_pem_sections_has_no_list_number() {
        let ClientIdentity { key, certificate, hosts, .. } = identity();
        let released = ClientIdentity::new(key, certificate, hosts.keys);
        assert!(!released.pem().contains(':'));
        assert!(ClientIdentity::parse(released.pem().as_bytes()) == Some(released));
    }

    #[test]
    fn unknown_field_is_ignored_and_damaged_field_is_rejected() {
        let identity = identity();
        let parse = |line: &str| ClientIdentity::parse((identity.pem() + line).as_bytes());
        assert!(parse("Later-Field: 1\n") == Some(identity.clone()));
        assert!(parse("Resolved: b:1 damaged\n") == Some(identity.clone()));
        for line in ["Token: 1\n", "Member-List: x\n", "Member-Address: a:1 1\n"] {
            assert!(parse(line).is_none(), "{line}");
        }
    }

    #[test]
    fn address_from_a_host_cannot_add_lines() {
        let addresses = vec![signed_address("a:1\nMember-List: 99")];
        assert!(!ClientIdentity { addresses, ..identity() }.pem().contains("a:1"));
    }
}
