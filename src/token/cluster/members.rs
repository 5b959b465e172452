//! Cluster membership: the member records, and the protocol by which a host joins.
//!
//! A member is a host whose identity key (see `records::host`) signs its replication messages. A new host sends a
//! [`JoinRequest`]. An officer on an existing member checks the request's fingerprint and approves it. The response is
//! an HPKE ciphertext that only the new host can decrypt; it holds the token's secrets, its id and the current members.
//! HPKE does not authenticate the sender, so both sides then compare a confirmation code derived from these secrets.
//! An officer can also approve a host in advance (see `invitations`).
#![deny(clippy::cast_possible_truncation)]

use crate::approvals::Authority;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::cluster::invitations::{self, JOINED_WITH_ROW_NAME};
use crate::objects::closed;
use crate::policy::{Operation, may_manage};
use crate::records::class::RecordClass;
use crate::records::directory;
use crate::records::host::{self, HostIdentity};
use crate::records::issuer::Issuer;
use crate::records::login::check_login_valid;
use crate::records::member::{Member, is_valid_name, load_members};
use crate::replica::formats;
use crate::transaction::WriteDurability;
use crate::{Access, Token};
use std::collections::BTreeMap;
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::{hex, length_prefix};
use strongroom_crypto::ed25519::{PrivateKey, PublicKey};
use strongroom_crypto::hash::Hmac;
use strongroom_crypto::{Hash, Secret, derive, hpke};
use strongroom_model::Id;
use strongroom_model::approval::acts;
use strongroom_model::config::SlotConfig;
use strongroom_protocol::enrolment::join_line::{InvitationId, JoinLine};
use strongroom_store::{
    BodyKey, KeyRing, ReadRecords, Record, RecordHeader, RecordKind, RecordRow, Store, WriteTransaction,
};

const JOIN_APPROVAL_HPKE_INFO: &[u8] = b"strongroom cluster welcome 2";
/// Follows the token's id in the response of a token with raised formats: an empty key ring, which older builds refuse,
/// and the format version.
const RESPONSE_FORMAT_2: &[u8] = &[0, 0, 0, 0, 2];

impl Member {
    /// Adds a host that joins the cluster.
    pub(super) fn admit(&self, change: &mut WriteTransaction<'_>) -> Result<()> {
        closed::record_original_hosts(change)?;
        self.write(change, 1)
    }
}

/// Returns whether replication can read what it must of this record: a member's keys, and any body that is encrypted
/// under the token's keys, which it re-encrypts for each epoch. Another record would stop replication for good.
pub fn is_replicable(records: &impl ReadRecords, record: &Record) -> bool {
    let is_sealed = || records.decrypt_body(record, BodyKey::Seal).is_ok();
    match RecordClass::of(&record.header) {
        RecordClass::Member => Member::from_record(records, record).is_some(),
        RecordClass::Object | RecordClass::Restrictions => record.header.owner != Id::NONE || is_sealed(),
        RecordClass::Registry
        | RecordClass::Client
        | RecordClass::LogoutCounter
        | RecordClass::Mark
        | RecordClass::DirectoryEntry => true,
        RecordClass::Token
        | RecordClass::User
        | RecordClass::Auditor
        | RecordClass::Epoch
        | RecordClass::Tombstone => is_sealed(),
    }
}

/// A new host's request to join a cluster. The matching private keys stay in that host's memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    pub member: Member,
    /// The X25519 public key to which the response to the join request is encrypted. Later, each new cluster key is
    /// encrypted to it too.
    pub(crate) response_key: [u8; 32],
}

/// A join request together with its private keys.
pub struct PendingJoin {
    pub request: JoinRequest,
    seed: Secret,
    private: Secret,
    invitation: Option<InvitationId>,
}

impl JoinRequest {
    /// Encodes the request: the format version (1), the host's Ed25519 and X25519 public keys, then the host's name.
    pub fn encode(&self) -> Vec<u8> {
        let Member { name, signing_key, .. } = &self.member;
        [&[1][..], signing_key, &self.response_key, name.as_bytes()].concat()
    }

    /// Parses a join request. Returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<JoinRequest> {
        let (fixed, name) = bytes.split_first_chunk::<65>()?;
        let name = std::str::from_utf8(name).ok().filter(|name| is_valid_name(name))?;
        let signing_key: [u8; 32] = fixed[1..33].try_into().ok()?;
        // Reject an invalid Ed25519 public key, which could never verify a signature.
        PublicKey::new(&signing_key).ok()?;
        let response_key = fixed[33..].try_into().ok()?;
        let id = HostIdentity::from_public_key(signing_key).id;
        let member = Member { id, name: name.to_owned(), signing_key, encryption_key: response_key };
        (fixed[0] == 1).then_some(JoinRequest { member, response_key })
    }

    /// Reconstructs the request with which a member joined.
    pub fn from_member(member: Member) -> JoinRequest {
        JoinRequest { response_key: member.encryption_key, member }
    }

    /// Returns the fingerprint that the operators of both hosts compare: 128 bits of SHA-256, in groups of four hex
    /// digits.
    pub fn fingerprint(&self) -> String {
        format_hex_groups(&Hash::Sha256.digest(&self.encode())[..16])
    }
}

fn format_hex_groups(bytes: &[u8]) -> String {
    let digits = hex(bytes);
    digits.as_bytes().chunks(4).map(String::from_utf8_lossy).collect::<Vec<_>>().join("-")
}

pub(crate) fn validate_member_name(name: &str) -> Result<()> {
    let format_error =
        || Error::ArgumentsBad.because("a host's name must be 1 to 64 visible ASCII characters");
    is_valid_name(name).then_some(()).ok_or_else(format_error)
}

/// An officer's approval of a join request. `sealed` is the encrypted response for the new host. The operators of both
/// hosts compare `confirmation_code`.
pub struct JoinApproval {
    pub sealed: Vec<u8>,
    pub confirmation_code: String,
}

fn confirmation_code(pepper: &Secret, fingerprint: &str) -> String {
    format_hex_groups(&Hmac::sha256(pepper, &[fingerprint.as_bytes()])[..4])
}

impl PendingJoin {
    /// Generates the keys for a join request. Fails with `ArgumentsBad` unless `name` is 1 to 64 visible ASCII
    /// characters.
    pub fn new(name: &str) -> Result<PendingJoin> {
        PendingJoin::from_seed(name, PrivateKey::generate()?, None)
    }

    /// Derives the keys for a join request from an invitation and a secret `salt`. A host that keeps the salt can
    /// repeat an interrupted join with the same keys.
    pub fn invited(line: &JoinLine, salt: &Secret) -> Result<PendingJoin> {
        let seed = derive::hkdf_sha256(salt, &line.code, b"strongroom invited host", 32);
        PendingJoin::from_seed(&line.name, seed, Some(line.id()))
    }

    fn from_seed(name: &str, seed: Secret, invitation: Option<InvitationId>) -> Result<PendingJoin> {
        validate_member_name(name)?;
        let HostIdentity { id, public } = HostIdentity::from_seed(&seed)?;
        let (private, response_key) = host::derive_encryption_key_pair(&seed);
        let member = Member { id, name: name.to_owned(), signing_key: public, encryption_key: response_key };
        Ok(PendingJoin { request: JoinRequest { member, response_key }, seed, private, invitation })
    }

    /// Decrypts an officer's approval of this join request. Fails with `EncryptedDataInvalid` if the approval belongs
    /// to another request.
    pub fn decrypt_approval(&self, sealed: &[u8]) -> Result<ApprovedJoin<'_>> {
        let fingerprint = self.request.fingerprint();
        let plain = hpke::open(&self.private, JOIN_APPROVAL_HPKE_INFO, fingerprint.as_bytes(), sealed)?;
        let format_error = || {
            Error::EncryptedDataInvalid.because(
                "the response to the join request has a format that this Strongroom version does not support",
            )
        };
        let (token, rest) = plain.split_first_chunk::<16>().ok_or_else(format_error)?;
        let rest = rest.strip_prefix(RESPONSE_FORMAT_2).unwrap_or(rest);
        let (length, rest) = rest.split_first_chunk().ok_or_else(format_error)?;
        let (ring, rest) =
            rest.split_at_checked(u32::from_le_bytes(*length) as usize).ok_or_else(format_error)?;
        let ring = KeyRing::decode(ring).ok_or_else(format_error)?;
        let members = RecordRow::decode_all(rest).ok_or_else(format_error)?;
        Ok(ApprovedJoin { joining: self, token: Id(*token), ring, members })
    }
}

/// The decrypted response to a join request.
pub struct ApprovedJoin<'a> {
    joining: &'a PendingJoin,
    token: Id,
    ring: KeyRing,
    members: Vec<RecordRow>,
}

impl ApprovedJoin<'_> {
    /// Returns the confirmation code, which must match the one shown to the approving officer.
    pub fn confirmation_code(&self) -> String {
        confirmation_code(
            &Store::derive_secret(self.token, &self.ring, JOIN_APPROVAL_HPKE_INFO),
            &self.joining.request.fingerprint(),
        )
    }

    /// The id of the token that this host joins.
    pub fn token(&self) -> Id {
        self.token
    }

    /// Returns true if the officer approved this host as a cluster member. Returns false if it was approved only to
    /// copy the token into a separate cluster (a clone).
    pub fn is_member(&self) -> bool {
        self.members.iter().any(|member| member.record.header.id == self.joining.request.member.id)
    }

    /// Creates the token file on this host, protected by a new seal (the key that unlocks the file). At first the file
    /// contains only the records of the response. Fails with `ActionProhibited` if a token already exists.
    pub fn create_token(self, config: &SlotConfig) -> Result<()> {
        if Store::exists(config) {
            return Err(Error::ActionProhibited.because("a token already exists in this slot"));
        }
        Store::create_replica(config, self.token, self.ring, |change| {
            let host = host::store_identity(change, &self.joining.seed)?;
            change.join_cluster(host.id)?;
            if let Some(invitation) = &self.joining.invitation {
                change.set_local_value(JOINED_WITH_ROW_NAME, invitation)?;
            }
            change.skip_outbox();
            self.members.iter().try_for_each(|member| change.apply_remote(member))?;
            change.append_audit_entry(PendingAuditEntry::of(Event::ClusterJoined).object(host.id))
        })
        .map(drop)
    }
}

impl Token {
    /// Makes this token the first member of a new cluster. Members that join later receive all of its content. Fails
    /// with `ActionProhibited` if it is already a member.
    pub fn create_cluster(&self, access: Access<'_>, name: &str) -> Result<()> {
        self.create_cluster_with_invitations(access, name, &[], Duration::ZERO)
    }

    /// Like [`Token::create_cluster`], and issues these invitations in the same transaction. The caller answers for the
    /// secrecy of their codes. Under an officers' quorum it issues none, because each needs approval.
    pub fn create_cluster_with_invitations(
        &self,
        access: Access<'_>,
        name: &str,
        lines: &[JoinLine],
        lifetime: Duration,
    ) -> Result<()> {
        may_manage(access, Operation::ManageMembers)?;
        validate_member_name(name)?;
        let officer = access.login.ok_or(Error::UserNotLoggedIn)?;
        self.write(&*self.store()?, WriteDurability::OnDisk, |change| {
            check_login_valid(change, officer)?;
            if change.member_id().is_some() {
                return Err(Error::ActionProhibited.because("this token is already a member of a cluster"));
            }
            let host = host::load_or_generate_identity(change)?;
            // A restored backup may still list the members of its former cluster. They do not belong to the new one.
            remove_former_cluster_records(change)?;
            add_first_member(change, host, name)?;
            if let Some(limit) = self.config.cluster.as_ref().and_then(|cluster| cluster.max_request_bytes()) {
                for id in change.list_oversized_records(limit)? {
                    log::warn!("object {id} is too large for etcd, so other hosts may never get it: delete it");
                }
            }
            change.audit(access.login, PendingAuditEntry::of(Event::ClusterFounded).object(host.id))?;
            if !lines.is_empty() && !Authority::officers(change)?.is_empty() {
                log::warn!(
                    "the token has an officers' quorum, so no other host was invited: request `strongroom cluster invite \
                     NAME` for each"
                );
                return Ok(());
            }
            let issuer = Issuer::new(officer, None);
            lines.iter().try_for_each(|line| invitations::issue(change, officer, issuer, line, lifetime))
        })
        .map(drop)
    }

    /// Approves a join request, after the officer has checked its fingerprint. Fails with `PublicKeyInvalid` if the
    /// host's keys are invalid.
    ///
    /// The caller replicates the new member record before it responds to the host. Repeating the call does not create a
    /// second record.
    pub fn approve_join(&self, access: Access<'_>, request: &JoinRequest) -> Result<JoinApproval> {
        self.approve_host(access, request, false)
    }

    /// Like `approve_join`, but for a host that copies this token into a separate cluster instead of becoming a member.
    pub fn approve_clone(&self, access: Access<'_>, request: &JoinRequest) -> Result<JoinApproval> {
        self.approve_host(access, request, true)
    }

    fn approve_host(&self, access: Access<'_>, request: &JoinRequest, clone: bool) -> Result<JoinApproval> {
        may_manage(access, Operation::ManageMembers)?;
        let officer = access.login.ok_or(Error::UserNotLoggedIn)?;
        let store = self.store()?;
        let sealed = self.write(&store, WriteDurability::OnDisk, |change| {
            check_login_valid(change, officer)?;
            if change.member_id().is_none() {
                return Err(Error::ActionProhibited.because("this token is not a member of a cluster"));
            }
            if change.load(RecordKind::Gone, request.member.id)?.is_some() {
                let reason =
                    "this host was removed from the cluster; it must join as a new host, with a new token file";
                return Err(Error::ActionProhibited.because(reason));
            }
            // Member ids are public, so only a request with all keys of a member repeats an earlier approval.
            let is_repeated = request.response_key == request.member.encryption_key
                && load_members(change)?.contains(&request.member);
            if is_repeated {
                self.refuse_while_requesting()?;
            } else {
                let kind = if clone { &acts::CLONE_APPROVE } else { &acts::MEMBER_APPROVE };
                self.require_officers_approval(change, Some(officer), || {
                    kind.with(&[&request.member.name, &request.fingerprint()])
                })?;
            }
            if change.load(RecordKind::Member, request.member.id)?.is_none() {
                let event = if clone { Event::CloneApproved } else { Event::MemberApproved };
                let audit_entry = PendingAuditEntry::of(event).object(request.member.id);
                change.audit(access.login, audit_entry.detail("fingerprint", request.fingerprint()))?;
                if !clone {
                    request.member.admit(change)?;
                }
            }
            encrypt_approval(change, &store, request, &change.list(RecordKind::Member)?)
        })?;
        let fingerprint = request.fingerprint();
        Ok(JoinApproval {
            sealed,
            confirmation_code: confirmation_code(
                &store.derived_secret(JOIN_APPROVAL_HPKE_INFO),
                &fingerprint,
            ),
        })
    }

    /// Runs a transaction for changes that the other members already have, such as changes received from them. The
    /// changes are not replicated again, and the write does not wait for a quorum. Fails with `TokenNotRecognized` if
    /// the token file no longer belongs to `member`.
    pub fn write_replicated_changes<T>(
        &self,
        store: &Store,
        member: Id,
        f: impl FnOnce(&mut WriteTransaction<'_>) -> Result<T>,
    ) -> Result<T> {
        // No disk sync is needed: the other members have these changes and can send them again.
        self.write(store, WriteDurability::InOrder, |change| {
            if change.member_id() != Some(member) {
                return Err(Error::TokenNotRecognized.because("the token was reinitialised"));
            }
            change.skip_outbox();
            f(change)
        })
    }
}

/// Encrypts the response to a join request: the token's id, its secrets, and the records with these headers.
pub(super) fn encrypt_approval(
    change: &WriteTransaction<'_>,
    store: &Store,
    request: &JoinRequest,
    headers: &[RecordHeader],
) -> Result<Vec<u8>> {
    let mut records = Vec::new();
    for header in headers {
        records.extend(change.full_record(header.id)?);
    }
    // The new host enforces two-person control from its first record on, not only once its first sync is complete.
    let rules = formats::load_rule_rows(change)?;
    let format = if rules.is_empty() { &[] } else { RESPONSE_FORMAT_2 };
    records.extend(rules);
    let (records, ring) = (RecordRow::encode_all(&records), store.ring().encode());
    let length = length_prefix(ring.len());
    let plain = Secret::from([&store.token_id().0[..], format, &length, &ring, &records].concat());
    hpke::seal(&request.response_key, JOIN_APPROVAL_HPKE_INFO, request.fingerprint().as_bytes(), &plain)
        .map_err(|_| Error::PublicKeyInvalid)
}

/// Removes the member records, the epoch (cluster key generation) records and the directory of a former cluster. The
/// secrets of these epochs stay in the key ring.
pub(crate) fn remove_former_cluster_records(change: &mut WriteTransaction<'_>) -> Result<()> {
    for kind in [RecordKind::Member, RecordKind::Epoch] {
        change.list(kind)?.into_iter().try_for_each(|old| change.remove(kind, old.id))?;
    }
    directory::list_headers(change)?.into_iter().try_for_each(|old| change.remove(old.kind, old.id))
}

pub(crate) fn add_first_member(
    change: &mut WriteTransaction<'_>,
    HostIdentity { id, public }: HostIdentity,
    name: &str,
) -> Result<()> {
    change.join_cluster(id)?;
    let encryption_key = host::encryption_key(change)?;
    Member { id, name: name.to_owned(), signing_key: public, encryption_key }.write(change, 1)
}

/// Maps each member's id to the Ed25519 public key that verifies its signatures.
pub fn signing_keys_by_member(members: Vec<Member>) -> BTreeMap<Id, [u8; 32]> {
    members.into_iter().map(|member| (member.id, member.signing_key)).collect()
}
