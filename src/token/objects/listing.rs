//! Bulk reads for listings and searches. Records are loaded in batches, and each user name is looked up only once.

use super::result_size::ResultSize;
use crate::objects::find::matches_readable_attributes;
use crate::objects::sharing::{self, AccessLookup};
use crate::objects::size_limit::decrypt_within_limit;
use crate::objects::trusted;
use crate::records::login::open_data_key;
use crate::records::object::DecryptedObject;
use crate::records::shared_cache::{CachedRecord, MAX_CACHED_RECORDS, cache_weight};
use crate::records::user_keys;
use crate::{Access, Login, MAX_WRITE_ATTEMPTS, Token, policy};
use cryptoki_sys::*;
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;
use strongroom_base::error::{Cause, Error, Result};
use strongroom_base::lock::locked;
use strongroom_model::Id;
use strongroom_model::mechanism::Key;
use strongroom_model::object::{AttributeType, Template, Value, search};
use strongroom_model::token::{AttributeResults, ObjectPage};
use strongroom_store::{
    BodyKey, BucketCheck, IndexTerm, ReadRecords, RecordKind, RecordRow, Store, skip_if_tampered,
};

/// Below this many uncached records, each is loaded individually instead of in a batch.
const MIN_RECORDS_FOR_BATCH_LOAD: usize = 32;

/// The attributes that many objects share. A template with any other indexed attribute names particular objects.
const UNSPECIFIC_ATTRIBUTES: [AttributeType; 4] = [CKA_CLASS, CKA_KEY_TYPE, CKA_ISSUER, CKA_APPLICATION];

/// The size of the attribute values from which a service makes a page shorter.
const MAX_PAGE_BYTES: usize = 16 << 20;

enum PageRows {
    All(Vec<AttributeResults>),
    /// The page became too large after about this many objects.
    TooLarge {
        fitting: usize,
    },
}

/// What a caller is looking for, which decides whether a damaged record may be left out.
#[derive(Clone, Copy)]
pub(super) struct Search<'a> {
    pub store: &'a Store,
    pub login: Option<&'a Arc<Login>>,
    pub template: &'a Template,
}

impl Search<'_> {
    /// A listing skips a damaged object. A search that names it fails, even beside intact matches: the caller would
    /// otherwise create a second key, or take another user's.
    fn skip_unless_named<T>(self, id: Id, read: Result<Option<T>>) -> Result<Option<T>> {
        match read {
            Err(error) if error.is_damage() && self.names(id)? => Err(error),
            read => skip_if_tampered(read),
        }
    }

    fn names(self, id: Id) -> Result<bool> {
        if self.template.iter().any(|(kind, _)| *kind == CKA_UNIQUE_ID) {
            return Ok(true);
        }
        let Some(terms) = self.specific_terms() else { return Ok(false) };
        // A search also examines keys that are not indexed under its terms.
        let scopes = [Id::NONE, self.login.map_or(Id::NONE, |login| login.user)];
        Ok(self.store.find_ids(RecordKind::Object, &scopes, &terms)?.contains(&id))
    }

    fn specific_terms(self) -> Option<Vec<IndexTerm>> {
        let terms = search::search_terms_for_template(self.template);
        terms.iter().any(|(kind, _)| !UNSPECIFIC_ATTRIBUTES.contains(kind)).then_some(terms)
    }
}

impl Token {
    /// The index misses an object whose search term is damaged. So this fails if the search names an object that is known to
    /// be damaged.
    pub(super) fn check_not_lost_from_index(&self, access: Access<'_>, search: Search<'_>) -> Result<()> {
        let damaged = search.store.read_damaged_objects()?;
        for row in damaged.into_iter().filter(|_| search.specific_terms().is_some()) {
            if let Ok(Some(opened)) = self.decrypt_row(search.store, search.login, &row, false)
                && matches_readable_attributes(access, &opened.key, Some(&opened), search.template)
            {
                return search.store.load(RecordKind::Object, opened.header.id).map(drop);
            }
        }
        Ok(())
    }

    /// Returns one page of attributes of the matching token objects that the caller may see, in no particular order.
    /// The page covers at most `limit` objects whose ids are greater than `after`, and in a service fewer if they are large.
    /// Nothing is cached. A damaged object is logged and skipped, unless the template names it.
    pub fn list_objects(
        &self,
        access: Access<'_>,
        template: &Template,
        kinds: &[AttributeType],
        after: Id,
        mut limit: usize,
    ) -> Result<ObjectPage> {
        let (sharing_attributes, plain) = sharing::split_search_template(template);
        let store = self.refresh_and_get_store()?;
        let mut page = ObjectPage::default();
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let version = store.data_version()?;
            let mut ids = self.find_candidate_ids(&store, access, &plain)?;
            ids.retain(|id| *id > after || after == Id::NONE);
            let matches = ids.len();
            let rows = loop {
                if ids.len() > limit {
                    // A token with a million keys has about sixty pages, and sorting all ids for each would be wasteful.
                    ids.select_nth_unstable(limit);
                    ids.truncate(limit);
                }
                match self.read_attribute_rows(
                    &store,
                    access,
                    &plain,
                    &sharing_attributes,
                    kinds,
                    ids.clone(),
                )? {
                    PageRows::All(rows) => break rows,
                    PageRows::TooLarge { fitting } => limit = fitting.min(ids.len() / 2).max(1),
                }
            };
            let last = ids.iter().max().copied().unwrap_or_default();
            page = ObjectPage { rows, scanned: ids.len(), last, remaining: matches - ids.len() };
            // Retry if the file changed. Otherwise a search by label could find nothing while a concurrent rotation
            // moves that label to another key.
            if template.is_empty() || version == store.data_version()? {
                break;
            }
        }
        self.check_not_lost_from_index(
            access,
            Search { store: &store, login: access.login, template: &plain },
        )?;
        Ok(page)
    }

    fn read_attribute_rows(
        &self,
        store: &Store,
        access: Access<'_>,
        template: &Template,
        sharing_attributes: &Template,
        kinds: &[AttributeType],
        ids: Vec<Id>,
    ) -> Result<PageRows> {
        let (mut rows, mut visited) = (Vec::new(), 0);
        let max_bytes = if self.is_application && ids.len() > 1 { MAX_PAGE_BYTES } else { usize::MAX };
        let names = RefCell::new(HashMap::new());
        let name = |id: Id| {
            if let Some(name) = names.borrow().get(&id) {
                return Ok(String::clone(name));
            }
            let name = self.user_name_by_id(id)?;
            names.borrow_mut().insert(id, name.clone());
            Ok(name)
        };
        // An officer's trust in a key is stored outside the key's record, and looking it up costs two hashes. So load
        // it only if the caller reads or matches `CKA_TRUSTED`.
        let load_trust =
            kinds.contains(&CKA_TRUSTED) || template.iter().any(|(kind, _)| *kind == CKA_TRUSTED);
        let mut size = ResultSize::default();
        let search = Search { store, login: access.login, template };
        let read = store.load_many(RecordKind::Object, ids, &mut |id, row| {
            visited += 1;
            let Some((row, _)) = search.skip_unless_named(id, row)? else { return Ok(()) };
            let Some(opened) =
                search.skip_unless_named(id, self.decrypt_row(store, access.login, &row, load_trust))?
            else {
                return Ok(());
            };
            let grantees = |_| Ok(row.keys.iter().map(|(grantee, _)| *grantee).collect());
            let user_lookup = AccessLookup { grantees: &grantees, name: &name };
            let read = |kind| {
                self.read_attribute_with_lookup(access, Some(&opened), &opened.key, kind, &user_lookup)
            };
            let same = |(kind, wanted): &(AttributeType, Value)| {
                read(*kind).is_ok_and(|value| value.has_same_value(wanted))
            };
            if matches_readable_attributes(access, &opened.key, Some(&opened), template)
                && sharing_attributes.iter().all(same)
            {
                rows.push(size.read_row(kinds, read)?);
            }
            if size.bytes() > max_bytes { Err(Error::BufferTooSmall) } else { Ok(()) }
        });
        if size.bytes() > max_bytes {
            return Ok(PageRows::TooLarge { fitting: visited - 1 });
        }
        read.map(|()| PageRows::All(rows))
    }

    /// Decrypts records for the caller and passes each to `on_record`, with `None` if it is gone, damaged or not
    /// visible to the caller. Fails if the search names a damaged one.
    pub(super) fn decrypt_records(
        &self,
        search @ Search { store, login, .. }: Search<'_>,
        ids: Vec<Id>,
        on_record: &mut dyn FnMut(Id, Option<&CachedRecord>) -> Result<()>,
    ) -> Result<()> {
        let before = (self.index.read().version, self.key_cache_generation());
        let shared = self.view_shared_cache(store, login)?;
        let mut visit_cached = |ids: Vec<Id>| {
            let mut uncached = Vec::new();
            for id in ids {
                // Release the lock before calling `on_record`, which may need it.
                let cached_record = match &shared {
                    Some(shared) => shared.get(id),
                    None => self.index.read().cached_record(id).cloned(),
                };
                match cached_record.filter(|cached_record| cached_record.opened.is_visible_to(login)) {
                    Some(cached_record) => on_record(id, Some(&cached_record))?,
                    None => {
                        uncached.try_reserve(1).map_err(|_| Error::HostMemory)?;
                        uncached.push(id);
                    }
                }
            }
            Ok::<_, Error>(uncached)
        };
        let mut uncached = visit_cached(ids)?;
        // Another program of this user may be decrypting the same records. Wait for it, if they fit into the cache.
        let is_worth_waiting = (MIN_RECORDS_FOR_BATCH_LOAD..=MAX_CACHED_RECORDS).contains(&uncached.len());
        let bulk_load =
            shared.as_ref().filter(|_| is_worth_waiting).map(|shared| locked(&shared.cache.bulk_load));
        if bulk_load.is_some() {
            uncached = visit_cached(uncached)?;
        }
        let check = BucketCheck::StoredElements;
        if uncached.len() < MIN_RECORDS_FOR_BATCH_LOAD {
            for id in std::mem::take(&mut uncached) {
                match self.open_cached_record(store, login, id, check) {
                    // The bulk read waits for memory.
                    Err(error) if error.is(Cause::NoMemoryForObject) => uncached.push(id),
                    opened => on_record(id, search.skip_unless_named(id, opened)?.as_ref())?,
                }
            }
        }
        store.load_many(RecordKind::Object, uncached, &mut |id, stored| {
            let Some((stored, row)) = search.skip_unless_named(id, stored)? else {
                return on_record(id, None);
            };
            let Some(opened) = search.skip_unless_named(id, self.decrypt_row(store, login, &stored, true))?
            else {
                return on_record(id, None);
            };
            let has_own_data_key = stored
                .keys
                .iter()
                .any(|(grantee, wrapped)| *grantee == opened.grantee && user_keys::is_self_wrapped(wrapped));
            let (weight, is_shared) = (cache_weight(&stored.record), shared.is_some());
            let cached = CachedRecord { opened, row, weight, has_own_data_key, is_shared, check };
            on_record(id, Some(&cached))?;
            if let Some(shared) = &shared {
                shared.insert_if_not_full(&cached);
                return Ok(());
            }
            let mut index = self.index.write();
            // As in `open_cached_record`, do not cache a result that may be stale.
            if (index.version, self.key_cache_generation()) == before {
                index.cache_if_not_full(id, cached);
            }
            Ok(())
        })
    }

    /// Like `open_record`, for a record already loaded with its keys and terms. CKA_TRUSTED is only accurate if
    /// `load_trust` is set.
    fn decrypt_row(
        &self,
        store: &Store,
        login: Option<&Arc<Login>>,
        row: &RecordRow,
        load_trust: bool,
    ) -> Result<Option<DecryptedObject>> {
        let header = row.record.header;
        let private = header.owner != Id::NONE;
        let grantee = login.filter(|_| private).map_or(Id::NONE, |login| login.user);
        if !policy::may_see(login, true, private) {
            return Ok(None);
        }
        let object = if private {
            let wrapped = row.keys.iter().find(|(one, _)| *one == grantee);
            let (Some(login), Some((_, wrapped))) = (login, wrapped) else { return Ok(None) };
            decrypt_within_limit(
                store,
                &row.record,
                BodyKey::Data(&open_data_key(login, header.id, wrapped)?),
            )?
        } else {
            decrypt_within_limit(store, &row.record, BodyKey::Seal)?
        };
        let has = |term: &_| Ok(store.row_has_term(row, header.owner, term));
        let object = trusted::obey_withdrawals(store, object)?;
        let object = if load_trust { trusted::apply_trust_with(&header, object, has)? } else { object };
        let object = self.apply_restrictions(store, login, &header, object, BucketCheck::StoredElements)?;
        Ok(object.map(|object| DecryptedObject { header, grantee, key: Arc::new(Key::new(object)) }))
    }
}
