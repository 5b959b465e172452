//! `key info`: shows a key's attributes.

use super::attributes;
use super::list::{KeyRow, describe_key};
use super::openings::{KnownOpenings, list_openings};
use super::warnings::describe_trust_risks;
use crate::context::Context;
use crate::mechanism::key_type_names;
use crate::output::{CommandResult, Failure, Output, failure, render_hint};
use cryptoki_sys::*;
use serde::Serialize;
use serde_json::json;
use strongroom_base::format::hex;
use strongroom_client::admin::Session;
use strongroom_crypto::{Curve, Edwards, Hash, Montgomery};
use strongroom_model::exposure::{self, ASSESSED_ATTRIBUTES};
use strongroom_model::object::attribute::{
    AttributeType, CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_RECIPE_UNMET, CKA_STRONGROOM_TRANSPORT, Value,
};
use strongroom_model::recipe::RecipeRequirement;
use strongroom_model::token::Handle;
use strongroom_operations::key::approvers::NamedApprovers;
use strongroom_operations::key::find::{build_ambiguous_name_error, find_by_name};
use strongroom_operations::key::state::AttributeReader;
use strongroom_protocol::admin::requests::openings::OpeningView;
use strongroom_protocol::admin::wording::format_timestamp;

/// The uses of a key, and the attribute that allows each.
const KEY_USAGES: [(&str, AttributeType); 11] = [
    ("sign", CKA_SIGN),
    ("verify", CKA_VERIFY),
    ("encrypt", CKA_ENCRYPT),
    ("decrypt", CKA_DECRYPT),
    ("wrap", CKA_WRAP),
    ("unwrap", CKA_UNWRAP),
    ("derive", CKA_DERIVE),
    ("sign-recover", CKA_SIGN_RECOVER),
    ("verify-recover", CKA_VERIFY_RECOVER),
    ("encapsulate", CKA_ENCAPSULATE),
    ("decapsulate", CKA_DECAPSULATE),
];

#[derive(Serialize)]
pub(crate) struct KeyDetails {
    #[serde(flatten)]
    row: KeyRow,
    key_type: String,
    /// The key size in bits. For an EC key, this is the size of the curve's field.
    size: Option<u64>,
    curve: Option<&'static str>,
    /// CKA_ID.
    key_id: String,
    uses: Vec<&'static str>,
    private: Option<bool>,
    sensitive: Option<bool>,
    always_sensitive: Option<bool>,
    extractable: Option<bool>,
    never_extractable: Option<bool>,
    wrap_with_trusted: Option<bool>,
    trusted: Option<bool>,
    local: Option<bool>,
    modifiable: Option<bool>,
    destroyable: Option<bool>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    audit_use: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    transport_key: bool,
    start_date: String,
    end_date: String,
    allowed_mechanisms: String,
    check_value: String,
    #[serde(flatten)]
    exposure: ExposureDetails,
    #[serde(flatten)]
    recipe: Option<RecipeDetails>,
    #[serde(flatten)]
    closed: Option<ClosedKeyDetails>,
    /// The URI by which programs name the key (RFC 7512).
    uri: String,
}

/// Whether a key that can unwrap, agree, decapsulate or derive meets its recipe, so that its children are protected.
#[derive(Serialize)]
struct RecipeDetails {
    meets_recipe: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    recipe_needs: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    recipe_note: Option<&'static str>,
}

impl RecipeDetails {
    fn new(unmet: u64, is_generated_here: bool) -> RecipeDetails {
        let needs = RecipeRequirement::ALL.into_iter().filter(|requirement| unmet & requirement.bit() != 0);
        let needs: Vec<_> = needs.map(RecipeRequirement::description).collect();
        let recipe_note = match (unmet, is_generated_here) {
            (0, true) => None,
            // The attributes do not tell an imported key from an unwrapped or derived one.
            (0, false) => {
                Some("assumes that this key cannot be unwrapped or derived again with other attributes")
            }
            _ => Some("concerns only the keys that it unwraps, agrees on or derives, not this key itself"),
        };
        RecipeDetails { meets_recipe: unmet == 0, recipe_needs: needs.join("; "), recipe_note }
    }
}

/// How the key can leave the token, and which others it exposes.
#[derive(Serialize)]
struct ExposureDetails {
    leaves_token: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    as_parent: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    fit_to_be_trusted: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    if_trusted: Option<String>,
}

impl ExposureDetails {
    fn new(exposure: &exposure::Exposure, reader: &DescribedKey<'_>, id: &str) -> ExposureDetails {
        let concerns_trust = [CKA_WRAP, CKA_TRUSTED].into_iter().any(|kind| reader.flag(kind) == Some(true));
        let risks = concerns_trust.then_some(&exposure.trust_risks);
        ExposureDetails {
            leaves_token: exposure.describe_exits(),
            as_parent: exposure.children.map(|children| render_hint(children.description())),
            fit_to_be_trusted: risks.map(Vec::is_empty),
            if_trusted: risks.and_then(|risks| describe_trust_risks(risks, id)),
        }
    }
}

/// What only a closed key has.
#[derive(Serialize)]
struct ClosedKeyDetails {
    approvers: Vec<String>,
    /// What the approvers' shares show, to identify the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    public_key_sha256: Option<String>,
    openings: String,
}

fn describe_openings(known: Option<&KnownOpenings>) -> String {
    let Some(KnownOpenings { openings, missing_hosts }) = known else {
        return "unknown: only a service can tell (0.5.0 or later), not a token's file".to_owned();
    };
    let describe = |opening: &OpeningView| {
        let OpeningView { client, host, until, uses, .. } = opening;
        let command = opening.command.as_ref().map(|name| format!(", while {name} runs")).unwrap_or_default();
        let left = opening.remaining_uses.map_or("no limit".to_owned(), |left| format!("{left} left"));
        format!("for {client} at {host} until {}{command} (uses: {uses}, {left})", format_timestamp(*until))
    };
    let mut parts: Vec<_> = openings.iter().map(describe).collect();
    parts.extend(openings.is_empty().then(|| "none".to_owned()));
    parts.extend((!missing_hosts.is_empty()).then(|| format!("unknown at {}", missing_hosts.join(", "))));
    parts.join("; ")
}

fn opening_to_json(opening: &OpeningView) -> serde_json::Value {
    let OpeningView { id, host, client, until, uses, remaining_uses, command } = opening;
    json!({
        "id": id.to_string(), "client": client, "host": host, "until": format_timestamp(*until), "uses": uses,
        "remaining_uses": remaining_uses, "command": command,
    })
}

/// Builds a `pkcs11:` URI that identifies a key by token, label, id and class.
fn build_pkcs11_uri(reader: &DescribedKey<'_>) -> Result<String, Failure> {
    let escaped = |bytes: &[u8]| {
        bytes.iter().fold(String::new(), |text, byte| match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => {
                text + &char::from(*byte).to_string()
            }
            _ => text + &format!("%{byte:02X}"),
        })
    };
    // Percent-encode every byte of the `CKA_ID`, as RFC 7512 advises.
    let id: String = reader.bytes(CKA_ID).iter().map(|byte| format!("%{byte:02X}")).collect();
    let kind = match reader.number(CKA_CLASS) {
        Some(CKO_PRIVATE_KEY) => "private",
        Some(CKO_PUBLIC_KEY) => "public",
        _ => "secret-key",
    };
    let parts = [
        ("token", escaped(reader.reader.session.info()?.label.as_bytes())),
        ("id", id),
        ("object", escaped(&reader.bytes(CKA_LABEL))),
        ("type", kind.to_owned()),
    ];
    let parts = parts.iter().filter(|(_, value)| !value.is_empty());
    Ok(format!(
        "pkcs11:{}",
        parts.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(";")
    ))
}

/// The attributes that `key info` reads in one call, besides the [`KEY_USAGES`].
const INFO_ATTRIBUTES: [AttributeType; 25] = [
    CKA_ALLOWED_MECHANISMS,
    CKA_ALWAYS_SENSITIVE,
    CKA_CHECK_VALUE,
    CKA_CLASS,
    CKA_DESTROYABLE,
    CKA_EC_PARAMS,
    CKA_END_DATE,
    CKA_EXTRACTABLE,
    CKA_ID,
    CKA_KEY_TYPE,
    CKA_LABEL,
    CKA_LOCAL,
    CKA_MODIFIABLE,
    CKA_MODULUS,
    CKA_NEVER_EXTRACTABLE,
    CKA_PRIVATE,
    CKA_PUBLIC_KEY_INFO,
    CKA_SENSITIVE,
    CKA_START_DATE,
    CKA_STRONGROOM_AUDIT_USE,
    CKA_STRONGROOM_RECIPE_UNMET,
    CKA_STRONGROOM_TRANSPORT,
    CKA_TRUSTED,
    CKA_VALUE_LEN,
    CKA_WRAP_WITH_TRUSTED,
];

/// The attributes of one key for `key info`. Any that was not prefetched is read on demand.
struct DescribedKey<'a> {
    reader: AttributeReader<'a>,
    prefetched: Vec<(AttributeType, Option<Value>)>,
}

impl DescribedKey<'_> {
    fn read(session: &Session, key: Handle) -> Result<DescribedKey<'_>, Failure> {
        let mut kinds: Vec<_> = INFO_ATTRIBUTES.into_iter().chain(KEY_USAGES.map(|(_, kind)| kind)).collect();
        let assessed: Vec<_> = ASSESSED_ATTRIBUTES.into_iter().filter(|kind| !kinds.contains(kind)).collect();
        kinds.extend(assessed);
        let values = session.attributes(key, &*kinds)?.into_iter().map(Result::ok);
        Ok(DescribedKey {
            reader: AttributeReader { session, key },
            prefetched: kinds.into_iter().zip(values).collect(),
        })
    }

    fn value(&self, kind: AttributeType) -> Option<Value> {
        let prefetched = self.prefetched.iter().find(|(known, _)| *known == kind);
        prefetched.map_or_else(|| self.reader.value(kind), |(_, value)| value.clone())
    }

    fn flag(&self, kind: AttributeType) -> Option<bool> {
        match self.value(kind) {
            Some(Value::Bool(flag)) => Some(flag),
            _ => None,
        }
    }

    fn number(&self, kind: AttributeType) -> Option<u64> {
        match self.value(kind) {
            Some(Value::Ulong(number)) => Some(number),
            _ => None,
        }
    }

    fn bytes(&self, kind: AttributeType) -> Vec<u8> {
        self.value(kind).and_then(|value| Some(value.bytes()?.to_vec())).unwrap_or_default()
    }

    fn format_attribute(&self, kind: AttributeType) -> String {
        self.value(kind).map_or_else(String::new, |value| attributes::format_value(&value))
    }

    fn curve(&self) -> Option<Curve> {
        Curve::from_stored_params(&self.bytes(CKA_EC_PARAMS))
    }

    fn key_type(&self) -> String {
        let Some(number) = self.number(CKA_KEY_TYPE) else { return String::new() };
        let params = self.bytes(CKA_EC_PARAMS);
        let is_larger = Edwards::from_params(&params) == Some(Edwards::Ed448)
            || Montgomery::from_params(&params) == Some(Montgomery::X448);
        let mut words = key_type_names(number);
        let word = if is_larger { words.next_back() } else { words.next() };
        word.map_or_else(|| format!("{number:#x}"), str::to_owned)
    }

    fn size(&self) -> Option<u64> {
        let modulus = self.bytes(CKA_MODULUS);
        match modulus.first() {
            Some(first) => Some(modulus.len() as u64 * 8 - u64::from(first.leading_zeros())),
            None => match self.number(CKA_VALUE_LEN) {
                Some(length) => Some(length * 8),
                None => self.curve().map(|curve| u64::from(curve.bits())),
            },
        }
    }
}

pub(crate) fn show_key_info(context: &mut Context, session: &Session, key: Handle) -> CommandResult {
    let reader = DescribedKey::read(session, key)?;
    let row = KeyRow { kind: "", key_id: None, ..describe_key(session, key)? };
    let approvers = if row.needs.is_some() { NamedApprovers::of_key(session, key)? } else { None };
    let (mut closed, mut openings) = (None, None);
    if let Some(approvers) = &approvers {
        let public_key = reader.bytes(CKA_PUBLIC_KEY_INFO);
        let public_key_sha256 = (!public_key.is_empty()).then(|| hex(&Hash::Sha256.digest(&public_key)));
        openings = list_openings(context, key)?;
        let openings = describe_openings(openings.as_ref());
        closed = Some(ClosedKeyDetails { approvers: approvers.describe_each(), public_key_sha256, openings });
    }
    let exposure = exposure::assess(|kind| reader.value(kind));
    // These are only in JSON, because `leaves_token` says the same in words.
    let exits: Vec<_> = exposure.exits.iter().map(|exit| exit.name()).collect();
    let shown = Output::record(KeyDetails {
        exposure: ExposureDetails::new(&exposure, &reader, &row.id),
        row,
        recipe: reader
            .number(CKA_STRONGROOM_RECIPE_UNMET)
            .map(|unmet| RecipeDetails::new(unmet, reader.flag(CKA_LOCAL) == Some(true))),
        closed,
        key_type: reader.key_type(),
        size: reader.size(),
        curve: reader.curve().map(|curve| curve.name()),
        key_id: reader.format_attribute(CKA_ID),
        uses: KEY_USAGES
            .into_iter()
            .filter(|(_, kind)| reader.flag(*kind) == Some(true))
            .map(|(word, _)| word)
            .collect(),
        private: reader.flag(CKA_PRIVATE),
        sensitive: reader.flag(CKA_SENSITIVE),
        always_sensitive: reader.flag(CKA_ALWAYS_SENSITIVE),
        extractable: reader.flag(CKA_EXTRACTABLE),
        never_extractable: reader.flag(CKA_NEVER_EXTRACTABLE),
        wrap_with_trusted: reader.flag(CKA_WRAP_WITH_TRUSTED),
        trusted: reader.flag(CKA_TRUSTED),
        local: reader.flag(CKA_LOCAL),
        modifiable: reader.flag(CKA_MODIFIABLE),
        destroyable: reader.flag(CKA_DESTROYABLE),
        audit_use: reader.flag(CKA_STRONGROOM_AUDIT_USE) == Some(true),
        transport_key: reader.flag(CKA_STRONGROOM_TRANSPORT) == Some(true),
        start_date: reader.format_attribute(CKA_START_DATE),
        end_date: reader.format_attribute(CKA_END_DATE),
        allowed_mechanisms: reader.format_attribute(CKA_ALLOWED_MECHANISMS),
        check_value: reader.format_attribute(CKA_CHECK_VALUE),
        uri: build_pkcs11_uri(&reader)?,
    });
    let output = Output::record(shown.data()).with("exits", json!(exits)).shown_as(shown);
    Ok(match approvers {
        // JSON has names and fingerprints in separate fields, as for `key create`.
        Some(approvers) => {
            let listed =
                openings.as_ref().map(|known| Vec::from_iter(known.openings.iter().map(opening_to_json)));
            output
                .with("approvers", approvers.to_json())
                .with("openings", json!(listed))
                .with("openings_unknown_at", json!(openings.map(|known| known.missing_hosts)))
        }
        None => output,
    })
}

/// Returns the SubjectPublicKeyInfo of the key pair with this label or ID. It is read from the private or the public
/// key object, whichever exists. Fails if several key pairs match.
pub(crate) fn find_public_key_info(session: &Session, name: &str) -> Result<Vec<u8>, Failure> {
    let (mut found, mut keys): (Vec<Vec<u8>>, _) = (Vec::new(), Vec::new());
    for key in find_by_name(session, name, &[CKO_PRIVATE_KEY, CKO_PUBLIC_KEY])? {
        let info = AttributeReader { session, key }.bytes(CKA_PUBLIC_KEY_INFO);
        if !info.is_empty() && !found.contains(&info) {
            found.push(info);
            keys.push(key);
        }
    }
    match &mut found[..] {
        [one] => Ok(std::mem::take(one)),
        [] => Err(failure!("There is no key pair {name} that you can see.")
            .hint("run `strongroom key list` to see the available keys.")),
        _ => Err(build_ambiguous_name_error(session, "key pairs", name, &keys)),
    }
}
