//! Determines which host created a backup. The token id is not enough: clones of a token share it, and may write their
//! backups to the same directory.
//!
//! The header names the creating host by its appliance user (AU) identity, which clones do not share. Members of a
//! cluster have the same contents, so each treats the others' backups as its own. Older versions did not name the host;
//! for their backups the audit log decides. When in doubt, a backup is attributed to another host, and so is not
//! pruned.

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

/// The origin of a backup, relative to this token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Maker {
    /// This host, or another member of its cluster.
    Own,
    /// Another host, in a state from this token's history: this token was restored from that backup or a later one.
    /// Also used for backups from older versions whose host cannot be determined.
    Earlier,
    /// A clone of this token that has since diverged.
    Clone,
    /// Another token.
    Stranger,
}

impl Maker {
    /// Returns whether the backup is a past state of this token.
    pub fn is_of_this_token(self) -> bool {
        matches!(self, Maker::Own | Maker::Earlier)
    }
}

/// Classifies backups by their origin.
pub(super) struct Makers<'a> {
    store: &'a Store,
    own: Option<Appliance>,
    /// This host and the other members of its cluster.
    hosts: BTreeSet<String>,
    is_member: bool,
    /// Cached sequence number of the audit entry that created this host's identity.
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
        // Whether the local log contains the backup's last entry. `None` if it has no entry with that sequence number.
        let line = self.store.lines(header.sequence, 1)?.pop().filter(|(at, _)| *at == header.sequence);
        let same = line.map(|(_, line)| line.is_some_and(|line| hex(&hash(&line)) == header.hash));
        Ok(match (&header.host, same) {
            (None, Some(true)) if self.begins()?.is_some_and(|at| at <= header.sequence) => Maker::Own,
            (_, Some(true)) => Maker::Earlier,
            // Each cluster member has a separate audit log.
            (None, same) if self.is_member || same.is_none() => Maker::Earlier,
            _ => Maker::Clone,
        })
    }

    /// Returns the sequence number at which this host's identity was created; no other host shares later entries.
    /// `None` if the log does not show it.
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
