//! Records of enrolled clients (machines that reach the token over the network, each with its own certificate), the
//! users' logout counters, and the marks of revoked certificates.
//!
//! A client trusts only the token's current hosts, so client records are tied to those hosts: by default a restore adds
//! none, and a file whose host gets a new identity has none.
//!
//! They are stored as objects of reserved owner ids, so no object search finds them. Older builds preserve them
//! unchanged.

use crate::records::class::{RecordClass, flip_user_and_counter_id};
use crate::records::issuer::Issuer;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::object::{Object, Value};
use strongroom_protocol::admin::requests::{decode, encode};
use strongroom_store::{
    BodyKey, FORMAT_MARKER_ID, IndexTerm, ReadRecords, Record, RecordHeader, RecordKind, RecordRow,
    WriteTransaction, skip_if_tampered,
};

/// The owners of all records that this module keeps. Marks and directory entries have the second too.
const OWNERS: [Id; 2] = [RecordClass::Client.reserved_owner(), RecordClass::LogoutCounter.reserved_owner()];

/// The derivation label of the key that encrypts the records of enrolled clients and logout counters.
pub(super) const RECORD_KEY_DERIVATION_LABEL: &[u8] = b"clients";

/// The field tag of the name in a client record.
const NAME_FIELD: u64 = 1;
const USERS_FIELD: u64 = 40;
const CREDENTIAL_DIGEST_FIELD: u64 = 41;
const INVITED_UNTIL_FIELD: u64 = 42;
const VALID_UNTIL_FIELD: u64 = 43;
const TICKET_SECRET_FIELD: u64 = 44;
const INVITED_BY_FIELD: u64 = 45;
const PERIOD_FIELD: u64 = 46;
const RENEWS_FIELD: u64 = 47;
const ISSUER_FIELD: u64 = 48;
/// The maximum number of fields in an encoded [`Issuer`].
const MAX_ISSUER_ITEMS: usize = 16;

/// An enrolled or invited client machine. Times are Unix seconds.
#[derive(Clone)]
pub struct Client {
    pub id: Id,
    pub name: String,
    /// The users that the client may log in as. An empty list allows any user.
    pub users: Vec<Id>,
    /// When the client's invitation expires, or `None` once the client is enrolled.
    pub invited_until: Option<u64>,
    /// When the client's access ends, or `None` if it never does. After a renewal, the certificate has another date.
    pub valid_until: Option<u64>,
    /// How many seconds of access a renewal grants. `None` if access never ends, or an older build invited the client.
    pub period: Option<u64>,
    /// Whether hosts renew the client while it is connected.
    pub renews: bool,
    /// How often an officer has changed the dates. It is the record's strictness, so that such a change wins a conflict
    /// with automatic renewals.
    pub(crate) officer_changes: u32,
    /// The host that invited the client, and the only one that can enrol it. `None` if that is unknown.
    pub invited_by: Option<Id>,
    /// Who has invited the client. `None` once it is enrolled, or if an older build invited it.
    pub(crate) issuer: Option<Issuer>,
    /// The SHA-256 digest of the client's credential. Before enrolment the credential is the invitation code and host
    /// key; afterwards it is the certificate.
    pub(crate) credential_digest: Vec<u8>,
    /// The secret that encrypts the client's login tickets. The allocator wipes the memory when it is freed.
    pub(crate) ticket_secret: Vec<u8>,
}

fn credential_index_term(credential_digest: &[u8]) -> IndexTerm {
    (CREDENTIAL_DIGEST_FIELD, credential_digest.to_vec())
}

impl Client {
    /// Returns the secret to which the client's login tickets and encrypted session objects are bound. Only the hosts
    /// know it; the client does not.
    pub fn ticket_secret(&self) -> &[u8] {
        &self.ticket_secret
    }

    pub(crate) fn load(records: &impl ReadRecords, id: Id) -> Result<Option<Client>> {
        records.load_current(id)?.map(|record| Client::decrypt(records, &record)).transpose()
    }

    fn decrypt(records: &impl ReadRecords, record: &Record) -> Result<Client> {
        let decrypt =
            |label: &[u8]| records.decrypt_body(record, BodyKey::Data(&records.derived_secret(label)));
        Client::decode(record, records.token_id(), decrypt)
    }

    /// `decrypt` gets the label of the derived key that protects the record.
    pub(crate) fn decode(
        record: &Record,
        token: Id,
        decrypt: impl FnOnce(&[u8]) -> Result<Secret>,
    ) -> Result<Client> {
        let fields = Object::decode(&decrypt(RECORD_KEY_DERIVATION_LABEL)?)?;
        let (users, []) = fields.bytes(USERS_FIELD).as_chunks() else {
            return Err(Error::DeviceError.because("a client's record cannot be decoded"));
        };
        // Older builds store no such field. In a cluster they never rewrite the record after the enrolment, so its author
        // is that host. Outside a cluster, the author is the token.
        let invited_by = fields.bytes(INVITED_BY_FIELD).try_into().map_or(record.header.author, Id);
        Ok(Client {
            id: record.header.id,
            name: String::from_utf8_lossy(fields.bytes(NAME_FIELD)).into_owned(),
            users: users.iter().copied().map(Id).collect(),
            invited_until: fields.number(INVITED_UNTIL_FIELD),
            valid_until: fields.number(VALID_UNTIL_FIELD),
            period: fields.number(PERIOD_FIELD),
            renews: fields.number(RENEWS_FIELD).is_some(),
            officer_changes: record.header.strictness(),
            invited_by: Some(invited_by).filter(|host| ![Id::NONE, token].contains(host)),
            issuer: fields.get(ISSUER_FIELD).and_then(|field| decode(field.bytes()?, MAX_ISSUER_ITEMS).ok()),
            credential_digest: fields.bytes(CREDENTIAL_DIGEST_FIELD).to_vec(),
            ticket_secret: fields.bytes(TICKET_SECRET_FIELD).to_vec(),
        })
    }

    /// Lists the clients, also those beside a damaged record, so that they can be revoked. Admit none by this list.
    pub(crate) fn all(records: &impl ReadRecords) -> Result<Vec<Client>> {
        Client::load_each(records, |loaded| loaded)
    }

    /// Like [`Client::all`], but logs and skips a damaged client.
    pub(crate) fn all_intact(records: &impl ReadRecords) -> Result<Vec<Client>> {
        Client::load_each(records, skip_if_tampered)
    }

    fn load_each(
        records: &impl ReadRecords,
        filter: fn(Result<Option<Record>>) -> Result<Option<Record>>,
    ) -> Result<Vec<Client>> {
        let load = |id| filter(records.load(RecordKind::Object, id)).transpose();
        Client::ids(records)?
            .into_iter()
            .filter_map(load)
            .map(|record| Client::decrypt(records, &record?))
            .collect()
    }

    pub(crate) fn ids(records: &impl ReadRecords) -> Result<Vec<Id>> {
        Ok(records
            .find(RecordKind::Object, &[RecordClass::Client.reserved_owner()], &[])?
            .iter()
            .map(|header| header.id)
            .collect())
    }

    /// Finds the client with this credential digest.
    pub(crate) fn find_by_credential(
        records: &impl ReadRecords,
        credential_digest: &[u8],
    ) -> Result<Option<Client>> {
        let Some(header) = records
            .find(
                RecordKind::Object,
                &[RecordClass::Client.reserved_owner()],
                &[credential_index_term(credential_digest)],
            )?
            .pop()
        else {
            return Ok(None);
        };
        Ok(Client::load(records, header.id)?.filter(|client| client.credential_digest == credential_digest))
    }

    /// Deletes an invitation or an expired client. Fails if it may be an older version of a client that is valid.
    pub(crate) fn discard(&self, change: &mut WriteTransaction<'_>) -> Result<()> {
        change.load_current(self.id)?;
        change.remove(RecordKind::Object, self.id)
    }

    pub(crate) fn save(&self, change: &mut WriteTransaction<'_>) -> Result<()> {
        let mut fields = Object::new(vec![
            (NAME_FIELD, Value::Bytes(self.name.as_bytes().to_vec())),
            (USERS_FIELD, Value::Bytes(self.users.iter().flat_map(|user| user.0).collect())),
            (CREDENTIAL_DIGEST_FIELD, Value::Bytes(self.credential_digest.clone())),
            (TICKET_SECRET_FIELD, Value::Bytes(self.ticket_secret.clone())),
            (INVITED_BY_FIELD, Value::Bytes(self.invited_by.unwrap_or(Id::NONE).0.to_vec())),
        ]);
        for (field, number) in [
            (INVITED_UNTIL_FIELD, self.invited_until),
            (VALID_UNTIL_FIELD, self.valid_until),
            (PERIOD_FIELD, self.period),
            (RENEWS_FIELD, self.renews.then_some(1)),
        ] {
            number.into_iter().for_each(|number| fields.set(field, Value::Ulong(number)));
        }
        self.issuer.iter().for_each(|issuer| fields.set(ISSUER_FIELD, Value::Bytes(encode(issuer))));
        write_next_version(
            change,
            RecordClass::Client,
            self.id,
            self.officer_changes,
            &fields.encode(),
            &[credential_index_term(&self.credential_digest)],
        )
    }
}

/// Writes the next version of a record.
fn write_next_version(
    change: &mut WriteTransaction<'_>,
    class: RecordClass,
    id: Id,
    strictness: u32,
    body: &[u8],
    terms: &[IndexTerm],
) -> Result<()> {
    let (version, owner) = (load_record_version(change, id)? + 1, class.reserved_owner());
    let (author, key) = (change.token_id(), change.derived_secret(RECORD_KEY_DERIVATION_LABEL));
    let mut header =
        RecordHeader { kind: RecordKind::Object, id, version, epoch: 1, author, owner, flags: 0 };
    header.set_strictness(strictness);
    change.put(header, BodyKey::Data(&key), body, terms)
}

/// Writes a damaged logout counter or mark again. Its value is its version, which the bucket's list has.
pub(crate) fn rewrite_damaged_counter(change: &mut WriteTransaction<'_>, id: Id) -> Result<()> {
    let key = change.derived_secret(RECORD_KEY_DERIVATION_LABEL);
    change.rewrite_damaged_record(RecordKind::Object, id, BodyKey::Data(&key), b"")
}

/// Also keeps an older version that [`Client::all`] has returned from being saved as the next one.
fn load_record_version(records: &impl ReadRecords, id: Id) -> Result<u64> {
    Ok(records.load_current(id)?.map_or(0, |record| record.header.version))
}

/// Returns a user's logout counter: how many times all their logins were ended.
pub(crate) fn logout_count(records: &impl ReadRecords, user: Id) -> Result<u64> {
    load_record_version(records, flip_user_and_counter_id(user))
}

/// Returns the user id and the count if `header` belongs to a logout counter or a mark.
pub(crate) fn parse_logout_counter(header: &RecordHeader) -> Option<(Id, u64)> {
    matches!(RecordClass::of(header), RecordClass::LogoutCounter | RecordClass::Mark)
        .then(|| (flip_user_and_counter_id(header.id), header.version))
}

/// Ends all current logins of a user. Call this before changing the user's record, so that other hosts receive the new
/// counter before that change.
pub(crate) fn increment_logout_counter(change: &mut WriteTransaction<'_>, user: Id) -> Result<()> {
    write_next_version(change, RecordClass::LogoutCounter, flip_user_and_counter_id(user), 0, &[], &[])
}

/// Raises logout counters to at least these values, so that logins that were ended stay invalid after a restore.
pub(crate) fn raise_logout_counters(change: &mut WriteTransaction<'_>, counters: &[(Id, u64)]) -> Result<()> {
    for (user, count) in counters {
        (logout_count(change, *user)?..*count).try_for_each(|_| increment_logout_counter(change, *user))?;
    }
    Ok(())
}

/// Returns all logout counters, and with them all marks (`marks.rs`).
pub(crate) fn load_logout_counters(records: &impl ReadRecords) -> Result<Vec<(Id, u64)>> {
    Ok(records
        .find(RecordKind::Object, &[RecordClass::LogoutCounter.reserved_owner()], &[])?
        .iter()
        .filter_map(parse_logout_counter)
        .collect())
}

/// Returns the id whose logout counter marks a certificate as revoked: the first half of the certificate's digest.
///
/// The mark has the form of a logout counter because older builds, too, replicate these counters, do not count them as
/// objects, and never lower one in a restore.
fn revocation_mark_id(certificate_digest: &[u8]) -> Id {
    certificate_digest.first_chunk().copied().map_or(Id::NONE, Id)
}

pub(crate) fn mark_as_revoked(change: &mut WriteTransaction<'_>, certificate_digest: &[u8]) -> Result<()> {
    increment_logout_counter(change, revocation_mark_id(certificate_digest))
}

pub(crate) fn is_marked_as_revoked(records: &impl ReadRecords, certificate_digest: &[u8]) -> Result<bool> {
    Ok(logout_count(records, revocation_mark_id(certificate_digest))? > 0)
}

/// Returns all client records and logout counters.
pub(crate) fn load_client_rows(records: &impl ReadRecords) -> Result<Vec<RecordRow>> {
    let headers = records.find(RecordKind::Object, &OWNERS, &[])?;
    headers.into_iter().filter_map(|header| records.full_record(header.id).transpose()).collect()
}

/// Replaces all client records and logout counters with `others`, but keeps the format marker. The token must not be in
/// a cluster.
pub(crate) fn replace_client_rows(change: &mut WriteTransaction<'_>, others: &[RecordRow]) -> Result<()> {
    for header in change.find(RecordKind::Object, &OWNERS, &[])? {
        if header.id != FORMAT_MARKER_ID {
            change.remove(RecordKind::Object, header.id)?;
        }
    }
    others.iter().try_for_each(|row| change.apply_remote(row))
}
