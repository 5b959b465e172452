//! Which changes to a closed key need its approvers: all but those that only restrict it.
//!
//! Turning a usage off is no such restriction. It cannot be undone, so it would let one person make the key useless.

use crate::objects::restrictions::without_revoked_users;
use crate::objects::sharing::SharingChange;
use crate::records::object::DecryptedObject;
use crate::records::user::ReadUsers;
use crate::{Login, Token};
use cryptoki_sys::{CKA_END_DATE, CKA_LABEL};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_model::Id;
use strongroom_model::approval::{Named, acts};
use strongroom_model::object::attribute::CKA_STRONGROOM_SUSPENDED;
use strongroom_model::object::restrictions::{copy_stricter_restrictions, is_restriction};
use strongroom_model::object::template::attribute_label;
use strongroom_model::object::{AttributeEntry, Object, Template, Value, version};
use strongroom_store::{ReadRecords, WriteTransaction};

/// Returns whether an attribute's new value is a restriction that is at least as strict as the key's present one.
fn only_restricts(key: &Object, (kind, value): &AttributeEntry) -> bool {
    if *kind == CKA_STRONGROOM_SUSPENDED {
        // The suspension may be more recent than the cached key.
        return *value == Value::Bool(true);
    }
    let mut changed = key.clone();
    changed.set(*kind, value.clone());
    let mut strictest = changed.clone();
    copy_stricter_restrictions(key, &mut strictest);
    is_restriction(*kind) && strictest == changed
}

/// Returns whether the changes leave everybody without access to `key` who has none now.
fn only_unshares(
    change: &mut WriteTransaction<'_>,
    key: &DecryptedObject,
    changes: &[SharingChange],
) -> Result<bool> {
    let grantees = change.grantees(key.header.id)?.into_iter().collect();
    let grantees = without_revoked_users(change, key.key.object(), key.header.id, grantees)?;
    Ok(changes.iter().all(|sharing_change| match sharing_change {
        SharingChange::Unshare(_) => true,
        SharingChange::ShareWith(users) => users.iter().all(|user| grantees.contains(user)),
        SharingChange::Share(_) | SharingChange::TransferTo(_) => false,
    }))
}

fn describe_attribute((kind, value): &AttributeEntry) -> String {
    let value = match value {
        Value::Bool(flag) => flag.to_string(),
        Value::Date(Some(date)) => String::from_utf8_lossy(date).into_owned(),
        Value::Date(None) => "none".to_owned(),
        Value::Bytes(label) if *kind == CKA_LABEL && str::from_utf8(label).is_ok() => {
            format!("\"{}\"", String::from_utf8_lossy(label))
        }
        other => format!("0x{}", hex(&other.to_c())),
    };
    format!("set {} to {value}", attribute_label(*kind))
}

fn name_user(records: &impl ReadRecords, id: Id) -> Result<Named> {
    Ok(Named::new(&records.user(id)?.ok_or(Error::AttributeValueInvalid)?.name, id))
}

fn describe_sharing(records: &impl ReadRecords, changes: &[SharingChange]) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for sharing_change in changes {
        let (words, users) = match sharing_change {
            SharingChange::Share(user) => ("share with", std::slice::from_ref(user)),
            SharingChange::Unshare(user) => ("stop sharing with", std::slice::from_ref(user)),
            SharingChange::TransferTo(user) => ("give to", std::slice::from_ref(user)),
            SharingChange::ShareWith(users) => {
                lines.push("stop sharing with everybody who is not named here".to_owned());
                ("share with", &users[..])
            }
        };
        for user in users {
            lines.push(format!("{words} {}", name_user(records, *user)?));
        }
    }
    Ok(lines)
}

impl Token {
    /// Spends the approval that a change to `named`, and with it to the `others`, needs because of the closed keys among them.
    /// `attributes` includes CKA_STRONGROOM_SUSPENDED.
    pub(in crate::objects) fn require_change_approval(
        &self,
        change: &mut WriteTransaction<'_>,
        login: &Arc<Login>,
        named: &DecryptedObject,
        others: &[DecryptedObject],
        attributes: &Template,
        sharing: &[SharingChange],
    ) -> Result<()> {
        let keys = || [named].into_iter().chain(others);
        let mut is_free = true;
        for key in keys().filter(|object| object.key.is_closed()) {
            // The other versions take only restrictions, and a retired one keeps its end date.
            let is_retired = version::is_retired(key.key.object());
            let applies = |(kind, _): &&AttributeEntry| {
                key.header.id == named.header.id
                    || is_restriction(*kind) && !(is_retired && *kind == CKA_END_DATE)
            };
            is_free &= attributes.iter().filter(applies).all(|entry| only_restricts(key.key.object(), entry));
            is_free &= only_unshares(change, key, sharing)?;
        }
        if is_free {
            return Ok(());
        }
        let added =
            sharing.iter().map(|one| if let SharingChange::Share(user) = one { Some(*user) } else { None });
        match (&attributes[..], sharing, added.collect::<Option<Vec<_>>>()) {
            ([], [SharingChange::TransferTo(owner)], _) => {
                let owner = name_user(change, *owner)?;
                self.require_keys_approval(change, login, keys(), &acts::KEY_TRANSFER, |act| {
                    act.with_named("new owner", &owner)
                })
            }
            ([], _, Some(users)) => {
                let users =
                    users.into_iter().map(|user| name_user(change, user)).collect::<Result<Vec<_>>>()?;
                self.require_keys_approval(change, login, keys(), &acts::KEY_SHARE, |act| {
                    users.iter().fold(act, |act, user| act.with_named("users", user))
                })
            }
            _ => {
                let lines =
                    attributes.iter().map(describe_attribute).chain(describe_sharing(change, sharing)?);
                self.require_keys_approval(change, login, keys(), &acts::KEY_CHANGE, |act| {
                    act.with_each("changes", lines)
                })
            }
        }
    }
}
