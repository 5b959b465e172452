//! The token record, which holds the label, the reset policy and other token-wide fields.
//!
//! Field 20 is defined in `user.rs`, 22 and 27 in `resets.rs`, and 30 in `backup/schedule.rs`.

use crate::store::{BodyKey, Change, Header, Kind, ReadRecords};
use crate::token::Token;
use strongroom_base::error::{Error, Result};
use strongroom_model::config::ResetPolicy;
use strongroom_model::object::{Object, Value};

/// Field tags of the token record. They share one number space with those of user records.
const LABEL: u64 = 12;
const RESET_POLICY: u64 = 13;
/// How many officers a reset needs, with policy `quorum`.
const RESET_THRESHOLD: u64 = 15;

const KEEPS: u64 = 1;
const QUORUM: u64 = 2;
const DESTROYS: u64 = 3;

pub fn token_fields(label: &str, policy: ResetPolicy) -> Object {
    let (number, threshold) = match policy {
        ResetPolicy::Keeps => (KEEPS, None),
        ResetPolicy::Quorum { threshold } => (QUORUM, Some(threshold)),
        ResetPolicy::Destroys => (DESTROYS, None),
    };
    let mut fields = Object::new(vec![
        (LABEL, Value::Bytes(label.as_bytes().to_vec())),
        (RESET_POLICY, Value::Ulong(number)),
    ]);
    if let Some(threshold) = threshold {
        fields.set(RESET_THRESHOLD, Value::Ulong(threshold.into()));
    }
    fields
}

/// Reads the token's own record from the file, or as a transaction sees it.
pub(in crate::token) trait ReadOwnRecord: ReadRecords {
    fn own_record(&self) -> Result<(Header, Object)> {
        let missing = || Error::DeviceError.because("the token's own record is missing");
        let record = self.load(Kind::Token, self.token_id())?.ok_or_else(missing)?;
        let fields = Object::decode(&self.open_body(&record, BodyKey::Seal)?)?;
        Ok((record.header, fields))
    }

    /// A field as bytes; empty when it is absent.
    fn own_field(&self, field: u64) -> Result<Vec<u8>> {
        Ok(self.own_record()?.1.bytes(field).to_vec())
    }

    fn label(&self) -> Result<String> {
        Ok(String::from_utf8_lossy(&self.own_field(LABEL)?).into_owned())
    }

    /// Returns the reset policy, which decides what a password reset does to a user's keys. It is fixed at
    /// initialisation.
    fn reset_policy(&self) -> Result<ResetPolicy> {
        reset_policy_in(&self.own_record()?.1)
    }
}

impl<T: ReadRecords> ReadOwnRecord for T {}

/// The reset policy in the fields of the token's own record.
pub(in crate::token) fn reset_policy_in(fields: &Object) -> Result<ResetPolicy> {
    let threshold = fields.number(RESET_THRESHOLD).and_then(|number| u32::try_from(number).ok());
    match (fields.number(RESET_POLICY), threshold) {
        (Some(KEEPS), _) => Ok(ResetPolicy::Keeps),
        (Some(QUORUM), Some(threshold)) => Ok(ResetPolicy::Quorum { threshold }),
        (Some(DESTROYS), _) => Ok(ResetPolicy::Destroys),
        _ => Err(Error::DeviceError.because("this version does not support the token's reset policy")),
    }
}

impl Change<'_> {
    /// Sets a field of the token's own record, or removes it.
    pub(in crate::token) fn set_own_field(&mut self, field: u64, value: Option<Value>) -> Result<()> {
        let (header, mut fields) = self.own_record()?;
        match value {
            Some(value) => fields.set(field, value),
            None => drop(fields.take(field)),
        }
        self.put_own_record(header, &fields)
    }

    pub(in crate::token) fn set_label(&mut self, label: &str) -> Result<()> {
        self.set_own_field(LABEL, Some(Value::Bytes(label.as_bytes().to_vec())))
    }

    /// Writes the next version of the token's own record.
    pub(in crate::token) fn put_own_record(&mut self, header: Header, fields: &Object) -> Result<()> {
        let next = Header { version: header.version + 1, ..header };
        self.put(next, BodyKey::Seal, &fields.encode(), &[])
    }
}

impl Token {
    /// Returns the reset policy, which decides what a password reset does to a user's keys. It is fixed at
    /// initialisation.
    pub fn reset_policy(&self) -> Result<ResetPolicy> {
        self.store()?.reset_policy()
    }
}
