//! Reads and verifies an entire backup: the encrypted stream, the records against the state digest, and the audit log's
//! hash chain and signatures.

use super::compare::LogComparator;
use super::decoders::{self, UndecodableRecord};
use super::key_slots::unlock;
use super::rows;
use super::versions::ObjectSelector;
use crate::Token;
use crate::audit::AuditTip;
use crate::audit::chain::{AuditChainReport, ChainVerifier};
use crate::audit_log::audit_key_seed;
use crate::objects::restrictions;
use crate::records::class::RecordClass;
use crate::records::client;
use crate::records::user::User;
use cryptoki_sys::*;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::Path;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::ed25519::PrivateKey;
use strongroom_model::Id;
use strongroom_model::backup::{BackupFile, BackupHeader, BackupSecret};
use strongroom_model::object::Object;
use strongroom_model::token::{Role, format_fingerprint};
use strongroom_store::{ExportVerifier, ExportedRow, RecordRow, RowFingerprint, TokenIdentity};

/// Counts of the users, objects and audit entries in a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct BackupCounts {
    pub officers: u64,
    pub users: u64,
    pub auditors: u64,
    pub private_keys: u64,
    pub public_keys: u64,
    pub secret_keys: u64,
    pub certificates: u64,
    pub other_objects: u64,
    /// The number of object shares: one for each user, other than the owner, who has an object's data key.
    pub shares: u64,
    /// The number of audit log entries.
    pub entries: u64,
    /// The number of members in the token's cluster, or 0 if the token was not in a cluster.
    pub members: u64,
}

impl BackupCounts {
    pub fn objects(&self) -> u64 {
        let keys = self.private_keys + self.public_keys + self.secret_keys;
        keys + self.certificates + self.other_objects
    }

    fn count_object(&mut self, check: &ExportVerifier, row: &RecordRow) {
        let is = |class: CK_OBJECT_CLASS| check.has_term(row, &(CKA_CLASS, class.to_le_bytes().to_vec()));
        // Private objects stay encrypted, but their class can be tested in the blind index, which needs no user's keys.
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
pub struct BackupContents {
    pub header: BackupHeader,
    pub identity: TokenIdentity,
    pub tip: AuditTip,
    pub counts: BackupCounts,
    /// The Ed25519 key that verifies the backup's audit log. `None` if the token record is not in the backup.
    pub audit_key: Option<[u8; 32]>,
    /// The keys whose restrictions cannot be read. They are restored under the strictest ones.
    pub unreadable: Vec<Id>,
    pub undecodable: Vec<UndecodableRecord>,
    pub(super) accounts: BTreeMap<Id, User>,
    /// The logout counter (incremented to invalidate all of a user's logins) of each user, including deleted users.
    pub(super) logout_counters: Vec<(Id, u64)>,
}

impl BackupContents {
    /// Checks that the backup file did not change between two reads. `before` is the result of the first read.
    pub(super) fn check_unchanged(&self, before: &BackupContents) -> Result<()> {
        let same = self.header == before.header && self.identity.state == before.identity.state;
        if same {
            Ok(())
        } else {
            Err(Error::FunctionFailed.because("the backup file was replaced while it was being read"))
        }
    }

    /// The audit log does not show that a restore over the token would drop what a partial backup lacks.
    pub(super) fn reason_to_require_force(&self) -> Option<String> {
        let lacks_records = self.header.lacks.as_ref().is_some_and(|gaps| gaps.lacks_records());
        lacks_records.then(|| "this partial backup lacks records that the token may have".to_owned())
    }

    /// Returns the SHA-256 fingerprint of the audit key. Anyone who knows a recovery public key can forge a backup for
    /// it, so operators compare this fingerprint with one that they recorded earlier.
    pub fn fingerprint(&self) -> Option<String> {
        self.audit_key.as_ref().map(format_fingerprint)
    }

    /// Finds an account by name. As in a token, an auditor comes after another user of the same name.
    pub(super) fn user_by_name(&self, name: &str) -> Option<&User> {
        self.accounts.values().filter(|user| user.name == name).min_by_key(|user| user.role == Role::Auditor)
    }
}

/// Verifies a backup without a token to compare it with. See [`Token::verify_backup`].
pub fn verify_backup_file(
    path: &Path,
    secrets: &BackupSecret,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<BackupContents> {
    let mut contents = read_and_verify_backup(path, secrets, progress, &mut |_, _| Ok(()))?;
    drop_deleted_keys(&mut contents.unreadable, path, secrets)?;
    Ok(contents)
}

/// Restrictions outlive their key. Keeps those of `keys` of which the backup has a version.
fn drop_deleted_keys(keys: &mut Vec<Id>, path: &Path, secrets: &BackupSecret) -> Result<()> {
    if keys.is_empty() {
        return Ok(());
    }
    let mut deleted = keys.clone();
    read_and_verify_backup(path, secrets, &mut |_, _| {}, &mut |read_state, row| {
        if let ExportedRow::Record(row) = row
            && RecordClass::of(&row.record.header) == RecordClass::Object
        {
            deleted.retain(|key| !ObjectSelector::Versions(*key).matches(&read_state.check, row));
        }
        Ok(())
    })?;
    keys.retain(|key| !deleted.contains(key));
    Ok(())
}

/// Reads and verifies an entire backup.
///
/// `on_row` receives each row before the backup as a whole is verified. `progress` receives the bytes read and the
/// total.
///
/// Fails with `ArgumentsBad`, `EncryptedDataInvalid` or `DeviceError` if the file is not a complete backup, and with
/// `PinIncorrect` if `secrets` does not decrypt it.
pub(super) fn read_and_verify_backup(
    path: &Path,
    secrets: &BackupSecret,
    progress: &mut dyn FnMut(u64, u64),
    on_row: &mut dyn FnMut(&BackupReadState, &ExportedRow) -> Result<()>,
) -> Result<BackupContents> {
    let (header, mut stream) = unlock(BackupFile::open(path)?, secrets)?;
    let invalid =
        |reason: &str| Error::EncryptedDataInvalid.because(format_args!("{}: {reason}", path.display()));
    let Some(ExportedRow::TokenIdentity(identity)) = rows::read_row(&mut stream)? else {
        return Err(invalid("the backup does not begin with a token identity record"));
    };
    let mut check = ExportVerifier::new(&identity)?;
    if header.has_damaged_log() {
        check.allow_audit_gaps();
    }
    let tip = check.expected_audit_tip();
    if !header.is_for_token(identity.token) || !header.matches_tip(tip) {
        return Err(invalid("the backup's header does not match the token in the backup"));
    }
    let chain = ChainVerifier::for_complete_log(identity.token.to_string(), None);
    let mut read_state = BackupReadState {
        check,
        last_fingerprint: RowFingerprint::default(),
        chain,
        counts: BackupCounts::default(),
        audit_key: None,
        unreadable: Vec::new(),
        undecodable: Vec::new(),
        accounts: BTreeMap::new(),
        logout_counters: Vec::new(),
    };
    on_row(&read_state, &ExportedRow::TokenIdentity(identity.clone()))?;
    while let Some(row) = rows::read_row(&mut stream)? {
        read_state.verify_row(&identity, &row)?;
        on_row(&read_state, &row)?;
        progress(stream.bytes_read(), stream.total);
    }
    let BackupReadState {
        check,
        chain,
        counts,
        audit_key,
        unreadable,
        undecodable,
        accounts,
        logout_counters,
        last_fingerprint: _,
    } = read_state;
    check.finish()?;
    let AuditChainReport { faults, .. } = chain.finish(Some(tip));
    match faults.first().filter(|_| !header.has_damaged_log()) {
        Some(fault) => Err(Error::DeviceError
            .because(format_args!("the audit log in the backup failed verification: {fault}"))),
        None => Ok(BackupContents {
            header,
            identity,
            tip,
            counts,
            audit_key,
            unreadable,
            undecodable,
            accounts,
            logout_counters,
        }),
    }
}

/// The state accumulated while a backup is being read.
pub(super) struct BackupReadState {
    pub check: ExportVerifier,
    /// That of the last record that was read.
    pub last_fingerprint: RowFingerprint,
    chain: ChainVerifier,
    counts: BackupCounts,
    audit_key: Option<[u8; 32]>,
    unreadable: Vec<Id>,
    undecodable: Vec<UndecodableRecord>,
    pub accounts: BTreeMap<Id, User>,
    logout_counters: Vec<(Id, u64)>,
}

impl BackupReadState {
    fn verify_row(&mut self, identity: &TokenIdentity, row: &ExportedRow) -> Result<()> {
        match row {
            ExportedRow::TokenIdentity(_) => {
                Err(Error::EncryptedDataInvalid.because("the backup contains two tokens"))
            }
            ExportedRow::Record(row) => {
                self.last_fingerprint = self.check.add_record_to_digest(row)?;
                self.undecodable.extend(decoders::check_record(identity.token, &row.record, |label| {
                    match label {
                        Some(label) => self.check.decrypt_with_derived_key(&row.record, label),
                        None => self.check.decrypt_body(&row.record),
                    }
                }));
                self.tally_record(identity, row)
            }
            ExportedRow::Line(sequence, body) => {
                let line = self.check.verified_audit_line(*sequence, body)?;
                self.counts.entries += 1;
                self.chain.verify_line(&line);
                Ok(())
            }
        }
    }

    fn tally_record(&mut self, identity: &TokenIdentity, row: &RecordRow) -> Result<()> {
        match RecordClass::of(&row.record.header) {
            RecordClass::Restrictions => {
                self.unreadable.extend(restrictions::check_exported_record(&self.check, &row.record)?);
            }
            RecordClass::LogoutCounter | RecordClass::Mark => {
                self.logout_counters.extend(client::parse_logout_counter(&row.record.header));
            }
            RecordClass::Object => self.counts.count_object(&self.check, row),
            RecordClass::User | RecordClass::Auditor => {
                let user = User::decode(row.record.header, &self.check.decrypt_body(&row.record)?)?;
                *match user.role {
                    Role::Officer => &mut self.counts.officers,
                    Role::Auditor => &mut self.counts.auditors,
                    Role::User | Role::Appliance => &mut self.counts.users,
                } += 1;
                self.accounts.insert(user.header.id, user);
            }
            RecordClass::Token => {
                let seed = audit_key_seed(&Object::decode(&self.check.decrypt_body(&row.record)?)?)?;
                self.audit_key = Some(PrivateKey::new(&seed)?.public());
                self.chain = ChainVerifier::for_complete_log(identity.token.to_string(), self.audit_key);
            }
            RecordClass::Member => self.counts.members += 1,
            RecordClass::Registry
            | RecordClass::Client
            | RecordClass::DirectoryEntry
            | RecordClass::Epoch
            | RecordClass::Tombstone => {}
        }
        Ok(())
    }
}

/// A verified backup, and whether it can be restored over the current token without `force`.
pub struct VerifiedBackup {
    pub contents: BackupContents,
    /// Whether the backup can be restored over the current token without `force`. `Err` holds the reason, for display
    /// to the user. `None` if this host has no token.
    pub restorable_over_current: Option<std::result::Result<(), String>>,
}

impl Token {
    /// Verifies a backup and counts its contents without revealing them. No login is needed, since anyone with the
    /// secret can decrypt the backup anyway.
    pub fn verify_backup(
        &self,
        path: &Path,
        secrets: &BackupSecret,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<VerifiedBackup> {
        let store = if self.file_exists() { Some(self.store().inspect_err(Error::log)) } else { None };
        let mut comparator = match &store {
            Some(Ok(store)) => LogComparator::new(store).inspect_err(Error::log).ok(),
            _ => None,
        };
        let mut contents = read_and_verify_backup(path, secrets, progress, &mut |read_state, row| {
            comparator.as_mut().map_or(Ok(()), |comparator| comparator.process_row(read_state, row))
        })?;
        drop_deleted_keys(&mut contents.unreadable, path, secrets)?;
        let unusable = || Err("the current token cannot be used".to_owned());
        let restorable_over_current = match (&store, comparator) {
            (None, _) => None,
            (Some(Ok(store)), _) if !store.has_identity(&contents.identity) => {
                Some(Err("the backup is of a different token, and the current token is never overwritten by another one".to_owned()))
            }
            (Some(Ok(store)), _) if store.member_id()?.is_some() => {
                Some(Err("the token is a member of a cluster: choose --merge or --new-cluster".to_owned()))
            }
            (Some(_), Some(comparator)) => Some(
                comparator
                    .finish(contents.tip)?
                    .reason_to_require_force()
                    .or_else(|| contents.reason_to_require_force())
                    .map_or(Ok(()), |reason| Err(reason + "; use --force to restore anyway")),
            ),
            (Some(_), None) => Some(unusable()),
        };
        Ok(VerifiedBackup { contents, restorable_over_current })
    }
}
