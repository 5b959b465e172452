//! A CA key of alice's, and the certificates that bob stores for its public key or under its label. After each step, the
//! key's owner issues a certificate, and exports the CA's.

use super::Subject;
use super::trial::{Scope, Trial};
use crate::cli::RunCommand;
use crate::model_based::invariants::{CheckResult, Invariant};
use crate::model_based::model::User;
use crate::seeded_rng::SeededRng;
use std::process::Command;

/// The lifetime of the owner's certificate. Bob's last longer, which makes them the preferred ones.
const GENUINE_DAYS: u32 = 100;

#[derive(Clone, Copy, Debug)]
pub enum Step {
    Plant(Forgery, Label),
    ImportGenuine(Label),
    DeleteGenuine,
    /// Alice transfers the key, with her certificate, to eve.
    Transfer,
    BackUp,
    Restore(Scope),
}

/// How a certificate that bob has signed differs from the owner's. The name is also that of its file.
#[derive(Clone, Copy, Debug)]
pub enum Forgery {
    OtherSubject,
    LaterExpiry,
    OtherKey,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Label {
    ChosenByImport,
    OfKey,
    Unrelated,
}

#[derive(Clone, Default)]
pub struct PlantedCertificates {
    is_transferred: bool,
    /// The CKA_UNIQUE_ID of the owner's certificate, while the token has it.
    genuine: Option<String>,
    genuine_in_backup: Option<String>,
}

impl Subject for PlantedCertificates {
    type Step = Step;

    fn setup_commands(&self) -> Vec<String> {
        let forge =
            "--user bob certificate sign forger ca.csr --ca --ca-certificate OtherKey.pem --days 8000";
        vec![
            "--user alice key create ca".to_owned(),
            format!(
                "--user alice certificate self-sign ca --ca --subject CN=Root --days {GENUINE_DAYS} --out genuine.pem"
            ),
            "--user alice certificate request ca --subject CN=Root --out ca.csr".to_owned(),
            "--user bob key create forger".to_owned(),
            "--user bob certificate request forger --subject CN=Leaf --out leaf.csr".to_owned(),
            "--user bob certificate self-sign forger --ca --subject CN=Root --days 9000 --out OtherKey.pem"
                .to_owned(),
            format!("{forge} --subject CN=Planted --out OtherSubject.pem"),
            format!("{forge} --out LaterExpiry.pem"),
        ]
    }

    fn scenarios(&self) -> Vec<Vec<Step>> {
        use {Forgery::*, Label::*, Step::*};
        vec![
            vec![ImportGenuine(Unrelated), Plant(OtherSubject, Unrelated), Transfer, DeleteGenuine],
            vec![ImportGenuine(Unrelated), Plant(OtherKey, OfKey)],
            vec![Plant(OtherSubject, OfKey)],
        ]
    }

    fn generate_sequence(&self, rng: &mut SeededRng) -> Vec<Step> {
        use Step::*;
        let label =
            |rng: &mut SeededRng| rng.choose(&[Label::ChosenByImport, Label::OfKey, Label::Unrelated]);
        let forgeries = [Forgery::OtherSubject, Forgery::LaterExpiry, Forgery::OtherKey];
        let scope = rng.choose(&[Scope::Token, Scope::User("alice"), Scope::User("bob")]);
        let mut steps = vec![BackUp, rng.choose(&[DeleteGenuine, Transfer]), Restore(scope)];
        steps.insert(rng.next_below(2), ImportGenuine(label(rng)));
        for _ in 0..3 {
            steps.insert(rng.next_below(steps.len() + 1), Plant(rng.choose(&forgeries), label(rng)));
        }
        steps
    }

    fn step(&mut self, trial: &mut Trial<'_>, step: Step) -> Option<CheckResult> {
        let owner = self.owner();
        let result = match step {
            // The token is free to refuse a forgery.
            Step::Plant(forgery, label) => {
                trial.try_run(&import_arguments("bob", &format!("{forgery:?}"), label)).ok()?;
                Ok(())
            }
            Step::ImportGenuine(_) if self.genuine.is_some() => return None,
            Step::ImportGenuine(label) => self.import_genuine(trial, label),
            Step::DeleteGenuine => {
                trial.run(&format!("--user {owner} certificate delete {}", self.genuine.take()?))
            }
            Step::Transfer | Step::Restore(_) if self.is_transferred => return None,
            Step::Transfer => {
                self.is_transferred = true;
                trial.run("--user alice key transfer ca --to eve")
            }
            Step::BackUp => {
                self.genuine_in_backup = self.genuine.clone();
                return Some(trial.back_up("--user so"));
            }
            Step::Restore(scope) => {
                let arguments = trial.restore_arguments(scope)?;
                if scope.includes(owner) {
                    self.genuine = self.genuine_in_backup.clone();
                }
                trial.run(&arguments)
            }
        };
        Some(result.and_then(|()| self.check_issuer(trial)).and_then(|()| self.check_export(trial)))
    }
}

impl PlantedCertificates {
    fn owner(&self) -> User {
        if self.is_transferred { "eve" } else { "alice" }
    }

    fn import_genuine(&mut self, trial: &mut Trial<'_>, label: Label) -> CheckResult {
        let before = list_certificate_ids(trial);
        trial.run(&import_arguments(self.owner(), "genuine", label))?;
        self.genuine = list_certificate_ids(trial).into_iter().find(|id| !before.contains(id));
        Invariant::CommandTakesEffect
            .require(self.genuine.is_some(), || "the owner's certificate is not stored".to_owned())
    }

    fn check_issuer(&self, trial: &Trial<'_>) -> CheckResult {
        let sign = format!("--user {} certificate sign ca leaf.csr --days 5000 --out leaf.pem", self.owner());
        let result = trial.probe(&sign);
        Invariant::IssuerIsOwners.require(result.is_ok() == self.genuine.is_some(), || {
            format!("`strongroom {sign}` returns {result:?}")
        })?;
        if result.is_err() {
            return Ok(());
        }
        let leaf = trial.directory().join("leaf.pem");
        let inspect =
            format!("x509 -noout -issuer -nameopt RFC2253 -checkend {} -in", (GENUINE_DAYS + 1) * 86_400);
        let output = Command::new("openssl").args(inspect.split(' ')).arg(&leaf).run().stdout;
        let output = String::from_utf8_lossy(&output);
        std::fs::remove_file(leaf).expect("the issued certificate");
        Invariant::IssuerIsOwners.require(output == "issuer=CN=Root\nCertificate will expire\n", || {
            format!("after `strongroom {sign}`, `openssl {inspect} leaf.pem` prints {output:?}")
        })
    }

    fn check_export(&self, trial: &Trial<'_>) -> CheckResult {
        let export = format!("--user {} certificate export ca", self.owner());
        let genuine = std::fs::read_to_string(trial.directory().join("genuine.pem")).expect("a certificate");
        let result = trial.probe(&export);
        let is_right = match (&result, &self.genuine) {
            (Ok(output), Some(_)) => output.starts_with(&genuine),
            // An ambiguous label is refused, and the owner then chooses by id.
            (Err(output), Some(_)) => output.contains("certificates are named ca"),
            // Another user may well be the one who manages the certificates.
            (Ok(output), None) => output.contains("another user"),
            (Err(_), None) => true,
        };
        Invariant::ExportIsOwners.require(is_right, || format!("`strongroom {export}` returns {result:?}"))
    }
}

fn import_arguments(user: User, name: &str, label: Label) -> String {
    let import = format!("--user {user} certificate import {name}.pem");
    match label {
        Label::ChosenByImport => import,
        Label::OfKey => format!("{import} --label ca"),
        Label::Unrelated => format!("{import} --label {name}"),
    }
}

fn list_certificate_ids(trial: &Trial<'_>) -> Vec<String> {
    let list = trial.probe_json("--user alice certificate list");
    let rows = list["certificates"].as_array().expect("the certificates");
    rows.iter().map(|row| row["id"].as_str().expect("an id").to_owned()).collect()
}
