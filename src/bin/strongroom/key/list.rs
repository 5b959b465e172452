//! `key list`, and the row by which other commands describe a key.

use super::find::CLASSES;
use super::state::{STATE, day, state_of};
use super::{attributes, names};
use crate::mechanism::key_types;
use crate::output::{self, Answer, Failure, Outcome};
use cryptoki_sys::*;
use serde::Serialize;
use strongroom::error::Error;
use strongroom::object::Value;
use strongroom::object::attribute::{
    AttributeType, CKA_STRONGROOM_GIVEN_BY, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_SHARED_WITH,
};
use strongroom::service::command::Session;
use strongroom::token::Handle;

#[derive(Serialize)]
pub struct Row {
    pub label: String,
    pub class: &'static str,
    pub owner: String,
    /// Only the owner sees this; empty for others.
    pub shared_with: Vec<String>,
    pub id: String,
    pub state: &'static str,
    /// Not in `key info`, which says it more exactly.
    #[serde(rename = "type", skip_serializing_if = "str::is_empty")]
    pub kind: &'static str,
    /// Who gave the key to its owner. Not there if nobody gave any of these keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub given_by: Option<String>,
}

/// The attributes that a [`Row`] is made of. The state's attributes begin at [`STATES`], and CKA_ID comes last.
const DESCRIBED: [AttributeType; 12] = [
    CKA_LABEL,
    CKA_CLASS,
    CKA_STRONGROOM_OWNER,
    CKA_STRONGROOM_SHARED_WITH,
    CKA_UNIQUE_ID,
    STATE[0],
    STATE[1],
    STATE[2],
    STATE[3],
    CKA_KEY_TYPE,
    CKA_STRONGROOM_GIVEN_BY,
    CKA_ID,
];
const STATES: usize = 5;
const KEY_TYPE: usize = STATES + STATE.len();
const GIVEN_BY: usize = KEY_TYPE + 1;

pub fn described(session: &Session, key: Handle) -> Result<Row, Failure> {
    let mut row = row(&session.attributes(key, DESCRIBED)?, day(0));
    if row.label.is_empty() {
        row.label = names::of_unlabelled(session, key)?;
    }
    Ok(row)
}

fn row(values: &[Result<Value, Error>], today: [u8; 8]) -> Row {
    let text = |at: usize| match values.get(at) {
        Some(Ok(Value::Bytes(bytes))) => String::from_utf8_lossy(bytes).into_owned(),
        _ => String::new(),
    };
    let class = CLASSES.iter().find(|(_, class)| values.get(1) == Some(&Ok(Value::Ulong(*class))));
    Row {
        label: text(0),
        class: class.map_or("", |(name, _)| name),
        kind: match values.get(KEY_TYPE) {
            Some(Ok(Value::Ulong(number))) => key_types(*number).next().unwrap_or("other"),
            _ => "other",
        },
        owner: text(2),
        given_by: Some(text(GIVEN_BY)).filter(|giver| !giver.is_empty()),
        shared_with: text(3).lines().map(str::to_owned).collect(),
        id: text(4),
        state: state_of(values.get(STATES..).unwrap_or_default(), today),
    }
}

/// Gives names to keys without a label, which Java makes, and warns of private keys that Java does not show.
fn name_unlabelled(session: &Session, rows: &mut [(Row, Vec<u8>)]) -> Result<(), Failure> {
    if rows.iter().all(|(row, _)| !row.label.is_empty()) {
        return Ok(());
    }
    let is_private = |row: &Row| row.class == CLASSES[0].0;
    let java_made_some = rows.iter().any(|(row, _)| is_private(row) && row.label.is_empty());
    let certificates = names::Certificates::of(session)?;
    let mut hidden = Vec::new();
    for (row, id) in rows {
        if row.label.is_empty() {
            row.label = certificates.name(id);
        }
        if java_made_some && is_private(row) && !certificates.has(id) {
            hidden.push(if row.label.is_empty() { row.id.clone() } else { row.label.clone() });
        }
    }
    if !hidden.is_empty() {
        hidden.sort();
        output::notice(format!(
            "Java does not show {}: it needs a certificate with the key's CKA_ID beside each private key.",
            hidden.join(", ")
        ));
    }
    Ok(())
}

/// The most keys that are listed at a terminal, where nobody reads more. A pipe and `--json` get all.
pub const PAGE: usize = 10_000;

pub fn list(session: &Session, filter: &[attributes::Assignment], most: usize) -> Outcome {
    let today = day(0);
    let (found, more) = session.list(filter, DESCRIBED, most)?;
    if more > 0 {
        output::notice(format!(
            "{most} of {} objects were looked at. `strongroom key list | less` shows all keys, and \
             --filter attr.label=NAME those of a name.",
            most + more
        ));
    }
    let id = |values: &[Result<Value, Error>]| match values.last() {
        Some(Ok(Value::Bytes(id))) => id.clone(),
        _ => Vec::new(),
    };
    let rows = found.iter().map(|values| (row(values, today), id(values)));
    let mut rows: Vec<_> = rows.filter(|(row, _)| !row.class.is_empty()).collect();
    name_unlabelled(session, &mut rows)?;
    if rows.iter().any(|(row, _)| row.given_by.is_some()) {
        for (row, _) in &mut rows {
            row.given_by.get_or_insert_default();
        }
    }
    let place = |row: &Row| CLASSES.iter().position(|(name, _)| *name == row.class);
    rows.sort_by(|(a, _), (b, _)| (place(a), &a.label, &a.id).cmp(&(place(b), &b.label, &b.id)));
    Ok(Answer::rows("keys", rows.into_iter().map(|(row, _)| row).collect()))
}
