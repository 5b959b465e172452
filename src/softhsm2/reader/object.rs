//! Turns the attributes in one of SoftHSM2's files into a template for C_CreateObject.

use super::format::{DAMAGED, StoredAttributes, StoredValue, decrypt};
use crate::curves;
use cryptoki_sys::*;
use strongroom_base::error::Error;
use strongroom_base::format::hex;
use strongroom_base::text::printable;
use strongroom_crypto::{Hash, Secret};
use strongroom_model::config::{AllowSwitch, is_drop_in};
use strongroom_model::mechanism::import::validate_import;
use strongroom_model::object::check_value::default_check_value;
use strongroom_model::object::template::{CallerRole, ObjectBuilder, Origin, attribute_label};
use strongroom_model::object::{Object, Template, Value, rules};

/// A key's history, and what the token computes from its value.
const NOT_TAKEN: [u64; 10] = [
    CKA_LOCAL,
    CKA_ALWAYS_SENSITIVE,
    CKA_NEVER_EXTRACTABLE,
    CKA_KEY_GEN_MECHANISM,
    CKA_TRUSTED,
    CKA_CHECK_VALUE,
    CKA_VALUE_LEN,
    CKA_VALUE_BITS,
    CKA_MODULUS_BITS,
    CKA_TOKEN,
];

pub struct OldObject {
    /// Without CKA_TOKEN.
    pub template: Template,
    /// The object as the token would store it, with its public key or check value.
    pub validated: Object,
    /// What changes for programs that use the object. Each is the predicate of a sentence.
    pub remarks: Vec<&'static str>,
    /// Why the file may have been altered.
    pub(super) mismatch: Option<&'static str>,
}

impl OldObject {
    pub(super) fn decode(stored: &StoredAttributes, master_key: &Secret) -> Result<OldObject, String> {
        let class = stored.number(CKA_CLASS).ok_or(DAMAGED)?;
        let key_type = stored.number(CKA_KEY_TYPE);
        if !is_whole(stored, class) {
            return Err(DAMAGED.into());
        }
        if !rules::is_supported_type(class, key_type) {
            return Err(rules::describe_unsupported_type(class, key_type));
        }
        let key = stored.flag(CKA_PRIVATE).then_some(master_key);
        let mut template = Template::new();
        for (&kind, value) in stored.values.iter().filter(|(kind, _)| !NOT_TAKEN.contains(kind)) {
            template
                .extend(Some((kind, decode_value(kind, value, key)?)).filter(|(_, value)| !is_empty(value)));
        }
        let mut remarks = list_remarks(stored, class);
        if !is_drop_in() && curves::use_curve_name(&mut template) {
            remarks.push("now names its curve, and has no explicit parameters");
        }
        if curves::names_montgomery_curve(&template) {
            curves::use_montgomery_type(&mut template);
            remarks.push("now has the standard's key type, CKK_EC_MONTGOMERY");
        }
        let validated = validate(template.clone()).map_err(|error| error.to_line())?;
        let mismatch = if !matches_check_value(stored, key, &template, &validated) {
            Some(
                "its value does not match its check value, so the file was altered, or SoftHSM2 has derived the key",
            )
        } else {
            lacks_mechanisms(stored, class).then_some(
                "it lacks CKA_ALLOWED_MECHANISMS, so SoftHSM2 2.3.0 has written it, or a truncation has removed that \
                 restriction",
            )
        };
        Ok(OldObject { template, validated, remarks, mismatch })
    }

    pub fn is_private_or_secret_key(&self) -> bool {
        matches!(self.validated.class(), CKO_PRIVATE_KEY | CKO_SECRET_KEY)
    }

    /// Returns the switches without which the key rules refuse one of this key's usages, each with that usage.
    pub fn needed_switches(&self) -> impl Iterator<Item = (AllowSwitch, &'static str)> + use<> {
        let key = &self.validated;
        let has_any = |usages: &[u64]| usages.iter().any(|usage| key.flag(*usage));
        let has_cipher = matches!(key.key_type(), Some(CKK_AES | CKK_DES3 | CKK_RSA));
        let has_data_usage =
            key.class() == CKO_SECRET_KEY && has_any(&[CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY]);
        let protects_keys = has_cipher && has_any(&[CKA_WRAP, CKA_UNWRAP])
            || key.class() == CKO_SECRET_KEY && key.flag(CKA_DERIVE);
        let needs = [
            (
                has_cipher && has_data_usage && has_any(&[CKA_WRAP, CKA_UNWRAP]),
                AllowSwitch::WrapAndDecrypt,
                "wrap or unwrap keys",
            ),
            (has_cipher && key.flag(CKA_WRAP), AllowSwitch::ForeignWrappingKeys, "wrap sensitive keys"),
            (has_data_usage && key.flag(CKA_DERIVE), AllowSwitch::Loosening, "derive keys"),
            (
                protects_keys && key.flag(CKA_SENSITIVE) && key.flag(CKA_EXTRACTABLE),
                AllowSwitch::WrapWrappingKeys,
                "be wrapped",
            ),
        ];
        needs.into_iter().filter_map(|(is_needed, switch, usage)| is_needed.then_some((switch, usage)))
    }
}

pub(super) fn describe(stored: &StoredAttributes, master_key: &Secret) -> String {
    let noun = match stored.number(CKA_CLASS) {
        Some(CKO_PRIVATE_KEY) => "private key",
        Some(CKO_PUBLIC_KEY) => "public key",
        Some(CKO_SECRET_KEY) => "secret key",
        Some(CKO_CERTIFICATE) => "certificate",
        Some(CKO_DATA) => "data object",
        _ => "object",
    };
    let key = stored.flag(CKA_PRIVATE).then_some(master_key);
    let read = |kind| open_bytes(stored.bytes(kind), key).filter(|bytes| !bytes.is_empty());
    let label = read(CKA_LABEL).map(|label| printable(&String::from_utf8_lossy(&label)));
    let name = label.or_else(|| read(CKA_ID).map(|id| hex(&id)));
    format!("{noun} {:.200}", name.as_deref().unwrap_or("without a label"))
}

/// A file that was cut between two attributes still parses, and a key's restrictions come last. SoftHSM2 writes every
/// attribute of a class, except those that are newer than itself.
fn is_whole(stored: &StoredAttributes, class: u64) -> bool {
    let required: &[u64] = match class {
        CKO_PUBLIC_KEY => &[CKA_WRAP_TEMPLATE],
        CKO_PRIVATE_KEY | CKO_SECRET_KEY => &[CKA_SENSITIVE, CKA_EXTRACTABLE, CKA_UNWRAP_TEMPLATE],
        _ => &[],
    };
    required.iter().chain(&[CKA_PRIVATE, CKA_LABEL, CKA_COPYABLE]).all(|kind| stored.has(*kind))
}

/// A key's last attribute came in SoftHSM2 2.4.0, one release after CKA_DESTROYABLE.
fn lacks_mechanisms(stored: &StoredAttributes, class: u64) -> bool {
    matches!(class, CKO_PUBLIC_KEY | CKO_PRIVATE_KEY | CKO_SECRET_KEY)
        && stored.has(CKA_DESTROYABLE)
        && !stored.has(CKA_ALLOWED_MECHANISMS)
}

fn list_remarks(stored: &StoredAttributes, class: u64) -> Vec<&'static str> {
    let has_date = [CKA_START_DATE, CKA_END_DATE].iter().any(|date| !stored.bytes(*date).is_empty());
    let remarks = [
        (stored.flag(CKA_TRUSTED), "is not trusted until an officer sets CKA_TRUSTED again"),
        (has_date && class != CKO_CERTIFICATE, "has a start or end date, which Strongroom enforces"),
        (
            !stored.has(CKA_DESTROYABLE),
            "lacks CKA_DESTROYABLE: its file is from an early SoftHSM2, or is truncated",
        ),
        (
            matches!(class, CKO_PRIVATE_KEY | CKO_SECRET_KEY) && !stored.flag(CKA_PRIVATE),
            "was stored without encryption, and needs no login unless it is made private",
        ),
    ];
    remarks.into_iter().filter_map(|(applies, remark)| applies.then_some(remark)).collect()
}

/// Only private objects have a `key`, and empty values are never encrypted.
fn open_bytes(bytes: &[u8], key: Option<&Secret>) -> Option<Secret> {
    key.filter(|_| !bytes.is_empty()).map_or_else(|| Some(bytes.into()), |key| decrypt(key, bytes))
}

fn decode_value(kind: u64, value: &StoredValue, key: Option<&Secret>) -> Result<Value, String> {
    // Whoever can write the files must not be able to share a key, or to name its approvers.
    if kind >= CKA_VENDOR_DEFINED {
        return Err(format!("SoftHSM2 has no attribute {kind:#x}"));
    }
    let is_date = matches!(kind, CKA_START_DATE | CKA_END_DATE);
    Ok(match value {
        StoredValue::Flag(flag) => Value::Bool(*flag),
        StoredValue::Number(number) => Value::Ulong(*number),
        StoredValue::Mechanisms(mechanisms) => Value::Mechanisms(mechanisms.clone()),
        StoredValue::Template(nested) => {
            let entries =
                nested.values.iter().map(|(&kind, value)| Ok((kind, decode_value(kind, value, None)?)));
            Value::Template(entries.collect::<Result<_, String>>()?)
        }
        StoredValue::Bytes(bytes) if is_date && bytes.iter().all(|byte| b"0 \0".contains(byte)) => {
            Value::Date(None)
        }
        StoredValue::Bytes(bytes) => {
            let is_plain_date = is_date && bytes.len() == 8;
            let plain = open_bytes(bytes, key.filter(|_| !is_plain_date)).ok_or_else(|| {
                format!(
                    "{} cannot be decrypted: the file was altered, or is another token's",
                    attribute_label(kind)
                )
            })?;
            Value::from_c(kind, &plain)
                .map_err(|_| format!("the attribute {} is unknown or invalid", attribute_label(kind)))?
        }
    })
}

/// SoftHSM2 stores an empty value for each attribute that was not given.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Template(template) => template.is_empty(),
        other => other.with_c_bytes(<[u8]>::is_empty),
    }
}

fn bytes_of(template: &Template, wanted: u64) -> &[u8] {
    template.iter().find(|(kind, _)| *kind == wanted).and_then(|(_, value)| value.bytes()).unwrap_or_default()
}

fn validate(template: Template) -> Result<Object, Error> {
    let builder = ObjectBuilder::new(Origin::Created, None, None, template, CallerRole::User)?;
    let material = validate_import(builder.attributes())?;
    builder.complete(material)
}

fn matches_check_value(
    stored: &StoredAttributes,
    key: Option<&Secret>,
    template: &Template,
    validated: &Object,
) -> bool {
    let Some(expected) = open_bytes(stored.bytes(CKA_CHECK_VALUE), key) else { return false };
    // For a derived key of any type, SoftHSM2 hashes the value, or nothing at all.
    expected.is_empty()
        || default_check_value(validated).bytes() == Some(&expected)
        || [bytes_of(template, CKA_VALUE), b""]
            .iter()
            .any(|value| Hash::Sha1.digest(value)[..3] == expected[..])
}
