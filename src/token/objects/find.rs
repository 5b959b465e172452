//! C_FindObjectsInit: which objects match a template, and in which order they are returned.
//!
//! Programs take the first key with a label, so the order depends on stored data only. It must not depend on the values
//! of token object handles, or on what this process has cached:
//!
//! 1. the caller's own token objects;
//! 2. session objects, by ascending handle;
//! 3. objects that another user gave to the caller, or shares;
//! 4. other public objects;
//! 5. the built-in objects of [`profile`].
//!
//! Within a group, token objects are in the order in which they were added to the file ([`RowId`]). The hosts of a
//! cluster can receive objects in different orders, so keys are then reordered among themselves by
//! CKA_STRONGROOM_MADE_AT, which is the same everywhere. Certificates are reordered among themselves by validity.
//!
//! A search with an empty template decrypts no record, so it knows neither of these, nor who created a public object.

use crate::objects::handles::BUILT_IN_OBJECTS_SESSION;
use crate::objects::listing::Search;
use crate::objects::{profile, restrictions, sharing};
use crate::policy::{self, Operation};
use crate::records::object::{DecryptedObject, owner_of, source_of};
use crate::records::shared_cache::CachedRecord;
use crate::records::user_keys::SELF_WRAPPED_DATA_KEY_LENGTH;
use crate::{Access, MAX_WRITE_ATTEMPTS, Token};
use cryptoki_sys::*;
use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::SystemTime;
use strongroom_base::error::{Error, Result};
use strongroom_base::time::unix_seconds;
use strongroom_model::config::Defaults;
use strongroom_model::mechanism::Key;
use strongroom_model::object::attribute::{AttributeType, CKA_STRONGROOM_MADE_AT};
use strongroom_model::object::{Object, Template, Value, rules, search, version};
use strongroom_model::token::Handle;
use strongroom_model::{Id, x509};
use strongroom_store::{RecordKind, RowId, Store};

/// The token objects that a search found, in their final order.
struct SearchResults {
    ids: Vec<Id>,
    /// The number of leading entries in `ids` that the caller owns. Session objects are returned after these.
    own_count: usize,
}

/// The group that determines an object's position in search results. Another user can give the caller a key with any
/// label, or create a public one, so such objects come after the caller's own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SearchResultGroup {
    /// The caller's own objects. Without a login, all objects are in this group.
    Own,
    GivenOrShared,
    Public,
}

/// The length of CKA_STRONGROOM_MADE_AT: RFC 3339 in UTC with microseconds, which sorts as text.
const TIMESTAMP_LENGTH: usize = 27;

/// An object's sort key among objects of the same kind.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum SortKey {
    /// Keys sort by creation time. `made_at` is all zeros for a key created before `CKA_STRONGROOM_MADE_AT` was
    /// introduced.
    Key {
        made_at: [u8; TIMESTAMP_LENGTH],
    },
    /// Certificates that are not valid yet come last, and those with unreadable dates after them. Otherwise the one
    /// that expires last comes first.
    Certificate {
        is_future: bool,
        expires: Reverse<i64>,
    },
    Other,
}

/// A matching token object, with the fields that determine its position.
#[derive(Clone)]
struct SearchMatch {
    id: Id,
    group: SearchResultGroup,
    row: RowId,
    sort_key: SortKey,
}

impl Token {
    /// Returns the handles of all matching objects that the caller may see, in the order described in the module
    /// documentation.
    pub fn find(&self, access: Access<'_>, template: &Template) -> Result<Vec<Handle>> {
        let (sharing_attributes, template) = sharing::split_search_template(template);
        let found = match template.is_empty() && sharing_attributes.is_empty() {
            true => self.list_visible_records(access)?,
            false => sort_matches(self.find_records(access, &template, &sharing_attributes)?)?,
        };
        let (mut session_handles, mut built_in, mut conditional) = (Vec::new(), Vec::new(), None);
        // Programs for SoftHSM2 expect a new token to be empty, and to be able to destroy all that they find.
        let hides_built_in = self.config.defaults == Some(Defaults::SoftHsm2)
            && template.iter().all(|(kind, _)| *kind != CKA_CLASS);
        let shared = self.shared_cache(access.login);
        let (mut index, mut copies) = (self.index.write(), Vec::new());
        for (session, handle, key) in index.session_objects() {
            let object = key.object();
            if !policy::may_see(access.login, object.is_token(), object.is_private())
                || !sharing_attributes.is_empty()
                || hides_built_in && session == BUILT_IN_OBJECTS_SESSION
            {
                continue;
            }
            if key.is_session_copy() {
                try_push(&mut copies, (handle, Arc::clone(key)))?;
            } else if matches_readable_attributes(access, key, None, &template) {
                if session == BUILT_IN_OBJECTS_SESSION {
                    built_in.push(handle);
                    conditional =
                        conditional.or(profile::is_public_certificates_profile(object).then_some(handle));
                } else {
                    try_push(&mut session_handles, handle)?;
                }
            }
        }
        if !copies.is_empty() {
            // Looking up their originals takes the lock.
            drop(index);
            for (handle, copy) in copies {
                if matches_readable_attributes(
                    access,
                    &self.join_for_reading(access, handle, copy),
                    None,
                    &template,
                ) {
                    try_push(&mut session_handles, handle)?;
                }
            }
            index = self.index.write();
        }
        session_handles.sort_unstable();
        let mut handles = try_allocate_vec(found.ids.len() + session_handles.len() + built_in.len())?;
        let (own, others) = found.ids.split_at(found.own_count);
        index.append_handles(own, shared.as_deref(), &mut handles)?;
        handles.append(&mut session_handles);
        index.append_handles(others, shared.as_deref(), &mut handles)?;
        drop(index);
        if conditional.is_some() && !self.meets_public_certificates_profile()? {
            built_in.retain(|handle| Some(*handle) != conditional);
        }
        handles.append(&mut built_in);
        Ok(handles)
    }

    /// Returns the labels of visible token objects that consist of `name` and 1 to 255 zero bytes.
    pub fn find_padded_labels(&self, access: Access<'_>, name: &[u8]) -> Result<Vec<Vec<u8>>> {
        let store = self.refresh_and_get_store()?;
        let scopes: Vec<Id> = [Id::NONE].into_iter().chain(access.login.map(|login| login.user)).collect();
        let mut found = Vec::new();
        for zeros in 1..=u8::MAX {
            let label = [name, &vec![0; zeros.into()]].concat();
            let template = vec![(CKA_LABEL, Value::Bytes(label.clone()))];
            // The index is asked first, because a search may also examine all restored keys.
            let terms = search::search_terms_for_template(&template);
            if !store.find_ids(RecordKind::Object, &scopes, &terms)?.is_empty()
                && !self.find(access, &template)?.is_empty()
            {
                found.push(label);
            }
        }
        Ok(found)
    }

    /// All records that the caller may see. They are not decrypted: that would be slow in a large token, and a damaged
    /// record is reported when it is used.
    fn list_visible_records(&self, access: Access<'_>) -> Result<SearchResults> {
        let store = self.refresh_and_get_store()?;
        let mut public = store.find_ids(RecordKind::Object, &[Id::NONE], &[])?;
        let Some(login) = access.login.filter(|login| policy::may_see(Some(login), true, true)) else {
            return Ok(SearchResults {
                own_count: if access.login.is_none() { public.len() } else { 0 },
                ids: public,
            });
        };
        let (mut ids, mut others) = store.list_private_objects(
            login.user,
            SELF_WRAPPED_DATA_KEY_LENGTH,
            &sharing::shared_object_term(),
        )?;
        if !others.is_empty() && !self.restriction_record_ids(&store)?.is_empty() {
            // The owner may have stopped sharing an object on another host. That only shows once the record is
            // decrypted, so decrypt the shared objects.
            let shared =
                store.find_ids(RecordKind::Object, &[login.user], &[sharing::shared_object_term()])?;
            let mut ended = HashSet::new();
            let listing = Search { store: &store, login: Some(login), template: &Template::new() };
            self.decrypt_records(listing, shared, &mut |id, opened| {
                ended.extend(opened.is_none().then_some(id));
                Ok(())
            })?;
            others.retain(|id| !ended.contains(id));
        }
        let own = ids.len();
        ids.try_reserve_exact(others.len() + public.len()).map_err(|_| Error::HostMemory)?;
        ids.append(&mut others);
        ids.append(&mut public);
        Ok(SearchResults { ids, own_count: own })
    }

    /// Returns a consistent snapshot of the matching records. Another process may change a record between the blind
    /// index lookup and the read of the record; for example, a rotation moves a label from one key to another. In that
    /// case the search is retried.
    fn find_records(
        &self,
        access: Access<'_>,
        template: &Template,
        sharing_attributes: &Template,
    ) -> Result<Vec<SearchMatch>> {
        let store = self.refresh_and_get_store()?;
        let mut found = Vec::new();
        let now = LazyCell::new(|| unix_seconds(SystemTime::now()).cast_signed());
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let (version, seen) = {
                let index = self.index.read();
                (index.version, index.change_log_position)
            };
            found.clear();
            let mut missed = Vec::new();
            let candidates = self.find_candidate_ids(&store, access, template)?;
            found.try_reserve_exact(candidates.len()).map_err(|_| Error::HostMemory)?;
            self.decrypt_records(
                Search { store: &store, login: access.login, template },
                candidates,
                &mut |id, cached| match cached
                    .filter(|cached| self.matches(access, &cached.opened, template, sharing_attributes))
                {
                    Some(cached) => {
                        let sort_key = SortKey::of(cached.opened.key.object(), || *now);
                        let group = SearchResultGroup::of(cached, access);
                        try_push(&mut found, SearchMatch { id, group, row: cached.row, sort_key })
                    }
                    None => try_push(&mut missed, id),
                },
            )?;
            if missed.is_empty() || version == Some(store.data_version()?) {
                break;
            }
            let changes = store.changes_since(seen)?;
            let changed: HashSet<Id> = changes.records.iter().map(|(_, id)| *id).collect();
            if !changes.reset && !missed.iter().any(|id| changed.contains(id)) {
                break;
            }
            self.refresh_cache(&store)?;
        }
        self.check_not_lost_from_index(access, Search { store: &store, login: access.login, template })?;
        Ok(found)
    }

    /// Returns the ids of the records that could match: the one named by CKA_UNIQUE_ID, or else the blind index's hits
    /// among public objects, the caller's own, and those shared with the caller.
    pub(crate) fn find_candidate_ids(
        &self,
        store: &Store,
        access: Access<'_>,
        template: &Template,
    ) -> Result<Vec<Id>> {
        if let Some((_, named)) = template.iter().find(|(kind, _)| *kind == CKA_UNIQUE_ID) {
            return Ok(named.bytes().and_then(Id::parse).into_iter().collect());
        }
        let terms = search::search_terms_for_template(template);
        let own = access.login.filter(|login| policy::may_see(Some(login), true, true));
        let scopes: &[Id] = if let Some(login) = own { &[Id::NONE, login.user] } else { &[Id::NONE] };
        let mut found = store.find_ids(RecordKind::Object, scopes, &terms)?;
        if let (Some(login), true) = (own, terms.is_empty()) {
            found.extend(store.find_ids(
                RecordKind::Object,
                &[login.user],
                &[sharing::shared_object_term()],
            )?);
        }
        if let (Some(login), false) =
            (own, terms.is_empty() || self.restriction_record_ids(store)?.is_empty())
        {
            let mut more =
                store.find_ids(RecordKind::Object, &[login.user], &[restrictions::restored_marker_term()])?;
            // A key version that another host retired, or that was restored from a backup, is still indexed under its
            // label and `CKA_ID` without the `.vN` suffix. So search for the names without the suffix too.
            let (mut before, mut is_of_version) = (template.clone(), false);
            for (_, value) in before.iter_mut().filter(|(kind, _)| version::NAME_ATTRIBUTES.contains(kind)) {
                if let Some(name) = value.bytes().and_then(version::strip_version_suffix).map(<[u8]>::to_vec)
                {
                    (*value, is_of_version) = (Value::Bytes(name), true);
                }
            }
            if is_of_version {
                more.extend(store.find_ids(
                    RecordKind::Object,
                    &[login.user],
                    &search::search_terms_for_template(&before),
                )?);
            }
            if !more.is_empty() {
                found.append(&mut more);
                found.sort_unstable();
                found.dedup();
            }
        }
        Ok(found)
    }

    /// Returns whether an object matches the template, including its owner and sharing attributes.
    fn matches(
        &self,
        access: Access<'_>,
        opened: &DecryptedObject,
        template: &Template,
        sharing_attributes: &Template,
    ) -> bool {
        let same = |(kind, wanted): &(AttributeType, Value)| {
            self.read_attribute(access, Some(opened), &opened.key, *kind)
                .is_ok_and(|value| value.has_same_value(wanted))
        };
        matches_readable_attributes(access, &opened.key, Some(opened), template)
            && sharing_attributes.iter().all(same)
    }
}

/// Returns whether an object matches a template. An attribute that the caller may not read never matches, so a search
/// cannot leak its value.
pub(super) fn matches_readable_attributes(
    access: Access<'_>,
    key: &Key,
    found: Option<&DecryptedObject>,
    template: &Template,
) -> bool {
    let secret = || template.iter().any(|(kind, _)| rules::is_key_material(key.object(), *kind));
    search::matches(key.object(), template)
        && (!secret() || policy::check_object_permission(access, Operation::Reveal, key, found).is_ok())
}

impl SearchResultGroup {
    fn of(cached: &CachedRecord, access: Access<'_>) -> SearchResultGroup {
        let Some(login) = access.login else { return SearchResultGroup::Own };
        match cached.opened.header.owner {
            Id::NONE if source_of(&cached.opened).is_stored_by(&login.user) => SearchResultGroup::Own,
            Id::NONE if owner_of(&cached.opened) != login.user => SearchResultGroup::Public,
            owner if owner == login.user && cached.has_own_data_key => SearchResultGroup::Own,
            _ => SearchResultGroup::GivenOrShared,
        }
    }
}

impl SortKey {
    fn of(object: &Object, now: impl FnOnce() -> i64) -> SortKey {
        if object.key_type().is_some() {
            return SortKey::Key {
                made_at: object.bytes(CKA_STRONGROOM_MADE_AT).try_into().unwrap_or_default(),
            };
        }
        if object.class() == CKO_CERTIFICATE {
            let [begins, expires] =
                x509::validity_period(object.bytes(CKA_VALUE)).unwrap_or([i64::MAX, i64::MIN]);
            return SortKey::Certificate { is_future: begins > now(), expires: Reverse(expires) };
        }
        SortKey::Other
    }
}

fn sort_matches(mut matches: Vec<SearchMatch>) -> Result<SearchResults> {
    if matches.len() > 1 {
        matches.sort_unstable_by_key(|one| (one.group, one.row));
        sort_subset_in_place(&mut matches, |sort_key| matches!(sort_key, SortKey::Key { .. }))?;
        sort_subset_in_place(&mut matches, |sort_key| matches!(sort_key, SortKey::Certificate { .. }))?;
    }
    let mut ids = try_allocate_vec(matches.len())?;
    ids.extend(matches.iter().map(|one| one.id));
    Ok(SearchResults { ids, own_count: matches.partition_point(|one| one.group == SearchResultGroup::Own) })
}

/// Sorts the search results for which `is_selected` is true, within the positions that they occupy. All other results
/// keep their positions.
fn sort_subset_in_place(matches: &mut [SearchMatch], is_selected: impl Fn(&SortKey) -> bool) -> Result<()> {
    fn ordering_key(one: &SearchMatch) -> (SearchResultGroup, &SortKey, RowId) {
        (one.group, &one.sort_key, one.row)
    }
    let selected = || matches.iter().filter(|one| is_selected(&one.sort_key));
    if selected().is_sorted_by_key(ordering_key) {
        return Ok(());
    }
    let mut sorted = try_allocate_vec(selected().count())?;
    sorted.extend(selected().cloned());
    sorted.sort_unstable_by(|one, other| ordering_key(one).cmp(&ordering_key(other)));
    matches
        .iter_mut()
        .filter(|one| is_selected(&one.sort_key))
        .zip(sorted)
        .for_each(|(slot, one)| *slot = one);
    Ok(())
}

/// Allocates a vector, returning `HostMemory` instead of aborting the process if memory runs out. A search can have
/// millions of results.
fn try_allocate_vec<T>(capacity: usize) -> Result<Vec<T>> {
    let mut list = Vec::new();
    list.try_reserve_exact(capacity).map_err(|_| Error::HostMemory)?;
    Ok(list)
}

fn try_push<T>(list: &mut Vec<T>, item: T) -> Result<()> {
    list.try_reserve(1).map_err(|_| Error::HostMemory)?;
    list.push(item);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::rotation;

    #[test]
    fn timestamp_length_matches_stored_format() {
        assert_eq!(rotation::creation_timestamp().bytes().map(<[u8]>::len), Some(TIMESTAMP_LENGTH));
    }
}
