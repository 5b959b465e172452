//! The restrictions that owners set on a key (such as suspension or an end date), stored as a CRDT that cluster hosts
//! can merge.
//!
//! Each change is a *statement*, which applies to one version of a key or to all its versions (its *family*). A new
//! statement replaces the statements that its host had already received. Partitioned hosts may write conflicting
//! statements. Both are then kept and the stricter one applies, until a host that has both writes a new one. So, in any
//! delivery order, a host cannot remove a restriction that it has not received.
//!
//! This is an observed-remove set. If a replica lacks a statement that its version vector covers, the statement was
//! replaced there. If the version vector does not cover it, the statement is new to that replica.
//!
//! To add a restriction:
//!
//! 1. Add a row to [`RESTRICTION_RULES`]. The owner's changes of that attribute are then recorded, merged, applied to every
//!    version, and compared after a restore.
//! 2. Enforce the attribute where a key is used (`Token::check_key_use`), and give it a `strict_value` in
//!    `token/backup/tests/withdrawals/rows.rs`. That test fails until it has one, and then tries it against every restore.
//! 3. Raise `FEATURE_LEVEL` (`token/replica/feature_levels.rs`), and let the command name the members below it. Older releases
//!    keep and merge statements of any kind, but enforce only those that they know.

mod encoding;
mod history;
mod imports;
mod legacy_attributes;
mod limits;
mod owners;
#[cfg(test)]
mod tests;
mod trust;
mod usages;

pub use history::ListedVersion;
pub use imports::MergeAuthority;
pub use legacy_attributes::{apply_restriction_changes, has_reversible_restriction};
pub use limits::{Limits, Relaxation};

use super::attribute::{
    AttributeType, CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_SHARED_WITH, CKA_STRONGROOM_SUSPENDED,
    CKA_STRONGROOM_VERSION,
};
use super::{Object, Template, Value, transport, version};
use crate::object::family::ActiveVersion;
use cryptoki_sys::*;
use legacy_attributes::WRITTEN_TO_VERSIONS_MARKER;
use std::collections::{BTreeMap, BTreeSet};
use strongroom_crypto::Hash;

/// The 16-byte ID of a user, a key version or a cluster host.
pub(crate) type RawId = [u8; 16];

/// The all-zero ID, which in a restriction statement stands for all users or all key versions.
const WILDCARD_ID: RawId = [0; 16];

/// Which value of an attribute is more restrictive. Dates compare as digit strings, and an empty date means no limit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StricterValue {
    /// The greater value is stricter: true for a flag, or the later date.
    Greater,
    /// The lesser value is stricter: false for a flag, or the earlier date.
    Less,
}

/// A restriction that owners can set on a key: the attribute, and which of its values counts as stricter.
struct RestrictionRule {
    kind: AttributeType,
    stricter: StricterValue,
    /// Whether the restriction is irreversible, so that not even the key's owner can remove it.
    is_permanent: bool,
}

const fn rule(kind: AttributeType, stricter: StricterValue, is_permanent: bool) -> RestrictionRule {
    RestrictionRule { kind, stricter, is_permanent }
}

const END_DATE_RULE: RestrictionRule = rule(CKA_END_DATE, StricterValue::Less, false);

/// The attributes with which an owner can restrict a key. Each row says which value is stricter, and whether the
/// restriction is irreversible.
const RESTRICTION_RULES: &[RestrictionRule] = &[
    rule(CKA_STRONGROOM_SUSPENDED, StricterValue::Greater, false),
    rule(CKA_START_DATE, StricterValue::Greater, false),
    END_DATE_RULE,
    rule(CKA_STRONGROOM_AUDIT_USE, StricterValue::Greater, false),
    rule(CKA_SENSITIVE, StricterValue::Greater, true),
    rule(CKA_EXTRACTABLE, StricterValue::Less, true),
    rule(CKA_WRAP_WITH_TRUSTED, StricterValue::Greater, true),
    rule(CKA_COPYABLE, StricterValue::Less, true),
    rule(CKA_DESTROYABLE, StricterValue::Less, true),
];

/// Returns whether an attribute is a key restriction, such as suspension or an end date. Restrictions apply to all
/// versions of a rotated key.
pub fn is_restriction(kind: AttributeType) -> bool {
    RESTRICTION_RULES.iter().any(|rule| rule.kind == kind)
}

/// Returns the attributes for which [`is_restriction`] is true.
pub fn list_restrictions() -> impl Iterator<Item = AttributeType> {
    RESTRICTION_RULES.iter().map(|rule| rule.kind)
}

impl RestrictionRule {
    /// Returns whether this restriction can only be tightened for `key`. CKA_MODIFIABLE does not prevent a resumption.
    fn is_permanent_for(&self, key: &Object) -> bool {
        self.is_permanent
            || matches!(self.kind, CKA_END_DATE | CKA_STRONGROOM_AUDIT_USE) && transport::is_marked(key)
            || self.kind != CKA_STRONGROOM_SUSPENDED && key.get(CKA_MODIFIABLE) == Some(&Value::Bool(false))
    }
}

impl StricterValue {
    /// Returns whether a value is a date, or the stricter value of a flag.
    fn restricts(self, value: &[u8]) -> bool {
        !matches!((self, value), (_, []) | (StricterValue::Greater, [0]) | (StricterValue::Less, [1]))
    }

    fn pick_stricter<'a>(self, one: &'a [u8], other: &'a [u8]) -> &'a [u8] {
        match self {
            StricterValue::Greater => one.max(other),
            StricterValue::Less if one.is_empty() || other.is_empty() => one.max(other),
            StricterValue::Less => one.min(other),
        }
    }
}

fn bytes(object: &Object, kind: AttributeType) -> Vec<u8> {
    object.get(kind).map_or_else(Vec::new, |value| value.to_c().to_vec())
}

fn set_attribute_bytes(object: &mut Object, kind: AttributeType, value: &[u8]) {
    if bytes(object, kind) != value
        && let Ok(value) = Value::from_c(kind, value)
    {
        object.set(kind, value);
    }
}

/// Copies each restriction attribute from the key version `from` to the key version `to`, if its value in `from` is
/// stricter.
pub fn copy_stricter_restrictions(from: &Object, to: &mut Object) {
    for rule in RESTRICTION_RULES {
        let (one, other) = (bytes(from, rule.kind), bytes(to, rule.kind));
        if !one.is_empty() {
            set_attribute_bytes(to, rule.kind, rule.stricter.pick_stricter(&one, &other));
        }
    }
}

/// The target of a restriction statement: an attribute, a user and a key version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RestrictionTarget {
    kind: AttributeType,
    /// For CKA_STRONGROOM_SHARED_WITH, the user whose access is granted or revoked. Otherwise `WILDCARD_ID`.
    user: RawId,
    /// The ID of the key version that the statement applies to, or [`WILDCARD_ID`].
    version: RawId,
}

impl RestrictionTarget {
    fn for_all_versions(kind: AttributeType, user: RawId) -> RestrictionTarget {
        RestrictionTarget { kind, user, version: WILDCARD_ID }
    }
}

/// The record of which key version a rotation made active.
#[derive(Clone, Copy)]
struct ActiveVersionRecord {
    number: u64,
    version: RawId,
    /// Key versions with a lower number than this have no grace period: they can no longer sign, encrypt or wrap.
    ended_below: u64,
}

impl ActiveVersionRecord {
    fn parse(value: &[u8]) -> Option<ActiveVersionRecord> {
        let (number, rest) = value.split_first_chunk()?;
        let (version, ended_below) = rest.split_first_chunk()?;
        Some(ActiveVersionRecord {
            number: u64::from_be_bytes(*number),
            version: *version,
            ended_below: u64::from_be_bytes(ended_below.try_into().ok()?),
        })
    }

    fn encode(self) -> Vec<u8> {
        [&self.number.to_be_bytes()[..], &self.version, &self.ended_below.to_be_bytes()].concat()
    }

    /// Resolves a conflict between two rotations. The higher version number becomes active, then the greater ID. A
    /// version that either rotation has ended stays ended, because it may have been stolen.
    fn merge(self, other: ActiveVersionRecord) -> ActiveVersionRecord {
        let winner = if (self.number, self.version) > (other.number, other.version) { self } else { other };
        ActiveVersionRecord { ended_below: self.ended_below.max(other.ended_below), ..winner }
    }
}

/// One entry of the restrictions CRDT: a value for a restriction, its author (see [`StatementAuthor::id_for`]), and a
/// sequence number that increases monotonically for that author.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RestrictionStatement {
    subject: RestrictionTarget,
    author: RawId,
    number: u64,
    value: Vec<u8>,
    /// The IDs of key versions to which this statement does not apply, because the owner set a different value for
    /// them. Used only in statements that cover all versions.
    except: Vec<RawId>,
}

impl RestrictionStatement {
    /// Returns whether the statement is about this version, or about all versions without exempting it.
    fn applies_to(&self, version: RawId) -> bool {
        self.subject.version == version
            || self.subject.version == WILDCARD_ID && !self.except.contains(&version)
    }
}

/// Returns the exception list for a new restriction statement: only `WRITTEN_TO_VERSIONS_MARKER` if `kind` is a
/// restriction attribute, otherwise empty.
fn initial_exempt_versions(kind: AttributeType) -> Vec<RawId> {
    is_restriction(kind).then_some(WRITTEN_TO_VERSIONS_MARKER).into_iter().collect()
}

/// The host that writes a restriction statement (a CRDT entry), and that host's current time in milliseconds. Sequence
/// numbers are based on the time, so a host does not reuse one after its token file is rolled back.
#[derive(Clone, Copy, Debug)]
pub struct StatementAuthor {
    pub host: RawId,
    pub now: u64,
}

impl StatementAuthor {
    /// Returns the id under which this host numbers its statements with this content.
    ///
    /// A number in the version vector claims knowledge of all earlier statements under that id. A host that was reverted
    /// to a snapshot has forgotten some, so with one id its next statement would lift them all. This way, a statement
    /// displaces only forgotten ones that say the same. Unlike random ids, these do not pile up when a change is repeated.
    fn id_for(self, subject: RestrictionTarget, value: &[u8], except: &[RawId]) -> RawId {
        let (kind, length) = (subject.kind.to_le_bytes(), [value.len() as u8]);
        let parts =
            [&self.host[..], &kind, &subject.user, &subject.version, &length, value, except.as_flattened()];
        let hash = Hash::Sha256.digest(&parts.concat());
        std::array::from_fn(|index| hash[index])
    }
}

/// The replicated record (a CRDT) of the restrictions on one key and its versions, such as suspension, validity dates
/// and revoked shares.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restrictions {
    /// The CRDT entries, one for each restriction value that a host has written, in sorted order.
    statements: Vec<RestrictionStatement>,
    /// The version vector: the highest statement sequence number received from each author.
    version_vector: BTreeMap<RawId, u64>,
}

impl Restrictions {
    fn add_statement(
        &mut self,
        writer: StatementAuthor,
        subject: RestrictionTarget,
        value: &[u8],
        except: Vec<RawId>,
    ) {
        let author = writer.id_for(subject, value, &except);
        let last = self.version_vector.entry(author).or_default();
        *last = writer.now.max(*last + 1);
        let (number, value) = (*last, value.to_vec());
        // An earlier statement of this author says the same.
        self.statements.retain(|one| one.author != author);
        self.statements.push(RestrictionStatement { subject, author, number, value, except });
        self.statements.sort_unstable();
    }

    /// Returns the restriction statements that apply to the key version in `subject`, including those that cover all
    /// versions and do not exempt it.
    fn statements_for(&self, subject: RestrictionTarget) -> impl Iterator<Item = &RestrictionStatement> {
        self.statements.iter().filter(move |one| {
            (one.subject.kind, one.subject.user) == (subject.kind, subject.user)
                && one.applies_to(subject.version)
        })
    }

    /// Returns the strictest value among the statements that apply to `subject` (an attribute of a key version), or
    /// `None` if there are none.
    fn strictest_value(&self, stricter: StricterValue, subject: RestrictionTarget) -> Option<&[u8]> {
        self.statements_for(subject)
            .map(|one| &one.value[..])
            .reduce(|one, other| stricter.pick_stricter(one, other))
    }

    fn has_recorded_value(&self, kind: AttributeType, user: RawId) -> bool {
        self.statements.iter().any(|one| (one.subject.kind, one.subject.user) == (kind, user))
    }

    /// Sets a restriction's value for all versions of the key, including versions that other hosts create concurrently
    /// or that are restored from a backup.
    fn set_for_all_versions(
        &mut self,
        writer: StatementAuthor,
        kind: AttributeType,
        user: RawId,
        value: &[u8],
    ) {
        self.statements.retain(|one| (one.subject.kind, one.subject.user) != (kind, user));
        self.add_statement(
            writer,
            RestrictionTarget::for_all_versions(kind, user),
            value,
            initial_exempt_versions(kind),
        );
    }

    /// Exempts the key version `version` from each statement that covers all versions and matches `filter`. Each such
    /// statement is replaced by a new one that lists the exemption.
    fn except(
        &mut self,
        writer: StatementAuthor,
        version: RawId,
        filter: impl Fn(&RestrictionStatement) -> bool,
    ) {
        let applies =
            |one: &RestrictionStatement| one.subject.version == WILDCARD_ID && !one.except.contains(&version);
        let reissued: Vec<_> = self.statements.extract_if(.., |one| applies(one) && filter(one)).collect();
        for RestrictionStatement { subject, value, mut except, .. } in reissued {
            except.push(version);
            self.add_statement(writer, subject, &value, except);
        }
    }

    /// Sets a restriction's value for one key version. The other versions keep their value.
    fn set_for_version(
        &mut self,
        writer: StatementAuthor,
        kind: AttributeType,
        user: RawId,
        version: RawId,
        value: &[u8],
    ) {
        // The version's successors inherit an exemption, so it gets none from a statement that says the same.
        self.except(writer, version, |one| {
            (one.subject.kind, one.subject.user) == (kind, user) && one.value != value
        });
        let subject = RestrictionTarget { kind, user, version };
        self.statements.retain(|one| one.subject != subject);
        self.add_statement(writer, subject, value, initial_exempt_versions(kind));
    }

    /// Gives the key version `new` the exemptions of its predecessor `old`, and the restrictions that were set for `old` alone.
    ///
    /// The new version's attributes have those restrictions too. But a statement for all versions overrides a reversible
    /// attribute, even if it comes from a host that never knew of the restriction.
    pub fn inherit(&mut self, writer: StatementAuthor, old: RawId, new: RawId) {
        self.except(writer, new, |one| one.except.contains(&old));
        for rule in RESTRICTION_RULES.iter().filter(|rule| !rule.is_permanent) {
            let [from, to] =
                [old, new].map(|version| RestrictionTarget { kind: rule.kind, user: WILDCARD_ID, version });
            let own = self
                .statements
                .iter()
                .filter(|one| one.subject == from && rule.stricter.restricts(&one.value));
            // A pending version may have the same values already, but another host may have lifted those statements.
            for value in own.map(|one| one.value.clone()).collect::<Vec<_>>() {
                self.add_statement(writer, to, &value, initial_exempt_versions(rule.kind));
            }
        }
    }

    fn set_value(
        &mut self,
        writer: StatementAuthor,
        kind: AttributeType,
        user: RawId,
        version: Option<RawId>,
        value: &[u8],
    ) {
        match version {
            None => self.set_for_all_versions(writer, kind, user, value),
            Some(version) => self.set_for_version(writer, kind, user, version, value),
        }
    }

    /// Records an owner's changes to a key's restrictions. `version` is the ID of the affected key version, or `None`
    /// for all versions. The caller must also write the changes to the key objects of those versions.
    pub fn record_changes(&mut self, writer: StatementAuthor, changes: &Template, version: Option<RawId>) {
        for (kind, value) in changes.iter().filter(|(kind, _)| is_restriction(*kind)) {
            // The lax value of a permanent restriction changes no version, so it must replace no statement.
            let value = value.to_c();
            let is_lax = |rule: &RestrictionRule| {
                rule.is_permanent && rule.stricter.pick_stricter(&[0], &[1]) != &value[..]
            };
            if !RESTRICTION_RULES.iter().any(|rule| rule.kind == *kind && is_lax(rule)) {
                self.set_value(writer, *kind, WILDCARD_ID, version, &value);
            }
        }
    }

    /// Records that the owner shared the key with `user`, or revoked that share. A revocation is always recorded. A
    /// share is recorded only if it overrides an earlier revocation.
    pub fn record_sharing(
        &mut self,
        writer: StatementAuthor,
        user: RawId,
        shared: bool,
        version: Option<RawId>,
    ) {
        if !shared || self.has_recorded_value(CKA_STRONGROOM_SHARED_WITH, user) {
            self.set_value(writer, CKA_STRONGROOM_SHARED_WITH, user, version, &[u8::from(shared)]);
        }
    }

    /// Returns whether the key's owner revoked `user`'s access to the key version `version`.
    pub fn is_share_revoked(&self, user: RawId, version: RawId) -> bool {
        let subject = RestrictionTarget { kind: CKA_STRONGROOM_SHARED_WITH, user, version };
        self.strictest_value(StricterValue::Less, subject) == Some(&[0]) || self.is_unreadable_for(version)
    }

    /// Returns the users whose access to the key version `version` the owner has revoked.
    pub fn revoked_users(&self, version: RawId) -> BTreeSet<RawId> {
        self.statements
            .iter()
            .map(|one| RestrictionTarget { version, ..one.subject })
            .filter(|subject| subject.kind == CKA_STRONGROOM_SHARED_WITH)
            .filter(|subject| self.strictest_value(StricterValue::Less, *subject) == Some(&[0]))
            .map(|subject| subject.user)
            .collect()
    }

    /// Records that a pending key version became active. The previous version enters its grace period, during which it
    /// can still sign and encrypt.
    pub fn finish_rotation(&mut self, writer: StatementAuthor, active: ActiveVersion) {
        self.set_active_record(
            writer,
            active.number,
            active.id,
            self.active_record_for(active.id).map_or(0, |active_record| active_record.ended_below),
        );
    }

    fn set_active_record(&mut self, writer: StatementAuthor, number: u64, version: RawId, ended_below: u64) {
        let value = ActiveVersionRecord { number, version, ended_below }.encode();
        self.set_for_all_versions(writer, CKA_STRONGROOM_VERSION, WILDCARD_ID, &value);
    }

    /// Returns the record of the key's active version, or `None` if the key was never rotated.
    fn active_record(&self) -> Option<ActiveVersionRecord> {
        self.active_record_for(WILDCARD_ID)
    }

    /// Returns the record that binds this version. It differs from the others' if they have another owner.
    fn active_record_for(&self, version: RawId) -> Option<ActiveVersionRecord> {
        let subject = RestrictionTarget { kind: CKA_STRONGROOM_VERSION, user: WILDCARD_ID, version };
        self.statements_for(subject)
            .filter_map(|one| ActiveVersionRecord::parse(&one.value))
            .reduce(ActiveVersionRecord::merge)
    }

    /// Returns the ID of the version that the latest rotation activated.
    pub fn active_version_id(&self) -> Option<RawId> {
        self.active_record().map(|active_record| active_record.version)
    }

    /// Removes the record of which key version is active. Afterwards, only each version's own attributes say whether
    /// that version is retired.
    pub fn clear_active_version(&mut self) {
        self.statements.retain(|one| one.subject.kind != CKA_STRONGROOM_VERSION);
    }

    /// Keeps a new key version's own restriction attributes in effect. Each one that differs from the recorded value is
    /// recorded as a value for that version only.
    pub fn adopt_version_attributes(&mut self, writer: StatementAuthor, object: &Object, version: RawId) {
        for rule in RESTRICTION_RULES {
            let own = bytes(object, rule.kind);
            if self.value(rule, version).is_some_and(|recorded| recorded != own) {
                self.set_for_version(writer, rule.kind, WILDCARD_ID, version, &own);
            }
        }
    }

    /// Records each restriction of a version that is recorded only for other versions. Call this when a pending version
    /// is activated, because a backup may hold it with the laxer values that it had before.
    pub fn pin_version_attributes(&mut self, writer: StatementAuthor, object: &Object, version: RawId) {
        for rule in RESTRICTION_RULES {
            if self.has_recorded_value(rule.kind, WILDCARD_ID) {
                self.pin_attribute(writer, rule, object, version);
            }
        }
    }

    /// Records the end date of a version that is about to be retired, because its retirement may overwrite that attribute.
    pub fn pin_end_date(&mut self, writer: StatementAuthor, object: &Object, version: RawId) {
        self.pin_attribute(writer, &END_DATE_RULE, object, version);
    }

    /// Records a restriction that so far is only in a version's attributes.
    fn pin_attribute(
        &mut self,
        writer: StatementAuthor,
        rule: &RestrictionRule,
        object: &Object,
        version: RawId,
    ) {
        let own = bytes(object, rule.kind);
        if rule.stricter.restricts(&own) && self.value(rule, version).is_none() {
            self.set_for_version(writer, rule.kind, WILDCARD_ID, version, &own);
        }
    }

    /// Returns whether the key version `object` has been superseded by the active version and must be retired. This
    /// includes the losing version when two hosts rotated the key concurrently.
    fn is_superseded_version(&self, object: &Object, id: RawId) -> bool {
        self.active_record_for(id).is_some_and(|active_record| {
            let own = version::number(object);
            let other =
                own < active_record.number || own == active_record.number && active_record.version != id;
            other
                && (!version::is_retired(object)
                    || version::is_retired_key_in_grace_period(object) && own < active_record.ended_below)
        })
    }

    /// Returns the recorded value of the restriction `rule` for a key version, or `None` if none is recorded.
    fn value(&self, rule: &RestrictionRule, version: RawId) -> Option<&[u8]> {
        self.strictest_value(rule.stricter, RestrictionTarget { kind: rule.kind, user: WILDCARD_ID, version })
    }

    /// Whether the owner suspended this version.
    pub fn is_suspended(&self, version: RawId) -> bool {
        let rule = RESTRICTION_RULES.iter().find(|rule| rule.kind == CKA_STRONGROOM_SUSPENDED);
        rule.and_then(|rule| self.value(rule, version)) == Some(&[1])
    }

    /// Sets CKA_END_DATE of `object` to the end date that is recorded for the key version `id`, if there is one.
    pub fn apply_end_date(&self, object: &mut Object, id: RawId) {
        if let Some(last) = self.value(&END_DATE_RULE, id).filter(|last| !last.is_empty()) {
            set_attribute_bytes(object, CKA_END_DATE, last);
        }
    }

    /// Writes the recorded restrictions into the attributes of a key version, masks its withdrawn usages, and retires it if it has
    /// been superseded. `id` is the version's CKA_UNIQUE_ID.
    ///
    /// The record belongs to an id, and another key under that id may have written it. So it lifts only what the key's
    /// owner could lift alone. An approved change of a closed key is written to that key's own attributes.
    pub fn apply(&self, object: &mut Object, id: RawId) {
        for rule in RESTRICTION_RULES {
            let Some(recorded) = self.value(rule, id) else { continue };
            // The end date of a retired key version can only move earlier, so that its grace period (in which it can
            // still sign) is never extended.
            let is_permanent = rule.is_permanent_for(object)
                || object.is_closed()
                || rule.kind == CKA_END_DATE && version::is_retired(object);
            let own = bytes(object, rule.kind);
            set_attribute_bytes(
                object,
                rule.kind,
                if is_permanent { rule.stricter.pick_stricter(recorded, &own) } else { recorded },
            );
        }
        for usage in self.withdrawn_usages(id, version::number(object)) {
            object.set_withdrawn(usage, true);
        }
        if self.is_unreadable_for(id) {
            object.set(CKA_EXTRACTABLE, Value::Bool(false));
        }
        if self.is_superseded_version(object, id)
            || self.is_marked_retired(id) && !version::is_retired(object)
        {
            *object = version::retire(object);
        }
    }
}
