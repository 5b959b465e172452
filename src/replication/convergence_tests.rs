//! A randomised convergence test of whole tokens on three hosts.
//!
//! Users create, change, share, transfer and destroy objects. They are locked and unlocked, get temporary passwords,
//! and choose new ones, which replaces their keys. Officers are created and deleted, which rotates the reset key.
//! Records reach the other hosts in any order, late, twice or not at all.
//!
//! At the end, every host receives everything. All files must then hold the same bytes, destroyed objects must be gone,
//! all others must decrypt, and an officer must be able to reset every password.
//!
//! Each run (a history) has a number, which is its seed. The environment variable `HISTORIES` sets the number of runs.

use super::etcd_client::EtcdChange;
use super::replica::Replica;
use super::test_cluster::{
    HOST_COUNT, OFFICER_PASSWORD, TestCluster, USER_NAMES, access_for_login, build_aes_key, text,
};
use super::wire;
use cryptoki_sys::*;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use strongroom_base::error::{Code, Error, Result};
use strongroom_base::seeded_rng::SeededRng;
use strongroom_model::Id;
use strongroom_model::config::ResetPolicy;
use strongroom_model::object::Value;
use strongroom_model::object::attribute::CKA_STRONGROOM_SUSPENDED;
use strongroom_model::token::Role;
use strongroom_store::merge::{MergeOutcome, resolve_conflict_with_unreplicated};
use strongroom_store::{ReadRecords, RecordKind, RecordRow, ReplicationPosition};
use strongroom_token::accounts::reconciliation::may_hold_unique_data;
use strongroom_token::audit::{Event, PendingAuditEntry};
use strongroom_token::records::class::RecordClass;
use strongroom_token::{Login, Token};

/// The simulated cluster: the hosts, their logins, and all replication messages sent in the current test run.
struct Simulation<'a> {
    tokens: &'a [Token],
    hosts: Vec<Replica<'a>>,
    /// The current login and its password, for each host index and user name.
    logins: BTreeMap<(usize, &'static str), (Arc<Login>, String)>,
    /// For each user: all passwords that may be valid, the newest last.
    passwords: BTreeMap<&'static str, Vec<String>>,
    messages: Vec<(Vec<u8>, Vec<u8>)>,
    /// The record that etcd would have for each id, and its index in `messages`.
    in_etcd: BTreeMap<Id, (usize, RecordRow)>,
    /// The objects created in earlier test runs. Their records still change, because their owners get new keys.
    earlier_objects: BTreeSet<Id>,
    revision: i64,
    rng: SeededRng,
}

impl<'a> Simulation<'a> {
    fn new(tokens: &'a [Token]) -> Simulation<'a> {
        let hosts = tokens.iter().map(|token| Replica::new(token, "here/").unwrap()).collect();
        let passwords = USER_NAMES.map(|name| (name, vec!["pw-0".to_owned()])).into_iter().collect();
        Simulation {
            tokens,
            hosts,
            logins: BTreeMap::new(),
            passwords,
            messages: Vec::new(),
            in_etcd: BTreeMap::new(),
            earlier_objects: BTreeSet::new(),
            revision: 1,
            rng: SeededRng(0),
        }
    }

    /// Logs in with one of the user's recent passwords. Which one is valid depends on what the host has received.
    fn login(&mut self, host: usize, name: &'static str) -> Option<Arc<Login>> {
        let token = &self.tokens[host];
        if let Some((login, _)) = self.logins.get(&(host, name)) {
            // Search the token, which makes it end the cached login if that login has become invalid.
            let _ = token.find(access_for_login(login), &text(CKA_ID, "nothing"));
            if !login.has_ended() {
                return Some(Arc::clone(login));
            }
        }
        let passwords = self.passwords.entry(name).or_default();
        // Try only as many passwords as a user may get wrong without being locked out.
        for at in (0..passwords.len()).rev().take(4) {
            if let Ok(login) = token.log_in(Role::User, Some(name), passwords[at].as_bytes()) {
                self.logins.insert((host, name), (Arc::clone(&login), passwords[at].clone()));
                return Some(login);
            }
        }
        None
    }

    fn log_in_officer(&self, host: usize) -> Arc<Login> {
        self.tokens[host].log_in(Role::Officer, None, OFFICER_PASSWORD).unwrap()
    }

    /// Sends a host's unsent changes to the simulated etcd, without delivering them to other hosts. If etcd has a newer
    /// or conflicting version of a record, the host applies that version instead.
    fn send_outbox(&mut self, host: usize) {
        let here = &self.hosts[host];
        let (mut sent, mut first) = (Vec::new(), Vec::new());
        for whole in here.member.store.list_unreplicated_records(10_000, |_| true).unwrap() {
            let id = whole.record.header.id;
            if let Some((index, in_etcd)) = self.in_etcd.get(&id)
                && resolve_conflict_with_unreplicated(&whole, in_etcd) == MergeOutcome::TakeRemote
            {
                first.push(*index);
                continue;
            }
            self.in_etcd.insert(id, (self.messages.len(), whole.clone()));
            self.messages.push(here.encode_record(&whole).unwrap());
            sent.push(whole);
        }
        self.hosts[host].mark_sent(&sent).unwrap();
        self.deliver_messages(host, &first);
    }

    fn deliver_messages(&mut self, host: usize, indices: &[usize]) {
        let seen = indices.iter().map(|at| {
            let (key, value) = self.messages[*at].clone();
            self.revision += 1;
            EtcdChange { key, value: Some(value), revision: self.revision }
        });
        let seen = seen.collect();
        self.hosts[host].apply_changes(seen).unwrap();
    }

    fn run_random_step(&mut self, history: &str) {
        let (host, name) =
            (self.rng.next_below(HOST_COUNT), USER_NAMES[self.rng.next_below(USER_NAMES.len())]);
        let other = USER_NAMES[usize::from(name == USER_NAMES[0])];
        match self.rng.next_below(44) {
            0 => self.try_wrong_passwords(host, name),
            1 => {
                // The password reset may be refused. This host may already have a user record that is escrowed under a
                // new reset key, but not yet the officer record that holds that key.
                let reset = self.reset_password_as_officer(host, name, &format!("reset-{}", self.revision));
                assert!(matches!(Code::of_result(&reset), None | Some(Code::ActionProhibited)), "{reset:?}");
            }
            2 => {
                let officer = self.log_in_officer(host);
                self.tokens[host].unlock_user(access_for_login(&officer), name).unwrap();
            }
            3..12 => self.send_outbox(host),
            12..20 => {
                if let Some(last) = self.messages.len().checked_sub(1) {
                    let indices: Vec<usize> =
                        (0..=self.rng.next_below(6)).map(|_| self.rng.next_below(last + 1)).collect();
                    self.deliver_messages(host, &indices);
                }
            }
            20..24 => self.create_key(host, name, history),
            40..43 => self.change_password(host, name),
            43 => self.rotate_reset_key(host),
            choice => self.change_random_object(host, name, other, history, choice),
        }
    }

    fn try_wrong_passwords(&mut self, host: usize, name: &str) {
        for _ in 0..self.rng.next_below(7) {
            let _ = self.tokens[host].log_in(Role::User, Some(name), b"wrong-pw");
        }
    }

    fn reset_password_as_officer(&mut self, host: usize, name: &'static str, password: &str) -> Result<()> {
        let officer = self.log_in_officer(host);
        self.tokens[host].reset_password(access_for_login(&officer), name, password.as_bytes(), false)?;
        self.passwords.entry(name).or_default().push(password.to_owned());
        Ok(())
    }

    /// Changes the user's password. If it was a temporary one, this also replaces their keys.
    fn change_password(&mut self, host: usize, name: &'static str) {
        let Some(login) = self.login(host, name) else { return };
        let (old, new) = (self.logins[&(host, name)].1.clone(), format!("own-{}-{host}", self.revision));
        match self.tokens[host].set_pin(access_for_login(&login), old.as_bytes(), new.as_bytes()) {
            Ok(renewed) => {
                let login = renewed.unwrap_or(login);
                self.logins.insert((host, name), (login, new.clone()));
                self.passwords.entry(name).or_default().push(new);
            }
            // The password change may fail: the user may have been locked, or their password may have been changed in
            // the meantime by an officer or on another host.
            Err(error) => assert!(matches!(error.code(), Code::PinIncorrect | Code::PinLocked), "{error:?}"),
        }
    }

    fn rotate_reset_key(&mut self, host: usize) {
        let (officer, name) = (self.log_in_officer(host), format!("deputy-{}-{host}", self.messages.len()));
        let token = &self.tokens[host];
        if token.create_user(access_for_login(&officer), &name, Role::Officer, b"pw-0").is_ok() {
            // Deleting the officer may be refused, because this host may have received a newer token record, but not
            // yet the matching record of the logged-in officer.
            let deleted = token.delete_user(access_for_login(&officer), &name, false);
            assert!([Ok(0), Err(Error::ActionProhibited)].contains(&deleted), "{deleted:?}");
        }
    }

    fn create_key(&mut self, host: usize, name: &'static str, history: &str) {
        let Some(login) = self.login(host, name) else { return };
        let made = build_aes_key(history, &format!("made-{}", self.revision), self.rng.next_below(4) > 0);
        self.tokens[host]
            .insert_all(access_for_login(&login), vec![made], &|| PendingAuditEntry::of(Event::Generate))
            .unwrap();
    }

    fn change_random_object(
        &mut self,
        host: usize,
        name: &'static str,
        other: &str,
        history: &str,
        choice: usize,
    ) {
        let Some(login) = self.login(host, name) else { return };
        let (token, access) = (&self.tokens[host], access_for_login(&login));
        let found = token.find(access, &text(CKA_ID, history)).unwrap();
        if found.is_empty() {
            return;
        }
        let handle = found[self.rng.next_below(found.len())];
        let flag = |kind, value| vec![(kind, Value::Bool(value))];
        let result = match choice {
            24..27 => token.modify(access, handle, text(CKA_LABEL, &format!("{choice}-{}", self.revision))),
            27 | 28 => token.modify(access, handle, flag(CKA_STRONGROOM_SUSPENDED, choice == 27)),
            29 => token.modify(access, handle, flag(CKA_SENSITIVE, true)),
            30 => token.modify(access, handle, flag(CKA_EXTRACTABLE, false)),
            31 => token.modify(access, handle, flag(CKA_WRAP_WITH_TRUSTED, true)),
            32..34 => token.destroy(access, handle),
            34..36 => token.share(access, handle, &[other]),
            36..38 => token.unshare(access, handle, &[other]),
            _ => token.transfer(access, handle, other),
        };
        // These errors are expected: the object may belong to another user, or a password reset may have replaced this
        // user's keys.
        let refused = [
            Error::ActionProhibited,
            Error::ObjectHandleInvalid,
            Error::UserNotLoggedIn,
            Error::AttributeReadOnly,
            Error::ArgumentsBad,
        ];
        assert!(
            result.is_ok() || result.as_ref().is_err_and(|error| refused.contains(error)),
            "{choice}: {result:?}"
        );
    }

    /// Delivers everything to every host, in a different order for each.
    fn deliver_until_converged(&mut self) {
        let mut delivered = 0;
        loop {
            (0..HOST_COUNT).for_each(|host| self.send_outbox(host));
            if delivered == self.messages.len() {
                return;
            }
            for host in 0..HOST_COUNT {
                let mut indices: Vec<usize> = (delivered..self.messages.len()).collect();
                for at in (1..indices.len()).rev() {
                    indices.swap(at, self.rng.next_below(at + 1));
                }
                self.deliver_messages(host, &indices);
            }
            delivered = self.messages.len();
        }
    }

    /// Asserts that all hosts have the same record for this id, and returns it.
    fn assert_converged(&self, id: Id, seed: u64) -> Option<RecordRow> {
        let of = |here: &Replica<'_>| here.member.store.write(|change| change.full_record(id)).unwrap();
        let first = of(&self.hosts[0]);
        for here in &self.hosts[1..] {
            assert_eq!(of(here), first, "history {seed}: {id} differs");
        }
        first
    }

    /// Logs in with the password that is valid after convergence, and forgets all others.
    fn log_in_after_convergence(&mut self, host: usize, name: &'static str, seed: u64) -> Arc<Login> {
        let officer = self.log_in_officer(host);
        let all = self.passwords.entry(name).or_default();
        while !all.is_empty() {
            let _ = self.tokens[host].unlock_user(access_for_login(&officer), name);
            for password in all.iter().rev().take(4) {
                if let Ok(login) = self.tokens[host].log_in(Role::User, Some(name), password.as_bytes()) {
                    self.logins.insert((host, name), (Arc::clone(&login), password.clone()));
                    *all = vec![password.clone()];
                    return login;
                }
            }
            all.truncate(all.len().saturating_sub(4));
        }
        panic!("history {seed}: {name} has no password")
    }

    /// Makes each user choose a new password, and then enter each of their earlier passwords. That recovers the objects
    /// that they created under those passwords on partitioned hosts.
    fn recover_orphaned_keys(&mut self, seed: u64) {
        for name in USER_NAMES {
            let all = self.passwords[name].clone();
            let (login, token) = (self.log_in_after_convergence(0, name, seed), &self.tokens[0]);
            let (present, own) = (self.passwords[name][0].clone(), format!("gathered-{seed}"));
            let renewed =
                token.set_pin(access_for_login(&login), present.as_bytes(), own.as_bytes()).unwrap();
            let login = renewed.unwrap_or(login);
            for former in &all {
                let _ = token.link_keys_by_former_password(access_for_login(&login), former.as_bytes());
            }
            self.logins.insert((0, name), (login, own.clone()));
            self.passwords.insert(name, vec![own]);
        }
        self.deliver_until_converged();
    }

    /// Asserts that on every host, each remaining object can be decrypted by its owner.
    fn assert_owners_can_decrypt(&mut self, objects: &BTreeSet<Id>, history: &str, seed: u64) {
        for host in 0..HOST_COUNT {
            let mut open = 0;
            for name in USER_NAMES {
                let login = self.log_in_after_convergence(host, name, seed);
                let (token, access) = (&self.tokens[host], access_for_login(&login));
                for handle in token.find(access, &text(CKA_ID, history)).unwrap() {
                    let object = token.object(access, handle);
                    assert!(
                        object.is_ok(),
                        "history {seed}: {name} cannot open what is his: {:?}",
                        object.err()
                    );
                    let owner = strongroom_model::object::attribute::CKA_STRONGROOM_OWNER;
                    let owner = token.attributes(access, handle, &[owner]).unwrap().remove(0).unwrap();
                    if owner.bytes() == Some(name.as_bytes()) {
                        open += 1;
                    }
                }
            }
            let headers = || -> Vec<String> {
                let store = &self.hosts[host].member.store;
                let all = objects
                    .iter()
                    .map(|id| (store.load(RecordKind::Object, *id).unwrap(), store.grantees(*id).unwrap()));
                all.map(|(record, holders)| format!("{:?} held by {holders:?}", record.map(|r| r.header)))
                    .collect()
            };
            assert_eq!(
                open,
                objects.len(),
                "history {seed}: on host {host} some have no owner who opens them: {:#?}",
                headers()
            );
        }
    }

    /// Asserts that every object that a user can find can also be decrypted, including objects from earlier test runs.
    fn assert_all_decryptable(&mut self) {
        for host in 0..HOST_COUNT {
            for name in USER_NAMES {
                let login = self.log_in_after_convergence(host, name, u64::MAX);
                let (token, access) = (&self.tokens[host], access_for_login(&login));
                for handle in token.find(access, &Vec::new()).unwrap() {
                    assert!(token.object(access, handle).is_ok(), "{name} on host {host}");
                }
            }
        }
        self.deliver_until_converged();
    }

    fn history(&mut self, seed: u64) {
        self.rng = SeededRng(seed);
        self.messages.clear();
        self.in_etcd.clear();
        let history = format!("history-{seed}");
        for _ in 0..5 + self.rng.next_below(40) {
            self.run_random_step(&history);
        }
        self.deliver_until_converged();
        self.recover_orphaned_keys(seed);
        let mut objects = BTreeSet::new();
        let keys: BTreeSet<Vec<u8>> = self.messages.iter().map(|(key, _)| key.clone()).collect();
        for key in keys {
            let id = self.hosts[0].member.etcd_keys.parse_record_id(&key).unwrap();
            let whole = self.assert_converged(id, seed).unwrap();
            let is_counter = matches!(
                RecordClass::of(&whole.record.header),
                RecordClass::Client
                    | RecordClass::LogoutCounter
                    | RecordClass::Mark
                    | RecordClass::DirectoryEntry
            );
            let is_object = whole.record.header.kind == RecordKind::Object
                && !may_hold_unique_data(&whole)
                && !is_counter;
            if is_object && !self.earlier_objects.contains(&id) {
                objects.insert(id);
            }
            let gone = self.messages.iter().filter(|(place, _)| *place == key).any(|(_, value)| {
                let sent = wire::unpack_record(
                    &self.hosts[0].member.store,
                    &self.hosts[0].member.signers,
                    &self.hosts[0].member.etcd_keys,
                    &key[..],
                    value,
                );
                sent.unwrap().record.header.kind == RecordKind::Gone
            });
            assert!(!gone || whole.record.header.kind == RecordKind::Gone, "history {seed}: {id} is back");
        }
        self.assert_owners_can_decrypt(&objects, &history, seed);
        self.deliver_until_converged();
        // A password reset must not lose any key.
        let host = self.rng.next_below(HOST_COUNT);
        for name in USER_NAMES {
            self.reset_password_as_officer(host, name, &format!("forgotten-{seed}")).unwrap();
        }
        self.deliver_until_converged();
        self.assert_owners_can_decrypt(&objects, &history, seed);
        self.deliver_until_converged();
        self.earlier_objects.extend(objects);
    }
}

#[test]
#[ignore = "17 s without optimisation: ci/test slow-unit"]
fn random_histories_converge_on_all_hosts() {
    let hosts = TestCluster::new(ResetPolicy::Keeps);
    let mut simulation = Simulation::new(&hosts.tokens);
    simulation.deliver_until_converged();
    let count = std::env::var("HISTORIES").map_or(20, |count| count.parse().unwrap());
    for seed in 0..count {
        simulation.history(seed);
    }
    simulation.assert_all_decryptable();
    let all: BTreeSet<Id> =
        hosts.tokens.iter().flat_map(|token| token.store().unwrap().all_ids().unwrap()).collect();
    assert!(all.len() > count as usize, "{} records", all.len());
    for id in all {
        assert!(simulation.assert_converged(id, count).is_some());
    }
    for token in &hosts.tokens {
        assert_eq!(token.verify(&mut |_, _| {}).unwrap().faults, Vec::<String>::new());
        assert_eq!(
            token.store().unwrap().digest_summary().unwrap(),
            hosts.tokens[0].store().unwrap().digest_summary().unwrap()
        );
    }
}

#[test]
fn replayed_record_does_not_readmit_removed_member() {
    let hosts = TestCluster::new(ResetPolicy::Keeps);
    let (first, out) = (&hosts.tokens[0], hosts.tokens[2].member_id().unwrap().unwrap());
    let before = Replica::new(first, "here/").unwrap();
    assert!(before.member.signers.contains_key(&out));
    let row = before.member.store.full_record(out).unwrap().unwrap();
    let (key, value) = before.encode_record(&row).unwrap();
    let officer = first.log_in(Role::Officer, None, OFFICER_PASSWORD).unwrap();
    first.remove_member(access_for_login(&officer), out).unwrap();
    // Simulate a replay attack: restore the removed host's old member record in etcd, validly signed by a remaining
    // member.
    let mut here = Replica::new(first, "here/").unwrap();
    here.apply_changes(vec![EtcdChange { key, value: Some(value), revision: 99 }]).unwrap();
    assert!(!here.member.signers.contains_key(&out), "he signs nothing");
    assert!(here.member.store.has_tombstone(out).unwrap());
}

/// A host that was offline rejects a member record that is signed only by that member itself, or by a removed host. So
/// a current member must sign such records again.
#[test]
fn member_record_is_countersigned_unless_another_current_member_signed_it() {
    let hosts = TestCluster::new(ResetPolicy::Keeps);
    let [first, second, out] = &hosts.tokens[..] else { panic!() };
    let (second, out) = (Replica::new(second, "here/").unwrap(), Replica::new(out, "here/").unwrap());
    let row = second.member.store.full_record(second.member.signer.id).unwrap().unwrap();
    let mut here = Replica::new(first, "here/").unwrap();
    let waits =
        |here: &Replica<'_>| here.member.store.is_awaiting_replication(second.member.signer.id).unwrap();
    let take = |here: &mut Replica<'_>, by: &Replica<'_>, revision| {
        let (key, value) = by.encode_record(&row).unwrap();
        here.apply_changes(vec![EtcdChange { key, value: Some(value), revision }]).unwrap();
    };
    take(&mut here, &second, 90);
    assert!(waits(&here), "by itself");
    take(&mut here, &out, 91);
    assert!(!waits(&here), "by another member");
    let officer = first.log_in(Role::Officer, None, OFFICER_PASSWORD).unwrap();
    first.remove_member(access_for_login(&officer), out.member.signer.id).unwrap();
    here.revoke_member(out.member.signer.id).unwrap();
    assert!(waits(&here), "by one who is out");
}

#[test]
fn value_in_newer_format_is_skipped_and_reread_by_next_process() {
    let hosts = TestCluster::new(ResetPolicy::Keeps);
    let (writer, mut reader) =
        (Replica::new(&hosts.tokens[0], "here/").unwrap(), Replica::new(&hosts.tokens[1], "here/").unwrap());
    let row = writer.member.store.full_record(writer.member.signer.id).unwrap().unwrap();
    let (key, _) = writer.encode_record(&row).unwrap();
    let value =
        wire::encrypt_and_sign(&writer.member.store, &writer.member.signer, &key, &[9, 1, 2, 3]).unwrap();
    reader.apply_changes(vec![EtcdChange { key, value: Some(value), revision: 99 }]).unwrap();
    assert!(reader.report.condition.last_error.contains("in a format that this version does not support"));
    assert_eq!(
        reader.member.store.full_record(writer.member.signer.id).unwrap().unwrap(),
        row,
        "what was there stays"
    );
    reader.save_position(ReplicationPosition { etcd_cluster_id: 1, revision: 99 }).unwrap();
    // A command that writes without an agent reads only the newer changes.
    let mut command = Replica::new(&hosts.tokens[1], "here/").unwrap();
    command.save_position(ReplicationPosition { etcd_cluster_id: 1, revision: 100 }).unwrap();
    // The saved etcd revision is already past the skipped value, but the next process must still read that value again.
    let mut next = Replica::new(&hosts.tokens[1], "here/").unwrap();
    assert_eq!(next.etcd.position.revision, 100);
    // Even if nobody has ever logged in on this host, disk space must be reserved for recording failed logins.
    let reserve = hosts.tokens[1].path().with_extension("db-reserve");
    let _ = std::fs::remove_file(&reserve);
    next.resume_from_previous_process();
    assert!(next.etcd.needs_full_resync && reserve.exists());
}
