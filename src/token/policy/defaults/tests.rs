//! Checks the tables of defaults in the CloudHSM and SoftHSM2 guides, and that defaults never override explicit
//! attributes or make a call fail.

use super::*;
use crate::policy::page;
use strongroom_model::config::SlotConfig;
use strongroom_model::object::template::{CallerRole, ObjectBuilder};

const OBJECT_KINDS: &[(&str, u64, Option<u64>)] = &[
    ("AES key", CKO_SECRET_KEY, Some(CKK_AES)),
    ("generic secret", CKO_SECRET_KEY, Some(CKK_GENERIC_SECRET)),
    ("RSA private key", CKO_PRIVATE_KEY, Some(CKK_RSA)),
    ("EC private key", CKO_PRIVATE_KEY, Some(CKK_EC)),
    ("ML-DSA private key", CKO_PRIVATE_KEY, Some(CKK_ML_DSA)),
    ("DH private key", CKO_PRIVATE_KEY, Some(CKK_DH)),
    ("RSA public key", CKO_PUBLIC_KEY, Some(CKK_RSA)),
    ("EC public key", CKO_PUBLIC_KEY, Some(CKK_EC)),
    ("ML-DSA public key", CKO_PUBLIC_KEY, Some(CKK_ML_DSA)),
    ("DH public key", CKO_PUBLIC_KEY, Some(CKK_DH)),
    ("data object", CKO_DATA, None),
];

fn new_object_builder(class: u64, key_type: Option<u64>, template: Template) -> Result<ObjectBuilder> {
    ObjectBuilder::new(Origin::Unwrapped, Some(class), key_type, template, CallerRole::User)
}

/// Returns the boolean attribute defaults of the emulated product (CloudHSM or SoftHSM2) that differ from Strongroom's
/// own, for this kind of object.
fn differing_defaults(
    token: Defaults,
    (class, key_type): (u64, Option<u64>),
    generated: bool,
) -> Vec<(AttributeType, bool)> {
    let own = new_object_builder(class, key_type, vec![]).unwrap();
    let differs = |(kind, value): &(AttributeType, bool)| own.attributes().flag(*kind) != *value;
    defaults::defaults_for_object(token, class, key_type, generated).filter(differs).collect()
}

/// Builds the rows of the documentation table that compares attribute defaults. Each row is (object kinds, attribute
/// names, the default in the emulated product). Object kinds and attributes with the same default share a row.
fn build_table_rows(token: Defaults) -> Vec<(Vec<String>, String, bool)> {
    let mut table_rows: Vec<(Vec<String>, String, bool)> = Vec::new();
    for (name, class, key_type) in OBJECT_KINDS {
        let of = |generated| differing_defaults(token, (*class, *key_type), generated);
        let (generated, otherwise) = (of(true), of(false));
        let always: Vec<_> = generated.iter().filter(|one| otherwise.contains(one)).copied().collect();
        let only = |all: &[(AttributeType, bool)]| -> Vec<_> {
            all.iter().filter(|one| !always.contains(one)).copied().collect()
        };
        let parts = [
            ((*name).to_owned(), always.clone()),
            (format!("{name} (generated)"), only(&generated)),
            (format!("{name} (not generated)"), only(&otherwise)),
        ];
        for (name, differing) in parts {
            for value in [true, false] {
                let kinds = differing.iter().filter(|(_, emulated)| *emulated == value);
                let kinds = kinds
                    .map(|(kind, _)| format!("`{}`", attribute_label(*kind)))
                    .collect::<Vec<_>>()
                    .join(", ");
                match table_rows.iter_mut().find(|(_, same, emulated)| *same == kinds && *emulated == value) {
                    _ if kinds.is_empty() => {}
                    Some((names, ..)) => names.push(name.clone()),
                    None => table_rows.push((vec![name.clone()], kinds, value)),
                }
            }
        }
    }
    table_rows
}

fn render_defaults_table(token: Defaults) -> String {
    let head =
        format!("| what is made | attribute | {} | Strongroom |\n|---|---|---|---|\n", token.product_name());
    let row = |(names, kinds, emulated): &(Vec<String>, String, bool)| {
        format!("| {} | {kinds} | {emulated} | {} |\n", names.join(", "), !emulated)
    };
    head + &build_table_rows(token).iter().map(row).collect::<String>()
}

#[test]
fn documented_default_tables_match_code() {
    for (token, name) in [
        (Defaults::CloudHsm, "examples/cloudhsm/README.md"),
        (Defaults::SoftHsm2, "examples/softhsm2/README.md"),
    ] {
        page::check_sections(name, &[("defaults", render_defaults_table(token))]);
    }
}

/// Applying another product's attribute defaults must not change whether a template is accepted. This tries all
/// templates of up to two boolean attributes.
#[test]
fn defaults_do_not_change_whether_template_is_accepted() {
    let flags: Vec<(AttributeType, Value)> = [CKA_SENSITIVE, CKA_EXTRACTABLE, CKA_PRIVATE, CKA_TOKEN]
        .iter()
        .chain(&DATA_USAGES)
        .chain(&KEY_MANAGEMENT_USAGES)
        .chain(&[CKA_DERIVE, CKA_WRAP_WITH_TRUSTED, CKA_ALWAYS_AUTHENTICATE])
        .flat_map(|kind| [true, false].map(|value| (*kind, Value::Bool(value))))
        .collect();
    let mut accepted = 0;
    for (name, class, key_type) in OBJECT_KINDS {
        for (first, second) in flags.iter().flat_map(|first| flags.iter().map(move |second| (first, second)))
        {
            let requested = vec![first.clone(), second.clone()];
            let without = new_object_builder(*class, *key_type, requested.clone());
            for (token, origin) in Defaults::ALL
                .iter()
                .flat_map(|token| [Origin::Generated, Origin::Unwrapped].map(|origin| (*token, origin)))
            {
                let completed = apply_defaults(
                    token,
                    AllowedSwitches::default(),
                    origin,
                    Some(*class),
                    *key_type,
                    requested.clone(),
                    |template| new_object_builder(*class, *key_type, template),
                );
                assert_eq!(completed[..2], requested[..], "{name}");
                let with = new_object_builder(*class, *key_type, completed);
                assert_eq!(with.is_ok(), without.is_ok(), "{token:?}: {name} {requested:?}");
                accepted += usize::from(with.is_ok());
            }
        }
    }
    assert!(accepted > 5000, "only {accepted} templates were taken");
}

/// If one emulated attribute default would make a template invalid, only that default is skipped, and the others still
/// apply.
#[test]
fn only_rejected_defaults_are_skipped() {
    let hidden = |template: Template| match template.contains(&(CKA_SENSITIVE, Value::Bool(false))) {
        true => Err(strongroom_base::error::Error::TemplateInconsistent.because("a test")),
        false => Ok(()),
    };
    let completed = apply_defaults(
        Defaults::SoftHsm2,
        AllowedSwitches::default(),
        Origin::Unwrapped,
        Some(CKO_SECRET_KEY),
        Some(CKK_AES),
        vec![],
        hidden,
    );
    assert!(
        !has_attribute(&completed, CKA_SENSITIVE)
            && has_any_flag_set(&completed, &[CKA_ENCRYPT])
            && has_any_flag_set(&completed, &[CKA_WRAP])
    );
    let extractable = vec![(CKA_EXTRACTABLE, Value::Bool(true))];
    let completed = apply_defaults(
        Defaults::SoftHsm2,
        AllowedSwitches::default(),
        Origin::Unwrapped,
        Some(CKO_SECRET_KEY),
        Some(CKK_AES),
        extractable,
        hidden,
    );
    assert!(!has_attribute(&completed, CKA_WRAP), "a sensitive key that wraps could not leave");
}

/// A slot's `defaults` option must appear in its summary of security settings. `cluster status` compares these
/// summaries to find hosts that would create different keys from the same template.
#[test]
fn defaults_option_appears_in_policy_summary() {
    let own = SlotConfig::for_test(std::path::Path::new("/nowhere"));
    let softhsm2 = SlotConfig { defaults: Some(Defaults::SoftHsm2), ..own.clone() };
    assert_eq!(Token::new(own).format_policy_settings(), "max_failures=5 min_pin_length=4");
    assert_eq!(
        Token::new(softhsm2).format_policy_settings(),
        "max_failures=5 min_pin_length=4 defaults=softhsm2"
    );
}
