//! Reads and verifies an entire backup: the encrypted stream, the records against the state digest, and the audit log's
//! hash chain and signatures.

use super::compare::Comparing;
use super::header::{BackupFile, Header};
use super::recipients::Secrets;
use super::rows;
use crate::audit::Tip;
use crate::audit::chain::{Chain, Findings};
use crate::store::{Check, Identity, Kind, RecordRow, Row};
use crate::token::Token;
use crate::token::audit::seed_in;
use crate::token::objects::restrictions;
use crate::token::records::client;
use crate::token::records::user::User;
use cryptoki_sys::*;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::Path;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_crypto::Hash;
use strongroom_crypto::ed25519::PrivateKey;
use strongroom_model::Id;
use strongroom_model::object::Object;
use strongroom_model::token::Role;

/// Counts of the users, objects and audit entries in a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Counts {
    pub officers: u64,
    pub users: u64,
    pub private_keys: u64,
    pub public_keys: u64,
    pub secret_keys: u64,
    pub certificates: u64,
    pub other_objects: u64,
    /// Data keys for users with whom an object is shared.
    pub shares: u64,
    /// Entries of the audit log.
    pub entries: u64,
    /// Members of the cluster that the token was in; 0 when it was in none.
    pub members: u64,
}

impl Counts {
    pub fn objects(&self) -> u64 {
        let keys = self.private_keys + self.public_keys + self.secret_keys;
        keys + self.certificates + self.other_objects
    }

    fn object(&mut self, check: &Check, row: &RecordRow) {
        let is = |class: CK_OBJECT_CLASS| check.has_term(row, &(CKA_CLASS, class.to_le_bytes().to_vec()));
        // Private objects stay encrypted, but the seal key is enough to test for their class in the blind index.
        let count = match () {
            () if is(CKO_PRIVATE_KEY) => &mut self.private_keys,
            () if is(CKO_PUBLIC_KEY) => &mut self.public_keys,
            () if is(CKO_SECRET_KEY) => &mut self.secret_keys,
            () if is(CKO_CERTIFICATE) => &mut self.certificates,
            () => &mut self.other_objects,
        };
        *count += 1;
        let owner = row.record.header.owner;
        self.shares += row.keys.iter().filter(|(holder, _)| *holder != owner).count() as u64;
    }
}

/// A summary of a backup that has been read completely and verified.
pub struct Contents {
    pub header: Header,
    pub identity: Identity,
    pub tip: Tip,
    pub counts: Counts,
    /// The Ed25519 key that verifies the backup's audit log. `None` if the token record is not in the backup.
    pub audit_key: Option<[u8; 32]>,
    pub(super) people: BTreeMap<Id, User>,
    /// Users' logout counters, also those of deleted users.
    pub(super) logouts: Vec<(Id, u64)>,
}

impl Contents {
    /// Checks that this pass read the same backup as the earlier pass, `before`.
    pub(super) fn is_still(&self, before: &Contents) -> Result<()> {
        let same = self.header == before.header && self.identity.state == before.identity.state;
        if same { Ok(()) } else { Err(Error::FunctionFailed.because("the backup was replaced in the meantime")) }
    }

    /// Returns the SHA-256 fingerprint of the audit key. Operators compare it with a recorded value, because anyone
    /// with a recovery public key can create a backup for that key.
    pub fn fingerprint(&self) -> Option<String> {
        self.audit_key.map(|key| format!("SHA256:{}", hex(&Hash::Sha256.digest(&key))))
    }

    pub(super) fn named(&self, name: &str) -> Option<&User> {
        self.people.values().find(|user| user.name == name)
    }
}

/// Reads and verifies an entire backup.
///
/// `on_row` receives each row before the backup as a whole is verified. `progress` receives the bytes read and the
/// total.
///
/// Fails with `ArgumentsBad`, `EncryptedDataInvalid` or `DeviceError` if the file is not a complete backup, and with
/// `PinIncorrect` if `secrets` does not decrypt it.
pub(super) fn read(
    path: &Path,
    secrets: &Secrets,
    watch: &mut dyn FnMut(u64, u64),
    take: &mut dyn FnMut(&Reading, &Row) -> Result<()>,
) -> Result<Contents> {
    let (header, mut stream) = BackupFile::open(path)?.unlock(secrets)?;
    let invalid = |why: &str| Error::EncryptedDataInvalid.because(format_args!("{}: {why}", path.display()));
    let Some(Row::Identity(identity)) = rows::read(&mut stream)? else {
        return Err(invalid("the backup does not begin with a token"));
    };
    let check = Check::new(&identity)?;
    let tip = check.tip();
    if !header.is_of(identity.token) || !header.tip_is(tip) {
        return Err(invalid("the header does not match the token in the backup"));
    }
    let chain = Chain::whole(identity.token.to_string(), None);
    let mut reading = Reading {
        check,
        chain,
        counts: Counts::default(),
        audit_key: None,
        people: BTreeMap::new(),
        logouts: Vec::new(),
    };
    take(&reading, &Row::Identity(identity.clone()))?;
    while let Some(row) = rows::read(&mut stream)? {
        reading.row(&identity, &row)?;
        take(&reading, &row)?;
        watch(stream.done(), stream.all);
    }
    let Reading { check, chain, counts, audit_key, people, logouts } = reading;
    check.finish()?;
    let Findings { faults, .. } = chain.finish(Some(tip));
    match faults.first() {
        Some(fault) => Err(Error::DeviceError.because(format_args!("the audit log inside: {fault}"))),
        None => Ok(Contents { header, identity, tip, counts, audit_key, people, logouts }),
    }
}

/// The state accumulated while a backup is being read.
pub(super) struct Reading {
    pub check: Check,
    chain: Chain,
    counts: Counts,
    audit_key: Option<[u8; 32]>,
    pub people: BTreeMap<Id, User>,
    logouts: Vec<(Id, u64)>,
}

impl Reading {
    fn row(&mut self, identity: &Identity, row: &Row) -> Result<()> {
        match row {
            Row::Identity(_) => Err(Error::EncryptedDataInvalid.because("the backup contains two tokens")),
            Row::Record(row) => {
                self.check.record(row)?;
                self.record(identity, row)
            }
            Row::Line(sequence, body) => {
                let line = self.check.line(*sequence, body)?;
                self.counts.entries += 1;
                self.chain.take(&line);
                Ok(())
            }
        }
    }

    fn record(&mut self, identity: &Identity, row: &RecordRow) -> Result<()> {
        match row.record.header.kind {
            Kind::Object if restrictions::is_record(row.record.header.id) => {}
            Kind::Object if client::is_record(&row.record.header) => {
                self.logouts.extend(client::logout_counter(&row.record.header));
            }
            Kind::Object => self.counts.object(&self.check, row),
            Kind::User => {
                let user = User::decode(row.record.header, &self.check.open(&row.record)?)?;
                let officer = user.role == Role::Officer;
                *if officer { &mut self.counts.officers } else { &mut self.counts.users } += 1;
                self.people.insert(user.header.id, user);
            }
            Kind::Token => {
                let seed = seed_in(&Object::decode(&self.check.open(&row.record)?)?)?;
                self.audit_key = Some(PrivateKey::new(&seed)?.public());
                self.chain = Chain::whole(identity.token.to_string(), self.audit_key);
            }
            Kind::Member => self.counts.members += 1,
            Kind::Gone | Kind::Epoch => {}
        }
        Ok(())
    }
}

/// A verified backup, and whether it can be restored over the current token without `force`.
pub struct Verified {
    pub contents: Contents,
    /// `Err` has a user-facing reason why it cannot. `None` if this host has no token.
    pub over_present: Option<std::result::Result<(), String>>,
}

impl Token {
    /// Verifies a backup and counts its contents without revealing them. No login is needed, since anyone with the
    /// secret can decrypt the backup anyway.
    pub fn verify_backup(
        &self,
        path: &Path,
        secrets: &Secrets,
        watch: &mut dyn FnMut(u64, u64),
    ) -> Result<Verified> {
        let store = if self.is_made() { Some(self.store()) } else { None };
        let mut comparing = match &store {
            Some(Ok(store)) => Comparing::new(store).ok(),
            _ => None,
        };
        let contents = read(path, secrets, watch, &mut |reading, row| {
            comparing.as_mut().map_or(Ok(()), |comparing| comparing.take(reading, row))
        })?;
        let unusable = || Err("the current token cannot be used".to_owned());
        let over_present = match (&store, comparing) {
            (None, _) => None,
            (Some(Ok(store)), _) if !store.is(&contents.identity) => {
                Some(Err("the current token is another one, and is never overwritten".to_owned()))
            }
            (Some(Ok(store)), _) if store.member_id()?.is_some() => {
                Some(Err("it is a member of a cluster: choose --merge or --new-cluster"
                    .to_owned()))
            }
            (Some(_), Some(comparing)) => Some(
                comparing
                    .finish(contents.tip)?
                    .objection()
                    .map_or(Ok(()), |why| Err(why + "; force does it")),
            ),
            (Some(_), None) => Some(unusable()),
        };
        Ok(Verified { contents, over_present })
    }
}
