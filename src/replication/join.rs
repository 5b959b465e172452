//! How a new host joins a cluster: it writes a join request to etcd, and an officer on an existing member writes the
//! response. An invited host asks a member's service instead, which calls [`change_members`].

use super::error::ReplicationError;
use super::etcd_client::{EtcdClient, EtcdError};
use super::replica::Replica;
use super::versions::FEATURE_LEVEL;
use super::{block_on, recognition, wire};
use crate::error::ReplicationResult;
use std::time::{Duration, Instant};
use strongroom_base::error::Error;
use strongroom_model::Id;
use strongroom_model::config::ClusterConfig;
use strongroom_store::{ReadRecords, RecordKind, ReplicationPosition};
use strongroom_token::{Access, JoinApproval, JoinRequest, Token};
use tokio::time::sleep;

/// How often a joining host polls for the response.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long a request is retried while etcd is unavailable.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a new host waits for the members to sign a removed host's records again, while they make no progress. A
/// record that no member has is never signed again.
const RESIGNING_TIMEOUT: Duration = Duration::from_secs(10);

fn run_etcd_request<T>(
    future: impl Future<Output = std::result::Result<T, EtcdError>>,
) -> ReplicationResult<T> {
    Ok(block_on(future)??)
}

/// Polls etcd until `query` returns a value, or returns `None` after `timeout`. Reconnects if the etcd member becomes
/// unavailable.
async fn poll_until_some<T>(
    config: &ClusterConfig,
    timeout: Duration,
    mut query: impl AsyncFnMut(&mut EtcdClient) -> ReplicationResult<Option<T>>,
) -> ReplicationResult<Option<T>> {
    let (mut connected, since) = (None, Instant::now());
    loop {
        let response = async {
            let client = match &mut connected {
                Some(client) => client,
                none => none.insert(EtcdClient::connect(config).await?),
            };
            query(client).await
        };
        let (response, in_time) = (response.await, since.elapsed() < timeout);
        match response {
            Ok(None) if in_time => {}
            Err(ReplicationError::Etcd(EtcdError::Unavailable(_))) if in_time => connected = None,
            response => return response,
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Publishes a join request and waits for the response. Returns `None` if none arrives in time.
pub fn request_to_join(
    config: &ClusterConfig,
    request: &JoinRequest,
    timeout: Duration,
) -> ReplicationResult<Option<Vec<u8>>> {
    let fingerprint = request.fingerprint();
    let (request_key, response) = (
        wire::join_request_key(&config.prefix, &fingerprint),
        wire::join_response_key(&config.prefix, &fingerprint),
    );
    let level_key = wire::join_level_key(&config.prefix, &fingerprint);
    block_on(async {
        let mut client = EtcdClient::connect(config).await?;
        // The level has a key of its own, because older members ignore a request of another format.
        client.put(level_key.clone(), FEATURE_LEVEL.to_le_bytes().to_vec()).await?;
        client.put(request_key.clone(), request.encode()).await?;
        drop(client);
        let found = poll_until_some(config, timeout, async |client| Ok(client.get(&response).await?)).await?;
        poll_until_some(config, RETRY_TIMEOUT, async |client| {
            client.delete(request_key.clone()).await?;
            client.delete(level_key.clone()).await?;
            Ok(Some(client.delete(response.clone()).await?))
        })
        .await?;
        Ok(found.map(|found| found.value))
    })?
}

/// Lists the pending join requests.
pub fn list_pending_join_requests(config: &ClusterConfig) -> ReplicationResult<Vec<JoinRequest>> {
    let found = run_etcd_request(async {
        EtcdClient::connect(config).await?.get_prefix(&wire::join_requests_prefix(&config.prefix)).await
    })?;
    let request = |kv: super::etcd_messages::KeyValue| {
        let request = JoinRequest::decode(&kv.value)?;
        // Ignore a request that is stored under an etcd key that does not match its fingerprint.
        (wire::join_request_key(&config.prefix, &request.fingerprint()) == kv.key).then_some(request)
    };
    Ok(found.kvs.into_iter().filter_map(request).collect())
}

/// Returns whether the host that waits with this request is too old for the token. Older builds publish no level.
pub fn is_host_too_old(
    token: &Token,
    config: &ClusterConfig,
    request: &JoinRequest,
) -> ReplicationResult<bool> {
    let required = token.level_required_to_join()?;
    if required == 0 {
        return Ok(false);
    }
    let key = wire::join_level_key(&config.prefix, &request.fingerprint());
    let level = run_etcd_request(async { EtcdClient::connect(config).await?.get(&key).await })?;
    Ok(level.and_then(|level| level.value.try_into().ok()).map_or(0, u32::from_le_bytes) < required)
}

/// Admits a new host to the cluster on an officer's approval. The host's member record is written to etcd before the
/// join response, so all members know the host before it writes anything. An interrupted call can be repeated, and then
/// returns the same confirmation code.
pub fn approve_join_request(
    token: &Token,
    config: &ClusterConfig,
    access: Access<'_>,
    request: &JoinRequest,
    as_clone: bool,
) -> ReplicationResult<JoinApproval> {
    token.catch_up_for_act()?;
    let mut host = Replica::new(token, &config.prefix)?;
    block_on(async {
        let mut client = EtcdClient::connect(config).await?;
        recognition::refresh_members_and_check_recognised(&mut host, &mut client).await?;
        let welcome = match as_clone {
            true => token.approve_clone(access, request)?,
            false => token.approve_join(access, request)?,
        };
        host.send_membership_changes(&mut client).await?;
        let fingerprint = request.fingerprint();
        if client.get(&wire::join_request_key(&config.prefix, &fingerprint)).await?.is_some() {
            client.put(wire::join_response_key(&config.prefix, &fingerprint), welcome.sealed.clone()).await?;
        }
        Ok(welcome)
    })?
}

/// Reads the current members from etcd, and fails if etcd has no quorum or the members would reject this host's writes.
/// Then runs `change`, and writes the member records that it has added to etcd.
pub fn change_members<T>(
    token: &Token,
    config: &ClusterConfig,
    timeout: Duration,
    change: impl FnOnce() -> Result<T, Error>,
) -> ReplicationResult<T> {
    let mut host = Replica::new(token, &config.prefix)?;
    let steps = async {
        let mut client = EtcdClient::connect(config).await?;
        recognition::refresh_members_and_check_recognised(&mut host, &mut client).await?;
        let result = change()?;
        host.send_membership_changes(&mut client).await?;
        Ok(result)
    };
    let timed_out = || EtcdError::Unavailable("no response in time".into()).into();
    block_on(async { tokio::time::timeout(timeout, steps).await.unwrap_or_else(|_| Err(timed_out())) })?
}

/// Waits until an existing member has signed the new host's member record in etcd, which the other members require
/// before they accept the host. Returns false if that does not happen within `timeout`.
pub fn wait_until_admitted(
    config: &ClusterConfig,
    token: Id,
    host: Id,
    timeout: Duration,
) -> ReplicationResult<bool> {
    let key = wire::EtcdKeys::new(&config.prefix, token).key_for(RecordKind::Member, host);
    block_on(async {
        let known = poll_until_some(config, timeout, async |client| {
            let found = client.get(&key).await?;
            Ok(found.filter(|found| found.value.get(..16) != Some(&host.0)))
        });
        Ok(known.await?.is_some())
    })?
}

/// Returns whether etcd already has data for this token under the configured key prefix, for example from an earlier
/// cluster.
pub fn has_token_data(config: &ClusterConfig, token: Id) -> ReplicationResult<bool> {
    let keys = wire::EtcdKeys::new(&config.prefix, token);
    run_etcd_request(async {
        let mut client = EtcdClient::connect(config).await?;
        for prefix in [keys.members_prefix(), keys.records_prefix()] {
            if client.has_prefix(&prefix).await? {
                return Ok(true);
            }
        }
        Ok(false)
    })
}

/// Does the initial full sync of a new host. `progress` receives the number of records read, and the total.
///
/// Soon after a removal, etcd still has records with the removed host's signature. This function then calls `on_wait`
/// with a message, and waits until the members have signed them again.
pub fn run_initial_sync(
    token: &Token,
    config: &ClusterConfig,
    progress: &mut dyn FnMut(u64, u64),
    on_wait: &dyn Fn(&str),
) -> ReplicationResult<()> {
    let mut host = Replica::new(token, &config.prefix)?;
    let (mut missing, mut since) = (0, Instant::now());
    block_on(async {
        loop {
            let read = poll_until_some(config, RETRY_TIMEOUT, async |client| {
                host.catch_up(client, progress).await.map(Some)
            });
            read.await?;
            let store = &host.member.store;
            let before = std::mem::replace(&mut missing, host.etcd.signed_by_removed.len());
            since = if missing == before { since } else { Instant::now() };
            let is_usable = !host.etcd.signed_by_removed.contains_key(&store.token_id());
            let is_rotating = missing > 0 && store.ring().epochs.len() > 1;
            if is_usable && (!is_rotating || since.elapsed() >= RESIGNING_TIMEOUT) {
                return Ok(());
            }
            if since.elapsed() >= RETRY_TIMEOUT {
                // A host that has read nothing may repeat the command.
                host.save_position(ReplicationPosition::default())?;
                let reason =
                    "no member has signed the records of a removed host again; their agents must be running";
                return Err(Error::FunctionFailed.because(reason).into());
            }
            if before == 0 {
                on_wait("Waiting for the members to re-encrypt the records of a removed host.");
            }
            sleep(POLL_INTERVAL).await;
        }
    })?
}
