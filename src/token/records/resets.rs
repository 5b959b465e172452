//! Record fields for password resets: reset key ids, reset requests and approvals, and an officer's shareholder status.

use strongroom_base::time::unix_now;
use strongroom_model::Id;
use strongroom_model::object::{Object, Value};
use strongroom_store::IndexTerm;

/// How long a reset request is valid, in seconds: one day.
const REQUEST_LIFETIME_SECS: u64 = 24 * 60 * 60;

/// The field of the token record that holds the public key of the reset key (the escrow key for password resets). Used
/// with reset policy `keeps`.
pub(crate) const RESET_PUBLIC_KEY_FIELD: u64 = 22;
/// The field of the token record that counts how often the reset key (the escrow key for password resets) was rotated.
/// Absent if it never was.
const RESET_KEY_NUMBER_FIELD: u64 = 27;

/// Whether an officer holds Shamir shares for resetting users' passwords, under the reset policy `quorum`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ShareholderStatus {
    /// The officer receives a Shamir share of the escrow key of every user whose password is set from now on. Under
    /// reset policies other than `quorum`, all officers have this status.
    #[default]
    Shareholder,
    /// The officer has a temporary password, which another officer knows.
    TemporaryPassword,
    /// The officer has chosen a password and awaits the other officers' approval.
    AwaitingApproval,
}

impl ShareholderStatus {
    /// Returns the value of the field in the officer's record, or `None` if it is omitted.
    pub(crate) fn to_field_value(self) -> Option<u64> {
        match self {
            ShareholderStatus::Shareholder => None,
            ShareholderStatus::TemporaryPassword => Some(1),
            ShareholderStatus::AwaitingApproval => Some(2),
        }
    }

    pub(crate) fn of(number: Option<u64>) -> Option<ShareholderStatus> {
        match number {
            None => Some(ShareholderStatus::Shareholder),
            Some(1) => Some(ShareholderStatus::TemporaryPassword),
            Some(2) => Some(ShareholderStatus::AwaitingApproval),
            Some(_) => None,
        }
    }
}

/// Identifies a reset key (the key under which users' keys are escrowed for password resets). If two hosts rotated it
/// independently, all hosts keep the one with the higher number; the public key breaks ties.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ResetKeyId {
    /// The reset key's sequence number, starting at 0.
    number: u64,
    /// The public key, or zeros for the first reset key.
    public: [u8; 32],
}

impl ResetKeyId {
    /// Returns the id of the next reset key (the escrow key for password resets), which has this public key.
    pub(crate) fn next(&self, public: [u8; 32]) -> ResetKeyId {
        ResetKeyId { number: self.number + 1, public }
    }

    /// Reads the id of the current reset key (the escrow key for password resets) from the token record.
    pub(crate) fn of(fields: &Object) -> ResetKeyId {
        match fields.number(RESET_KEY_NUMBER_FIELD) {
            Some(number) => ResetKeyId {
                number,
                public: fields.bytes(RESET_PUBLIC_KEY_FIELD).try_into().unwrap_or_default(),
            },
            None => ResetKeyId::default(),
        }
    }

    /// Writes this id into the fields of the token record.
    pub(crate) fn write_to(&self, fields: &mut Object) {
        fields.set(RESET_KEY_NUMBER_FIELD, Value::Ulong(self.number));
        fields.set(RESET_PUBLIC_KEY_FIELD, Value::Bytes(self.public.to_vec()));
    }

    /// Encodes this id as a field of a user record, which is omitted for the first reset key.
    pub(crate) fn encode(&self) -> Option<Value> {
        let bytes = [&self.number.to_le_bytes()[..], &self.public].concat();
        (*self != ResetKeyId::default()).then_some(Value::Bytes(bytes))
    }

    /// Returns the index term of users whose keys are escrowed under this reset key.
    pub(crate) fn index_term(&self) -> IndexTerm {
        (RESET_KEY_NUMBER_FIELD, [&self.number.to_le_bytes()[..], &self.public].concat())
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<ResetKeyId> {
        if bytes.is_empty() {
            return Some(ResetKeyId::default());
        }
        let (number, public) = bytes.split_first_chunk::<8>()?;
        Some(ResetKeyId { number: u64::from_le_bytes(*number), public: public.try_into().ok()? })
    }
}

/// An officer's copies of earlier reset keys (escrow keys for password resets), each still in the encrypted form in
/// which the officer received it.
pub(crate) type FormerResetKeys = Vec<(ResetKeyId, Vec<u8>)>;

pub(crate) fn encode_former_reset_keys(former: &FormerResetKeys) -> Option<Value> {
    let one = |(index, (key_id, sealed)): (usize, &(ResetKeyId, Vec<u8>))| {
        let bytes = [&key_id.number.to_le_bytes()[..], &key_id.public, sealed].concat();
        (index as u64, Value::Bytes(bytes))
    };
    (!former.is_empty()).then(|| Value::Template(former.iter().enumerate().map(one).collect()))
}

pub(crate) fn decode_former_reset_keys(value: Option<&Value>) -> Option<FormerResetKeys> {
    let Some(Value::Template(all)) = value else { return value.is_none().then(Vec::new) };
    let one = |(_, value): &(u64, Value)| {
        let (key_id, sealed) = value.bytes()?.split_at_checked(40)?;
        Some((ResetKeyId::decode(key_id)?, sealed.to_vec()))
    };
    all.iter().map(one).collect()
}

/// Encrypted Shamir shares of a reset key, each paired with the id of the officer who holds or contributed the share.
pub(crate) type EncryptedShares = Vec<(Id, Vec<u8>)>;

/// An officer's pending request to reset a user's password, which other officers must approve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResetRequest {
    /// The officer who made the request. Approvals are encrypted for this officer.
    pub officer: Id,
    pub nonce: [u8; 16],
    /// The creation time, in Unix seconds.
    pub created_at: u64,
    pub(crate) approvals: EncryptedShares,
}

const REQUEST_OFFICER_FIELD: u64 = 1;
const REQUEST_NONCE_FIELD: u64 = 2;
const REQUEST_CREATED_AT_FIELD: u64 = 3;
const REQUEST_APPROVALS_FIELD: u64 = 4;

impl ResetRequest {
    pub fn new(officer: Id, nonce: [u8; 16]) -> ResetRequest {
        ResetRequest { officer, nonce, created_at: unix_now(), approvals: Vec::new() }
    }

    /// Returns the expiry time, in Unix seconds.
    pub(crate) fn expires_at(&self) -> u64 {
        self.created_at.saturating_add(REQUEST_LIFETIME_SECS)
    }

    pub fn encode(&self) -> Value {
        Value::Template(vec![
            (REQUEST_OFFICER_FIELD, Value::Bytes(self.officer.0.to_vec())),
            (REQUEST_NONCE_FIELD, Value::Bytes(self.nonce.to_vec())),
            (REQUEST_CREATED_AT_FIELD, Value::Ulong(self.created_at)),
            (REQUEST_APPROVALS_FIELD, encode_shares(&self.approvals)),
        ])
    }

    pub fn decode(value: &Value) -> Option<ResetRequest> {
        let Value::Template(fields) = value else { return None };
        let fields = Object::new(fields.clone());
        Some(ResetRequest {
            officer: Id(fields.bytes(REQUEST_OFFICER_FIELD).try_into().ok()?),
            nonce: fields.bytes(REQUEST_NONCE_FIELD).try_into().ok()?,
            created_at: fields.number(REQUEST_CREATED_AT_FIELD)?,
            approvals: decode_shares(fields.get(REQUEST_APPROVALS_FIELD))?,
        })
    }

    /// Returns whether the request has expired. A request dated in the future counts as expired, because a clock was
    /// changed.
    pub(crate) fn is_expired(&self) -> bool {
        !(self.created_at..=self.expires_at()).contains(&unix_now())
    }

    /// Returns the associated data that binds an approval to this request.
    pub(crate) fn approval_aad(&self, user: Id, officer: Id) -> Vec<u8> {
        [&b"approval"[..], &user.0, &officer.0, &self.nonce].concat()
    }
}

/// Encodes shares as a field value: each share's officer id and ciphertext.
pub(crate) fn encode_shares(shares: &EncryptedShares) -> Value {
    let one = |(index, (officer, sealed)): (usize, &(Id, Vec<u8>))| {
        (index as u64, Value::Bytes([&officer.0[..], sealed].concat()))
    };
    Value::Template(shares.iter().enumerate().map(one).collect())
}

pub(crate) fn decode_shares(value: Option<&Value>) -> Option<EncryptedShares> {
    let Some(Value::Template(list)) = value else { return value.is_none().then(Vec::new) };
    let one = |(_, value): &(u64, Value)| {
        let (officer, sealed) = value.bytes()?.split_first_chunk::<16>()?;
        Some((Id(*officer), sealed.to_vec()))
    };
    list.iter().map(one).collect()
}
