//! Bulk reads for listings and searches. Records are loaded in batches, and each user name is looked up only once.

use crate::store::{BodyKey, Kind, ReadRecords, RecordRow, Store, unless_altered};
use crate::token::objects::find::searchable;
use crate::token::objects::handles::Cached;
use crate::token::objects::sharing::{self, People};
use crate::token::objects::trusted;
use crate::token::records::login::open_data_key;
use crate::token::records::object::Opened;
use crate::token::records::user_keys;
use crate::token::{Access, Login, TRIES, Token, policy};
use cryptoki_sys::CKA_TRUSTED;
use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::mechanism::Key;
use strongroom_model::object::{AttributeType, Object, Template, Value};
use strongroom_model::token::{Answers, Page};

/// Below this many uncached records, each is loaded individually instead of in a batch.
const MANY: usize = 32;

impl Token {
    /// Returns one page of attributes of the matching token objects that the caller may see, in no particular order.
    /// The page covers at most `limit` objects whose ids are greater than `after`. Nothing is cached. A damaged object
    /// is logged and skipped.
    pub fn list(
        &self,
        access: Access<'_>,
        template: &Template,
        kinds: &[AttributeType],
        (after, most): (Id, usize),
    ) -> Result<Page> {
        let (holder_changes, plain) = sharing::split(template.clone());
        let store = self.looked()?;
        let mut page = Page::default();
        for _ in 0..TRIES {
            let version = store.data_version()?;
            let mut ids = self.candidates(&store, access, &plain)?;
            if after != Id::NONE || ids.len() > most {
                ids.retain(|id| *id > after);
                // Only this page is sorted: a token of a million keys has some sixty pages.
                if ids.len() > most {
                    ids.select_nth_unstable(most);
                }
                let length = most.min(ids.len());
                ids[..length].sort_unstable();
            }
            page = Page { more: ids.len().saturating_sub(most), ..Page::default() };
            ids.truncate(most);
            (page.looked, page.last) = (ids.len(), ids.last().copied().unwrap_or_default());
            self.list_once(&store, access, (&plain, &holder_changes), kinds, (ids, &mut page.rows))?;
            // Retry if the file changed, so that a concurrent rotation that moves a label cannot make a search for it
            // come up empty.
            if template.is_empty() || version == store.data_version()? {
                break;
            }
        }
        Ok(page)
    }

    fn list_once(
        &self,
        store: &Store,
        access: Access<'_>,
        (template, holder_changes): (&Template, &Template),
        kinds: &[AttributeType],
        (ids, rows): (Vec<Id>, &mut Vec<Answers>),
    ) -> Result<()> {
        let names = RefCell::new(HashMap::new());
        let name = |id: Id| {
            if let Some(name) = names.borrow().get(&id) {
                return Ok(String::clone(name));
            }
            let name = self.name_of(id)?;
            names.borrow_mut().insert(id, name.clone());
            Ok(name)
        };
        // An officer's trust in a key is stored outside its record and costs two hashes to look up, so read it only on
        // request.
        let trust = kinds.contains(&CKA_TRUSTED) || template.iter().any(|(kind, _)| *kind == CKA_TRUSTED);
        store.load_many(Kind::Object, ids, &mut |_, row| {
            let Some((row, _)) = unless_altered(row)? else { return Ok(()) };
            let Some(opened) = unless_altered(self.open_row(store, access.login, &row, trust))? else {
                return Ok(());
            };
            let holders = |_| Ok(row.keys.iter().map(|(holder, _)| *holder).collect());
            let people = People { holders: &holders, name: &name };
            let read = |kind| self.attribute_by(access, (Some(&opened), &opened.key), kind, &people);
            let same =
                |(kind, wanted): &(AttributeType, Value)| read(*kind).is_ok_and(|value| value.same(wanted));
            if searchable(access, &opened.key, Some(&opened), template) && holder_changes.iter().all(same) {
                rows.push(kinds.iter().map(|kind| read(*kind)).collect());
            }
            Ok(())
        })
    }

    /// Decrypts records for the caller and passes each to `on_record`, with `None` if it is gone, damaged or not
    /// visible to the caller.
    pub(super) fn open_all(
        &self,
        store: &Store,
        login: Option<&Arc<Login>>,
        ids: Vec<Id>,
        take: &mut dyn FnMut(Id, Option<&Cached>) -> Result<()>,
    ) -> Result<()> {
        let before = (self.index.read().version, self.generation());
        let mut unknown = Vec::new();
        for id in ids {
            // Release the lock before calling `on_record`, which may need it.
            let known = self.index.read().opened(id).cloned();
            match known.filter(|known| known.opened.seen_by(login)) {
                Some(known) => take(id, Some(&known))?,
                None => {
                    unknown.try_reserve(1).map_err(|_| Error::HostMemory)?;
                    unknown.push(id);
                }
            }
        }
        if unknown.len() < MANY {
            let open = |id| take(id, unless_altered(self.open_cached(store, login, id))?.as_ref());
            return unknown.into_iter().try_for_each(open);
        }
        store.load_many(Kind::Object, unknown, &mut |id, stored| {
            let Some((stored, row)) = unless_altered(stored)? else { return take(id, None) };
            let Some(opened) = unless_altered(self.open_row(store, login, &stored, true))? else {
                return take(id, None);
            };
            let has_own_data_key = stored
                .keys
                .iter()
                .any(|(holder, wrapped)| *holder == opened.holder && user_keys::is_own(wrapped));
            let cached = Cached { opened, row, has_own_data_key };
            take(id, Some(&cached))?;
            let mut index = self.index.write();
            // As in `open_cached`, do not cache a result that may be stale.
            if (index.version, self.generation()) == before {
                index.keep_found(id, cached);
            }
            Ok(())
        })
    }

    /// Like `open_record`, for a record already loaded with its keys and terms. CKA_TRUSTED is only accurate if
    /// `load_trust` is set.
    fn open_row(
        &self,
        store: &Store,
        login: Option<&Arc<Login>>,
        row: &RecordRow,
        trust: bool,
    ) -> Result<Option<Opened>> {
        let header = row.record.header;
        let private = header.owner != Id::NONE;
        let holder = login.filter(|_| private).map_or(Id::NONE, |login| login.user);
        if !policy::may_see(login, true, private) {
            return Ok(None);
        }
        let body = if private {
            let wrapped = row.keys.iter().find(|(one, _)| *one == holder);
            let (Some(login), Some((_, wrapped))) = (login, wrapped) else { return Ok(None) };
            store.open_body(&row.record, BodyKey::Data(&open_data_key(login, header.id, wrapped)?))?
        } else {
            store.open_body(&row.record, BodyKey::Seal)?
        };
        let has = |term: &_| Ok(store.row_has_term(row, header.owner, term));
        let object = Object::decode(&body)?;
        let object = if trust { trusted::seen_by(&header, object, has)? } else { object };
        let object = self.restricted(store, login, (&header, object))?;
        Ok(object.map(|object| Opened { header, holder, key: Arc::new(Key::new(object)) }))
    }
}
