//! What this host knows of etcd: how far it was read, and what was skipped.

use super::etcd_state::EtcdState;
use super::history::History;
use super::wire::Refusal;
use std::collections::{BTreeMap, HashMap, HashSet};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_token::store::{Position, Store};

pub struct EtcdView {
    /// Everything up to here was read. The file may still have an earlier position.
    pub position: Position,
    /// The newest value that etcd is known to have. The file may still have an older one.
    pub newest: Option<EtcdState>,
    /// The revision at which etcd has each record.
    pub known: HashMap<Id, i64>,
    /// The signer of each member's record in etcd. A host that does not know the signer does not know the member.
    pub vouchers: BTreeMap<Id, Id>,
    /// Records that are not sent: etcd does not accept them, or has a value there that this host cannot judge yet.
    pub skipped: HashSet<Id>,
    /// A value of an unknown signer was skipped. Everything is read again when a new member appears, who may be the
    /// signer.
    pub strangers: bool,
    /// A value of an epoch that is not known here was skipped. Everything is read again when the epoch's secret arrives.
    pub later: bool,
    /// A value was skipped for one of these two reasons, or because only a later version knows its form. The file notes
    /// that until everything was read again, since another process may accept the value.
    pub left_out: bool,
    pub read_again: bool,
    /// A later epoch, whose secret this host did not get.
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

    /// Remembers a value that etcd has, if it is the newest.
    pub fn note_value(&mut self, key: &[u8], value: &[u8], revision: i64) {
        if self.newest.as_ref().is_none_or(|newest| newest.revision < revision) {
            self.newest = Some(EtcdState::new(key, value, revision));
        }
    }

    /// Remembers a refused value, if it may be accepted later.
    pub fn leave_out(&mut self, refusal: &Refusal) {
        self.strangers |= matches!(refusal, Refusal::Stranger(_));
        self.left_out |= matches!(refusal, Refusal::Stranger(_) | Refusal::Later(_) | Refusal::Newer);
        if let Refusal::Later(epoch) = refusal {
            self.later = true;
            self.missing_epoch = self.missing_epoch.max(Some(*epoch));
        }
    }
}
