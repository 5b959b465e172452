//! A cluster's directory: its member lists with the hosts' signatures, and the address of each member.
//!
//! Everything in a directory is signed, so a client may read it from any host, even one that it does not trust yet.
//! Decoding verifies nothing; `trust` decides what to believe.

use crate::notice::HostNotice;
use strongroom_base::codec::{DecodeError, DecodeLimits, DecodeResult, Field, Fields, Reader, Writer};
use strongroom_crypto::{Hash, ed25519};
use strongroom_model::Id;
use strongroom_model::config::Address;

/// The first byte of a directory request. A little-endian word follows: the number of the client's member list.
pub const DIRECTORY_REQUEST_BYTE: u8 = 0x83;
/// The maximum number of member lists in one response. A client that receives this many asks again.
pub const MAX_LISTS_PER_RESPONSE: usize = 256;
/// The maximum number of hosts in a member list.
pub const MAX_MEMBERS: usize = 64;
/// The maximum length of a directory response, in bytes.
pub const MAX_DIRECTORY_LENGTH: usize = 4 << 20;

/// The maximum length of `HOST:PORT`: a DNS name of 253 characters, a colon and five digits.
const MAX_ADDRESS_LENGTH: usize = 259;

/// An Ed25519 signature.
pub type Signature = [u8; 64];

/// The members of a cluster at one time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberList {
    /// The number of hosts that have joined, plus the number that were removed. It grows with every change, and hosts
    /// that have the same records compute the same number without coordination.
    pub number: u64,
    pub token: Id,
    /// The members' keys, in ascending order.
    pub hosts: Vec<IdentityKey>,
}

/// A member list with the signatures that are known for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignedMemberList {
    pub list: MemberList,
    pub signatures: Vec<(IdentityKey, Signature)>,
}

/// The address at which a member accepts clients, signed by that member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberAddress {
    pub host: IdentityKey,
    /// Grows with each change of the address.
    pub version: u64,
    /// `HOST:PORT`.
    pub address: String,
    pub signature: Signature,
}

/// The member lists in ascending order, and the current members' addresses. Both are empty outside a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Directory {
    pub token: Id,
    pub lists: Vec<SignedMemberList>,
    pub addresses: Vec<MemberAddress>,
}

/// The response to a directory request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectoryResponse {
    pub notice: HostNotice,
    /// The number of the member list that the host's records give. `None` or 0 outside a cluster, and `None` before
    /// release 0.5.0.
    pub list_number: Option<u64>,
    /// The part of the host's directory that the client asked for.
    pub directory: Directory,
}

fn is_signed_by(host: &IdentityKey, message: &[u8], signature: &Signature) -> bool {
    ed25519::PublicKey::new(host).and_then(|key| key.verify(message, signature)).is_ok()
}

impl MemberList {
    /// The message that hosts sign.
    pub fn signed_bytes(&self) -> Vec<u8> {
        let (label, number) = (b"strongroom member list 1\0", self.number.to_be_bytes());
        [&label[..], &self.token.0, &number, self.hosts.as_flattened()].concat()
    }

    pub fn is_signed_by(&self, host: &IdentityKey, signature: &Signature) -> bool {
        is_signed_by(host, &self.signed_bytes(), signature)
    }

    /// Whether the list has 1 to [`MAX_MEMBERS`] distinct keys, in ascending order.
    pub fn is_well_formed(&self) -> bool {
        (1..=MAX_MEMBERS).contains(&self.hosts.len()) && self.hosts.is_sorted_by(|one, next| one < next)
    }
}

impl MemberAddress {
    /// The message that the member signs.
    pub fn signed_bytes(version: u64, address: &str) -> Vec<u8> {
        [b"strongroom member address 1\0", &version.to_be_bytes()[..], address.as_bytes()].concat()
    }

    /// Returns the address if it is valid, and its member has signed it.
    pub fn verified(&self) -> Option<Address> {
        if self.address.len() > MAX_ADDRESS_LENGTH {
            return None;
        }
        let message = MemberAddress::signed_bytes(self.version, &self.address);
        Address::tls(&self.address).filter(|_| is_signed_by(&self.host, &message, &self.signature))
    }
}

impl Directory {
    /// A hash that changes with every list, signature and address. It is 0 for an empty directory.
    pub fn digest(&self) -> u64 {
        if self.lists.is_empty() && self.addresses.is_empty() {
            return 0;
        }
        let mut encoded = Writer::with_prefix(Vec::new());
        encoded.fields(&[("lists", &self.lists), ("addresses", &self.addresses)]);
        Hash::Sha256.digest(&encoded.finish()).first_chunk().map_or(0, |first| u64::from_le_bytes(*first))
    }

    /// The part of this directory for a client that has the member list with this number.
    pub fn after(&self, number: u64) -> Directory {
        let newer = self.lists.iter().filter(|signed| signed.list.number > number);
        Directory {
            token: self.token,
            lists: newer.take(MAX_LISTS_PER_RESPONSE).cloned().collect(),
            addresses: self.addresses.clone(),
        }
    }
}

impl DirectoryResponse {
    /// Whether the host lacks the member list with this number, as after it was reverted to a snapshot.
    pub fn is_behind(&self, number: u64) -> bool {
        let is_standalone = self.notice.directory_digest == 0;
        self.list_number.or(is_standalone.then_some(0)).is_some_and(|own| own < number)
    }

    /// Appends the response to `start`, such as a frame header.
    pub fn encode(&self, start: Vec<u8>) -> Vec<u8> {
        let (Directory { token, lists, addresses }, notice) = (&self.directory, self.notice.encode());
        let mut response = Writer::with_prefix(start);
        response.fields(&[
            ("notice", &notice),
            ("token", token),
            ("lists", lists),
            ("addresses", addresses),
            ("number", &self.list_number),
        ]);
        response.finish()
    }

    /// Decodes a response, and checks its limits. Ignores fields that a later release has added.
    pub fn decode(response: &[u8]) -> DecodeResult<DirectoryResponse> {
        let limits = DecodeLimits::new(MAX_LISTS_PER_RESPONSE * MAX_MEMBERS * 4, |_| Ok(()));
        let mut fields = Fields::read(&mut Reader::new(response, &limits))?;
        let notice = HostNotice::decode(&fields.take::<Vec<u8>>("notice")?).ok_or(DecodeError::Malformed)?;
        let directory = Directory {
            token: fields.take("token")?,
            lists: fields.take("lists")?,
            addresses: fields.take("addresses")?,
        };
        if directory.lists.len() > MAX_LISTS_PER_RESPONSE || directory.addresses.len() > MAX_MEMBERS {
            return Err(DecodeError::Malformed);
        }
        Ok(DirectoryResponse { notice, list_number: fields.take("number")?, directory })
    }
}

impl Field for SignedMemberList {
    fn write(&self, to: &mut Writer) {
        let MemberList { number, token, hosts } = &self.list;
        to.fields(&[
            ("number", number),
            ("token", token),
            ("hosts", hosts),
            ("signatures", &self.signatures),
        ]);
    }

    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let mut fields = Fields::read(from)?;
        let list = MemberList {
            number: fields.take("number")?,
            token: fields.take("token")?,
            hosts: fields.take("hosts")?,
        };
        let signatures: Vec<_> = fields.take("signatures")?;
        // Hosts that are leaving sign too.
        if !list.is_well_formed() || signatures.len() > 2 * MAX_MEMBERS {
            return Err(DecodeError::Malformed);
        }
        Ok(SignedMemberList { list, signatures })
    }
}

strongroom_base::records! {
    MemberAddress {
        host as "host", version as "version", address as "address", signature as "signature"
    }
}

/// An Ed25519 public key.
pub type IdentityKey = [u8; 32];

/// The ALPN protocol name (RFC 7301) by which a client and a host agree to use the messages of this module. Older
/// clients do not offer it, and older hosts do not select it.
pub const ALPN_PROTOCOL: &[u8] = b"strongroom/2";
