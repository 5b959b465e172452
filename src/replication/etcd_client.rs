//! The etcd client: gRPC with mutual TLS or on a Unix socket, authentication as the configured user, and the calls that
//! replication needs. It deals in keys, values and revisions, not in records.

use super::connection::{EtcdConnector, EtcdRoute, TrafficCounters};
pub use super::etcd_admin::{EtcdAlarm, EtcdMember, KeyValueHash};
pub use super::etcd_errors::EtcdError;
use super::etcd_errors::{ErrorClass, error_class, to_etcd_error};
pub use super::etcd_messages::StatusResponse;
use super::etcd_messages::*;
use super::name_lookup::LookupMode;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use strongroom_model::config::{ClusterConfig, EtcdConfig, ExternalEtcd, parse_password_file};
use strongroom_store::MAX_BATCH_BYTES;
use tokio::time::error::Elapsed;
use tokio_stream::StreamExt;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

/// How long a request to etcd may wait without receiving a byte. A response may take any time in total, as long as
/// bytes keep arriving.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
const IDLE_TIMEOUT_INTERVALS: u32 = 8;
/// How long it may take to connect to a member of etcd, TLS included.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of times that one request re-authenticates to etcd. It may need several attempts while an
/// administrator is changing etcd's users.
const MAX_RELOGINS: u32 = 3;
/// The largest message that is accepted, in bytes. etcd's own limit for a request is 1.5 MiB.
const MAX_MESSAGE_SIZE: usize = 16 << 20;
/// A watch stops adding further messages to a batch at this number of changes.
const MAX_WATCH_BATCH_CHANGES: usize = 2_000;

pub type Result<T> = std::result::Result<T, EtcdError>;

/// A connection to one member of etcd.
pub struct EtcdClient {
    /// The address or socket of the etcd member that this client is connected to.
    pub endpoint: String,
    /// Counts the bytes sent and received on this connection.
    pub(crate) traffic: Arc<TrafficCounters>,
    grpc: Grpc<Channel>,
    /// The etcd user name, and the file that holds the password.
    user: Option<(String, PathBuf)>,
    /// The auth token for later requests. `None` if no user is configured or etcd's authentication is disabled.
    token: Option<MetadataValue<Ascii>>,
    /// Whether reads are serializable instead of linearizable.
    reads_locally: bool,
    /// The socket and the Raft term with which the connection was opened, if a leader change ends waiting requests.
    pub(crate) watched_term: Option<(PathBuf, u64)>,
}

/// A change to a key in etcd. `value` is `None` if the key was deleted.
pub struct EtcdChange {
    pub key: Vec<u8>,
    pub value: Option<Vec<u8>>,
    pub revision: i64,
}

/// A conditional write to etcd. It succeeds only if the key's `mod_revision` equals `since`. A `since` of 0 requires
/// that the key does not exist.
pub struct ConditionalPut {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub since: i64,
}

/// A stream of the changes to a range of keys.
pub struct EtcdWatch {
    responses: Streaming<WatchResponse>,
    /// The changes received so far for an etcd revision that was split across several watch messages.
    partial_revision: Vec<EtcdChange>,
}

fn read_credential_file(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).map_err(|e| EtcdError::Refused(format!("{}: {e}", path.display())))
}

/// Returns the `range_end` that selects all keys with this prefix.
fn prefix_range_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}

impl EtcdClient {
    /// Connects to the first etcd member that has a quorum. With a managed etcd, this host's own member comes first.
    pub async fn connect(config: &ClusterConfig) -> Result<EtcdClient> {
        Self::connect_with(config, LookupMode::HelperThread, "").await
    }

    /// Like `connect`, but `lookup_mode` selects the thread that resolves host names. The endpoint `previous` is tried
    /// last: it may be partitioned from the rest of etcd, and then responds late or never.
    pub(crate) async fn connect_with(
        config: &ClusterConfig,
        lookup_mode: LookupMode,
        previous: &str,
    ) -> Result<EtcdClient> {
        let external = match &config.etcd {
            EtcdConfig::External(external) => external,
            EtcdConfig::Managed(managed) => return Self::connect_managed(managed, &config.prefix).await,
        };
        let mut endpoints: Vec<&String> = external.endpoints.iter().collect();
        endpoints.sort_by_key(|endpoint| *endpoint == previous);
        let mut last = EtcdError::Unavailable("no etcd endpoint is configured".into());
        for endpoint in endpoints {
            match Self::connect_external(external, endpoint, lookup_mode, &config.prefix).await {
                Ok(client) => return Ok(client),
                Err(fault) => last = fault,
            }
        }
        Err(last)
    }

    async fn connect_external(
        config: &ExternalEtcd,
        endpoint: &str,
        lookup_mode: LookupMode,
        prefix: &str,
    ) -> Result<EtcdClient> {
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(read_credential_file(&config.ca)?))
            .identity(Identity::from_pem(
                read_credential_file(&config.certificate)?,
                read_credential_file(&config.key)?,
            ));
        let uri = Endpoint::from_shared(endpoint.to_owned()).and_then(|uri| uri.tls_config(tls));
        let uri = uri.map_err(|error| connection_error(endpoint, &error))?;
        let mut client = Self::open(endpoint, uri, EtcdRoute::Tcp(lookup_mode)).await?;
        client.user.clone_from(&config.user);
        client.log_in().await?;
        client.check_quorum(prefix).await
    }

    /// Connects to the client socket of a managed etcd. Unlike `connect`, it sends no request, so it also works with a
    /// learner and without a quorum.
    pub async fn connect_socket(socket: &Path) -> Result<EtcdClient> {
        let uri = Endpoint::from_static("http://etcd");
        Self::open(&socket.display().to_string(), uri, EtcdRoute::Unix(socket.to_owned())).await
    }

    async fn open(endpoint: &str, uri: Endpoint, route: EtcdRoute) -> Result<EtcdClient> {
        let traffic = Arc::default();
        let dial = EtcdConnector { route, traffic: Arc::clone(&traffic) };
        // The timeout includes the TLS handshake: a server that accepts the connection and then stays silent would
        // block us forever. It also applies when the channel reconnects by itself.
        let channel = uri.connect_timeout(CONNECT_TIMEOUT).connect_with_connector(dial).await;
        let channel = channel.map_err(|error| connection_error(endpoint, &error))?;
        let grpc = Grpc::new(channel).max_decoding_message_size(MAX_MESSAGE_SIZE);
        let endpoint = endpoint.to_owned();
        Ok(EtcdClient {
            endpoint,
            traffic,
            grpc,
            user: None,
            token: None,
            reads_locally: false,
            watched_term: None,
        })
    }

    /// Fails if etcd has no quorum, or if this host lacks read permission.
    pub(crate) async fn check_quorum(mut self, prefix: &str) -> Result<EtcdClient> {
        self.get(prefix.as_bytes()).await.map(|_| self)
    }

    /// Makes all further reads serializable: the connected member answers them from its own copy, also without a quorum
    /// or as a learner. The results may be outdated.
    pub fn allow_stale_reads(&mut self) {
        self.reads_locally = true;
    }

    /// Authenticates to etcd as the configured user, and stores the auth token. Does nothing if no user is configured,
    /// or etcd's authentication is disabled.
    async fn log_in(&mut self) -> Result<()> {
        self.token = None;
        let Some((name, file)) = &self.user else { return Ok(()) };
        let password =
            String::from_utf8_lossy(&parse_password_file(read_credential_file(file)?)).into_owned();
        let request = AuthenticateRequest { name: name.clone(), password };
        let response: std::result::Result<AuthenticateResponse, Status> =
            self.call_once("/etcdserverpb.Auth/Authenticate", request).await?;
        match response {
            Ok(response) => {
                let token = response.token.parse().map_err(|_| {
                    EtcdError::Refused("etcd returned an invalid authentication token".into())
                })?;
                self.token = Some(token);
                Ok(())
            }
            Err(status) if error_class(&status) == ErrorClass::AuthDisabled => Ok(()),
            Err(status) => Err(to_etcd_error(&status)),
        }
    }

    fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    async fn wait_until_ready(&mut self) -> Result<()> {
        self.grpc.ready().await.map_err(|e| EtcdError::Unavailable(root_cause(&e).to_string()))
    }

    /// Sends a request to etcd and returns the response. If etcd rejects the auth token, authenticates again and
    /// resends the request.
    pub(crate) async fn call<Q, A>(&mut self, path: &'static str, message: Q) -> Result<A>
    where
        Q: prost::Message + Clone + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        let mut logins = 0;
        loop {
            let status = match self.call_once(path, message.clone()).await? {
                Ok(response) => return Ok(response),
                Err(status) => status,
            };
            if error_class(&status) != ErrorClass::LoginRequired || logins == MAX_RELOGINS {
                return Err(to_etcd_error(&status));
            }
            logins += 1;
            self.log_in().await?;
        }
    }

    /// Sends a request once. The outer error means that the connection failed; the inner one is an error from etcd.
    async fn call_once<Q, A>(
        &mut self,
        path: &'static str,
        message: Q,
    ) -> Result<std::result::Result<A, Status>>
    where
        Q: prost::Message + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        let (traffic, leader_change) = (Arc::clone(&self.traffic), self.wait_for_leader_change());
        tokio::select! {
            biased;
            response = with_idle_timeout(&traffic, self.unary(path, message)) => response,
            () = leader_change => Err(EtcdError::Unavailable("its leader has changed".into())),
        }
    }

    /// Like `call_once`, but without a timeout.
    pub(crate) async fn unary<Q, A>(
        &mut self,
        path: &'static str,
        message: Q,
    ) -> Result<std::result::Result<A, Status>>
    where
        Q: prost::Message + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        let request = self.request(message);
        self.wait_until_ready().await?;
        let response =
            self.grpc.unary(request, PathAndQuery::from_static(path), ProstCodec::<Q, A>::default()).await;
        Ok(response.map(tonic::Response::into_inner))
    }

    async fn range(&mut self, request: RangeRequest) -> Result<RangeResponse> {
        self.call("/etcdserverpb.KV/Range", RangeRequest { serializable: self.reads_locally, ..request })
            .await
    }

    /// Reads all keys with this prefix, ordered by modification revision.
    pub async fn get_prefix(&mut self, prefix: &[u8]) -> Result<RangeResponse> {
        let request = RangeRequest {
            key: prefix.to_vec(),
            range_end: prefix_range_end(prefix),
            sort_order: SORT_ASCENDING,
            sort_target: SORT_BY_MOD_REVISION,
            ..RangeRequest::default()
        };
        self.range(request).await
    }

    /// Returns etcd's current revision, by a linearizable read of a key that need not exist.
    pub async fn read_revision(&mut self, key: &[u8]) -> Result<i64> {
        let response = self.range(RangeRequest { key: key.to_vec(), ..RangeRequest::default() }).await?;
        let no_header = || EtcdError::Unavailable("its response has no header".into());
        response.header.map(|header| header.revision).ok_or_else(no_header)
    }

    /// Whether there is a key that begins with `prefix`.
    pub(crate) async fn has_prefix(&mut self, prefix: &[u8]) -> Result<bool> {
        let (key, range_end) = (prefix.to_vec(), prefix_range_end(prefix));
        let request = RangeRequest { key, range_end, limit: 1, ..RangeRequest::default() };
        let found = self.range(request).await?;
        Ok(!found.kvs.is_empty())
    }

    /// Reads up to `limit` keys with this prefix as of `revision`, in key order starting at `from`. Only includes keys
    /// modified at revision `since` or later.
    pub async fn get_range(
        &mut self,
        prefix: &[u8],
        from: &[u8],
        limit: i64,
        since: i64,
        revision: i64,
    ) -> Result<RangeResponse> {
        let request = RangeRequest {
            key: from.to_vec(),
            range_end: prefix_range_end(prefix),
            limit,
            revision,
            min_mod_revision: since,
            ..RangeRequest::default()
        };
        self.range(request).await
    }

    /// Reads one key as of a revision.
    pub(crate) async fn get_at_revision(&mut self, key: &[u8], revision: i64) -> Result<Option<KeyValue>> {
        let request = RangeRequest { key: key.to_vec(), revision, ..RangeRequest::default() };
        let response = self.range(request).await?;
        Ok(response.kvs.into_iter().next())
    }

    /// Reads several keys as of a revision, in one request. Keys that did not exist then are left out.
    pub(crate) async fn get_all_at_revision(
        &mut self,
        keys: Vec<Vec<u8>>,
        revision: i64,
    ) -> Result<Vec<KeyValue>> {
        let read = |key| TxnOperation::Range(RangeRequest { key, revision, ..RangeRequest::default() });
        let success = keys.into_iter().map(|key| RequestOp { request: Some(read(key)) }).collect();
        let response: TxnResponse =
            self.call("/etcdserverpb.KV/Txn", TxnRequest { success, ..TxnRequest::default() }).await?;
        let found = response.responses.into_iter().filter_map(|done| match done.response {
            Some(TxnResult::Range(found)) => found.kvs.into_iter().next(),
            _ => None,
        });
        Ok(found.collect())
    }

    /// Reads the current value of one key.
    pub async fn get(&mut self, key: &[u8]) -> Result<Option<KeyValue>> {
        self.get_at_revision(key, 0).await
    }

    /// Writes a value unconditionally.
    pub async fn put(&mut self, key: Vec<u8>, value: Vec<u8>) -> Result<()> {
        self.call::<_, AckResponse>("/etcdserverpb.KV/Put", PutRequest { key, value }).await.map(drop)
    }

    pub async fn delete(&mut self, key: Vec<u8>) -> Result<()> {
        self.call::<_, AckResponse>("/etcdserverpb.KV/DeleteRange", DeleteRequest { key }).await.map(drop)
    }

    /// Discards the history before a revision. Returns [`EtcdError::Compacted`] if that has already happened.
    pub(crate) async fn compact(&mut self, revision: i64) -> Result<()> {
        self.call::<_, AckResponse>("/etcdserverpb.KV/Compact", CompactionRequest { revision })
            .await
            .map(drop)
    }

    /// Writes all values in one etcd transaction, or none of them if any key has changed. The inner result is `Ok` with
    /// the new revision, or `Err` with the current value of the first key after a conflict.
    pub async fn compare_and_swap(
        &mut self,
        puts: Vec<ConditionalPut>,
    ) -> Result<std::result::Result<i64, Option<KeyValue>>> {
        let first = puts.first().map(|put| put.key.clone()).unwrap_or_default();
        let step = |request| RequestOp { request: Some(request) };
        let compare = |put: &ConditionalPut| Compare {
            result: 0,
            target: COMPARE_MOD_REVISION,
            key: put.key.clone(),
            with: Some(CompareWith::ModRevision(put.since)),
        };
        let request = TxnRequest {
            compare: puts.iter().map(compare).collect(),
            success: puts
                .into_iter()
                .map(|ConditionalPut { key, value, .. }| step(TxnOperation::Put(PutRequest { key, value })))
                .collect(),
            failure: vec![step(TxnOperation::Range(RangeRequest { key: first, ..RangeRequest::default() }))],
        };
        let response: TxnResponse = self.call("/etcdserverpb.KV/Txn", request).await?;
        if response.succeeded {
            return Ok(Ok(response.header.unwrap_or_default().revision));
        }
        let current = response.responses.into_iter().find_map(|done| match done.response {
            Some(TxnResult::Range(found)) => found.kvs.into_iter().next(),
            _ => None,
        });
        Ok(Err(current))
    }

    /// Returns the size and quota of the etcd member's database. Returns `None` if etcd restricts this query to
    /// administrators, as do versions 3.4.42 and later, 3.5.28 to 3.5.31, and 3.6 before 3.6.12.
    pub async fn status(&mut self) -> Result<Option<StatusResponse>> {
        match self.call(STATUS_PATH, EmptyRequest {}).await {
            Err(EtcdError::Refused(_)) => Ok(None),
            response => response.map(Some),
        }
    }

    /// Watches the keys with this prefix, starting at revision `from`. The request sets `hasleader`, so that a
    /// partitioned etcd member ends the watch instead of silently delivering nothing.
    pub async fn watch(&mut self, prefix: &[u8], from: i64) -> Result<EtcdWatch> {
        let (key, range_end) = (prefix.to_vec(), prefix_range_end(prefix));
        let create = WatchCreateRequest { key, range_end, start_revision: from, fragment: true };
        let order = WatchRequest { order: Some(WatchRequestUnion::Create(create)) };
        // Keep the request stream open, because etcd ends the watch when that stream closes.
        let orders = tokio_stream::iter([order]).chain(tokio_stream::pending());
        let mut request = self.request(orders);
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        self.wait_until_ready().await?;
        let codec = ProstCodec::<WatchRequest, WatchResponse>::default();
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let opened = tokio::time::timeout(IDLE_TIMEOUT, self.grpc.streaming(request, path, codec)).await;
        let opened = opened.map_err(|_| EtcdError::Unavailable("no response to a watch request".into()))?;
        let watch = |response: tonic::Response<_>| EtcdWatch {
            responses: response.into_inner(),
            partial_revision: Vec::new(),
        };
        opened.map(watch).map_err(|status| to_etcd_error(&status))
    }
}

impl EtcdWatch {
    /// Waits for changes, and returns all that have arrived, in order. The changes of one revision are never split across
    /// calls. etcd sends a message for each transaction, so a busy caller that took one at a time would fall behind.
    pub async fn next(&mut self) -> Result<Vec<EtcdChange>> {
        let changes = self.next_message().await?;
        self.take_arrived(changes).await
    }

    /// Appends the changes that have already arrived to `changes`, without waiting.
    pub(crate) async fn take_arrived(&mut self, mut changes: Vec<EtcdChange>) -> Result<Vec<EtcdChange>> {
        let size =
            |changes: &[EtcdChange]| changes.iter().flat_map(|change| &change.value).map(Vec::len).sum();
        let mut bytes: usize = size(&changes);
        while changes.len() < MAX_WATCH_BATCH_CHANGES && bytes < MAX_BATCH_BYTES {
            let mut more = std::pin::pin!(self.next_message());
            match std::future::poll_fn(|context| Poll::Ready(more.as_mut().poll(context))).await {
                Poll::Ready(more) => {
                    let more = more?;
                    bytes += size(&more);
                    changes.extend(more);
                }
                Poll::Pending => break,
            }
        }
        Ok(changes)
    }

    async fn next_message(&mut self) -> Result<Vec<EtcdChange>> {
        let message = self.responses.message().await.map_err(|status| to_etcd_error(&status))?;
        let message = message.ok_or_else(|| EtcdError::Unavailable("the watch stream ended".into()))?;
        if message.compact_revision > 0 {
            return Err(EtcdError::Compacted);
        }
        if message.canceled {
            return Err(EtcdError::Unavailable(format!(
                "etcd cancelled the watch: {}",
                message.cancel_reason
            )));
        }
        let changes = message.events.into_iter().filter_map(|event| {
            let KeyValue { key, mod_revision, value, .. } = event.kv?;
            Some(EtcdChange {
                key,
                value: (event.kind != EVENT_DELETE).then_some(value),
                revision: mod_revision,
            })
        });
        let changes = std::mem::take(&mut self.partial_revision).into_iter().chain(changes).collect();
        let (whole, partial_revision) =
            if message.fragment { split_last_revision(changes) } else { (changes, Vec::new()) };
        self.partial_revision = partial_revision;
        Ok(whole)
    }
}

/// Splits ordered changes into those before the last revision, and those of the last revision.
fn split_last_revision(mut changes: Vec<EtcdChange>) -> (Vec<EtcdChange>, Vec<EtcdChange>) {
    let last = changes.last().map_or(0, |one| one.revision);
    let partial_revision = changes.split_off(changes.partition_point(|one| one.revision < last));
    (changes, partial_revision)
}

/// Waits for a response from etcd, and times out only if no bytes arrive for `IDLE_TIMEOUT`. It counts short idle
/// intervals instead of elapsed time, so that time in which this thread was busy cannot cause a timeout.
async fn with_idle_timeout<T>(
    traffic: &TrafficCounters,
    response: impl Future<Output = Result<T>>,
) -> Result<T> {
    let mut response = std::pin::pin!(response);
    let (mut received, mut silent) = (traffic.bytes_received(), 0);
    while silent < IDLE_TIMEOUT_INTERVALS {
        if let Ok(response) = tokio::time::timeout(IDLE_TIMEOUT / IDLE_TIMEOUT_INTERVALS, &mut response).await
        {
            return response;
        }
        let now = traffic.bytes_received();
        silent = if now == received { silent + 1 } else { 0 };
        received = now;
    }
    Err(EtcdError::Unavailable(format!("no response within {} s", IDLE_TIMEOUT.as_secs())))
}

fn connection_error(endpoint: &str, error: &tonic::transport::Error) -> EtcdError {
    let cause = root_cause(error);
    // This is how tonic reports that `CONNECT_TIMEOUT` has passed.
    let inner = cause.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
    EtcdError::Unavailable(if inner.is_some_and(|inner| inner.is::<Elapsed>()) {
        format!("{endpoint}: no response within {} s", CONNECT_TIMEOUT.as_secs())
    } else {
        format!("{endpoint}: {cause}")
    })
}

/// The innermost cause of an error. The outer ones only say "transport error".
fn root_cause(error: &tonic::transport::Error) -> &(dyn Error + 'static) {
    let mut root: &dyn Error = error;
    while let Some(source) = root.source() {
        root = source;
    }
    root
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_that_never_answers_the_tls_handshake_is_reported_as_silent() {
        // The kernel completes the TCP handshake, although nothing accepts the connection.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("https://{}", listener.local_addr().unwrap());
        let uri =
            Endpoint::from_shared(endpoint.clone()).unwrap().tls_config(ClientTlsConfig::new()).unwrap();
        let opened = EtcdClient::open(&endpoint, uri, EtcdRoute::Tcp(LookupMode::HelperThread));
        let Err(EtcdError::Unavailable(reason)) = crate::block_on(opened).unwrap() else {
            panic!("the member should be unavailable");
        };
        assert_eq!(reason, format!("{endpoint}: no response within 3 s"));
    }

    #[test]
    fn fragmented_revision_is_held_back_until_complete() {
        let changes = |revisions: &[i64]| -> Vec<EtcdChange> {
            let one = |revision: &i64| EtcdChange { key: vec![], value: None, revision: *revision };
            revisions.iter().map(one).collect()
        };
        let revisions = |changes: Vec<EtcdChange>| changes.iter().map(|one| one.revision).collect::<Vec<_>>();
        for (all, whole, partial_revision) in
            [(&[][..], &[][..], &[][..]), (&[3, 3], &[], &[3, 3]), (&[1, 2, 2, 4, 4], &[1, 2, 2], &[4, 4])]
        {
            let (before, last) = split_last_revision(changes(all));
            assert_eq!((revisions(before), revisions(last)), (whole.to_vec(), partial_revision.to_vec()));
        }
    }
}
