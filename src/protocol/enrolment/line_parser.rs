//! Extracts an enrolment invitation, or a line for `--trust`, from text that a user has pasted. Each is
//! normally a single line.

use super::checksum::{self, ChecksumVerdict};
use super::join_line::JoinLine;
use super::trust_line::TrustLine;
use crate::directory::IdentityKey;
use crate::enrolment::Invitation;
use crate::trust::TrustedHosts;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use std::net::SocketAddr;
use std::ops::Range;
use strongroom_base::failure::{Failure, usage};
use strongroom_base::pasted::JoinedWords;
use strongroom_model::Id;
use strongroom_model::config::{Address, MAX_HOSTS};

/// The length, in base64 characters, of an invitation's secret part: the one-time code followed by the host's public
/// key.
pub(crate) const SECRET_BASE64_LENGTH: usize = 64;
const KEY_BASE64_LENGTH: usize = 43;

/// The maximum length in bytes of the list of host addresses in an invitation. A DNS name has up to 253 characters.
const MAX_ADDRESS_LIST_BYTES: usize = MAX_HOSTS * 260;
/// The maximum number of words that are joined into an address list. It limits the search time in text with many short
/// words.
const MAX_WORDS_IN_ADDRESS_LIST: usize = 512;

fn is_base64(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-' || c == '_'
}

/// Splits pasted text into the words of which the lines from a host consist.
pub(super) fn split_into_words(text: &str) -> JoinedWords {
    JoinedWords::new(text, "-_.:,/[]%")
}

/// Returns the `/SLOT/SECRET` suffix of an enrolment line, if one begins at `start`.
fn slot_and_secret_at(words: &JoinedWords, start: usize) -> Option<&str> {
    let (slot, _) = words.joined[start + 1..].split_once('/')?;
    slot.parse::<u32>().ok()?;
    let secret = start + slot.len() + 2;
    words
        .digits_at(secret, SECRET_BASE64_LENGTH, is_base64)
        .map(|_| &words.joined[start..secret + SECRET_BASE64_LENGTH])
}

/// Joins the words that begin at `starts` into an address list. A comma is inserted between adjacent addresses,
/// because some shells split arguments at commas.
fn join_address_list(words: &JoinedWords, starts: &[usize], end: usize) -> String {
    let mut list = String::new();
    for (index, start) in starts.iter().enumerate() {
        let word = &words.joined[*start..starts.get(index + 1).copied().unwrap_or(end)];
        if list.rsplit(',').next().is_some_and(is_host_and_port)
            && word.split(',').next().is_some_and(is_host_and_port)
        {
            list.push(',');
        }
        list += word;
    }
    list
}

/// Returns every possible reading of an invitation that ends in `tail` (its `/SLOT/SECRET` suffix), shortest first.
/// The readings differ in where the address list starts. Each is paired with the text that precedes it.
fn parse_invitation_candidates<'a>(
    words: &'a JoinedWords,
    end: usize,
    tail: &str,
) -> Vec<(&'a str, Invitation)> {
    let starts = &words.starts[..words.starts.partition_point(|start| *start < end)];
    let firsts = (0..starts.len()).rev().take(MAX_WORDS_IN_ADDRESS_LIST);
    let reading = |first: usize| {
        let invitation = Invitation::parse(&(join_address_list(words, &starts[first..], end) + tail))?;
        Some((&words.joined[..starts[first]], invitation))
    };
    firsts.take_while(|first| end - starts[*first] <= MAX_ADDRESS_LIST_BYTES).filter_map(reading).collect()
}

/// Returns whether `text` has the form `HOST:PORT`. A time of day such as `12:30` and a command-line option do not
/// count.
fn is_host_and_port(text: &str) -> bool {
    Address::tls(text).is_some()
        && !text.starts_with('-')
        && !text.chars().all(|c| c.is_ascii_digit() || c == ':')
}

/// An enrolment invitation extracted from pasted text, with the result of verifying its checksums.
pub struct EnrolmentLine {
    pub invitation: Invitation,
    pub verdict: ChecksumVerdict,
    /// Whether the parser had to guess where the invitation starts in the pasted text. If so, the first host address
    /// may be incomplete, or include some of the surrounding text.
    pub has_uncertain_start: bool,
}

/// Chooses the most plausible of several readings of one pasted invitation. Returns `None` if there is no reading, or
/// if part of the address list is malformed.
fn choose_invitation_candidate(mut candidates: Vec<(&str, Invitation)>) -> Option<EnrolmentLine> {
    let checked = candidates.iter().map(|(_, invitation)| (invitation, checksum::verify(invitation)));
    let mut exact =
        checked.filter(|(_, verdict)| matches!(verdict, ChecksumVerdict::Intact | ChecksumVerdict::Mistyped));
    if let Some((invitation, verdict)) = exact.next() {
        return Some(EnrolmentLine { invitation: invitation.clone(), verdict, has_uncertain_start: false });
    }
    let first_host = |invitation: &Invitation| invitation.hosts[0].to_string();
    candidates.retain(|(before, invitation)| before.is_empty() || is_host_and_port(&first_host(invitation)));
    let count = candidates.iter().map(|(_, invitation)| invitation.hosts.len()).max()?;
    candidates.retain(|(_, invitation)| invitation.hosts.len() == count);
    let is_numeric = |invitation: &Invitation| first_host(invitation).parse::<SocketAddr>().is_ok();
    let after_command = candidates.iter().find(|(before, _)| before.ends_with("enroll"));
    let (before, invitation) = after_command
        .or_else(|| {
            candidates.iter().find(|(before, invitation)| before.is_empty() && is_numeric(invitation))
        })
        .or_else(|| candidates.iter().find(|(_, invitation)| is_numeric(invitation)))
        .or(candidates.first())?;
    let lost_host = before.strip_suffix(',').and_then(|list| list.rsplit_once(':'));
    if lost_host.is_some_and(|(_, port)| port.len() <= 6 && port.contains(|c: char| c.is_ascii_digit())) {
        return None;
    }
    let has_uncertain_start = after_command.is_none() && candidates.len() > 1;
    Some(EnrolmentLine {
        invitation: invitation.clone(),
        verdict: checksum::verify(invitation),
        has_uncertain_start,
    })
}

pub fn parse_enrolment_line(text: &str) -> Result<EnrolmentLine, Failure> {
    let words = split_into_words(text);
    let tails = words
        .joined
        .match_indices('/')
        .filter_map(|(start, _)| Some((start, slot_and_secret_at(&words, start)?)));
    let mut lines: Vec<EnrolmentLine> = tails
        .filter_map(|(start, tail)| {
            choose_invitation_candidate(parse_invitation_candidates(&words, start, tail))
        })
        .collect();
    let Some(last) = lines.pop() else {
        if parse_trust_line(text).is_ok() {
            return Err(Failure::usage(
                "This line is a list of host keys from `strongroom host key`, not an enrolment invitation.",
            )
            .hint("pass this line to `strongroom client trust`."));
        }
        refuse_join_line(&words)?;
        return Err(Failure::usage("This line is not from `strongroom client invite`, or it was truncated.")
            .hint("copy the whole line again from the output of the command that printed it."));
    };
    // Text with several different invitations is ambiguous, unless it ends with one. In that case use the last
    // invitation, as earlier releases did.
    let is_last_word = words.joined.ends_with(&last.invitation.to_string());
    if !is_last_word && lines.iter().any(|line| line.invitation.code != last.invitation.code) {
        return Err(Failure::usage("This text has several enrolment lines.")
            .hint("pass only the enrolment line for this machine."));
    }
    if last.verdict == ChecksumVerdict::Mistyped {
        return Err(build_checksum_error("client invite"));
    }
    Ok(last)
}

/// Fails if the text has a line from `strongroom cluster invite`.
fn refuse_join_line(words: &JoinedWords) -> Result<(), Failure> {
    if JoinLine::find_all(words).is_empty() {
        return Ok(());
    }
    Err(Failure::usage("This line adds a host to a cluster, and is not for a client. Nothing was sent or changed.")
        .hint(
            "pass it to `strongroom cluster join` on the new host. For a client, run `strongroom client invite NAME` on \
             one of the hosts.",
        ))
}

fn build_checksum_error(command: &str) -> Failure {
    usage!("This line from `strongroom {command}` has a typo, or it was truncated: its checksum is wrong.")
        .hint("copy the whole line again from that command's output. Nothing was sent or changed.")
}

/// Extracts a [`TrustLine`] from pasted text. Also accepts the form `keys:KEY,KEY`, without a checksum.
pub fn parse_trust_line(text: &str) -> Result<TrustLine, Failure> {
    let words = split_into_words(text);
    let (mut found, mut previous_line) = (Vec::new(), 0);
    let mut failure = Failure::usage("This line is not from `strongroom host key`, or it was truncated.")
        .hint("copy the whole line again from the output of the command that printed it.");
    for (start, prefix) in words.joined.match_indices("keys:") {
        match parse_host_keys_at(&words, start + prefix.len()) {
            Ok(Some(keys)) => {
                let line = parse_trust_prefix(&words, previous_line..start, keys);
                found.push(line.ok_or_else(|| build_checksum_error("host key"))?);
                previous_line = start;
            }
            Ok(None) => {}
            Err(damage) => failure = damage,
        }
    }
    found.dedup();
    if found.len() > 1 {
        return Err(Failure::usage("This text has several lines of host keys.")
            .hint("pass only the newest line of host keys."));
    }
    found.pop().map_or_else(|| refuse_join_line(&words).and(Err(failure)), Ok)
}

/// Completes a trust line from the text in `range`, which precedes its keys. Returns `None` if the line's first part is
/// damaged. That part is recognised by its start or its end, because one typo cannot destroy both.
fn parse_trust_prefix(words: &JoinedWords, range: Range<usize>, keys: Vec<IdentityKey>) -> Option<TrustLine> {
    let text = &words.joined[range.clone()];
    let start = text.rmatch_indices("token:").find_map(|(start, label)| {
        let (token, rest) = text[start + label.len()..].split_once('/')?;
        Some((Id::parse(token.as_bytes())?, rest))
    });
    let Some((token, rest)) = start else {
        let last_field = text.strip_suffix('/').and_then(|text| text.rsplit('/').next());
        let ends_in_checksum =
            last_field.is_some_and(|field| field.len() == 6 && field.bytes().all(|c| c.is_ascii_hexdigit()));
        let hosts = TrustedHosts { number: 0, keys };
        return (!ends_in_checksum).then_some(TrustLine { hosts, token: None, addresses: Vec::new() });
    };
    let [number, list, checksum, ""] = rest.split('/').collect::<Vec<_>>()[..] else { return None };
    let list_start = range.end - rest.len() + number.len() + 1;
    let list_end = list_start + list.len();
    let inner = words.starts.iter().copied().filter(|start| (list_start + 1..list_end).contains(start));
    let restored =
        join_address_list(words, &[list_start].into_iter().chain(inner).collect::<Vec<_>>(), list_end);
    let hosts = TrustedHosts { number: number.parse().ok()?, keys };
    [list, &restored].into_iter().find_map(|list| {
        let prefix = format!("token:{token}/{number}/{list}");
        (checksum::trust_prefix_checksum(&prefix, &hosts.keys) == checksum).then_some(())?;
        let addresses = list.split_terminator(',').map(Address::tls).collect::<Option<_>>()?;
        Some(TrustLine { hosts: hosts.clone(), token: Some(token), addresses })
    })
}

/// Parses the host keys that follow the `keys:` prefix. Returns `None` if the text there is not a key list.
fn parse_host_keys_at(words: &JoinedWords, mut position: usize) -> Result<Option<Vec<IdentityKey>>, Failure> {
    let checksum = words.joined[position..].split_once(':').map(|(checksum, _)| checksum);
    let checksum = checksum.filter(|checksum| checksum.len() < KEY_BASE64_LENGTH);
    position += checksum.map_or(0, |checksum| checksum.len() + 1);
    let mut keys = Vec::new();
    loop {
        let decoded = words
            .digits_at(position, KEY_BASE64_LENGTH, is_base64)
            .and_then(|key| BASE64_URL_SAFE_NO_PAD.decode(key).ok());
        let Some(key) = decoded.and_then(|key| IdentityKey::try_from(key).ok()) else { break };
        keys.push(key);
        position += KEY_BASE64_LENGTH;
        let rest = &words.joined[position..];
        match checksum {
            Some(checksum) if checksum == checksum::keys_checksum(&keys) => return Ok(Some(keys)),
            // Without a checksum, the list ends where no further key follows.
            None if !rest.starts_with(',') && !is_encoded_key_at(words, position) => return Ok(Some(keys)),
            _ => position += usize::from(rest.starts_with(',')),
        }
    }
    if checksum.is_some() && !keys.is_empty() { Err(build_checksum_error("host key")) } else { Ok(None) }
}

/// Returns whether the word at `start` is exactly one base64-encoded public key.
fn is_encoded_key_at(words: &JoinedWords, start: usize) -> bool {
    words.digits_at(start, KEY_BASE64_LENGTH, is_base64).is_some()
        && !(start + 1..start + KEY_BASE64_LENGTH).any(|at| words.is_word_start(at))
}
