//! Officer operations: initialising the token, creating and renaming users, and resetting their passwords.

use crate::accounts::{reconciliation, second_factor};
use crate::approvals::{Approved, Authority};
use crate::audit::syslog;
use crate::audit::{Event, PendingAuditEntry};
use crate::audit_log::WriteAuditLog;
use crate::objects::closed;
use crate::objects::sharing::remove_user_objects;
use crate::policy::Operation;
use crate::records::login::check_login_valid;
use crate::records::resets::ShareholderStatus;
use crate::records::token::{ReadTokenRecord, WriteTokenRecord, build_token_fields};
use crate::records::user::{AUDIT_KEY_FIELD, ReadUsers, User, build_no_such_user_error};
use crate::records::user_keys::{KdfParams, UserKeys};
use crate::records::{client, host};
use crate::resets::approvals;
use crate::resets::reset_key::{self, ResetKey, load_reset_key};
use crate::transaction::WriteDurability;
use crate::{Access, Login, MAX_PIN_LENGTH, Token};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::hex;
use strongroom_crypto::Secret;
use strongroom_crypto::ed25519::PrivateKey;
use strongroom_model::Id;
use strongroom_model::approval::acts;
use strongroom_model::config::ResetPolicy;
use strongroom_model::object::Value;
use strongroom_model::second_factor::Credential;
use strongroom_model::token::Role;
use strongroom_store::{BodyKey, ReadRecords, RecordHeader, RecordKind, Store, WriteTransaction};

const MAX_USER_NAME_LENGTH: usize = 64;

impl User {
    /// Names the user in an act.
    pub(crate) fn name_and_id(&self) -> String {
        acts::name_and_id(&self.name, self.header.id)
    }

    /// Names the user's role in an act.
    pub(crate) fn role_name(&self) -> &'static str {
        match self.role {
            Role::User => "crypto user",
            Role::Officer => "officer",
            Role::Auditor => "auditor",
            Role::Appliance => "appliance",
        }
    }
}

pub(crate) fn validate_user_name(name: &str) -> Result<()> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-@".contains(c);
    if name.is_empty() || name.len() > MAX_USER_NAME_LENGTH || !name.chars().all(is_allowed) {
        return Err(Error::ArgumentsBad.because("a user name must be 1 to 64 characters long, and contain only letters, digits and the characters . _ - @"));
    }
    if Id::parse(name.as_bytes()).is_some() {
        return Err(Error::ArgumentsBad.because("a user name must not have the format of a user id"));
    }
    if name == host::NAME { Err(build_no_such_user_error(name)) } else { Ok(()) }
}

fn build_name_taken_error(name: &str) -> Error {
    Error::ArgumentsBad.because(format_args!("a user named {name} already exists"))
}

/// A password that an officer is setting for a user, with the key-encryption key (KEK) already derived from it.
struct NewPassword {
    kdf_params: KdfParams,
    kek: Secret,
    policy: ResetPolicy,
    /// The token's reset key (the escrow key for password resets). `None` unless the reset policy is `keeps`.
    reset: Option<ResetKey>,
}

/// Options for resetting the password of an existing user.
#[derive(Clone, Copy)]
struct PasswordResetOptions {
    end_logins: bool,
}

impl NewPassword {
    /// Stores the password and these keys in a user record, and escrows the keys as the reset policy requires.
    fn apply_to_user(
        &self,
        change: &mut WriteTransaction<'_>,
        user: &mut User,
        keys: &UserKeys,
    ) -> Result<()> {
        user.set_password(self.kdf_params, &self.kek, keys)?;
        user.has_temporary_password = true;
        match (self.policy, user.role) {
            // An auditor's keys protect nothing, so a reset needs no escrow.
            (_, Role::Auditor | Role::Appliance) | (ResetPolicy::Destroys, _) => Ok(()),
            (ResetPolicy::Keeps, role) => {
                let reset = self.reset.as_ref().ok_or(Error::GeneralError)?;
                if role == Role::Officer {
                    reset.grant_to_officer(user, &keys.public)
                } else {
                    reset.escrow_user_keys(user, keys)
                }
            }
            (ResetPolicy::Quorum { threshold }, Role::User) => {
                approvals::distribute_shares(change, user, keys, threshold)
            }
            (ResetPolicy::Quorum { .. }, Role::Officer) => {
                user.shareholder_status = ShareholderStatus::TemporaryPassword;
                Ok(())
            }
        }
    }

    /// Sets the password and generates new keys for the user, which ends the user's logins. Re-encrypts the user's
    /// objects from the old keys, held by `former`, to the new ones. Returns the audit entry.
    fn apply_with_new_keys(
        &self,
        change: &mut WriteTransaction<'_>,
        mut user: User,
        former: &Login,
    ) -> Result<PendingAuditEntry> {
        let keys = UserKeys::random()?;
        let in_cluster = change.member_id().is_some();
        let skip_unreadable = in_cluster || !user.earlier_keys.unlinked.is_empty();
        if in_cluster {
            let earlier = user.earlier_keys.decrypt_history(former.user, &former.keys);
            user.earlier_keys.record_key_renewal(former.user, &former.keys, &earlier, &keys.public)?;
        }
        user.escrowed_keys.clear();
        self.apply_to_user(change, &mut user, &keys)?;
        client::increment_logout_counter(change, former.user)?;
        user.save(change)?;
        let audit_entry = PendingAuditEntry::of(Event::PasswordReset).user(user.audit_principal());
        let logouts = client::logout_count(change, former.user)?;
        let next = Arc::new(Login::new(change.token_id(), user, keys).with_logout_count(logouts));
        Ok(reconciliation::reencrypt_objects(change, former, &next, skip_unreadable)?
            .add_to_audit_entry(audit_entry))
    }

    /// Looks up the user whose password is being set. Under the reset policy `quorum`, officers hold Shamir shares for
    /// resetting users' passwords; if the target is an officer, that officer's shares are withdrawn first.
    fn load_target_user(&self, change: &mut WriteTransaction<'_>, name: &str) -> Result<Option<User>> {
        let user = change.user_named(name)?;
        let (Some(officer), ResetPolicy::Quorum { threshold }) =
            (user.as_ref().filter(|user| user.role == Role::Officer), self.policy)
        else {
            return Ok(user);
        };
        approvals::withdraw_officer(change, officer, threshold)?;
        change.user(officer.header.id)
    }

    /// Returns an existing user's keys after the reset, and the ids of destroyed objects. The keys are recovered if the
    /// reset policy escrows them. Otherwise new keys are generated, and the objects protected by the old ones are
    /// destroyed.
    fn recover_or_replace_keys(
        &self,
        change: &mut WriteTransaction<'_>,
        officer: &Login,
        user: &User,
    ) -> Result<(UserKeys, Vec<Id>)> {
        let keys = match (self.policy, user.role, &self.reset) {
            (ResetPolicy::Keeps, Role::User, _) if user.escrowed_keys.is_empty() => {
                Err(approvals::build_prohibited_error(
                    &user.name,
                    "was restored from a backup, and no officer can reset this password until the user has changed it",
                ))
            }
            (ResetPolicy::Keeps, Role::User, Some(reset)) => reset.recover_keys(user),
            (ResetPolicy::Keeps, Role::User, None) => Err(Error::GeneralError),
            (ResetPolicy::Quorum { threshold }, Role::User, _) => {
                approvals::recover_user_keys(officer, user, threshold)
            }
            // Officers and auditors own no objects that need preserving.
            (_, Role::Officer | Role::Auditor | Role::Appliance, _) | (ResetPolicy::Destroys, ..) => {
                return Ok((UserKeys::random()?, remove_user_objects(change, user.header.id)?));
            }
        };
        Ok((keys?, Vec::new()))
    }
}

impl Token {
    pub(crate) fn check_new_password(&self, password: &[u8]) -> Result<()> {
        // A login would take that part off.
        if Credential::parse(password).factor.is_some() {
            return Err(Error::PinInvalid.because("a new password must not end like a second factor"));
        }
        let allowed = self.config.min_pin_length..=MAX_PIN_LENGTH;
        if allowed.contains(&password.len()) { Ok(()) } else { Err(Error::PinLenRange) }
    }

    /// Implements C_InitToken by calling [`Token::initialize_with_policy`] with the configured reset policy.
    pub fn initialize(&self, pin: &[u8], label: &str) -> Result<()> {
        self.initialize_with_policy(pin, label, self.config.reset_policy)
    }

    /// Initialises the token with a reset policy and one officer, named by `default_officer`. If the token already
    /// exists, that officer's PIN is verified (failing with `PinIncorrect` or `PinLocked`) and the token is erased. The
    /// new audit log's first entry records the last sequence number and hash of the old log.
    pub fn initialize_with_policy(&self, pin: &[u8], label: &str, policy: ResetPolicy) -> Result<()> {
        let (mut audit_entry, mut approved) = (PendingAuditEntry::of(Event::TokenInitialized), None);
        if Store::exists(&self.config) {
            let officer = self.authenticate(Role::Officer, Some(&self.config.default_officer), pin, None)?;
            approved = self.check_initialization(&officer, label)?;
            let former = self.store()?;
            let tip = former.audit_log_end()?.tip;
            former.close_read_only_reader();
            audit_entry = audit_entry
                .with_actor(Some(officer.audit_principal()))
                .detail("former_token", former.token_id());
            audit_entry =
                audit_entry.detail("former_sequence", tip.sequence).detail("former_hash", hex(&tip.hash));
        }
        self.check_new_password(Credential::parse(pin).password)?;
        validate_user_name(&self.config.default_officer)?;
        let kdf_params = KdfParams::with_random_salt(self.config.kdf)?;
        let keys = UserKeys::random()?;
        let reset = if policy == ResetPolicy::Keeps { Some(ResetKey::generate_first()?) } else { None };
        let audit_key = PrivateKey::generate()?;
        let mut lines = Vec::new();
        let store = Store::create(&self.config, |change| {
            let token = change.token_id();
            let header = RecordHeader {
                kind: RecordKind::Token,
                id: token,
                version: 1,
                epoch: 1,
                author: token,
                owner: Id::NONE,
                flags: 0,
            };
            let mut fields = build_token_fields(label, policy);
            fields.set(AUDIT_KEY_FIELD, Value::Secret(audit_key));
            change.put(header, BodyKey::Seal, &fields.encode(), &[])?;
            reset
                .as_ref()
                .map_or(Ok(()), |reset| reset_key::store_reset_public_key(change, &reset.secret))?;
            let mut officer = User::new(&self.config.default_officer, Role::Officer, token, kdf_params)?;
            let kek = kdf_params.derive_kek(pin, &change.pepper())?;
            NewPassword { kdf_params, kek, policy, reset }.apply_to_user(change, &mut officer, &keys)?;
            // The first officer chose this password, so it is not temporary.
            (officer.shareholder_status, officer.has_temporary_password) =
                (ShareholderStatus::Shareholder, false);
            officer.save(change)?;
            let host = host::generate_identity(change)?;
            change.append_audit_entry(audit_entry.detail("appliance", host.fingerprint()))?;
            approved.iter().try_for_each(|approved| change.append_audit_entry(approved.audit_entry()))?;
            change.append_audit_entry(
                PendingAuditEntry::of(Event::UserCreated).user(officer.audit_principal()),
            )?;
            lines = change.audit_lines().to_vec();
            Ok(())
        })?;
        self.config.audit_syslog.iter().for_each(|socket| syslog::send_audit_lines(socket, &lines));
        self.replace_store(Some(Arc::new(store)));
        Ok(())
    }

    /// Checks that this officer has the approval to erase the token, if it needs one. Erasing the token spends the request.
    fn check_initialization(&self, officer: &Arc<Login>, label: &str) -> Result<Option<Approved>> {
        self.catch_up_for_act()?;
        let store = self.store()?;
        let closed_keys = closed::closed_keys(&*store)?;
        let authority = closed::with_approvers_of(&*store, Authority::officers(&*store)?, &closed_keys)?;
        let act = closed::with_destroyed_keys(acts::TOKEN_INITIALIZE.with(&[&label]), &closed_keys);
        self.check_approval(Some(officer), &authority, &act)
    }

    /// Reaches the check of C_InitToken without erasing anything, so that the act can be requested. Requires the officer whose
    /// password C_InitToken takes.
    pub fn request_initialization(&self, access: Access<'_>, label: &str) -> Result<()> {
        let (officer, expected) =
            (Self::require_officer(access, Operation::ManageUsers)?, &self.config.default_officer);
        if officer.name != *expected {
            return Err(Error::ActionProhibited.because(format_args!(
                "C_InitToken takes the password of {expected}, so that officer must request it"
            )));
        }
        self.check_initialization(officer, label).map(drop)
    }

    /// Changes the token's label. Requires an officer. Programs that find the token by its label must be reconfigured.
    pub fn rename(&self, access: Access<'_>, label: &str) -> Result<()> {
        let officer = Self::require_officer(access, Operation::ManageUsers)?;
        let store = self.store()?;
        let audit_entry =
            PendingAuditEntry::of(Event::TokenRenamed).detail("from", store.label()?).detail("label", label);
        self.write(&store, WriteDurability::AsConfigured, |change| {
            check_login_valid(change, officer)?;
            change.set_label(label)?;
            change.audit(Some(officer), audit_entry)
        })
    }

    /// C_InitPIN: creates the slot's default user, or resets that user's password and lock. A PIN of the form
    /// `user:password` resets the named user.
    pub fn init_pin(&self, access: Access<'_>, pin: &[u8]) -> Result<()> {
        let officer = Self::require_officer(access, Operation::ManageUsers)?;
        let store = self.store()?;
        let (user, password) = self.split_pin(&store, pin)?;
        let user = match user {
            Some(user) if user.role == Role::User => Some(user),
            Some(other) => {
                return Err(Error::PinInvalid.because(format_args!(
                    "the PIN names {}, who is not a crypto user; use `strongroom user set-password`",
                    other.name
                )));
            }
            None => store.user_named(&self.config.default_user)?,
        };
        let name = user.as_ref().map_or_else(|| self.config.default_user.clone(), |user| user.name.clone());
        let existing = user.is_some().then_some(PasswordResetOptions { end_logins: false });
        self.create_or_reset_user(&store, officer, &name, Role::User, existing, password).map(drop)
    }

    /// Creates a user. Requires an officer. Fails with `ArgumentsBad` if the name is taken or invalid: names have 1 to
    /// 64 letters, digits, `.`, `_`, `-` or `@`.
    pub fn create_user(&self, access: Access<'_>, name: &str, role: Role, password: &[u8]) -> Result<Id> {
        let officer = Self::require_officer(access, Operation::ManageUsers)?;
        self.create_or_reset_user(&*self.store()?, officer, name, role, None, password)
    }

    /// Resets a user's password, which also unlocks the user. The reset policy decides what happens to the user's
    /// private objects. With `quorum`, only the officer who requested the reset can complete it (`ActionProhibited`
    /// until enough others have approved).
    ///
    /// With `end_logins` the user is also logged out everywhere. Returns whether the user's logins ended. They always end for
    /// an officer or auditor, for a user locked by an officer, and under the policy `destroys`.
    pub fn reset_password(
        &self,
        access: Access<'_>,
        name: &str,
        password: &[u8],
        end_logins: bool,
    ) -> Result<bool> {
        let officer = Self::require_officer(access, Operation::ManageUsers)?;
        let store = self.store()?;
        let before = store.user_named(name)?.ok_or_else(|| build_no_such_user_error(name))?;
        let existing = PasswordResetOptions { end_logins };
        let id = self.create_or_reset_user(&store, officer, name, before.role, Some(existing), password)?;
        Ok(before.is_locked_by_officer() || store.user(id)?.is_none_or(|user| user.public != before.public))
    }

    /// Creates a user, or resets an existing user's password.
    fn create_or_reset_user(
        &self,
        store: &Store,
        officer: &Arc<Login>,
        name: &str,
        role: Role,
        existing: Option<PasswordResetOptions>,
        password: &[u8],
    ) -> Result<Id> {
        if existing.is_none() {
            validate_user_name(name)?;
        }
        self.check_new_password(password)?;
        let policy = store.reset_policy()?;
        let kdf_params = KdfParams::for_password(role, password, self.config.kdf)?;
        let kek = kdf_params.derive_kek(password, &store.pepper())?;
        let event = if existing.is_some() { Event::PasswordReset } else { Event::UserCreated };
        self.write_act(store, WriteDurability::AsConfigured, |change| {
            check_login_valid(change, officer)?;
            // Read the reset key (the escrow key for password resets) inside the transaction. The key is replaced when
            // an officer is deleted, which may have happened concurrently.
            let reset = match policy {
                ResetPolicy::Keeps => Some(load_reset_key(change, officer)?),
                _ => None,
            };
            let new = NewPassword { kdf_params, kek, policy, reset };
            let mut closed_keys = Vec::new();
            let (mut user, (keys, destroyed)) =
                match (new.load_target_user(change, name)?, existing.is_some()) {
                    (Some(user), true) if user.role == role => {
                        second_factor::audit_removal_by_reset(change, officer, &user)?;
                        closed_keys = closed::closed_keys_of(change, user.header.id)?;
                        let keys = new.recover_or_replace_keys(change, officer, &user)?;
                        (user, keys)
                    }
                    (None, false) => (
                        User::new(name, role, change.token_id(), kdf_params)?,
                        (UserKeys::random()?, Vec::new()),
                    ),
                    (None, true) => return Err(build_no_such_user_error(name)),
                    (Some(_), _) => {
                        return Err(build_name_taken_error(name));
                    }
                };
            let act = match existing {
                None => acts::USER_CREATE.with(&[&name, &user.role_name()]),
                Some(PasswordResetOptions { end_logins }) => acts::USER_SET_PASSWORD.with(&[
                    &user.name_and_id(),
                    &user.role_name(),
                    &destroyed.len(),
                    &acts::yes_or_no(end_logins),
                ]),
            };
            closed_keys.retain(|key| destroyed.contains(&key.record.header.id));
            let authority = closed::with_approvers_of(change, Authority::officers(change)?, &closed_keys)?;
            self.require_approval(
                change,
                Some(officer),
                &authority,
                &closed::with_destroyed_keys(act, &closed_keys),
            )?;
            let keeps_keys = existing.is_some() && keys.public == user.public;
            // The user has old keys that are waiting to be encrypted under the current keys. If the current keys cannot
            // be authenticated, an attacker may have substituted them to obtain the old keys, so generate new ones.
            let in_doubt =
                !user.earlier_keys.unlinked.is_empty() && !user.is_authenticated_by(new.reset.as_slice());
            if keeps_keys && (in_doubt || existing.is_some_and(|existing| existing.end_logins)) {
                let former = Login::new(change.token_id(), user.clone(), keys);
                let audit_entry = new.apply_with_new_keys(change, user, &former)?;
                change.audit(Some(officer), audit_entry)?;
                return Ok(former.user);
            }
            if existing.is_some() && !keeps_keys {
                client::increment_logout_counter(change, user.header.id)?;
                // Drop the user's copies of the reset key (the escrow key for password resets): they were encrypted for
                // the user's old keys, so the new keys cannot decrypt them.
                user.former_reset_keys.clear();
                user.reset_key.clear();
                if change.member_id().is_some() {
                    let former = user.public;
                    user.earlier_keys.discard_all(&former, &keys.public);
                }
            }
            new.apply_to_user(change, &mut user, &keys)?;
            user.save(change)?;
            let audit_entry = PendingAuditEntry::of(event).user(user.audit_principal());
            change.audit(
                Some(officer),
                destroyed.iter().fold(audit_entry, |audit_entry, id| audit_entry.object(id)),
            )?;
            Ok(user.header.id)
        })
    }

    /// Renames a user, keeping the password and keys. Fails with `ArgumentsBad` if there is no such user, or if the new
    /// name is taken.
    pub fn rename_user(&self, access: Access<'_>, former: &str, name: &str) -> Result<()> {
        let officer = Self::require_officer(access, Operation::ManageUsers)?;
        validate_user_name(name)?;
        self.write_act(&*self.store()?, WriteDurability::AsConfigured, |change| {
            check_login_valid(change, officer)?;
            let mut user = change.user_named(former)?.ok_or_else(|| build_no_such_user_error(former))?;
            if change.user_named(name)?.is_some() {
                return Err(build_name_taken_error(name));
            }
            self.require_officers_approval(change, Some(officer), || {
                acts::USER_RENAME.with(&[&user.name_and_id(), &name])
            })?;
            let former = std::mem::replace(&mut user.name, name.to_owned());
            user.save(change)?;
            let audit_entry = PendingAuditEntry::of(Event::UserRenamed).user(user.audit_principal());
            change.audit(Some(officer), audit_entry.detail("former", former))
        })
    }
}
