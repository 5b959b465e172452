//! Whose a backup is. Clones of a token have its id and may have their backups in the same folder, so the id alone
//! does not say it.
//!
//! A header names the host that made the backup, by its identity (AU), which no clone shares. The members of a cluster
//! have the same content, so each knows the others' backups as its own. Older versions named no host: the audit log
//! tells which of their backups this file made. When in doubt, a backup is another host's, and stays.

use super::header::Header;
use crate::audit::{Entry, Event, hash};
use crate::store::{Kind, ReadRecords, Store};
use crate::token::Token;
use crate::token::audit::entries;
use crate::token::records::host::{self, Appliance};
use std::cell::OnceCell;
use std::collections::BTreeSet;
use strongroom_base::error::Result;
use strongroom_base::format::hex;
use strongroom_model::Id;

/// Who made a backup, as seen from a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Maker {
    /// This host, or another member of its cluster.
    Own,
    /// Another host, from a state that this token had: it was restored from this backup or a later one. Or an older
    /// version made the backup, and nobody can tell where.
    Earlier,
    /// A clone of this token, which has gone its own way since.
    Clone,
    /// Another token.
    Stranger,
}

impl Maker {
    /// Whether the backup shows this token as it was once.
    pub fn is_of_this_token(self) -> bool {
        matches!(self, Maker::Own | Maker::Earlier)
    }
}

/// What tells a token's own backups from others.
pub(super) struct Makers<'a> {
    store: &'a Store,
    own: Option<Appliance>,
    /// This host and the other members of its cluster.
    hosts: BTreeSet<String>,
    is_member: bool,
    /// The entry of the audit log with which this host's identity begins.
    begins: OnceCell<Option<u64>>,
}

impl<'a> Makers<'a> {
    pub fn of(token: &Token, store: &'a Store) -> Result<Makers<'a>> {
        let own = host::load(store).ok().flatten();
        let is_member = store.member_id()?.is_some() && !token.was_removed()?;
        let members = if is_member { store.list(Kind::Member)? } else { Vec::new() };
        let ids = members.iter().map(|member| member.id).chain(own.map(|host| host.id));
        let hosts = ids.map(|id: Id| id.to_string()).collect();
        Ok(Makers { store, own, hosts, is_member, begins: OnceCell::new() })
    }

    pub fn maker(&self, header: &Header) -> Result<Maker> {
        if !header.is_of(self.store.token_id()) {
            return Ok(Maker::Stranger);
        }
        if let Some(host) = &header.host
            && self.hosts.contains(host)
        {
            return Ok(Maker::Own);
        }
        // Whether the log here has the last entry of the backup's log. `None`: it has none with this number.
        let line = self.store.lines(header.sequence, 1)?.pop().filter(|(at, _)| *at == header.sequence);
        let same = line.map(|(_, line)| line.is_some_and(|line| hex(&hash(&line)) == header.hash));
        Ok(match (&header.host, same) {
            (None, Some(true)) if self.begins()?.is_some_and(|at| at <= header.sequence) => Maker::Own,
            (_, Some(true)) => Maker::Earlier,
            // Each member of a cluster has a log of its own.
            (None, same) if self.is_member || same.is_none() => Maker::Earlier,
            _ => Maker::Clone,
        })
    }

    /// No other host has an entry of the log after this one. `None` if the log does not tell.
    fn begins(&self) -> Result<Option<u64>> {
        if let Some(known) = self.begins.get() {
            return Ok(*known);
        }
        let found = self.own.map_or(Ok(None), |own| self.beginning_of(own))?;
        Ok(*self.begins.get_or_init(|| found))
    }

    fn beginning_of(&self, own: Appliance) -> Result<Option<u64>> {
        let (fingerprint, id) = (own.fingerprint(), own.id.to_string());
        let begins = |entry: &Entry| {
            entry.details.get("appliance") == Some(&fingerprint)
                || entry.event == Event::ClusterJoined.name() && entry.objects.contains(&id)
        };
        let mut found = None;
        entries(self.store, 1, &mut |at, entry| {
            found = begins(entry).then_some(at);
            found.is_none()
        })?;
        Ok(found)
    }
}
