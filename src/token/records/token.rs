//! The token record, which holds the label, the reset policy and other token-wide fields.
//!
//! Field 20 is defined in `user.rs`, 22 and 27 in `resets.rs`, and 30 in `backup/schedule.rs`.

use crate::Token;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;
use strongroom_model::object::{Object, Value};
use strongroom_store::{BodyKey, ReadRecords, RecordHeader, RecordKind, WriteTransaction};

/// Field tags of the token record. They share one number space with those of user records.
const LABEL_FIELD: u64 = 12;
const RESET_POLICY_FIELD: u64 = 13;
/// How many officers a reset needs, with policy `quorum`.
const RESET_THRESHOLD_FIELD: u64 = 15;

const RESET_POLICY_KEEPS_KEYS: u64 = 1;
const RESET_POLICY_QUORUM: u64 = 2;
const RESET_POLICY_DESTROYS_KEYS: u64 = 3;

pub(crate) fn build_token_fields(label: &str, policy: ResetPolicy) -> Object {
    let (number, threshold) = match policy {
        ResetPolicy::Keeps => (RESET_POLICY_KEEPS_KEYS, None),
        ResetPolicy::Quorum { threshold } => (RESET_POLICY_QUORUM, Some(threshold)),
        ResetPolicy::Destroys => (RESET_POLICY_DESTROYS_KEYS, None),
    };
    let mut fields = Object::new(vec![
        (LABEL_FIELD, Value::Bytes(label.as_bytes().to_vec())),
        (RESET_POLICY_FIELD, Value::Ulong(number)),
    ]);
    if let Some(threshold) = threshold {
        fields.set(RESET_THRESHOLD_FIELD, Value::Ulong(threshold.into()));
    }
    fields
}

/// Reads the token's metadata record, either from the store or within a write transaction.
pub(crate) trait ReadTokenRecord: ReadRecords {
    fn token_record(&self) -> Result<(RecordHeader, Object)> {
        let missing = || {
            Error::DeviceError.because(
                "the token's metadata record is missing, as on a host that has joined a cluster but not yet copied the token",
            )
        };
        let record = self.load(RecordKind::Token, self.token_id())?.ok_or_else(missing)?;
        let fields = Object::decode(&self.decrypt_body(&record, BodyKey::Seal)?)?;
        Ok((record.header, fields))
    }

    /// Returns a field of the token record as bytes, which are empty if the field is absent.
    fn token_field(&self, field: u64) -> Result<Vec<u8>> {
        Ok(self.token_record()?.1.bytes(field).to_vec())
    }

    fn label(&self) -> Result<String> {
        let label = self.label_with_terminator()?;
        Ok(match label.strip_suffix('\0') {
            Some(text) => text.trim_end_matches(' ').to_owned(),
            None => label,
        })
    }

    /// The drop-in stores the zero byte that ends a label, if its program has passed one, and gives it back.
    fn label_with_terminator(&self) -> Result<String> {
        Ok(String::from_utf8_lossy(&self.token_field(LABEL_FIELD)?).into_owned())
    }

    /// Returns the reset policy, which decides what a password reset does to a user's keys. It is fixed at
    /// initialisation.
    fn reset_policy(&self) -> Result<ResetPolicy> {
        decode_reset_policy(&self.token_record()?.1)
    }
}

impl<T: ReadRecords> ReadTokenRecord for T {}

/// Decodes the reset policy from the fields of the token's metadata record.
pub(crate) fn decode_reset_policy(fields: &Object) -> Result<ResetPolicy> {
    let threshold = fields.number(RESET_THRESHOLD_FIELD).and_then(|number| u32::try_from(number).ok());
    match (fields.number(RESET_POLICY_FIELD), threshold) {
        (Some(RESET_POLICY_KEEPS_KEYS), _) => Ok(ResetPolicy::Keeps),
        (Some(RESET_POLICY_QUORUM), Some(threshold)) => Ok(ResetPolicy::Quorum { threshold }),
        (Some(RESET_POLICY_DESTROYS_KEYS), _) => Ok(ResetPolicy::Destroys),
        _ => Err(Error::DeviceError
            .because("this Strongroom version does not support the token's password reset policy")),
    }
}

/// Changes the token's metadata record.
pub(crate) trait WriteTokenRecord {
    /// Sets a field of the token record, or removes the field if `value` is `None`.
    fn set_token_field(&mut self, field: u64, value: Option<Value>) -> Result<()>;

    fn set_label(&mut self, label: &str) -> Result<()>;

    /// Writes the next version of the token's metadata record.
    fn put_token_record(&mut self, header: RecordHeader, fields: &Object) -> Result<()>;
}

impl WriteTokenRecord for WriteTransaction<'_> {
    fn set_token_field(&mut self, field: u64, value: Option<Value>) -> Result<()> {
        let (header, mut fields) = self.token_record()?;
        match value {
            Some(value) => fields.set(field, value),
            None => drop(fields.take(field)),
        }
        self.put_token_record(header, &fields)
    }

    fn set_label(&mut self, label: &str) -> Result<()> {
        self.set_token_field(LABEL_FIELD, Some(Value::Bytes(label.as_bytes().to_vec())))
    }

    fn put_token_record(&mut self, header: RecordHeader, fields: &Object) -> Result<()> {
        let next = RecordHeader { version: header.version + 1, ..header };
        self.put(next, BodyKey::Seal, &fields.encode(), &[])
    }
}

impl Token {
    /// Returns the reset policy, which decides what a password reset does to a user's keys. It is fixed at
    /// initialisation.
    pub fn reset_policy(&self) -> Result<ResetPolicy> {
        self.store()?.reset_policy()
    }

    /// Returns the token id, which is the same on all members and clones.
    pub fn id(&self) -> Result<Id> {
        Ok(self.store()?.token_id())
    }
}
