//! Model-based tests of access control: random sequences of key owners' commands run on real tokens. After each
//! command, every user tries every key on all data, both in new operations and in operations that began earlier. A
//! small model predicts what each user may do (`src/model_based/model.rs`, which is the file to review).
//!
//! A second kind of sequence adds certificates, restores, locks and AWS KMS, and checks the invariants of
//! `src/model_based/invariants/checks.rs` after each step. A third checks that what one person does never decides for
//! another (`src/model_based/other_people`).
//!
//! A failure prints the shortest sequence that reproduces it, as shell commands. `PROMISES=10` runs ten times as many
//! sequences, and `PROMISES_SEED` is the seed of the first. To skip known bugs, name their rules in
//! `PROMISES_LEAVE_OUT`: `OperationsEnd,AllAreShared` (`src/model_based/rules.rs`).

use pkcs11_tests::model_based::commands::{Command, KeyTarget, Step, VersionSelector};
use pkcs11_tests::model_based::driver::ModelDriver;
use pkcs11_tests::model_based::environment::{TemplateTokens, TestEnvironment};
use pkcs11_tests::model_based::invariants::scenarios::SCENARIOS;
use pkcs11_tests::model_based::invariants::{self, Runner, Template};
use pkcs11_tests::model_based::model::{KeyUse, Model, SECRET_KEY_NAME, TokenRelation};
use pkcs11_tests::model_based::other_people::{
    self, DividedKey, LockedAccounts, PlantedCertificates, TrustedCopies,
};
use pkcs11_tests::model_based::rules::Rule;
use pkcs11_tests::model_based::search::{self, search};
use pkcs11_tests::model_based::user;

/// Runs as a child process that performs one user's operations for the model-based tests.
#[test]
#[ignore = "a role of the tests below"]
fn role_user() {
    user::run_user_process();
}

/// Runs as a child process that simulates a PKCS#11 application, which inspects the token or stays idle.
#[test]
#[ignore = "a role of the tests below"]
fn role_program() {
    invariants::program::run_application_process();
}

/// Builds the access control model for `tokens` tokens. Omits the model rules named in the environment variable
/// `PROMISES_LEAVE_OUT`.
fn build_model(tokens: usize) -> Model {
    let left_out = std::env::var("PROMISES_LEAVE_OUT").unwrap_or_default();
    Model::new(tokens, TokenRelation::Clones, &Rule::parse_list(&left_out))
}

/// Runs `steps` on fresh tokens, and compares each result with the model, which it returns.
fn assert_matches_model(
    driver: &mut ModelDriver<impl TestEnvironment>,
    tokens: usize,
    steps: &[Step],
) -> Model {
    let mut model = build_model(tokens);
    driver.begin();
    for step in steps {
        if let Err(wrong) = driver.step(*step, &mut model) {
            panic!("{wrong}\n{}", driver.script());
        }
    }
    model
}

#[test]
fn key_access_matches_the_model() {
    let fresh = TemplateTokens::new(1);
    let fixtures = [(); 2].map(|()| ModelDriver::new(fresh.copies(), "role_user"));
    search(fixtures.into(), &build_model(1), 20);
}

#[test]
fn key_access_matches_the_model_in_cloned_tokens() {
    let fresh = TemplateTokens::new(2);
    let fixtures = [(); 2].map(|()| ModelDriver::new(fresh.copies(), "role_user"));
    search(fixtures.into(), &build_model(2), 8);
}

#[test]
fn key_access_matches_the_model_at_a_service() {
    let fresh = TemplateTokens::new(1);
    search(vec![ModelDriver::new(fresh.copies_behind_service(), "role_user")], &build_model(1), 6);
}

/// Checks that the model-based tests are sensitive to every access rule. For each rule, it runs a command sequence
/// whose predicted result depends on that rule, and checks that the real token matches the full model.
#[test]
fn violation_of_each_rule_would_be_detected() {
    let (one, two) = (TemplateTokens::new(1), TemplateTokens::new(2));
    let mut broken = Vec::new();
    let mut play = |rule: Rule, steps: &[Step], fixture: &mut ModelDriver<_>, tokens: usize| {
        let models = [&[][..], &[rule]].map(|left_out| Model::new(tokens, TokenRelation::Clones, left_out));
        assert!(search::differ(steps, models), "{rule:?}: the sequence does not distinguish the two models");
        if let Err((_, wrong)) = search::run_sequence(fixture, steps, build_model(tokens)) {
            println!("\n{rule:?}: {wrong}\n{}", fixture.script());
            broken.push(rule);
        }
    };
    let mut fixture = ModelDriver::new(one.copies(), "role_user");
    for (rule, commands) in Rule::TOKEN_RULES {
        let steps: Vec<_> = commands.iter().map(|command| (0, *command)).collect();
        play(rule, &steps, &mut fixture, 1);
    }
    let mut fixture = ModelDriver::new(two.copies(), "role_user");
    Rule::CLONE_RULES.iter().for_each(|(rule, steps)| play(*rule, steps, &mut fixture, 2));
    assert!(broken.is_empty(), "{} rules are broken: {broken:?}", broken.len());
}

#[test]
fn rotation_lifts_no_restriction() {
    use Command::*;
    let key = SECRET_KEY_NAME;
    let [all, old, new] = [VersionSelector::All, VersionSelector::One(1), VersionSelector::One(2)]
        .map(|which| KeyTarget { key, which });
    let fresh = TemplateTokens::new(1);
    let mut driver = ModelDriver::new(fresh.copies(), "role_user");
    for changes in [
        &[Unshare(old, "bob")][..],
        &[Unshare(new, "bob")],
        &[Unshare(all, "bob"), Share(old, "bob")],
        &[Unshare(all, "bob"), Share(old, "bob"), Unshare(old, "bob")],
        &[Share(new, "eve")],
        &[Suspend(old)],
        &[Suspend(all), Resume(old)],
        &[SetValidity(old, Some(1), None)],
        &[SetValidity(all, Some(1), None), SetValidity(old, None, None)],
    ] {
        let before = [Create(key), Share(all, "bob"), Rotate(key), BackUp];
        let after = [Finish(key), RetireNow(key), Delete(new), Restore((key, 2)), Share(all, "bob")];
        let steps: Vec<_> = before.iter().chain(changes).chain(&after).map(|command| (0, *command)).collect();
        assert_matches_model(&mut driver, 1, &steps);
    }
}

#[test]
fn clone_lifts_an_inherited_restriction_only_if_it_knew_of_it() {
    use Command::*;
    let key = SECRET_KEY_NAME;
    let [all, old] = [VersionSelector::All, VersionSelector::One(1)].map(|which| KeyTarget { key, which });
    let fresh = TemplateTokens::new(2);
    let mut driver = ModelDriver::new(fresh.copies(), "role_user");
    // The clone runs `lift` after it has received the source's commands in `known`, but before those in `unknown`.
    for (known, lift, unknown, is_lifted) in [
        (&[Suspend(all)][..], Resume(all), &[RetireNow(key)][..], true),
        (&[Suspend(old)], Resume(all), &[RetireNow(key)], false),
        (&[Suspend(all)], Resume(all), &[Resume(all), Suspend(old), RetireNow(key)], false),
        (&[Suspend(all)], Resume(all), &[Suspend(old), Rotate(key)], false),
        (&[Suspend(all)], Resume(all), &[Rotate(key), Suspend(old), Finish(key)], false),
        (&[Suspend(old), Rotate(key)], Resume(all), &[Resume(old), Suspend(old), Finish(key)], false),
        (&[], SetValidity(all, None, Some(9)), &[SetValidity(old, None, Some(0)), RetireNow(key)], false),
        (&[], SetValidity(all, None, Some(9)), &[SetValidity(old, Some(2), None), Rotate(key)], false),
    ] {
        let mut steps = vec![(0, Create(key))];
        steps.extend(known.iter().chain(&[Replicate(key)]).map(|command| (0, *command)));
        steps.push((1, lift));
        steps.extend(unknown.iter().chain(&[Replicate(key), NextDay]).map(|command| (0, *command)));
        let model = assert_matches_model(&mut driver, 2, &steps);
        assert_eq!(model.may(1, "alice", KeyUse::EncryptOrSign, (key, 2)), is_lifted, "{steps:?}");
    }
}

#[test]
fn version_that_is_newer_in_the_clone_gets_restrictions_but_no_users() {
    use Command::*;
    let key = SECRET_KEY_NAME;
    let [all, old] = [VersionSelector::All, VersionSelector::One(1)].map(|which| KeyTarget { key, which });
    let fresh = TemplateTokens::new(2);
    let mut driver = ModelDriver::new(fresh.copies(), "role_user");
    for changes in
        [&[][..], &[Unshare(all, "eve")], &[Suspend(all)], &[Suspend(all), Resume(old)], &[Rotate(key)]]
    {
        let mut steps = vec![(0, Create(key)), (0, Share(all, "eve")), (0, Replicate(key))];
        steps.extend((1..=8).map(|day| (1, SetValidity(old, None, Some(day)))));
        steps.extend([(0, SetValidity(all, None, Some(0))), (0, Share(all, "bob"))]);
        steps.extend(changes.iter().map(|command| (0, *command)));
        steps.extend([(0, Replicate(key)), (0, NextDay)]);
        let model = assert_matches_model(&mut driver, 2, &steps);
        assert!(!model.tokens[1].has_access("bob", (key, 1)), "the clone has not kept its version");
    }
}

#[test]
fn invariants_hold_in_random_sequences() {
    let template = Template::default();
    invariants::search([(); 2].map(|()| Runner::new(&template, "role_program")).into(), 4);
}

#[test]
fn invariants_hold_in_fixed_scenarios() {
    let template = Template::default();
    let mut runner = Runner::new(&template, "role_program");
    let mut failed = Vec::new();
    for (name, key, actions) in SCENARIOS {
        match runner.run_actions(*key, actions.iter().copied(), actions.len()) {
            Ok(played) => assert!(played.starts_with(actions), "{name}: only {played:?} applied"),
            Err(failure) => {
                println!("\n{name}: {failure}");
                failed.push(name);
            }
        }
    }
    assert!(failed.is_empty(), "these scenarios violate an invariant: {failed:#?}");
}

#[test]
fn nobody_changes_another_owners_versions_of_a_key_pair() {
    other_people::search(&DividedKey::new("P-256"), "role_program", 1);
}

#[test]
fn nobody_changes_another_owners_versions_of_a_secret_key() {
    other_people::search(&DividedKey::new("AES-256"), "role_program", 2);
}

#[test]
fn nobody_wraps_with_a_copy_of_a_distrusted_public_key() {
    other_people::search(&TrustedCopies::of_public_key(), "role_program", 1);
}

#[test]
fn nobody_wraps_with_a_copy_of_a_distrusted_secret_key() {
    other_people::search(&TrustedCopies::of_secret_key(), "role_program", 1);
}

#[test]
fn nobody_chooses_the_certificate_of_another_owners_key() {
    other_people::search(&PlantedCertificates::default(), "role_program", 1);
}

#[test]
fn nobody_is_silently_unlocked_by_a_restore() {
    other_people::search(&LockedAccounts::on_one_host(), "role_program", 2);
}

#[test]
fn nobody_is_unlocked_by_a_merge() {
    other_people::search(&LockedAccounts::in_cluster(), "role_program", 1);
}
