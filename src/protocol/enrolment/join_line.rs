//! The line that `strongroom cluster invite` prints and `strongroom cluster join` reads. It is defined here because
//! `enroll` must recognise it, and because it is extracted from pasted text in the same way as an enrolment line.

use super::line_parser::{parse_enrolment_line, parse_trust_line, split_into_words};
use std::fmt;
use strongroom_base::failure::Failure;
use strongroom_base::format::{from_hex, hex};
use strongroom_base::hint::hint;
use strongroom_base::pasted::JoinedWords;
use strongroom_crypto::{Hash, Secret, derive};
use strongroom_model::config::Address;

const PREFIX: &str = "join:";
const CODE_LENGTH: usize = 16;
const CHECKSUM_LENGTH: usize = 4;
const MAX_NAME_LENGTH: usize = 64;
/// The longest DNS name with a port, the longest name, the code, the checksum and two slashes.
const MAX_LINE_LENGTH: usize = 260 + MAX_NAME_LENGTH + 2 * (CODE_LENGTH + CHECKSUM_LENGTH) + 2;

/// Identifies an invitation. It is derived from the code, and is not secret.
pub type InvitationId = [u8; 16];

/// An invitation to join a cluster. Its text form is `join:HOST:PORT/NAME/SECRET`, where the secret is the code and a
/// checksum of the whole line, in hex.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinLine {
    /// The address of the inviting host. No other host knows the code.
    pub inviter: Address,
    /// The name of the new member.
    pub name: String,
    pub code: [u8; CODE_LENGTH],
}

impl JoinLine {
    /// Returns whether a line can carry this name, which is stricter than the rule for members' names.
    pub fn is_valid_name(name: &str) -> bool {
        name.len() <= MAX_NAME_LENGTH
            && name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
    }

    pub fn id(&self) -> InvitationId {
        let mut id = InvitationId::default();
        id.copy_from_slice(&derive::hkdf_sha256(b"", &self.code, b"strongroom invitation id", 16));
        id
    }

    /// The key with which both hosts prove that they know the invitation.
    pub fn proof_key(&self) -> Secret {
        derive::hkdf_sha256(b"", &self.code, b"strongroom invitation proof", 32)
    }

    fn checksum(&self) -> Vec<u8> {
        let text = format!("{PREFIX}{}/{}/{}", self.inviter, self.name, hex(&self.code));
        Hash::Sha256.digest(text.as_bytes())[..CHECKSUM_LENGTH].to_vec()
    }

    /// Parses the start of the text that follows the prefix. Returns `None` unless the checksum is correct.
    fn parse_start(text: &str) -> Option<JoinLine> {
        let (inviter, rest) = text[..text.len().min(MAX_LINE_LENGTH)].split_once('/')?;
        let (name, rest) = rest.split_once('/').filter(|(name, _)| JoinLine::is_valid_name(name))?;
        let secret = from_hex(rest.get(..2 * (CODE_LENGTH + CHECKSUM_LENGTH))?)?;
        let (code, checksum) = secret.split_first_chunk()?;
        let line = JoinLine { inviter: Address::tls(inviter)?, name: name.to_owned(), code: *code };
        (line.checksum() == checksum).then_some(line)
    }

    /// Returns the different intact lines in pasted text.
    pub(super) fn find_all(words: &JoinedWords) -> Vec<JoinLine> {
        let starts = words.joined.match_indices(PREFIX).map(|(start, _)| start + PREFIX.len());
        let mut lines: Vec<_> =
            starts.filter_map(|start| JoinLine::parse_start(&words.joined[start..])).collect();
        lines.dedup();
        lines
    }

    /// Extracts the line from pasted text, in which it may be wrapped, quoted, or surrounded by other text.
    pub fn parse(text: &str) -> Result<JoinLine, Failure> {
        let words = split_into_words(text);
        let mut lines = JoinLine::find_all(&words);
        if lines.len() > 1 {
            return Err(Failure::usage("This text has several join lines; nothing was changed.")
                .hint("pass only the newest line for this host."));
        }
        lines.pop().ok_or_else(|| explain_missing_line(text, &words))
    }
}

fn explain_missing_line(text: &str, words: &JoinedWords) -> Failure {
    let invite = "to add this host to the cluster, run `strongroom cluster invite NAME` on a member.";
    if parse_enrolment_line(text).is_ok() {
        return Failure::usage("This line enrols a client, and cannot add a host; nothing was changed.")
            .hint(hint!("pass it to `strongroom client join` on the client. Or, ") + invite);
    }
    if parse_trust_line(text).is_ok() {
        return Failure::usage("This line is a list of host keys for a client; nothing was changed.")
            .hint(hint!("pass it to `strongroom client trust` on the client. Or, ") + invite);
    }
    let problem = match words.joined.contains(PREFIX) {
        true => "This join line has a typo, or it was truncated: its checksum is wrong.",
        false => "This is not a line from `strongroom cluster invite`, which begins with \"join:\".",
    };
    Failure::usage(problem).hint(
        "copy the whole line again from the output of `strongroom cluster invite`. Nothing was sent or changed.",
    )
}

impl fmt::Display for JoinLine {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{PREFIX}{}/{}/{}{}", self.inviter, self.name, hex(&self.code), hex(&self.checksum()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example(address: &str) -> JoinLine {
        let code = std::array::from_fn(|index| (index * 37) as u8);
        JoinLine { inviter: Address::tls(address).unwrap(), name: "hsm-b.example".into(), code }
    }

    #[test]
    fn line_is_found_at_every_wrapping_width() {
        for line in [example("hsm-a.example.com:9466"), example("[fd00::1]:9466")] {
            let text = format!("To join: run this\r\nstrongroom cluster join '{line}'. Be quick");
            for separator in ["\n", "\r\n> > ", "=\r\n", " \\\n  ", "\u{200b}", "\u{a0}"] {
                for width in 1..text.len() {
                    let pieces: Vec<_> = text.as_bytes().chunks(width).map(String::from_utf8_lossy).collect();
                    assert!(JoinLine::parse(&pieces.join(separator)).is_ok_and(|found| found == line));
                }
            }
        }
    }

    #[test]
    fn no_typo_or_truncation_yields_another_line() {
        let line = example("hsm-a:9466");
        let text = line.to_string();
        for position in 0..text.len() {
            let (before, after) = text.split_at(position);
            assert!(JoinLine::parse(before).is_err());
            let typed = (b' '..=b'~').map(char::from).chain(['é']);
            let typos =
                typed.flat_map(|c| [format!("{before}{c}{after}"), format!("{before}{c}{}", &after[1..])]);
            for typo in typos {
                assert!(JoinLine::parse(&typo).ok().is_none_or(|found| found == line), "{typo}");
            }
        }
    }

    #[test]
    fn repeated_line_is_accepted_and_different_lines_are_refused() {
        let (one, other) = (example("hsm-a:9466"), example("hsm-c:9466"));
        assert!(JoinLine::parse(&format!("{one}\n> {one}")).is_ok());
        assert!(JoinLine::parse(&format!("{one}\n{other}")).is_err());
    }
}
