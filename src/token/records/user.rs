//! The user record. Its fields have numeric tags, and are encoded like an object's attributes. An auditor's record has
//! the same fields, but a header that hides it from older releases (`store/auditor_records.rs`).
//!
//! User records and the token record share one range of field tags. Tags 19, 21, 29, and 35 and above are unused.

use crate::records::class::RecordClass;
use crate::records::earlier_keys::EarlierKeys;
use crate::records::host;
use crate::records::resets::{
    self, EncryptedShares, FormerResetKeys, ResetKeyId, ResetRequest, ShareholderStatus,
};
use crate::records::second_factor::FactorVerifier;
use crate::records::user_keys::{KdfParams, UserKeys};
use strongroom_base::error::{Error, Result};
use strongroom_base::time::since_epoch;
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::object::{Object, Value};
use strongroom_model::token::Role;
use strongroom_store::{BodyKey, IndexTerm, ReadRecords, Record, RecordHeader, RecordKind, WriteTransaction};

const NAME_FIELD: u64 = 1;
/// The role: 0 for an officer, 1 for a user, 2 for an auditor.
const ROLE_FIELD: u64 = 2;
/// The password's Argon2id salt.
const KDF_SALT_FIELD: u64 = 3;
/// The Argon2id memory cost, in KiB.
const KDF_MEMORY_KIB_FIELD: u64 = 4;
/// The number of Argon2id passes.
const KDF_PASSES_FIELD: u64 = 5;
/// The user keys, encrypted under the password-derived key (KEK): a 12-byte nonce, then the AES-256-GCM encryption of
/// the user's 32-byte wrapping key and 32-byte X25519 private key. Associated data: "user keys".
const WRAPPED_KEYS_FIELD: u64 = 6;
/// The X25519 public key.
const PUBLIC_KEY_FIELD: u64 = 7;
/// The user keys, escrowed for password resets under the token's reset key. They are encrypted either like
/// [`WRAPPED_KEYS_FIELD`] with the associated data "user keys for reset" (92 bytes), or with HPKE (112 bytes). The
/// field is empty for officers and auditors, and under reset policy `destroys`.
const ESCROWED_KEYS_FIELD: u64 = 8;
/// An officer's copy of the token's reset key (the escrow key for password resets under policy `keeps`), encrypted to
/// the officer with HPKE.
const RESET_KEY_FIELD: u64 = 9;
const FAILED_LOGIN_COUNT_FIELD: u64 = 10;
/// The credential version, which is incremented with each new password. It ensures that a successful check of an
/// earlier password does not count for the current one.
const CREDENTIAL_VERSION_FIELD: u64 = 11;
// 12, 13 and 15 are fields of the token record (`token.rs`). 14 used to count password attempts in progress; old
// records may have it, and it is ignored.
/// Shamir shares of the key that escrows this user's keys for password resets, each encrypted for an officer.
const RESET_SHARES_FIELD: u64 = 16;
/// The pending password reset request. The field is absent if there is none.
const RESET_REQUEST_FIELD: u64 = 17;
/// An officer's [`ShareholderStatus`], as a number. Absent for a shareholder.
const SHAREHOLDER_STATUS_FIELD: u64 = 18;
/// A field of the token's own record: the seed of the Ed25519 key that signs the audit log.
pub(crate) const AUDIT_KEY_FIELD: u64 = 20;
/// This field is present if the user chose the password, and absent if the password is temporary. (Tags 22 and 27
/// belong to the token record: see `resets.rs`.)
const USER_CHOSE_PASSWORD_FIELD: u64 = 23;
/// The user's earlier keys, each encrypted for later ones. The next field holds earlier keys that are still protected
/// only by a former password or by escrow (`earlier_keys.rs`). Each field is absent when empty.
const EARLIER_KEY_LINKS_FIELD: u64 = 24;
const UNLINKED_KEYS_FIELD: u64 = 25;
/// The id of the token's reset key (policy `keeps`) that `ESCROWED_KEYS_FIELD` and `RESET_KEY_FIELD` refer to. The field is absent
/// for the token's first reset key.
const RESET_KEY_ID_FIELD: u64 = 26;
/// Up to 16 earlier reset keys (escrow keys for password resets) that an officer received, each stored as its id and
/// its HPKE ciphertext. The field is absent if there are none.
const FORMER_RESET_KEYS_FIELD: u64 = 28;
/// A 16-byte tag for each wrong password counted in [`FAILED_LOGIN_COUNT_FIELD`] (`accounts/failures.rs`). Absent if there are none.
const FAILURE_TAGS_FIELD: u64 = 31;
/// When an officer last locked the user, in Unix milliseconds, or 0 for never. Builds up to commit 02bb76b drop this
/// field when they rewrite the record.
const LAST_LOCK_TIME_FIELD: u64 = 32;
/// The [`FactorVerifier`]. Absent unless the user's logins need a second factor.
const SECOND_FACTOR_FIELD: u64 = 33;
/// How often a second factor was set, replaced or removed. Absent while that is 0.
const SECOND_FACTOR_CHANGES_FIELD: u64 = 34;

/// Identifies one wrong password that was counted as a failed login.
pub(crate) type FailureTag = [u8; 16];

/// The failure count that marks a user as locked by an officer. Wrong passwords can never reach it.
const OFFICER_LOCK_FAILURE_COUNT: u32 = u32::MAX;

/// How much the record's strictness (its priority in replication conflicts) rises when the user gets new keys. The
/// value is large enough to beat any concurrent changes by officers on other hosts: each password reset or unlock adds
/// 2, and a lock adds 1 while it lasts.
const KEY_RENEWAL_PRIORITY_INCREMENT: u32 = 1 << 10;

/// A decrypted user record.
#[derive(Clone)]
pub struct User {
    pub header: RecordHeader,
    pub name: String,
    pub role: Role,
    pub(crate) kdf_params: KdfParams,
    pub(crate) wrapped_keys: Vec<u8>,
    pub public: [u8; 32],
    pub(crate) escrowed_keys: Vec<u8>,
    pub(crate) reset_key: Vec<u8>,
    pub(crate) reset_key_id: ResetKeyId,
    pub(crate) former_reset_keys: FormerResetKeys,
    pub(crate) earlier_keys: EarlierKeys,
    pub(crate) reset_shares: EncryptedShares,
    pub request: Option<ResetRequest>,
    pub(crate) shareholder_status: ShareholderStatus,
    /// The number of wrong passwords since the last correct one.
    pub failures: u32,
    pub(crate) failure_tags: Vec<FailureTag>,
    /// When an officer last locked the user, as far as this version of the record knows. It is `None` if an older build
    /// wrote the record.
    pub(crate) last_lock: Option<u64>,
    pub(crate) credential_version: u64,
    pub(crate) second_factor_changes: u64,
    /// Whether the password is temporary, because someone else set it or may know the keys that it protects.
    pub has_temporary_password: bool,
}

fn name_index_term(name: &str) -> IndexTerm {
    (NAME_FIELD, name.as_bytes().to_vec())
}

fn officer_index_term() -> IndexTerm {
    (ROLE_FIELD, Vec::new())
}

/// Returns the index term of users with a pending reset request.
pub(crate) fn reset_request_index_term() -> IndexTerm {
    (RESET_REQUEST_FIELD, Vec::new())
}

/// Returns the search index term that marks users with unlinked keys: older keys that the user's current keys cannot
/// decrypt yet.
pub(crate) fn unlinked_keys_term() -> IndexTerm {
    (UNLINKED_KEYS_FIELD, Vec::new())
}

impl User {
    pub fn new(name: &str, role: Role, author: Id, kdf_params: KdfParams) -> Result<User> {
        let (kind, owner) = match role {
            Role::Officer | Role::User => (RecordKind::User, Id::NONE),
            Role::Auditor => (RecordKind::Object, RecordClass::Auditor.reserved_owner()),
            Role::Appliance => return Err(build_no_such_user_error(host::NAME)),
        };
        let header = RecordHeader { kind, id: Id::random()?, version: 0, epoch: 1, author, owner, flags: 0 };
        Ok(User {
            header,
            name: name.to_owned(),
            role,
            kdf_params,
            wrapped_keys: Vec::new(),
            public: [0; 32],
            escrowed_keys: Vec::new(),
            reset_key: Vec::new(),
            reset_key_id: ResetKeyId::default(),
            former_reset_keys: Vec::new(),
            earlier_keys: EarlierKeys::default(),
            reset_shares: Vec::new(),
            request: None,
            shareholder_status: ShareholderStatus::Shareholder,
            failures: 0,
            failure_tags: Vec::new(),
            last_lock: Some(0),
            credential_version: 0,
            second_factor_changes: 0,
            has_temporary_password: true,
        })
    }

    pub fn decode(header: RecordHeader, body: &Secret) -> Result<User> {
        let fields = Object::decode(body)?;
        let damaged = || Error::DeviceError.because("a user record cannot be decoded");
        let number = |kind| fields.number(kind).ok_or_else(damaged);
        let small = |kind| number(kind).and_then(|n| u32::try_from(n).map_err(|_| damaged()));
        Ok(User {
            header,
            name: String::from_utf8(fields.bytes(NAME_FIELD).to_vec()).map_err(|_| damaged())?,
            role: match (number(ROLE_FIELD)?, header.is_auditor()) {
                (0, false) => Role::Officer,
                (1, false) => Role::User,
                (2, true) => Role::Auditor,
                _ => return Err(damaged()),
            },
            kdf_params: KdfParams {
                salt: fields.bytes(KDF_SALT_FIELD).try_into().map_err(|_| damaged())?,
                memory_kib: small(KDF_MEMORY_KIB_FIELD)?,
                passes: small(KDF_PASSES_FIELD)?,
                second_factor: FactorVerifier::decode(fields.get(SECOND_FACTOR_FIELD)).ok_or_else(damaged)?,
            },
            wrapped_keys: fields.bytes(WRAPPED_KEYS_FIELD).to_vec(),
            public: fields.bytes(PUBLIC_KEY_FIELD).try_into().map_err(|_| damaged())?,
            escrowed_keys: fields.bytes(ESCROWED_KEYS_FIELD).to_vec(),
            reset_key: fields.bytes(RESET_KEY_FIELD).to_vec(),
            reset_key_id: ResetKeyId::decode(fields.bytes(RESET_KEY_ID_FIELD)).ok_or_else(damaged)?,
            former_reset_keys: resets::decode_former_reset_keys(fields.get(FORMER_RESET_KEYS_FIELD))
                .ok_or_else(damaged)?,
            earlier_keys: EarlierKeys::decode([
                fields.get(EARLIER_KEY_LINKS_FIELD),
                fields.get(UNLINKED_KEYS_FIELD),
            ])
            .ok_or_else(damaged)?,
            reset_shares: resets::decode_shares(fields.get(RESET_SHARES_FIELD)).ok_or_else(damaged)?,
            request: match fields.get(RESET_REQUEST_FIELD) {
                Some(request) => Some(ResetRequest::decode(request).ok_or_else(damaged)?),
                None => None,
            },
            shareholder_status: ShareholderStatus::of(fields.number(SHAREHOLDER_STATUS_FIELD))
                .ok_or_else(damaged)?,
            failures: small(FAILED_LOGIN_COUNT_FIELD)?,
            failure_tags: fields.bytes(FAILURE_TAGS_FIELD).as_chunks().0.to_vec(),
            last_lock: fields.number(LAST_LOCK_TIME_FIELD),
            credential_version: number(CREDENTIAL_VERSION_FIELD)?,
            second_factor_changes: fields.number(SECOND_FACTOR_CHANGES_FIELD).unwrap_or_default(),
            has_temporary_password: fields.number(USER_CHOSE_PASSWORD_FIELD).is_none(),
        })
    }

    /// Increments the record's version and writes the record.
    pub fn save(&mut self, change: &mut WriteTransaction<'_>) -> Result<()> {
        self.header.version += 1;
        let bytes = |bytes: &[u8]| Value::Bytes(bytes.to_vec());
        let role = match self.role {
            Role::Officer => 0,
            Role::User => 1,
            Role::Auditor => 2,
            Role::Appliance => return Err(Error::GeneralError),
        };
        let mut fields = Object::new(vec![
            (NAME_FIELD, bytes(self.name.as_bytes())),
            (ROLE_FIELD, Value::Ulong(role)),
            (KDF_SALT_FIELD, bytes(&self.kdf_params.salt)),
            (KDF_MEMORY_KIB_FIELD, Value::Ulong(self.kdf_params.memory_kib.into())),
            (KDF_PASSES_FIELD, Value::Ulong(self.kdf_params.passes.into())),
            (WRAPPED_KEYS_FIELD, bytes(&self.wrapped_keys)),
            (PUBLIC_KEY_FIELD, bytes(&self.public)),
            (ESCROWED_KEYS_FIELD, bytes(&self.escrowed_keys)),
            (RESET_KEY_FIELD, bytes(&self.reset_key)),
            (FAILED_LOGIN_COUNT_FIELD, Value::Ulong(self.failures.into())),
            (CREDENTIAL_VERSION_FIELD, Value::Ulong(self.credential_version)),
            (LAST_LOCK_TIME_FIELD, Value::Ulong(self.last_lock.unwrap_or_default())),
        ]);
        if !self.failure_tags.is_empty() {
            fields.set(FAILURE_TAGS_FIELD, bytes(self.failure_tags.as_flattened()));
        }
        let mut terms = vec![name_index_term(&self.name)];
        if self.role == Role::Officer {
            terms.push(officer_index_term());
        }
        if !self.reset_shares.is_empty() {
            fields.set(RESET_SHARES_FIELD, resets::encode_shares(&self.reset_shares));
        }
        if !self.has_temporary_password {
            fields.set(USER_CHOSE_PASSWORD_FIELD, Value::Ulong(1));
        }
        if let Some(number) = self.shareholder_status.to_field_value() {
            fields.set(SHAREHOLDER_STATUS_FIELD, Value::Ulong(number));
        }
        if let Some(request) = &self.request {
            fields.set(RESET_REQUEST_FIELD, request.encode());
            terms.push(reset_request_index_term());
        }
        // With policy `quorum` the keys are escrowed under a per-user reset key, so the token's reset key is
        // irrelevant.
        if !self.escrowed_keys.is_empty() && self.reset_shares.is_empty() {
            terms.push(self.reset_key_id.index_term());
        }
        if !self.earlier_keys.unlinked.is_empty() {
            terms.push(unlinked_keys_term());
        }
        let [earlier, unlinked] = self.earlier_keys.encode();
        let rest = [
            (EARLIER_KEY_LINKS_FIELD, earlier),
            (UNLINKED_KEYS_FIELD, unlinked),
            (RESET_KEY_ID_FIELD, self.reset_key_id.encode()),
            (FORMER_RESET_KEYS_FIELD, resets::encode_former_reset_keys(&self.former_reset_keys)),
            (SECOND_FACTOR_FIELD, self.kdf_params.second_factor.as_ref().map(FactorVerifier::encode)),
            (
                SECOND_FACTOR_CHANGES_FIELD,
                (self.second_factor_changes > 0).then_some(Value::Ulong(self.second_factor_changes)),
            ),
        ];
        for (kind, value) in rest {
            value.into_iter().for_each(|value| fields.set(kind, value));
        }
        change.put(self.header, BodyKey::Seal, &fields.encode(), &terms)
    }

    /// Sets the password: encrypts the user keys under the new KEK, and unlocks the user.
    pub(crate) fn set_password(
        &mut self,
        kdf_params: KdfParams,
        kek: &Secret,
        keys: &UserKeys,
    ) -> Result<()> {
        self.second_factor_changes += u64::from(kdf_params.second_factor != self.kdf_params.second_factor);
        self.kdf_params = kdf_params;
        self.wrapped_keys = keys.wrap(kek)?;
        self.public = keys.public;
        self.unlock();
        self.credential_version += 1;
        Ok(())
    }

    /// Clears the failed logins, and raises the record's strictness (its priority in replication conflicts) to the next
    /// even number; odd means locked. The unlock then wins over failed logins that another host counted concurrently.
    pub(crate) fn unlock(&mut self) {
        self.clear_failures();
        self.header.set_strictness((self.header.strictness() | 1) + 1);
    }

    pub(crate) fn clear_failures(&mut self) {
        self.failures = 0;
        self.failure_tags.clear();
    }

    /// Raises the record's strictness (its priority in replication conflicts) after the user chose a password and got
    /// new keys. That password then wins over any that an officer set concurrently on another host.
    pub(crate) fn mark_keys_renewed(&mut self) {
        self.header.set_strictness(self.header.strictness() + KEY_RENEWAL_PRIORITY_INCREMENT);
    }

    /// Applies an officer's lock. Unlike a lockout after wrong passwords, it also ends the user's logins.
    pub(crate) fn lock_by_officer(&mut self) {
        let now = u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX);
        self.lock_by_officer_at(now.max(self.last_lock.unwrap_or_default() + 1));
    }

    /// Copies an officer's lock from a conflicting version of the record, unless this version has already seen and
    /// lifted that lock. Otherwise anyone with the password could undo a lock by changing the password on another host.
    pub(crate) fn inherit_lock(&mut self, other: &User) {
        match (self.last_lock, other.last_lock) {
            (Some(known), Some(lock)) if lock > known && other.is_locked_by_officer() => {
                self.lock_by_officer_at(lock)
            }
            (Some(known), Some(lock)) => self.last_lock = Some(known.max(lock)),
            _ => {}
        }
    }

    /// Copies the need for a second factor from a conflicting version of the record, unless this version has already seen and
    /// removed that factor. Otherwise anyone with the password could shed it by changing the password on another host.
    pub(crate) fn inherit_second_factor(&mut self, other: &User) {
        if other.second_factor_changes >= self.second_factor_changes {
            self.require_second_factor_of(other);
        }
    }

    /// Makes logins need the second factor of another version of the record, if only that version has one. Returns whether
    /// it did. The password's key cannot be changed here, so the factor enters it only with the next password change.
    pub(crate) fn require_second_factor_of(&mut self, other: &User) -> bool {
        let (None, Some(mut verifier)) = (self.kdf_params.second_factor, other.kdf_params.second_factor)
        else {
            return false;
        };
        verifier.is_in_password_key = false;
        self.kdf_params.second_factor = Some(verifier);
        self.second_factor_changes = self.second_factor_changes.max(other.second_factor_changes);
        // A password change that is under way was verified without the factor, and must fail.
        self.credential_version += 1;
        true
    }

    fn lock_by_officer_at(&mut self, time: u64) {
        (self.failures, self.last_lock) = (OFFICER_LOCK_FAILURE_COUNT, Some(time));
        self.mark_keys_renewed();
        self.lock();
    }

    /// Returns whether an officer or too many wrong passwords have locked the account.
    pub(crate) fn is_locked(&self, max_failures: u32) -> bool {
        self.failures >= max_failures
    }

    pub(crate) fn is_locked_by_officer(&self) -> bool {
        self.failures == OFFICER_LOCK_FAILURE_COUNT
    }

    /// Marks the record as locked by making its strictness (its priority in replication conflicts) odd. The lock then
    /// wins over a concurrent version in which another host counted too few failed logins to lock the user.
    pub fn lock(&mut self) {
        self.header.set_strictness(self.header.strictness() | 1);
    }
}

/// Reads user records, either from the store or within a write transaction.
pub(crate) trait ReadUsers: ReadRecords {
    fn user(&self, id: Id) -> Result<Option<User>> {
        let record = match self.load(RecordKind::User, id)? {
            None => self.load_current(id)?.filter(|record| record.header.is_auditor()),
            found => found,
        };
        record.map(|record| self.decrypt_user(&record)).transpose()
    }

    /// Returns a user unless the record itself is damaged. It may be an older version, so use it only to keep the
    /// user's restrictions when a restore repairs the token.
    fn salvage_user(&self, id: Id) -> Option<User> {
        let row = self
            .full_record(id)
            .inspect_err(Error::log)
            .ok()?
            .filter(|row| row.record.header.content_kind() == RecordKind::User)?;
        self.decrypt_user(&row.record).inspect_err(Error::log).ok()
    }

    /// Like [`ReadUsers::salvage_user`], for all users and auditors.
    fn salvage_users(&self) -> Result<impl Iterator<Item = User>> {
        let ids = self.list(RecordKind::User)?.into_iter().map(|user| user.id).chain(self.auditor_ids()?);
        Ok(ids.filter_map(|id| self.salvage_user(id)))
    }

    /// Returns the ids of all auditors, whom a listing of [`RecordKind::User`] leaves out.
    fn auditor_ids(&self) -> Result<Vec<Id>> {
        Ok(self
            .find(RecordKind::Object, &[RecordClass::Auditor.reserved_owner()], &[])?
            .iter()
            .map(|header| header.id)
            .collect())
    }

    fn decrypt_user(&self, record: &Record) -> Result<User> {
        User::decode(record.header, &self.decrypt_body(record, BodyKey::Seal)?)
    }

    /// Finds a user by name, or by id in its printed form. Partitioned hosts may have created two users with the same
    /// name; the one with the lower id is then returned. An older release may give an auditor's name to a new user. The
    /// name then means that user, as it does in that release.
    fn user_named(&self, name: &str) -> Result<Option<User>> {
        for (kind, scope) in
            [(RecordKind::User, Id::NONE), (RecordKind::Object, RecordClass::Auditor.reserved_owner())]
        {
            for header in self.find(kind, &[scope], &[name_index_term(name)])? {
                if let Some(user) = self.user(header.id)?.filter(|user| user.name == name) {
                    return Ok(Some(user));
                }
            }
        }
        Id::parse(name.as_bytes()).map_or(Ok(None), |id| self.user(id))
    }

    fn officers(&self) -> Result<Vec<User>> {
        let mut officers = Vec::new();
        for header in self.find(RecordKind::User, &[Id::NONE], &[officer_index_term()])? {
            officers.extend(self.user(header.id)?.filter(|user| user.role == Role::Officer));
        }
        Ok(officers)
    }

    /// Returns the token's secret pepper, which is mixed into every password-derived key.
    fn pepper(&self) -> Secret {
        self.derived_secret(b"password pepper")
    }
}

impl<T: ReadRecords> ReadUsers for T {}

pub(crate) fn build_no_such_user_error(name: &str) -> Error {
    if name == host::NAME {
        return Error::ArgumentsBad.because(
            "the name appliance is reserved for this host's own identity (AU), and is not a user account",
        );
    }
    Error::ArgumentsBad.because(format_args!("there is no user {name}"))
}
