//! Checksums for the one-line strings that users copy between machines: enrolment invitations, and the lines for
//! `--trust`. They detect typos and truncation, not tampering.
//!
//! Clients of earlier releases reject an invitation with an additional field, but treat its one-time code as opaque.
//! The checksums are therefore embedded in that code:
//!
//! | bytes of the code | content |
//! |---|---|
//! | 0 to 2 | the address checksum: 4 bits for the number of hosts, and 20 bits of a hash of their addresses |
//! | 3 to 12 | 80 random bits |
//! | 13 to 15 | the secret checksum: a hash of the code's other bytes, the slot and the host's key |
//!
//! Older hosts generate a fully random code, which matches neither checksum. If one part of a new invitation is
//! damaged, the other checksum still matches, so a damaged invitation can be distinguished from an old one.

use crate::directory::IdentityKey;
use crate::enrolment::Invitation;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use strongroom_base::format::hex;
use strongroom_crypto::Hash;
use strongroom_model::config::Address;

const CHECKSUM_LENGTH: usize = 3;
const SECRET_CHECKSUM_OFFSET: usize = 13;

/// The result of verifying an invitation's checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChecksumVerdict {
    Intact,
    /// Neither checksum matches: the invitation is from an older host, or both its addresses and its secret are
    /// damaged.
    Unchecked,
    /// The invitation's slot number or secret was mistyped.
    Mistyped,
    /// The secret is intact, but the addresses differ from the original ones. The value is the original number of
    /// addresses.
    AddressesChanged(usize),
}

fn compute_truncated_hash(parts: &[&[u8]]) -> [u8; CHECKSUM_LENGTH] {
    let digest = Hash::Sha256.digest(&parts.concat());
    [digest[0], digest[1], digest[2]]
}

fn address_checksum(hosts: &[Address]) -> [u8; CHECKSUM_LENGTH] {
    let list: Vec<String> = hosts.iter().map(Address::to_string).collect();
    let [first, second, third] = compute_truncated_hash(&[b"addresses ", list.join(",").as_bytes()]);
    [(hosts.len().saturating_sub(1) as u8) << 4 | first & 0xf, second, third]
}

fn secret_checksum(Invitation { slot, code, host, .. }: &Invitation) -> [u8; CHECKSUM_LENGTH] {
    compute_truncated_hash(&[b"secret ", &code[..SECRET_CHECKSUM_OFFSET], &slot.to_be_bytes(), host])
}

/// Writes the address checksum and the secret checksum into the first and last three bytes of the invitation's random
/// code.
pub fn embed_checksums(invitation: &mut Invitation) {
    invitation.code[..CHECKSUM_LENGTH].copy_from_slice(&address_checksum(&invitation.hosts));
    let checksum = secret_checksum(invitation);
    invitation.code[SECRET_CHECKSUM_OFFSET..].copy_from_slice(&checksum);
}

/// Returns whether the invitation's address checksum is valid, and whether its secret checksum is valid, in that order.
fn verify_both_checksums(invitation: &Invitation) -> (bool, bool) {
    (
        invitation.code[..CHECKSUM_LENGTH] == address_checksum(&invitation.hosts),
        invitation.code[SECRET_CHECKSUM_OFFSET..] == secret_checksum(invitation),
    )
}

pub fn verify(invitation: &Invitation) -> ChecksumVerdict {
    match verify_both_checksums(invitation) {
        (true, true) => ChecksumVerdict::Intact,
        (true, false) => ChecksumVerdict::Mistyped,
        (false, true) => ChecksumVerdict::AddressesChanged(usize::from(invitation.code[0] >> 4) + 1),
        (false, false) if has_typo_in_both_parts(invitation) => ChecksumVerdict::Mistyped,
        (false, false) => ChecksumVerdict::Unchecked,
    }
}

/// Returns whether a single typo explains why both checksums are invalid. That is the case if the typo is in the
/// address checksum itself, or if two characters were swapped at a boundary between parts of the line.
fn has_typo_in_both_parts(invitation: &Invitation) -> bool {
    let mut corrected = invitation.clone();
    corrected.code[..CHECKSUM_LENGTH].copy_from_slice(&address_checksum(&invitation.hosts));
    let line = invitation.to_string();
    let after_checksum = line.len() - super::line_parser::SECRET_BASE64_LENGTH + CHECKSUM_LENGTH * 8 / 6;
    let borders = line.find('/').into_iter().flat_map(|slash| [slash, slash + 1]).chain([after_checksum]);
    let exchanged = borders.filter_map(|border| {
        let mut characters: Vec<char> = line.chars().collect();
        characters.swap(border - 1, border);
        Invitation::parse(&String::from_iter(characters))
    });
    exchanged.chain([corrected]).any(|invitation| verify_both_checksums(&invitation) == (true, true))
}

/// Formats the hosts' TLS public keys as the last part of a trust line: `keys:CHECKSUM:KEY,KEY`. The checksum comes
/// first, so that it survives if the text is truncated.
pub(super) fn format_keys(keys: &[IdentityKey]) -> String {
    let encoded: Vec<String> = keys.iter().map(|key| BASE64_URL_SAFE_NO_PAD.encode(key)).collect();
    format!("keys:{}:{}", keys_checksum(keys), encoded.join(","))
}

pub(super) fn keys_checksum(keys: &[IdentityKey]) -> String {
    hex(&compute_truncated_hash(&[b"keys ", &keys.concat()]))
}

/// The checksum of the first part of a trust line. It also covers the keys, so parts of two lines do not fit together.
pub(super) fn trust_prefix_checksum(prefix: &str, keys: &[IdentityKey]) -> String {
    hex(&compute_truncated_hash(&[prefix.as_bytes(), keys.as_flattened()]))
}
