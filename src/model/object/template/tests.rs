//! Tests that templates follow the attribute rules, and that no change weakens an object's protection.

use super::super::rules::valid_attributes;
use super::super::search;
use super::*;

fn secret(extra: Template) -> Template {
    let mut template = vec![
        (CKA_CLASS, Value::Ulong(CKO_SECRET_KEY)),
        (CKA_KEY_TYPE, Value::Ulong(CKK_AES)),
        (CKA_VALUE, Value::Secret([1; 16][..].into())),
    ];
    template.extend(extra);
    template
}

fn import_aes_key(extra: Template) -> Result<Object> {
    ObjectBuilder::new(Origin::Created, None, None, secret(extra), CallerRole::User)?.complete(vec![])
}

#[test]
fn imported_key_is_not_local_or_always_sensitive() {
    let key = import_aes_key(vec![]).unwrap();
    for (kind, expected) in [
        (CKA_PRIVATE, true),
        (CKA_SENSITIVE, true),
        (CKA_EXTRACTABLE, false),
        (CKA_LOCAL, false),
        (CKA_ALWAYS_SENSITIVE, false),
        (CKA_NEVER_EXTRACTABLE, false),
        (CKA_WRAP, false),
    ] {
        assert_eq!(key.flag(kind), expected, "{}", attribute_label(kind));
    }
}

#[test]
fn templates_are_validated_against_the_rules() {
    for (extra, error) in [
        ((CKA_LOCAL, Value::Bool(true)), Error::AttributeReadOnly),
        ((CKA_UNIQUE_ID, Value::Bytes(vec![1])), Error::AttributeReadOnly),
        ((CKA_MODULUS, Value::Bytes(vec![1])), Error::AttributeTypeInvalid),
        ((CKA_TRUSTED, Value::Bool(true)), Error::AttributeReadOnly),
        ((CKA_CLASS, Value::Ulong(CKO_SECRET_KEY)), Error::TemplateInconsistent),
    ] {
        assert_eq!(import_aes_key(vec![extra.clone()]).err(), Some(error), "{extra:?}");
    }
    let without = secret(vec![])[..2].to_vec();
    assert_eq!(
        ObjectBuilder::new(Origin::Created, None, None, without.clone(), CallerRole::User).err(),
        Some(Error::TemplateIncomplete)
    );
    assert!(
        ObjectBuilder::new(Origin::Generated, Some(CKO_SECRET_KEY), Some(CKK_AES), without, CallerRole::User)
            .is_ok()
    );
    assert_eq!(
        ObjectBuilder::new(
            Origin::Generated,
            Some(CKO_SECRET_KEY),
            Some(CKK_AES),
            secret(vec![]),
            CallerRole::User
        )
        .err(),
        Some(Error::TemplateInconsistent)
    );
    assert_eq!(
        ObjectBuilder::new(Origin::Generated, Some(CKO_PUBLIC_KEY), Some(CKK_AES), vec![], CallerRole::User)
            .err(),
        Some(Error::AttributeValueInvalid)
    );
}

#[test]
fn one_way_attributes_cannot_be_reverted() {
    let key = import_aes_key(vec![(CKA_EXTRACTABLE, Value::Bool(true)), (CKA_SENSITIVE, Value::Bool(false))])
        .unwrap();
    let safer = modify(
        &key,
        vec![(CKA_SENSITIVE, Value::Bool(true)), (CKA_EXTRACTABLE, Value::Bool(false))],
        CallerRole::User,
    )
    .unwrap();
    for back in [(CKA_SENSITIVE, Value::Bool(false)), (CKA_EXTRACTABLE, Value::Bool(true))] {
        assert_eq!(
            modify(&safer, vec![back.clone()], CallerRole::User).err(),
            Some(Error::AttributeReadOnly)
        );
        assert_eq!(copy(&safer, vec![back], CallerRole::User).err(), Some(Error::AttributeReadOnly));
    }
    assert_eq!(
        modify(&key, vec![(CKA_TOKEN, Value::Bool(true))], CallerRole::User).err(),
        Some(Error::AttributeReadOnly)
    );
    assert!(copy(&key, vec![(CKA_TOKEN, Value::Bool(true))], CallerRole::User).unwrap().is_token());
    assert_eq!(
        modify(&key, vec![(CKA_TRUSTED, Value::Bool(true))], CallerRole::User).err(),
        Some(Error::AttributeReadOnly)
    );
    assert!(modify(&key, vec![(CKA_TRUSTED, Value::Bool(true))], CallerRole::Officer).is_ok());
    let fixed =
        import_aes_key(vec![(CKA_MODIFIABLE, Value::Bool(false)), (CKA_COPYABLE, Value::Bool(false))])
            .unwrap();
    assert_eq!(modify(&fixed, vec![], CallerRole::User).err(), Some(Error::ActionProhibited));
    assert_eq!(copy(&fixed, vec![], CallerRole::User).err(), Some(Error::ActionProhibited));
}

#[test]
fn generated_key_is_local_and_always_sensitive() {
    let builder =
        ObjectBuilder::new(Origin::Generated, Some(CKO_SECRET_KEY), Some(CKK_AES), vec![], CallerRole::User)
            .unwrap();
    let key = builder.complete(vec![(CKA_VALUE, Value::Secret([1; 16][..].into()))]).unwrap();
    assert!(key.flag(CKA_LOCAL) && key.flag(CKA_ALWAYS_SENSITIVE) && key.flag(CKA_NEVER_EXTRACTABLE));
}

/// Every class and key type that callers can create, with the minimal template for C_CreateObject.
fn minimal_templates() -> Vec<(u64, Option<u64>, Template)> {
    let bytes = |kind| (kind, Value::Bytes(vec![1, 2, 3]));
    let secret = |kind| (kind, Value::Secret([1; 16][..].into()));
    let mut all = vec![
        (CKO_DATA, None, vec![]),
        (CKO_CERTIFICATE, None, vec![(CKA_CERTIFICATE_TYPE, Value::Ulong(CKC_X_509)), secret(CKA_VALUE)]),
        (CKO_PUBLIC_KEY, Some(CKK_RSA), vec![bytes(CKA_MODULUS), bytes(CKA_PUBLIC_EXPONENT)]),
        (CKO_PRIVATE_KEY, Some(CKK_RSA), vec![bytes(CKA_MODULUS), secret(CKA_PRIVATE_EXPONENT)]),
    ];
    for curve in [CKK_EC, CKK_EC_EDWARDS, CKK_EC_MONTGOMERY] {
        all.push((CKO_PUBLIC_KEY, Some(curve), vec![bytes(CKA_EC_PARAMS), bytes(CKA_EC_POINT)]));
        all.push((CKO_PRIVATE_KEY, Some(curve), vec![bytes(CKA_EC_PARAMS), secret(CKA_VALUE)]));
    }
    for key_type in [CKK_AES, CKK_GENERIC_SECRET].iter().chain(rules::HMAC_KEY_TYPES) {
        all.push((CKO_SECRET_KEY, Some(*key_type), vec![secret(CKA_VALUE)]));
    }
    for (class, key_type, template) in &mut all {
        template.insert(0, (CKA_CLASS, Value::Ulong(*class)));
        template.extend(key_type.map(|number| (CKA_KEY_TYPE, Value::Ulong(number))));
    }
    all
}

fn create(template: Template) -> Result<Object> {
    ObjectBuilder::new(Origin::Created, None, None, template, CallerRole::User)?.complete(vec![])
}

#[test]
fn required_attributes_are_necessary_and_sufficient() {
    for (class, key_type, template) in minimal_templates() {
        let object = create(template.clone()).unwrap_or_else(|e| panic!("{class} {key_type:?}: {e}"));
        for kind in valid_attributes(class, key_type) {
            let result = rules::read(&object, kind);
            let hidden = AttributeRules::of(&object).unwrap().find(kind).unwrap().has(rules::SECRET_MATERIAL);
            let expected = if hidden { Some(Error::AttributeSensitive) } else { None };
            assert_eq!(result.err(), expected, "{class} {key_type:?} {}", attribute_label(kind));
        }
        for left_out in 0..template.len() {
            let mut without = template.clone();
            let (kind, _) = without.remove(left_out);
            assert_eq!(
                create(without).err(),
                Some(Error::TemplateIncomplete),
                "{class} {key_type:?} {}",
                attribute_label(kind)
            );
        }
    }
}

/// Returns an arbitrary value of the right data type for an attribute.
fn sample_value_for(kind: AttributeType) -> Value {
    use super::super::AttributeShape;
    match attribute::shape(kind).unwrap() {
        AttributeShape::Bool => Value::Bool(true),
        // Every key starts at version 1, so another number is needed for the value to count as a change.
        AttributeShape::Ulong if kind == attribute::CKA_STRONGROOM_VERSION => Value::Ulong(9),
        AttributeShape::Ulong => Value::Ulong(1),
        AttributeShape::Bytes => Value::Bytes(vec![9]),
        AttributeShape::Secret => Value::Secret([9][..].into()),
        AttributeShape::Date => Value::Date(Some(*b"20300101")),
        AttributeShape::Mechanisms => Value::Mechanisms(vec![1]),
        AttributeShape::Template => Value::Template(vec![]),
    }
}

#[test]
fn caller_cannot_set_computed_attributes() {
    let derived = Origin::Derived { always_sensitive: true, never_extractable: true };
    let (mut computed, mut set_by_mechanism) = (0, 0);
    for (class, key_type, template) in minimal_templates() {
        let identity: Template =
            template.iter().filter(|(kind, _)| matches!(*kind, CKA_CLASS | CKA_KEY_TYPE)).cloned().collect();
        for rule in AttributeRules::new(class, key_type).unwrap().iter() {
            let context = format!("{class} {key_type:?} {}", attribute_label(rule.kind));
            let extra = (rule.kind, sample_value_for(rule.kind));
            if rule.has(rules::COMPUTED_BY_TOKEN) {
                computed += 1;
                let mut more = template.clone();
                more.push(extra.clone());
                assert_eq!(create(more).err(), Some(Error::AttributeReadOnly), "{context}");
                let object = create(template.clone()).unwrap();
                for change in [modify, copy] {
                    let result = change(&object, vec![extra.clone()], CallerRole::Officer);
                    assert_eq!(result.err(), Some(Error::AttributeReadOnly), "{context}");
                }
            }
            if rule.has(rules::SET_BY_MECHANISM) {
                set_by_mechanism += 1;
                for origin in [Origin::Generated, Origin::Unwrapped, derived] {
                    let mut more = identity.clone();
                    more.push(extra.clone());
                    let result = ObjectBuilder::new(origin, None, None, more, CallerRole::User);
                    assert_eq!(result.err(), Some(Error::TemplateInconsistent), "{context} {origin:?}");
                }
            }
        }
    }
    assert!(computed > 60 && set_by_mechanism > 30, "{computed} {set_by_mechanism}");
}

#[test]
fn key_material_is_immutable() {
    for (class, key_type, template) in
        minimal_templates().into_iter().filter(|(_, key_type, _)| key_type.is_some())
    {
        let mut template = template;
        if class != CKO_PUBLIC_KEY {
            template.push((CKA_SENSITIVE, Value::Bool(false)));
            template.push((CKA_EXTRACTABLE, Value::Bool(true)));
        }
        let object = create(template.clone()).unwrap();
        for rule in AttributeRules::new(class, key_type).unwrap().iter() {
            if rule.has(rules::REQUIRED_ON_CREATE | rules::SET_BY_MECHANISM | rules::SECRET_MATERIAL) {
                for change in [modify, copy] {
                    let result =
                        change(&object, vec![(rule.kind, sample_value_for(rule.kind))], CallerRole::Officer);
                    assert_eq!(
                        result.err(),
                        Some(Error::AttributeReadOnly),
                        "{class} {}",
                        attribute_label(rule.kind)
                    );
                }
            }
        }
    }
}

#[test]
fn guessing_a_sensitive_value_leaks_nothing() {
    let key = import_aes_key(vec![]).unwrap();
    for guess in [[1; 16], [2; 16]] {
        let guess = vec![(CKA_VALUE, Value::Secret(guess[..].into()))];
        assert_eq!(modify(&key, guess.clone(), CallerRole::User).err(), Some(Error::AttributeReadOnly));
        assert_eq!(copy(&key, guess.clone(), CallerRole::User).err(), Some(Error::AttributeReadOnly));
        assert!(!search::matches(&key, &guess));
    }
}

#[test]
fn copying_does_not_bypass_cka_modifiable() {
    let key = import_aes_key(vec![
        (CKA_MODIFIABLE, Value::Bool(false)),
        (CKA_DECRYPT, Value::Bool(false)),
        (CKA_SENSITIVE, Value::Bool(false)),
        (CKA_EXTRACTABLE, Value::Bool(true)),
    ])
    .unwrap();
    for refused in [
        (CKA_DECRYPT, Value::Bool(true)),
        (CKA_MODIFIABLE, Value::Bool(true)),
        (CKA_LABEL, Value::Bytes(b"mine".to_vec())),
        (CKA_CHECK_VALUE, Value::Bytes(vec![])),
    ] {
        let mut key = key.clone();
        key.set(CKA_CHECK_VALUE, Value::Bytes(vec![1, 2, 3]));
        let result = copy(&key, vec![refused.clone()], CallerRole::User);
        assert_eq!(result.err(), Some(Error::AttributeReadOnly), "{refused:?}");
    }
    let safer = vec![
        (CKA_TOKEN, Value::Bool(true)),
        (CKA_SENSITIVE, Value::Bool(true)),
        (CKA_EXTRACTABLE, Value::Bool(false)),
    ];
    let safer = copy(&key, safer, CallerRole::User).unwrap();
    assert!(safer.is_token() && safer.flag(CKA_SENSITIVE) && !safer.flag(CKA_EXTRACTABLE));
    assert!(
        !safer.flag(CKA_MODIFIABLE)
            && !safer.flag(CKA_ALWAYS_SENSITIVE)
            && !safer.flag(CKA_NEVER_EXTRACTABLE)
    );
}

#[test]
fn user_cannot_add_usages_to_a_trusted_key() {
    let key = import_aes_key(vec![(CKA_WRAP, Value::Bool(true)), (CKA_DECRYPT, Value::Bool(false))]).unwrap();
    let trusted = modify(&key, vec![(CKA_TRUSTED, Value::Bool(true))], CallerRole::Officer).unwrap();
    let (on, off) = (Value::Bool(true), Value::Bool(false));
    for changes in [
        vec![(CKA_DECRYPT, on.clone())],
        vec![(CKA_TRUSTED, off.clone())],
        vec![(CKA_TRUSTED, off.clone()), (CKA_DECRYPT, on.clone())],
    ] {
        for change in [modify, copy] {
            let result = change(&trusted, changes.clone(), CallerRole::User);
            assert_eq!(result.err(), Some(Error::AttributeReadOnly), "{changes:?}");
        }
    }
    assert!(modify(&key, vec![(CKA_DECRYPT, on)], CallerRole::User).is_ok(), "an untrusted one may");
    let narrower = modify(&trusted, vec![(CKA_WRAP, off.clone())], CallerRole::User).unwrap();
    assert!(narrower.flag(CKA_TRUSTED) && !narrower.flag(CKA_WRAP));
    assert!(modify(&trusted, vec![(CKA_TRUSTED, off)], CallerRole::Officer).is_ok());
}

#[test]
fn certificates_need_not_parse_and_are_read_only_when_trusted() {
    let certificate = |extra: Template| {
        let mut template = minimal_templates()[1].2.clone();
        template.extend(extra);
        create(template)
    };
    let plain = certificate(vec![]).unwrap();
    assert_eq!(plain.get(CKA_VALUE), Some(&Value::Bytes(vec![1; 16])));
    assert!(
        !plain.is_private() && plain.bytes(CKA_SUBJECT).is_empty() && plain.bytes(CKA_CHECK_VALUE).len() == 3
    );
    for wrong in [CKA_CERTIFICATE_CATEGORY, CKA_JAVA_MIDP_SECURITY_DOMAIN] {
        assert!(certificate(vec![(wrong, Value::Ulong(3))]).is_ok());
        let result = certificate(vec![(wrong, Value::Ulong(4))]);
        assert_eq!(result.err(), Some(Error::AttributeValueInvalid));
    }
    let rename: Template = vec![(CKA_LABEL, Value::Bytes(b"new".to_vec()))];
    assert!(modify(&plain, rename.clone(), CallerRole::User).is_ok());
    let trusted = modify(&plain, vec![(CKA_TRUSTED, Value::Bool(true))], CallerRole::Officer).unwrap();
    assert_eq!(modify(&trusted, rename.clone(), CallerRole::User).err(), Some(Error::ActionProhibited));
    assert_eq!(copy(&trusted, rename.clone(), CallerRole::User).err(), Some(Error::AttributeReadOnly));
    assert!(modify(&trusted, rename, CallerRole::Officer).is_ok());

    let mut by_url = minimal_templates()[1].2.clone();
    by_url.retain(|(kind, _)| *kind != CKA_VALUE);
    for (kind, text) in [
        (CKA_URL, "https://ca.example/1"),
        (CKA_HASH_OF_SUBJECT_PUBLIC_KEY, "subject"),
        (CKA_HASH_OF_ISSUER_PUBLIC_KEY, "issuer"),
    ] {
        assert_eq!(create(by_url.clone()).err(), Some(Error::TemplateIncomplete));
        by_url.push((kind, Value::Bytes(text.into())));
    }
    assert!(create(by_url).is_ok());
}

#[test]
fn check_value_can_be_omitted_or_erased_but_not_forged() {
    let with = |supplied: Option<Vec<u8>>| {
        let extra = supplied.into_iter().map(|bytes| (CKA_CHECK_VALUE, Value::Bytes(bytes))).collect();
        ObjectBuilder::new(Origin::Created, None, None, secret(extra), CallerRole::User)?.complete(Vec::new())
    };
    let check = |key: &Object| rules::read(key, CKA_CHECK_VALUE).unwrap().bytes().unwrap().to_vec();
    let key = with(None).unwrap();
    let own = check(&key);
    assert_eq!(own.len(), 3);
    assert_eq!(check(&with(Some(own.clone())).unwrap()), own);
    assert_eq!(with(Some(vec![3, 2, 1])).err(), Some(Error::AttributeValueInvalid));
    assert!(check(&with(Some(vec![])).unwrap()).is_empty());
    let set =
        |bytes: &[u8]| modify(&key, vec![(CKA_CHECK_VALUE, Value::Bytes(bytes.to_vec()))], CallerRole::User);
    assert!(check(&set(&[]).unwrap()).is_empty());
    assert_eq!(set(&[3, 2, 1]).err(), Some(Error::AttributeReadOnly));
}

#[test]
fn inconsistent_templates_are_rejected() {
    let private = minimal_templates().into_iter().find(|(class, _, _)| *class == CKO_PRIVATE_KEY).unwrap().2;
    let with = |extra: Template| {
        let mut template = private.clone();
        template.extend(extra);
        create(template)
    };
    let each_time = (CKA_ALWAYS_AUTHENTICATE, Value::Bool(true));
    assert!(with(vec![each_time.clone()]).is_ok());
    assert_eq!(
        with(vec![each_time, (CKA_PRIVATE, Value::Bool(false))]).err(),
        Some(Error::TemplateInconsistent)
    );
    let key = with(vec![]).unwrap();
    let twice = vec![(CKA_ID, Value::Bytes(vec![1])), (CKA_ID, Value::Bytes(vec![2]))];
    assert_eq!(modify(&key, twice.clone(), CallerRole::User).err(), Some(Error::TemplateInconsistent));
    assert_eq!(copy(&key, twice, CallerRole::User).err(), Some(Error::TemplateInconsistent));
    let nobody = (0x8123_4567, Value::Bytes(vec![]));
    assert_eq!(modify(&key, vec![nobody], CallerRole::User).err(), Some(Error::AttributeTypeInvalid));
    let profile = vec![(CKA_CLASS, Value::Ulong(CKO_PROFILE)), (CKA_PROFILE_ID, Value::Ulong(1))];
    assert_eq!(create(profile).err(), Some(Error::AttributeValueInvalid), "profiles are built in");
}

mod never_weaker {
    use super::*;
    use proptest::prelude::*;

    const TESTED_FLAGS: [AttributeType; 12] = [
        CKA_TOKEN,
        CKA_PRIVATE,
        CKA_MODIFIABLE,
        CKA_COPYABLE,
        CKA_DESTROYABLE,
        CKA_SENSITIVE,
        CKA_EXTRACTABLE,
        CKA_WRAP_WITH_TRUSTED,
        CKA_WRAP,
        CKA_DECRYPT,
        CKA_DERIVE,
        CKA_TRUSTED,
    ];

    fn random_flag_templates() -> impl Strategy<Value = Template> {
        let some = proptest::sample::subsequence(TESTED_FLAGS.to_vec(), 0..=5);
        (some, any::<u16>()).prop_map(|(kinds, bits)| {
            let value = |index: usize| Value::Bool(bits >> index & 1 == 1);
            kinds.into_iter().enumerate().map(|(index, kind)| (kind, value(index))).collect()
        })
    }

    /// Checks that an object which a user modified or copied is at least as well protected as the original.
    fn assert_not_weakened(before: &Object, after: &Object) -> std::result::Result<(), TestCaseError> {
        for kind in [CKA_PRIVATE, CKA_SENSITIVE, CKA_WRAP_WITH_TRUSTED, CKA_TRUSTED] {
            prop_assert!(!before.flag(kind) || after.flag(kind), "{}", attribute_label(kind));
        }
        for kind in [
            CKA_MODIFIABLE,
            CKA_COPYABLE,
            CKA_DESTROYABLE,
            CKA_EXTRACTABLE,
            CKA_ALWAYS_SENSITIVE,
            CKA_NEVER_EXTRACTABLE,
            CKA_LOCAL,
            CKA_TRUSTED,
        ] {
            prop_assert!(before.flag(kind) || !after.flag(kind), "{}", attribute_label(kind));
        }
        if before.flag(CKA_TRUSTED) || !before.flag(CKA_MODIFIABLE) {
            for kind in [CKA_WRAP, CKA_DECRYPT, CKA_DERIVE] {
                prop_assert!(before.flag(kind) || !after.flag(kind), "{}", attribute_label(kind));
            }
        }
        if rules::read(before, CKA_VALUE).is_err() {
            prop_assert_eq!(rules::read(after, CKA_VALUE), Err(Error::AttributeSensitive));
        }
        prop_assert_eq!(before.material_for_test(CKA_VALUE), after.material_for_test(CKA_VALUE));
        Ok(())
    }

    proptest! {
        #[test]
        fn user_changes_never_weaken_protection(
            first in random_flag_templates(),
            trusted in any::<bool>(),
            steps in prop::collection::vec((any::<bool>(), random_flag_templates()), 1..12),
        ) {
            let mut template = secret(first);
            template.retain(|(kind, _)| *kind != CKA_TRUSTED);
            template.push((CKA_TRUSTED, Value::Bool(trusted)));
            let start = ObjectBuilder::new(Origin::Created, None, None, template, CallerRole::Officer).unwrap();
            let mut object = start.complete(vec![]).unwrap();
            for (by_copy, changes) in steps {
                let change = if by_copy { copy } else { modify };
                if let Ok(next) = change(&object, changes, CallerRole::User) {
                    assert_not_weakened(&object, &next)?;
                    object = next;
                }
            }
        }
    }
}
