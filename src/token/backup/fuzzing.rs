//! The entry points of the fuzz target for backups. A panic is a finding.
//!
//! The first byte of an input says what the rest is. Anyone who knows a recovery public key can write a backup that
//! decrypts, so the layers inside the encryption are untrusted too.
#![allow(clippy::unwrap_used)]

use super::key_slots::{unlock, wrap_backup_key};
use super::stream::{HashingFile, StreamEncryptor};
use super::{BackupDestination, contents, rows};
use crate::audit::chain::ChainVerifier;
use crate::audit_log::audit_key_seed;
use crate::records::host;
use crate::records::user::User;
use crate::{Access, Token};
use std::fs::{self, File};
use std::path::Path;
use std::sync::LazyLock;
use std::time::SystemTime;
use strongroom_base::format::hex;
use strongroom_crypto::Secret;
use strongroom_model::backup::{BackupFile, BackupHeader, BackupSecret, Recipient, RecoveryKey};
use strongroom_model::config::KdfCost;
use strongroom_model::object::Object;
use strongroom_model::object::restrictions::Restrictions;
use strongroom_store::{ExportVerifier, ExportedRow, RecordHeader, RecordRow, TokenIdentity};

/// First byte of a fuzz input whose remainder is a whole backup file.
const INPUT_KIND_FILE: u8 = 0;
/// First byte of a fuzz input whose remainder is a backup's plaintext rows. The fuzz target encrypts them and adds a
/// matching header.
const INPUT_KIND_ROWS: u8 = 1;
/// First byte of a fuzz input whose remainder is a record's header and the plaintext of its body.
const INPUT_KIND_RECORD: u8 = 2;
/// First byte of a fuzz input whose remainder is plaintext audit entries, one on each line.
const INPUT_KIND_AUDIT_LOG: u8 = 3;

/// A fixed recovery key, so that the corpus stays valid. No passphrase is tried, so Argon2id never runs.
static RECOVERY_KEY: LazyLock<(Recipient, BackupSecret)> = LazyLock::new(|| {
    let (private, public) = host::derive_encryption_key_pair(&Secret::from(&[7; 32][..]));
    (Recipient::Recovery(RecoveryKey(public)), BackupSecret::Recovery(private))
});

/// Runs the backup parsers on one fuzz input. The file at `path` is used as scratch space and is overwritten.
pub fn run(path: &Path, input: &[u8]) {
    match input.split_first() {
        Some((&INPUT_KIND_FILE, file)) => {
            fs::write(path, file).unwrap();
            let is_intact = BackupFile::open(path).is_ok_and(|file| {
                let _ = file.header.created_at();
                file.header.recipients.iter().for_each(|slot| drop(slot.display_name()));
                file.is_intact()
            });
            assert!(!is_valid_backup(path) || is_intact, "a backup with a wrong checksum was accepted");
        }
        Some((&INPUT_KIND_ROWS, rows)) => {
            write_backup(path, rows);
            is_valid_backup(path);
        }
        Some((&INPUT_KIND_RECORD, record)) => {
            decode_record(record);
        }
        Some((&INPUT_KIND_AUDIT_LOG, log)) => {
            let mut chain = ChainVerifier::for_complete_log(String::new(), Some([9; 32]));
            log.split(|byte| *byte == b'\n').for_each(|line| drop(chain.verify_line(line)));
            chain.finish(None);
        }
        _ => {}
    }
}

/// Creates a backup of the token, and returns a seed corpus with fuzz inputs for each layer of that backup.
pub fn seeds(token: &Token, officer: Access<'_>, path: &Path) -> Vec<Vec<u8>> {
    let (destination, recipients) = (BackupDestination::File(path.to_owned()), [RECOVERY_KEY.0.clone()]);
    token.back_up(officer, &destination, &recipients, SystemTime::now(), &mut |_, _| {}).unwrap();
    let mut seeds = vec![[vec![INPUT_KIND_FILE], fs::read(path).unwrap()].concat()];
    let open = || unlock(BackupFile::open(path).unwrap(), &RECOVERY_KEY.1).unwrap().1;
    let (mut stream, mut verifier, mut log) = (open(), None, vec![INPUT_KIND_AUDIT_LOG]);
    while let Some(row) = rows::read_row(&mut stream).unwrap() {
        match (row, &mut verifier) {
            (ExportedRow::TokenIdentity(identity), _) => verifier = ExportVerifier::new(&identity).ok(),
            (ExportedRow::Record(RecordRow { record, .. }), Some(verifier)) => {
                let body = verifier.decrypt_body(&record).ok();
                seeds.extend(
                    body.map(|body| [&[INPUT_KIND_RECORD][..], &record.header.to_bytes(), &body].concat()),
                );
            }
            (ExportedRow::Line(sequence, body), Some(verifier)) => {
                log.extend([verifier.verified_audit_line(sequence, &body).unwrap(), vec![b'\n']].concat());
            }
            (_, None) => {}
        }
    }
    let (mut stream, mut plaintext, mut byte) = (open(), vec![INPUT_KIND_ROWS], [0]);
    while stream.read(&mut byte).is_ok() {
        plaintext.extend(byte);
    }
    write_backup(path, &plaintext[1..]);
    assert!(is_valid_backup(path), "the encrypted rows are not a valid backup");
    seeds.extend([plaintext, log]);
    seeds
}

fn is_valid_backup(path: &Path) -> bool {
    let mut check_round_trip = |_: &contents::BackupReadState, row: &ExportedRow| {
        if let ExportedRow::Record(row) = row {
            assert_eq!(RecordRow::decode(&row.encode()).as_ref(), Some(row));
        }
        Ok(())
    };
    contents::read_and_verify_backup(path, &RECOVERY_KEY.1, &mut |_, _| {}, &mut check_round_trip).is_ok()
}

/// Parses the token's identity from the first of a backup's plaintext rows. Returns `None` if that row is malformed.
fn identity(rows: &[u8]) -> Option<TokenIdentity> {
    let (length, rest) = rows.get(1..)?.split_first_chunk()?;
    match rows::decode_identity(rest.get(..u32::from_le_bytes(*length) as usize)?)? {
        ExportedRow::TokenIdentity(identity) => Some(identity),
        _ => None,
    }
}

fn write_backup(path: &Path, rows: &[u8]) {
    let (identity, key) = (identity(rows), Secret::from(&[8; 32][..]));
    let verifier = identity.as_ref().and_then(|identity| ExportVerifier::new(identity).ok());
    let tip = verifier.map(|verifier| verifier.expected_audit_tip()).unwrap_or_default();
    let token = identity.map_or(strongroom_model::Id::NONE, |identity| identity.token);
    let unused_cost = KdfCost { memory_kib: 8, passes: 1 };
    let header = BackupHeader {
        lacks: None,
        format: Default::default(),
        token: token.to_string(),
        label: String::new(),
        made: String::new(),
        sequence: tip.sequence,
        hash: hex(&tip.hash),
        host: None,
        recipients: vec![wrap_backup_key(&RECOVERY_KEY.0, unused_cost, token, &key).unwrap()],
    };
    let mut file = HashingFile::new(File::create(path).unwrap(), path);
    file.write(&header.encode().unwrap()).unwrap();
    let mut stream = StreamEncryptor::new(file, &key).unwrap();
    stream.write(rows).unwrap();
    stream.finish().unwrap();
}

/// Passes a record's body to each decoder that a restore could choose for it.
fn decode_record(record: &[u8]) -> Option<()> {
    let (header, body) = record.split_first_chunk()?;
    let _ = (User::decode(RecordHeader::from_bytes(header).ok()?, &body.into()), Restrictions::decode(body));
    let object = Object::decode(body).ok()?;
    let _ = audit_key_seed(&object);
    let encoded = object.encode_with_material();
    assert_eq!(Object::decode(&encoded).unwrap().encode_with_material()[..], encoded[..]);
    Some(())
}
