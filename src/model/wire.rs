//! The encoding of the model's types in the administration protocol. The quoted names are the wire format and never change.

use crate::backup::{BackupOrigin, BackupSource};
use crate::key_change::KeyChange;
use crate::mechanism::params::Iv;
use crate::mechanism::{Mechanism, Params, all};
use crate::object::{Value, decode_template, encode_template};
use crate::rotation::{KeyVersionNames, NewVersionState, RotationMode, RotationOutcome, RotationReport};
use crate::second_factor::SecondFactorStatus;
use crate::token::{
    Enrolment, HostsInfo, ObjectPage, Role, RotatedKey, SlotSettings, TokenDetails, UserListing,
};
use crate::{Id, Purpose};
use strongroom_base::codec::{DecodeError, DecodeResult, Field, Fields, Reader, Writer};

strongroom_base::records! {
    UserListing { name as "name", role as "role" }
    SecondFactorStatus { user as "user", key as "key" }
    HostsInfo { name as "name", is_partitioned as "is_cut_off", keys as "keys", stale_reason as "stale_reason", names as "names" }
    Enrolment { valid_until as "valid_until", renewal_period as "renewal_period" }
    BackupSource { token as "token", host as "host", sequence as "sequence", hash as "hash" }
    SlotSettings { max_failures as "max_failures", token_ivs as "token_ivs" }
    TokenDetails { label as "label", serial as "serial", flags as "flags", min_pin_length as "min_pin_length", max_pin_length as "max_pin_length" }
    RotatedKey { key as "key", public as "public", version as "version" }
    KeyVersionNames { display_name as "display_name", key_id as "key_id", unique_id as "unique_id" }
    RotationReport {
        old as "old", new as "new", version as "version", state as "state", is_key_pair as "is_key_pair", is_suspended as "is_suspended",
        replaces_expired_version as "replaces_expired_version", was_trusted as "was_trusted"
    }
    ObjectPage { rows as "rows", scanned as "looked", last as "last", remaining as "more" }
}

/// Implements `Field` for enums, which are encoded as a variant name plus its fields. Unlisted variants are never sent.
macro_rules! variants {
    ($($type:ident { $($word:literal = $variant:ident { $($field:tt: $name:ident as $wire:literal),* })+ })+) => {$(
        impl Field for $type {
            fn write(&self, to: &mut Writer) {
                match self {
                    $($type::$variant { $($field: $name),* } => {
                        to.fields(&[("kind", &$word.to_owned() as &dyn Field) $(, ($wire, $name))*]);
                    })+
                    #[allow(unreachable_patterns)]
                    _ => to.fields(&[]),
                }
            }
            fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
                let mut fields = Fields::read(from)?;
                let kind: String = fields.take("kind")?;
                let read = match &*kind {
                    $($word => $type::$variant { $($field: fields.take($wire)?),* },)+
                    _ => return Err(DecodeError::Unknown(kind)),
                };
                fields.check_fully_consumed()?;
                Ok(read)
            }
        }
    )+};
}

variants! {
    Role {
        "officer" = Officer {}
        "user" = User {}
        "auditor" = Auditor {}
    }
    BackupOrigin {
        "own" = Own {}
        "ancestor" = Ancestor {}
        "clone" = Clone {}
        "other_token" = OtherToken {}
    }
    Purpose {
        "encrypt" = Encrypt {}
        "decrypt" = Decrypt {}
        "digest" = Digest {}
        "sign" = Sign {}
        "verify" = Verify {}
    }
    KeyChange {
        "modify" = Modify { 0: changes as "changes" }
        "share" = Share { 0: names as "names" }
        "unshare" = Unshare { 0: names as "names" }
        "transfer" = Transfer { 0: recipient as "to" }
        "destroy" = Destroy { 0: objects as "objects" }
    }
    RotationMode {
        "routine" = Routine { is_public_key_in_use: is_in_use as "is_public_key_in_use" }
        "finish" = Finish {}
        "retire-now" = RetireNow {}
    }
    RotationOutcome {
        "rotated" = Rotated { 0: report as "report" }
        "needs-public-key-use" = NeedsPublicKeyUse {}
        "key-is-kms-credential" = KeyIsKmsCredential { store: store as "store" }
        "key-is-retired" = KeyIsRetired {}
        "key-is-pending" = KeyIsPending { active: active as "active" }
        "no-pending-version" = NoPendingVersion {}
        "has-pending-version" = HasPendingVersion { pending: pending as "pending" }
    }
    NewVersionState {
        "pending" = Pending { has_certificate: has_certificate as "has_certificate" }
        "active" = Active { grace_period_end: end as "grace_period_end", replaces_active_version: replaces as "replaces_active_version" }
    }
    Params {
        "none" = None {}
        "iv" = Iv { 0: iv as "iv" }
        "mac-length" = MacLength { 0: length as "length" }
        "pss" = Pss { hash: hash as "hash", mgf: mgf as "mgf", salt_length: salt_length as "salt_length" }
        "oaep" = Oaep { hash: hash as "hash", mgf: mgf as "mgf", label: label as "label" }
        "rsa-aes" = RsaAes { key_bits: key_bits as "key_bits", hash: hash as "hash", mgf: mgf as "mgf", label: label as "label" }
        "ctr" = Ctr { counter_bits: counter_bits as "counter_bits", block: block as "block" }
        "gcm" = Gcm { iv: iv as "iv", aad: aad as "aad", tag_bits: tag_bits as "tag_bits" }
        "ccm" = Ccm { data_length: data_length as "data_length", nonce: nonce as "nonce", aad: aad as "aad", tag_length: tag_length as "tag_length" }
        "chacha20" = ChaCha20 { block: block as "block", nonce: nonce as "nonce" }
        "chacha20-poly1305" = ChaCha20Poly1305 { nonce: nonce as "nonce", aad: aad as "aad" }
        "sign-context" = SignContext { deterministic: deterministic as "deterministic", context: context as "context", hash: hash as "hash" }
    }
}

/// The attributes in a template do not count towards a message's limit on items, so their encoding has a limit of its own.
const MAX_TEMPLATE_BYTES: usize = 64 << 10;

/// An attribute value is encoded as one named field. The field's name gives the type of the value.
impl Field for Value {
    fn write(&self, to: &mut Writer) {
        let (name, value): (_, &dyn Field) = match self {
            Value::Bool(flag) => ("flag", flag),
            Value::Ulong(number) => ("number", number),
            Value::Bytes(bytes) => ("bytes", bytes),
            Value::Secret(secret) => ("secret", secret),
            Value::Date(date) => ("date", date),
            Value::Mechanisms(numbers) => ("mechanisms", numbers),
            // Releases up to 0.6.0 know only the empty template. They refuse any other, and so never make a key without it.
            Value::Template(template) if template.is_empty() => ("template", &()),
            Value::Template(template) => ("nested attributes", &encode_template(template)),
        };
        to.fields(&[(name, value)]);
    }

    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        Ok(match from.read_single_field_name()? {
            "flag" => Value::Bool(Field::read(from)?),
            "number" => Value::Ulong(Field::read(from)?),
            "bytes" => Value::Bytes(Field::read(from)?),
            "secret" => Value::Secret(Field::read(from)?),
            "date" => Value::Date(Field::read(from)?),
            "mechanisms" => Value::Mechanisms(Field::read(from)?),
            "template" => <()>::read(from).map(|()| Value::Template(Vec::new()))?,
            "nested attributes" => match from.bytes()? {
                bytes if bytes.len() > MAX_TEMPLATE_BYTES => return Err(DecodeError::TooLarge),
                bytes => Value::Template(decode_template(bytes).ok_or(DecodeError::Malformed)?),
            },
            other => return Err(DecodeError::Unknown(other.to_owned())),
        })
    }
}

impl Field for &'static Mechanism {
    fn write(&self, to: &mut Writer) {
        to.text(self.name);
    }
    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        let name = from.text()?;
        all().find(|row| row.name == name).ok_or_else(|| DecodeError::Unknown(name.to_owned()))
    }
}

impl Field for Iv {
    fn write(&self, to: &mut Writer) {
        to.bytes(self);
    }
    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        Ok(Iv::from(from.bytes()?))
    }
}

strongroom_base::records! { Id(_) }
