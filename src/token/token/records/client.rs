//! Records of enrolled clients (machines that reach the token over the network, each with its own certificate), and the
//! users' logout counters.
//!
//! A client trusts only the token's current hosts, so these records are tied to those hosts: a restore neither adds nor
//! removes any, and a file whose host gets a new identity has none.
//!
//! They are stored as objects of reserved owner ids, so no object search finds them. Older builds preserve them
//! unchanged.

use crate::store::{BodyKey, Change, Header, Kind, ReadRecords, RecordRow, Term};
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::object::{Object, Value};

/// The reserved owner id of client records.
const CLIENTS: Id = Id([0xfe; 16]);
/// The reserved owner id of logout counters: empty records, one per user whose logins were ever ended. The record id is
/// the user id with all bits inverted, and the record version is the count.
const LOGOUTS: Id = Id([0xfd; 16]);

/// The derivation label of the key that encrypts these records.
const KEY: &[u8] = b"clients";

/// The field tag of the name in a client record.
const NAME: u64 = 1;
const USERS: u64 = 40;
const PROOF: u64 = 41;
const INVITED_UNTIL: u64 = 42;
const VALID_UNTIL: u64 = 43;
const TICKETS: u64 = 44;

/// An enrolled or invited client machine. Times are Unix seconds.
#[derive(Clone)]
pub struct Client {
    pub id: Id,
    pub name: String,
    /// The users that it may log in as. Empty means any user.
    pub users: Vec<Id>,
    /// When its invitation expires, or `None` once it is enrolled.
    pub invited_until: Option<u64>,
    /// When its certificate expires, or `None` for never.
    pub valid_until: Option<u64>,
    /// The SHA-256 of its credential: the invitation code and host key at first, and the certificate after enrolment.
    pub(in crate::token) proof: Vec<u8>,
    /// The secret that encrypts its login tickets. The allocator wipes it when it is freed.
    pub(in crate::token) tickets: Vec<u8>,
}

/// Returns whether a record is a client record or a logout counter.
pub fn is_record(header: &Header) -> bool {
    header.kind == Kind::Object && [CLIENTS, LOGOUTS].contains(&header.owner)
}

fn term(proof: &[u8]) -> Term {
    (PROOF, proof.to_vec())
}

impl Client {
    /// The secret that its tickets and sealed session objects are bound to. Only hosts have it.
    pub fn secret(&self) -> &[u8] {
        &self.tickets
    }

    fn load(records: &impl ReadRecords, id: Id) -> Result<Option<Client>> {
        let Some(record) = records.load(Kind::Object, id)? else { return Ok(None) };
        let fields =
            Object::decode(&records.open_body(&record, BodyKey::Data(&records.derived_secret(KEY)))?)?;
        let (users, []) = fields.bytes(USERS).as_chunks() else {
            return Err(Error::DeviceError.because("a client's record cannot be decoded"));
        };
        Ok(Some(Client {
            id,
            name: String::from_utf8_lossy(fields.bytes(NAME)).into_owned(),
            users: users.iter().copied().map(Id).collect(),
            invited_until: fields.number(INVITED_UNTIL),
            valid_until: fields.number(VALID_UNTIL),
            proof: fields.bytes(PROOF).to_vec(),
            tickets: fields.bytes(TICKETS).to_vec(),
        }))
    }

    pub(in crate::token) fn all(records: &impl ReadRecords) -> Result<Vec<Client>> {
        Client::ids(records)?.into_iter().filter_map(|id| Client::load(records, id).transpose()).collect()
    }

    pub(in crate::token) fn ids(records: &impl ReadRecords) -> Result<Vec<Id>> {
        Ok(records.find(Kind::Object, &[CLIENTS], &[])?.iter().map(|header| header.id).collect())
    }

    /// Finds the client with this credential digest.
    pub(in crate::token) fn with_proof(records: &impl ReadRecords, proof: &[u8]) -> Result<Option<Client>> {
        let Some(header) = records.find(Kind::Object, &[CLIENTS], &[term(proof)])?.pop() else {
            return Ok(None);
        };
        Ok(Client::load(records, header.id)?.filter(|client| client.proof == proof))
    }

    pub(in crate::token) fn save(&self, change: &mut Change<'_>) -> Result<()> {
        let mut fields = Object::new(vec![
            (NAME, Value::Bytes(self.name.as_bytes().to_vec())),
            (USERS, Value::Bytes(self.users.iter().flat_map(|user| user.0).collect())),
            (PROOF, Value::Bytes(self.proof.clone())),
            (TICKETS, Value::Bytes(self.tickets.clone())),
        ]);
        for (field, time) in [(INVITED_UNTIL, self.invited_until), (VALID_UNTIL, self.valid_until)] {
            time.into_iter().for_each(|time| fields.set(field, Value::Ulong(time)));
        }
        put(change, (CLIENTS, self.id), &fields.encode(), &[term(&self.proof)])
    }
}

/// Writes the next version of a record.
fn put(change: &mut Change<'_>, (owner, id): (Id, Id), body: &[u8], terms: &[Term]) -> Result<()> {
    let (version, author, key) = (version(change, id)? + 1, change.token_id(), change.derived_secret(KEY));
    let header = Header { kind: Kind::Object, id, version, epoch: 1, author, owner, flags: 0 };
    change.put(header, BodyKey::Data(&key), body, terms)
}

fn version(records: &impl ReadRecords, id: Id) -> Result<u64> {
    Ok(records.load(Kind::Object, id)?.map_or(0, |record| record.header.version))
}

/// Converts a user id to the id of its logout counter, or back.
pub(in crate::token) fn mirrored(id: Id) -> Id {
    Id(id.0.map(|byte| !byte))
}

/// Returns a user's logout counter: how many times all their logins were ended.
pub(in crate::token) fn logouts_of(records: &impl ReadRecords, user: Id) -> Result<u64> {
    version(records, mirrored(user))
}

/// The user and the count, if this is the header of a logout counter.
pub fn logout_counter(header: &Header) -> Option<(Id, u64)> {
    (header.kind == Kind::Object && header.owner == LOGOUTS).then(|| (mirrored(header.id), header.version))
}

/// Ends all present logins of a user. Call it before changing the user's record, so that other hosts receive it first.
pub(in crate::token) fn count_logout(change: &mut Change<'_>, user: Id) -> Result<()> {
    put(change, (LOGOUTS, mirrored(user)), &[], &[])
}

/// Returns all client records and logout counters.
pub(in crate::token) fn rows(records: &impl ReadRecords) -> Result<Vec<RecordRow>> {
    let headers = records.find(Kind::Object, &[CLIENTS, LOGOUTS], &[])?;
    headers.into_iter().filter_map(|header| records.whole(header.id).transpose()).collect()
}

/// Replaces all client records and logout counters with `others`. The token must not be in a cluster.
pub(in crate::token) fn replace(change: &mut Change<'_>, others: &[RecordRow]) -> Result<()> {
    for header in change.find(Kind::Object, &[CLIENTS, LOGOUTS], &[])? {
        change.remove(Kind::Object, header.id)?;
    }
    others.iter().try_for_each(|row| change.adopt(row))
}
