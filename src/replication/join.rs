//! How a new host joins a cluster: it writes a join request to etcd, and an officer on an existing member writes the
//! response.

use super::engine::{Engine, Fault};
use super::stop::Stop;
use super::this_host::ThisHost;
use super::{on_this_thread, recognition, wire};
use std::time::{Duration, Instant};
use strongroom_model::Id;
use strongroom_model::config::ClusterConfig;
use strongroom_token::store::Kind;
use strongroom_token::{Access, JoinRequest, Token, Welcome};
use tokio::time::sleep;

/// How often a joining host polls for the response.
const LOOK: Duration = Duration::from_millis(300);
/// How long a request is retried while etcd is unavailable.
const REPEATED: Duration = Duration::from_secs(60);

type Asked<T> = std::result::Result<T, Stop>;

fn asked<T>(work: impl Future<Output = std::result::Result<T, Fault>>) -> Asked<T> {
    Ok(on_this_thread(work)??)
}

/// Polls etcd until `query` returns a value, or returns `None` after `timeout`. If the etcd member becomes unavailable,
/// reconnects to another one, or to the same one when it is back.
async fn until_there<T>(
    config: &ClusterConfig,
    patience: Duration,
    mut ask: impl AsyncFnMut(&mut Engine) -> Asked<Option<T>>,
) -> Asked<Option<T>> {
    let (mut connected, since) = (None, Instant::now());
    loop {
        let answer = async {
            let engine = match &mut connected {
                Some(engine) => engine,
                none => none.insert(Engine::connect(config).await?),
            };
            ask(engine).await
        };
        let (answer, in_time) = (answer.await, since.elapsed() < patience);
        match answer {
            Ok(None) if in_time => {}
            Err(Stop::Engine(Fault::CutOff(_))) if in_time => connected = None,
            answer => return answer,
        }
        sleep(LOOK).await;
    }
}

/// Publishes a join request and waits for the response. Returns `None` if none arrives in time.
pub fn ask(config: &ClusterConfig, request: &JoinRequest, patience: Duration) -> Asked<Option<Vec<u8>>> {
    let fingerprint = request.fingerprint();
    let (question, answer) =
        (wire::request(&config.prefix, &fingerprint), wire::answer(&config.prefix, &fingerprint));
    on_this_thread(async {
        Engine::connect(config).await?.put(question.clone(), request.encode()).await?;
        let found = until_there(config, patience, async |engine| Ok(engine.get(&answer).await?)).await?;
        until_there(config, REPEATED, async |engine| {
            engine.delete(question.clone()).await?;
            Ok(Some(engine.delete(answer.clone()).await?))
        })
        .await?;
        Ok(found.map(|found| found.value))
    })?
}

/// Lists the pending join requests.
pub fn waiting(config: &ClusterConfig) -> Asked<Vec<JoinRequest>> {
    let found = asked(async { Engine::connect(config).await?.all(&wire::requests(&config.prefix)).await })?;
    let request = |kv: super::etcd::KeyValue| {
        let request = JoinRequest::decode(&kv.value)?;
        // A request under another host's fingerprint is not valid.
        (wire::request(&config.prefix, &request.fingerprint()) == kv.key).then_some(request)
    };
    Ok(found.kvs.into_iter().filter_map(request).collect())
}

/// Admits a host that an officer has approved. The host's member record reaches etcd before the response does, so all
/// members know the host before it writes anything. If this is interrupted, repeating the call completes it, and the
/// code stays the same.
pub fn approve(
    token: &Token,
    config: &ClusterConfig,
    access: Access<'_>,
    (request, as_clone): (&JoinRequest, bool),
) -> Asked<Welcome> {
    let mut host = ThisHost::new(token, &config.prefix)?;
    on_this_thread(async {
        let mut engine = Engine::connect(config).await?;
        recognition::check_members(&mut host, &mut engine).await?;
        let welcome = match as_clone {
            true => token.welcome_clone(access, request)?,
            false => token.welcome(access, request)?,
        };
        host.send_members(&mut engine).await?;
        let fingerprint = request.fingerprint();
        if engine.get(&wire::request(&config.prefix, &fingerprint)).await?.is_some() {
            engine.put(wire::answer(&config.prefix, &fingerprint), welcome.sealed.clone()).await?;
        }
        Ok(welcome)
    })?
}

/// Waits up to `timeout` until another member has signed the host's record in etcd. Until then, no member accepts the
/// host.
pub fn is_known(config: &ClusterConfig, token: Id, host: Id, patience: Duration) -> Asked<bool> {
    let place = wire::Places::new(&config.prefix, token).of(Kind::Member, host);
    on_this_thread(async {
        let known = until_there(config, patience, async |engine| {
            let found = engine.get(&place).await?;
            Ok(found.filter(|found| found.value.get(..16) != Some(&host.0)))
        });
        Ok(known.await?.is_some())
    })?
}

/// Whether etcd has any data of this token under the configured prefix, from another or an earlier cluster.
pub fn holds(config: &ClusterConfig, token: Id) -> Asked<bool> {
    let places = wire::Places::new(&config.prefix, token);
    asked(async {
        let mut engine = Engine::connect(config).await?;
        for prefix in [places.members(), places.records()] {
            if engine.has(&prefix).await? {
                return Ok(true);
            }
        }
        Ok(false)
    })
}

/// Does the initial full sync of a new host. `progress` receives the number of records read, and the total.
pub fn read_everything(token: &Token, config: &ClusterConfig, watch: &mut dyn FnMut(u64, u64)) -> Asked<()> {
    let mut host = ThisHost::new(token, &config.prefix)?;
    on_this_thread(async {
        let read = until_there(config, REPEATED, async |engine| host.catch_up(engine, watch).await.map(Some));
        read.await.map(drop)
    })?
}
