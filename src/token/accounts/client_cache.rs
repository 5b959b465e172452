//! A service's cache of its enrolled clients. It follows the token's change log, so that an unchanged client costs no read.

use crate::{Client, Token};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_store::RecordKind;

#[derive(Default)]
pub struct ClientCache {
    /// The store's instance, its data version and the position in its change log, at the last refresh.
    seen: Option<(u32, i64, u64)>,
    /// `None` for a client that is no longer enrolled.
    clients: HashMap<Id, Option<Client>>,
    user_names: HashMap<Vec<Id>, Vec<String>>,
    is_host_removed: bool,
}

impl ClientCache {
    /// Forgets what has changed in the token.
    pub fn refresh(&mut self, token: &Token) -> Result<()> {
        let (store, version) = token.store_with_version()?;
        let seen = self.seen.filter(|(instance, ..)| *instance == store.instance_id());
        if seen.is_some_and(|(_, known, _)| known == version) {
            return Ok(());
        }
        let changes = store.changes_since(seen.map_or(u64::MAX, |(.., position)| position))?;
        if seen.is_none() || changes.reset {
            *self = ClientCache::default();
        }
        for (kind, id) in &changes.records {
            self.clients.remove(id);
            // An auditor's record is an object, and any user can take an auditor's name.
            self.user_names.retain(|users, _| *kind == RecordKind::Object && !users.contains(id));
        }
        self.is_host_removed = token.was_removed_from_cluster()?;
        self.seen = Some((store.instance_id(), version, changes.upto));
        Ok(())
    }

    pub fn is_host_removed(&self) -> bool {
        self.is_host_removed
    }

    /// Like [`Token::client`], as of the last refresh or later.
    pub fn client(&mut self, token: &Token, id: Id) -> Result<Option<&Client>> {
        Ok(match self.clients.entry(id) {
            Entry::Occupied(known) => known.into_mut().as_ref(),
            Entry::Vacant(unknown) => unknown.insert(token.client(id)?).as_ref(),
        })
    }

    /// Returns whether [`Token::allowed_user_names`] still returns `names`.
    pub fn has_user_names(&mut self, token: &Token, client: &Client, names: &[String]) -> Result<bool> {
        if self.user_names.get(&client.users).is_some_and(|known| known == names) {
            return Ok(true);
        }
        let current = token.allowed_user_names(client)?;
        let is_same = current == names;
        self.user_names.insert(client.users.clone(), current);
        Ok(is_same)
    }
}
