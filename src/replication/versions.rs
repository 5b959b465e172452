//! Keeps the token file's cache of the members' [`feature_levels`] up to date.

use super::etcd_messages::KeyValue;
use super::host_status::HostStatus;
use super::membership::Membership;
use strongroom_base::error::Result;
use strongroom_token::Token;
use strongroom_token::replica::feature_levels::{self, FeatureLevels};
pub use strongroom_token::replica::feature_levels::{
    FEATURE_LEVEL, MembersBelowLevel, REVOCATION_LEVEL, WITHDRAWN_USAGES_LEVEL,
};

/// Returns the cluster members whose builds might be below the feature `level`. Uses cached feature levels, and
/// does not contact etcd. The result is empty if the token is not in a cluster.
pub fn outdated(token: &Token, level: u32) -> Result<MembersBelowLevel> {
    feature_levels::find_members_below(&*token.store()?, token.member_id()?, level)
}

/// Stores the feature levels from the members' statuses in the token file, if they have changed. Failures such as a
/// full disk are ignored, because they must not stop replication. The next call retries.
pub(crate) fn cache_feature_levels(own: &Membership<'_>, statuses: &[KeyValue]) {
    let cache = || {
        let (before, mut levels) = (feature_levels::load_cached(&*own.store)?, FeatureLevels::new());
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
        own.write(|change| feature_levels::save_cached(change, &levels))
    };
    let _ = cache();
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
            let found = outdated(here.token, REVOCATION_LEVEL).unwrap();
            (found.older.len(), found.unknown.len())
        };
        assert_eq!(after(None), (0, 2));
        assert_eq!(after(Some(br#"{"revision":1}"#)), (1, 1));
        assert_eq!(after(None), (1, 1), "the last level stays");
        let present = serde_json::to_vec(&HostStatus::collect(other.token, &other.store).unwrap()).unwrap();
        assert_eq!(after(Some(&present)), (0, 1));
    }
}
