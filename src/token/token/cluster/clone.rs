//! Cluster cloning. A clone is a second cluster with the same content, but separate members and a separate etcd.
//!
//! Both clusters have the same token id and secrets, so each can decrypt the other's records (`replicate.rs`). They
//! share no member, so each rejects what the other's members sign. Nothing is replicated between them automatically.

use crate::audit::{Event, Note};
use crate::store::{Change, Store};
use crate::token::Token;
use crate::token::cluster::members::{check_name, drop_members, first_member};
use crate::token::records::{client, host};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};

/// Takes this file out of its cluster. The host gets a new identity, which no member has seen.
pub(in crate::token) fn leave(change: &mut Change<'_>) -> Result<()> {
    change.disband()?;
    drop_members(change)?;
    client::replace(change, &[])?;
    let host = host::make(change)?;
    change.enter(Note::of(Event::ApplianceMade).detail("appliance", host.fingerprint()))
}

/// Makes this host the first member of a new cluster, in a token file that has left its previous cluster.
pub(in crate::token) fn founded(change: &mut Change<'_>, name: &str) -> Result<()> {
    let host = host::own(change)?;
    first_member(change, host, name)?;
    change.enter(Note::of(Event::ClusterCloned).object(host.id))
}

impl Token {
    /// Creates this token as a copy of another token file. This host, called `name`, becomes the first member of a new
    /// cluster.
    ///
    /// No approval is needed: a caller that has opened the other file already has its seal key. If that file was
    /// downloaded from a cluster, an officer of that cluster approved it ([`Token::approve_clone`]). Fails with
    /// `ActionProhibited` if this token already exists.
    pub fn clone_of(&self, other: &Token, name: &str) -> Result<()> {
        check_name(name)?;
        if self.is_made() {
            return Err(Error::ActionProhibited.because("there is a token already"));
        }
        let made = Store::copy(&self.config, &*other.store()?, |change| {
            leave(change)?;
            founded(change, name)
        })?;
        self.replace_store(Some(Arc::new(made)));
        Ok(())
    }
}
