//! The hosts that an approver trusts with a closed key. One officer can add a host, so only the approver decides.
//!
//! At an approver's first use of a key, the command asks the hosts which of them the token had when the key was made, and
//! remembers those on which all agree. From then on their word does not count, and for the key's next version it can
//! only take hosts away. Any other host must be confirmed.

use super::hosts::HostRequests;
use crate::context::Context;
use crate::output::{Failure, failure};
use crate::prompt;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;
use strongroom_base::error::printable;
use strongroom_base::format::{from_hex, hex};
use strongroom_base::notices::queue_notice;
use strongroom_base::pasted::JoinedWords;
use strongroom_base::warning::print_stderr;
use strongroom_client::transport::identity::ClientIdentity;
use strongroom_crypto::Hash;
use strongroom_files::system;
use strongroom_model::Id;
use strongroom_model::approval::{Fingerprint, Named};
use strongroom_model::object::closed::DealingSummary;
use strongroom_model::object::version::{strip_pending_suffix, strip_version_suffix};
use strongroom_model::token::{format_fingerprint, member_id_of_key};
use strongroom_protocol::admin::requests::openings::ListOriginalHosts;
use strongroom_protocol::directory::IdentityKey;

const FILE_NAME: &str = "accepted-hosts";
/// Stands for all keys in the line of a host that the approver has confirmed.
const ANY_KEY: &str = "*";

/// Parses a host's fingerprint, or its member id, which is the first half of the same hash.
pub(super) fn parse_host(text: &str) -> Result<Id, &'static str> {
    let text = JoinedWords::new(text, "-:").joined.to_ascii_lowercase();
    let digest = text.strip_prefix("sha256:").and_then(from_hex).filter(|digest| digest.len() == 32);
    let id = digest
        .and_then(|digest| digest.first_chunk().copied())
        .map(Id)
        .or_else(|| Id::parse(text.as_bytes()));
    id.ok_or(
        "expected the fingerprint that `strongroom host key` prints on that host; an officer chooses names",
    )
}

/// One line of the file: an approver's fingerprint, a key, and a host's id.
type AcceptedHost = (String, String, Id);

/// The contents of the file, and the lines to add to it.
#[derive(Default)]
struct Memory {
    stored: BTreeSet<AcceptedHost>,
    added: BTreeSet<AcceptedHost>,
}

impl Memory {
    fn path() -> io::Result<PathBuf> {
        system::data_directory().map(|directory| directory.join(FILE_NAME)).ok_or(ErrorKind::NotFound.into())
    }

    /// A file that cannot be read must not count as empty, which would make every use a first one.
    fn load() -> Result<Memory, Failure> {
        let Ok(path) = Memory::path() else { return Ok(Memory::default()) };
        let damaged = |reason: String| {
            failure!("{} cannot be read: {reason}; nothing was signed.", path.display()).hint(
                "repair the file. If you remove it, the hosts' own word counts again at each key's next use.",
            )
        };
        match std::fs::read_to_string(&path) {
            Ok(text) => Memory::parse(&text).map_err(|number| damaged(format!("line {number} is malformed"))),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                Ok(Memory::default())
            }
            Err(error) => Err(damaged(error.to_string())),
        }
    }

    /// The error is the number of a malformed line.
    fn parse(text: &str) -> Result<Memory, usize> {
        let mut memory = Memory::default();
        for (line, number) in text.trim_start_matches('\u{feff}').lines().zip(1..) {
            match line.split('#').next().unwrap_or_default().split_whitespace().collect::<Vec<_>>()[..] {
                [] => {}
                [approver, key, host] => {
                    memory.stored.insert((
                        approver.into(),
                        key.into(),
                        parse_host(host).map_err(|_| number)?,
                    ));
                }
                _ => return Err(number),
            }
        }
        Ok(memory)
    }

    fn hosts(&self, approver: &str, key: &str) -> BTreeSet<Id> {
        let lines = self.stored.iter().filter(|line| (&*line.0, &*line.1) == (approver, key));
        lines.map(|line| line.2).collect()
    }

    /// Returns the hosts that need no confirmation for a key. `ask` gives the hosts' own word, which counts only if the
    /// key's exact name is new, and adds nothing to what its other names have.
    fn hosts_of_key(
        &self,
        approver: &str,
        names: &[String],
        ask: impl FnOnce() -> BTreeSet<Id>,
    ) -> BTreeSet<Id> {
        let mut remembered = names.iter().map(|name| self.hosts(approver, name));
        match remembered.next().filter(|exact| !exact.is_empty()) {
            Some(exact) => exact,
            None => {
                remembered.filter(|hosts| !hosts.is_empty()).fold(ask(), |agreed, hosts| &agreed & &hosts)
            }
        }
    }

    fn add(&mut self, approver: &str, key: &str, hosts: &BTreeSet<Id>) {
        let lines = hosts.iter().map(|host| (approver.to_owned(), key.to_owned(), *host));
        self.added.extend(lines.filter(|line| !self.stored.contains(line)));
    }

    fn save(&self) -> io::Result<()> {
        let path = Memory::path()?;
        path.parent().map_or(Ok(()), system::create_private_directory)?;
        // The first line break ends a last line from which an editor has removed its own.
        let lines = self.added.iter().map(|(approver, key, host)| format!("{approver} {key} {host}\n"));
        let text = format!("\n{}", lines.collect::<String>());
        system::private_file().append(true).create(true).open(path)?.write_all(text.as_bytes())
    }
}

/// What an approver's command knows about the key of a request.
pub(super) struct KeyToApprove<'a> {
    /// As the host names it in the statement.
    pub(super) named: Named,
    /// As the approver's share describes it, if the request takes shares.
    pub(super) summary: Option<&'a DealingSummary>,
}

impl KeyToApprove<'_> {
    /// Returns the key's names in the file, the most reliable one first. One is the same for all its versions on `token`.
    fn names(&self, token: Option<Id>) -> Vec<String> {
        let label = self.summary.map_or(&self.named.name, |summary| &summary.label).as_bytes();
        let series = strip_version_suffix(label).or_else(|| strip_pending_suffix(label)).unwrap_or(label);
        let digest = Hash::Sha256.digest(&[&token.unwrap_or(Id::NONE).0, series].concat());
        let series = (!series.is_empty()).then(|| format!("label-{}", hex(&digest[..16])));
        let id = self.named.id.to_string();
        match self.summary {
            Some(summary) => [summary.key_identity(), id].into_iter().chain(series).collect(),
            // The host chooses the id, and the approver reads only the label.
            None => series.into_iter().chain([id]).collect(),
        }
    }
}

/// The decision of the approvers who are present about the hosts of one key.
pub(super) struct AcceptedHosts {
    memory: Memory,
    /// Each approver, with the hosts that they accept for this key alone.
    approvers: Vec<(String, BTreeSet<Id>)>,
    key_names: Vec<String>,
    confirmed: BTreeSet<Id>,
}

impl AcceptedHosts {
    /// `named` has the hosts of `--accept-host`.
    pub(super) fn load(
        context: &mut Context,
        hosts: &[HostRequests],
        approvers: &[Fingerprint],
        key: &KeyToApprove<'_>,
        named: &[Id],
    ) -> Result<AcceptedHosts, Failure> {
        // The identity file says which token this is. A host could say anything.
        let identity = context.remote_slot()?.and_then(|slot| slot.identity);
        let token = identity.and_then(|path| ClientIdentity::read(&path).ok()?.token);
        let (memory, key_names, mut original) = (Memory::load()?, key.names(token), None);
        let mut ask =
            || original.get_or_insert_with(|| ask_for_original_hosts(context, hosts, key.named.id)).clone();
        let approvers = approvers.iter().map(ToString::to_string);
        let approvers =
            approvers.map(|one| (one.clone(), memory.hosts_of_key(&one, &key_names, &mut ask))).collect();
        Ok(AcceptedHosts { memory, approvers, key_names, confirmed: named.iter().copied().collect() })
    }

    /// Returns whether all approvers accept this host. With `may_ask`, they are asked about one that they do not know.
    /// Otherwise a notice says how to accept it.
    pub(super) fn accept(&mut self, name: &str, host: &IdentityKey, may_ask: bool) -> bool {
        let (id, name, fingerprint) = (member_id_of_key(host), printable(name), format_fingerprint(host));
        let accepts = |(approver, of_key): &(String, BTreeSet<Id>)| {
            of_key.contains(&id) || self.memory.hosts(approver, ANY_KEY).contains(&id)
        };
        if self.confirmed.contains(&id) || self.approvers.iter().all(accepts) {
            return true;
        }
        let warning = format!(
            "The host {name} is not known to be as old as this key: it may have joined, been restored or renewed its key \
             since. Whoever controls it could keep the key for good. Its fingerprint is\n    {fingerprint}\nCompare that \
             with `host key` on a machine that you trust with the key."
        );
        if !may_ask {
            queue_notice(format!(
                "{warning} It got no approval. To accept it, add --accept-host FINGERPRINT."
            ));
            return false;
        }
        print_stderr(format_args!("{warning}\n"));
        prompt::confirm("Trust this host with your closed keys? [yes/no] ") && self.confirmed.insert(id)
    }

    /// Stores the decision, once the approvers have agreed to sign.
    pub(super) fn remember(mut self) {
        for (approver, of_key) in &self.approvers {
            self.memory.add(approver, ANY_KEY, &self.confirmed);
            for name in &self.key_names {
                if self.memory.hosts(approver, name).is_empty() {
                    // Without a line, the next use would be a first one again.
                    self.memory.add(
                        approver,
                        name,
                        &if of_key.is_empty() { [Id::NONE].into() } else { of_key.clone() },
                    );
                }
            }
        }
        if let Some(Err(error)) = (!self.memory.added.is_empty()).then(|| self.memory.save()) {
            queue_notice(format!(
                "Warning: the accepted hosts cannot be remembered ({error}), so their own word counts again next time. \
                 Give this account a home directory that it can write."
            ));
        }
    }
}

/// Returns the hosts that all that can tell call as old as the key. Release 0.4.0 cannot, so if every host runs that, the
/// present ones are trusted on first use.
fn ask_for_original_hosts(context: &mut Context, hosts: &[HostRequests], key: Id) -> BTreeSet<Id> {
    let (mut agreed, mut has_newer_release) = (None::<BTreeSet<Id>>, false);
    for host in hosts {
        let answer = host.target.ask(context, |context| context.administer(ListOriginalHosts { key }));
        has_newer_release |= !answer.as_ref().is_err_and(|failure| failure.is_unsupported);
        if let Ok(original) = answer.map(BTreeSet::from_iter) {
            agreed = Some(agreed.map_or_else(|| original.clone(), |agreed| &agreed & &original));
        }
    }
    if has_newer_release {
        return agreed.unwrap_or_default();
    }
    let members =
        hosts.iter().flat_map(|host| &host.target.member).flat_map(|member| member.known_members.keys());
    members.chain(hosts.iter().flat_map(|host| &host.key)).map(member_id_of_key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_named_by_its_fingerprint_or_id_but_not_by_its_name() {
        let (host, id) = ([7; 32], member_id_of_key(&[7; 32]));
        assert_eq!(parse_host(&format_fingerprint(&host)), Ok(id));
        assert_eq!(parse_host(&id.to_string()), Ok(id));
        assert!(parse_host("hsm-c").is_err() && parse_host(&format_fingerprint(&host)[..40]).is_err());
    }

    #[test]
    fn lying_host_gains_neither_a_key_that_is_known_nor_its_next_version() {
        let ([honest, hostile, junk], token) = ([1, 2, 3].map(|byte| Id([byte; 16])), Some(Id([4; 16])));
        let names = |label: &str, hash: u8| {
            let (label, public_key_hash) = (label.to_owned(), Some([hash; 32]));
            let summary = DealingSummary {
                id: Id::NONE,
                label,
                version: 1,
                public_key_hash,
                needs: 2,
                approvers: Vec::new(),
            };
            KeyToApprove { named: Named::new("junk", junk), summary: Some(&summary) }.names(token)
        };
        let [hash, _, series] = &names("root", 1)[..] else { panic!("three names") };
        let text = format!(
            "\u{feff}# a comment\r\nalice {hash} {honest}\r\n\r\nalice {series} {honest}\nalice {junk} {honest}\nalice {junk} {hostile}"
        );
        let (memory, lie) = (Memory::parse(&text).unwrap(), || BTreeSet::from([honest, hostile]));
        for (label, hash) in [("root", 1), ("root", 2), ("root.next", 2), ("root.next-2", 2), ("root.v2", 2)]
        {
            assert_eq!(memory.hosts_of_key("alice", &names(label, hash), lie), [honest].into(), "{label}");
        }
        assert_eq!(memory.hosts_of_key("alice", &names("root.other", 2), lie), lie());
        assert_eq!(memory.hosts_of_key("bob", &names("root", 1), lie), lie());
        assert_eq!(Memory::parse("\nalice root").err(), Some(2));
    }
}
