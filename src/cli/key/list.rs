//! Implements `key list`, and defines the table row that other commands also use to describe a key.

use super::{algorithm, attributes};
use crate::mechanism::key_type_names;
use crate::output::{CommandResult, Failure, Output};
use cryptoki_sys::*;
use serde::Serialize;
use std::collections::HashMap;
use strongroom_base::error::Error;
use strongroom_base::format::hex;
use strongroom_client::admin::Session;
use strongroom_model::Id;
use strongroom_model::object::attribute::{
    AttributeType, CKA_STRONGROOM_APPROVALS_NEEDED, CKA_STRONGROOM_GIVEN_BY, CKA_STRONGROOM_OWNER,
    CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SERIES, CKA_STRONGROOM_SHARED_WITH, CKA_STRONGROOM_VERSION, Value,
};
use strongroom_model::object::closed::MAX_APPROVERS;
use strongroom_model::object::family::{KeyFamily, KeyVersion};
use strongroom_model::token::{AttributeResults, Handle};
use strongroom_operations::key::find::{KEY_CLASSES, format_id_as_name};
use strongroom_operations::key::names;
use strongroom_operations::key::state::{KeyState, STATE_ATTRIBUTES, compute_key_state, date_days_from_now};

#[derive(Clone, Serialize)]
pub(crate) struct KeyRow {
    pub(crate) label: String,
    pub(crate) class: &'static str,
    /// The `CKA_CLASS`. `None` if the object is not a key.
    #[serde(skip)]
    pub(crate) key_class: Option<u64>,
    pub(crate) owner: String,
    /// The users with whom the key is shared. Empty unless the current user owns the key.
    pub(crate) shared_with: Vec<String>,
    pub(crate) id: String,
    pub(crate) state: KeyState,
    /// The key type. It is omitted from `key info`, which has a more precise field.
    #[serde(rename = "type", skip_serializing_if = "str::is_empty")]
    pub(crate) kind: &'static str,
    /// The user who transferred the key to its owner. Omitted if none of the listed keys was transferred.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) given_by: Option<String>,
    /// How many approvers a closed key needs. Omitted if none of the listed keys is closed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) needs: Option<Option<u64>>,
    /// The type with its curve, size or parameter set.
    pub(crate) algorithm: String,
    /// The `CKA_ID` in hex. `key list` shows it only on a terminal, and `key info` uses a separate field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key_id: Option<String>,
}

/// The attributes from which a [`KeyRow`] is built. The state attributes begin at [`STATE_INDEX`], and CKA_ID comes last.
const ROW_ATTRIBUTES: [AttributeType; 19] = [
    CKA_LABEL,
    CKA_CLASS,
    CKA_STRONGROOM_OWNER,
    CKA_STRONGROOM_SHARED_WITH,
    CKA_UNIQUE_ID,
    STATE_ATTRIBUTES[0],
    STATE_ATTRIBUTES[1],
    STATE_ATTRIBUTES[2],
    STATE_ATTRIBUTES[3],
    CKA_KEY_TYPE,
    CKA_STRONGROOM_GIVEN_BY,
    CKA_STRONGROOM_SERIES,
    CKA_STRONGROOM_VERSION,
    CKA_EC_PARAMS,
    CKA_MODULUS,
    CKA_PARAMETER_SET,
    CKA_VALUE_LEN,
    CKA_STRONGROOM_APPROVALS_NEEDED,
    CKA_ID,
];
const STATE_INDEX: usize = 5;
const KEY_TYPE_INDEX: usize = STATE_INDEX + STATE_ATTRIBUTES.len();
const GIVEN_BY_INDEX: usize = KEY_TYPE_INDEX + 1;

/// Looks up the value of one of the [`ROW_ATTRIBUTES`].
fn lookup_row_attribute(values: &[Result<Value, Error>], kind: AttributeType) -> Option<&Value> {
    values.get(ROW_ATTRIBUTES.iter().position(|listed| *listed == kind)?)?.as_ref().ok()
}

/// Returns a key version's series ID (shared by all versions of the key) and version number, or `None` if the version
/// is retired.
fn unretired_version(values: &[Result<Value, Error>]) -> Option<(&[u8], KeyVersion)> {
    let Value::Ulong(number) = lookup_row_attribute(values, CKA_STRONGROOM_VERSION)? else { return None };
    let series =
        lookup_row_attribute(values, CKA_STRONGROOM_SERIES)?.bytes().filter(|series| !series.is_empty());
    let id = lookup_row_attribute(values, CKA_UNIQUE_ID).and_then(Value::bytes);
    let (series, id) = (series.or(id)?, id.and_then(Id::parse));
    (lookup_row_attribute(values, CKA_STRONGROOM_RETIRED) != Some(&Value::Bool(true))).then_some((
        series,
        KeyVersion { id: id.unwrap_or_default().0, number: Some(*number), is_marked_retired: false },
    ))
}

fn owner_name(values: &[Result<Value, Error>]) -> &[u8] {
    lookup_row_attribute(values, CKA_STRONGROOM_OWNER).and_then(Value::bytes).unwrap_or_default()
}

/// The versions of a key that are not retired, by their owner's name. Each owner has an active version.
type VersionsByOwner = HashMap<Vec<u8>, Vec<KeyVersion>>;

/// Maps each rotated key's series ID to its versions.
#[derive(Default)]
struct RotatedKeys(HashMap<Vec<u8>, VersionsByOwner>);

impl RotatedKeys {
    /// Computes the active version of each key in `keys`. Set `is_complete` if `keys` already contains every version;
    /// otherwise the missing versions are looked up in the token.
    fn compute(
        session: &Session,
        keys: &[AttributeResults],
        is_complete: bool,
    ) -> Result<RotatedKeys, Failure> {
        let mut active = RotatedKeys::default();
        let later_versions = keys
            .iter()
            .filter_map(|key| unretired_version(key))
            .filter(|(_, version)| version.number > Some(1));
        active.0.extend(later_versions.map(|(series, _)| (series.to_vec(), HashMap::new())));
        active.add_versions(keys);
        if !is_complete {
            for series in active.0.keys().cloned().collect::<Vec<_>>() {
                // Search by unique ID as well. A key's first version has no series attribute if it was restored from a
                // backup made before the key was rotated.
                for kind in [CKA_STRONGROOM_SERIES, CKA_UNIQUE_ID] {
                    active.add_versions(
                        &session.list([(kind, Value::Bytes(series.clone()))], ROW_ATTRIBUTES, usize::MAX)?.0,
                    );
                }
            }
        }
        Ok(active)
    }

    fn add_versions(&mut self, keys: &[AttributeResults]) {
        for key in keys {
            if let Some((series, version)) = unretired_version(key)
                && let Some(owners) = self.0.get_mut(series)
            {
                owners.entry(owner_name(key).to_vec()).or_default().push(version);
            }
        }
    }

    fn is_pending(&self, values: &[Result<Value, Error>]) -> bool {
        unretired_version(values).is_some_and(|(series, version)| {
            let versions = self.0.get(series).and_then(|owners| owners.get(owner_name(values)));
            versions.is_some_and(|all| KeyFamily::of(all.iter().copied()).is_pending(version))
        })
    }
}

pub(crate) fn describe_key(session: &Session, key: Handle) -> Result<KeyRow, Failure> {
    let values = session.attributes(key, ROW_ATTRIBUTES)?;
    let mut row = build_key_row(
        &values,
        date_days_from_now(0),
        &RotatedKeys::compute(session, std::slice::from_ref(&values), false)?,
    );
    if row.label.is_empty() {
        row.label = session.display_name(key)?;
    }
    Ok(row)
}

fn build_key_row(values: &[Result<Value, Error>], today: [u8; 8], active: &RotatedKeys) -> KeyRow {
    let text = |at: usize| match values.get(at) {
        Some(Ok(Value::Bytes(bytes))) => String::from_utf8_lossy(bytes).into_owned(),
        _ => String::new(),
    };
    let class = KEY_CLASSES.iter().find(|(_, class)| values.get(1) == Some(&Ok(Value::Ulong(*class))));
    let kind = match values.get(KEY_TYPE_INDEX) {
        Some(Ok(Value::Ulong(number))) => key_type_names(*number).next().unwrap_or("other"),
        _ => "other",
    };
    KeyRow {
        label: text(0),
        class: class.map_or("", |(name, _)| name),
        key_class: class.map(|(_, class)| *class),
        kind,
        algorithm: algorithm::name(|attribute| lookup_row_attribute(values, attribute))
            .unwrap_or_else(|| kind.into()),
        key_id: Some(hex(lookup_row_attribute(values, CKA_ID).and_then(Value::bytes).unwrap_or_default())),
        owner: text(2),
        given_by: Some(text(GIVEN_BY_INDEX)).filter(|previous_owner| !previous_owner.is_empty()),
        needs: match lookup_row_attribute(values, CKA_STRONGROOM_APPROVALS_NEEDED) {
            Some(Value::Ulong(needs)) if *needs <= MAX_APPROVERS as u64 => Some(Some(*needs)),
            _ => None,
        },
        shared_with: text(3).lines().map(str::to_owned).collect(),
        id: text(4),
        state: match compute_key_state(values.get(STATE_INDEX..).unwrap_or_default(), today) {
            KeyState::InUse if active.is_pending(values) => KeyState::Pending,
            state => state,
        },
    }
}

/// Gives unlabelled keys (as Java creates them) a display name from their certificate or `CKA_ID`. Also warns about
/// private keys that Java hides because they have no certificate.
fn fill_in_display_names(session: &Session, rows: &mut [(KeyRow, Vec<u8>)]) -> Result<(), Failure> {
    if rows.iter().all(|(row, _)| !row.label.is_empty()) {
        return Ok(());
    }
    let is_private = |row: &KeyRow| row.key_class == Some(CKO_PRIVATE_KEY);
    let java_made_some = rows.iter().any(|(row, _)| is_private(row) && row.label.is_empty());
    let certificates = names::CertificateLabels::of(session)?;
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
        strongroom_base::notices::queue_notice(format!(
            "Java does not show {}: each private key needs a certificate with the same CKA_ID.",
            hidden.join(", ")
        ));
    }
    Ok(())
}

/// The maximum number of objects listed at a terminal. A pipe and `--json` get all of them.
const MAX_TERMINAL_ROWS: usize = 10_000;

/// Lists the keys. `search` is a substring of the label.
pub(crate) fn list_keys(
    session: &Session,
    filter: &[attributes::AttributeEntry],
    search: Option<&str>,
    is_for_terminal: bool,
) -> CommandResult {
    let filter = &attributes::resolve_printed_values(session, filter)?[..];
    let limit = if is_for_terminal && search.is_none() { MAX_TERMINAL_ROWS } else { usize::MAX };
    let today = date_days_from_now(0);
    let (found, more) = session.list(filter, ROW_ATTRIBUTES, limit)?;
    if more > 0 {
        strongroom_base::notices::queue_notice(format!(
            "Only {limit} of {} objects were examined. `strongroom key list | less` shows all keys, and \
             `strongroom key list TEXT` those with TEXT in their label.",
            limit + more
        ));
    }
    let id = |values: &[Result<Value, Error>]| match values.last() {
        Some(Ok(Value::Bytes(id))) => id.clone(),
        _ => Vec::new(),
    };
    let active = RotatedKeys::compute(session, &found, filter.is_empty() && more == 0)?;
    let rows = found.iter().map(|values| (build_key_row(values, today, &active), id(values)));
    let mut rows: Vec<_> = rows.filter(|(row, _)| row.key_class.is_some()).collect();
    fill_in_display_names(session, &mut rows)?;
    if let Some(search) = search.map(str::to_lowercase) {
        rows.retain(|(row, _)| row.label.to_lowercase().contains(&search));
    }
    if rows.iter().any(|(row, _)| row.given_by.is_some()) {
        for (row, _) in &mut rows {
            row.given_by.get_or_insert_default();
        }
    }
    if rows.iter().any(|(row, _)| row.needs.is_some()) {
        for (row, _) in &mut rows {
            row.needs.get_or_insert_default();
        }
    }
    let class_order = |row: &KeyRow| KEY_CLASSES.iter().position(|(_, class)| Some(*class) == row.key_class);
    rows.sort_by(|(a, _), (b, _)| (class_order(a), &a.label, &a.id).cmp(&(class_order(b), &b.label, &b.id)));
    // Omit the `CKA_ID` from output for scripts. Existing scripts extract unique IDs with `grep -oE '[0-9a-f-]{36}'`,
    // which would also match a `CKA_ID`.
    let for_scripts = rows.iter().map(|(row, _)| KeyRow { key_id: None, ..row.clone() }).collect();
    if !is_for_terminal {
        return Ok(Output::rows("keys", for_scripts));
    }
    let table =
        rows.into_iter().map(|(row, id)| KeyRow { key_id: Some(format_id_as_name(&id)), ..row }).collect();
    Ok(Output::rows_with_table("keys", for_scripts, merge_pairs(table)))
}

/// Builds the compact table shown on a terminal: each key pair becomes one row, and the type column is dropped. Piped
/// output keeps the full table, because scripts count and match its rows.
fn merge_pairs(rows: Vec<KeyRow>) -> Vec<KeyRow> {
    // A private and a public key are merged into one row only if all these fields match.
    let mut groups: HashMap<_, Vec<usize>> = HashMap::new();
    for (index, row) in rows.iter().enumerate() {
        let shared = (&row.label, &row.key_id, &row.algorithm, &row.owner, row.state);
        groups.entry(shared).or_default().push(index);
    }
    let mut classes: Vec<_> = rows.iter().map(|row| Some(row.class)).collect();
    for indexes in groups.into_values() {
        if let [first, second] = indexes[..]
            && (rows[first].key_class, rows[second].key_class)
                == (Some(CKO_PRIVATE_KEY), Some(CKO_PUBLIC_KEY))
        {
            (classes[first], classes[second]) = (Some("pair"), None);
        }
    }
    rows.into_iter()
        .zip(classes)
        .filter_map(|(row, class)| Some(KeyRow { class: class?, kind: "", ..row }))
        .collect()
}
