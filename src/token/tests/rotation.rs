//! Tests of key rotation, suspension and validity dates: permissions, preserved attributes, and races with other
//! changes.

use super::*;
use strongroom_base::error::{Code, Error};
use strongroom_model::mechanism::{self, Params};
use strongroom_model::object::attribute::*;
use strongroom_model::object::template::CallerRole;
use strongroom_model::object::{Template, rules, validity, version};

fn log_in_user(token: &Token, name: &str) -> Arc<Login> {
    token.log_in(Role::User, Some(name), format!("pw-{name}").as_bytes()).unwrap()
}

/// Generates a P-256 key pair as C_GenerateKeyPair does, and returns the public and private handles.
pub(crate) fn generate_key_pair(token: &Token, login: &Arc<Login>, label: &str) -> (Handle, Handle) {
    let curve = strongroom_crypto::Curve::P256.oid_der().to_vec();
    generate_pair_of_type(token, login, label, CKK_EC, vec![(CKA_EC_PARAMS, Value::Bytes(curve))])
}

fn generate_pair_of_type(
    token: &Token,
    login: &Arc<Login>,
    label: &str,
    key_type: u64,
    domain_parameters: Template,
) -> (Handle, Handle) {
    let row = mechanism::all().find(|row| row.keys == [key_type] && row.generate_pair.is_some()).unwrap();
    let common = || {
        vec![
            (CKA_TOKEN, Value::Bool(true)),
            (CKA_LABEL, Value::Bytes(label.as_bytes().to_vec())),
            (CKA_ID, Value::Bytes(vec![7])),
        ]
    };
    let public = [common(), domain_parameters].concat();
    let draft = |class, template| {
        ObjectBuilder::new(Origin::Generated, Some(class), Some(key_type), template, CallerRole::User)
            .unwrap()
    };
    let (public, private) = (draft(CKO_PUBLIC_KEY, public), draft(CKO_PRIVATE_KEY, common()));
    let (first, second) =
        (row.generate_pair.unwrap())(Params::None, public.attributes(), private.attributes()).unwrap();
    let objects = vec![public.complete(first).unwrap(), private.complete(second).unwrap()];
    let made = token
        .insert_all(read_write_access(login), objects, &|| PendingAuditEntry::of(Event::GeneratePair))
        .unwrap();
    (made[0], made[1])
}

fn load_object(token: &Token, login: &Arc<Login>, key: Handle) -> Object {
    token.object(read_write_access(login), key).unwrap().object().clone()
}

fn single_attribute_template(kind: u64, value: Value) -> Template {
    vec![(kind, value)]
}

fn read_audit_events(token: &Token, officer: &Arc<Login>, wanted: &[&str]) -> Vec<String> {
    let mut entries = Vec::new();
    let take = |entry: crate::audit::AuditEntry, _: &[u8]| {
        if wanted.contains(&entry.event.as_str()) {
            entries.push(format!("{} {} {:?}", entry.event, entry.objects.len(), entry.details));
        }
        true
    };
    token.read_audit_log(read_write_access(officer), 1, take).unwrap();
    entries
}

#[test]
fn rotation_replaces_the_active_version() {
    let fixture = TokenFixture::new();
    let (here, there) = (fixture.open_token(), fixture.open_token());
    let (alice, bob) = (log_in_user(&here, "alice"), log_in_user(&there, "bob"));
    let (public, private) = generate_key_pair(&here, &alice, "signing");
    here.share(read_write_access(&alice), private, &["bob"]).unwrap();
    let before = load_object(&here, &alice, private);
    let rotated = here.rotate(read_write_access(&alice), private).unwrap();
    assert_eq!(rotated.version, 2);
    // The new version takes over the label immediately, in other processes too.
    assert_eq!(
        there
            .find(
                read_write_access(&bob),
                &[label_template("signing"), vec![(CKA_CLASS, Value::Ulong(CKO_PRIVATE_KEY))]].concat()
            )
            .unwrap()
            .len(),
        1
    );
    let found = here.find(read_write_access(&alice), &label_template("signing")).unwrap();
    assert_eq!(found.len(), 2);
    assert!(found.contains(&rotated.key) && found.contains(&rotated.public.unwrap()));
    let (old, new) = (load_object(&here, &alice, private), load_object(&here, &alice, rotated.key));
    assert_eq!((old.bytes(CKA_LABEL), old.bytes(CKA_ID)), (&b"signing.v1"[..], &b"\x07.v1"[..]));
    assert_eq!(load_object(&here, &alice, public).bytes(CKA_LABEL), b"signing.v1");
    for usage in [CKA_SIGN, CKA_SIGN_RECOVER, CKA_ENCRYPT, CKA_WRAP] {
        assert!(!old.flag(usage));
    }
    assert!(old.flag(CKA_DERIVE) && new.flag(CKA_SIGN) && new.flag(CKA_DERIVE));
    let old_public = load_object(&here, &alice, public);
    assert!(old_public.flag(CKA_VERIFY) && !old_public.flag(CKA_ENCRYPT));
    // Only the key material is new. All other attributes are unchanged, including the CKA_ID of both keys.
    let new_public = load_object(&here, &alice, rotated.public.unwrap());
    assert_ne!(new.material_for_test(CKA_VALUE), before.material_for_test(CKA_VALUE));
    assert_eq!(new.bytes(CKA_PUBLIC_KEY_INFO), new_public.bytes(CKA_PUBLIC_KEY_INFO));
    assert_eq!((new.bytes(CKA_ID), new_public.bytes(CKA_ID)), (&[7][..], &[7][..]));
    let own = [
        CKA_UNIQUE_ID,
        CKA_ID,
        CKA_VALUE,
        CKA_EC_POINT,
        CKA_PUBLIC_KEY_INFO,
        CKA_STRONGROOM_MADE_AT,
        CKA_STRONGROOM_SERIES,
        CKA_STRONGROOM_VERSION,
    ];
    for (kind, value) in before.attributes().into_iter().filter(|(kind, _)| !own.contains(kind)) {
        assert_eq!(new.get(kind), Some(value), "{:?}", attribute_name(kind));
    }
    assert_eq!(
        new.attributes().len(),
        before.attributes().len() + 3,
        "and version, series, and what made it"
    );
    // Bob, with whom the key was shared, can see both its old and its new version.
    let found = there.find(read_write_access(&bob), &Vec::new()).unwrap();
    let labels: Vec<_> = found
        .iter()
        .map(|key| there.object(read_write_access(&bob), *key).unwrap())
        .filter(|key| key.class() == CKO_PRIVATE_KEY)
        .map(|key| (key.object().bytes(CKA_LABEL).to_vec(), key.has_usage(CKA_SIGN)))
        .collect();
    assert!(
        labels.contains(&(b"signing".to_vec(), true)) && labels.contains(&(b"signing.v1".to_vec(), false))
    );
    // Rotate the key a second time.
    let third = here.rotate(read_write_access(&alice), rotated.key).unwrap();
    assert_eq!(third.version, 3);
    assert_eq!(
        here.key_version_handles(read_write_access(&alice), private).unwrap(),
        [private, rotated.key, third.key]
    );
    assert_eq!(here.key_version_handles(read_write_access(&alice), public).unwrap().len(), 3);
    let officer = here.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let entries = read_audit_events(&here, &officer, &["rotate"]);
    assert_eq!(entries.len(), 2);
    assert!(entries[0].starts_with("rotate 2 ") && entries[0].contains("\"version\": \"2\""), "{entries:?}");
    assert_eq!(read_audit_events(&here, &officer, &["share"]).len(), 3, "of each version");
    assert!(here.verify(&mut |_, _| {}).unwrap().faults.is_empty());
}

fn attribute_name(kind: u64) -> String {
    strongroom_model::object::template::attribute_label(kind)
}

#[test]
fn retired_version_cannot_regain_usages() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let handle = insert_object(&token, read_write_access(&alice), make_aes_key("secret", true)).unwrap();
    let next = token.rotate(read_write_access(&alice), handle).unwrap();
    assert!(next.public.is_none());
    for usage in [CKA_SIGN, CKA_ENCRYPT, CKA_WRAP, CKA_UNWRAP, CKA_DERIVE] {
        let refused = token
            .modify(read_write_access(&alice), handle, single_attribute_template(usage, Value::Bool(true)))
            .err();
        assert_eq!(refused, Some(Error::AttributeReadOnly), "{usage:#x}");
        let copied = token
            .copy(read_write_access(&alice), handle, single_attribute_template(usage, Value::Bool(true)))
            .err();
        assert_eq!(copied, Some(Error::AttributeReadOnly), "{usage:#x}");
    }
    for kind in [CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_VERSION, CKA_STRONGROOM_SERIES] {
        let value = if kind == CKA_STRONGROOM_SERIES { Value::Bytes(vec![]) } else { Value::Bool(false) };
        assert!(
            token.modify(read_write_access(&alice), handle, single_attribute_template(kind, value)).is_err()
        );
    }
    // A copy of a retired key version gains no usage flags, and does not count as a version of the original key.
    let (copy, note) = token.copy(read_write_access(&alice), handle, label_template("copy")).unwrap();
    let copy = token.insert_all(read_write_access(&alice), vec![copy], &|| note.clone()).unwrap()[0];
    let stored = load_object(&token, &alice, copy);
    assert!(!stored.flag(CKA_ENCRYPT) && stored.flag(CKA_DECRYPT) && version::is_retired(&stored));
    assert_eq!(token.key_version_handles(read_write_access(&alice), copy).unwrap(), [copy]);
    assert_eq!(token.key_version_handles(read_write_access(&alice), handle).unwrap(), [handle, next.key]);
    // The owner can remove a retired version's remaining usages and change its label, but cannot rotate it again.
    token
        .modify(read_write_access(&alice), handle, single_attribute_template(CKA_DECRYPT, Value::Bool(false)))
        .unwrap();
    token.modify(read_write_access(&alice), handle, label_template("old")).unwrap();
    assert_eq!(token.rotate(read_write_access(&alice), handle).err(), Some(Error::ActionProhibited));
    let (template, caller_role) =
        (single_attribute_template(CKA_STRONGROOM_RETIRED, Value::Bool(true)), CallerRole::User);
    let made =
        ObjectBuilder::new(Origin::Created, Some(CKO_SECRET_KEY), Some(CKK_AES), template, caller_role);
    assert_eq!(made.err(), Some(Error::AttributeReadOnly));
}

#[test]
fn invalid_rotations_are_rejected() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (alice, bob) = (log_in_user(&token, "alice"), log_in_user(&token, "bob"));
    let (public, private) = generate_key_pair(&token, &alice, "pair");
    token.share(read_write_access(&alice), private, &["bob"]).unwrap();
    assert_eq!(token.rotate(read_write_access(&bob), private).err(), Some(Error::ActionProhibited));
    assert_eq!(token.rotate(read_write_access(&alice), public).err(), Some(Error::KeyTypeInconsistent));
    let reader = Access { write: false, ..read_write_access(&alice) };
    assert_eq!(token.rotate(reader, private).err(), Some(Error::SessionReadOnly));
    let mut session_key = make_aes_key("session", true);
    session_key.set(CKA_TOKEN, Value::Bool(false));
    let session_key = insert_object(&token, read_write_access(&alice), session_key).unwrap();
    assert_eq!(token.rotate(read_write_access(&alice), session_key).err(), Some(Error::ActionProhibited));
    // A key with CKA_MODIFIABLE false can still be rotated, because only ownership decides who may rotate a key.
    let mut fixed = make_aes_key("fixed", true);
    fixed.set(CKA_MODIFIABLE, Value::Bool(false));
    let fixed = insert_object(&token, read_write_access(&alice), fixed).unwrap();
    assert_eq!(token.rotate(read_write_access(&alice), fixed).unwrap().version, 2);
}

#[test]
fn rotation_creates_a_missing_public_key() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (alice, bob) = (log_in_user(&token, "alice"), log_in_user(&token, "bob"));
    let (public, private) = generate_key_pair(&token, &alice, "pair");
    token.destroy(read_write_access(&alice), public).unwrap();
    let rotated = token.rotate(read_write_access(&alice), private).unwrap();
    let made = load_object(&token, &alice, rotated.public.unwrap());
    assert!(made.flag(CKA_VERIFY) && !made.is_private() && made.bytes(CKA_LABEL) == b"pair");
    // The public key is transferred together with the private key.
    token.transfer(read_write_access(&alice), rotated.key, "bob").unwrap();
    let his = token.rotate(read_write_access(&bob), rotated.key).unwrap();
    assert!(version::is_retired(&load_object(&token, &alice, rotated.public.unwrap())));
    let owner =
        token.attributes(read_write_access(&bob), his.public.unwrap(), &[CKA_STRONGROOM_OWNER]).unwrap();
    assert_eq!(owner[0], Ok(Value::Bytes(b"bob".to_vec())));
    for handle in [his.key, his.public.unwrap()] {
        assert_eq!(version::number(&load_object(&token, &bob, handle)), 3, "a pair has one number");
    }
}

#[test]
fn concurrent_rotations_leave_one_active_version() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = log_in_user(&token, "alice");
    generate_key_pair(&token, &alice, "pair");
    let rotate = || {
        let token = fixture.open_token();
        let alice = log_in_user(&token, "alice");
        let private =
            [label_template("pair"), single_attribute_template(CKA_CLASS, Value::Ulong(CKO_PRIVATE_KEY))]
                .concat();
        let found = token.find(read_write_access(&alice), &private).unwrap()[0];
        token.rotate(read_write_access(&alice), found).map(|rotated| rotated.version)
    };
    for round in 0..4 {
        let results: Vec<_> = std::thread::scope(|scope| {
            let all: Vec<_> = (0..3).map(|_| scope.spawn(rotate)).collect();
            all.into_iter().map(|one| one.join().unwrap()).collect()
        });
        assert!(results.iter().any(Result::is_ok), "round {round}: {results:?}");
        for result in &results {
            assert!(matches!(Code::of_result(result), None | Some(Code::ActionProhibited)), "{result:?}");
        }
        assert_eq!(
            token.find(read_write_access(&alice), &label_template("pair")).unwrap().len(),
            2,
            "round {round}"
        );
    }
    assert!(token.verify(&mut |_, _| {}).unwrap().faults.is_empty());
}

#[test]
fn suspended_key_cannot_be_used() {
    let fixture = TokenFixture::new();
    let (here, there) = (fixture.open_token(), fixture.open_token());
    let (alice, bob) = (log_in_user(&here, "alice"), log_in_user(&there, "bob"));
    let mut fixed = make_aes_key("key", true);
    fixed.set(CKA_MODIFIABLE, Value::Bool(false));
    let handle = insert_object(&here, read_write_access(&alice), fixed).unwrap();
    here.share(read_write_access(&alice), handle, &["bob"]).unwrap();
    let his = there.find(read_write_access(&bob), &label_template("key")).unwrap()[0];
    let (generation, used) = (there.key_cache_generation(), there.key(read_write_access(&bob), his).unwrap());
    let suspended = |value| single_attribute_template(CKA_STRONGROOM_SUSPENDED, Value::Bool(value));
    assert_eq!(there.modify(read_write_access(&bob), his, suspended(true)), Err(Error::ActionProhibited));
    here.modify(read_write_access(&alice), handle, suspended(true)).unwrap();
    let refused = Some(Error::KeyFunctionNotPermitted);
    assert_eq!(here.key(read_write_access(&alice), handle).err(), refused);
    std::thread::sleep(Duration::from_millis(100));
    assert!(!there.is_cached_key_valid(&used, generation));
    assert_eq!(there.key(read_write_access(&bob), his).err(), refused);
    assert_eq!(there.find(read_write_access(&bob), &label_template("key")).unwrap(), [his], "it is seen");
    assert_eq!(here.copy(read_write_access(&alice), handle, Vec::new()).err(), Some(Error::ActionProhibited));
    here.modify(read_write_access(&alice), handle, suspended(true)).unwrap();
    here.modify(read_write_access(&alice), handle, suspended(false)).unwrap();
    assert!(here.key(read_write_access(&alice), handle).is_ok());
    there.refresh_cache(&there.store().unwrap()).unwrap();
    assert!(there.key(read_write_access(&bob), his).is_ok());
    let twice = [suspended(true), suspended(false)].concat();
    assert_eq!(here.modify(read_write_access(&alice), handle, twice), Err(Error::TemplateInconsistent));
    let officer = here.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    assert_eq!(read_audit_events(&here, &officer, &["suspend", "resume"]), ["suspend 1 {}", "resume 1 {}"]);
    // A session key can be suspended too, but an object that is not a key cannot.
    let mut session_key = make_aes_key("session", false);
    session_key.set(CKA_TOKEN, Value::Bool(false));
    let session_key = insert_object(&here, read_write_access(&alice), session_key).unwrap();
    here.modify(read_write_access(&alice), session_key, suspended(true)).unwrap();
    assert_eq!(here.key(read_write_access(&alice), session_key).err(), refused);
    let note = Object::new(vec![(CKA_CLASS, Value::Ulong(CKO_DATA)), (CKA_TOKEN, Value::Bool(true))]);
    let note = insert_object(&here, read_write_access(&alice), note).unwrap();
    assert_eq!(
        here.modify(read_write_access(&alice), note, suspended(true)),
        Err(Error::AttributeTypeInvalid)
    );
}

#[test]
fn validity_dates_are_validated_and_audited() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let handle = insert_object(&token, read_write_access(&alice), make_aes_key("key", true)).unwrap();
    let date = |kind, text: &[u8; 8]| (kind, Value::Date(Some(*text)));
    let change = |changes| token.modify(read_write_access(&alice), handle, changes);
    change(vec![date(CKA_START_DATE, b"29300101"), date(CKA_END_DATE, b"29301231")]).unwrap();
    assert_eq!(change(vec![date(CKA_START_DATE, b"29310101")]), Err(Error::TemplateInconsistent));
    assert_eq!(change(vec![date(CKA_END_DATE, b"29300231")]), Err(Error::AttributeValueInvalid));
    let stored = load_object(&token, &alice, handle);
    assert_eq!(rules::read(&stored, CKA_END_DATE), Ok(Value::Date(Some(*b"29301231"))));
    let next = token.rotate(read_write_access(&alice), handle).unwrap();
    assert_eq!(load_object(&token, &alice, next.key).get(CKA_END_DATE), stored.get(CKA_END_DATE));
    let template = vec![date(CKA_START_DATE, b"29310101"), date(CKA_END_DATE, b"29300101")];
    let made = ObjectBuilder::new(
        Origin::Generated,
        Some(CKO_SECRET_KEY),
        Some(CKK_AES),
        template,
        CallerRole::User,
    );
    assert_eq!(made.err(), Some(Error::TemplateInconsistent));
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let entries = [r#"validity 1 {"from": "29300101", "until": "29301231"}"#];
    assert_eq!(read_audit_events(&token, &officer, &["validity", "modify"]), entries);
}

#[test]
fn data_key_is_replaced_at_next_change_after_grantee_is_deleted() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (alice, bob) = (log_in_user(&token, "alice"), log_in_user(&token, "bob"));
    let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let handle = insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    token.share(read_write_access(&alice), handle, &["bob", "user"]).unwrap();
    let store = token.store().unwrap();
    let id = token.resolve_handle(read_write_access(&alice), handle).unwrap().0.unwrap().header.id;
    let kept = bob.keys.open_data_key(id, bob.user, &store.load_key(id, bob.user).unwrap().unwrap()).unwrap();
    let opens = || {
        let record = store.load(strongroom_store::RecordKind::Object, id).unwrap().unwrap();
        store.decrypt_body(&record, strongroom_store::BodyKey::Data(&kept)).is_ok()
    };
    token.delete_user(read_write_access(&officer), "bob", false).unwrap();
    assert!(opens(), "nobody but the owner can seal it anew");
    token.modify(read_write_access(&alice), handle, label_template("renamed")).unwrap();
    assert!(!opens());
    let user = log_in_user(&token, "user");
    assert_eq!(
        token.find(read_write_access(&user), &label_template("renamed")).unwrap(),
        [handle],
        "the others keep it"
    );
    let version = token.resolve_handle(read_write_access(&alice), handle).unwrap().0.unwrap().header.version;
    assert!(
        !store.write(|change| change.has_term(id, alice.user, &grantee_removed_term())).unwrap(),
        "{version}"
    );
    assert!(token.verify(&mut |_, _| {}).unwrap().faults.is_empty());
}

fn grantee_removed_term() -> strongroom_store::IndexTerm {
    crate::objects::sharing::rekey_required_term()
}

/// Races a rotation against another change to the same key, in separate processes. The two are serialised, each is
/// atomic, and at most one key ends up with the label.
#[test]
fn rotation_is_atomic_with_concurrent_changes() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (alice, bob) = (log_in_user(&token, "alice"), log_in_user(&token, "bob"));
    type ConcurrentChange = fn(&Token, &Arc<Login>, Handle) -> Result<()>;
    let others: [(&str, ConcurrentChange); 4] = [
        ("share", |token, alice, key| token.share(read_write_access(alice), key, &["bob"])),
        ("transfer", |token, alice, key| token.transfer(read_write_access(alice), key, "bob")),
        ("destroy", |token, alice, key| token.destroy(read_write_access(alice), key)),
        ("suspend", |token, alice, key| {
            token.modify(
                read_write_access(alice),
                key,
                single_attribute_template(CKA_STRONGROOM_SUSPENDED, Value::Bool(true)),
            )
        }),
    ];
    let private = |label: &str| {
        [label_template(label), single_attribute_template(CKA_CLASS, Value::Ulong(CKO_PRIVATE_KEY))].concat()
    };
    for round in 0..5 {
        for (what, other) in others {
            let label = format!("{what}-{round}");
            generate_key_pair(&token, &alice, &label);
            let start = std::sync::Barrier::new(2);
            let in_a_process = |f: ConcurrentChange| {
                let token = fixture.open_token();
                let alice = log_in_user(&token, "alice");
                let key = token.find(read_write_access(&alice), &private(&label)).unwrap()[0];
                start.wait();
                f(&token, &alice, key)
            };
            let (rotated, changed) = std::thread::scope(|scope| {
                let rotating = scope.spawn(|| {
                    in_a_process(|token, alice, key| token.rotate(read_write_access(alice), key).map(drop))
                });
                let changing = scope.spawn(|| in_a_process(other));
                (rotating.join().unwrap(), changing.join().unwrap())
            });
            assert_eq!(changed, Ok(()), "{label}");
            let gone = matches!(what, "transfer" | "destroy");
            assert!(
                rotated == Ok(()) || gone && rotated == Err(Error::ObjectHandleInvalid),
                "{label}: {rotated:?}"
            );
            let hers = token.find(read_write_access(&alice), &private(&label)).unwrap();
            let his = token.find(read_write_access(&bob), &private(&label)).unwrap();
            match (what, rotated) {
                ("destroy", Err(_)) => assert_eq!((hers.len(), his.len()), (0, 0), "{label}"),
                // If the rotation ran first, the handle refers to the retired version, and only that version is
                // transferred. Either way, exactly one key has the label.
                ("transfer", _) => assert_eq!(hers.len() + his.len(), 1, "{label}"),
                ("share", _) => assert!(hers.len() == 1 && his.len() <= 1, "{label}"),
                _ => assert_eq!((hers.len(), his.len()), (1, 0), "{label}"),
            }
            for key in hers {
                assert!(!version::is_retired(&load_object(&token, &alice, key)), "{label}");
            }
        }
    }
    assert!(token.verify(&mut |_, _| {}).unwrap().faults.is_empty());
}

#[test]
fn retirement_keeps_the_key_rules_for_every_set_of_usages() {
    let usages = [CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY, CKA_WRAP, CKA_UNWRAP, CKA_DERIVE];
    let today = validity::day(b"20270101").unwrap();
    for key_type in [CKK_AES, CKK_GENERIC_SECRET] {
        for set in 0..1 << usages.len() {
            let mut key = make_aes_key("k", true);
            key.set(CKA_KEY_TYPE, Value::Ulong(key_type));
            key.set(CKA_SENSITIVE, Value::Bool(true));
            for (bit, usage) in usages.iter().enumerate() {
                key.set(*usage, Value::Bool(set >> bit & 1 == 1));
            }
            let retired = strongroom_model::object::version::retire(&key);
            let verdict = crate::policy::attacks::check_attribute_change(Default::default(), &key, &retired);
            assert!(verdict.is_ok(), "type {key_type}, usages {set:07b}");
            let period = validity::Validity::of(&retired);
            let permits = |usage| {
                retired.flag(usage) && period.is_none_or(|period| period.check_usage_on(usage, today).is_ok())
            };
            assert_eq!(
                [CKA_WRAP, CKA_DERIVE].map(permits),
                [false, key.flag(CKA_DERIVE)],
                "type {key_type}, usages {set:07b}"
            );
        }
    }
}

#[test]
fn retired_version_still_derives_after_its_grace_period() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let access = read_write_access(&alice);
    let (_, private) = generate_key_pair(&token, &alice, "pair");
    token.prepare_rotation(access, private).unwrap();
    token.finish_rotation(access, private).unwrap();
    let period = token.object(access, private).unwrap().validity().unwrap();
    let later = validity::day(b"29990101").unwrap();
    assert_eq!(period.check_usage_on(CKA_DERIVE, later), Ok(()));
    assert_eq!(period.check_usage_on(CKA_SIGN, later), Err(validity::ValidityError::Expired));
}

#[test]
fn diffie_hellman_pair_is_rotated_with_or_without_its_public_key() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let access = read_write_access(&alice);
    let prime = strongroom_crypto::dh::groups::all()[0].to_vec();
    let group = vec![(CKA_PRIME, Value::Bytes(prime.clone())), (CKA_BASE, Value::Bytes(vec![2]))];
    let (public, private) = generate_pair_of_type(&token, &alice, "dh", CKK_DH, group);
    let second = token.rotate(access, private).unwrap();
    assert!(version::is_retired(&load_object(&token, &alice, public)));
    token.destroy(access, second.public.unwrap()).unwrap();
    let third = token.rotate(access, second.key).unwrap();
    assert_eq!(load_object(&token, &alice, third.public.unwrap()).bytes(CKA_PRIME), &prime[..]);
}

#[test]
fn diffie_hellman_key_with_a_short_private_value_is_rotated() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let access = read_write_access(&alice);
    let prime = strongroom_crypto::dh::groups::all()[0].to_vec();
    let group = vec![(CKA_PRIME, Value::Bytes(prime)), (CKA_BASE, Value::Bytes(vec![2]))];
    let (_, private) = generate_pair_of_type(&token, &alice, "dh", CKK_DH, group);
    let mut short = load_object(&token, &alice, private);
    short.set(CKA_VALUE_BITS, Value::Ulong(223));
    token.destroy(access, private).unwrap();
    token.rotate(access, insert_object(&token, access, short).unwrap()).unwrap();
}

#[test]
fn successor_of_a_retired_key_that_only_unwraps_does_not_sign() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let access = read_write_access(&alice);
    let (_, generated) = generate_key_pair(&token, &alice, "transport");
    let mut key = load_object(&token, &alice, generated);
    for usage in [CKA_SIGN, CKA_DECRYPT, CKA_DERIVE, CKA_UNWRAP] {
        key.set(usage, Value::Bool(usage == CKA_UNWRAP));
    }
    token.destroy(access, generated).unwrap();
    let first = insert_object(&token, access, key).unwrap();
    let second = token.rotate(access, first).unwrap();
    token.destroy(access, second.key).unwrap();
    let third = load_object(&token, &alice, token.rotate(access, first).unwrap().key);
    assert!(third.flag(CKA_UNWRAP) && !third.flag(CKA_SIGN));
}

#[test]
fn key_with_a_stored_empty_list_of_approvers_rotates() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = log_in_user(&token, "alice");
    let access = read_write_access(&alice);
    let mut key = make_aes_key("k", true);
    key.set(CKA_STRONGROOM_APPROVERS, Value::Bytes(Vec::new()));
    let next = token.rotate(access, insert_object(&token, access, key).unwrap()).unwrap();
    assert!(load_object(&token, &alice, next.key).get(CKA_STRONGROOM_APPROVERS).is_none());
}
