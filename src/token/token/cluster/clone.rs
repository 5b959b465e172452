//! A clone: a second cluster with the same content, but with members and an etcd of its own. Both have the same token
//! id and secrets, so the records of one open at the other (`replicate.rs`). They have no member in common, so each
//! refuses what the other's members sign. Nothing goes from one to the other by itself.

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

/// Makes this host the first member of a cluster of its own, in a file that left another one.
pub(in crate::token) fn founded(change: &mut Change<'_>, name: &str) -> Result<()> {
    let host = host::own(change)?;
    first_member(change, host, name)?;
    change.enter(Note::of(Event::ClusterCloned).object(host.id))
}

impl Token {
    /// Makes a token where there is none, with everything from another file. This host, called `name`, becomes the
    /// first member of a new cluster. Nobody has to approve: whoever has the other file open has its seal key. If that
    /// file was read from a cluster, an officer there approved it ([`Token::welcome_clone`]). `ActionProhibited`: there
    /// is a token already.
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
