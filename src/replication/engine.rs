//! The etcd client: gRPC with mutual TLS, authentication as the configured user, and the calls that replication needs.
//! It deals in keys, values and revisions, not in records.

use super::connection::{Dial, Traffic};
use super::etcd::*;
pub use super::etcd_errors::Fault;
use super::etcd_errors::{Meaning, fault, meaning};
use super::name_lookup::Names;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use strongroom_model::config::{ClusterConfig, password_in};
use tokio_stream::StreamExt;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

/// How long a request waits without receiving a byte. That time is divided into `TIMEOUT_CHECKS` intervals. A response
/// may take any time, as long as bytes keep arriving.
const PATIENCE: Duration = Duration::from_secs(4);
const LOOKS: u32 = 8;
/// How long it may take to connect to a member of etcd, TLS included.
const CONNECT: Duration = Duration::from_secs(3);
/// The maximum number of re-logins per request. Several may be needed while etcd's users are being changed.
const LOGINS: u32 = 3;
/// The largest message that is accepted, in bytes. etcd's own limit for a request is 1.5 MiB.
const LARGEST: usize = 16 << 20;

pub type Result<T> = std::result::Result<T, Fault>;

/// A connection to one member of etcd.
pub struct Engine {
    /// The member's address, as configured.
    pub endpoint: String,
    /// Counts the bytes of the connection.
    pub traffic: Arc<Traffic>,
    grpc: Grpc<Channel>,
    /// The etcd user name, and the file that holds the password.
    user: Option<(String, PathBuf)>,
    /// The auth token for later requests. `None` if no user is configured or etcd's authentication is disabled.
    token: Option<MetadataValue<Ascii>>,
}

/// A change to a key in etcd. `value` is `None` if the key was deleted.
pub struct Seen {
    pub key: Vec<u8>,
    pub value: Option<Vec<u8>>,
    pub revision: i64,
}

/// A value to write only if its key was last modified at revision `since` (0: if the key does not exist).
pub struct Put {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub since: i64,
}

/// A stream of the changes to a range of keys.
pub struct Watch {
    answers: Streaming<WatchResponse>,
    /// The first changes of a revision whose remaining changes come in the next message.
    begun: Vec<Seen>,
}

fn read(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).map_err(|e| Fault::Refused(format!("{}: {e}", path.display())))
}

/// Returns the `range_end` that selects all keys with this prefix.
fn end_of(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}

impl Engine {
    /// Connects to the first reachable etcd member among the configured endpoints.
    pub async fn connect(config: &ClusterConfig) -> Result<Engine> {
        Self::connect_with(config, Names::ByThread).await
    }

    /// Like `connect`. `names` selects the thread that resolves host names.
    pub async fn connect_with(config: &ClusterConfig, names: Names) -> Result<Engine> {
        let mut last = Fault::CutOff("no endpoint".into());
        for endpoint in &config.endpoints {
            match Self::connect_to(config, endpoint, names).await {
                Ok(engine) => return Ok(engine),
                Err(fault) => last = fault,
            }
        }
        Err(last)
    }

    async fn connect_to(config: &ClusterConfig, endpoint: &str, names: Names) -> Result<Engine> {
        let broken = |e: tonic::transport::Error| Fault::CutOff(format!("{endpoint}: {}", root_of(&e)));
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(read(&config.ca)?))
            .identity(Identity::from_pem(read(&config.certificate)?, read(&config.key)?));
        let reached = Endpoint::from_shared(endpoint.to_owned())
            .and_then(|endpoint| endpoint.tls_config(tls))
            .map_err(broken)?
            .connect_timeout(CONNECT);
        // The timeout includes the TLS handshake: a server that accepts the connection and then stays silent would
        // block us forever.
        let silent = |_| Fault::CutOff(format!("{endpoint}: no answer in {} s", CONNECT.as_secs()));
        let traffic = Arc::default();
        let dial = Dial { names, traffic: Arc::clone(&traffic) };
        let channel = tokio::time::timeout(CONNECT, reached.connect_with_connector(dial)).await;
        let channel = channel.map_err(silent)?.map_err(broken)?;
        let grpc = Grpc::new(channel).max_decoding_message_size(LARGEST);
        let (endpoint, user) = (endpoint.to_owned(), config.user.clone());
        let mut engine = Engine { endpoint, traffic, grpc, user, token: None };
        engine.log_in().await?;
        // This read fails if etcd has no quorum, or if this host lacks read permission.
        engine.get(config.prefix.as_bytes()).await?;
        Ok(engine)
    }

    /// Logs in as the configured user, if there is one. Where etcd's authentication is off, requests need no login.
    async fn log_in(&mut self) -> Result<()> {
        self.token = None;
        let Some((name, file)) = &self.user else { return Ok(()) };
        let password = String::from_utf8_lossy(&password_in(read(file)?)).into_owned();
        let request = AuthenticateRequest { name: name.clone(), password };
        let answer: std::result::Result<AuthenticateResponse, Status> =
            self.ask("/etcdserverpb.Auth/Authenticate", request).await?;
        match answer {
            Ok(answer) => {
                let token =
                    answer.token.parse().map_err(|_| Fault::Refused("an invalid authentication token".into()))?;
                self.token = Some(token);
                Ok(())
            }
            Err(status) if meaning(&status) == Meaning::NoLogin => Ok(()),
            Err(status) => Err(fault(&status)),
        }
    }

    fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    async fn ready(&mut self) -> Result<()> {
        self.grpc.ready().await.map_err(|e| Fault::CutOff(root_of(&e)))
    }

    /// Sends a request and returns the response. Logs in again if the auth token has expired.
    async fn call<Q, A>(&mut self, path: &'static str, message: Q) -> Result<A>
    where
        Q: prost::Message + Clone + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        let mut logins = 0;
        loop {
            let status = match self.ask(path, message.clone()).await? {
                Ok(answer) => return Ok(answer),
                Err(status) => status,
            };
            if meaning(&status) != Meaning::LogIn || logins == LOGINS {
                return Err(fault(&status));
            }
            logins += 1;
            self.log_in().await?;
        }
    }

    /// Sends a request once. The outer error means that the connection failed; the inner one is an error from etcd.
    async fn ask<Q, A>(&mut self, path: &'static str, message: Q) -> Result<std::result::Result<A, Status>>
    where
        Q: prost::Message + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        let (request, traffic) = (self.request(message), Arc::clone(&self.traffic));
        let work = async {
            self.ready().await?;
            let codec = ProstCodec::<Q, A>::default();
            let answer = self.grpc.unary(request, PathAndQuery::from_static(path), codec).await;
            Ok(answer.map(tonic::Response::into_inner))
        };
        patiently(&traffic, work).await
    }

    /// Reads all keys with this prefix, ordered by modification revision.
    pub async fn all(&mut self, prefix: &[u8]) -> Result<RangeResponse> {
        let request = RangeRequest {
            key: prefix.to_vec(),
            range_end: end_of(prefix),
            sort_order: ASCENDING,
            sort_target: BY_REVISION,
            ..RangeRequest::default()
        };
        self.call("/etcdserverpb.KV/Range", request).await
    }

    /// Whether there is a key that begins with `prefix`.
    pub async fn has(&mut self, prefix: &[u8]) -> Result<bool> {
        let (key, range_end) = (prefix.to_vec(), end_of(prefix));
        let request = RangeRequest { key, range_end, limit: 1, ..RangeRequest::default() };
        let found: RangeResponse = self.call("/etcdserverpb.KV/Range", request).await?;
        Ok(!found.kvs.is_empty())
    }

    /// Reads up to `limit` keys with this prefix as of `revision`, in key order starting at `from`. Only includes keys
    /// modified at revision `since` or later.
    pub async fn range(
        &mut self,
        (prefix, from): (&[u8], &[u8]),
        limit: i64,
        since: i64,
        revision: i64,
    ) -> Result<RangeResponse> {
        let request = RangeRequest {
            key: from.to_vec(),
            range_end: end_of(prefix),
            limit,
            revision,
            min_mod_revision: since,
            ..RangeRequest::default()
        };
        self.call("/etcdserverpb.KV/Range", request).await
    }

    /// Reads one key as of a revision.
    pub async fn get_at(&mut self, key: &[u8], revision: i64) -> Result<Option<KeyValue>> {
        let request = RangeRequest { key: key.to_vec(), revision, ..RangeRequest::default() };
        let answer: RangeResponse = self.call("/etcdserverpb.KV/Range", request).await?;
        Ok(answer.kvs.into_iter().next())
    }

    /// Reads the current value of one key.
    pub async fn get(&mut self, key: &[u8]) -> Result<Option<KeyValue>> {
        self.get_at(key, 0).await
    }

    /// Writes a value unconditionally.
    pub async fn put(&mut self, key: Vec<u8>, value: Vec<u8>) -> Result<()> {
        self.call::<_, Acknowledged>("/etcdserverpb.KV/Put", PutRequest { key, value }).await.map(drop)
    }

    pub async fn delete(&mut self, key: Vec<u8>) -> Result<()> {
        self.call::<_, Acknowledged>("/etcdserverpb.KV/DeleteRange", DeleteRequest { key }).await.map(drop)
    }

    /// Discards the history before a revision. Returns [`EtcdError::Compacted`] if that has already happened.
    pub async fn compact(&mut self, revision: i64) -> Result<()> {
        self.call::<_, Acknowledged>("/etcdserverpb.KV/Compact", CompactionRequest { revision })
            .await
            .map(drop)
    }

    /// Writes all values in one transaction, or none if any of the keys has changed. Returns the new revision, or on a
    /// conflict the current value of the first key.
    pub async fn swap(&mut self, puts: Vec<Put>) -> Result<std::result::Result<i64, Option<KeyValue>>> {
        let first = puts.first().map(|put| put.key.clone()).unwrap_or_default();
        let step = |request| Step { request: Some(request) };
        let compare = |put: &Put| Compare {
            result: 0,
            target: MODIFIED,
            key: put.key.clone(),
            with: Some(CompareWith::ModRevision(put.since)),
        };
        let request = TxnRequest {
            compare: puts.iter().map(compare).collect(),
            success: puts
                .into_iter()
                .map(|Put { key, value, .. }| step(Request::Put(PutRequest { key, value })))
                .collect(),
            failure: vec![step(Request::Range(RangeRequest { key: first, ..RangeRequest::default() }))],
        };
        let answer: TxnResponse = self.call("/etcdserverpb.KV/Txn", request).await?;
        if answer.succeeded {
            return Ok(Ok(answer.header.unwrap_or_default().revision));
        }
        let there = answer.responses.into_iter().find_map(|done| match done.response {
            Some(Response::Range(found)) => found.kvs.into_iter().next(),
            _ => None,
        });
        Ok(Err(there))
    }

    /// Returns the size of this member's database, or `None` if only etcd's administrators may query it, as in versions
    /// 3.4.42 and later, 3.5.28 to 3.5.31, and 3.6 before 3.6.12.
    pub async fn status(&mut self) -> Result<Option<StatusResponse>> {
        match self.call("/etcdserverpb.Maintenance/Status", StatusRequest {}).await {
            Err(Fault::Refused(_)) => Ok(None),
            answer => answer.map(Some),
        }
    }

    /// Watches the keys with this prefix, starting at revision `from`. The watch requires a leader, so etcd ends it
    /// when this member is partitioned; otherwise it would silently stall.
    pub async fn watch(&mut self, prefix: &[u8], from: i64) -> Result<Watch> {
        let (key, range_end) = (prefix.to_vec(), end_of(prefix));
        let create = WatchCreate { key, range_end, start_revision: from, fragment: true };
        let order = WatchRequest { order: Some(WatchOrder::Create(create)) };
        // Keep the request stream open: etcd ends the watch when it closes.
        let orders = tokio_stream::iter([order]).chain(tokio_stream::pending());
        let mut request = self.request(orders);
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        self.ready().await?;
        let codec = ProstCodec::<WatchRequest, WatchResponse>::default();
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let opened = tokio::time::timeout(PATIENCE, self.grpc.streaming(request, path, codec)).await;
        let opened = opened.map_err(|_| Fault::CutOff("no answer to a watch".into()))?;
        let watch = |answer: tonic::Response<_>| Watch { answers: answer.into_inner(), begun: Vec::new() };
        opened.map(watch).map_err(|status| fault(&status))
    }
}

impl Watch {
    /// Returns the next changes, in order. The changes of one revision are never split across calls.
    pub async fn next(&mut self) -> Result<Vec<Seen>> {
        let message = self.answers.message().await.map_err(|status| fault(&status))?;
        let message = message.ok_or_else(|| Fault::CutOff("the watch ended".into()))?;
        if message.compact_revision > 0 {
            return Err(Fault::Compacted);
        }
        if message.canceled {
            return Err(Fault::CutOff(format!("the watch was ended: {}", message.cancel_reason)));
        }
        let seen = message.events.into_iter().filter_map(|event| {
            let KeyValue { key, mod_revision, value, .. } = event.kv?;
            Some(Seen { key, value: (event.kind != DELETED).then_some(value), revision: mod_revision })
        });
        let seen = std::mem::take(&mut self.begun).into_iter().chain(seen).collect();
        let (whole, begun) = if message.fragment { without_last(seen) } else { (seen, Vec::new()) };
        self.begun = begun;
        Ok(whole)
    }
}

/// Splits ordered changes into those before the last revision, and those of the last revision.
fn without_last(mut seen: Vec<Seen>) -> (Vec<Seen>, Vec<Seen>) {
    let last = seen.last().map_or(0, |one| one.revision);
    let begun = seen.split_off(seen.partition_point(|one| one.revision < last));
    (seen, begun)
}

/// Waits for a response as long as bytes keep arriving. It counts idle intervals instead of elapsed time, because this
/// thread may have been busy while the response arrived.
async fn patiently<T>(traffic: &Traffic, answer: impl Future<Output = Result<T>>) -> Result<T> {
    let mut answer = std::pin::pin!(answer);
    let (mut heard, mut silent) = (traffic.heard(), 0);
    while silent < LOOKS {
        if let Ok(answer) = tokio::time::timeout(PATIENCE / LOOKS, &mut answer).await {
            return answer;
        }
        let now = traffic.heard();
        silent = if now == heard { silent + 1 } else { 0 };
        heard = now;
    }
    Err(Fault::CutOff(format!("no answer in {} s", PATIENCE.as_secs())))
}

/// The innermost cause of an error. The outer ones only say "transport error".
fn root_of(error: &dyn std::error::Error) -> String {
    let mut root = error;
    while let Some(source) = root.source() {
        root = source;
    }
    root.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_that_goes_on_in_the_next_message_waits_for_it() {
        let seen = |revisions: &[i64]| -> Vec<Seen> {
            let one = |revision: &i64| Seen { key: vec![], value: None, revision: *revision };
            revisions.iter().map(one).collect()
        };
        let revisions = |seen: Vec<Seen>| seen.iter().map(|one| one.revision).collect::<Vec<_>>();
        for (all, whole, begun) in
            [(&[][..], &[][..], &[][..]), (&[3, 3], &[], &[3, 3]), (&[1, 2, 2, 4, 4], &[1, 2, 2], &[4, 4])]
        {
            let (before, last) = without_last(seen(all));
            assert_eq!((revisions(before), revisions(last)), (whole.to_vec(), begun.to_vec()));
        }
    }
}
