//! Verification of the audit log's hash chain, its signed checkpoints, and the signatures of approvers.
//!
//! A checkpoint is an ordinary entry whose details hold the token id, the token's public key (Ed25519, 32 bytes) and a
//! signature over [`format_checkpoint_statement`]. Through the hash of the preceding line, the signature covers all earlier
//! entries. A pruned log starts with a checkpoint, and a later entry records the pruning. An export can be verified
//! with only the public key, without the token.

use super::{AuditEntry, AuditTip, Event, hash_line};
use crate::approval::{STATEMENT_DETAIL, verify_audit_details};
use std::collections::BTreeMap;
use std::io::BufRead;
use strongroom_base::error::Result;
use strongroom_base::format::{from_hex, hex};
use strongroom_crypto::ed25519::{PrivateKey, PublicKey};

/// The maximum number of problems that one audit log verification reports.
const MAX_REPORTED_FAULTS: usize = 100;
/// The maximum length of a line from an export or from a host, in bytes. The longest entries list a deleted user's
/// objects, with about 40 bytes for each.
pub const MAX_LINE_LENGTH: usize = 16 << 20;

/// Returns the text that a checkpoint signs to attest the log up to `tip`. It has four newline-terminated lines: the
/// purpose, the token id, the last sequence number, and the last line's hash in hex.
fn format_checkpoint_statement(token: &str, tip: &AuditTip) -> String {
    format!("strongroom audit checkpoint 1\n{token}\n{}\n{}\n", tip.sequence, hex(&tip.hash))
}

/// Signs the log up to `tip`, and returns the details of the checkpoint entry.
pub fn sign_checkpoint(seed: &[u8], token: &str, tip: &AuditTip) -> Result<BTreeMap<String, String>> {
    let (key, mut signature) = (PrivateKey::new(seed)?, [0; 64]);
    key.sign(format_checkpoint_statement(token, tip).as_bytes(), &mut signature)?;
    let details = [("token", token.to_owned()), ("key", hex(&key.public())), ("signature", hex(&signature))];
    Ok(details.into_iter().map(|(name, value)| (name.to_owned(), value)).collect())
}

/// The result of verifying an audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditChainReport {
    pub entries: u64,
    /// The sequence number of the first entry.
    pub first: u64,
    /// The sequence number and hash of the last entry.
    pub tip: AuditTip,
    /// Number of checkpoints with a valid signature.
    pub checkpoints: u64,
    /// The sequence number of the last audit entry that a valid checkpoint signature covers, or 0 if there is none.
    pub signed: u64,
    /// The number of approved acts whose approvers' signatures are valid.
    pub approved_acts: u64,
    /// One message per problem, up to a hundred. Empty if the log is intact.
    pub faults: Vec<String>,
    /// One message per approval that was used again, up to a hundred. The log itself is intact, so these stop no backup.
    pub reused_approvals: Vec<String>,
}

impl AuditChainReport {
    /// An export ends with a checkpoint. Returns the fault if entries follow the last one, which anybody could have written.
    pub fn describe_unsigned_end(&self) -> Option<String> {
        (self.signed + 1 < self.tip.sequence || self.checkpoints == 0).then(|| {
            format!(
                "entries {} to {} are not signed: the end of the export is missing, or they were forged",
                self.first.max(self.signed + 1),
                self.tip.sequence
            )
        })
    }
}

/// Verifies audit lines in order, each against its predecessor.
pub struct ChainVerifier {
    key: Option<[u8; 32]>,
    /// The token ID that every checkpoint signature must cover. `None` until the first checkpoint of a log excerpt
    /// supplies it.
    token: Option<String>,
    /// Whether the input is a whole audit log rather than an excerpt. A whole log starts at entry 1, or at the first
    /// entry that was not pruned.
    is_complete_log: bool,
    /// The highest sequence number that the audit log reports as pruned (deleted after export), or 0 if nothing was
    /// pruned.
    pruned: u64,
    /// Whether the previous line was unreadable, so that its hash is unknown.
    previous_unreadable: bool,
    /// The entry in which each approved statement, given by its hash, was first used.
    used_statements: BTreeMap<[u8; 32], u64>,
    report: AuditChainReport,
}

impl ChainVerifier {
    /// Creates a verifier for a whole audit log. `token` is the token ID, and `key` is the Ed25519 public key that
    /// verifies checkpoints, if known.
    pub fn for_complete_log(token: String, key: Option<[u8; 32]>) -> ChainVerifier {
        let report = AuditChainReport { first: 1, ..AuditChainReport::default() };
        ChainVerifier {
            key,
            token: Some(token),
            is_complete_log: true,
            pruned: 0,
            previous_unreadable: false,
            used_statements: BTreeMap::new(),
            report,
        }
    }

    /// Creates a verifier for an excerpt that may start anywhere in a log.
    pub fn for_excerpt(key: [u8; 32]) -> ChainVerifier {
        let report = AuditChainReport::default();
        ChainVerifier {
            key: Some(key),
            token: None,
            is_complete_log: false,
            pruned: 0,
            previous_unreadable: false,
            used_statements: BTreeMap::new(),
            report,
        }
    }

    fn report_fault(&mut self, message: String) {
        if self.report.faults.len() < MAX_REPORTED_FAULTS {
            self.report.faults.push(message);
        }
    }

    /// Returns the expected next sequence number, or `None` if any is acceptable.
    fn expected_sequence(&self) -> Option<u64> {
        (self.report.first > 0).then_some(self.report.tip.sequence.saturating_add(1))
    }

    /// Verifies the next line and returns its entry, or `None` if it cannot be parsed.
    pub fn verify_line(&mut self, line: &[u8]) -> Option<AuditEntry> {
        let previous_unreadable = std::mem::take(&mut self.previous_unreadable);
        let Some(entry) = AuditEntry::parse(line).filter(|entry| entry.sequence > 0) else {
            let position = self
                .expected_sequence()
                .map_or("the first line".to_owned(), |expected_sequence| format!("line {expected_sequence}"));
            self.report_fault(format!("{position} is not an audit log entry"));
            self.report.tip =
                AuditTip { sequence: self.expected_sequence().unwrap_or(1), hash: hash_line(line) };
            self.report.first = self.report.first.max(1);
            self.report.entries += 1;
            return None;
        };
        match self.expected_sequence() {
            None => self.report.first = entry.sequence,
            // A pruned audit log starts with a checkpoint entry instead of entry 1. [`ChainVerifier::finish`] later
            // checks that the log records the pruning of the earlier entries.
            Some(1) if self.is_complete_log && entry.event == Event::Checkpoint.name() => {
                self.report.first = entry.sequence;
            }
            Some(expected_sequence) if entry.sequence > expected_sequence => {
                self.report_fault(format!(
                    "entries {expected_sequence} to {} are missing",
                    entry.sequence - 1
                ));
            }
            Some(expected_sequence) if entry.sequence < expected_sequence => {
                self.report_fault(format!(
                    "found entry {} where entry {expected_sequence} was expected",
                    entry.sequence
                ));
            }
            Some(_) if !previous_unreadable && entry.previous != hex(&self.report.tip.hash) => self
                .report_fault(format!(
                    "entry {} does not follow from the previous entry's hash: an entry was altered, or the log \
                     was forked",
                    entry.sequence
                )),
            Some(_) => {}
        }
        if entry.event == Event::Checkpoint.name() {
            self.check_signature(&entry);
        } else if entry.event == Event::ApprovalUsed.name() {
            self.check_approvals(&entry);
        } else if entry.event == Event::AuditPruned.name() {
            let upto = entry.details.get("upto").and_then(|upto| upto.parse().ok());
            self.pruned = self.pruned.max(upto.unwrap_or(0));
        }
        self.report.tip = AuditTip { sequence: entry.sequence, hash: hash_line(line) };
        self.report.entries += 1;
        Some(entry)
    }

    /// Records that the entry with this sequence number exists but cannot be read.
    pub fn record_unreadable(&mut self, sequence: u64) {
        self.report_fault(format!("entry {sequence} was altered"));
        self.report.tip = AuditTip { sequence, hash: [0; 32] };
        self.previous_unreadable = true;
        self.report.entries += 1;
    }

    fn check_signature(&mut self, entry: &AuditEntry) {
        let detail = |name: &str| entry.details.get(name).map(String::as_str).unwrap_or_default();
        let token = self.token.get_or_insert_with(|| detail("token").to_owned()).clone();
        let before = from_hex(&entry.previous).and_then(|hash| hash.try_into().ok());
        let key = self.key.and_then(|key| PublicKey::new(&key).ok());
        let (Some(hash), Some(key), Some(signature)) = (before, key, from_hex(detail("signature"))) else {
            return self.report_fault(format!(
                "checkpoint {} cannot be checked: the public key, hash or signature is missing or malformed",
                entry.sequence
            ));
        };
        let sequence = entry.sequence.saturating_sub(1);
        let signed_text = format_checkpoint_statement(&token, &AuditTip { sequence, hash });
        if key.verify(signed_text.as_bytes(), &signature).is_err() {
            return self
                .report_fault(format!("checkpoint {} was not signed by this token's key", entry.sequence));
        }
        self.report.checkpoints += 1;
        self.report.signed = sequence;
    }

    fn check_approvals(&mut self, entry: &AuditEntry) {
        match verify_audit_details(&entry.details) {
            Ok(_) => self.count_approved_act(entry),
            Err(fault) => {
                self.report_fault(format!("entry {} records an approved act, but {fault}", entry.sequence))
            }
        }
    }

    fn count_approved_act(&mut self, entry: &AuditEntry) {
        let statement = hash_line(entry.details[STATEMENT_DETAIL].as_bytes());
        let first = *self.used_statements.entry(statement).or_insert(entry.sequence);
        if first == entry.sequence {
            self.report.approved_acts += 1;
        } else if self.report.reused_approvals.len() < MAX_REPORTED_FAULTS {
            let fault = format!("entry {} uses the approvals that entry {first} has spent", entry.sequence);
            self.report.reused_approvals.push(fault);
        }
    }

    /// Finishes the verification and returns the report. `end` is the expected sequence number and hash of the last
    /// entry, if known.
    pub fn finish(mut self, end: Option<AuditTip>) -> AuditChainReport {
        let missing = self.report.first.saturating_sub(1);
        if self.is_complete_log && missing > self.pruned {
            self.report_fault(format!("entries {} to {missing} are missing", self.pruned + 1));
        } else if self.is_complete_log && missing < self.pruned && self.report.faults.is_empty() {
            self.report_fault(format!(
                "the log records that entries {} to {} were pruned, but they are still present",
                missing + 1,
                self.pruned
            ));
        }
        let unknown = |end: &AuditTip| self.previous_unreadable && end.sequence == self.report.tip.sequence;
        if let Some(end) = end.filter(|end| *end != self.report.tip && !unknown(end)) {
            let tip = self.report.tip.sequence;
            match tip.cmp(&end.sequence) {
                std::cmp::Ordering::Less => {
                    self.report_fault(format!(
                        "entries {} to {} are missing at the end",
                        tip + 1,
                        end.sequence
                    ));
                }
                std::cmp::Ordering::Greater => self.report_fault(format!(
                    "the log has entries after {}, which is the last entry that the token recorded",
                    end.sequence
                )),
                std::cmp::Ordering::Equal => {
                    self.report_fault(format!(
                        "entry {tip}, the last one in the log, does not match the hash that the token recorded"
                    ));
                }
            }
        }
        self.report
    }
}

/// Checks an exported log, line by line, with the token's public key. Fails only if the file cannot be read.
pub fn verify_exported_audit_log(export: impl BufRead, key: [u8; 32]) -> std::io::Result<AuditChainReport> {
    verify_and_visit(export, key, |_, _| {})
}

/// Like [`verify_exported_audit_log`], and passes each entry's sequence number and line to `visit`.
pub(super) fn verify_and_visit(
    mut export: impl BufRead,
    key: [u8; 32],
    mut visit: impl FnMut(u64, &[u8]),
) -> std::io::Result<AuditChainReport> {
    let mut chain = ChainVerifier::for_excerpt(key);
    let mut line = Vec::new();
    while read_export_line(&mut export, &mut line)? {
        if let Some(entry) = chain.verify_line(&line) {
            visit(entry.sequence, &line);
        }
    }
    Ok(chain.finish(None))
}

/// Replaces `line` by an export's next line, and returns false at the end. It drops a byte-order mark, line endings and
/// empty lines, which editors or file transfers may add.
pub fn read_export_line(export: &mut impl BufRead, line: &mut Vec<u8>) -> std::io::Result<bool> {
    loop {
        line.clear();
        if std::io::Read::take(&mut *export, MAX_LINE_LENGTH as u64).read_until(b'\n', line)? == 0 {
            return Ok(false);
        }
        *line = line.strip_prefix(b"\xef\xbb\xbf").unwrap_or(line).trim_ascii().to_vec();
        if !line.is_empty() {
            return Ok(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIGNING_KEY_SEED: [u8; 32] = [7; 32];
    const TOKEN_ID: &str = "a token";

    fn test_public_key() -> [u8; 32] {
        PrivateKey::new(&SIGNING_KEY_SEED).unwrap().public()
    }

    /// Builds a log of ten entries. The fifth and the last are checkpoints, signed with the key generated from `seed`.
    fn build_signed_log(seed: &[u8; 32], object: &str) -> Vec<Vec<u8>> {
        let (mut lines, mut tip) = (Vec::new(), AuditTip::default());
        for number in 1..=10 {
            let mut entry =
                AuditEntry { sequence: number, previous: hex(&tip.hash), ..AuditEntry::default() };
            if number % 5 == 0 {
                entry.event = Event::Checkpoint.name().into();
                entry.details = sign_checkpoint(seed, TOKEN_ID, &tip).unwrap();
            } else {
                entry.event = Event::Wrap.name().into();
                entry.objects.push(object.into());
            }
            let line = entry.to_json_line().unwrap();
            tip = tip.advance(&line);
            lines.push(line);
        }
        lines
    }

    fn verify_lines(lines: &[Vec<u8>]) -> AuditChainReport {
        verify_exported_audit_log(&lines.join(&b"\n"[..])[..], test_public_key()).unwrap()
    }

    #[test]
    fn export_verifies_with_only_the_public_key() {
        let lines = build_signed_log(&SIGNING_KEY_SEED, "a");
        let whole = verify_lines(&lines);
        assert_eq!(whole.faults, Vec::<String>::new());
        assert_eq!((whole.entries, whole.first, whole.checkpoints, whole.signed), (10, 1, 2, 9));
        assert_eq!(whole.tip, lines.iter().fold(AuditTip::default(), |tip, line| tip.advance(line)));
        let end = verify_lines(&lines[6..]);
        assert_eq!((end.faults.len(), end.first, end.signed), (0, 7, 9), "from any entry on");
        assert_eq!(verify_lines(&lines[..7]).signed, 4, "the cut end is not signed");
    }

    #[test]
    fn export_with_bom_and_crlf_verifies() {
        let lines = build_signed_log(&SIGNING_KEY_SEED, "a");
        let text = [&b"\xef\xbb\xbf"[..], &lines.join(&b"\r\n"[..]), b"\r\n\r\n"].concat();
        assert_eq!(verify_exported_audit_log(&text[..], test_public_key()).unwrap(), verify_lines(&lines));
    }

    #[test]
    fn tampering_with_an_export_is_detected() {
        let lines = build_signed_log(&SIGNING_KEY_SEED, "a");
        let changed = |how: &dyn Fn(&mut Vec<Vec<u8>>)| {
            let mut lines = lines.clone();
            how(&mut lines);
            verify_lines(&lines).faults
        };
        let edited = |lines: &mut Vec<Vec<u8>>| {
            let text = String::from_utf8(lines[2].clone()).unwrap();
            lines[2] = text.replace("\"a\"", "\"b\"").into_bytes();
        };
        assert!(changed(&edited)[0].contains("entry 4 does not follow"));
        assert!(changed(&|lines| drop(lines.remove(3)))[0].contains("entries 4 to 4 are missing"));
        assert!(changed(&|lines| lines.swap(3, 6))[0].contains("missing"));
        assert!(changed(&|lines| lines.insert(3, lines[2].clone()))[0].contains("was expected"));
        assert!(changed(&|lines| lines[3] = b"{}".to_vec())[0].contains("not an audit log entry"));
        let other = build_signed_log(&SIGNING_KEY_SEED, "b");
        let forked = |lines: &mut Vec<Vec<u8>>| lines[6..].clone_from_slice(&other[6..]);
        assert!(changed(&forked)[0].contains("forked"));
    }

    #[test]
    fn log_signed_with_another_key_is_rejected() {
        let faults = verify_lines(&build_signed_log(&[8; 32], "a")).faults;
        assert_eq!(faults.len(), 2, "{faults:?}");
        assert!(faults[0].contains("checkpoint 5 was not signed"));
        let mut chain = ChainVerifier::for_complete_log("another token".to_owned(), Some(test_public_key()));
        build_signed_log(&SIGNING_KEY_SEED, "a").iter().for_each(|line| drop(chain.verify_line(line)));
        assert_eq!(chain.finish(None).faults.len(), 2, "another token's signatures");
    }

    #[test]
    fn log_must_end_at_the_expected_tip() {
        let lines = build_signed_log(&SIGNING_KEY_SEED, "a");
        let tip =
            |count: usize| lines[..count].iter().fold(AuditTip::default(), |tip, line| tip.advance(line));
        let faults = |count: usize, end: AuditTip| {
            let mut chain = ChainVerifier::for_complete_log(TOKEN_ID.to_owned(), Some(test_public_key()));
            lines[..count].iter().for_each(|line| drop(chain.verify_line(line)));
            chain.finish(Some(end)).faults
        };
        assert_eq!(faults(10, tip(10)), Vec::<String>::new());
        assert!(faults(8, tip(10))[0].contains("entries 9 to 10 are missing at the end"));
        assert!(faults(10, tip(8))[0].contains("after 8"));
        assert!(faults(10, AuditTip { hash: [1; 32], ..tip(10) })[0].contains("the last one"));
        assert_eq!(
            ChainVerifier::for_complete_log(TOKEN_ID.to_owned(), None)
                .finish(Some(AuditTip::default()))
                .faults
                .len(),
            0
        );
    }
}
