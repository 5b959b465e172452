//! Parses and formats key attributes as text: `NAME=VALUE` as in the CloudHSM CLI, `key set-attribute`, and filters.

pub(crate) use strongroom_model::object::AttributeEntry;

use super::refusal::build_rotated_key_error;
use super::versions::{OtherHalves, VersionScope, name_other_versions};
use super::warnings::{warn_of_raw_rsa, warn_of_trust};
use crate::cluster::admin::outdated::warn_about_outdated_members;
use crate::context::{Context, LoggedIn, Run};
use crate::mechanism::parse_key_type_name;
use crate::output::{CommandResult, Failure, Output, failure, usage};
use cryptoki_sys::*;
use serde_json::json;
use strongroom_base::error::Code;
use strongroom_base::format;
use strongroom_base::notices::{note_change, queue_notice};
use strongroom_client::admin::Session;
use strongroom_crypto::{Curve, der};
use strongroom_model::Id;
use strongroom_model::key_change::KeyChange;
use strongroom_model::mechanism::all;
use strongroom_model::object::attribute::USAGES;
use strongroom_model::object::attribute::{
    AttributeType, CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_SHARED_WITH,
    KNOWN_ATTRIBUTES,
};
use strongroom_model::object::restrictions::is_restriction;
use strongroom_model::object::{AttributeShape, Value};
use strongroom_model::token::{Handle, Role};
use strongroom_operations::key::find::{
    KEY_CLASSES, find_by_name, find_unique_key, warn_duplicate_id, warn_duplicate_label, warn_split_label,
};
use strongroom_operations::key::names;
use strongroom_operations::key::namesakes::read_source;
use strongroom_operations::key::state::{AttributeReader, read_attribute};
use strongroom_operations::parameters::{find_mechanism as mechanism, hex};
use strongroom_protocol::admin::outdated::Risk;

/// The DER tag of PrintableString (X.680 §8.6).
const PRINTABLE_STRING_TAG: u8 = 0x13;

#[derive(clap::Args)]
pub(crate) struct SetAttribute {
    /// The key's label or id. To trust a user's secret key, or a certificate, an officer must specify its id.
    key: String,
    /// The attribute to change, such as label, extractable or trusted. The prefix CKA_ is optional.
    #[arg(long)]
    name: String,
    /// The new value: true or false, text, hex with a 0x prefix, or a date (2030-12-31). Most usages, such as sign, cannot
    /// be turned on again. `key suspend` pauses a key.
    #[arg(long, allow_hyphen_values = true)]
    value: String,
    /// The key class, if several keys have that name [default: private or secret; an officer: public].
    #[arg(long, value_parser = class)]
    class: Option<u64>,
    #[command(flatten)]
    only: VersionScope,
}

/// Parses a key class: `private`, `secret-key` and so on.
pub(crate) fn class(text: &str) -> Result<u64, String> {
    let plain = text.trim_end_matches("-key");
    let found = KEY_CLASSES.iter().find(|(name, _)| *name == plain);
    found.map(|(_, class)| *class).ok_or_else(|| "the class must be private, secret or public".into())
}

/// Returns the type and value shape of the attribute with this name. Accepts forms such as `label`, `wrap-with-trusted`
/// and `CKA_END_DATE`, and the field names that `key info` prints.
fn attribute_by_name(name: &str) -> Result<(AttributeType, AttributeShape), String> {
    let plain = name.to_ascii_uppercase().replace(['-', ' '], "_");
    let plain = match plain.trim_start_matches("CKA_") {
        "KEY_ID" => "ID",
        "TYPE" => "KEY_TYPE",
        "OWNER" => "STRONGROOM_OWNER",
        plain => plain,
    };
    let found = KNOWN_ATTRIBUTES.iter().find(|(_, known, _)| known.trim_start_matches("CKA_") == plain);
    found.map(|(kind, _, shape)| (*kind, *shape)).ok_or_else(|| format!("there is no attribute {name}"))
}

fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "true" | "yes" | "1" => Some(true),
        "false" | "no" | "0" => Some(false),
        _ => None,
    }
}

/// Parses a date in the form YYYY-MM-DD or YYYYMMDD. An empty string gives an empty date, which clears the attribute.
fn parse_date(text: &str) -> Option<Value> {
    let digits = text.replace('-', "");
    let whole: [u8; 8] = match digits.is_empty() {
        true => return Some(Value::Date(None)),
        false => digits.into_bytes().try_into().ok()?,
    };
    let day = std::str::from_utf8(&whole).ok()?;
    let day = format!("{}-{}-{}T00:00:00Z", day.get(..4)?, day.get(4..6)?, day.get(6..)?);
    humantime::parse_rfc3339(&day).ok()?;
    Some(Value::Date(Some(whole)))
}

fn parse_numeric_attribute(kind: AttributeType, text: &str) -> Option<u64> {
    match kind {
        CKA_CLASS => class(text).ok(),
        CKA_KEY_TYPE => parse_key_type_name(text),
        _ => text.parse().ok(),
    }
}

/// Parses an attribute's name and textual value.
pub(crate) fn parse(name: &str, text: &str) -> Result<AttributeEntry, String> {
    let (kind, shape) = attribute_by_name(name)?;
    let wrong = |wanted: &str| format!("{name} must be {wanted}, not {text:?}");
    let value = match shape {
        AttributeShape::Bool => parse_bool(text).map(Value::Bool).ok_or_else(|| wrong("true or false"))?,
        AttributeShape::Ulong => parse_numeric_attribute(kind, text)
            .map(Value::Ulong)
            .ok_or_else(|| wrong("a number or its name"))?,
        AttributeShape::Date => parse_date(text).ok_or_else(|| wrong("a date such as 2030-12-31"))?,
        AttributeShape::Bytes => match text.strip_prefix("0x") {
            Some(digits) => Value::Bytes(hex(digits).map_err(|_| wrong("text, or hex after 0x"))?.0),
            None => Value::Bytes(text.as_bytes().to_vec()),
        },
        AttributeShape::Mechanisms => {
            let words = text.split(',').map(str::trim).filter(|word| !word.is_empty());
            let found = words.map(|word| Some(mechanism(word).ok()?.id));
            Value::Mechanisms(
                found.collect::<Option<_>>().ok_or_else(|| wrong("a comma-separated list of mechanisms"))?,
            )
        }
        AttributeShape::Secret => {
            return Err(format!("{name} is key material: import it with `strongroom key import`"));
        }
        AttributeShape::Template => return Err(format!("{name} is a template, which only programs can set")),
    };
    Ok((kind, value))
}

fn parse_name_value(text: &str) -> Result<AttributeEntry, String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    parse(name, value)
}

/// Parses a `NAME=VALUE` attribute for a new key. Rejects `token=false`, because a session key would be destroyed when
/// the command exits.
pub(crate) fn assignment(text: &str) -> Result<AttributeEntry, String> {
    match parse_name_value(text)? {
        (CKA_TOKEN, Value::Bool(false)) => {
            Err("a session key would be destroyed when the command exits".into())
        }
        assignment => Ok(assignment),
    }
}

/// Parses a key filter in the syntax of the AWS CloudHSM CLI: `attr.NAME=VALUE` or `key-reference=ID`.
pub(crate) fn parse_filter(text: &str) -> Result<AttributeEntry, String> {
    match text.strip_prefix("key-reference=") {
        Some(id) => Ok((CKA_UNIQUE_ID, Value::Bytes(id.as_bytes().to_vec()))),
        None => {
            let term =
                text.strip_prefix("attr.").ok_or("a filter must be attr.NAME=VALUE or key-reference=ID")?;
            parse_name_value(term).or_else(|error| parse_curve_filter(term).ok_or(error))
        }
    }
}

/// Parses the filter `curve=NAME` or `key-type=NAME`, where NAME is a curve name as printed by `key info`.
fn parse_curve_filter(term: &str) -> Option<AttributeEntry> {
    let (name, value) = term.split_once('=')?;
    let names_curve = name == "curve" || attribute_by_name(name).is_ok_and(|(kind, _)| kind == CKA_KEY_TYPE);
    // Look up the curve by encoding its name as a PrintableString. That is a valid form of `CKA_EC_PARAMS`, so the
    // library's parser knows the curve names.
    let curve = Curve::from_params(&der::element(PRINTABLE_STRING_TAG, &[value.as_bytes()]));
    curve.filter(|_| names_curve).map(|curve| (CKA_EC_PARAMS, Value::Bytes(curve.oid_der().to_vec())))
}

/// Decodes the value of a `CKA_ID` or `CKA_CHECK_VALUE` that was typed as hex without `0x`, as commands print it.
/// Returns `None` for other attributes, or if the value is not hex.
fn decode_unprefixed_hex((kind, value): &AttributeEntry) -> Option<Vec<u8>> {
    let text = std::str::from_utf8(value.bytes()?).ok()?;
    let is_printed_as_hex = matches!(*kind, CKA_ID | CKA_CHECK_VALUE) && !text.is_empty();
    hex(text).ok().filter(|_| is_printed_as_hex).map(|bytes| bytes.0)
}

/// Converts filter values from their printed form to their stored form, so that users can paste them from command
/// output. It decodes hex in a `CKA_ID` or check value, and escape sequences in a label. A value that matches an object
/// literally is left unchanged.
pub(crate) fn resolve_printed_values(
    session: &Session,
    filter: &[AttributeEntry],
) -> Result<Vec<AttributeEntry>, Failure> {
    let mut resolved = filter.to_vec();
    for term in &mut resolved {
        let is_escaped = term.0 == CKA_LABEL && term.1.bytes().is_some_and(|label| label.contains(&b'\\'));
        let bytes = decode_unprefixed_hex(term);
        if (bytes.is_none() && !is_escaped) || !session.find(vec![term.clone()])?.is_empty() {
            continue;
        }
        let printed = String::from_utf8_lossy(term.1.bytes().unwrap_or_default()).into_owned();
        let stored = match bytes {
            Some(bytes) => Some(Value::Bytes(bytes)),
            None => names::labels_printed_as(session, &printed)?.pop(),
        };
        term.1 = stored.unwrap_or_else(|| term.1.clone());
    }
    Ok(resolved)
}

/// Formats an attribute value for display.
pub(crate) fn format_value(value: &Value) -> String {
    match value {
        Value::Bool(flag) => flag.to_string(),
        Value::Ulong(number) => number.to_string(),
        Value::Bytes(bytes) => format::hex(bytes),
        Value::Date(Some(day)) => {
            let day = String::from_utf8_lossy(day);
            format!("{}-{}-{}", &day[..4], &day[4..6], &day[6..])
        }
        Value::Mechanisms(list) => {
            let name =
                |id: &u64| all().find(|row| row.id == *id).map_or(format!("{id:#x}"), |row| row.name.into());
            list.iter().map(name).collect::<Vec<_>>().join(", ")
        }
        Value::Date(None) | Value::Secret(_) | Value::Template(_) => String::new(),
    }
}

/// Like [`format_value`], but bytes are shown as they are typed: as text if they are that, and otherwise after `0x`.
fn format_for_people(kind: AttributeType, value: &Value) -> String {
    let Value::Bytes(bytes) = value else { return format_value(value) };
    match std::str::from_utf8(bytes) {
        Ok(text) if text.is_empty() || kind != CKA_ID && !text.contains(char::is_control) => text.to_owned(),
        _ => format!("0x{}", format::hex(bytes)),
    }
}

const USAGE_STAYS_OFF: &str = "Most usages cannot be turned on again, not even by a restore. If this was a mistake and `--value \
    true` is refused, run that one command on the host, with a copy of the configuration that sets \
    `wrap_and_decrypt = true` in [slot.allow]. Then delete the copy: a program that uses it can read \
    extractable, unwrapped and derived keys.";

impl Run for SetAttribute {
    fn run(&self, context: &mut Context) -> CommandResult {
        let wanted = parse(&self.name, &self.value).map_err(|text| usage!("{text}."))?;
        if !self.value.starts_with("0x") && decode_unprefixed_hex(&wanted).is_some() {
            let value = &self.value;
            queue_notice(format!(
                "{value} is taken as text. For the bytes that `key info` shows in hex, write 0x{value}."
            ));
        }
        // Only an officer may change CKA_TRUSTED; the owner may change everything else.
        let officers = wanted.0 == CKA_TRUSTED;
        let LoggedIn { session, user, .. } = context.log_in(officers.then_some(Role::Officer))?;
        // Certificates can be trusted too, and share their labels with public keys.
        let is_certificate = officers
            && Id::parse(self.key.as_bytes()).is_some()
            && !find_by_name(&session, &self.key, &[CKO_CERTIFICATE])?.is_empty();
        if let (Role::Officer, Some(id), (CKA_TRUSTED, Value::Bool(trusted))) =
            (user.role, Id::parse(self.key.as_bytes()), &wanted)
            && !is_certificate
            && find_by_name(&session, &self.key, &[CKO_PUBLIC_KEY, CKO_SECRET_KEY])?.is_empty()
        {
            return self.set_trust_by_id(&session, id, *trusted);
        }
        let classes = match (self.class, user.role) {
            (Some(class), _) => vec![class],
            (None, _) if is_certificate => vec![CKO_CERTIFICATE],
            (None, Role::Officer) => vec![CKO_PUBLIC_KEY, CKO_SECRET_KEY],
            (None, Role::User | Role::Auditor | Role::Appliance) => vec![CKO_PRIVATE_KEY, CKO_SECRET_KEY],
        };
        let key = find_unique_key(&session, &self.key, &classes)?;
        if wanted == (CKA_TRUSTED, Value::Bool(true)) && Id::parse(self.key.as_bytes()).is_none() {
            let source = read_source(&session, key)?;
            if !source.is_stored_by(&user.name) {
                queue_notice(format!(
                    "{} was {source}. Any user can choose that label; an ID is safer.",
                    self.key
                ));
            }
        }
        let for_all =
            is_restriction(wanted.0) || matches!(wanted.0, CKA_STRONGROOM_OWNER | CKA_STRONGROOM_SHARED_WITH);
        let selection = for_all.then(|| self.only.select(&session, &self.key, key)).transpose()?;
        if USAGES.contains(&wanted.0) {
            self.only.apply_to(&session)?;
        }
        let before = AttributeReader { session: &session, key }.value(wanted.0);
        let changed = match &selection {
            Some(selection) => selection.change(&session, KeyChange::Modify(vec![wanted.clone()])),
            None => session.modify(key, vec![wanted.clone()]),
        };
        changed.map_err(|error| error.explain(|code| match code {
Code::KeyChanged => build_rotated_key_error(&self.key),
            Code::ActionProhibited => {
                failure!("{} may not be changed by {}.", self.key, user.name)
                    .hint("run `strongroom key info` to see the key's owner, and whether the key is modifiable.")
            }
            Code::AttributeReadOnly => failure!(
                "The attribute {} of {} was not changed.",
                self.name, self.key
            )
            .because("the attribute is read-only, can change in one direction only, or can be set only by an officer")
            .hint(
                "run `strongroom key info` to see the current value; to get a different value, create a new key.",
            ),
            _ => code.into(),
        }))?;
        let (name, value) = (&self.name, &self.value);
        before.iter().for_each(|before| {
            note_change(name, format_for_people(wanted.0, before), format_for_people(wanted.0, &wanted.1))
        });
        name_unchanged_parts(&session, key, &wanted, for_all);
        let extends_trust = matches!(wanted, (CKA_TRUSTED | CKA_WRAP | CKA_UNWRAP, Value::Bool(true)));
        if extends_trust
            && !is_certificate
            && read_attribute(&session, key, CKA_TRUSTED).is_ok_and(|value| value == Value::Bool(true))
        {
            warn_of_trust(&session, Some(key), &self.key);
        }
        let turns_usage_off = USAGES.contains(&wanted.0) && wanted.1 == Value::Bool(false);
        if turns_usage_off && before == Some(Value::Bool(true)) {
            queue_notice(USAGE_STAYS_OFF.into());
        }
        if matches!(wanted, (CKA_SIGN | CKA_DECRYPT, Value::Bool(false))) {
            warn_of_raw_rsa(&session, key, &self.key);
        }
        if let (CKA_ID, Value::Bytes(id)) = &wanted {
            warn_duplicate_id(&session, id);
        }
        if wanted.0 == CKA_LABEL {
            warn_duplicate_label(&session, value);
            warn_split_label(&session, value);
        }
        let output = Output::message(
            format!("{name} of {} is {value} now.", self.key),
            json!({ "key": self.key, "name": name, "value": value }),
        );
        Ok(match selection {
            Some(selection) => selection.add_versions_to_output(output),
            None if turns_usage_off => warn_about_outdated_members(context, Risk::WithdrawnUsages, output),
            None => output,
        })
    }
}

/// Names the versions and the other half that did not get this value.
fn name_unchanged_parts(
    session: &Session,
    key: Handle,
    (kind, value): &AttributeEntry,
    is_for_all_versions: bool,
) {
    if !is_for_all_versions {
        name_other_versions(session, key);
    }
    let remark = match *kind {
        CKA_LABEL | CKA_ID => {
            " Programs still find it, and any certificate, by the former name. To rename that half, repeat this \
            command with its ID and its --class."
        }
        CKA_STRONGROOM_OWNER | CKA_STRONGROOM_SHARED_WITH | CKA_STRONGROOM_AUDIT_USE => return,
        _ => "",
    };
    let differs = |key| AttributeReader { session, key }.value(*kind).is_some_and(|other| other != *value);
    if let Ok(class) = read_attribute(session, key, CKA_CLASS) {
        OtherHalves::find(session, &[key], &class, differs).report(remark);
    }
}

impl SetAttribute {
    /// Sets `CKA_TRUSTED` on a secret key that the officer cannot see, and therefore names by its ID.
    fn set_trust_by_id(&self, session: &Session, id: Id, trusted: bool) -> CommandResult {
        session.trust(id, trusted).map_err(|error| {
            error.explain(|code| match code {
                Code::ArgumentsBad => failure!("There is no secret key {}.", self.key)
                    .hint("the key's owner can look up its ID with `strongroom key info`."),
                _ => code.into(),
            })
        })?;
        if trusted {
            warn_of_trust(session, None, &self.key);
        }
        let what = match trusted {
            true => "is now trusted, provided that it was generated in this token and was never extractable",
            false => "is no longer trusted",
        };
        Ok(Output::message(
            format!("{} {what}.", self.key),
            json!({ "key": self.key, "name": self.name, "value": self.value }),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignments_and_filters_are_parsed() {
        assert_eq!(assignment("extractable=false"), Ok((CKA_EXTRACTABLE, Value::Bool(false))));
        assert_eq!(assignment("CKA_LABEL=a=b"), Ok((CKA_LABEL, Value::Bytes(b"a=b".to_vec()))));
        assert_eq!(assignment("id=0x0aff"), Ok((CKA_ID, Value::Bytes(vec![10, 255]))));
        assert_eq!(assignment("end-date=2030-12-31"), Ok((CKA_END_DATE, Value::Date(Some(*b"20301231")))));
        assert_eq!(assignment("end-date="), Ok((CKA_END_DATE, Value::Date(None))));
        assert_eq!(parse_filter("attr.key-type=ec"), Ok((CKA_KEY_TYPE, Value::Ulong(CKK_EC))));
        assert_eq!(parse_filter("attr.class=private-key"), Ok((CKA_CLASS, Value::Ulong(CKO_PRIVATE_KEY))));
        assert!(
            matches!(assignment("allowed-mechanisms=aes-gcm,aes-cbc"), Ok((_, Value::Mechanisms(list))) if list.len() == 2)
        );
        for wrong in [
            "extractable",
            "extractable=maybe",
            "id=0x0",
            "end-date=2030-02-31",
            "end-date=x",
            "value=k",
            "token=false",
            "no=1",
        ] {
            assert!(assignment(wrong).is_err(), "{wrong}");
        }
        assert!(parse_filter("label=x").is_err());
    }
}
