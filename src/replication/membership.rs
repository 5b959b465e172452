//! This host's identity in its cluster, and the signature verification keys of all members.

use super::wire::{self, EtcdKeys, MemberSigner, ValueRejection};
use std::collections::BTreeMap;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_store::{ReadRecords, RecordRow, Store, WriteTransaction};
use strongroom_token::Token;
use strongroom_token::cluster::members;
use strongroom_token::records::host;

pub(crate) struct Membership<'a> {
    pub token: &'a Token,
    pub store: Arc<Store>,
    pub signer: MemberSigner,
    /// Each member's public key for verifying its signatures.
    pub(crate) signers: BTreeMap<Id, [u8; 32]>,
    pub(crate) etcd_keys: EtcdKeys,
}

impl<'a> Membership<'a> {
    /// Loads the membership from the token file. Returns `ActionProhibited` if the token is not a member of a cluster,
    /// or this host was removed from it.
    pub(crate) fn new(token: &'a Token, prefix: &str) -> Result<Membership<'a>> {
        let store = token.store()?;
        let none = || Error::ActionProhibited.because("this token is not a member of a cluster");
        if token.was_removed_from_cluster()? {
            return Err(Error::ActionProhibited.because("this host was removed from its cluster"));
        }
        let (id, key) = (store.member_id()?.ok_or_else(none)?, host::signing_key(&store)?.ok_or_else(none)?);
        let signers = members::signing_keys_by_member(token.members()?);
        let etcd_keys = EtcdKeys::new(prefix, store.token_id());
        Ok(Membership { token, store, signer: MemberSigner { id, key }, signers, etcd_keys })
    }

    /// Returns whether the token file still has the identity that was loaded. It does not if the token was recreated,
    /// or has left the cluster.
    pub(crate) fn is_valid(&self) -> bool {
        self.store.still_holds_opened_token().inspect_err(Error::log).unwrap_or(false)
            && self
                .store
                .member_id()
                .inspect_err(Error::log)
                .is_ok_and(|member| member == Some(self.signer.id))
    }

    /// Runs a write transaction for replication. Such a transaction stores records received from other members, or
    /// tracks which records they already have.
    pub(crate) fn write<T>(&self, f: impl FnOnce(&mut WriteTransaction<'_>) -> Result<T>) -> Result<T> {
        self.token.write_replicated_changes(&self.store, self.signer.id, f)
    }

    /// Verifies and decrypts the record that a member wrote under this etcd key.
    pub(crate) fn unpack_record(
        &self,
        key: &[u8],
        value: &[u8],
    ) -> std::result::Result<RecordRow, ValueRejection> {
        wire::unpack_record(&self.store, &self.signers, &self.etcd_keys, key, value)
    }
}
