//! The checks after each step: read and check the key's state, decrypt all earlier ciphertexts, and encrypt new data.

use super::{OwnerState, Sequence};
use crate::cli::RunCommand;
use crate::model_based::invariants::action::{KMS_USER, TestKey};
use crate::model_based::invariants::checks::{CheckResult, Invariant};
use crate::model_based::invariants::kms::Kms;
use crate::model_based::invariants::state::KeyState;
use crate::model_based::model::Slot;
use cryptoki_sys::{CKR_PIN_INCORRECT, CKR_PIN_LOCKED, CKR_USER_PIN_NOT_INITIALIZED};
use serde_json::Value;

pub struct Ciphertext {
    /// The ID of the key version that was active when the data was encrypted. If the token wrongly encrypted with
    /// another version, the test notices when that version is deleted and decryption fails.
    version: String,
    plaintext: String,
    source: CiphertextSource,
}

enum CiphertextSource {
    /// A file written by `crypto encrypt`, named after its plaintext. `pending` is the id of the version that was
    /// pending at the time.
    File { pending: Option<String> },
    /// The response of `kms serve`.
    Kms(Value),
}

impl Ciphertext {
    /// Returns the command-line name of the key version that encrypted this data. Returns `None` if that version is
    /// deleted or suspended, in which case decryption is allowed to fail.
    fn version_name<'a>(&self, state: &'a KeyState) -> Option<&'a str> {
        state.version(&self.version).filter(|version| !version.suspended).map(|version| state.name(version))
    }

    fn check(&self, decrypted: Result<String, String>, state: &KeyState) -> CheckResult {
        Invariant::DataDecrypts.require(decrypted.as_ref() == Ok(&self.plaintext), || {
            format!("{} decrypts to {decrypted:?}: {state}", self.plaintext)
        })
    }
}

impl Sequence<'_, '_> {
    /// Returns the key's state as a newly started application sees it. The error is the login's return code.
    pub(super) fn key_state(&mut self, slot: Slot) -> crate::Result<KeyState> {
        let (config, inspector) = (self.config(), &mut self.runner.inspector);
        let login = inspector.log_in(&config, slot, self.key.owner(), self.key.label());
        let state = login.map(|()| inspector.key_state(self.key.label()));
        inspector.finalize();
        state
    }

    pub(super) fn observe(&mut self) -> CheckResult {
        self.owner = match self.key_state(0) {
            Ok(state) => OwnerState::Present(state),
            Err(CKR_PIN_LOCKED) => OwnerState::Locked,
            Err(CKR_PIN_INCORRECT | CKR_USER_PIN_NOT_INITIALIZED) if self.history.live.is_empty() => {
                OwnerState::Deleted
            }
            Err(code) => {
                return Err(Invariant::CommandSucceeds.build_violation(format!("C_Login returns {code:#x}")));
            }
        };
        let OwnerState::Present(state) = self.owner.clone() else { return Ok(()) };
        Invariant::LockHolds.require(!self.must_be_locked, || format!("{} can log in", self.key.owner()))?;
        self.history.check(&state)?;
        if self.key == TestKey::Pair || state.versions.is_empty() {
            return Ok(());
        }
        self.encrypt_file(&state)?;
        self.decrypt_files(0, &state)?;
        self.check_kms_round_trip(&state)
    }

    /// Runs a `strongroom crypto` subcommand as the key's owner, without adding it to the reproduction script. Returns
    /// its standard output on success, and its standard error on failure.
    fn run_crypto_command(&self, slot: Slot, arguments: &str) -> Result<String, String> {
        let arguments = format!("--slot {slot} --user {} crypto {arguments}", self.key.owner());
        let done = self.command(&arguments).run();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if done.status.success() { Ok(text(&done.stdout)) } else { Err(text(&done.stderr)) }
    }

    /// Encrypts a new file with `crypto encrypt`, unless one was already encrypted while the key had the same active
    /// and pending versions.
    fn encrypt_file(&mut self, state: &KeyState) -> CheckResult {
        let Some(active) = state.active().filter(|active| active.works) else { return Ok(()) };
        let pending = state.pending().map(|version| version.id.clone());
        let is_same = |earlier: &Ciphertext| {
            earlier.version == active.id
                && matches!(&earlier.source, CiphertextSource::File { pending: then } if *then == pending)
        };
        if self.ciphertexts.iter().any(is_same) {
            return Ok(());
        }
        let plaintext = format!("file-after-step-{}", self.played.len());
        self.run_crypto_command(0, &format!("encrypt {} --data {plaintext} --out {plaintext}", state.label))
            .map_err(|error| {
                Invariant::OneActiveVersion.build_violation(format!("`crypto encrypt` fails: {error}"))
            })?;
        let source = CiphertextSource::File { pending };
        self.ciphertexts.push(Ciphertext { version: active.id.clone(), plaintext, source });
        Ok(())
    }

    pub(super) fn decrypt_files(&self, slot: Slot, state: &KeyState) -> CheckResult {
        for file in self.ciphertexts.iter().filter(|one| matches!(one.source, CiphertextSource::File { .. }))
        {
            let Some(version) = file.version_name(state) else { continue };
            // Given only the key's label, the command must select the right version.
            let name =
                if state.active().is_some_and(|active| !active.suspended) { state.label } else { version };
            file.check(
                self.run_crypto_command(slot, &format!("decrypt {name} --data-path {}", file.plaintext)),
                state,
            )?;
        }
        Ok(())
    }

    fn check_kms_round_trip(&mut self, state: &KeyState) -> CheckResult {
        let serve = self.command(&format!("--user {KMS_USER} kms serve"));
        let mut kms = Kms::start(serve, &self.runner.certificates, &self.runner.template.store, state.label)
            .map_err(|error| {
                Invariant::CommandSucceeds.build_violation(format!("`kms serve` fails: {error}"))
            })?;
        if let Some(active) = state.active().filter(|active| active.works) {
            let plaintext = format!("kms-data-after-step-{}", self.played.len());
            let response = kms.encrypt(&plaintext).map_err(|error| {
                Invariant::OneActiveVersion.build_violation(format!("KMS cannot encrypt: {error}: {state}"))
            })?;
            let source = CiphertextSource::Kms(response);
            self.ciphertexts.push(Ciphertext { version: active.id.clone(), plaintext, source });
        }
        for ciphertext in self.ciphertexts.iter().filter(|one| one.version_name(state).is_some()) {
            if let CiphertextSource::Kms(response) = &ciphertext.source {
                ciphertext.check(kms.decrypt(response), state)?;
            }
        }
        Ok(())
    }
}
