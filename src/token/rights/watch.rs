//! Reads the rights before and after a write transaction, for all accounts, and for the objects that it has affected.

use super::{AccountRights, ObjectRights, RegainedRight, Rights, StoredRights};
use crate::Login;
use crate::objects::restrictions::{self, SeriesIndex, reconciled_marker_term};
use crate::objects::rotation::undecrypted::is_retired;
use crate::objects::trusted::{self, trust_index_term};
use crate::records::class::{RecordClass, is_restrictions_record};
use crate::records::login::open_data_key;
use crate::records::object::{list_index_scopes, load_version_headers, public_object_creator};
use crate::records::user::ReadUsers;
use cryptoki_sys::{CKA_TRUSTED, CKA_VALUE, CKO_TRUST};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use strongroom_base::error::Result;
use strongroom_crypto::Hash;
use strongroom_model::Id;
use strongroom_model::object::Object;
use strongroom_model::object::restrictions::{Limits, Restrictions};
use strongroom_model::object::trust::grants_trust;
use strongroom_store::{BodyKey, ReadRecords, RecordRow, WriteTransaction};

/// A larger record is read back, and not kept in memory.
const MAX_KEPT_BODY_BYTES: usize = 4096;

/// The state before a restore or a replication. Begin it before the transaction changes any record.
#[must_use]
pub(crate) struct RightsWatch<'a> {
    /// A crypto user can decrypt their own keys, which makes the comparison exact.
    login: &'a Login,
    accounts: BTreeMap<Id, AccountRights>,
    restrictions: BTreeMap<Id, Restrictions>,
    /// The records that [`RightsWatch::read_replaced`] has read.
    replaced: BTreeMap<Id, Option<ObjectView>>,
    /// What has taken their places. To read a record back takes about half as long as to restore it.
    replacements: HashMap<Id, RecordRow>,
}

/// What one object's record says by itself.
#[derive(Clone)]
struct ObjectView {
    /// It does not yet reflect the key's restrictions.
    rights: StoredRights,
    object: Option<Object>,
    is_retired: bool,
    is_reconciled: bool,
}

impl<'a> RightsWatch<'a> {
    pub(crate) fn begin(change: &mut WriteTransaction<'_>, login: &'a Login) -> Result<RightsWatch<'a>> {
        change.keep_earlier_rows();
        let (accounts, restrictions) = (read_accounts(change)?, restrictions::load_all(change)?);
        Ok(RightsWatch {
            login,
            accounts,
            restrictions,
            replaced: BTreeMap::new(),
            replacements: HashMap::new(),
        })
    }

    /// For a restore that deletes all records and stores a backup's: reads the records `ids`, in which the two differ. The others
    /// are restored unchanged, so call [`WriteTransaction::keep_earlier_rows`] only once they have.
    pub(crate) fn read_replaced(&mut self, change: &mut WriteTransaction<'_>, ids: Vec<(Id, bool)>) {
        change.take_earlier_rows();
        for (id, exists) in ids {
            let row = exists.then(|| load_object(change, id)).flatten();
            let view = row.and_then(|row| self.view(change, &row));
            self.replaced.insert(id, view);
        }
    }

    /// Call this for each record of the backup that replaces all records.
    pub(crate) fn note_replacement(&mut self, row: &RecordRow) {
        let id = row.record.header.id;
        if self.replaced.contains_key(&id) && is_object(row) && row.record.body.len() <= MAX_KEPT_BODY_BYTES {
            self.replacements.insert(id, row.clone());
        }
    }

    pub(crate) fn finish(mut self, change: &mut WriteTransaction<'_>) -> Result<Vec<RegainedRight>> {
        let mut changed = std::mem::take(&mut self.replaced);
        for (id, row) in change.take_earlier_rows() {
            self.replacements.remove(&id);
            changed
                .entry(id)
                .or_insert_with(|| row.filter(is_object).and_then(|row| self.view(change, &row)));
        }
        let new_restrictions = self.read_new_restrictions(change, changed.keys().copied())?;
        // New restrictions can also relax a version whose own record is untouched.
        let (scopes, mut ids) = (list_index_scopes(change)?, BTreeSet::from_iter(changed.keys().copied()));
        for series in new_restrictions.keys() {
            ids.extend(load_version_headers(change, &scopes, *series)?.iter().map(|header| header.id));
        }
        let all_series = self.restrictions.keys().chain(new_restrictions.keys());
        let index = SeriesIndex::new(all_series.map(|series| (*series, ())).collect());
        let mut before = Rights { accounts: std::mem::take(&mut self.accounts), objects: BTreeMap::new() };
        let mut after = Rights { accounts: read_accounts(change)?, objects: BTreeMap::new() };
        let none = Restrictions::default();
        for id in ids {
            let Some(row) = self.replacements.remove(&id).or_else(|| load_object(change, id)) else {
                continue;
            };
            let new_view = self.view(change, &row);
            let old_view = changed.remove(&id).unwrap_or_else(|| new_view.clone());
            let series = match new_view.as_ref().and_then(|view| view.object.as_ref()) {
                Some(object) => restrictions::first_version_id(object, id),
                None => index.find(change, &row).map(|(series, ())| series),
            };
            let old = series.and_then(|series| self.restrictions.get(&series)).unwrap_or(&none);
            let new = series.and_then(|series| new_restrictions.get(&series)).unwrap_or(old);
            before.add_object(id, series.unwrap_or(id), old_view, old)?;
            after.add_object(id, series.unwrap_or(id), new_view, new)?;
        }
        Ok(Rights::regained(&before, &after))
    }

    /// Returns the restrictions among the records `ids` that differ from those at the beginning.
    fn read_new_restrictions(
        &self,
        change: &WriteTransaction<'_>,
        ids: impl Iterator<Item = Id>,
    ) -> Result<BTreeMap<Id, Restrictions>> {
        let rows =
            ids.filter(|id| is_restrictions_record(*id)).filter_map(|id| change.full_record(id).transpose());
        let mut rows = rows.collect::<Result<Vec<_>>>()?;
        rows.retain(|row| RecordClass::of(&row.record.header) == RecordClass::Restrictions);
        let mut new = restrictions::decrypt_restrictions_by_key(change, &rows)?;
        new.retain(|series, restrictions| self.restrictions.get(series) != Some(restrictions));
        Ok(new)
    }

    /// Returns `None` for a damaged record, which grants nothing.
    fn view(&self, change: &WriteTransaction<'_>, row: &RecordRow) -> Option<ObjectView> {
        let header = row.record.header;
        let has_term = |term: &_| change.row_has_term(row, header.owner, term);
        let mut object = match self.decrypt(change, row) {
            Some(object) => {
                let object = trusted::obey_withdrawals(change, object).ok()?;
                Some(trusted::apply_trust_with(&header, object, |term| Ok(has_term(term))).ok()?)
            }
            None if header.owner == Id::NONE => return None,
            None => None,
        };
        let trust = match &mut object {
            Some(object) if object.class() == CKO_TRUST => {
                grants_trust(object).then(|| object.encode().to_vec())
            }
            Some(object) => {
                // No right depends on the value, which may be secret or large.
                object.take(CKA_VALUE);
                object.flag(CKA_TRUSTED).then(Vec::new)
            }
            None => (has_term(&trust_index_term(true)) && !has_term(&trust_index_term(false))).then(Vec::new),
        };
        let written = change.unwrap_record(&row.record).ok()?;
        let rights = StoredRights {
            owner: object
                .as_ref()
                .filter(|_| header.owner == Id::NONE)
                .map_or(header.owner, public_object_creator),
            users: row.keys.iter().map(|(user, _)| *user).collect(),
            trust,
            readable: None,
            revision: Hash::Sha256.digest(&written.body).to_vec(),
            was_ever_changed: written.header.version > 1,
        };
        let is_reconciled = object.is_some() && has_term(&reconciled_marker_term());
        Some(ObjectView { rights, object, is_retired: is_retired(&header), is_reconciled })
    }

    fn decrypt(&self, change: &WriteTransaction<'_>, row: &RecordRow) -> Option<Object> {
        let header = row.record.header;
        let body = if header.owner == Id::NONE {
            change.decrypt_body(&row.record, BodyKey::Seal)
        } else {
            let (_, wrapped) = row.keys.iter().find(|(user, _)| *user == self.login.user)?;
            change.decrypt_body(
                &row.record,
                BodyKey::Data(&open_data_key(self.login, header.id, wrapped).ok()?),
            )
        };
        Object::decode(&body.ok()?).ok()
    }
}

impl Rights {
    fn add_object(
        &mut self,
        id: Id,
        series: Id,
        view: Option<ObjectView>,
        restrictions: &Restrictions,
    ) -> Result<()> {
        let recorded =
            Limits::recorded(restrictions, id.0, series.0, view.as_ref().map(|view| view.is_retired));
        let last_recipients = restrictions.last_recipients(id.0).map(Id).collect();
        let mut stored = None;
        if let Some(ObjectView { mut rights, object, is_reconciled, .. }) = view {
            let owner = rights.owner;
            let has_access = |user: &Id| *user == owner || !restrictions.is_share_revoked(user.0, id.0);
            rights.users.retain(|user| self.accounts.contains_key(user) && has_access(user));
            if let Some(mut object) = object {
                restrictions::apply(restrictions, &mut object, id, || Ok(is_reconciled))?;
                rights.readable = Some(Limits::of(&object));
            }
            stored = Some(rights);
        }
        self.objects.insert(id, ObjectRights { stored, recorded, last_recipients });
        Ok(())
    }
}

fn is_object(row: &RecordRow) -> bool {
    RecordClass::of(&row.record.header) == RecordClass::Object
}

/// A damaged record counts as absent, so that it cannot prevent the restore that replaces it.
fn load_object(change: &WriteTransaction<'_>, id: Id) -> Option<RecordRow> {
    change.full_record(id).ok()?.filter(is_object)
}

fn read_accounts(change: &WriteTransaction<'_>) -> Result<BTreeMap<Id, AccountRights>> {
    let accounts = change.salvage_users()?.map(|user| {
        let rights = AccountRights {
            role: user.role,
            is_locked: user.is_locked_by_officer(),
            password_salt: user.kdf_params.salt,
            second_factor: user.kdf_params.second_factor.map(|factor| factor.key),
            name: user.name,
        };
        (user.header.id, rights)
    });
    Ok(accounts.collect())
}
