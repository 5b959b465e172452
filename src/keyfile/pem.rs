//! Reads and writes PEM (RFC 7468). The parser tolerates the changes that editors and copy-and-paste make to a file.
//! Also reads and writes Ed25519 public keys (RFC 8410) in the format of `openssl pkey -pubin`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use pem::{EncodeConfig, LineEnding, Pem};
use std::path::Path;
use strongroom_base::failure::{Failure, failure};
use strongroom_base::notices::note_skipped;
use strongroom_crypto::pkcs8::{self, PublicKey};
use strongroom_crypto::{Edwards, Secret};
use strongroom_model::config;

pub(crate) const BEGIN_MARKER: &str = "-----BEGIN ";
pub(crate) const END_MARKER: &str = "-----END ";
const MARKER_DASHES: &str = "-----";

/// Cleans up a file's text for the PEM parser, or returns `None` if it contains no PEM. This undoes what copying does
/// to PEM: indentation, e-mail quote markers (`>`), and JSON's `\n` escapes.
pub fn text(bytes: &[u8]) -> Option<Secret> {
    let text = config::text(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes).into_owned());
    let text = if text.contains(BEGIN_MARKER) { text } else { extract_base64_pem(&text)? };
    let text = if text.contains("-----\\n") { text.replace("\\r", "").replace("\\n", "\n") } else { text };
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let (mut lines, mut is_header) = (String::with_capacity(text.len()), false);
    for line in text.lines().map(|line| line.trim_start_matches([' ', '\t', '>']).trim_end()) {
        if line.is_empty() {
            continue;
        }
        // Empty lines were dropped above, so restore the one that PEM requires between a block's headers and its base64
        // data.
        if is_header && !line.contains(':') {
            lines.push('\n');
        }
        lines += line;
        lines.push('\n');
        is_header = line.contains(':') && !line.contains(BEGIN_MARKER);
    }
    Some(Secret::from(lines.into_bytes()))
}

/// Extracts base64-encoded PEM from a text, such as a Kubernetes secret or a kubeconfig.
fn extract_base64_pem(text: &str) -> Option<String> {
    let is_digit = |c: char| c.is_ascii_alphanumeric() || matches!(c, '+' | '/');
    let mut joined = String::with_capacity(text.len() + 1);
    for line in text.lines().map(str::trim) {
        // A line that is entirely base64 continues the previous line.
        if !line.trim_end_matches('=').chars().all(is_digit) {
            joined.push('\n');
        }
        joined += line;
    }
    let begin = STANDARD_NO_PAD.encode(&BEGIN_MARKER[..9]);
    let long = joined.split(|c| !is_digit(c)).filter(|digits| digits.len() > BEGIN_MARKER.len());
    let texts = long.filter_map(|digits| match STANDARD_NO_PAD.decode(digits) {
        Ok(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
        // This looks like base64-encoded PEM but cannot be decoded. Return a lone BEGIN marker, so that the caller
        // reports the file as truncated.
        Err(_) => digits.starts_with(&begin).then(|| format!("{BEGIN_MARKER}?")),
    });
    let found: Vec<_> = texts.filter(|text| text.contains(BEGIN_MARKER)).collect();
    (!found.is_empty()).then(|| found.join("\n"))
}

/// Parses all PEM blocks of a file. Returns `None` if there are none, or if any is corrupt or truncated.
pub fn blocks(bytes: &[u8]) -> Option<Vec<Pem>> {
    let text = text(bytes)?;
    let begin_count =
        text.windows(BEGIN_MARKER.len()).filter(|window| *window == BEGIN_MARKER.as_bytes()).count();
    let is_whole = !ends_within_begin_marker(std::str::from_utf8(&text).ok()?);
    pem::parse_many(&text[..]).ok().filter(|blocks| is_whole && blocks.len() == begin_count)
}

/// Returns whether the PEM text is truncated: a block has a missing or incomplete END line, or the text ends inside a
/// BEGIN marker.
pub fn is_truncated(text: &str) -> bool {
    let has_end =
        |block: &str| block.split_once(END_MARKER).is_some_and(|(_, label)| label.contains(MARKER_DASHES));
    ends_within_begin_marker(text) || !text.split(BEGIN_MARKER).skip(1).all(has_end)
}

/// Checks whether the text ends in the middle of a BEGIN marker. Dashes alone do not count, because they can also end
/// an e-mail or a YAML document.
fn ends_within_begin_marker(text: &str) -> bool {
    text.lines().last().is_some_and(|line| line.len() > MARKER_DASHES.len() && BEGIN_MARKER.starts_with(line))
}

/// Names what looks like a key in the text between the blocks, which is otherwise a comment.
pub fn note_keys_outside_blocks(path: &Path, bytes: &[u8]) {
    let text = text(bytes).unwrap_or_default();
    let text = std::str::from_utf8(&text).unwrap_or_default();
    if text.matches(END_MARKER).count() > text.matches(BEGIN_MARKER).count() {
        note_skipped(path.display(), "a PEM block whose BEGIN line is missing or damaged");
    }
    let formats = [
        ("ssh-", "SSH"),
        ("ecdsa-sha2-", "SSH"),
        ("---- BEGIN SSH2", "SSH"),
        ("PuTTY-User-Key", "PuTTY"),
        ("\"kty\"", "JWK"),
    ];
    for (start, format) in formats {
        if text.lines().any(|line| line.trim_start_matches('{').starts_with(start)) {
            note_skipped(
                path.display(),
                format_args!("what looks like a key in {format} format, beside the PEM blocks"),
            );
        }
    }
}

/// Names the blocks of a file that `is_used` rejects. It gets each block's index.
pub fn note_unused_blocks(path: &Path, blocks: &[Pem], is_used: impl Fn(usize) -> bool) {
    for (index, block) in blocks.iter().enumerate().filter(|(index, _)| !is_used(*index)) {
        note_skipped(
            path.display(),
            format_args!("PEM block {} of {} ({})", index + 1, blocks.len(), block.tag()),
        );
    }
}

pub fn encode(tag: &str, der: Vec<u8>) -> String {
    pem::encode_config(&Pem::new(tag, der), EncodeConfig::new().set_line_ending(LineEnding::LF))
}

/// Reads a file and returns the contents of its first PEM block whose label ends in `tag`. If there is no such block,
/// returns the file's bytes, assuming that they are DER.
pub fn read_der(path: &Path, tag: &str) -> Result<Vec<u8>, Failure> {
    let bytes = std::fs::read(path).map_err(|error| {
        failure!("{}: {error}.", path.display()).hint("specify a file that you can read.")
    })?;
    let blocks = blocks(&bytes).unwrap_or_default();
    let found = blocks.iter().find(|block| block.tag().ends_with(tag));
    Ok(found.map_or(bytes, |block| block.contents().to_vec()))
}

pub fn encode_ed25519_public_key(key: &[u8; 32]) -> String {
    encode("PUBLIC KEY", pkcs8::ed25519_public_info(key))
}

pub fn read_ed25519_public_key(path: &Path) -> Result<[u8; 32], Failure> {
    let bytes = std::fs::read(path).map_err(|e| failure!("{}: {e}.", path.display()))?;
    let blocks = blocks(&bytes).unwrap_or_default();
    let found = blocks.iter().position(|block| block.tag() == "PUBLIC KEY");
    note_unused_blocks(path, &blocks, |index| found.is_none_or(|found| found == index));
    let key = match found.and_then(|index| pkcs8::decode_public(blocks[index].contents())) {
        Some(PublicKey::Edwards(Edwards::Ed25519, key)) => key.try_into().ok(),
        _ => None,
    };
    key.ok_or_else(|| {
        failure!("{}: not an Ed25519 public key in PEM format.", path.display())
            .hint("export the public key in PEM format with `strongroom audit key`.")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::engine::general_purpose::STANDARD;

    #[test]
    fn base64_encoded_pem_is_extracted() {
        let (first, second) = (encode("FIRST", vec![1; 100]), encode("SECOND", vec![2; 99]));
        let [one, other] = [&first, &second].map(|pem| STANDARD.encode(pem));
        let lines = one.as_bytes().chunks(76).map(|line| String::from_utf8_lossy(line)).collect::<Vec<_>>();
        let texts = [
            format!("kind: Secret\ndata:\n  tls.crt: {one}\n  tls.key: {other}\ntype: kubernetes.io/tls\n"),
            format!("{{\"data\":{{\"tls.crt\":\"{one}\",\"tls.key\":\"{other}\"}}}}"),
            format!("{one}\n{other}"),
            format!("a: |\r\n  {}\r\nb: {other}", lines.join("\r\n  ")),
            format!("> > {}", (first + &second).replace('\n', "\n> > ")),
        ];
        for text in texts {
            let blocks = blocks(text.as_bytes()).unwrap_or_default();
            let tags: Vec<_> = blocks.iter().map(Pem::tag).collect();
            assert_eq!(tags, ["FIRST", "SECOND"], "{text}");
            assert_eq!(blocks[1].contents(), [2; 99], "{text}");
        }
        assert!(text(STANDARD.encode([7; 99]).as_bytes()).is_none());
        for end in 16..one.len() - 8 {
            assert!(blocks(format!("a: {one}\nb: {}", &one[..end]).as_bytes()).is_none(), "{end}");
        }
    }
}
