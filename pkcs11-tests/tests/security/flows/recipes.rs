//! What `key info` says about a parent key, and that a recipe stops the repetition of a derivation.

use super::{Program, secret_key};
use cryptoki_sys::*;
use pkcs11_tests::cli::run_for_json;
use pkcs11_tests::derivation::kdf;
use pkcs11_tests::fixture;
use pkcs11_tests::keys::{
    Attribute, ED25519, P256, bytes, no, number, set, template, template_attribute, yes,
};

const SECRET_KEY_USAGES: [CK_ATTRIBUTE_TYPE; 7] =
    [CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY, CKA_WRAP, CKA_UNWRAP, CKA_DERIVE];

fn allowed(mechanisms: &[CK_MECHANISM_TYPE]) -> Attribute {
    bytes(CKA_ALLOWED_MECHANISMS, &mechanisms.iter().flat_map(|kind| kind.to_ne_bytes()).collect::<Vec<_>>())
}

fn imposing(kind: CK_ATTRIBUTE_TYPE, imposed: Vec<Attribute>) -> Attribute {
    template_attribute(kind, template(imposed.leak()).leak())
}

/// A CKA_DERIVE_TEMPLATE whose keys have exactly these usages, and are unextractable.
fn children_that(usages: &[CK_ATTRIBUTE_TYPE]) -> Attribute {
    let fixed = SECRET_KEY_USAGES.map(|usage| if usages.contains(&usage) { yes(usage) } else { no(usage) });
    imposing(CKA_DERIVE_TEMPLATE, [&fixed[..], &[no(CKA_EXTRACTABLE)]].concat())
}

fn hiding(kind: CK_ATTRIBUTE_TYPE) -> Attribute {
    imposing(kind, vec![yes(CKA_SENSITIVE), no(CKA_EXTRACTABLE), number(CKA_VALUE_LEN, 32)])
}

impl Program {
    fn key_info(&self, key: CK_OBJECT_HANDLE) -> serde_json::Value {
        let id = String::from_utf8(self.attribute(key, CKA_UNIQUE_ID)).expect("an id");
        run_for_json(&fixture().config, &["key", "info", &id])
    }

    /// Generates a token key, and returns what `key info` says that its recipe needs. `None` means that it is no parent.
    fn recipe_needs(
        &self,
        kind: CK_MECHANISM_TYPE,
        size: Attribute,
        attributes: &[Attribute],
    ) -> Option<String> {
        let attributes = [&[yes(CKA_TOKEN)], attributes].concat();
        let key = if size.kind == CKA_VALUE_LEN {
            self.module.generate(self.session, kind, &[&attributes[..], &[size]].concat()).expect("a key")
        } else {
            self.module.generate_pair(self.session, kind, &[size], &attributes).expect("a pair").private
        };
        let info = self.key_info(key);
        assert_eq!(info["recipe_note"].is_string(), info["meets_recipe"] == false, "{info}");
        let needs = info["recipe_needs"].as_str().unwrap_or_default().to_owned();
        info["meets_recipe"].as_bool().inspect(|meets| assert_eq!(*meets, needs.is_empty())).map(|_| needs)
    }
}

/// `expected` is part of the only unmet requirement, or empty if all are met.
#[track_caller]
fn assert_needs(needs: Option<String>, expected: &str) {
    let needs = needs.expect("a parent");
    assert!(
        needs.contains(expected) && needs.is_empty() == expected.is_empty() && !needs.contains(';'),
        "{needs:?}"
    );
}

#[test]
fn key_info_checks_the_recipes_of_private_keys() {
    let program = Program::new();
    let rsa = |more: &[Attribute]| {
        let attributes = [&[yes(CKA_UNWRAP)], more].concat();
        program.recipe_needs(CKM_RSA_PKCS_KEY_PAIR_GEN, number(CKA_MODULUS_BITS, 2048), &attributes)
    };
    let one = || allowed(&[CKM_RSA_AES_KEY_WRAP]);
    assert_needs(rsa(&[one()]), "");
    assert_needs(rsa(&[]), "one authenticated mechanism");
    assert_needs(rsa(&[allowed(&[CKM_RSA_AES_KEY_WRAP, CKM_RSA_PKCS_OAEP])]), "one authenticated mechanism");
    assert_needs(rsa(&[allowed(&[CKM_RSA_PKCS])]), "one authenticated mechanism");
    assert_needs(rsa(&[one(), yes(CKA_DECRYPT)]), "no usage besides");
    assert_needs(rsa(&[one(), yes(CKA_EXTRACTABLE)]), "CKA_EXTRACTABLE");

    let ec = |more: &[Attribute]| program.recipe_needs(CKM_EC_KEY_PAIR_GEN, bytes(CKA_EC_PARAMS, P256), more);
    assert_needs(ec(&[yes(CKA_DERIVE), hiding(CKA_DERIVE_TEMPLATE)]), "");
    let any_length = imposing(CKA_DERIVE_TEMPLATE, vec![yes(CKA_SENSITIVE), no(CKA_EXTRACTABLE)]);
    assert_needs(ec(&[yes(CKA_DERIVE), any_length]), "fixes its length");
    let of_48_bytes = |derive| {
        imposing(
            CKA_DERIVE_TEMPLATE,
            vec![yes(CKA_SENSITIVE), no(CKA_EXTRACTABLE), number(CKA_VALUE_LEN, 48), derive],
        )
    };
    assert_needs(ec(&[yes(CKA_DERIVE), of_48_bytes(yes(CKA_DERIVE))]), "hides the secret");
    assert_needs(ec(&[yes(CKA_DERIVE), of_48_bytes(no(CKA_DERIVE))]), "");
    assert_eq!(ec(&[no(CKA_DERIVE)]), None);
    let edwards = bytes(CKA_EC_PARAMS, ED25519);
    assert_eq!(program.recipe_needs(CKM_EC_EDWARDS_KEY_PAIR_GEN, edwards, &[yes(CKA_DERIVE)]), None);

    let set = || number(CKA_PARAMETER_SET, CKP_ML_KEM_512);
    assert_needs(
        program.recipe_needs(CKM_ML_KEM_KEY_PAIR_GEN, set(), &[hiding(CKA_DECAPSULATE_TEMPLATE)]),
        "",
    );
    assert_needs(program.recipe_needs(CKM_ML_KEM_KEY_PAIR_GEN, set(), &[]), "CKA_DECAPSULATE_TEMPLATE");
}

#[test]
fn key_info_checks_the_recipes_of_secret_keys() {
    let program = Program::new();
    let aes = |more: &[Attribute]| program.recipe_needs(CKM_AES_KEY_GEN, number(CKA_VALUE_LEN, 32), more);
    assert_eq!(aes(&[yes(CKA_ENCRYPT)]), None);
    assert_needs(aes(&[yes(CKA_WRAP), yes(CKA_UNWRAP)]), "");
    assert_needs(aes(&[yes(CKA_UNWRAP), yes(CKA_DECRYPT)]), "no usage besides");
    assert_needs(aes(&[yes(CKA_DERIVE), children_that(&[CKA_DERIVE])]), "");

    let root = |length, more: &[Attribute]| {
        let attributes = [&[yes(CKA_DERIVE)], more].concat();
        program.recipe_needs(CKM_GENERIC_SECRET_KEY_GEN, number(CKA_VALUE_LEN, length), &attributes)
    };
    assert_needs(root(32, &[children_that(&[CKA_UNWRAP])]), "");
    assert_needs(root(32, &[]), "one kind of usage");
    assert_needs(
        root(32, &[imposing(CKA_DERIVE_TEMPLATE, vec![yes(CKA_UNWRAP), no(CKA_EXTRACTABLE)])]),
        "one kind",
    );
    assert_needs(root(32, &[children_that(&[CKA_UNWRAP, CKA_DECRYPT])]), "one kind of usage");
    assert_needs(root(32, &[children_that(&[CKA_DERIVE])]), "without HKDF");
    let by_hash = || allowed(&[CKM_SP800_108_COUNTER_KDF, CKM_SHA256_KEY_DERIVATION]);
    assert_needs(root(64, &[children_that(&[CKA_DERIVE]), by_hash()]), "");
    assert_needs(root(65, &[children_that(&[CKA_DERIVE]), by_hash()]), "without HKDF");
}

#[test]
fn key_info_does_not_vouch_for_a_parent_that_may_exist_twice() {
    let program = Program::new();
    let (module, session) = (program.module, program.session);
    let root =
        || vec![number(CKA_VALUE_LEN, 32), yes(CKA_DERIVE), yes(CKA_TOKEN), children_that(&[CKA_SIGN])];

    let extractable = [root(), vec![yes(CKA_EXTRACTABLE)]].concat();
    let key = module.generate(session, CKM_GENERIC_SECRET_KEY_GEN, &extractable).expect("a root");
    assert_eq!(set(module, session, key, CKA_EXTRACTABLE, &[CK_FALSE]), CKR_OK);
    assert_eq!(program.key_info(key)["meets_recipe"], false);

    let top = module.generate(session, CKM_GENERIC_SECRET_KEY_GEN, &root()[..2]).expect("a root");
    let child = [&secret_key(CKK_GENERIC_SECRET)[..], &root()].concat();
    let info =
        program.key_info(module.derive(session, kdf(CKM_HKDF_DERIVE, b"site"), top, &child).expect("a key"));
    assert!(info["recipe_note"].as_str().is_some_and(|text| text.contains("derived again")), "{info}");
}

/// A key that unwraps can be derived again as one that decrypts, unless its root has the recipe.
#[test]
fn only_a_root_with_its_recipe_protects_what_its_children_unwrap() {
    let program = Program::new();
    let derive_twice = |more: &[Attribute]| {
        let attributes = [&[number(CKA_VALUE_LEN, 32), yes(CKA_DERIVE)], more].concat();
        let root = program
            .module
            .generate(program.session, CKM_GENERIC_SECRET_KEY_GEN, &attributes)
            .expect("a root");
        [CKA_UNWRAP, CKA_DECRYPT].map(|usage| {
            let child = [&secret_key(CKK_AES)[..], &[number(CKA_VALUE_LEN, 32), yes(usage)]].concat();
            program.module.derive(program.session, kdf(CKM_HKDF_DERIVE, b"site"), root, &child).map(drop)
        })
    };
    assert_eq!(derive_twice(&[]), [Ok(()), Ok(())]);
    assert_eq!(derive_twice(&[children_that(&[CKA_UNWRAP])]), [Ok(()), Err(CKR_TEMPLATE_INCONSISTENT)]);
}
