//! Splits the lines that checksum tools print into their algorithm, digest and name.

use crate::parameters::{self, hash_name};
use strongroom_base::hint::hint;
use strongroom_crypto::Hash;
use strongroom_protocol::admin::report::{Failure, failure};

/// An algorithm's name is at most this long, and any digest is longer.
const MAX_ALGORITHM_LENGTH: usize = 24;

#[derive(Debug, PartialEq)]
pub struct DigestLine<'a> {
    /// Empty if the line names no algorithm.
    pub algorithm: &'a str,
    pub digest: &'a str,
    pub name: String,
}

impl DigestLine<'_> {
    /// Accepts `DIGEST [NAME]`, `DIGEST *NAME`, `ALGORITHM (NAME) = DIGEST` of BSD and OpenSSL, and
    /// `[IMAGE@]ALGORITHM:DIGEST [NAME]` of container tools.
    pub fn parse(line: &str) -> DigestLine<'_> {
        // sha256sum begins a line with a backslash if it has escaped the name.
        let is_escaped = line.trim_start().starts_with('\\');
        let line = line.trim().trim_start_matches('\\');
        let (algorithm, digest, name) =
            split_tagged(line).or_else(|| split_prefixed(line)).unwrap_or_else(|| {
                let (digest, name) = split_first_word(line);
                // After two spaces, an asterisk is part of the name.
                let is_text_mode = line[digest.len()..].starts_with("  ");
                ("", digest, name.strip_prefix('*').filter(|_| !is_text_mode).unwrap_or(name))
            });
        DigestLine { algorithm, digest, name: if is_escaped { unescape(name) } else { name.to_owned() } }
    }
}

/// Returns the name in `DIGEST  NAME` or `DIGEST *NAME` as sha256sum reads it: with any spaces and quotes at its ends.
pub(super) fn literal_name(line: &str, digest: &str) -> Option<String> {
    let rest = line.strip_prefix('\\').unwrap_or(line).strip_prefix(digest)?;
    let name = rest.strip_prefix("  ").or(rest.strip_prefix(" *"))?;
    Some(if line.starts_with('\\') { unescape(name) } else { name.to_owned() })
}

/// Fails if a line names another algorithm than `expected`.
pub fn check_algorithm(algorithm: &str, expected: Hash) -> Result<(), Failure> {
    // The usual names need no search, which would slow a batch down.
    let is_usual = expected == Hash::Sha256 && matches!(algorithm, "SHA256" | "SHA2-256" | "sha256");
    if algorithm.is_empty() || is_usual {
        return Ok(());
    }
    let name = algorithm.to_ascii_lowercase().replace("sha2-", "sha").replace("512t", "512").replace('/', "");
    match parameters::hash(if name == "blake2b" { "blake2b512" } else { &name }) {
        Ok(hash) if hash == expected => Ok(()),
        Ok(hash) => Err(failure!("The line says {algorithm}, but --hash is {}.", hash_name(expected))
            .hint(hint!("use --hash {hash} for this line.", hash = hash_name(hash)))),
        Err(_) => Err(failure!("The line says {algorithm}, which is not a supported hash.")
            .hint(hint!("compute the digest with {expected}.", expected = hash_name(expected)))),
    }
}

pub fn split_first_word(text: &str) -> (&str, &str) {
    text.split_once(char::is_whitespace).map_or((text, ""), |(first, rest)| (first, rest.trim_start()))
}

fn is_algorithm(word: &str) -> bool {
    word.len() <= MAX_ALGORITHM_LENGTH && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_/".contains(c))
}

fn split_tagged(line: &str) -> Option<(&str, &str, &str)> {
    let (algorithm, rest) =
        line.split_once('(').filter(|(algorithm, _)| is_algorithm(algorithm.trim_end()))?;
    let (name, digest) = rest.rsplit_once(')')?;
    Some((algorithm.trim_end(), digest.trim_start().strip_prefix('=')?.trim_start(), name))
}

fn split_prefixed(line: &str) -> Option<(&str, &str, &str)> {
    let (word, name) = split_first_word(line.strip_prefix("Digest:").unwrap_or(line).trim_start());
    let word = word.trim_matches(['"', '[', ']']);
    let (image, word) = word.rsplit_once('@').unwrap_or(("", word));
    let (algorithm, digest) = word.split_once(':').filter(|(_, digest)| !digest.is_empty())?;
    // A digest in hex may have colons between its bytes.
    let is_hex = algorithm.trim_start_matches("0x").chars().all(|c| c.is_ascii_hexdigit());
    (is_algorithm(algorithm) && !is_hex).then_some((
        algorithm,
        digest,
        if name.is_empty() { image } else { name },
    ))
}

fn unescape(name: &str) -> String {
    let parts = name.split(r"\\").map(|part| part.replace(r"\n", "\n").replace(r"\r", "\r"));
    parts.collect::<Vec<_>>().join(r"\")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_other_tools_are_split() {
        for (line, algorithm, digest, name) in [
            ("SHA512/256 (a (1)) = 00", "SHA512/256", "00", "a (1)"),
            ("(stdin)= 00", "", "00", "stdin"),
            ("Digest: sha256:00", "sha256", "00", ""),
            ("registry:5000/app:1@sha512:00", "sha512", "00", "registry:5000/app:1"),
            ("00  *star", "", "00", "*star"),
            ("[app@sha256:00]", "sha256", "00", "app"),
            ("ab:cd  c:/f", "", "ab:cd", "c:/f"),
            (r"\00 *a\\n\nb", "", "00", "a\\n\nb"),
        ] {
            assert_eq!(DigestLine::parse(line), DigestLine { algorithm, digest, name: name.into() });
        }
    }
}
