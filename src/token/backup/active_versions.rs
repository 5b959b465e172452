//! Decides which version of each key is active after a restore.
//!
//! A key's restrictions record names the active version, and is preserved across a restore. The restored key versions
//! may be older or newer than that record. The currently active version stays active if the restore neither overwrites
//! it nor brings back a newer active version. Otherwise the key returns to its state in the backup, with the same
//! active and pending versions.
//!
//! An officer cannot decrypt a private key. This module therefore knows only a version's id, whether its record is
//! marked as retired, and its version number if the restrictions record contains it.
//!
//! If a key was rotated while its versions had different owners, the versions of each owner count as a key of their own.

#[cfg(test)]
mod tests;

use super::notices::RestoredKeyNotice;
use super::restore::RestoreOutcome;
use crate::objects::restrictions;
use crate::objects::rotation::undecrypted::is_retired;
use crate::records::object::{list_index_scopes, load_version_headers};
use std::collections::{BTreeMap, BTreeSet};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::object::family::{ActiveVersion, KeyFamily, KeyVersion, VersionState};
use strongroom_model::object::restrictions::{Restrictions, StatementAuthor};
use strongroom_store::{RecordRow, WriteTransaction};

/// The rotation state of one key, in the token or in a backup.
#[derive(Clone, Default)]
struct KeyRotationState {
    restrictions: Restrictions,
    /// Maps each version's id to whether that version's record is marked as retired.
    versions: BTreeMap<Id, bool>,
    /// The active version, which may have been deleted.
    active: Option<ActiveVersion>,
}

impl KeyRotationState {
    fn unretired_versions(&self) -> impl Iterator<Item = Id> {
        self.versions.iter().filter(|(_, retired)| !**retired).map(|(id, _)| *id)
    }

    /// Returns the active version for a key that records none, as older releases did not.
    fn last_activated_version(&self) -> Option<ActiveVersion> {
        let listed = self.unretired_versions().filter_map(|id| self.restrictions.listed_version(id.0));
        let last = listed.filter(|version| version.was_activated).max()?;
        Some(ActiveVersion { number: last.number, id: last.id })
    }

    /// Returns the state of one owner's part of the key, given the versions that they have after the restore.
    fn part(&self, series: Id, own: &BTreeMap<Id, bool>, foreign: &[Id]) -> KeyRotationState {
        let mut part = self.clone();
        part.versions.retain(|id, _| !foreign.contains(id));
        let number = |id: Id| {
            self.restrictions.listed_version(id.0).map_or(if id == series { 1 } else { 2 }, |one| one.number)
        };
        // A statement exempts only the versions that existed when it was made.
        let oldest = own.keys().min_by_key(|id| (!self.versions.contains_key(id), number(**id)));
        part.active = oldest.map(|id| {
            let itself = ActiveVersion { number: number(*id), id: id.0 };
            let mut active = self.restrictions.active_for(id.0).unwrap_or(itself);
            // While a version had another owner, the one that it names may have been replaced or deleted.
            while let Some(next) = self.restrictions.active_for(active.id) {
                let is_own = own.contains_key(&Id(active.id))
                    || !foreign.contains(&Id(active.id)) && own.contains_key(&Id(next.id));
                if !is_own || next.number <= active.number {
                    break;
                }
                active = next;
            }
            active
        });
        part
    }

    fn is_active(&self, id: Id) -> bool {
        self.active.is_some_and(|active| active.id == id.0)
    }
}

/// One key's state before a restore, next to its state in the backup.
struct RotationStateComparison<'a> {
    series: Id,
    before: &'a KeyRotationState,
    backup: KeyRotationState,
}

impl<'a> RotationStateComparison<'a> {
    fn new(
        series: Id,
        before: &'a KeyRotationState,
        backup: KeyRotationState,
    ) -> RotationStateComparison<'a> {
        let mut key = RotationStateComparison { series, before, backup };
        key.backup.active = key.backup.restrictions.active().or_else(|| key.infer_active_version());
        key
    }

    fn version_number(&self, id: Id) -> Option<u64> {
        let active =
            [self.before.active, self.backup.active].into_iter().flatten().find(|one| one.id == id.0);
        let listed = || {
            [self.before, &self.backup]
                .iter()
                .find_map(|key| Some(key.restrictions.listed_version(id.0)?.number))
        };
        (id == self.series).then_some(1).or(active.map(|active| active.number)).or_else(listed)
    }

    /// Infers which version of a key was active in the backup, if the backup does not record that. Returns `None` if
    /// the answer is ambiguous.
    fn infer_active_version(&self) -> Option<ActiveVersion> {
        let all: Vec<_> = self.backup.unretired_versions().map(|id| (self.version_number(id), id)).collect();
        let (number, id) = match all[..] {
            _ if all.contains(&(Some(1), self.series)) => (1, self.series),
            // The version number is unknown, so assume the lowest possible one. A number that is too low is safe,
            // because it cannot cause a later version to be retired.
            [(None, id)] => (2, id),
            _ => all.into_iter().min().and_then(|(number, id)| Some((number?, id)))?,
        };
        Some(ActiveVersion { number, id: id.0 })
    }

    /// Returns whether key version `id` is newer than the version `active`, and so would be pending (created but not
    /// yet activated). An unknown version number counts as newer.
    fn is_newer(&self, id: Id, active: Option<ActiveVersion>) -> bool {
        KeyFamily { active }.is_pending(KeyVersion {
            id: id.0,
            number: self.version_number(id),
            is_marked_retired: false,
        })
    }

    /// Returns whether version `id` is active or pending in `state`.
    fn is_active_or_pending(&self, state: &KeyRotationState, id: Id) -> bool {
        let is_marked_retired =
            state.versions.get(&id) != Some(&false) || state.restrictions.is_marked_retired(id.0);
        let version = KeyVersion { id: id.0, number: self.version_number(id), is_marked_retired };
        KeyFamily { active: state.active }.state(version) != VersionState::Retired
    }

    /// Returns whether the key's active version must be reset to the one that was active in the backup. `restored`
    /// holds the ids of the restored versions. `exists` reports whether a version exists after the restore.
    fn should_revert_to_backup(&self, restored: &BTreeSet<Id>, exists: impl Fn(Id) -> bool) -> bool {
        match self.before.active {
            Some(now) if restored.contains(&Id(now.id)) => true,
            Some(now) if exists(Id(now.id)) => self
                .backup
                .active
                .is_some_and(|then| then.number > now.number && restored.contains(&Id(then.id))),
            _ => restored.iter().any(|id| self.is_active_or_pending(&self.backup, *id)),
        }
    }
}

/// What becomes of the versions of one key, or of one owner's part of it.
#[derive(Debug, PartialEq, Eq)]
struct VersionPlan {
    /// It may have been deleted.
    active: Option<ActiveVersion>,
    is_changed: bool,
    /// The active version if it exists, and then the pending ones.
    current: Vec<Id>,
    /// For each version whose record is not retired: whether the restrictions must say that it is, because it would otherwise
    /// count as pending.
    retired_marks: BTreeMap<Id, bool>,
    /// The current versions that were retired as stolen.
    suspended: Vec<Id>,
}

/// A key whose active version was changed by the restore.
pub(super) struct ChangedKey {
    /// The index of this key's entry in `RestoreNotices::keys`.
    pub(crate) notice_index: usize,
    /// The id of the active key version, followed by the ids of the pending ones, each with its version number if
    /// known.
    pub current: Vec<(Id, Option<u64>)>,
    /// The number of the key version that was active before the restore.
    pub(crate) previous_number: u64,
}

/// Holds the rotation state, from before the restore, of every key that was ever rotated.
pub(super) struct ActiveVersions {
    before: BTreeMap<Id, KeyRotationState>,
    in_backup: BTreeMap<Id, Restrictions>,
    /// For each key that may be only partly restored: the ids of all its versions in the backup, each mapped to whether
    /// that version is retired.
    backup_versions: BTreeMap<Id, BTreeMap<Id, bool>>,
}

impl ActiveVersions {
    /// Reads the current rotation state of all keys, or only of the key `only`. Call this before anything is restored.
    pub(super) fn read(change: &WriteTransaction<'_>, only: Option<Id>) -> Result<ActiveVersions> {
        let mut recorded = restrictions::load_all(change)?;
        let rotated = recorded
            .iter()
            .filter(|(_, key_restrictions)| key_restrictions.was_rotated())
            .map(|(series, _)| *series);
        let all: BTreeSet<Id> = match only {
            Some(series) => [series].into(),
            None => rotated.collect(),
        };
        let (scopes, mut before) = (list_index_scopes(change)?, BTreeMap::new());
        for series in all {
            let restrictions = recorded.remove(&series).unwrap_or_default();
            let mut key = KeyRotationState {
                restrictions,
                versions: load_version_states(change, &scopes, series)?,
                active: None,
            };
            let first = ActiveVersion { number: 1, id: series.0 };
            key.active = key.restrictions.active().or_else(|| key.last_activated_version()).or(Some(first));
            before.insert(series, key);
        }
        Ok(ActiveVersions { before, in_backup: BTreeMap::new(), backup_versions: BTreeMap::new() })
    }

    /// Loads the backup's restrictions records, which name each key's active version, for comparison with the token's.
    pub(crate) fn load_backup_restrictions(
        &mut self,
        change: &WriteTransaction<'_>,
        records: &[RecordRow],
    ) -> Result<()> {
        self.in_backup = restrictions::decrypt_restrictions_by_key(change, records)?;
        Ok(())
    }

    /// Records all of a key's versions in the backup, including those that will not be restored.
    pub(crate) fn set_backup_versions(&mut self, series: Id, rows: &[RecordRow]) {
        let headers = rows.iter().map(|row| &row.record.header);
        self.backup_versions.insert(series, headers.map(|one| (one.id, is_retired(one))).collect());
    }

    /// Returns the other versions of the key that must be restored along with the versions in `restored`, because they
    /// become active or pending again. Call [`Self::set_backup_versions`] first.
    pub(crate) fn find_dependent_versions(&self, series: Id, restored: &BTreeSet<Id>) -> Vec<Id> {
        let Some(key) = self.find_change(series, restored) else { return Vec::new() };
        let is_needed = |id: &Id| key.before.versions.contains_key(id) && !restored.contains(id);
        key.backup
            .unretired_versions()
            .filter(|id| key.is_active_or_pending(&key.backup, *id))
            .filter(is_needed)
            .collect()
    }

    /// Returns whether restoring these versions makes another one active.
    pub(crate) fn would_change(&self, series: Id, restored: &BTreeSet<Id>) -> bool {
        self.find_change(series, restored).is_some()
    }

    fn find_change(&self, series: Id, restored: &BTreeSet<Id>) -> Option<RotationStateComparison<'_>> {
        let before = self.before.get(&series)?;
        let versions = self.backup_versions.get(&series).cloned().unwrap_or_default();
        let key = self.build_comparison(series, before, versions);
        let is_same = before.active.map(|one| one.id) == key.backup.active.map(|one| one.id);
        (!is_same && key.should_revert_to_backup(restored, |id| before.versions.contains_key(&id)))
            .then_some(key)
    }

    fn build_comparison<'s>(
        &'s self,
        series: Id,
        before: &'s KeyRotationState,
        versions: BTreeMap<Id, bool>,
    ) -> RotationStateComparison<'s> {
        let restrictions = self.in_backup.get(&series).cloned().unwrap_or_default();
        RotationStateComparison::new(
            series,
            before,
            KeyRotationState { restrictions, versions, active: None },
        )
    }

    /// Records which version of each restored key is active. Returns the keys whose active version changed.
    /// `is_restored` reports whether an object was restored from the backup.
    ///
    /// Call this after the keys' records are stored and their restrictions records are merged.
    pub(crate) fn record_active_versions(
        &self,
        change: &mut WriteTransaction<'_>,
        is_restored: impl Fn(Id) -> bool,
        result: &mut RestoreOutcome,
    ) -> Result<Vec<ChangedKey>> {
        let rotated =
            self.in_backup.iter().filter(|(_, key_restrictions)| key_restrictions.active().is_some());
        let all: BTreeSet<Id> =
            rotated.map(|(series, _)| series).chain(self.before.keys()).copied().collect();
        let (scopes, mut changed) = (list_index_scopes(change)?, Vec::new());
        result.notices.suspended =
            self.flag_objects_with_outdated_attributes(change, &scopes, &is_restored)?;
        for series in all {
            let after = load_version_states(change, &scopes, series)?;
            let restored: BTreeSet<Id> = after.keys().copied().filter(|id| is_restored(*id)).collect();
            if restored.is_empty() {
                continue;
            }
            let never_rotated = KeyRotationState {
                active: Some(ActiveVersion { number: 1, id: series.0 }),
                ..KeyRotationState::default()
            };
            let before = self.before.get(&series).unwrap_or(&never_rotated);
            let in_backup = self.backup_versions.get(&series).cloned().unwrap_or_else(|| {
                // Restoring a user skips a key's first version if another user owns that version. If the first version
                // is still active now, it was also active when the backup was made, so treat it as part of the backup.
                let is_known = |id: &Id| restored.contains(id) || *id == series && before.is_active(series);
                after.clone().into_iter().filter(|(id, _)| is_known(id)).collect()
            });
            let key = self.build_comparison(series, before, in_backup);
            if key.is_divided() {
                changed.extend(key.record_for_each_owner(change, &scopes, &restored, result)?);
            } else {
                changed.extend(key.record_active_versions(change, &restored, &after, &[], result)?);
            }
        }
        Ok(changed)
    }

    /// Flags restored objects whose owner changed the key's restrictions (such as a suspension) after the backup was
    /// made. The flag tells later readers that the object's attributes are older than the key's restrictions record.
    /// Returns those that are suspended only since.
    fn flag_objects_with_outdated_attributes(
        &self,
        change: &mut WriteTransaction<'_>,
        scopes: &[Id],
        is_restored: impl Fn(Id) -> bool,
    ) -> Result<Vec<String>> {
        let (none, mut suspended) = (Restrictions::default(), BTreeSet::new());
        for (series, key_restrictions) in restrictions::load_all(change)? {
            let in_backup = self.in_backup.get(&series).unwrap_or(&none);
            if !key_restrictions.changed_since(in_backup) {
                continue;
            }
            for header in
                load_version_headers(change, scopes, series)?.iter().filter(|header| is_restored(header.id))
            {
                change.add_terms(header.id, header.owner, &[restrictions::reconciled_marker_term()])?;
                if key_restrictions.is_suspended(header.id.0) && !in_backup.is_suspended(header.id.0) {
                    suspended.insert(header.id);
                }
            }
        }
        Ok(format_ids(&suspended))
    }
}

impl RotationStateComparison<'_> {
    fn is_divided(&self) -> bool {
        self.before.restrictions.is_divided() || self.backup.restrictions.is_divided()
    }

    fn record_for_each_owner(
        &self,
        change: &mut WriteTransaction<'_>,
        scopes: &[Id],
        restored: &BTreeSet<Id>,
        result: &mut RestoreOutcome,
    ) -> Result<Vec<ChangedKey>> {
        let series = self.series;
        let headers = load_version_headers(change, scopes, series)?;
        let mut by_owner: BTreeMap<_, BTreeMap<Id, bool>> = BTreeMap::new();
        for header in &headers {
            by_owner
                .entry(restrictions::find_owner(change, header))
                .or_default()
                .insert(header.id, is_retired(header));
        }
        let mut changed = Vec::new();
        for own in by_owner.values() {
            let restored: BTreeSet<Id> = own.keys().copied().filter(|id| restored.contains(id)).collect();
            if restored.is_empty() {
                continue;
            }
            let foreign: Vec<Id> =
                headers.iter().map(|header| header.id).filter(|id| !own.contains_key(id)).collect();
            let before = &self.before.part(series, own, &foreign);
            let part =
                RotationStateComparison { series, before, backup: self.backup.part(series, own, &foreign) };
            changed.extend(part.record_active_versions(change, &restored, own, &foreign, result)?);
        }
        Ok(changed)
    }

    /// Decides which versions are active, pending and suspended, writes that to the key's restrictions record, and reports it.
    /// The versions in `foreign` are another owner's. Returns `None` unless the active version changed.
    fn record_active_versions(
        &self,
        change: &mut WriteTransaction<'_>,
        restored: &BTreeSet<Id>,
        after: &BTreeMap<Id, bool>,
        foreign: &[Id],
        result: &mut RestoreOutcome,
    ) -> Result<Option<ChangedKey>> {
        let plan = self.plan(restored, after);
        restrictions::update_except(change, self.series, foreign, |key_restrictions, author| {
            self.apply(&plan, key_restrictions, author)
        })?;
        Ok(self.report(plan, after, result))
    }

    /// `after` maps the ID of each version that exists after the restore to whether its record is retired.
    fn plan(&self, restored: &BTreeSet<Id>, after: &BTreeMap<Id, bool>) -> VersionPlan {
        let (before, backup) = (self.before, &self.backup);
        let should_revert = self.should_revert_to_backup(restored, |id| after.contains_key(&id));
        let active = if should_revert { backup.active } else { before.active };
        let is_active = |id: Id| active.is_some_and(|active| active.id == id.0);
        let is_pending = |id: Id| {
            let state = if restored.contains(&id) { backup } else { before };
            self.is_active_or_pending(state, id) && !state.is_active(id) && self.is_newer(id, active)
        };
        let unretired = after.iter().filter(|(_, retired)| !**retired).map(|(id, _)| *id);
        let mut current: Vec<Id> = unretired.clone().filter(|id| is_active(*id) || is_pending(*id)).collect();
        current.sort_by_key(|id| (!is_active(*id), self.version_number(*id)));
        VersionPlan {
            active,
            is_changed: before.active.map(|one| one.id) != active.map(|one| one.id),
            retired_marks: unretired
                .map(|id| (id, !current.contains(&id) && self.is_newer(id, active)))
                .collect(),
            suspended: current.iter().copied().filter(|id| self.was_retired_as_stolen(*id, active)).collect(),
            current,
        }
    }

    fn was_retired_as_stolen(&self, id: Id, active: Option<ActiveVersion>) -> bool {
        let (before, backup) = (self.before, &self.backup);
        let compromised_below = before
            .restrictions
            .compromised_below_for(id.0)
            .max(backup.restrictions.compromised_below_for(id.0));
        let number = self.version_number(id).or(active.map(|active| active.number + 1));
        // A restore can reunite versions of which each had its own owner, and so its own successor.
        let successor = before.restrictions.active_for(id.0);
        let was_replaced = successor.is_some_and(|one| one.id != id.0 && !self.is_newer(id, Some(one)));
        let was_retired = was_replaced || !before.is_active(id) && !self.is_active_or_pending(before, id);
        was_retired && number.is_some_and(|number| number < compromised_below)
    }

    fn apply(&self, plan: &VersionPlan, key_restrictions: &mut Restrictions, author: StatementAuthor) {
        // These differ if the restore has reunited versions that had different owners.
        let versions = plan.retired_marks.keys().map(|id| id.0).chain(plan.active.map(|one| one.id));
        let recorded: Vec<_> = versions.map(|id| key_restrictions.active_for(id)).collect();
        // A key that was never rotated needs no active version in its restrictions record: version 1 is implied.
        let is_implied = !plan.is_changed
            && recorded.iter().all(Option::is_none)
            && plan.active.is_some_and(|one| one.number == 1);
        match plan.active {
            Some(active) if !is_implied && recorded.iter().any(|one| *one != Some(active)) => {
                let known = [&self.before.restrictions, &self.backup.restrictions];
                key_restrictions.record_restored_active_version(author, active, known);
            }
            None if !plan.current.is_empty() => key_restrictions.clear_active_version(),
            _ => {}
        }
        for (id, is_retired) in &plan.retired_marks {
            key_restrictions.mark_retired(author, id.0, *is_retired);
        }
        plan.suspended.iter().for_each(|id| key_restrictions.suspend(author, id.0));
    }

    fn report(
        &self,
        plan: VersionPlan,
        after: &BTreeMap<Id, bool>,
        result: &mut RestoreOutcome,
    ) -> Option<ChangedKey> {
        let first = plan.current.first().map(Id::to_string);
        let (versions, suspended) = (format_ids(after.keys()), format_ids(&plan.suspended));
        for object in result.details.objects.iter_mut().filter(|object| versions.contains(&object.id)) {
            object.in_place = first.clone().filter(|first| *first != object.id);
            object.suspended |= suspended.contains(&object.id);
        }
        if !plan.is_changed && suspended.is_empty() && first.is_some() {
            return None;
        }
        let previous =
            self.before.active.map(|one| Id(one.id)).filter(|id| self.before.versions.contains_key(id));
        let notices = &mut result.notices.keys;
        notices.push(RestoredKeyNotice {
            key: self.series.to_string(),
            label: None,
            active: first,
            previous: previous.map(|id| id.to_string()),
            suspended,
        });
        (plan.is_changed && !plan.current.is_empty()).then(|| ChangedKey {
            notice_index: notices.len() - 1,
            current: plan.current.into_iter().map(|id| (id, self.version_number(id))).collect(),
            previous_number: self.before.active.map_or(1, |one| one.number),
        })
    }
}

fn format_ids<'a>(ids: impl IntoIterator<Item = &'a Id>) -> Vec<String> {
    ids.into_iter().map(Id::to_string).collect()
}

/// Returns the ids of a key's stored versions, and whether each version's record is marked as retired.
fn load_version_states(
    change: &WriteTransaction<'_>,
    scopes: &[Id],
    series: Id,
) -> Result<BTreeMap<Id, bool>> {
    Ok(load_version_headers(change, scopes, series)?
        .iter()
        .map(|header| (header.id, is_retired(header)))
        .collect())
}
