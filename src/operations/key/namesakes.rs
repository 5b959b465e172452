//! Keeps another user's object from taking the place of the caller's, by taking its name.
//!
//! What the caller has stored comes first. There is no order among the rest, because anybody can share, transfer or
//! publish an object: such a name stays ambiguous.

use super::names::argument;
use cryptoki_sys::{CKA_PRIVATE, CKA_PUBLIC_KEY_INFO};
use strongroom_base::hint::hint;
use strongroom_base::notices::queue_notice;
use strongroom_client::admin::Session;
use strongroom_model::object::attribute::CKA_STRONGROOM_SHARED_WITH;
use strongroom_model::object::source::ObjectSource;
use strongroom_model::object::{AttributeType, Value};
use strongroom_model::token::{AttributeResults, Handle, ObjectPage};
use strongroom_protocol::admin::report::{Failure, failure};

/// What [`are_undisputed`] needs to know about each object.
pub(super) const NAMESAKE_ATTRIBUTES: [AttributeType; 5] = [
    CKA_PRIVATE,
    CKA_STRONGROOM_SHARED_WITH,
    CKA_PUBLIC_KEY_INFO,
    ObjectSource::ATTRIBUTES[0],
    ObjectSource::ATTRIBUTES[1],
];
const PUBLIC_KEY_COLUMN: usize = 2;

/// Returns whether the caller has stored all these objects, or without a login, whether one user has, and they
/// are all of one key.
pub(super) fn are_undisputed(session: &Session, namesakes: &ObjectPage) -> Result<bool, Failure> {
    let Some(first) = namesakes.rows.first().map(|row| ObjectSource::from_row(row)) else { return Ok(false) };
    let has_same_source = |row: &AttributeResults| ObjectSource::from_row(row).is_stored_by(first.owner());
    let has_same_key =
        |row: &AttributeResults| row.get(PUBLIC_KEY_COLUMN) == namesakes.rows[0].get(PUBLIC_KEY_COLUMN);
    if namesakes.remaining > 0 || !namesakes.rows.iter().all(|row| has_same_source(row) && has_same_key(row))
    {
        return Ok(false);
    }
    // Only its owner can read with whom a private key is shared, which saves the round trip for the caller's name.
    let is_own_key = |row: &AttributeResults| matches!(row[..], [Ok(Value::Bool(true)), Ok(_), ..]);
    Ok(namesakes.rows.iter().any(is_own_key)
        || session.current_user()?.is_none_or(|user| user.name == *first.owner()))
}

pub fn read_source(session: &Session, object: Handle) -> Result<ObjectSource, Failure> {
    Ok(ObjectSource::from_row(&session.attributes(object, ObjectSource::ATTRIBUTES)?))
}

/// Returns those of `objects` that the caller has stored.
pub fn select_own(session: &Session, objects: &[Handle]) -> Result<Vec<Handle>, Failure> {
    let mut own = Vec::new();
    if !objects.is_empty()
        && let Some(user) = session.current_user()?
    {
        for object in objects {
            if read_source(session, *object)?.is_stored_by(&user.name) {
                own.push(*object);
            }
        }
    }
    Ok(own)
}

pub fn is_own(session: &Session, object: Handle) -> Result<bool, Failure> {
    Ok(!select_own(session, &[object])?.is_empty())
}

/// If the caller has stored some of the objects called `name`, drops the others with a warning.
pub fn prefer_own(session: &Session, name: &str, found: Vec<Handle>) -> Result<Vec<Handle>, Failure> {
    let own = if found.len() > 1 { select_own(session, &found)? } else { Vec::new() };
    match found.iter().find(|one| !own.contains(one)) {
        Some(other) if !own.is_empty() => {
            let source = read_source(session, *other)?;
            queue_notice(format!("Warning: {name} means your own, and not the one that was {source}."));
            Ok(own)
        }
        _ => Ok(found),
    }
}

/// Fails unless the caller has stored `key`, which is about to stand in for a new key called `name`.
pub fn require_own(session: &Session, name: &str, key: Handle) -> Result<(), Failure> {
    if is_own(session, key)? {
        return Ok(());
    }
    let source = read_source(session, key)?;
    let failure = failure!("A key {name} already exists, but it was {source}; no key was created.");
    Err(match session.current_user()?.filter(|user| user.name == *source.owner()) {
        Some(user) => failure.hint(hint!(
            "if you expected this key, adopt it: `strongroom key transfer {name} --to {user}`. Otherwise delete it.",
            name = argument(name),
            user = argument(&user.name)
        )),
        None => failure.hint("choose another label."),
    })
}
