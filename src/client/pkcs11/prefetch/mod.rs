//! Prefetching: the client asks a host for what the program will probably read next, and caches it briefly
//! (docs/specification/protocol.md, "Prefetching").
//!
//! A prefetch is an extension of a request that the program makes anyway, so it never costs a round trip. The cache
//! holds no secret, and answers no use of a key, and no search but that for an issuer's certificate.

mod attributes;
mod searches;

pub use searches::is_search_for_issuer;

use crate::pkcs11::slot::{Call, ClientSlotState, OutputCallback, Slot};
use attributes::{AttributeBatch, AttributeCache};
use cryptoki_sys::*;
use searches::SearchCache;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::error::Result;
use strongroom_base::lock::locked;
use strongroom_model::object::{AttributeType, Value};
use strongroom_protocol::function::Function;
use strongroom_protocol::prefetch::{PrefetchedMechanism, parse_mechanisms};
use strongroom_protocol::response::Response;

/// How long attributes and token information stay cached. It is the time within which the manual says that a
/// restriction takes effect. It counts from the arrival of the response, so that it does not shrink on a slow link.
const CACHE_LIFETIME: Duration = Duration::from_millis(50);
/// How long mechanisms stay cached. They change only when a service restarts with another configuration.
const MECHANISM_CACHE_LIFETIME: Duration = Duration::from_secs(1);

/// The bytes of a CK_TOKEN_INFO.
pub type EncodedTokenInfo = [u8; size_of::<CK_TOKEN_INFO>()];

#[derive(Default)]
pub(crate) struct PrefetchCache {
    /// The slot's key-change counter when the content was requested.
    generation: u64,
    /// The number of times that the content was discarded. A response is not stored if this changed during its call.
    invalidations: u64,
    attributes: AttributeCache,
    searches: SearchCache,
    mechanisms: Option<(Instant, Arc<[PrefetchedMechanism]>)>,
    /// The token information that the program read before it opened its first session.
    token_info: Option<(Instant, EncodedTokenInfo)>,
}

/// What a response contributes to the cache.
#[derive(Default)]
struct Prefetched {
    objects: Option<AttributeBatch>,
    mechanisms: Option<Vec<PrefetchedMechanism>>,
    token_info: Option<EncodedTokenInfo>,
}

impl PrefetchCache {
    pub(crate) fn invalidate(&mut self) {
        self.invalidations += 1;
        self.attributes.clear();
        (self.searches, self.token_info) = Default::default();
    }

    fn version(&self) -> (u64, u64) {
        (self.generation, self.invalidations)
    }

    pub(crate) fn record_search(&mut self, found: &[u64]) {
        self.attributes.record_search(found);
    }

    /// Returns the content of a call's prefetch extension, or `None` if the call needs none.
    fn plan(&mut self, call: &Call<'_>) -> Option<Vec<u64>> {
        match call.function {
            Function::C_GetAttributeValue => {
                self.attributes.choose_batch(*call.request.words.get(1)?, Instant::now())
            }
            Function::C_FindObjectsInit => self.attributes.begin_search().then(Vec::new),
            Function::C_GetMechanismList => Some(Vec::new()),
            // A program that never listed the mechanisms is interested in only a few.
            Function::C_GetMechanismInfo => {
                let has_expired =
                    |(received, _): &(Instant, _)| received.elapsed() >= MECHANISM_CACHE_LIFETIME;
                self.mechanisms.as_ref().is_some_and(has_expired).then(Vec::new)
            }
            _ => None,
        }
    }

    fn store(&mut self, Prefetched { objects, mechanisms, token_info }: Prefetched, received: Instant) {
        if let Some(objects) = objects {
            self.attributes.insert(objects, received);
        }
        if let Some(mechanisms) = mechanisms {
            self.mechanisms = Some((received, mechanisms.into()));
        }
        if let Some(token_info) = token_info {
            self.token_info = Some((received, token_info));
        }
    }
}

impl Prefetched {
    /// Validates what a host added to a response. `object_count` is the number of objects that the client asked for,
    /// and `token_info_address` is where the response has token information worth keeping.
    fn parse(response: &Response<'_>, object_count: usize, token_info_address: Option<u64>) -> Result<Self> {
        let token_info = token_info_address.filter(|_| response.code == CKR_OK);
        let token_info = token_info.and_then(|address| response.output_at(address)?.try_into().ok());
        let Some(trailer) = &response.trailer else {
            return Ok(Prefetched { token_info, ..Prefetched::default() });
        };
        let objects = Some(&trailer.prefetched_objects).filter(|objects| !objects.is_empty());
        Ok(Prefetched {
            objects: objects.map(|objects| AttributeBatch::parse(objects, object_count)).transpose()?,
            mechanisms: trailer.mechanisms.map(parse_mechanisms).transpose()?,
            token_info,
        })
    }
}

impl ClientSlotState {
    /// Returns the cache, without anything from before the last change of a key or of the login.
    fn current_cache(&mut self) -> &mut PrefetchCache {
        if std::mem::replace(&mut self.prefetched.generation, self.generation) != self.generation {
            self.prefetched.invalidate();
        }
        &mut self.prefetched
    }
}

/// Returns whether a call's result suggests that cached attributes are out of date. A program that is refused a key may
/// read its attributes to learn why.
fn suggests_stale_cache(result: &Result<CK_RV>) -> bool {
    !matches!(
        result,
        Ok(CKR_OK | CKR_BUFFER_TOO_SMALL | CKR_ATTRIBUTE_SENSITIVE | CKR_ATTRIBUTE_TYPE_INVALID)
    )
}

impl Slot {
    /// Like [`Slot::execute`], but also fills and invalidates the cache.
    pub fn execute_with_prefetch(&self, call: &mut Call<'_>, deliver: OutputCallback<'_>) -> Result<CK_RV> {
        use Function::*;
        if !self.config.uses_prefetch() {
            return self.execute(call, deliver);
        }
        let result = match call.function {
            C_GetAttributeValue | C_FindObjectsInit | C_GetMechanismList | C_GetMechanismInfo
            | C_GetTokenInfo => self.execute_and_fill_cache(call, deliver),
            _ => self.execute(call, deliver),
        };
        if call.function.may_invalidate_keys() || suggests_stale_cache(&result) {
            locked(&self.state).prefetched.invalidate();
        }
        result
    }

    fn execute_and_fill_cache(&self, call: &mut Call<'_>, deliver: OutputCallback<'_>) -> Result<CK_RV> {
        let mut state = locked(&self.state);
        if let Some((template, number)) = call.issuer_search.as_ref().zip(call.session)
            && let Some(found) = state.current_cache().searches.get(template, Instant::now())
            && let results @ None = &mut state.session(number)?.search_results
        {
            *results = Some(found);
            return Ok(CKR_OK);
        }
        let keeps_token_info = call.function == Function::C_GetTokenInfo && state.sessions.is_empty();
        let token_info_address = call.request.words.get(1).copied().filter(|_| keeps_token_info);
        let cache = state.current_cache();
        call.request.prefetch = cache.plan(call);
        let version = cache.version();
        drop(state);
        let object_count = match &call.request.prefetch {
            Some(_) if call.function == Function::C_FindObjectsInit => 1,
            handles => handles.as_ref().map_or(0, Vec::len),
        };
        let mut prefetched = None;
        let code = self.execute(call, &mut |response| {
            prefetched =
                Some((Prefetched::parse(response, object_count, token_info_address)?, Instant::now()));
            deliver(response)
        })?;
        let state = &mut *locked(&self.state);
        if let Some((prefetched, received)) =
            prefetched.filter(|_| state.current_cache().version() == version)
        {
            state.prefetched.store(prefetched, received);
            let found = call.session.and_then(|number| state.sessions.get(&number)?.search_results.as_ref());
            if let (CKR_OK, Some(template), Some(found)) = (code, call.issuer_search.take(), found) {
                state.prefetched.searches.insert(template, found, received);
            }
        }
        Ok(code)
    }

    /// Returns the results of C_GetAttributeValue for these attributes, or `None` if the host must be asked.
    pub fn cached_attributes(
        &self,
        session: u64,
        object: u64,
        kinds: &[AttributeType],
    ) -> Option<Vec<Result<Value>>> {
        let mut state = locked(&self.state);
        state.session(session).ok()?;
        state.current_cache().attributes.get(object, kinds, Instant::now())
    }

    /// Returns the slot's mechanisms in the order of C_GetMechanismList, or `None` if the host must be asked.
    pub fn cached_mechanisms(&self) -> Option<Arc<[PrefetchedMechanism]>> {
        let (received, mechanisms) = locked(&self.state).prefetched.mechanisms.clone()?;
        (received.elapsed() < MECHANISM_CACHE_LIFETIME).then_some(mechanisms)
    }

    /// Returns the token information that the program read just before it opened its first session, but only once. Many
    /// programs read it to choose a slot, and again to prepare the login.
    pub fn take_cached_token_info(&self) -> Option<EncodedTokenInfo> {
        let mut state = locked(&self.state);
        let (received, info) = state.current_cache().token_info.take()?;
        (!state.sessions.is_empty() && received.elapsed() < CACHE_LIFETIME).then_some(info)
    }
}
