//! Requests that have a number. A program whose service ended before it answered asks the next one with the same number.
//! What a request makes is named after the number, so it is found again, and never made twice.

use crate::store::{Change, Kind};
use crate::token::objects::handles::OF_REQUEST;
use std::cell::Cell;
use strongroom_base::error::Result;
use strongroom_client::protocol::{Number, Request};
use strongroom_crypto::{Hash, random};
use strongroom_model::Id;
use strongroom_model::object::Object;
use strongroom_model::token::Handle;

/// How many bytes of a record's id follow from the request on a single host. The others are random.
const ID_PREFIX: usize = 10;

thread_local! {
    /// The number of the request that this thread carries out, and how many objects that made.
    static REQUEST: Cell<Option<(Number, u32)>> = const { Cell::new(None) };
    static WAS_SENT_ELSEWHERE: Cell<bool> = const { Cell::new(false) };
}

/// Carries out a request, which may have a number. Also returns the handles that its new objects have if they are session objects.
pub fn carry_out<T>(request: &Request<'_>, work: impl FnOnce() -> T) -> (T, Vec<Handle>) {
    REQUEST.set(request.number.map(|number| (number, 0)));
    WAS_SENT_ELSEWHERE.set(request.was_sent_elsewhere);
    let done = work();
    let made = REQUEST
        .take()
        .into_iter()
        .flat_map(|(number, count)| (0..count).map(move |place| handle(number, place)));
    (done, made.collect())
}

/// Whether this thread carries out a request with a number.
pub fn is_under_way() -> bool {
    REQUEST.get().is_some()
}

/// Whether another host got this request and did not answer. That host may have made the objects, and send them much later. Two
/// hosts would make different keys under one name.
pub fn was_sent_elsewhere() -> bool {
    is_under_way() && WAS_SENT_ELSEWHERE.get()
}

/// The request's number, and which of its objects comes next.
fn next() -> Option<(Number, u32)> {
    let (number, made) = REQUEST.get()?;
    REQUEST.set(Some((number, made + 1)));
    Some((number, made))
}

/// The id of the next record that the request makes for this user.
pub fn next_id(user: Id) -> Option<Id> {
    let (number, place) = next()?;
    let name = [&b"strongroom request"[..], &user.0, &number, &place.to_be_bytes()].concat();
    let mut id = [0; 16];
    id.copy_from_slice(&Hash::Sha256.digest(&name)[..16]);
    // Records that are made one after the other lie side by side: see `Id::of_next`.
    id[..2].copy_from_slice(&number[..2]);
    Some(Id(id))
}

/// Settles the ids from [`next_id`] of a request's new objects, in the transaction that stores them.
///
/// A cluster remembers destroyed records, so a repeated number creates nothing there, and each host needs the exact id to
/// wait for. A single host remembers nothing, and would give a destroyed key's CKA_UNIQUE_ID and handle to another key. So
/// there the end of each id is random, and a retry finds its records by the beginning.
pub fn settle_ids<T>(change: &Change<'_>, objects: &mut [(Id, Object, T)]) -> Result<()> {
    if !is_under_way() || change.member_id().is_some() {
        return Ok(());
    }
    let mut is_retry = None;
    for (id, object, _) in objects.iter_mut().filter(|(_, object, _)| object.is_token()) {
        let earlier = change.id_with_prefix(Kind::Object, &id.0[..ID_PREFIX])?;
        match (*is_retry.get_or_insert(earlier.is_some()), earlier) {
            (true, Some(earlier)) => *id = earlier,
            _ => random::fill(&mut id.0[ID_PREFIX..])?,
        }
        object.set_unique_id(id.0);
    }
    Ok(())
}

/// The handle of the next session object that the request makes.
pub fn next_handle() -> Option<Handle> {
    next().map(|(number, place)| handle(number, place))
}

fn handle(number: Number, place: u32) -> Handle {
    let counter = u128::from_be_bytes(number) as u64;
    (counter.wrapping_add(place.into()) % OF_REQUEST) | OF_REQUEST
}
