//! This host's view of etcd: how far it has read, and what it has skipped.

use super::etcd_state::EtcdState;
use super::history::History;
use super::wire::Refusal;
use std::collections::{BTreeMap, HashMap, HashSet};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_token::store::{Position, Store};

pub struct EtcdView {
    /// Everything up to this position has been read. The token file may still store an earlier position.
    pub position: Position,
    /// The newest value that etcd is known to have. The token file may still store an older one.
    pub newest: Option<EtcdState>,
    /// The modification revision of each record in etcd.
    pub known: HashMap<Id, i64>,
    /// For each member, the signer of its record in etcd. A host that does not know the signer cannot accept the
    /// member.
    pub vouchers: BTreeMap<Id, Id>,
    /// Records that are not sent, because etcd rejects them or has a value for them that this host cannot validate yet.
    pub skipped: HashSet<Id>,
    /// A value from an unknown signer was skipped. When a new member appears, which may be that signer, a full resync
    /// follows.
    pub strangers: bool,
    /// A value of an unknown epoch was skipped. When the epoch's secret arrives, a full resync follows.
    pub later: bool,
    /// A value was skipped for one of the two reasons above, or because its format is from a newer version. The token
    /// file records this until the next full resync, since another process may be able to accept the value.
    pub left_out: bool,
    pub read_again: bool,
    /// A later epoch whose secret this host has not received.
    pub missing_epoch: Option<u32>,
    /// An officer on another member removed this host.
    pub removed: bool,
    pub history: History,
}

impl EtcdView {
    pub fn new(store: &Store) -> Result<EtcdView> {
        Ok(EtcdView {
            position: store.position()?,
            newest: EtcdState::load(store)?,
            known: HashMap::new(),
            vouchers: BTreeMap::new(),
            skipped: HashSet::new(),
            strangers: false,
            later: false,
            left_out: false,
            read_again: false,
            missing_epoch: None,
            removed: false,
            history: History::default(),
        })
    }

    /// Remembers a value in etcd, if it is the newest seen so far.
    pub fn note_value(&mut self, key: &[u8], value: &[u8], revision: i64) {
        if self.newest.as_ref().is_none_or(|newest| newest.revision < revision) {
            self.newest = Some(EtcdState::new(key, value, revision));
        }
    }

    /// Records that a value was rejected, if it may become acceptable later.
    pub fn leave_out(&mut self, refusal: &Refusal) {
        self.strangers |= matches!(refusal, Refusal::Stranger(_));
        self.left_out |= matches!(refusal, Refusal::Stranger(_) | Refusal::Later(_) | Refusal::Newer);
        if let Refusal::Later(epoch) = refusal {
            self.later = true;
            self.missing_epoch = self.missing_epoch.max(Some(*epoch));
        }
    }
}
