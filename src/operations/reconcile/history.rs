//! Follows a key through the logs: its versions, its copies, the times when each was not audited, and every way in which
//! it has left the token.

use super::logs::AuditLogs;
use super::{DoubtReason, Doubts};
use std::collections::{BTreeMap, BTreeSet};
use strongroom_base::failure::Failure;
use strongroom_model::audit::{AuditEntry, Event, details};

/// The detail with which a `modify` entry records the attribute's new value.
const AUDIT_USE_DETAIL: &str = "CKA_STRONGROOM_AUDIT_USE";

pub(super) struct KeyHistory {
    /// The hashes of the public keys of all examined versions.
    pub(super) hashes: BTreeSet<String>,
    /// The private keys of those versions, with their copies, by id.
    objects: BTreeMap<String, KeyObject>,
    /// The hashes for which the logs show where the key material came from.
    explained: BTreeSet<String>,
    is_imported: bool,
    is_backed_up: bool,
    /// The ids of the versions that rotations have replaced.
    predecessors: BTreeSet<String>,
}

#[derive(Default)]
struct KeyObject {
    /// When it was created, and whether it was audited from then on. Entries of 0.6.0 and earlier do not tell.
    creation: Option<(String, Option<bool>)>,
    changes: BTreeSet<(String, AuditingChange)>,
    /// The time of its first `use` entry, which shows that it was audited then.
    first_use: Option<String>,
    was_readable: bool,
}

/// Of two changes at the same time, the later one in this order counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AuditingChange {
    TurnedOn,
    TurnedOff,
    Destroyed,
}

impl KeyHistory {
    /// Finds all versions of the key with this hash, except the earlier ones that were replaced before `since`.
    pub(super) fn trace(logs: &AuditLogs, hash: &str, since: &str) -> Result<KeyHistory, Failure> {
        let mut history = KeyHistory {
            hashes: BTreeSet::from([hash.to_owned()]),
            objects: BTreeMap::new(),
            explained: BTreeSet::new(),
            is_imported: false,
            is_backed_up: false,
            predecessors: BTreeSet::new(),
        };
        // An entry may refer to a key that a later entry, or a later log, adds.
        loop {
            let known = history.count_known();
            logs.for_each_event(|_, entry| history.learn(entry, since))?;
            if known == history.count_known() {
                return Ok(history);
            }
        }
    }

    fn count_known(&self) -> usize {
        self.hashes.len() + self.objects.len() + self.predecessors.len()
    }

    fn learn(&mut self, entry: &AuditEntry, since: &str) {
        let replaced = entry.detail("from").filter(|_| entry.is(Event::Rotate));
        // A rotation that drops a pending version names the version before that one.
        let is_successor =
            replaced.is_some_and(|id| self.objects.contains_key(id) || self.predecessors.contains(id));
        for (id, hash) in list_new_private_keys(entry) {
            if !is_successor && !self.hashes.contains(hash) && !self.objects.contains_key(id) {
                continue;
            }
            let is_audited = entry
                .detail(details::PRIVATE_KEYS)
                .map(|_| entry.list(details::AUDITED).any(|one| one == id));
            let creation = &mut self.objects.entry(id.to_owned()).or_default().creation;
            // A retried request can create an id on two hosts.
            let this = (entry.time.clone(), is_audited);
            *creation = creation.take().into_iter().chain([this]).min();
            self.hashes.insert(hash.to_owned());
            if !entry.is(Event::Copy) {
                self.explained.insert(hash.to_owned());
            }
            self.is_imported |= entry.is(Event::Create) || entry.is(Event::Unwrap);
        }
        if let Some(replaced) = replaced.filter(|_| self.is_named_in(entry)) {
            self.predecessors.insert(replaced.to_owned());
            if *entry.time >= *since {
                self.objects.entry(replaced.to_owned()).or_default();
            }
        }
    }

    fn is_named_in(&self, entry: &AuditEntry) -> bool {
        entry.objects.iter().any(|id| self.objects.contains_key(id))
    }

    /// Whether a `use` or `wrap` entry is about this key. Entries of 0.6.0 and earlier have only the id.
    fn is_subject_of(&self, entry: &AuditEntry) -> bool {
        self.is_named_in(entry)
            || entry.list(details::PUBLIC_KEY_HASHES).any(|hash| self.hashes.contains(hash))
    }

    /// Returns whether a `use` entry is about this key, and if so keeps what it shows.
    pub(super) fn note_use(&mut self, entry: &AuditEntry) -> bool {
        if !self.is_subject_of(entry) {
            return false;
        }
        for id in &entry.objects {
            let first_use = &mut self.objects.entry(id.clone()).or_default().first_use;
            if first_use.as_ref().is_none_or(|first| entry.time < *first) {
                *first_use = Some(entry.time.clone());
            }
        }
        self.note_readable(entry);
        true
    }

    fn note_readable(&mut self, entry: &AuditEntry) {
        for id in entry.list(details::READABLE) {
            self.objects.get_mut(id).into_iter().for_each(|key| key.was_readable = true);
        }
    }

    /// The time before which the key did not exist. It is empty, and so before all times, if the logs do not tell.
    pub(super) fn birth(&self) -> &str {
        let creations = self.objects.values().map(|key| key.creation.as_ref().map_or("", |(time, _)| time));
        creations.min().filter(|_| self.explained == self.hashes).unwrap_or_default()
    }

    /// Adds a doubt for each time from `since` on at which a version or a copy was not audited.
    pub(super) fn check_auditing(
        &mut self,
        logs: &AuditLogs,
        since: &str,
        doubts: &mut Doubts,
    ) -> Result<(), Failure> {
        logs.for_each_event(|_, entry| self.note_change(entry))?;
        for (id, key) in &self.objects {
            for period in key.list_unaudited_periods().into_iter().filter(|period| period.reaches(since)) {
                doubts.add(DoubtReason::NotAudited, period.describe(id));
            }
        }
        Ok(())
    }

    /// Adds a doubt for each way in which the key may have left the reach of the logs, at any time.
    pub(super) fn check_escapes(&mut self, logs: &AuditLogs, doubts: &mut Doubts) -> Result<(), Failure> {
        let birth = self.birth().to_owned();
        logs.for_each_event(|segment, entry| {
            self.note_readable(entry);
            self.is_backed_up |= entry.is(Event::Backup) && entry.time >= birth;
            if let Some((reason, what)) = self.find_escape(entry, &birth) {
                doubts.add(reason, format!("{what} {}.", logs.cite(segment, entry)));
            }
        })?;
        for hash in self.hashes.difference(&self.explained) {
            let message =
                format!("The logs do not show the creation of a token key with the public key {hash}.");
            doubts.add(DoubtReason::UnknownOrigin, message);
        }
        for (id, key) in &self.objects {
            if key.creation.is_none() {
                doubts.add(
                    DoubtReason::UnknownOrigin,
                    format!("The logs do not show the creation of key {id}."),
                );
            }
            if key.was_readable {
                let message =
                    format!("The value of key {id} can be read, or once could be, which leaves no entry.");
                doubts.add(DoubtReason::Readable, message);
            }
        }
        Ok(())
    }

    pub(super) fn list_notes(&self) -> Vec<String> {
        let earlier = self.predecessors.iter().filter(|id| !self.objects.contains_key(*id)).map(|id| {
            format!(
                "Version {id} got a successor before --since, so whether it has left the token is not examined. If its \
                 creation was pruned, nor are its copies and the versions before it."
            )
        });
        let imported = "The key was imported, so whoever has its source can sign without an entry.";
        let backed_up = "The key is in a backup, and a token or clone that is restored from it elsewhere has its own log.";
        let limits =
            self.is_imported.then_some(imported).into_iter().chain(self.is_backed_up.then_some(backed_up));
        earlier.chain(limits.map(str::to_owned)).collect()
    }

    fn note_change(&mut self, entry: &AuditEntry) {
        let change = match entry.detail(AUDIT_USE_DETAIL).filter(|_| entry.is(Event::Modify)) {
            Some("true") => AuditingChange::TurnedOn,
            Some(_) => AuditingChange::TurnedOff,
            None if entry.is(Event::Destroy) => AuditingChange::Destroyed,
            None => return,
        };
        for id in &entry.objects {
            if let Some(key) = self.objects.get_mut(id) {
                key.changes.insert((entry.time.clone(), change));
            }
        }
    }

    /// Returns how an entry shows that the key may exist, or may have been used, where these logs do not reach.
    fn find_escape(&self, entry: &AuditEntry, birth: &str) -> Option<(DoubtReason, &'static str)> {
        let (is_named, is_after_birth) = (self.is_named_in(entry), *entry.time >= *birth);
        let what = entry.detail("what");
        // An officer's restore of a part keeps the log. A restore that creates the token has no login.
        let keeps_log = what != Some("whole") && entry.actor.is_some();
        if entry.is(Event::Wrap) && self.is_subject_of(entry) {
            Some((DoubtReason::Wrapped, "The key was wrapped, and so left the token,"))
        } else if entry.is(Event::ReplicatedOut) && is_named && what != Some("restrictions") {
            Some((DoubtReason::Replicated, "The key was replicated to a clone"))
        } else if entry.is(Event::ReplicatedIn) && is_named && what != Some("restrictions") {
            Some((
                DoubtReason::Replicated,
                "The key, of which a clone may have made further versions, came from that clone",
            ))
        } else if entry.is(Event::CloneApproved) && is_after_birth {
            Some((DoubtReason::Replicated, "A clone was allowed to copy the whole token"))
        } else if entry.is(Event::Restore) && is_named {
            Some((DoubtReason::Restored, "The key was restored from a backup"))
        } else if entry.is(Event::Restore) && !keeps_log && is_after_birth {
            Some((DoubtReason::Restored, "The entries since a backup were lost when the token was restored"))
        } else if entry.is(Event::RolledBack) && is_after_birth {
            Some((DoubtReason::Restored, "The entries since a snapshot were lost, as the host noticed"))
        } else {
            None
        }
    }
}

/// Returns the id and the public key's hash of each private key that an entry has created.
fn list_new_private_keys(entry: &AuditEntry) -> Vec<(&str, &str)> {
    if entry.detail(details::PRIVATE_KEYS).is_some() {
        return entry.list(details::PRIVATE_KEYS).filter_map(|key| key.split_once('=')).collect();
    }
    // Entries of 0.6.0 and earlier do not say which object is the private key. Mistaking a public key for one only adds a doubt.
    let candidates = match &entry.objects[..] {
        [_, private] if entry.is(Event::GeneratePair) => std::slice::from_ref(private),
        [private, ..] if entry.is(Event::Rotate) => std::slice::from_ref(private),
        all if [Event::GeneratePair, Event::Create, Event::Unwrap, Event::Copy]
            .iter()
            .any(|event| entry.is(*event)) =>
        {
            all
        }
        _ => &[],
    };
    let hashes = |id| entry.list(details::PUBLIC_KEY_HASHES).map(move |hash| (id, hash));
    candidates.iter().map(String::as_str).flat_map(hashes).collect()
}

#[derive(Debug, PartialEq, Eq)]
struct UnauditedPeriod<'a> {
    start: &'a str,
    end: Option<&'a str>,
    /// Whether auditing is known to have been off.
    is_certain: bool,
}

impl KeyObject {
    fn list_unaudited_periods(&self) -> Vec<UnauditedPeriod<'_>> {
        let mut periods = Vec::new();
        let mut open = self.creation.as_ref().filter(|(_, is_audited)| *is_audited != Some(true)).map(
            |(start, is_audited)| UnauditedPeriod { start, end: None, is_certain: is_audited.is_some() },
        );
        // A use ends no other period: a host that has not heard that auditing was turned off still writes entries.
        if let Some(first_use) = &self.first_use
            && self.changes.first().is_none_or(|(time, _)| first_use < time)
        {
            let unknown = open.take_if(|period| !period.is_certain);
            periods.extend(unknown.map(|period| UnauditedPeriod { end: Some(first_use), ..period }));
        }
        for (time, change) in &self.changes {
            if *change == AuditingChange::TurnedOff {
                open.get_or_insert(UnauditedPeriod { start: time, end: None, is_certain: true });
            } else {
                periods.extend(open.take().map(|period| UnauditedPeriod { end: Some(time), ..period }));
            }
        }
        periods.extend(open);
        periods
    }
}

impl UnauditedPeriod<'_> {
    fn reaches(&self, since: &str) -> bool {
        self.end.is_none_or(|end| end > since)
    }

    fn describe(&self, id: &str) -> String {
        let were = if self.is_certain { "were not" } else { "may not have been" };
        format!(
            "The uses of key {id} {were} audited from {} until {}.",
            self.start,
            self.end.unwrap_or("now")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use AuditingChange::{Destroyed, TurnedOff, TurnedOn};

    #[test]
    fn unaudited_periods_follow_the_changes() {
        let periods = |is_audited, first_use: Option<&str>, changes: &[(&str, AuditingChange)]| {
            let key = KeyObject {
                creation: Some(("1".into(), is_audited)),
                changes: changes.iter().map(|(time, change)| ((*time).to_owned(), *change)).collect(),
                first_use: first_use.map(str::to_owned),
                was_readable: false,
            };
            let periods = key.list_unaudited_periods();
            let periods =
                periods.iter().map(|period| format!("{}-{}", period.start, period.end.unwrap_or("")));
            periods.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(periods(Some(true), Some("2"), &[]), "");
        assert_eq!(periods(Some(false), Some("2"), &[]), "1-", "a session copy can be audited on its own");
        assert_eq!(periods(Some(false), None, &[("3", TurnedOn), ("5", TurnedOff)]), "1-3 5-");
        assert_eq!(periods(Some(true), None, &[("3", TurnedOff), ("4", TurnedOff), ("5", Destroyed)]), "3-5");
        assert_eq!(periods(Some(true), None, &[("3", TurnedOff), ("3", TurnedOn)]), "3-");
        assert_eq!(periods(None, None, &[]), "1-");
        assert_eq!(periods(None, Some("2"), &[("3", TurnedOff)]), "1-2 3-");
        assert_eq!(periods(None, Some("4"), &[("3", TurnedOff)]), "1-");
        assert_eq!(periods(None, Some("4"), &[("3", TurnedOn)]), "1-3");
    }
}
