//! Detects that etcd was restored from an older snapshot. The host remembers the newest value that it has read from or
//! written to etcd. A restored etcd lacks that value, even if its revision has since overtaken the old one.

use super::etcd_client::{self, EtcdClient, EtcdError};
use super::etcd_messages::KeyValue;
use strongroom_base::error::Result;
use strongroom_crypto::Hash;
use strongroom_store::{ReadRecords, Store, WriteTransaction};

/// The name under which the token file stores a fingerprint of the newest value seen in etcd. The stored bytes are the
/// revision (u64), the first 8 bytes of the value's SHA-256, and the etcd key.
const WITNESS_ROW: &str = "witness";

/// A fingerprint of a value that etcd had at a given revision. If etcd later lacks that value, it may have been
/// restored from an older snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EtcdWitness {
    pub revision: i64,
    /// A truncated hash of the value. Values are encrypted with random salts, so no two are the same.
    hash: [u8; 8],
    key: Vec<u8>,
}

fn truncated_sha256(value: &[u8]) -> [u8; 8] {
    let mut hash = [0; 8];
    hash.copy_from_slice(&Hash::Sha256.digest(value)[..8]);
    hash
}

impl EtcdWitness {
    pub(crate) fn new(key: &[u8], value: &[u8], revision: i64) -> EtcdWitness {
        EtcdWitness { revision, hash: truncated_sha256(value), key: key.to_vec() }
    }

    pub(crate) fn load(store: &Store) -> Result<Option<EtcdWitness>> {
        Ok(store.local_value(WITNESS_ROW)?.as_deref().and_then(Self::decode))
    }

    fn decode(row: &[u8]) -> Option<EtcdWitness> {
        let (revision, rest) = row.split_first_chunk()?;
        let (hash, key) = rest.split_first_chunk()?;
        Some(EtcdWitness { revision: i64::from_le_bytes(*revision), hash: *hash, key: key.to_vec() })
    }

    pub(crate) fn save(&self, change: &mut WriteTransaction<'_>) -> Result<()> {
        change
            .set_local_value(WITNESS_ROW, &[&self.revision.to_le_bytes(), &self.hash[..], &self.key].concat())
    }

    fn matches(&self, stored: Option<&KeyValue>) -> bool {
        stored.is_some_and(|kv| kv.mod_revision == self.revision && truncated_sha256(&kv.value) == self.hash)
    }

    /// Returns whether etcd still has the fingerprinted value, either as the key's current value or in its history.
    /// Returns false if the value was overwritten and its revision has been compacted.
    pub(crate) async fn exists_in(&self, client: &mut EtcdClient) -> etcd_client::Result<bool> {
        let now = client.get(&self.key).await?;
        if self.matches(now.as_ref()) {
            return Ok(true);
        }
        if now.is_some_and(|kv| kv.mod_revision <= self.revision) {
            return Ok(false);
        }
        match client.get_at_revision(&self.key, self.revision).await {
            Ok(then) => Ok(self.matches(then.as_ref())),
            Err(EtcdError::Compacted) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_model::config::SlotConfig;

    #[test]
    fn witness_matches_only_same_value_and_revision() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::create(&SlotConfig::for_test(directory.path()), |_| Ok(())).unwrap();
        assert_eq!(EtcdWitness::load(&store).unwrap(), None);
        let witness = EtcdWitness::new(b"here/key", b"value", 7);
        store.write(|change| witness.save(change)).unwrap();
        assert_eq!(EtcdWitness::load(&store).unwrap(), Some(witness.clone()));
        let stored = |value: &[u8], mod_revision| KeyValue {
            key: b"here/key".to_vec(),
            value: value.to_vec(),
            mod_revision,
            version: 1,
        };
        assert!(witness.matches(Some(&stored(b"value", 7))));
        for other in [stored(b"value", 6), stored(b"value", 8), stored(b"other", 7)] {
            assert!(!witness.matches(Some(&other)), "{other:?}");
        }
        assert!(!witness.matches(None));
    }
}
