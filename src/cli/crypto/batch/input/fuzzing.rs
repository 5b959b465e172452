//! The entry point of the fuzz target for the lists of a batch. It never opens a file that a list names.
#![allow(clippy::unwrap_used)]

use super::{DigestFormat, InputReader, Inputs, Line, Lines};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use std::path::PathBuf;
use strongroom_base::text::{escape_json, needs_escape};
use strongroom_crypto::{Curve, Hash};
use strongroom_model::Purpose;
use strongroom_operations::batch::job::Subject;
use strongroom_operations::crypto::signature;

/// Reads a list as file names, as digests in hex and as digests in base64, both to sign and to verify it. Returns the
/// lines that signing it would print, as text and as JSON.
pub(crate) fn check_list(list: &[u8]) -> Vec<String> {
    let format = |is_base64| DigestFormat { hash: Hash::Sha256, is_base64 };
    let digests = |is_base64| Inputs::Digests(PathBuf::new(), format(is_base64));
    let readers = [Inputs::FileList(PathBuf::new(), format(false)), digests(false), digests(true)]
        .map(|inputs| InputReader { inputs, list: None });
    let mut signed = Vec::new();
    for line in read_lines(list).iter().filter(|line| !line.trim().is_empty()) {
        assert!(!line.contains(['\r', '\n']));
        for reader in &readers {
            if let Some((_, Some(signature))) = parse(reader, Purpose::Verify, line) {
                check_signature(&signature);
            }
            if let Some((subject, _)) = parse(reader, Purpose::Sign, line) {
                signed.extend(check_signed_lines(reader, &subject));
            }
        }
    }
    signed
}

fn read_lines(list: &[u8]) -> Vec<String> {
    let mut lines = Lines::new(list).unwrap();
    let text = |line| if let Line::Text(text) | Line::Malformed(text) = line { Some(text) } else { None };
    std::iter::from_fn(|| lines.read_line().ok().flatten()).filter_map(text).collect()
}

fn parse(reader: &InputReader, purpose: Purpose, line: &str) -> Option<(Subject, Option<String>)> {
    let (mut subject, signature) = reader.parse_line(purpose, line).ok()?;
    if let Inputs::Digests(_, format) = reader.inputs {
        assert_eq!(format.decode(subject.digest.as_mut()?).ok()?.len(), format.hash.length());
    }
    assert!(!subject.to_text().contains(needs_escape), "{line:?} would be printed with a control character");
    Some((subject, signature))
}

fn check_signature(base64: &str) {
    let der = STANDARD.decode(base64).unwrap_or_default();
    if let Some(raw) = signature::from_der(&der, Curve::P256) {
        assert_eq!(signature::from_der(&signature::to_der(&raw), Curve::P256), Some(raw));
    }
}

/// Checks that verifying a signed line finds the digest and the name that were signed.
fn check_signed_lines(reader: &InputReader, subject: &Subject) -> [String; 2] {
    let signature = STANDARD.encode(signature::to_der(&[0x80; 64]));
    let mut data = json!(subject);
    data["signature"] = json!(signature);
    let json = escape_json(&json!({ "error_code": 0, "data": data }).to_string()).into_owned();
    let lines = [format!("{signature}  {}", subject.to_text()), json];
    for line in &lines {
        let (found, found_signature) = parse(reader, Purpose::Verify, line).unwrap();
        assert_eq!((&found.digest, &found.name), (&subject.digest, &subject.name), "{line}");
        assert_eq!(found_signature.as_ref(), Some(&signature));
    }
    lines
}
