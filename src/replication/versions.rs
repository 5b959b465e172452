//! Finds cluster members whose build is too old to enforce newer access restrictions, such as those on retired key
//! versions.
//!
//! Each member publishes a feature level in its status. This host caches the levels in its token file, because a
//! command that revokes a right must list such members without waiting for etcd. The cache is advisory: no permission
//! depends on it.

use super::etcd_messages::KeyValue;
use super::host_status::HostStatus;
use super::membership::Membership;
use std::collections::BTreeMap;
use strongroom_base::error::{Result, without_error_logging};
use strongroom_token::Token;
use strongroom_token::store::{ReadRecords, Store};

/// The feature level of this build, which says what restrictions it enforces. Raise it when a build begins to enforce a
/// restriction that earlier builds ignore.
///
/// | level | enforces |
/// |---|---|
/// | 0 | Unknown: such builds publish no level. They may ignore a restriction on a key's retired versions, and keep logins after a lock. |
/// | 1 | Restrictions hold for all versions of a key. A lock, logout or revocation ends every earlier login. |
pub const FEATURE_LEVEL: u32 = 1;

/// The name under which the token file caches the other members' feature levels, as a JSON object keyed by member id.
const FEATURE_LEVEL_CACHE_NAME: &str = "member-levels";

type FeatureLevels = BTreeMap<String, u32>;

/// The names of the other cluster members whose builds might be too old to enforce this build's access restrictions.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct OutdatedMembers {
    /// Members whose last status had a lower feature level than this build's.
    pub older: Vec<String>,
    /// Members whose status this host has never seen.
    pub unknown: Vec<String>,
}

/// Returns the cluster members whose builds might be too old to enforce this build's access restrictions. Uses cached
/// feature levels, and does not contact etcd. The result is empty if the token is not in a cluster.
pub fn outdated(token: &Token) -> Result<OutdatedMembers> {
    let mut outdated = OutdatedMembers::default();
    let Some(own) = token.member_id()? else { return Ok(outdated) };
    if token.was_removed_from_cluster()? {
        return Ok(outdated);
    }
    let levels = load_cached_levels(&*token.store()?)?;
    for member in token.members()?.into_iter().filter(|member| member.id != own) {
        match levels.get(&member.id.to_string()) {
            None => outdated.unknown.push(member.name),
            Some(level) if *level < FEATURE_LEVEL => outdated.older.push(member.name),
            Some(_) => {}
        }
    }
    Ok(outdated)
}

/// Stores the feature levels from the members' statuses in the token file, if they have changed. Failures such as a
/// full disk are ignored, because they must not stop replication. The next call retries.
pub(crate) fn cache_feature_levels(own: &Membership<'_>, statuses: &[KeyValue]) {
    let _ = without_error_logging(|| {
        let (before, mut levels) = (load_cached_levels(&own.store)?, FeatureLevels::new());
        for member in own.signers.keys().filter(|member| **member != own.signer.id) {
            let id = member.to_string();
            let published =
                HostStatus::find_published(own, statuses, *member).map(|(_, status)| status.feature_level);
            // Keep the cached level if the member's status cannot be decrypted, which happens briefly during a cluster
            // key rotation.
            levels.extend(published.or(before.get(&id).copied()).map(|level| (id, level)));
        }
        if levels == before {
            return Ok(());
        }
        own.write(|change| {
            change.set_local_value(FEATURE_LEVEL_CACHE_NAME, &serde_json::to_vec(&levels).unwrap_or_default())
        })
    });
}

fn load_cached_levels(store: &Store) -> Result<FeatureLevels> {
    Ok(store
        .local_value(FEATURE_LEVEL_CACHE_NAME)?
        .and_then(|row| serde_json::from_slice(&row).ok())
        .unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_cluster::TestCluster;
    use crate::wire;
    use strongroom_model::config::ResetPolicy;

    #[test]
    fn member_is_outdated_until_it_publishes_a_feature_level() {
        let hosts = TestCluster::new(ResetPolicy::Keeps);
        let [here, other] = [0, 1].map(|host| Membership::new(&hosts.tokens[host], "here/").unwrap());
        let after = |status: Option<&[u8]>| {
            let key = other.etcd_keys.status_key(other.signer.id);
            let value = status
                .map(|status| wire::encrypt_and_sign(&other.store, &other.signer, &key, status).unwrap());
            cache_feature_levels(
                &here,
                value.map(|value| KeyValue { key, value, ..KeyValue::default() }).as_slice(),
            );
            let found = outdated(here.token).unwrap();
            (found.older.len(), found.unknown.len())
        };
        assert_eq!(after(None), (0, 2));
        assert_eq!(after(Some(br#"{"revision":1}"#)), (1, 1));
        assert_eq!(after(None), (1, 1), "the last level stays");
        let present = serde_json::to_vec(&HostStatus::collect(other.token, &other.store).unwrap()).unwrap();
        assert_eq!(after(Some(&present)), (0, 1));
    }
}
