//! Tests of restoring a cluster member's backup as a new, separate cluster (a clone), and of backups exchanged between
//! such clusters.

use super::*;
use crate::backup::restore::BackupInput;
use crate::backup::tests::site::Site;
use strongroom_model::object::Value;
use strongroom_model::object::attribute::{CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_SUSPENDED};

#[test]
fn clone_backup_restores_over_token_with_same_epoch_number() {
    let fixture = BackupFixture::new();
    let (token, other) = (fixture.token_fixture.open_token(), fixture.token_fixture.open_token());
    create_cluster(&token);
    let (_directory, config) = create_empty_host();
    let clone = Token::new(config);
    clone.create_as_clone_of(&token, "far").unwrap();
    // The token and its copy each rotate their cluster keys, so both have a key generation (epoch) numbered 2, with
    // different secrets.
    rotate_epoch(&token);
    rotate_epoch(&clone);
    let there = log_in_user(&clone, "alice");
    for private in [true, false] {
        let label = if private { "hers" } else { "open" };
        insert_object(&clone, read_write_access(&there), make_aes_key(label, private)).unwrap();
    }
    let file = fixture.back_up(&clone);
    log_in_user(&other, "alice");
    fixture
        .restore_with_options(
            &token,
            &file,
            RestoreScope::Whole,
            RestoreOptions { force: true, ..restore_options_for(ClusterRestoreMode::New) },
        )
        .unwrap();
    // The restored data can be decrypted by the process that restored it, by a process that already had the file open,
    // and by a new process.
    for token in [&token, &other, &fixture.token_fixture.open_token()] {
        let alice = log_in_user(token, "alice");
        assert_eq!(
            [read_key_value(token, &alice, "hers"), read_key_value(token, &alice, "open")],
            [TEST_KEY_VALUE, TEST_KEY_VALUE]
        );
        assert_intact(token);
    }
}

#[test]
fn restoring_member_backup_requires_merge_or_new_cluster() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    create_cluster(&token);
    let alice = log_in_user(&token, "alice");
    insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    let file = fixture.back_up(&token);
    assert_eq!(fixture.read(&file).unwrap().counts.members, 1);
    let (_directory, config) = create_empty_host();
    let there = Token::new(config);
    for mode in [ClusterRestoreMode::Unspecified, ClusterRestoreMode::Merge] {
        for scope in [RestoreScope::Whole, RestoreScope::User("alice")] {
            let refused = fixture.restore_with_options(&there, &file, scope, restore_options_for(mode));
            assert_eq!(refused.err(), Some(Error::ActionProhibited), "{mode:?} {scope:?}");
        }
    }
    assert!(!there.path().exists());
    fixture
        .restore_with_options(
            &there,
            &file,
            RestoreScope::Whole,
            restore_options_for(ClusterRestoreMode::New),
        )
        .unwrap();
    let alone = |token: &Token| {
        assert_eq!((token.members().unwrap().len(), token.member_id().unwrap()), (0, None));
        assert_eq!(token.store().unwrap().position().unwrap(), Default::default());
        assert_eq!(read_key_value(token, &log_in_user(token, "alice"), "hers"), TEST_KEY_VALUE);
        assert_intact(token);
    };
    alone(&there);
    assert_ne!(there.host_identity().unwrap().unwrap().id, token.host_identity().unwrap().unwrap().id);
    create_cluster(&there);
    assert_eq!(there.members().unwrap().len(), 1);
    // Restoring a backup over a cluster member in `New` mode removes the host from its cluster, and gives it a new
    // identity.
    let was = token.host_identity().unwrap().unwrap().id;
    let partly = fixture.restore_with_options(
        &token,
        &file,
        RestoreScope::User("alice"),
        restore_options_for(ClusterRestoreMode::New),
    );
    assert_eq!(partly.err(), Some(Error::ArgumentsBad));
    fixture
        .restore_with_options(
            &token,
            &file,
            RestoreScope::Whole,
            restore_options_for(ClusterRestoreMode::New),
        )
        .unwrap();
    alone(&token);
    assert_eq!(token.store().unwrap().count_unreplicated().unwrap(), 0);
    let store = token.store().unwrap();
    assert_eq!(token.write_replicated_changes(&store, was, |_| Ok(())), Err(Error::TokenNotRecognized));
    assert_ne!(token.host_identity().unwrap().unwrap().id, was);
    // Merging a backup is rejected for a token that is not in a cluster.
    let merge = fixture.restore_with_options(
        &token,
        &file,
        RestoreScope::Whole,
        restore_options_for(ClusterRestoreMode::Merge),
    );
    assert_eq!(merge.err(), Some(Error::ActionProhibited));
    // A standalone token also rejects a cluster member's backup, unless the options say to start a new cluster.
    let unspecified = fixture.restore_with_options(
        &token,
        &file,
        RestoreScope::Whole,
        RestoreOptions { force: true, ..RestoreOptions::default() },
    );
    assert_eq!(unspecified.err(), Some(Error::ActionProhibited));
    let left = load_record_row(&token, token.id().unwrap());
    assert_eq!(left.record.header.kind, RecordKind::Token);
}

#[test]
fn clone_has_all_records_and_separate_membership() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    create_cluster(&token);
    let alice = log_in_user(&token, "alice");
    let hers = insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    insert_object(&token, read_write_access(&alice), make_aes_key("doomed", true)).unwrap();
    let doomed = find_object_id(&token, &alice, "doomed");
    let file = fixture.back_up(&token);
    let handle = token.find(read_write_access(&alice), &label_template("doomed")).unwrap()[0];
    token.destroy(read_write_access(&alice), handle).unwrap();
    let (_one, config) = create_empty_host();
    let direct = Token::new(config);
    direct.create_as_clone_of(&token, "far").unwrap();
    let (_two, config) = create_empty_host();
    let of_backup = Token::new(config);
    of_backup
        .clone_from_backup(
            BackupInput { path: &file, secrets: &fixture.secrets },
            "farther",
            None,
            &mut ignore_progress(),
        )
        .unwrap();
    for (clone, name) in [(&direct, "far"), (&of_backup, "farther")] {
        let members = clone.members().unwrap();
        assert_eq!(members.iter().map(|member| &*member.name).collect::<Vec<_>>(), [name]);
        assert_eq!(clone.member_id().unwrap(), Some(members[0].id));
        assert!(token.members().unwrap().iter().all(|other| other.id != members[0].id));
        assert_eq!(read_key_value(clone, &log_in_user(clone, "alice"), "hers"), TEST_KEY_VALUE);
        assert!(clone.store().unwrap().is_clone_of(&token.store().unwrap()));
        assert_intact(clone);
        let again = clone.create_as_clone_of(&token, "far");
        assert_eq!(again, Err(Error::ActionProhibited));
        // All of the cloned token's records are queued for replication to the future members of its cluster.
        let store = clone.store().unwrap();
        assert_eq!(store.count_unreplicated().unwrap(), store.digest_summary().unwrap().1);
    }
    assert_eq!(load_record_row(&direct, doomed).record.header.kind, RecordKind::Gone);
    let merge = fixture
        .restore_with_options(
            &direct,
            &file,
            RestoreScope::Whole,
            restore_options_for(ClusterRestoreMode::Merge),
        )
        .unwrap();
    assert_eq!((merge.objects, merge.merged.destroyed), (0, 1));
    // Merging a later backup of the original cluster into its clone does not import the original's newer changes.
    token.modify(read_write_access(&alice), hers, label_template("renamed")).unwrap();
    let file = fixture.back_up(&token);
    let merge = fixture
        .restore_with_options(
            &direct,
            &file,
            RestoreScope::Whole,
            restore_options_for(ClusterRestoreMode::Merge),
        )
        .unwrap();
    assert_eq!((merge.objects, merge.merged.unknown > 0), (0, true), "{merge:?}");
    assert_eq!(count_by_label(&direct, &log_in_user(&direct, "alice"), "renamed"), 0);
}

#[test]
fn backup_counts_as_own_only_if_made_by_current_cluster_member() {
    let fixture = BackupFixture::new();
    let token = fixture.token_fixture.open_token();
    let before = fixture.back_up(&token);
    create_cluster(&token);
    let directory = tempfile::tempdir().unwrap();
    let second = add_member(&token, &directory);
    replicate_outbox(&second, &token);
    let second_backup = fixture.back_up(&second);
    let origins = |token: &Token| {
        let listed = token.list_backups(fixture.directory.path(), &mut ignore_progress()).unwrap();
        [&before, &second_backup]
            .map(|file| listed.iter().find(|one| one.path == **file).unwrap().origin.unwrap())
    };
    assert_eq!((origins(&token), origins(&second)), ([BackupOrigin::Own; 2], [BackupOrigin::Own; 2]));
    let (_directory, config) = create_empty_host();
    let clone = Token::new(config);
    clone.create_as_clone_of(&token, "far").unwrap();
    assert!(origins(&clone).iter().all(|origin| *origin != BackupOrigin::Own));
    // An officer removes the second host, which continues standalone.
    let id = second.member_id().unwrap().unwrap();
    token.remove_member(read_write_access(&log_in_officer(&token)), id).unwrap();
    replicate_outbox(&token, &second);
    assert_eq!(origins(&token), [BackupOrigin::Own, BackupOrigin::Clone]);
    assert_eq!(origins(&second)[1], BackupOrigin::Own);
    assert_ne!(origins(&second)[0], BackupOrigin::Own);
}

#[test]
fn officer_imports_no_lifted_restriction_from_a_clone() {
    let kinds = [CKA_STRONGROOM_SUSPENDED, CKA_STRONGROOM_AUDIT_USE];
    let restrict = |token: &Token, is_on: bool| {
        let alice = log_in_user(token, "alice");
        let key = token.find(read_write_access(&alice), &label_template("hers")).unwrap()[0];
        for kind in kinds {
            token.modify(read_write_access(&alice), key, vec![(kind, Value::Bool(is_on))]).unwrap();
        }
    };
    for route in ["--merge", "--with-unknown", "--only-key", "key replicate"] {
        let fixture = BackupFixture::new();
        let token = fixture.token_fixture.open_token();
        create_cluster(&token);
        let alice = log_in_user(&token, "alice");
        insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
        let id = find_object_id(&token, &alice, "hers");
        restrict(&token, true);
        let (_directory, config) = create_empty_host();
        let clone = Token::new(config);
        clone.create_as_clone_of(&token, "far").unwrap();
        restrict(&clone, false);
        if route == "key replicate" {
            let [there, here] = [&clone, &token].map(log_in_officer);
            clone
                .replicate_records(read_write_access(&there), &[id], &token, read_write_access(&here))
                .unwrap();
        } else {
            let (force, include_unknown) = (route == "--only-key", route == "--with-unknown");
            let scope = if force { RestoreScope::Key(id) } else { RestoreScope::Whole };
            let options =
                RestoreOptions { force, include_unknown, ..restore_options_for(ClusterRestoreMode::Merge) };
            fixture.restore_with_options(&token, &fixture.back_up(&clone), scope, options).unwrap();
        }
        let alice = log_in_user(&token, "alice");
        let handle = token.find(read_write_access(&alice), &label_template("hers")).unwrap()[0];
        let key = token.object(read_write_access(&alice), handle).unwrap();
        assert_eq!(kinds.map(|kind| key.object().flag(kind)), [true; 2], "{route}");
    }
}

#[test]
fn new_cluster_needs_force_to_discard_another_members_key() {
    let (fixture, directory) = (BackupFixture::new(), tempfile::tempdir().unwrap());
    let token = fixture.token_fixture.open_token();
    create_cluster(&token);
    let second = add_member(&token, &directory);
    let file = fixture.back_up(&token);
    let alice = log_in_user(&second, "alice");
    insert_object(&second, read_write_access(&alice), make_aes_key("later", true)).unwrap();
    replicate_outbox(&second, &token);
    for (force, error, keys) in [(false, Some(Error::ActionProhibited), 1), (true, None, 0)] {
        let options = RestoreOptions { force, ..restore_options_for(ClusterRestoreMode::New) };
        assert_eq!(fixture.restore_with_options(&token, &file, RestoreScope::Whole, options).err(), error);
        assert_eq!(count_by_label(&token, &log_in_user(&token, "alice"), "later"), keys);
    }
}

#[test]
fn a_key_that_the_cluster_has_destroyed_does_not_return_as_a_version_of_the_clone() {
    // If the clone has deleted the first version too, only that version was meant.
    for is_deleted_at_both in [false, true] {
        let (fixture, (_directory, config)) = (BackupFixture::new(), create_empty_host());
        let here = Site::with_key(&fixture, make_aes_key("k", true));
        create_cluster(&here.token);
        let there = here.clone_into(config);
        there.token.rotate_routinely(there.access(), there.key("k")).unwrap();
        here.token.destroy(here.access(), here.key("k")).unwrap();
        if is_deleted_at_both {
            there.token.destroy(there.access(), there.key("k.v1")).unwrap();
        }
        let file = fixture.back_up(&there.token);
        let merge = RestoreOptions {
            include_unknown: true,
            dry_run: true,
            ..restore_options_for(ClusterRestoreMode::Merge)
        };
        let merged = fixture.restore_with_options(&here.token, &file, RestoreScope::Whole, merge).unwrap();
        assert_eq!(
            (merged.objects, merged.merged.destroyed),
            if is_deleted_at_both { (1, 0) } else { (0, 2) }
        );
        assert_eq!(there.replicate_to(&here).is_ok(), is_deleted_at_both);
        let found = here.token.find(here.access(), &label_template("k")).unwrap();
        assert_eq!(found.len(), usize::from(is_deleted_at_both));
    }
}

#[test]
fn a_merge_names_the_keys_and_users_that_it_deletes() {
    let (fixture, (_directory, config)) = (BackupFixture::new(), create_empty_host());
    let here = Site::with_key(&fixture, make_aes_key("k", true));
    create_cluster(&here.token);
    let there = here.clone_into(config);
    let id = find_object_id(&here.token, &here.login, "k");
    there.token.destroy(there.access(), there.key("k")).unwrap();
    there.token.delete_user(read_write_access(&log_in_officer(&there.token)), "bob", true).unwrap();
    let file = fixture.back_up(&there.token);
    let bob = log_in_user(&here.token, "bob");
    insert_object(&here.token, read_write_access(&bob), make_aes_key("later", true)).unwrap();
    let later = find_object_id(&here.token, &bob, "later");
    for dry_run in [true, false] {
        let merge = RestoreOptions {
            include_unknown: true,
            dry_run,
            ..restore_options_for(ClusterRestoreMode::Merge)
        };
        let notices =
            fixture.restore_with_options(&here.token, &file, RestoreScope::Whole, merge).unwrap().notices;
        assert_eq!((notices.dropped, notices.dropped_users), (vec![id.to_string()], vec!["bob".to_owned()]));
        assert_eq!(notices.ownerless, [later.to_string()]);
    }
}

#[test]
fn a_replication_judges_a_destroyed_pair_by_its_private_half() {
    use crate::ImportOutcome::Imported;
    for keeps_private_key in [false, true] {
        let (fixture, (_directory, config)) = (BackupFixture::new(), create_empty_host());
        let here = Site::of(fixture.token_fixture.open_token());
        let (_, private) = crate::tests::rotation::generate_key_pair(&here.token, &here.login, "k");
        let there = here.clone_into(config);
        let find = |site: &Site, class| {
            let template =
                [label_template("k"), vec![(cryptoki_sys::CKA_CLASS, Value::Ulong(class))]].concat();
            site.token.find(site.access(), &template).unwrap()[0]
        };
        let classes = [cryptoki_sys::CKO_PUBLIC_KEY, cryptoki_sys::CKO_PRIVATE_KEY];
        for class in &classes[..if keeps_private_key { 1 } else { 2 }] {
            there.token.destroy(there.access(), find(&there, *class)).unwrap();
        }
        here.token.rotate_routinely(here.access(), private).unwrap();
        let new_pair = classes.map(|class| find(&here, class));
        let replication = here.token.replicate(here.access(), &new_pair, &there.token, there.access());
        let expected =
            if keeps_private_key { Ok(vec![Imported, Imported]) } else { Err(Error::ActionProhibited) };
        assert_eq!(replication.map(|done| done.outcomes), expected);
        let file = fixture.back_up(&here.token);
        let merge =
            RestoreOptions { include_unknown: true, ..restore_options_for(ClusterRestoreMode::Merge) };
        assert_eq!(
            fixture.restore_with_options(&there.token, &file, RestoreScope::Whole, merge).unwrap().objects,
            0
        );
    }
}

#[test]
fn a_merge_brings_a_public_key_exactly_if_it_brings_the_private_one() {
    use cryptoki_sys::{CKA_CLASS, CKO_PRIVATE_KEY, CKO_PUBLIC_KEY};
    let find = |site: &Site, label, class| {
        let template = [label_template(label), vec![(CKA_CLASS, Value::Ulong(class))]].concat();
        site.token.find(site.access(), &template).unwrap()
    };
    let destroy =
        |site: &Site, label, class| site.token.destroy(site.access(), find(site, label, class)[0]).unwrap();
    let rotate = |site: &Site| {
        site.token.rotate_routinely(site.access(), find(site, "k", CKO_PRIVATE_KEY)[0]).unwrap()
    };
    for (lacks_first_version, keeps_private_key) in
        [(false, false), (false, true), (true, false), (true, true)]
    {
        let (fixture, (_directory, config)) = (BackupFixture::new(), create_empty_host());
        let here = Site::of(fixture.token_fixture.open_token());
        crate::tests::rotation::generate_key_pair(&here.token, &here.login, "k");
        create_cluster(&here.token);
        if lacks_first_version {
            rotate(&here);
            destroy(&here, "k.v1", CKO_PUBLIC_KEY);
            destroy(&here, "k.v1", CKO_PRIVATE_KEY);
        }
        let there = here.clone_into(config);
        destroy(&here, "k", CKO_PUBLIC_KEY);
        if !keeps_private_key {
            destroy(&here, "k", CKO_PRIVATE_KEY);
        }
        rotate(&there);
        let file = fixture.back_up(&there.token);
        let merge =
            RestoreOptions { include_unknown: true, ..restore_options_for(ClusterRestoreMode::Merge) };
        fixture.restore_with_options(&here.token, &file, RestoreScope::Whole, merge).unwrap();
        let found = [CKO_PUBLIC_KEY, CKO_PRIVATE_KEY].map(|class| find(&here, "k", class).len());
        assert_eq!(found, [usize::from(keeps_private_key); 2], "{lacks_first_version} {keeps_private_key}");
    }
}

#[test]
fn a_merge_does_not_delete_the_only_officer_who_can_log_in() {
    let (fixture, (_directory, config)) = (BackupFixture::new(), create_empty_host());
    let here = Site::with_key(&fixture, make_aes_key("k", true));
    create_cluster(&here.token);
    let there = here.clone_into(config).token;
    let officer = log_in_officer(&here.token);
    here.token.create_user(read_write_access(&officer), "spare", Role::Officer, b"pw-spare").unwrap();
    here.token.lock_user(read_write_access(&officer), "spare").unwrap();
    let first = log_in_officer(&there);
    there.create_user(read_write_access(&first), "heir", Role::Officer, b"pw-heir").unwrap();
    let heir = there.log_in(Role::Officer, Some("heir"), b"pw-heir").unwrap();
    there.delete_user(read_write_access(&heir), &first.name, false).unwrap();
    // The fixture backs up as an officer of that name.
    there.create_user(read_write_access(&heir), &first.name, Role::Officer, OFFICER_PIN).unwrap();
    let file = fixture.back_up(&there);
    let merge = RestoreOptions { include_unknown: true, ..restore_options_for(ClusterRestoreMode::Merge) };
    let merged = fixture.restore_with_options(&here.token, &file, RestoreScope::Whole, merge).unwrap();
    assert_eq!(merged.notices.dropped_users, [] as [String; 0]);
    log_in_officer(&here.token);
}
