//! Selects a key's signatures from the `use` entries, and decides the state of each after the search.

use super::files::Wanted;
use super::logs::AuditLogs;
use super::{DoubtReason, Doubts};
use serde::Serialize;
use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use strongroom_base::failure::Failure;
use strongroom_base::format::from_hex;
use strongroom_model::audit::{AuditEntry, SignatureWindow, details, hash_line};

#[derive(Serialize)]
pub struct LoggedSignature {
    pub state: SignatureState,
    pub time: Box<str>,
    /// The sequence number of its entry in the host's log.
    pub entry: u64,
    #[serde(flatten)]
    pub circumstances: Rc<Circumstances>,
    pub data_sha256: Box<str>,
    pub digest: Option<Box<str>>,
    /// Another signature of the same input, by the same key and mechanism. One that a file contains is preferred.
    pub same_input_as: Option<EntryName>,
    #[serde(skip)]
    window: Option<SignatureWindow>,
}

/// What many signatures have in common, and is therefore kept once.
#[derive(PartialEq, Eq, Hash, Serialize)]
pub struct Circumstances {
    pub host: Rc<str>,
    pub user: Option<String>,
    /// The enrolled client, if the call came from another machine.
    pub client: Option<String>,
    /// The name of the program, or the address of the client.
    pub program: String,
    /// The id of the private key.
    pub key: String,
    pub mechanism: String,
}

#[derive(Clone, Serialize)]
pub struct EntryName {
    pub host: Rc<str>,
    pub entry: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum SignatureState {
    Found,
    Unaccounted,
    /// A file contains another signature of the same input. A retried call leaves such a pair, as does a tool that
    /// signs once to learn the length.
    Repeated,
    /// An entry of 0.6.0 or earlier identifies only the input, and no file is that input.
    Unidentified,
}

/// Returns the key's signatures from `since` on, oldest first. Any other use that could yield a signature is a doubt.
pub(super) fn select(
    logs: &AuditLogs,
    mut is_of_key: impl FnMut(&AuditEntry) -> bool,
    since: &str,
    doubts: &mut Doubts,
) -> Result<Vec<LoggedSignature>, Failure> {
    let (mut signatures, mut seen, mut shared) = (Vec::new(), HashSet::new(), HashSet::new());
    logs.for_each_use(|segment, entry, line| {
        let is_wanted = is_of_key(entry) && *entry.time >= *since && can_yield_signature(entry);
        // Exports may overlap.
        if !is_wanted || !seen.insert(hash_line(line)) {
            return;
        }
        let circumstances = Rc::new(Circumstances::of(entry, &logs.segments[segment].host));
        let Some(input) = entry.detail(details::DATA_HASH).filter(|_| circumstances.mechanism != "CKM_RSA_X_509") else {
            let (purpose, place) = (entry.detail("purpose").unwrap_or_default(), logs.cite(segment, entry));
            let message = format!(
                "A use of the key ({purpose}, {}) {place} can yield a signature that the entry does not identify.",
                circumstances.mechanism
            );
            return doubts.add(DoubtReason::OtherUse, message);
        };
        let circumstances = shared.get(&circumstances).map_or(circumstances, Rc::clone);
        shared.insert(Rc::clone(&circumstances));
        signatures.push(LoggedSignature {
            state: SignatureState::Unaccounted,
            time: entry.time.as_str().into(),
            entry: entry.sequence,
            circumstances,
            data_sha256: input.into(),
            digest: entry.detail(details::DIGEST).map(Into::into),
            same_input_as: None,
            window: SignatureWindow::from_entry(entry),
        });
    })?;
    signatures.sort_unstable_by(|one, other| (&one.time, one.entry).cmp(&(&other.time, other.entry)));
    Ok(signatures)
}

/// Lists the uses that are known to be harmless, so that a purpose or mechanism of a later release is not. Raw RSA
/// decryption is a signature, and PKCS#1 v1.5 decryption can be an oracle for one.
fn can_yield_signature(entry: &AuditEntry) -> bool {
    let is_public_or_agreement = matches!(
        entry.detail("purpose"),
        Some("verify" | "verify-recover" | "encrypt" | "wrap" | "encapsulate" | "derive")
    );
    let is_oaep = matches!(entry.detail("mechanism"), Some("CKM_RSA_PKCS_OAEP" | "CKM_RSA_AES_KEY_WRAP"));
    !is_public_or_agreement && !is_oaep
}

pub(super) fn list_wanted(signatures: &[LoggedSignature]) -> Wanted {
    let mut wanted = Wanted::default();
    for signature in signatures {
        match &signature.window {
            Some(window) => wanted.add_window(window),
            None => signature.input_hashes().for_each(|hash| wanted.add_content(hash)),
        }
    }
    wanted
}

/// Sets each signature's state from the result of the search.
pub(super) fn settle(signatures: &mut [LoggedSignature], wanted: &Wanted, doubts: &mut Doubts) {
    for signature in signatures.iter_mut() {
        signature.state = match &signature.window {
            Some(window) if wanted.was_found(&window.hash) => SignatureState::Found,
            Some(_) => SignatureState::Unaccounted,
            None if signature.input_hashes().any(|hash| wanted.was_found(&hash)) => SignatureState::Found,
            None => SignatureState::Unidentified,
        };
    }
    for (index, first) in
        find_first_with_same_input(signatures).into_iter().enumerate().filter(|(index, first)| index != first)
    {
        let LoggedSignature { state, entry, ref circumstances, .. } = signatures[first];
        let name = EntryName { host: Rc::clone(&circumstances.host), entry };
        let signature = &mut signatures[index];
        signature.same_input_as = Some(name);
        if state == SignatureState::Found && signature.state != SignatureState::Found {
            signature.state = SignatureState::Repeated;
        }
    }
    if signatures.iter().any(|signature| signature.state == SignatureState::Unidentified) {
        let message =
            "Entries that 0.6.0 or earlier has written match only a file that is exactly what was signed.";
        doubts.add(DoubtReason::OlderEntry, message.into());
    }
}

/// Returns, for each signature, the index of the first one with the same input that was found, or else of the first.
fn find_first_with_same_input(signatures: &[LoggedSignature]) -> Vec<usize> {
    let mut first = HashMap::new();
    for only_found in [true, false] {
        for (index, signature) in signatures.iter().enumerate() {
            if !only_found || signature.state == SignatureState::Found {
                first.entry(signature.input()).or_insert(index);
            }
        }
    }
    signatures.iter().map(|signature| first[&signature.input()]).collect()
}

impl LoggedSignature {
    pub(super) fn was_found_by_input(&self) -> bool {
        self.state == SignatureState::Found && self.window.is_none()
    }

    fn input(&self) -> [&str; 3] {
        [&self.circumstances.key, &self.circumstances.mechanism, &self.data_sha256]
    }

    fn input_hashes(&self) -> impl Iterator<Item = Vec<u8>> {
        [&self.data_sha256].into_iter().chain(&self.digest).filter_map(|hash| from_hex(hash))
    }
}

impl Circumstances {
    fn of(entry: &AuditEntry, host: &Rc<str>) -> Circumstances {
        Circumstances {
            host: Rc::clone(host),
            user: entry.actor.as_ref().map(|actor| actor.name.clone()),
            client: entry.process.client.clone(),
            program: entry.process.program.clone(),
            key: entry.objects.join(" "),
            mechanism: entry.detail("mechanism").unwrap_or_default().to_owned(),
        }
    }
}
