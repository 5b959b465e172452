//! The records of a token's clients: machines that reach it over the network, each with a certificate of its own.
//!
//! A client believes the token's present hosts only. So these records stay with the hosts: no backup brings one back or takes
//! one away, and a file whose host gets a new identity has none.
//!
//! They are objects of owners that nobody is, so no search finds them. Builds before this one carry them along.

use crate::store::{BodyKey, Change, Header, Kind, ReadRecords, RecordRow, Term};
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::object::{Object, Value};

/// The owner of clients.
const CLIENTS: Id = Id([0xfe; 16]);
/// The owner of records without content, one for each user whose logins were ended. A record's id is the user's with all
/// bits inverted, and its version says how often.
const LOGOUTS: Id = Id([0xfd; 16]);

/// The derivation string for the key of their bodies.
const KEY: &[u8] = b"clients";

/// Fields of a client's record.
const NAME: u64 = 1;
const USERS: u64 = 40;
const PROOF: u64 = 41;
const INVITED_UNTIL: u64 = 42;
const VALID_UNTIL: u64 = 43;
const TICKETS: u64 = 44;

/// A machine that is enrolled, or invited to be. Times are seconds since 1970.
#[derive(Clone)]
pub struct Client {
    pub id: Id,
    pub name: String,
    /// Whom it may log in as. Empty: anybody.
    pub users: Vec<Id>,
    /// When its invitation ends. `None`: it is enrolled.
    pub invited_until: Option<u64>,
    /// When its certificate ends. `None`: never.
    pub valid_until: Option<u64>,
    /// SHA-256 of what it shows: the invitation's code and host, and later the certificate.
    pub(in crate::token) proof: Vec<u8>,
    /// The secret of its tickets. The heap wipes it.
    pub(in crate::token) tickets: Vec<u8>,
}

/// Whether a record is one of those that this file describes.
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
            return Err(Error::DeviceError.because("a client's record does not decode"));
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

    /// The client that shows this.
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

/// The id of a user's record of logouts, and the other way round.
pub(in crate::token) fn mirrored(id: Id) -> Id {
    Id(id.0.map(|byte| !byte))
}

/// How often all logins of a user were ended.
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

/// All these records of a file.
pub(in crate::token) fn rows(records: &impl ReadRecords) -> Result<Vec<RecordRow>> {
    let headers = records.find(Kind::Object, &[CLIENTS, LOGOUTS], &[])?;
    headers.into_iter().filter_map(|header| records.whole(header.id).transpose()).collect()
}

/// Puts others in the place of all these records. The file is in no cluster.
pub(in crate::token) fn replace(change: &mut Change<'_>, others: &[RecordRow]) -> Result<()> {
    for header in change.find(Kind::Object, &[CLIENTS, LOGOUTS], &[])? {
        change.remove(Kind::Object, header.id)?;
    }
    others.iter().try_for_each(|row| change.adopt(row))
}
