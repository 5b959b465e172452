//! Copies the objects of another token one for one. Unlike the import of a file, it adds no public key, replaces no
//! certificate, and keeps duplicates. Objects that the user has already are left as they are.

use super::{
    ImportError, ImportResult, ImportSettings, map_object_creation_error, search_template,
    try_as_session_objects,
};
use crate::key;
use crate::parameters::Bytes;
use cryptoki_sys::*;
use std::collections::HashMap;
use strongroom_base::error::Error;
use strongroom_client::admin::Session;
use strongroom_crypto::Hash;
use strongroom_keyfile::validation::validate_public_key;
use strongroom_model::key_state::{KeyState, STATE_ATTRIBUTES, compute_key_state, date_days_from_now};
use strongroom_model::object::attribute::USAGES;
use strongroom_model::object::source::ObjectSource;
use strongroom_model::object::{Object, Template, Value, check_value};
use strongroom_model::x509::Certificate;
use strongroom_protocol::admin::report::{Failure, failure};

/// A class, and the hash of each of its [`identifying_attributes`].
type ContentKey = (u64, Vec<Vec<u8>>);

#[derive(Clone, PartialEq)]
struct ObjectNames {
    label: Vec<u8>,
    id: Vec<u8>,
}

impl ObjectNames {
    fn is_version_of(&self, first: &ObjectNames) -> bool {
        self.extends(first) && matches!(self.label[first.label.len()..], [] | [b'.', b'v', ..])
    }

    /// A rotation appends a suffix to both.
    fn extends(&self, earlier: &ObjectNames) -> bool {
        self.label.starts_with(&earlier.label) && self.id.starts_with(&earlier.id)
    }
}

#[derive(Clone)]
struct ExistingObject {
    names: ObjectNames,
    state: KeyState,
    /// The values of [`USAGES`].
    usages: Vec<bool>,
    is_sensitive: bool,
    is_extractable: bool,
    /// Whether a source has exactly these names, so that no other may count as renamed to them.
    is_reserved: bool,
    /// A key from another user begins as matched: it stands for no source, but its restrictions count.
    is_matched: bool,
}

pub struct ObjectCopier<'a> {
    session: &'a Session,
    options: ImportSettings<'a>,
    is_dry_run: bool,
    /// The attributes that close a key. Empty without approvers.
    approvers: Template,
    has_noted_closing: bool,
    /// The objects from before the import.
    existing: HashMap<ContentKey, Vec<ExistingObject>>,
}

impl<'a> ObjectCopier<'a> {
    pub fn new(session: &'a Session, options: ImportSettings<'a>, is_dry_run: bool) -> Result<Self, Failure> {
        let user = session.current_user()?.ok_or(Error::UserNotLoggedIn)?.name;
        let today = date_days_from_now(0);
        let mut existing: HashMap<_, Vec<_>> = HashMap::new();
        for class in [CKO_PRIVATE_KEY, CKO_PUBLIC_KEY, CKO_SECRET_KEY, CKO_CERTIFICATE, CKO_DATA] {
            let kinds = [
                &STATE_ATTRIBUTES[..],
                &USAGES,
                &[CKA_SENSITIVE, CKA_EXTRACTABLE, CKA_LABEL, CKA_ID],
                identifying_attributes(class),
                &ObjectSource::ATTRIBUTES,
            ]
            .concat();
            let (rows, _) = session.list(search_template(class, &[]), kinds, usize::MAX)?;
            for row in rows.iter().filter(|row| *ObjectSource::from_row(row).owner() == user) {
                let rest =
                    row.get(STATE_ATTRIBUTES.len()..).and_then(|rest| rest.split_at_checked(USAGES.len()));
                let Some((usages, [sensitive, extractable, label, id, content @ .., _, _])) = rest else {
                    continue;
                };
                let names = ObjectNames { label: to_bytes(label), id: to_bytes(id) };
                existing.entry(build_content_key(class, content)).or_default().push(ExistingObject {
                    names,
                    state: compute_key_state(row, today),
                    is_sensitive: *sensitive == Ok(Value::Bool(true)),
                    is_extractable: *extractable == Ok(Value::Bool(true)),
                    is_reserved: false,
                    is_matched: !ObjectSource::from_row(row).is_stored_by(&user),
                    usages: usages.iter().map(|usage| *usage == Ok(Value::Bool(true))).collect(),
                });
            }
        }
        let approvers = options.closing.attributes(session)?;
        Ok(ObjectCopier { session, options, is_dry_run, approvers, has_noted_closing: false, existing })
    }

    /// Announces an object that will be copied. All must be announced before the first copy.
    pub fn announce(&mut self, object: &Object) {
        let names = self.choose_names(object);
        let mut candidates = self.existing.get_mut(&content_key_of(object)).into_iter().flatten();
        if let Some(stored) =
            candidates.find(|stored| !stored.is_matched && !stored.is_reserved && stored.names == names)
        {
            stored.is_reserved = true;
        }
    }

    /// `object` is what `template` describes, with the attributes that are computed from it.
    pub fn copy(&mut self, template: &Template, object: &Object) -> Result<ImportResult, ImportError> {
        let is_key = matches!(object.class(), CKO_PRIVATE_KEY | CKO_SECRET_KEY);
        let names = self.choose_names(object);
        let report = |ObjectNames { label, id }| ImportResult {
            label: String::from_utf8_lossy(&label).into(),
            id,
            ..ImportResult::default()
        };
        if let Some(stored) = self.take_match(object, &names) {
            let mut existing = report(stored.names);
            if is_key {
                let is_as_source = self.options.attributes.is_empty() && self.approvers.is_empty();
                if is_as_source
                    && stored.state == KeyState::InUse
                    && stored.usages != USAGES.map(|usage| object.flag(usage))
                {
                    existing.notes.push(format!(
                        "Warning: {} is there already, but with other usages than its source. To get those, delete it and \
                         import it again.",
                        existing.label
                    ));
                }
                self.options.closing.check_existing_key(self.session, &existing.label)?;
            }
            return Ok(ImportResult { present: true, ..existing });
        }
        let mut notes = self.check_similar_keys(object)?;
        let mut template = template.clone();
        template.retain(|(kind, _)| ![CKA_LABEL, CKA_ID].contains(kind));
        let closes = is_key && !self.approvers.is_empty();
        if closes {
            self.close(&mut template, object)?;
        }
        template.push((CKA_LABEL, Value::Bytes(names.label.clone())));
        template.extend((object.class() != CKO_DATA).then(|| (CKA_ID, Value::Bytes(names.id.clone()))));
        let template = if is_key {
            key::template(template, self.options.attributes, self.options.share_with)
        } else {
            key::template(template, &[], &[])
        };
        if self.is_dry_run {
            try_as_session_objects(self.session, vec![template])?;
        } else {
            self.session.create([template], []).map_err(map_object_creation_error)?;
        }
        if closes && !std::mem::replace(&mut self.has_noted_closing, true) {
            notes.push("A closed key is private, is not extractable, and cannot derive, whatever its source allowed.".into());
        }
        for option in ["--attributes", "--share-with", "--approvers", "--needs"] {
            (self.options.note_option)(is_key, option, "no private or secret key was imported");
        }
        Ok(ImportResult { created: vec![describe(object)], has_new_key: is_key, notes, ..report(names) })
    }

    fn close(&self, template: &mut Template, key: &Object) -> Result<(), Failure> {
        let other_usages = [CKA_SIGN, CKA_VERIFY, CKA_ENCRYPT, CKA_DECRYPT, CKA_WRAP, CKA_UNWRAP];
        if key.flag(CKA_DERIVE) && !other_usages.iter().any(|usage| key.flag(*usage)) {
            return Err(Failure::new("It can only derive, which a key with approvers never does.")
                .hint("import it without --approvers."));
        }
        // The token gives a closed key the strictest values of these.
        let fixed = [CKA_PRIVATE, CKA_SENSITIVE, CKA_EXTRACTABLE, CKA_COPYABLE, CKA_DERIVE];
        template.retain(|(kind, _)| !fixed.contains(kind));
        template.extend_from_slice(&self.approvers);
        Ok(())
    }

    fn choose_names(&self, object: &Object) -> ObjectNames {
        let label = self.options.label.as_ref().map_or(object.bytes(CKA_LABEL), String::as_bytes).to_vec();
        let mut id = self.options.id.as_ref().map_or(object.bytes(CKA_ID), |Bytes(id)| id).to_vec();
        // The token gives a pair without an id this one, so its certificate needs it too.
        if id.is_empty() {
            let key = match object.class() {
                CKO_CERTIFICATE => {
                    Certificate::parse(object.bytes(CKA_VALUE)).map(|certificate| certificate.public_key_info)
                }
                _ => Some(object.bytes(CKA_PUBLIC_KEY_INFO).to_vec()),
            };
            id = key.and_then(|info| validate_public_key(&info).ok()).map(|key| key.id).unwrap_or_default();
        }
        ObjectNames { label, id }
    }

    /// A stored object may have been renamed or rotated since. But a check value has only 24 bits, so a secret key must
    /// also have kept its id, or the beginnings of its label and id.
    fn take_match(&mut self, object: &Object, names: &ObjectNames) -> Option<ExistingObject> {
        let class = object.class();
        let candidates = self.existing.get_mut(&content_key_of(object))?;
        let is_renamed = |stored: &ObjectNames| match class {
            CKO_SECRET_KEY => {
                !names.id.is_empty() && stored.id == names.id
                    || !names.label.is_empty() && stored.extends(names)
            }
            _ => class != CKO_DATA,
        };
        let position = candidates
            .iter()
            .position(|stored| !stored.is_matched && stored.names == *names)
            .or_else(|| {
                candidates
                    .iter()
                    .position(|stored| !stored.is_matched && !stored.is_reserved && is_renamed(&stored.names))
            })?;
        candidates[position].is_matched = true;
        Some(candidates[position].clone())
    }

    /// Refuses a copy that would undo a key's restrictions, and warns of each secret key that may be this one renamed.
    fn check_similar_keys(&self, object: &Object) -> Result<Vec<String>, Failure> {
        let mut warnings = Vec::new();
        if !matches!(object.class(), CKO_PRIVATE_KEY | CKO_SECRET_KEY) {
            return Ok(warnings);
        }
        let is_secret = object.class() == CKO_SECRET_KEY;
        let evidence = if is_secret { "check value" } else { "public key" };
        let own = String::from_utf8_lossy(object.bytes(CKA_LABEL));
        let mut content = content_key_of(object);
        let same = self.existing.get(&content).into_iter().flatten().map(|stored| (stored, evidence));
        // A program may have emptied the check value, which is the last identifying attribute.
        content.1.pop();
        content.1.push(Hash::Sha256.digest(&[]));
        let names = self.choose_names(object);
        let unchecked = self.existing.get(&content).into_iter().flatten();
        let unchecked =
            unchecked.filter(|stored| stored.names.is_version_of(&names)).map(|stored| (stored, "name"));
        for (stored, evidence) in same.chain(unchecked) {
            let label = String::from_utf8_lossy(&stored.names.label);
            if let Some(state) = name_restricted_state(stored.state) {
                return Err(failure!("It has the {evidence} of the {state} key {label}.").hint(
                    "a copy would escape that restriction. If you need one, import it as another user.",
                ));
            }
            if is_secret && !stored.is_matched && !stored.is_reserved {
                let is_weaker = stored.is_sensitive && !object.flag(CKA_SENSITIVE)
                    || !stored.is_extractable && object.flag(CKA_EXTRACTABLE);
                if is_weaker && self.options.attributes.is_empty() && self.approvers.is_empty() {
                    return Err(failure!("It has the {evidence} of {label}, which is better protected.")
                        .hint("choose the protection of the copy with --attributes."));
                }
                warnings.push(format!(
                    "Warning: {own} has the {evidence} of {label}, and is probably the same key."
                ));
            }
        }
        Ok(warnings)
    }
}

fn name_restricted_state(state: KeyState) -> Option<&'static str> {
    match state {
        KeyState::InUse | KeyState::Pending => None,
        KeyState::Suspended => Some("suspended"),
        KeyState::NotYetValid => Some("not yet valid"),
        KeyState::Replaced => Some("retired"),
        KeyState::Expired => Some("expired"),
    }
}

fn identifying_attributes(class: u64) -> &'static [u64] {
    match class {
        CKO_PRIVATE_KEY | CKO_PUBLIC_KEY => &[CKA_PUBLIC_KEY_INFO],
        CKO_SECRET_KEY => &[CKA_KEY_TYPE, CKA_VALUE_LEN, CKA_CHECK_VALUE],
        CKO_DATA => &[CKA_APPLICATION, CKA_OBJECT_ID, CKA_VALUE],
        _ => &[CKA_VALUE],
    }
}

fn to_bytes(value: &Result<Value, Error>) -> Vec<u8> {
    value.as_ref().map(|value| value.with_c_bytes(<[u8]>::to_vec)).unwrap_or_default()
}

fn content_key_of(object: &Object) -> ContentKey {
    let read = |kind: &u64| match *kind {
        CKA_CHECK_VALUE => Ok(check_value::default_check_value(object)),
        _ => object.get(*kind).cloned().ok_or(Error::AttributeTypeInvalid),
    };
    let kinds = identifying_attributes(object.class());
    build_content_key(object.class(), &Vec::from_iter(kinds.iter().map(read)))
}

fn build_content_key(class: u64, values: &[Result<Value, Error>]) -> ContentKey {
    (class, values.iter().map(|value| Hash::Sha256.digest(&to_bytes(value))).collect())
}

fn describe(object: &Object) -> String {
    let algorithm = || {
        validate_public_key(object.bytes(CKA_PUBLIC_KEY_INFO))
            .map_or_else(|_| "key".into(), |key| key.description)
    };
    match object.class() {
        CKO_PRIVATE_KEY => format!("private {}", algorithm()),
        CKO_PUBLIC_KEY => format!("public {}", algorithm()),
        CKO_SECRET_KEY => format!("secret {} bits", 8 * object.number(CKA_VALUE_LEN).unwrap_or_default()),
        CKO_CERTIFICATE => "certificate".into(),
        _ => "data".into(),
    }
}
