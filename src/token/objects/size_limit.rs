//! Objects whose size another user has chosen: no account of a service stores one that the others have no memory to read.
//!
//! Only the calls of programs check their memory. A restore or the replication handles one object at a time, and must not
//! mistake a lack of memory for a damaged record.

use strongroom_base::error::{Cause, Error, Result};
use strongroom_crypto::guarded::heap::{self, quota};
use strongroom_model::Id;
use strongroom_model::object::Object;
use strongroom_store::{BodyKey, ReadRecords, Record, RecordKind, Store, WriteTransaction};

/// A read holds an object encrypted, decrypted and decoded. A write holds as many further copies.
const COPIES_IN_MEMORY: usize = 3;

/// In a service, fails with `HostMemory` if an object would grow beyond the limit, or if there is no memory to write it.
pub(super) fn check_size_to_write(change: &WriteTransaction<'_>, id: Id, object: &Object) -> Result<()> {
    let Some(left) = quota::bytes_left_by_any_account() else { return Ok(()) };
    let (length, limit) = (object.encoded_length(), left / COPIES_IN_MEMORY);
    if length > limit && change.load(RecordKind::Object, id)?.is_none_or(|former| former.body.len() < length)
    {
        return Err(Error::HostMemory.because(format_args!(
            "the object has {length} bytes, and this service stores at most {limit}: a twelfth of its memory_mib"
        )));
    }
    check_memory(COPIES_IN_MEMORY * length)
}

/// Decrypts and decodes an object. Fails with [`Cause::NoMemoryForObject`] if that would exceed the caller's memory.
pub(super) fn decrypt_within_limit(store: &Store, record: &Record, key: BodyKey<'_>) -> Result<Object> {
    check_memory((COPIES_IN_MEMORY - 1) * record.body.len())?;
    let body = store.decrypt_body(record, key)?;
    // Other calls may have taken the memory meanwhile.
    check_memory(body.len())?;
    Object::decode(&body)
}

pub(super) fn check_memory(length: usize) -> Result<()> {
    heap::check_large_allocation(length).map_err(|error| {
        let reason = format_args!(
            "there is no memory for {length} bytes of an object; a service's limit is memory_mib"
        );
        error.caused_by(Cause::NoMemoryForObject, reason)
    })
}
