//! Performs the test actions on the token, and updates the history that the invariants are checked against. A function
//! returns `None` if its action does not apply to the token's state and was skipped.

use super::{BackupFile, OwnerState, ProgramState, Sequence};
use crate::model_based::driver::PROPAGATION_DELAY;
use crate::model_based::invariants::action::{Action, Backup, Restore, TestKey};
use crate::model_based::invariants::checks::{CheckResult, Invariant, check_clone};
use crate::model_based::invariants::state::{KeyState, Version};
use crate::service::Service;

impl Sequence<'_, '_> {
    pub(super) fn perform(&mut self, action: Action) -> Option<CheckResult> {
        let owner = self.key.owner();
        match (action, self.owner.clone()) {
            (Action::Restore(kind, backup), _) => self.restore(kind, backup),
            (Action::PruneLog, _) => {
                let export = format!("export-{}", self.played.len());
                let prune = format!("audit prune --before 2999-01-01 --exported {export}");
                Some(self.run(&format!("audit export --out {export}")).and_then(|()| self.run(&prune)))
            }
            (Action::Unlock | Action::SetPassword, OwnerState::Locked) => {
                self.must_be_locked = false;
                self.backups.iter_mut().for_each(|backup| backup.precedes_lock &= action != Action::Unlock);
                let verb = if action == Action::Unlock { "unlock" } else { "set-password" };
                Some(self.run(&format!("user {verb} {owner}")))
            }
            (Action::BackUp, OwnerState::Present(_) | OwnerState::Locked) => {
                let name = format!("backup-{}", self.backups.len());
                self.record_backup(name.clone());
                Some(self.run(&format!("backup create --out {name}")))
            }
            (Action::DeleteOwner, OwnerState::Present(_)) => {
                self.history.live.clear();
                Some(self.run(&format!("user delete {owner} --destroy-objects")))
            }
            (Action::StartPrograms, OwnerState::Present(_)) => self.start_programs().map(Ok),
            (Action::Lock, OwnerState::Present(_)) => {
                self.start_programs();
                (self.programs, self.must_be_locked) = (ProgramState::IdleSinceLock, true);
                self.backups.iter_mut().for_each(|backup| backup.precedes_lock = true);
                Some(self.run(&format!("user lock {owner}")))
            }
            (Action::WakePrograms, OwnerState::Present(_)) => self.wake_programs(),
            (_, OwnerState::Present(state)) => self.perform_on_key(action, &state),
            (_, OwnerState::Locked | OwnerState::Deleted) => None,
        }
    }

    fn perform_on_key(&mut self, action: Action, state: &KeyState) -> Option<CheckResult> {
        let label = self.key.label();
        Some(match (action, state.active(), state.pending()) {
            (Action::BeginRotation, Some(_), None) => self.run_as_owner(&format!("key rotate {label}")),
            (Action::FinishRotation, Some(_), Some(pending)) => self
                .run_as_owner(&format!("key rotate {label} --finish"))
                .and_then(|()| self.require_active(pending)),
            (Action::AbortRotation, Some(_), Some(pending)) => self.delete_version(state, pending),
            (Action::RetireNow, Some(active), _) => self.retire_now(state, active),
            (Action::RotateSurvivor, None, None) => self.retire_now(state, state.versions.last()?),
            (Action::ImportCertificate, Some(active), pending) if self.key == TestKey::Pair => {
                self.import_certificate(state, pending.unwrap_or(active))?
            }
            // If the active version is deleted during a rotation, the pending version becomes active but keeps its own
            // label.
            (Action::DeleteActive, Some(active), _) => {
                self.history.may_lack_active = true;
                self.delete_version(state, active)
            }
            (Action::DeleteOldestRetired, ..) => {
                self.delete_version(state, state.versions.iter().find(|version| version.retired)?)
            }
            (Action::DeleteKey, Some(_), _) => {
                self.history.live.clear();
                self.run_as_owner(&format!("key delete {label} --with-public --yes"))
            }
            (Action::Resume, ..) => self.resume(state)?,
            (Action::Replicate, Some(_), _) => self.replicate(state),
            _ => return None,
        })
    }

    fn require_active(&mut self, version: &Version) -> CheckResult {
        let state = self.key_state(0).expect("the owner's login");
        let is_active = state.active().is_some_and(|active| active.id == version.id);
        Invariant::RotationFinishes.require(is_active, || format!("{} is not active: {state}", version.label))
    }

    fn delete_version(&mut self, state: &KeyState, version: &Version) -> CheckResult {
        self.history.live.remove(&version.id);
        self.run_as_owner(&format!("key delete {} --only --with-public --yes", state.name(version)))
    }

    fn retire_now(&mut self, state: &KeyState, version: &Version) -> CheckResult {
        self.history.compromised.extend(state.versions.iter().map(|version| version.id.clone()));
        self.history.may_lack_active = false;
        self.run_as_owner(&format!("key rotate {} --retire-now", state.name(version)))
    }

    fn import_certificate(&mut self, state: &KeyState, version: &Version) -> Option<CheckResult> {
        if !version.works {
            return None;
        }
        // Each certificate expires later than the previous ones, as with a real renewal.
        let (name, days) = (state.name(version), 40 + self.played.len());
        let sign = format!("certificate self-sign {name} --subject CN=web --days {days} --out {days}.pem");
        let commands = [sign, format!("certificate import {days}.pem")];
        let imported = commands.iter().try_for_each(|command| self.run_as_owner(command));
        Some(imported.and_then(|()| self.require_active(version)))
    }

    fn resume(&mut self, state: &KeyState) -> Option<CheckResult> {
        let suspended: Vec<_> = state.versions.iter().filter(|version| version.suspended).collect();
        suspended.first()?;
        Some(suspended.into_iter().try_for_each(|version| {
            self.history.compromised.remove(&version.id);
            self.run_as_owner(&format!("key resume {} --only", state.name(version)))
        }))
    }

    /// Replicates the key to the cloned token, and checks the copy. The destination may reject the key, for example if
    /// its own copy is newer.
    fn replicate(&mut self, source: &KeyState) -> CheckResult {
        let (owner, label) = (self.key.owner(), self.key.label());
        if !self.try_run(&format!("--user {owner} key replicate {label} --to-slot 1")) {
            return Ok(());
        }
        let clone = self.key_state(1).expect("the owner's login in the clone");
        check_clone(&clone, source)?;
        let missing = source.versions.iter().find(|version| clone.version(&version.id).is_none());
        Invariant::NoVersionIsLost
            .require(missing.is_none(), || format!("the clone has {clone} of {source}"))?;
        self.decrypt_files(1, &clone)
    }

    pub(super) fn record_backup(&mut self, name: String) {
        let versions = self.history.live.clone();
        // Ids are random, so versions are chosen by the order in which they appeared.
        let key_id = self.history.order.iter().find(|id| versions.contains(*id)).cloned();
        let newest_id = self.history.order.iter().rfind(|id| versions.contains(*id)).cloned();
        self.backups.push(BackupFile {
            name,
            versions,
            key_id,
            newest_id,
            lacks_active: self.history.may_lack_active,
            precedes_lock: false,
        });
    }

    fn restore(&mut self, kind: Restore, backup: Backup) -> Option<CheckResult> {
        let backup = if backup == Backup::First { self.backups.first() } else { self.backups.last() }?;
        let has_owner = !matches!(self.owner, OwnerState::Deleted);
        let is_complete = backup.versions.is_subset(&self.history.live);
        let options = match kind {
            Restore::Token => "--force".to_owned(),
            Restore::User if has_owner => format!("--only-user {} --force", self.key.owner()),
            Restore::User => format!("--only-user {}", self.key.owner()),
            Restore::Key if has_owner && !is_complete => format!("--only-key {}", backup.key_id.as_ref()?),
            Restore::KeyForced if has_owner => format!("--only-key {} --force", backup.key_id.as_ref()?),
            Restore::NewestForced if has_owner => {
                format!("--only-key {} --force", backup.newest_id.as_ref()?)
            }
            Restore::Key | Restore::KeyForced | Restore::NewestForced => return None,
        };
        // Restoring a whole token or user discards the versions that were created after the backup.
        if matches!(kind, Restore::Token | Restore::User) {
            self.must_be_locked |= backup.precedes_lock;
            self.history.live.clear();
        }
        self.history.live.extend(backup.versions.iter().cloned());
        self.history.may_lack_active |= backup.lacks_active;
        Some(self.run(&format!("backup restore {} {options}", backup.name)))
    }

    fn start_programs(&mut self) -> Option<()> {
        if self.programs != ProgramState::Stopped {
            return None;
        }
        let config = self.config();
        let client = self.service.get_or_insert_with(|| Service::start(&config)).client.clone();
        for (program, config) in self.runner.idle.iter_mut().zip([config, client]) {
            program.log_in(&config, 0, self.key.owner(), self.key.label()).expect("an idle program's login");
            assert!(program.is_logged_in(), "the probe does not see a login");
        }
        self.programs = ProgramState::Idle;
        self.script.push(format!("# Programs log in as {}, and make no further call.", self.key.owner()));
        Some(())
    }

    fn wake_programs(&mut self) -> Option<CheckResult> {
        if self.programs != ProgramState::IdleSinceLock {
            return None;
        }
        self.programs = ProgramState::Stopped;
        self.script.push("# The programs make their next call.".to_owned());
        std::thread::sleep(PROPAGATION_DELAY);
        let mut programs = self.runner.idle.iter_mut().zip(["with its own token", "at the service's socket"]);
        Some(programs.try_for_each(|(program, access_path)| {
            Invariant::LockEndsLogins
                .require(!program.is_logged_in(), || format!("the program {access_path} is still logged in"))
        }))
    }
}
