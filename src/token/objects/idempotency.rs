//! Idempotent object creation. If the service stops before responding, the client retries with the same idempotency
//! key. The ids and handles of new objects are derived from that key, so the retry finds them instead of creating
//! duplicates.
//!
//! The client chooses the key, and can send different requests with it to different hosts. So an id or a handle proves
//! nothing about what it names.

use crate::objects::handles::IDEMPOTENT_HANDLE_BIT;
use crate::records::class::{self};
use std::cell::Cell;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::{Hash, random};
use strongroom_model::Id;
use strongroom_model::object::Object;
use strongroom_model::token::Handle;
use strongroom_protocol::native::{IdempotencyKey, Request};
use strongroom_store::{RecordKind, WriteTransaction};

/// The number of leading bytes of a new object's id that are derived from the idempotency key on a host without a
/// cluster. The remaining bytes are random.
const ID_PREFIX_LENGTH: usize = 10;

thread_local! {
    /// The idempotency key of this thread's current request, and the number of objects that it has created.
    static REQUEST: Cell<Option<(IdempotencyKey, u32)>> = const { Cell::new(None) };
    static WAS_SENT_ELSEWHERE: Cell<bool> = const { Cell::new(false) };
}

/// Runs `f` with the request's idempotency key, if any, set for this thread. Returns the result of `f`, and the handles
/// derived for the objects that it created. Those handles are meaningful only for session objects.
pub fn with_idempotency_key<T>(request: &Request<'_>, f: impl FnOnce() -> T) -> (T, Vec<Handle>) {
    REQUEST.set(request.idempotency_key.map(|request_key| (request_key, 0)));
    WAS_SENT_ELSEWHERE.set(request.was_sent_elsewhere);
    let result = f();
    let handles = REQUEST
        .take()
        .into_iter()
        .flat_map(|(request_key, count)| (0..count).map(move |index| derive_handle(request_key, index)));
    (result, handles.collect())
}

/// Returns whether this thread's current request has an idempotency key.
pub(crate) fn has_idempotency_key() -> bool {
    REQUEST.get().is_some()
}

/// Returns whether this request was first sent to another host, which did not respond. That host may have created the
/// objects and replicate them much later, so creating them here could yield two different keys with one id.
pub(crate) fn was_sent_to_another_host() -> bool {
    has_idempotency_key() && WAS_SENT_ELSEWHERE.get()
}

/// Returns the idempotency key, and the index of the request's next object.
fn next_object_index() -> Option<(IdempotencyKey, u32)> {
    let (request_key, count) = REQUEST.get()?;
    REQUEST.set(Some((request_key, count + 1)));
    Some((request_key, count))
}

/// Derives the id of the next record that the request creates for `user`.
pub(crate) fn derive_next_record_id(user: Id) -> Option<Id> {
    let (request_key, index) = next_object_index()?;
    let name = [&b"strongroom request"[..], &user.0, &request_key, &index.to_be_bytes()].concat();
    let mut id = [0; 16];
    id.copy_from_slice(&Hash::Sha256.digest(&name)[..16]);
    // Keep consecutively created records adjacent in the file: see `Id::random_clustered`.
    id[..2].copy_from_slice(&request_key[..2]);
    Some(avoid_reserved_id(Id(id)))
}

/// A client can try idempotency keys until an object's id looks like that of a restrictions record, which replication and
/// restores would then fail to read.
fn avoid_reserved_id(mut id: Id) -> Id {
    if class::is_restrictions_record(id) {
        id.0[15] ^= 1;
    }
    id
}

/// Finalises the ids that [`derive_next_record_id`] derived for a request's new objects, in the transaction that stores
/// them.
///
/// On a standalone host, the end of each id is made random, and a retry finds its records by id prefix. Such a host
/// keeps no tombstones, so a fully derived id could give a new key the `CKA_UNIQUE_ID` and handle of a destroyed one.
///
/// In a cluster the ids are left unchanged. Tombstones prevent a reused idempotency key from creating anything, and
/// other hosts need the exact id to wait for.
pub(crate) fn finalize_record_ids<T>(
    change: &WriteTransaction<'_>,
    objects: &mut [(Id, Object, T)],
) -> Result<()> {
    if !has_idempotency_key() {
        return Ok(());
    }
    let mut is_retry = None;
    for (id, object, _) in objects.iter_mut().filter(|(_, object, _)| object.is_token()) {
        if change.member_id().is_none() {
            let similar = change.find_ids_with_prefix(RecordKind::Object, &id.0[..ID_PREFIX_LENGTH])?;
            let earlier = similar.into_iter().find(|id| !class::is_restrictions_record(*id));
            match (*is_retry.get_or_insert(earlier.is_some()), earlier) {
                (true, Some(earlier)) => *id = earlier,
                _ => random::fill(&mut id.0[ID_PREFIX_LENGTH..])?,
            }
            object.set_unique_id(id.0);
        }
        check_has_own_restrictions(change, *id)?;
    }
    Ok(())
}

/// A client can search for two ids that name the same restrictions record, through which one key would decide for the other.
fn check_has_own_restrictions(change: &WriteTransaction<'_>, id: Id) -> Result<()> {
    let prefix = &id.0[..class::SHARED_ID_PREFIX_LENGTH];
    let mut similar = change.find_ids_with_prefix(RecordKind::Object, prefix)?;
    similar.extend(change.find_ids_with_prefix(RecordKind::Gone, prefix)?);
    if similar.is_empty() || similar.contains(&id) {
        return Ok(());
    }
    Err(Error::FunctionFailed.because("the request's idempotency key leads to the id of another object"))
}

/// Derives the handle of the next session object that the request creates.
pub(crate) fn derive_next_handle() -> Option<Handle> {
    next_object_index().map(|(request_key, index)| derive_handle(request_key, index))
}

fn derive_handle(request_key: IdempotencyKey, index: u32) -> Handle {
    let counter = u128::from_be_bytes(request_key) as u64;
    (counter.wrapping_add(index.into()) % IDEMPOTENT_HANDLE_BIT) | IDEMPOTENT_HANDLE_BIT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_id_is_never_that_of_a_restrictions_record() {
        let (ordinary, reserved) = (Id([7; 16]), class::restrictions_record_id(Id([7; 16])));
        assert_eq!(avoid_reserved_id(ordinary), ordinary);
        assert!(!class::is_restrictions_record(avoid_reserved_id(reserved)));
    }
}
