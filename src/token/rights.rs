//! Names the rights that a restore or a replication brings back.
//!
//! The rule is that whatever brings in older or foreign state keeps every recorded withdrawal, and names every other right that
//! returns. This file is the second half. It compares the token before and after, and knows nothing of how the records were
//! chosen, so a withdrawal that some path forgets to keep becomes a line of the report. `watch.rs` reads the two states.

#[cfg(test)]
mod tests;
mod watch;

pub(crate) use watch::RightsWatch;

use crate::Login;
use crate::audit::PendingAuditEntry;
use crate::audit_log::WriteAuditLog;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::approval::Fingerprint;
use strongroom_model::object::attribute;
use strongroom_model::object::restrictions::{Limits, Relaxation};
use strongroom_model::token::Role;
use strongroom_store::WriteTransaction;

/// An audit entry must stay well below 16 MiB, so a longer report takes several.
const MAX_RIGHTS_PER_AUDIT_ENTRY: usize = 50_000;

/// The kinds of rights, in the order in which a report lists them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RightKind {
    /// An account exists that did not.
    Officer,
    Auditor,
    User,
    /// An officer's lock has ended.
    Unlock,
    /// An account has another password.
    Password,
    /// An account has lost its second factor, or has another.
    SecondFactor,
    /// An object has another owner than its last one.
    Owner,
    Share,
    Trust,
    Usage,
    /// A restriction, such as a suspension or a date, is laxer or gone.
    Restriction,
    /// A retired version can be used as before its retirement.
    Retirement,
    /// A private object that the caller cannot read has changed, so it may have lost a limit that has no statement.
    Revision,
    /// An object exists that did not.
    Object,
}

impl RightKind {
    /// The name in JSON and in the audit log.
    pub fn name(self) -> &'static str {
        match self {
            RightKind::Officer => "officer",
            RightKind::Auditor => "auditor",
            RightKind::User => "user",
            RightKind::Unlock => "unlock",
            RightKind::Password => "password",
            RightKind::SecondFactor => "second-factor",
            RightKind::Owner => "owner",
            RightKind::Share => "share",
            RightKind::Trust => "trust",
            RightKind::Usage => "usage",
            RightKind::Restriction => "restriction",
            RightKind::Retirement => "retirement",
            RightKind::Revision => "revision",
            RightKind::Object => "object",
        }
    }
}

impl Serialize for RightKind {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

/// A right that the token did not grant before a restore or a replication, and grants afterwards.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct RegainedRight {
    pub right: RightKind,
    /// The account's ID, or the object's CKA_UNIQUE_ID.
    pub id: String,
    /// The account's name. For a share it is the user who gets it, and for other rights to an object its owner.
    pub user: Option<String>,
    /// The usage or the restriction.
    pub attribute: Option<&'static str>,
}

/// What an officer can see of the accounts, and of some objects.
#[derive(Clone, Debug, Default)]
struct Rights {
    accounts: BTreeMap<Id, AccountRights>,
    objects: BTreeMap<Id, ObjectRights>,
}

#[derive(Clone, Debug)]
struct AccountRights {
    name: String,
    role: Role,
    is_locked: bool,
    /// Each new password gets a new salt.
    password_salt: [u8; 16],
    second_factor: Option<Fingerprint>,
}

#[derive(Clone, Debug)]
struct ObjectRights {
    /// `None` if the object does not exist, or is damaged. Its key's restrictions outlive it.
    stored: Option<StoredRights>,
    recorded: Limits,
    last_recipients: Vec<Id>,
}

#[derive(Clone, Debug)]
struct StoredRights {
    owner: Id,
    /// The existing accounts that may use a private object, with its owner.
    users: BTreeSet<Id>,
    /// If the object is trusted or grants trust: a value that changes with what it grants.
    trust: Option<Vec<u8>>,
    /// The limits that are in effect, if the caller can decrypt the object.
    readable: Option<Limits>,
    /// A hash of the encrypted content.
    revision: Vec<u8>,
    was_ever_changed: bool,
}

impl Rights {
    /// Returns what `after` grants and `before` does not, in the order of [`RightKind`].
    fn regained(before: &Rights, after: &Rights) -> Vec<RegainedRight> {
        let mut regained = Vec::new();
        let mut add = |right, id: &Id, user: Id, attribute| {
            let user = after.accounts.get(&user).map(|account| account.name.clone());
            regained.push(RegainedRight { right, id: id.to_string(), user, attribute });
        };
        for (id, account) in &after.accounts {
            account.compare(before.accounts.get(id)).into_iter().for_each(|right| add(right, id, *id, None));
        }
        for (id, object) in &after.objects {
            let (Some(stored), Some(earlier)) = (&object.stored, before.objects.get(id)) else { continue };
            for (right, user) in stored.compare_access(earlier) {
                add(right, id, user, None);
            }
            for (right, kind) in object.compare_limits(earlier) {
                add(right, id, stored.owner, kind.and_then(attribute::name));
            }
        }
        regained.sort_unstable();
        regained.dedup();
        regained
    }
}

impl AccountRights {
    fn compare(&self, before: Option<&AccountRights>) -> Vec<RightKind> {
        let Some(before) = before else {
            return vec![match self.role {
                Role::Officer => RightKind::Officer,
                Role::Auditor => RightKind::Auditor,
                Role::User | Role::Appliance => RightKind::User,
            }];
        };
        let changes = [
            (RightKind::Unlock, before.is_locked),
            (RightKind::Password, self.password_salt != before.password_salt),
            (
                RightKind::SecondFactor,
                before.second_factor.is_some() && self.second_factor != before.second_factor,
            ),
        ];
        changes
            .into_iter()
            .filter(|(_, has_changed)| *has_changed && !self.is_locked)
            .map(|(right, _)| right)
            .collect()
    }
}

impl StoredRights {
    /// Returns each right with the user whom it concerns.
    fn compare_access(&self, before: &ObjectRights) -> Vec<(RightKind, Id)> {
        let earlier = before.stored.as_ref();
        let had_other_owner = match earlier {
            Some(earlier) => earlier.owner != self.owner,
            None => before.last_recipients.iter().any(|recipient| *recipient != self.owner),
        };
        let changes = [
            (RightKind::Object, earlier.is_none()),
            (RightKind::Owner, had_other_owner),
            (
                RightKind::Trust,
                self.trust.is_some() && earlier.is_none_or(|earlier| earlier.trust != self.trust),
            ),
        ];
        let is_new =
            |user: &&Id| **user != self.owner && earlier.is_none_or(|earlier| !earlier.users.contains(user));
        let shares = self.users.iter().filter(is_new).map(|user| (RightKind::Share, *user));
        changes
            .into_iter()
            .filter(|(_, has_changed)| *has_changed)
            .map(|(right, _)| (right, self.owner))
            .chain(shares)
            .collect()
    }
}

impl ObjectRights {
    /// Returns each right with the attribute that it concerns.
    fn compare_limits(&self, before: &ObjectRights) -> Vec<(RightKind, Option<attribute::AttributeType>)> {
        let both = before.stored.as_ref().zip(self.stored.as_ref());
        let readable = both.and_then(|(old, new)| old.readable.as_ref().zip(new.readable.as_ref()));
        let (old, new) = readable.unwrap_or((&before.recorded, &self.recorded));
        let mut found: Vec<_> = (new.find_relaxations(old).into_iter())
            .filter_map(|relaxation| match relaxation {
                Relaxation::Usage(kind) => Some((RightKind::Usage, Some(kind))),
                Relaxation::Restriction(kind) => Some((RightKind::Restriction, Some(kind))),
                Relaxation::Retirement => Some((RightKind::Retirement, None)),
                Relaxation::Possible => both.map(|_| (RightKind::Revision, None)),
            })
            .collect();
        // Nothing was withdrawn in a record that nobody has changed since it was created.
        if readable.is_none()
            && both.is_some_and(|(old, new)| old.was_ever_changed && old.revision != new.revision)
        {
            found.push((RightKind::Revision, None));
        }
        found
    }
}

/// Appends the audit entry of a restore or a replication, with the rights that it has brought back.
pub(crate) fn audit_with_rights(
    change: &mut WriteTransaction<'_>,
    actor: &Arc<Login>,
    entry: PendingAuditEntry,
    regained: &[RegainedRight],
) -> Result<()> {
    let describe = |one: &RegainedRight| {
        let words = [Some(one.right.name()), Some(&one.id), one.user.as_deref(), one.attribute];
        words.into_iter().flatten().collect::<Vec<_>>().join(" ")
    };
    let mut lists = regained
        .chunks(MAX_RIGHTS_PER_AUDIT_ENTRY)
        .map(|rights| rights.iter().map(describe).collect::<Vec<_>>().join(", "));
    let Some(first) = lists.next() else { return change.audit(Some(actor), entry) };
    // The entry itself comes last, where readers of the log expect it.
    for list in lists {
        let more = PendingAuditEntry::of(entry.event).detail("what", "more rights");
        change.audit(Some(actor), more.detail("regained", list))?;
    }
    change.audit(Some(actor), entry.detail("regained", first))
}
