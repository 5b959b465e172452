//! Tests of backups with clusters: what a merge restores or skips, and new clusters created from a backup.

use super::*;
use crate::store::merge::{Verdict, decide};
use crate::store::{Kind, ReadRecords, RecordRow};
use crate::token::Joining;

fn founded(token: &Token) {
    token.found_cluster(access(&officer(token)), "one").unwrap();
}

/// Adds a second member that is in sync with the first.
fn joined(token: &Token, folder: &tempfile::TempDir) -> Token {
    let asks = Joining::new("two").unwrap();
    let welcome = token.welcome(access(&officer(token)), &asks.request).unwrap();
    let config = SlotConfig::for_test(folder.path());
    asks.open(&welcome.sealed).unwrap().make(&config).unwrap();
    let second = Token::new(config);
    tell(token, &second);
    second
}

/// Replicates the records in one token's outbox to the other, using the cluster's conflict resolution.
fn tell(from: &Token, to: &Token) {
    let (source, target) = (from.store().unwrap(), to.store().unwrap());
    let rows = source.outgoing(10_000, |_| true).unwrap();
    let (source, target) = [(&source, &source), (&target, &target)]
        .map(|(store, same)| (&**store, same.member_id().unwrap().unwrap()))
        .into();
    to.write_from_members(target, |change| {
        rows.iter().try_for_each(|row| match decide(change.whole(row.record.header.id)?.as_ref(), row) {
            Verdict::Theirs => change.adopt(row),
            _ => Ok(()),
        })
    })
    .unwrap();
    from.write_from_members(source, |change| rows.iter().try_for_each(|row| change.sent(row))).unwrap();
}

fn terms(cluster: Cluster) -> Terms {
    Terms { cluster, ..Terms::default() }
}

impl Site {
    fn restore_as(&self, token: &Token, file: &Path, what: What<'_>, terms: Terms) -> Result<Restored> {
        let officer = token.path().exists().then(|| officer(token));
        let access = officer.as_ref().map_or(NOBODY, access);
        token.restore_backup(access, file, &self.secrets, what, terms, &mut quiet())
    }
}

fn row(token: &Token, id: Id) -> RecordRow {
    token.store().unwrap().whole(id).unwrap().unwrap()
}

fn value(token: &Token, login: &Arc<Login>, label: &str) -> Vec<u8> {
    let found = token.find(access(login), &named(label)).unwrap()[0];
    token.object(access(login), found).unwrap().object().bytes(cryptoki_sys::CKA_VALUE).to_vec()
}

#[test]
fn a_stale_backup_brings_back_no_destroyed_key_and_no_old_password() {
    let site = Site::new();
    let token = site.house.process();
    let alice = person(&token, "alice");
    insert(&token, access(&alice), key("early", true)).unwrap();
    let early = id_of_object(&token, &alice, "early");
    let before = site.back_up(&token);
    let destroy = |label: &str| {
        let found = token.find(access(&alice), &named(label)).unwrap()[0];
        token.destroy(access(&alice), found).unwrap();
    };
    // This key is destroyed before the cluster is founded, so it leaves no tombstone.
    destroy("early");
    founded(&token);
    for label in ["doomed", "kept"] {
        insert(&token, access(&alice), key(label, true)).unwrap();
    }
    let doomed = id_of_object(&token, &alice, "doomed");
    let file = site.back_up(&token);
    destroy("doomed");
    let boss = officer(&token);
    token.reset_password(access(&boss), "alice", b"changed-later").unwrap();
    token.delete_user(access(&boss), "bob", true).unwrap();
    let rows = |token: &Token| {
        let all = token.store().unwrap().all_ids().unwrap().into_iter().map(|id| row(token, id));
        let not_hers = all.filter(|row| row.record.header.id != boss.user);
        not_hers.map(|row| row.encode()).collect::<std::collections::BTreeSet<_>>()
    };
    let state = rows(&token);

    // The cluster mode must be specified, and the caller must be an officer.
    for what in [What::Whole, What::User("bob"), What::Key(doomed)] {
        let unsaid = site.restore_as(&token, &file, what, Terms { force: true, ..Terms::default() });
        assert_eq!(unsaid.err(), Some(Error::ActionProhibited), "{what:?}");
        for login in [Some(&alice), None] {
            let access = Access { login, ..NOBODY };
            let merge = terms(Cluster::Merge);
            let denied = token.restore_backup(access, &file, &site.secrets, what, merge, &mut quiet());
            assert_eq!(denied.err(), Some(Error::UserNotLoggedIn), "{what:?}");
        }
    }
    let restored = site.restore_as(&token, &file, What::Whole, terms(Cluster::Merge)).unwrap();
    assert_eq!((restored.users, restored.objects, restored.left_out), (0, 0, 0));
    assert_eq!((restored.merged.destroyed, restored.merged.unknown), (2, 0), "doomed and bob");
    assert!(restored.merged.newer >= 1 && restored.merged.same >= 3, "{restored:?}");
    let restored = site.restore_as(&token, &before, What::Whole, terms(Cluster::Merge)).unwrap();
    assert_eq!((restored.objects, restored.merged.unknown), (0, 1), "early: {restored:?}");
    assert!(rows(&token) == state, "nothing was put in");
    let old = token.log_in(Role::User, Some("alice"), b"pw-alice");
    assert_eq!(old.err(), Some(Error::PinIncorrect));
    let alice = token.log_in(Role::User, Some("alice"), b"changed-later").unwrap();
    assert_eq!(["early", "doomed", "kept"].map(|label| sees(&token, &alice, label)), [0, 0, 1]);

    // Destroyed and unknown records are restored on explicit request.
    let all = Terms { unknown: true, ..terms(Cluster::Merge) };
    assert_eq!(site.restore_as(&token, &before, What::Whole, all).unwrap().objects, 1);
    assert_eq!(value(&token, &alice, "early"), VALUE);
    assert_eq!(row(&token, early).record.header.returns(), 0);
    let gone = row(&token, doomed);
    site.restore_as(&token, &file, What::Key(doomed), terms(Cluster::Merge)).unwrap();
    assert_eq!(value(&token, &alice, "doomed"), VALUE);
    assert_eq!(decide(Some(&gone), &row(&token, doomed)), Verdict::Theirs);
    // With force, the object overwrites the existing one.
    let present = site.restore_as(&token, &file, What::Key(doomed), terms(Cluster::Merge));
    assert_eq!(present.err(), Some(Error::ActionProhibited));
    let forced = Terms { force: true, ..terms(Cluster::Merge) };
    let present = row(&token, doomed);
    site.restore_as(&token, &file, What::Key(doomed), forced).unwrap();
    assert_eq!(decide(Some(&present), &row(&token, doomed)), Verdict::Theirs);
    whole(&token);
    // The restored object can be modified and destroyed like any other.
    let handle = token.find(access(&alice), &named("doomed")).unwrap()[0];
    token.modify(access(&alice), handle, named("renamed")).unwrap();
    assert_eq!((sees(&token, &alice, "doomed"), value(&token, &alice, "renamed").len()), (0, 32));
    let brought = row(&token, doomed);
    token.destroy(access(&alice), handle).unwrap();
    assert_eq!(decide(Some(&brought), &row(&token, doomed)), Verdict::Theirs);
    whole(&token);
}

#[test]
fn what_only_a_lost_host_had_comes_into_the_cluster() {
    let (site, folder) = (Site::new(), tempfile::tempdir().unwrap());
    let token = site.house.process();
    founded(&token);
    let lost = joined(&token, &folder);
    let alice = person(&lost, "alice");
    let made = insert(&lost, access(&alice), key("only there", true)).unwrap();
    lost.share(access(&alice), made, &["bob"]).unwrap();
    lost.create_user(access(&officer(&lost)), "carol", Role::User, b"pw-carol").unwrap();
    let carol = person(&lost, "carol");
    insert(&lost, access(&carol), key("carol's", true)).unwrap();
    let file = site.back_up(&lost);
    drop(lost);
    let restored = site.restore_as(&token, &file, What::Whole, terms(Cluster::Merge)).unwrap();
    assert_eq!((restored.users, restored.objects, restored.left_out), (1, 2, 0), "{restored:?}");
    let (alice, bob, carol) = (person(&token, "alice"), person(&token, "bob"), person(&token, "carol"));
    assert_eq!(value(&token, &alice, "only there"), VALUE);
    assert_eq!(value(&token, &bob, "only there"), VALUE);
    assert_eq!(value(&token, &carol, "carol's"), VALUE);
    whole(&token);
    // The restored records are queued for replication. A second merge changes nothing.
    let ids: Vec<Id> = token
        .store()
        .unwrap()
        .outgoing(1000, |_| true)
        .unwrap()
        .iter()
        .map(|row| row.record.header.id)
        .collect();
    assert!(ids.contains(&id_of_object(&token, &alice, "only there")));
    let again = site.restore_as(&token, &file, What::Whole, terms(Cluster::Merge)).unwrap();
    assert_eq!((again.users, again.objects), (0, 0));
    let boss = officer(&token);
    let mut details = Vec::new();
    token
        .audit_lines(access(&boss), 1, |entry, _| {
            if entry.event == "restore" {
                details.push((entry.details["what"].clone(), entry.objects.len()));
            }
            true
        })
        .unwrap();
    // Two objects, and carol. Other users had only logged in, which changed nothing.
    assert_eq!(details, [("merge".to_owned(), 3), ("merge".to_owned(), 0)]);
}

#[test]
fn a_merge_lifts_no_restriction() {
    use cryptoki_sys::*;
    use strongroom_model::object::Value;
    let (site, folder) = (Site::new(), tempfile::tempdir().unwrap());
    let token = site.house.process();
    founded(&token);
    let (alice, boss) = (person(&token, "alice"), officer(&token));
    let handle = insert(&token, access(&alice), wrapping_key("wrapping")).unwrap();
    let id = id_of_object(&token, &alice, "wrapping");
    token.share(access(&alice), handle, &["bob"]).unwrap();
    token.trust(access(&boss), id, true).unwrap();
    let lost = joined(&token, &folder);
    let hers = person(&lost, "alice");
    let there = lost.find(access(&hers), &named("wrapping")).unwrap()[0];
    for value in [b"a", b"b", b"c", b"d", b"e"] {
        lost.modify(access(&hers), there, vec![(CKA_ID, Value::Bytes(value.to_vec()))]).unwrap();
    }
    let file = site.back_up(&lost);
    token.trust(access(&boss), id, false).unwrap();
    token.unshare(access(&alice), handle, &["bob"]).unwrap();
    site.restore_as(&token, &file, What::Whole, terms(Cluster::Merge)).unwrap();
    let found = token.find(access(&alice), &named("wrapping")).unwrap()[0];
    let key = token.object(access(&alice), found).unwrap();
    assert_eq!((key.object().bytes(CKA_ID), key.object().flag(CKA_TRUSTED)), (&b"e"[..], false));
    let holders = token.store().unwrap().holders(id).unwrap();
    assert_eq!((holders, sees(&token, &person(&token, "bob"), "wrapping")), (vec![alice.user], 0));
}

#[test]
fn a_user_brought_back_wins_on_every_host() {
    let (site, folder) = (Site::new(), tempfile::tempdir().unwrap());
    let token = site.house.process();
    founded(&token);
    let (alice, bob) = (person(&token, "alice"), person(&token, "bob"));
    let hers = insert(&token, access(&alice), key("hers", true)).unwrap();
    token.share(access(&alice), hers, &["bob"]).unwrap();
    insert(&token, access(&bob), key("his", true)).unwrap();
    let file = site.back_up(&token);
    let boss = officer(&token);
    token.delete_user(access(&boss), "bob", true).unwrap();
    let member = joined(&token, &folder);
    let word = terms(Cluster::Merge);
    let restored = site.restore_as(&token, &file, What::User("bob"), word).unwrap();
    assert_eq!((restored.users, restored.objects, restored.left_out), (1, 2, 0));
    tell(&token, &member);
    assert_eq!(token.store().unwrap().summary().unwrap(), member.store().unwrap().summary().unwrap());
    for host in [&token, &member] {
        let bob = person(host, "bob");
        assert_eq!(value(host, &bob, "his"), VALUE);
        assert_eq!(value(host, &bob, "hers"), VALUE, "what alice shares with him");
        whole(host);
    }
    // The officer can reset the user's password, and that later change wins against the restored record.
    member.reset_password(access(&officer(&member)), "bob", b"pw-later").unwrap();
    let bob = member.log_in(Role::User, Some("bob"), b"pw-later").unwrap();
    assert_eq!(value(&member, &bob, "his"), VALUE);
    tell(&member, &token);
    token.log_in(Role::User, Some("bob"), b"pw-later").unwrap();
    assert!(token.log_in(Role::User, Some("bob"), b"pw-bob").is_err());
}

/// Starts a new epoch, re-encrypts everything under it, and drops the earlier secrets.
fn rotate(token: &Token) {
    let (store, secret) = (token.store().unwrap(), Secret::random(32).unwrap());
    let next = store.ring().present() + 1;
    store
        .write(|change| {
            change.learn_epochs([(next, secret)])?;
            change.reseal(Default::default(), 10_000)?;
            change.drop_epochs()
        })
        .unwrap();
    store.refresh().unwrap();
    assert_eq!(store.ring().epochs.len(), 1);
}

#[test]
fn a_backup_of_an_earlier_epoch_opens_and_what_came_back_outlives_the_next() {
    let site = Site::new();
    let token = site.house.process();
    founded(&token);
    let alice = person(&token, "alice");
    for (label, private) in [("hers", true), ("open", false)] {
        insert(&token, access(&alice), key(label, private)).unwrap();
    }
    let ids = ["hers", "open"].map(|label| id_of_object(&token, &alice, label));
    let file = site.back_up(&token);
    rotate(&token);
    let merge = site.restore_as(&token, &file, What::Whole, terms(Cluster::Merge)).unwrap();
    assert_eq!((merge.users, merge.objects, merge.merged.updated), (0, 0, 0), "{merge:?}");
    assert!(merge.merged.same >= 5, "sealed anew it is the same: {merge:?}");
    token.delete_user(access(&officer(&token)), "bob", true).unwrap();
    for (label, id) in ["hers", "open"].iter().zip(ids) {
        let found = token.find(access(&alice), &named(label)).unwrap()[0];
        token.destroy(access(&alice), found).unwrap();
        site.restore_as(&token, &file, What::Key(id), terms(Cluster::Merge)).unwrap();
    }
    site.restore_as(&token, &file, What::User("bob"), terms(Cluster::Merge)).unwrap();
    rotate(&token);
    let all = |token: &Token| {
        let alice = person(token, "alice");
        assert_eq!([value(token, &alice, "hers"), value(token, &alice, "open")], [VALUE, VALUE]);
        person(token, "bob");
        whole(token);
    };
    all(&token);
    // A clone has independent epochs. Objects created later in the original can still be replicated to it.
    let (_folder, config) = elsewhere();
    let clone = Token::new(config);
    clone.clone_of(&token, "far").unwrap();
    rotate(&clone);
    rotate(&token);
    all(&clone);
    let alice = person(&token, "alice");
    let made = insert(&token, access(&alice), key("later", false)).unwrap();
    let there = person(&clone, "alice");
    token.replicate(access(&alice), &[made], &clone, access(&there)).unwrap();
    assert_eq!(value(&clone, &there, "later"), VALUE);
    let again = token.replicate(access(&alice), &[made], &clone, access(&there));
    assert_eq!(again, Ok(vec![crate::token::Taken::Same]));
    let (boss, chief) = (officer(&token), officer(&clone));
    token.create_user(access(&boss), "carol", Role::User, b"pw-carol").unwrap();
    token.replicate_user(access(&boss), "carol", &clone, access(&chief)).unwrap();
    person(&clone, "carol");
    whole(&clone);
}

#[test]
fn a_backup_of_a_clone_opens_over_a_token_that_began_the_same_epoch() {
    let site = Site::new();
    let (token, other) = (site.house.process(), site.house.process());
    founded(&token);
    let (_folder, config) = elsewhere();
    let clone = Token::new(config);
    clone.clone_of(&token, "far").unwrap();
    // Each token starts a different epoch 2.
    rotate(&token);
    rotate(&clone);
    let there = person(&clone, "alice");
    for private in [true, false] {
        let label = if private { "hers" } else { "open" };
        insert(&clone, access(&there), key(label, private)).unwrap();
    }
    let file = site.back_up(&clone);
    person(&other, "alice");
    site.restore_as(&token, &file, What::Whole, Terms { force: true, ..terms(Cluster::New) }).unwrap();
    // The restored data decrypts in this process, in one that already had the file open, and in a new one.
    for token in [&token, &other, &site.house.process()] {
        let alice = person(token, "alice");
        assert_eq!([value(token, &alice, "hers"), value(token, &alice, "open")], [VALUE, VALUE]);
        whole(token);
    }
}

#[test]
fn a_backup_of_a_member_is_a_new_cluster_or_a_merge_and_nothing_else() {
    let site = Site::new();
    let token = site.house.process();
    founded(&token);
    let alice = person(&token, "alice");
    insert(&token, access(&alice), key("hers", true)).unwrap();
    let file = site.back_up(&token);
    assert_eq!(site.read(&file).unwrap().counts.members, 1);
    let (_folder, config) = elsewhere();
    let there = Token::new(config);
    for word in [Cluster::Unsaid, Cluster::Merge] {
        for what in [What::Whole, What::User("alice")] {
            let refused = site.restore_as(&there, &file, what, terms(word));
            assert_eq!(refused.err(), Some(Error::ActionProhibited), "{word:?} {what:?}");
        }
    }
    assert!(!there.path().exists());
    site.restore_as(&there, &file, What::Whole, terms(Cluster::New)).unwrap();
    let alone = |token: &Token| {
        assert_eq!((token.members().unwrap().len(), token.member_id().unwrap()), (0, None));
        assert_eq!(token.store().unwrap().position().unwrap(), Default::default());
        assert_eq!(value(token, &person(token, "alice"), "hers"), VALUE);
        whole(token);
    };
    alone(&there);
    assert_ne!(there.appliance().unwrap().unwrap().id, token.appliance().unwrap().unwrap().id);
    founded(&there);
    assert_eq!(there.members().unwrap().len(), 1);
    // Restoring over a member removes the host from its cluster, and gives it a new identity.
    let was = token.appliance().unwrap().unwrap().id;
    let partly = site.restore_as(&token, &file, What::User("alice"), terms(Cluster::New));
    assert_eq!(partly.err(), Some(Error::ArgumentsBad));
    site.restore_as(&token, &file, What::Whole, terms(Cluster::New)).unwrap();
    alone(&token);
    assert_eq!(token.store().unwrap().pending().unwrap(), 0);
    let store = token.store().unwrap();
    assert_eq!(token.write_from_members((&*store, was), |_| Ok(())), Err(Error::TokenNotRecognized));
    assert_ne!(token.appliance().unwrap().unwrap().id, was);
    // A token that is in no cluster cannot merge.
    let merge = site.restore_as(&token, &file, What::Whole, terms(Cluster::Merge));
    assert_eq!(merge.err(), Some(Error::ActionProhibited));
    // It also rejects a member's backup unless the cluster mode is specified.
    let unsaid = site.restore_as(&token, &file, What::Whole, Terms { force: true, ..Terms::default() });
    assert_eq!(unsaid.err(), Some(Error::ActionProhibited));
    let left = row(&token, token.id().unwrap());
    assert_eq!(left.record.header.kind, Kind::Token);
}

#[test]
fn a_clone_has_everything_and_members_of_its_own() {
    let site = Site::new();
    let token = site.house.process();
    founded(&token);
    let alice = person(&token, "alice");
    let hers = insert(&token, access(&alice), key("hers", true)).unwrap();
    insert(&token, access(&alice), key("doomed", true)).unwrap();
    let doomed = id_of_object(&token, &alice, "doomed");
    let file = site.back_up(&token);
    let handle = token.find(access(&alice), &named("doomed")).unwrap()[0];
    token.destroy(access(&alice), handle).unwrap();
    let (_one, config) = elsewhere();
    let direct = Token::new(config);
    direct.clone_of(&token, "far").unwrap();
    let (_two, config) = elsewhere();
    let of_backup = Token::new(config);
    of_backup.clone_from_backup((&file, &site.secrets), "farther", None, &mut quiet()).unwrap();
    for (clone, name) in [(&direct, "far"), (&of_backup, "farther")] {
        let members = clone.members().unwrap();
        assert_eq!(members.iter().map(|member| &*member.name).collect::<Vec<_>>(), [name]);
        assert_eq!(clone.member_id().unwrap(), Some(members[0].id));
        assert!(token.members().unwrap().iter().all(|other| other.id != members[0].id));
        assert_eq!(value(clone, &person(clone, "alice"), "hers"), VALUE);
        assert!(clone.store().unwrap().is_clone_of(&token.store().unwrap()));
        whole(clone);
        let again = clone.clone_of(&token, "far");
        assert_eq!(again, Err(Error::ActionProhibited));
        // Everything is queued for the clone's future members. Destroyed records stay destroyed.
        let store = clone.store().unwrap();
        assert_eq!(store.pending().unwrap(), store.summary().unwrap().1);
    }
    assert_eq!(row(&direct, doomed).record.header.kind, Kind::Gone);
    let merge = site.restore_as(&direct, &file, What::Whole, terms(Cluster::Merge)).unwrap();
    assert_eq!((merge.objects, merge.merged.destroyed), (0, 1));
    // Later writes in the original cluster are not merged into the clone.
    token.modify(access(&alice), hers, named("renamed")).unwrap();
    let file = site.back_up(&token);
    let merge = site.restore_as(&direct, &file, What::Whole, terms(Cluster::Merge)).unwrap();
    assert_eq!((merge.objects, merge.merged.unknown > 0), (0, true), "{merge:?}");
    assert_eq!(sees(&direct, &person(&direct, "alice"), "renamed"), 0);
}

#[test]
fn members_know_each_others_backups_and_who_leaves_does_not() {
    let site = Site::new();
    let token = site.house.process();
    let before = site.back_up(&token);
    founded(&token);
    let folder = tempfile::tempdir().unwrap();
    let second = joined(&token, &folder);
    tell(&second, &token);
    let his = site.back_up(&second);
    let makers = |token: &Token| {
        let listed = token.list_backups(site.folder.path(), &mut quiet()).unwrap();
        [&before, &his].map(|file| listed.iter().find(|one| one.path == **file).unwrap().maker.unwrap())
    };
    assert_eq!((makers(&token), makers(&second)), ([Maker::Own; 2], [Maker::Own; 2]));
    let (_folder, config) = elsewhere();
    let clone = Token::new(config);
    clone.clone_of(&token, "far").unwrap();
    assert!(makers(&clone).iter().all(|maker| *maker != Maker::Own));
    // An officer removes the second host, which continues standalone.
    let id = second.member_id().unwrap().unwrap();
    token.remove_member(access(&officer(&token)), id).unwrap();
    tell(&token, &second);
    assert_eq!(makers(&token), [Maker::Own, Maker::Clone]);
    assert_eq!(makers(&second)[1], Maker::Own);
    assert_ne!(makers(&second)[0], Maker::Own);
}

#[test]
fn a_merge_brings_keys_of_before_a_new_password() {
    let site = Site::new();
    let token = site.house.process();
    let alice = person(&token, "alice");
    let early = insert(&token, access(&alice), key("early", true)).unwrap();
    let file = site.back_up(&token);
    let alice = token.set_pin(access(&alice), b"pw-alice", b"pw-alice").unwrap().expect("new keys");
    token.destroy(access(&alice), early).unwrap();
    founded(&token);
    let all = Terms { unknown: true, ..terms(Cluster::Merge) };
    let restored = site.restore_as(&token, &file, What::Whole, all).unwrap();
    assert_eq!((restored.objects, restored.left_out), (1, 0), "{restored:?}");
    assert_eq!(value(&token, &person(&token, "alice"), "early"), VALUE);
    whole(&token);
}
