//! Invitations for new members: an officer approves a host in advance, by its name and a one-time code.
//!
//! Invitations are stored in one local row of the inviting host's token file. They are neither replicated nor backed
//! up, so a code can be redeemed at only one place, in one transaction. The other members only get an announcement.

use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::cluster::members::{self, JoinRequest};
use crate::policy::{Operation, may_manage};
use crate::records::directory::{self, AnnouncedInvitation, DirectoryEntry};
use crate::records::issuer::Issuer;
use crate::records::login::{Login, audit_principal, check_login_valid};
use crate::records::member::load_members;
use crate::records::user::User;
use crate::records::user_keys;
use crate::transaction::WriteDurability;
use crate::{Access, Token};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_base::time::unix_now;
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::approval::acts;
use strongroom_model::config::Address;
use strongroom_protocol::admin::requests::cluster::MAX_INVITATION_LIFETIME;
use strongroom_protocol::directory::MAX_MEMBERS;
use strongroom_protocol::enrolment::join_line::{InvitationId, JoinLine};
use strongroom_store::{ReadRecords, RecordHeader, RecordKind, WriteTransaction};

/// The row with the invitations that this host has issued. Its name is also the label of its key.
const INVITATIONS_ROW_NAME: &str = "invitations";
/// The row with the id of the invitation with which this host has joined.
pub(super) const JOINED_WITH_ROW_NAME: &str = "joined-with";

/// How many invitations a host remembers. Used and expired ones are kept to explain a refusal, and to answer a host
/// whose join was interrupted.
const MAX_INVITATIONS: usize = 64;

#[derive(Serialize, Deserialize)]
struct HostInvitation {
    id: InvitationId,
    proof_key: Vec<u8>,
    name: String,
    /// A Unix time.
    expires: u64,
    officer: [u8; 16],
    /// The officer's [`User::last_lock`] at the time of the invitation.
    officer_last_lock: u64,
    /// The id of the member that has joined with this invitation.
    used_by: Option<[u8; 16]>,
    /// The rest of the [`Issuer`]. Release 0.4.0 stores neither.
    officer_logouts: Option<u64>,
    officer_client: Option<[u8; 16]>,
}

impl HostInvitation {
    fn issuer(&self) -> Issuer {
        let (officer, client) = (Id(self.officer), self.officer_client.map(Id));
        Issuer { officer, last_lock: self.officer_last_lock, logouts: self.officer_logouts, client }
    }
}

/// An invitation with which a host could join now.
pub struct OpenInvitation {
    pub name: String,
    /// A Unix time.
    pub expires: u64,
    /// The names of the officer and of the host that have issued it.
    pub officer: String,
    pub host: String,
}

/// Why a host cannot join with an invitation. The names are part of the join protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InvitationRefusal {
    /// This host has not issued the invitation, or has replaced it.
    Unknown,
    /// Another host has joined with it.
    Used,
    Expired,
    /// The officer who issued it was deleted, locked or logged out by force, or their client was revoked.
    OfficerRevoked,
    /// It is for another name.
    WrongName,
    NameInUse,
    /// The joining host has joined with it, and was then removed.
    JoinerRemoved,
    InviterRemoved,
    TooManyMembers,
}

impl InvitationRefusal {
    fn suggests_theft(self) -> bool {
        !matches!(
            self,
            InvitationRefusal::NameInUse
                | InvitationRefusal::InviterRemoved
                | InvitationRefusal::TooManyMembers
        )
    }
}

/// The result of presenting an invitation.
pub type Redemption<T> = std::result::Result<T, InvitationRefusal>;

/// Loads the invitations, oldest first. A row that cannot be decrypted or parsed holds none.
fn load(records: &impl ReadRecords) -> Result<Vec<HostInvitation>> {
    let Some(row) = records.local_value(INVITATIONS_ROW_NAME)? else { return Ok(Vec::new()) };
    let key = records.derived_secret(INVITATIONS_ROW_NAME.as_bytes());
    let json = user_keys::unwrap(&key, &records.token_id().0, &row).ok();
    Ok(json.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default())
}

/// Returns the announcements of those of this host's `invitations` that are neither used nor expired.
fn describe_unused(invitations: &[HostInvitation], host: Id) -> Vec<AnnouncedInvitation> {
    let unused = invitations.iter().filter(|one| one.used_by.is_none() && one.expires > unix_now());
    let describe = |one: &HostInvitation| AnnouncedInvitation {
        name: one.name.clone(),
        expires: one.expires,
        host,
        issuer: one.issuer(),
    };
    unused.map(describe).collect()
}

fn load_announcements(records: &impl ReadRecords) -> Result<Vec<(RecordHeader, AnnouncedInvitation)>> {
    let select = |(header, entry)| match entry {
        DirectoryEntry::Invitation(announced) => Some((header, announced)),
        _ => None,
    };
    Ok(directory::load_entries(records)?.into_iter().filter_map(select).collect())
}

/// Makes this host's announcements match its invitations. Their records are used again, so that they do not pile up.
fn announce(change: &mut WriteTransaction<'_>, invitations: &[HostInvitation]) -> Result<()> {
    let Some(host) = change.member_id() else { return Ok(()) };
    let (mut missing, mut own) = (describe_unused(invitations, host), load_announcements(change)?);
    own.retain(|(_, announced)| {
        announced.host == host && missing.extract_if(.., |one| one == announced).count() == 0
    });
    for (header, outdated) in own {
        let withdrawn = (outdated.expires > 0).then_some(AnnouncedInvitation { expires: 0, ..outdated });
        if let Some(next) = missing.pop().or(withdrawn) {
            directory::save(change, &DirectoryEntry::Invitation(next).encode(), Some(header))?;
        }
    }
    missing
        .into_iter()
        .try_for_each(|new| directory::save(change, &DirectoryEntry::Invitation(new).encode(), None))
}

fn save(change: &mut WriteTransaction<'_>, invitations: &[HostInvitation]) -> Result<()> {
    announce(change, invitations)?;
    let json = serde_json::to_vec(invitations).map_err(|error| Error::GeneralError.because(error))?;
    let key = change.derived_secret(INVITATIONS_ROW_NAME.as_bytes());
    change.set_local_value(INVITATIONS_ROW_NAME, &user_keys::wrap(&key, &change.token_id().0, &json)?)
}

pub(super) fn cancel_unused(change: &mut WriteTransaction<'_>) -> Result<()> {
    let (used, unused): (Vec<_>, Vec<_>) = load(change)?.into_iter().partition(|one| one.used_by.is_some());
    if unused.is_empty() { Ok(()) } else { save(change, &used) }
}

/// Stores an invitation, and replaces an unused one for the same name.
pub(super) fn issue(
    change: &mut WriteTransaction<'_>,
    officer: &Arc<Login>,
    issuer: Issuer,
    line: &JoinLine,
    lifetime: Duration,
) -> Result<()> {
    let name = line.name.as_str();
    if !JoinLine::is_valid_name(name) || lifetime > MAX_INVITATION_LIFETIME {
        return Err(Error::ArgumentsBad.because("the name or the lifetime of the invitation is invalid"));
    }
    if load_members(change)?.iter().any(|member| member.name == name) {
        return Err(Error::ActionProhibited.because("a member already has this name"));
    }
    let mut invitations = load(change)?;
    invitations.retain(|earlier| earlier.name != name || earlier.used_by.is_some());
    if invitations.len() >= MAX_INVITATIONS {
        let is_spent = |old: &HostInvitation| old.used_by.is_some() || old.expires <= unix_now();
        invitations.remove(invitations.iter().position(is_spent).unwrap_or(0));
    }
    invitations.push(HostInvitation {
        id: line.id(),
        proof_key: line.proof_key().to_vec(),
        name: name.to_owned(),
        expires: if lifetime.is_zero() { 0 } else { unix_now() + lifetime.as_secs() },
        officer: issuer.officer.0,
        officer_last_lock: issuer.last_lock,
        used_by: None,
        officer_logouts: issuer.logouts,
        officer_client: issuer.client.map(|client| client.0),
    });
    save(change, &invitations)?;
    let entry = PendingAuditEntry::of(Event::MemberInvited).detail("name", name);
    let entry = entry.detail("invitation", hex(&line.id())).detail("seconds", lifetime.as_secs());
    change.audit(Some(officer), entry)
}

/// Returns the officer in whose name the host is to be added, or `None` if it has already joined with this invitation.
fn authorize(
    records: &impl ReadRecords,
    invitation: Option<&HostInvitation>,
    JoinRequest { member, .. }: &JoinRequest,
) -> Result<Redemption<Option<User>>> {
    let Some(invitation) = invitation else { return Ok(Err(InvitationRefusal::Unknown)) };
    let members = load_members(records)?;
    let officer = invitation.issuer().find_officer(records)?;
    Ok(Err(match invitation.used_by {
        Some(user) if user != member.id.0 => InvitationRefusal::Used,
        _ if member.name != invitation.name => InvitationRefusal::WrongName,
        // Member ids are public, so all keys must match. Otherwise anybody with a used line could get the secrets.
        Some(_) if members.contains(member) => return Ok(Ok(None)),
        _ if records.load(RecordKind::Gone, member.id)?.is_some() => InvitationRefusal::JoinerRemoved,
        Some(_) => InvitationRefusal::Used,
        None if invitation.expires <= unix_now() => InvitationRefusal::Expired,
        None if officer.is_none() => InvitationRefusal::OfficerRevoked,
        None if members.iter().any(|other| other.name == member.name || other.id == member.id) => {
            InvitationRefusal::NameInUse
        }
        None if members.len() >= MAX_MEMBERS => InvitationRefusal::TooManyMembers,
        None => return Ok(Ok(officer)),
    }))
}

impl Token {
    /// Invites a host to join as `name` within `lifetime`, and replaces an unused invitation for that name. `inviter`
    /// is the address of this host's service.
    ///
    /// Requires an officer. Fails with `ArgumentsBad` for an invalid name or lifetime, and with `ActionProhibited` if
    /// this host is not a member, or the name is in use.
    pub fn invite_member(
        &self,
        access: Access<'_>,
        inviter: Address,
        name: &str,
        lifetime: Duration,
    ) -> Result<JoinLine> {
        may_manage(access, Operation::ManageMembers)?;
        let officer = access.login.ok_or(Error::UserNotLoggedIn)?;
        let issuer = self.issuer(officer);
        let line = JoinLine { inviter, name: name.to_owned(), code: Id::random()?.0 };
        // A lifetime of zero only cancels the earlier line.
        let write = if lifetime.is_zero() { Token::write } else { Token::write_act };
        write(self, &*self.store()?, WriteDurability::OnDisk, |change: &mut WriteTransaction<'_>| {
            check_login_valid(change, officer)?;
            if !load_members(change)?.iter().any(|member| Some(member.id) == change.member_id()) {
                return Err(Error::ActionProhibited.because("this token is not a member of a cluster"));
            }
            if lifetime.is_zero() {
                self.refuse_while_requesting()?;
            } else {
                self.require_officers_approval(change, Some(officer), || {
                    acts::MEMBER_INVITE.with(&[&name, &acts::format_seconds(lifetime.as_secs())])
                })?;
            }
            issue(change, officer, issuer, &line, lifetime)
        })?;
        Ok(line)
    }

    /// Returns the key with which a host must prove that it has this invitation, if this host has issued it.
    pub fn invitation_proof_key(&self, id: &InvitationId) -> Result<Option<Secret>> {
        let invitation = load(&*self.store()?)?.into_iter().find(|invitation| invitation.id == *id);
        Ok(invitation.map(|invitation| Secret::from(invitation.proof_key)))
    }

    /// Checks whether [`Token::redeem_invitation`] would succeed, and audits a refusal that suggests a stolen line.
    pub fn check_invitation(&self, id: &InvitationId, request: &JoinRequest) -> Result<Redemption<()>> {
        if self.was_removed_from_cluster()? {
            return Ok(Err(InvitationRefusal::InviterRemoved));
        }
        let store = self.store()?;
        let invitation = load(&*store)?.into_iter().find(|invitation| invitation.id == *id);
        let redemption = authorize(&*store, invitation.as_ref(), request)?.map(drop);
        if redemption.is_err_and(InvitationRefusal::suggests_theft) {
            self.record_refused_invitation("join", invitation.as_ref().map(|invitation| &*invitation.name));
        }
        Ok(redemption)
    }

    /// Returns the invitations of all members with which a host could join now, sorted by name.
    pub fn open_invitations(&self) -> Result<Vec<OpenInvitation>> {
        let store = self.store()?;
        let Some(own) = store.member_id()? else { return Ok(Vec::new()) };
        let (members, mut open) = (load_members(&*store)?, Vec::new());
        let announced = load_announcements(&*store)?.into_iter().map(|(_, announced)| announced);
        let of_others = announced.filter(|one| one.host != own && one.expires > unix_now());
        for AnnouncedInvitation { name, expires, host, issuer } in
            of_others.chain(describe_unused(&load(&*store)?, own))
        {
            let host = members.iter().find(|member| member.id == host);
            if let Some((host, officer)) = host.zip(issuer.find_officer(&*store)?) {
                open.push(OpenInvitation { name, expires, officer: officer.name, host: host.name.clone() });
            }
        }
        open.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(open)
    }

    /// Adds a member, which must have proved that it has the invitation, and returns the encrypted response for it.
    /// The same request gets a response again, even after the invitation has expired.
    ///
    /// The caller replicates the new member record before it responds to the host.
    pub fn redeem_invitation(&self, id: &InvitationId, request: &JoinRequest) -> Result<Redemption<Vec<u8>>> {
        if let Err(refusal) = self.check_invitation(id, request)? {
            return Ok(Err(refusal));
        }
        let store = self.store()?;
        self.write(&store, WriteDurability::OnDisk, |change| {
            let mut invitations = load(change)?;
            let invitation = invitations.iter_mut().find(|invitation| invitation.id == *id);
            match (authorize(change, invitation.as_deref(), request)?, invitation) {
                (Err(refusal), _) => return Ok(Err(refusal)),
                (Ok(Some(officer)), Some(invitation)) => {
                    invitation.used_by = Some(request.member.id.0);
                    save(change, &invitations)?;
                    add_member(change, &officer, id, request)?;
                }
                (Ok(_), _) => {}
            }
            // The new host reaches etcd only through other members, so it needs their addresses in advance.
            let headers = [change.list(RecordKind::Member)?, directory::list_headers(change)?].concat();
            // Encrypting inside the transaction means that a host with an invalid key is not added.
            members::encrypt_approval(change, &store, request, &headers).map(Ok)
        })
    }

    /// Returns whether this token was created by a join with this invitation.
    pub fn has_joined_with(&self, id: &InvitationId) -> Result<bool> {
        Ok(self.store()?.local_value(JOINED_WITH_ROW_NAME)?.is_some_and(|row| row == id))
    }
}

fn add_member(
    change: &mut WriteTransaction<'_>,
    officer: &User,
    invitation: &InvitationId,
    request: &JoinRequest,
) -> Result<()> {
    let entry = PendingAuditEntry::of(Event::MemberApproved)
        .with_actor(Some(audit_principal(officer.header.id, &officer.name, officer.role)))
        .object(request.member.id)
        .detail("fingerprint", request.fingerprint())
        .detail("invitation", hex(invitation));
    change.append_audit_entry(entry)?;
    request.member.admit(change)
}
