//! Fields of records about resets: which reset key the token has, requests and approvals, and an officer's part.

use crate::store::Term;
use std::time::{SystemTime, UNIX_EPOCH};
use strongroom_model::Id;
use strongroom_model::object::{Object, Value};

/// How long a request is good, in seconds: a day.
const LONGEST_S: u64 = 24 * 60 * 60;

/// A field of the token's own record, with reset policy `keeps`: the public half of the reset key.
pub const RESET_PUBLIC: u64 = 22;
/// A field of the token's own record: how many reset keys there were before this one; absent for none.
const RESET_NUMBER: u64 = 27;

/// An officer's part in resets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Part {
    /// They get a share of each user whose password is set from now on. Also the value for all officers under other
    /// policies.
    #[default]
    Holds,
    /// Another officer knows their password.
    Given,
    /// They chose a password and wait for the others' approval.
    Waits,
}

impl Part {
    /// As a field of the officer's record; `None`: absent.
    pub(in crate::token) fn number(self) -> Option<u64> {
        match self {
            Part::Holds => None,
            Part::Given => Some(1),
            Part::Waits => Some(2),
        }
    }

    pub(in crate::token) fn of(number: Option<u64>) -> Option<Part> {
        match number {
            None => Some(Part::Holds),
            Some(1) => Some(Part::Given),
            Some(2) => Some(Part::Waits),
            Some(_) => None,
        }
    }
}

/// Which reset key it is. If two hosts exchanged the reset key independently, all hosts keep the one with the higher
/// number; the public half breaks a tie.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ResetKeyId {
    /// Counts the token's reset keys, from 0.
    number: u64,
    /// The public half; zeros for the first reset key.
    public: [u8; 32],
}

impl ResetKeyId {
    /// The id of the next reset key, which has this public half.
    pub fn next(&self, public: [u8; 32]) -> ResetKeyId {
        ResetKeyId { number: self.number + 1, public }
    }

    /// The present reset key's id, from the token's own record.
    pub fn of(fields: &Object) -> ResetKeyId {
        match fields.number(RESET_NUMBER) {
            Some(number) => {
                ResetKeyId { number, public: fields.bytes(RESET_PUBLIC).try_into().unwrap_or_default() }
            }
            None => ResetKeyId::default(),
        }
    }

    /// Writes it into the fields of the token's own record.
    pub fn tell(&self, fields: &mut Object) {
        fields.set(RESET_NUMBER, Value::Ulong(self.number));
        fields.set(RESET_PUBLIC, Value::Bytes(self.public.to_vec()));
    }

    /// As a field of a user's record; absent for the first reset key.
    pub fn encode(&self) -> Option<Value> {
        let bytes = [&self.number.to_le_bytes()[..], &self.public].concat();
        (*self != ResetKeyId::default()).then_some(Value::Bytes(bytes))
    }

    /// Finds users whose keys are under this reset key.
    pub fn term(&self) -> Term {
        (RESET_NUMBER, [&self.number.to_le_bytes()[..], &self.public].concat())
    }

    pub fn decode(bytes: &[u8]) -> Option<ResetKeyId> {
        if bytes.is_empty() {
            return Some(ResetKeyId::default());
        }
        let (number, public) = bytes.split_first_chunk::<8>()?;
        Some(ResetKeyId { number: u64::from_le_bytes(*number), public: public.try_into().ok()? })
    }
}

/// Earlier reset keys, each encrypted as the officer received it.
pub type Former = Vec<(ResetKeyId, Vec<u8>)>;

pub fn encode_former(former: &Former) -> Option<Value> {
    let one = |(place, (which, sealed)): (usize, &(ResetKeyId, Vec<u8>))| {
        let bytes = [&which.number.to_le_bytes()[..], &which.public, sealed].concat();
        (place as u64, Value::Bytes(bytes))
    };
    (!former.is_empty()).then(|| Value::Template(former.iter().enumerate().map(one).collect()))
}

pub fn decode_former(value: Option<&Value>) -> Option<Former> {
    let Some(Value::Template(all)) = value else { return value.is_none().then(Vec::new) };
    let one = |(_, value): &(u64, Value)| {
        let (which, sealed) = value.bytes()?.split_at_checked(40)?;
        Some((ResetKeyId::decode(which)?, sealed.to_vec()))
    };
    all.iter().map(one).collect()
}

/// Shares of a reset key, each encrypted, with the officer who holds or gave it.
pub type Shares = Vec<(Id, Vec<u8>)>;

/// A pending request for a reset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The officer who asked. Approvals are encrypted for them.
    pub officer: Id,
    pub nonce: [u8; 16],
    /// Seconds since 1970.
    pub begun: u64,
    pub approvals: Shares,
}

const OFFICER: u64 = 1;
const NONCE: u64 = 2;
const BEGUN: u64 = 3;
const APPROVALS: u64 = 4;

impl Request {
    pub fn new(officer: Id, nonce: [u8; 16]) -> Request {
        Request { officer, nonce, begun: now(), approvals: Vec::new() }
    }

    /// When the request becomes void, in seconds since 1970.
    pub fn expires(&self) -> u64 {
        self.begun.saturating_add(LONGEST_S)
    }

    pub fn encode(&self) -> Value {
        Value::Template(vec![
            (OFFICER, Value::Bytes(self.officer.0.to_vec())),
            (NONCE, Value::Bytes(self.nonce.to_vec())),
            (BEGUN, Value::Ulong(self.begun)),
            (APPROVALS, encode_shares(&self.approvals)),
        ])
    }

    pub fn decode(value: &Value) -> Option<Request> {
        let Value::Template(fields) = value else { return None };
        let fields = Object::new(fields.clone());
        Some(Request {
            officer: Id(fields.bytes(OFFICER).try_into().ok()?),
            nonce: fields.bytes(NONCE).try_into().ok()?,
            begun: fields.number(BEGUN)?,
            approvals: decode_shares(fields.get(APPROVALS))?,
        })
    }

    /// A request from the future is void, too: a clock was changed.
    pub(in crate::token) fn is_void(&self) -> bool {
        !(self.begun..=self.expires()).contains(&now())
    }

    /// The purpose that an approval is bound to.
    pub fn purpose(&self, user: Id, officer: Id) -> Vec<u8> {
        [&b"approval"[..], &user.0, &officer.0, &self.nonce].concat()
    }
}

/// As the value of a field: officer and ciphertext of each share.
pub fn encode_shares(shares: &Shares) -> Value {
    let one = |(place, (officer, sealed)): (usize, &(Id, Vec<u8>))| {
        (place as u64, Value::Bytes([&officer.0[..], sealed].concat()))
    };
    Value::Template(shares.iter().enumerate().map(one).collect())
}

pub fn decode_shares(value: Option<&Value>) -> Option<Shares> {
    let Some(Value::Template(list)) = value else { return value.is_none().then(Vec::new) };
    let one = |(_, value): &(u64, Value)| {
        let (officer, sealed) = value.bytes()?.split_first_chunk::<16>()?;
        Some((Id(*officer), sealed.to_vec()))
    };
    list.iter().map(one).collect()
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}
