//! Rotates a key whose active version was deleted, leaving only retired versions.
//!
//! The retired version is never reactivated. It only serves as the prototype for a new version, which is active
//! immediately.

use super::{Begins, Step, day, follow, next_pair, next_secret, replace};
use crate::audit::{Event, Note};
use crate::store::{Kind, ReadRecords};
use crate::token::policy::{self, Operation, attacks};
use crate::token::records::object::Opened;
use crate::token::transaction::Durable;
use crate::token::{Access, Token};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::object::attribute::CKA_STRONGROOM_VERSION;
use strongroom_model::object::restrictions::Restrictions;
use strongroom_model::object::{Object, Value, version};
use strongroom_model::token::Rotated;

/// Pairs of a usage that retirement removes from a secret or public key, and the remaining usage from which it can be
/// inferred.
const COUNTERPARTS: [(u64, u64); 3] =
    [(CKA_ENCRYPT, CKA_DECRYPT), (CKA_WRAP, CKA_UNWRAP), (CKA_SIGN, CKA_VERIFY)];

/// Builds a prototype from a retired key, by restoring its former names and clearing the end date of its grace period.
fn pattern(retired: &Object) -> Object {
    let mut key = retired.clone();
    let suffix = format!(".v{}", version::number(retired));
    for kind in version::NAMES {
        if let Some(name) = retired.bytes(kind).strip_suffix(suffix.as_bytes()) {
            key.set(kind, Value::Bytes(name.to_vec()));
        }
    }
    if version::is_over(retired, day(2)) {
        key.set(CKA_END_DATE, Value::Date(None));
    }
    key
}

/// Strips the suffix from a pending version's label (`KEY.next` or `KEY.next-N`). Returns `None` for other labels.
fn label_before_pending(label: &[u8]) -> Option<&[u8]> {
    let digits = label.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
    let suffix: &[u8] = if digits == 0 { b".next" } else { b".next-" };
    label[..label.len() - digits].strip_suffix(suffix).filter(|label| !label.is_empty())
}

/// If the prototype comes from a version that was retired while pending, gives it the key's real names. The CKA_ID
/// comes from the newest version in `family` that was active.
fn take_key_names(key: &mut Object, family: &[Opened]) {
    let Some(label) = label_before_pending(key.bytes(CKA_LABEL)).map(<[u8]>::to_vec) else { return };
    key.set(CKA_LABEL, Value::Bytes(label));
    let mut earlier = family.iter().rev().map(|one| pattern(one.key.object()));
    if let Some(active) = earlier.find(|one| label_before_pending(one.bytes(CKA_LABEL)).is_none()) {
        version::take_id(key, &active);
    }
}

/// Gives the prototypes the usages that retirement removed. These are not stored, so they are inferred from the
/// remaining ones.
fn infer_uses(key: &mut Object, public: Option<&mut Object>) {
    let grant = |object: &mut Object, usage, is_implied: bool| {
        if is_implied {
            object.set(usage, Value::Bool(true));
        }
    };
    if key.class() == CKO_SECRET_KEY {
        for (lost, kept) in COUNTERPARTS {
            let is_implied = key.flag(kept);
            grant(key, lost, is_implied);
        }
        return;
    }
    let only_signed =
        ![CKA_DECRYPT, CKA_UNWRAP, CKA_DERIVE, CKA_DECAPSULATE].iter().any(|usage| key.flag(*usage));
    let can_sign = !matches!(key.key_type(), Some(CKK_DH | CKK_EC_MONTGOMERY | CKK_ML_KEM));
    let verifies = public.as_ref().map(|public| public.flag(CKA_VERIFY));
    grant(key, CKA_SIGN, can_sign && (only_signed || verifies.unwrap_or(true)));
    if let Some(public) = public {
        for (lost, kept) in
            [(CKA_ENCRYPT, CKA_DECRYPT), (CKA_WRAP, CKA_UNWRAP), (CKA_ENCAPSULATE, CKA_DECAPSULATE)]
        {
            grant(public, lost, key.flag(kept));
        }
    }
}

impl Token {
    /// Creates a new active version. Fails with `ActionProhibited` unless `newest` is the key's newest version and the
    /// key has no active one.
    pub(super) fn rotate_without_active(
        &self,
        access: Access<'_>,
        newest: Opened,
        compromised: bool,
    ) -> Result<Rotated> {
        let login = access.login.ok_or(Error::UserNotLoggedIn)?;
        let (store, from) = (self.store()?, newest.header.id);
        let said = self.restrictions(&store, newest.key.object(), from)?.unwrap_or_default();
        self.check_no_active_version(access, &newest, &said)?;
        let number = 1 + said.highest_number().max(version::number(newest.key.object()));
        let mut key = pattern(newest.key.object());
        let family = self.family(access, newest.key.object())?;
        take_key_names(&mut key, &family);
        said.apply_last_day(&mut key, from.0);
        let (mut steps, orphans) = if key.class() == CKO_SECRET_KEY {
            infer_uses(&mut key, None);
            (vec![Step::new(Some(newest), next_secret(self.allowed(), &key, login)?)?], Vec::new())
        } else {
            let halves = self.all_public_halves(access, &newest.key)?;
            let mut public = halves.first().map(|half| pattern(half.key.object()));
            public.iter_mut().for_each(|public| take_key_names(public, &family));
            infer_uses(&mut key, public.as_mut());
            let orphans = self.orphans(access, &key, public.as_ref())?;
            let (mut public, mut private) = next_pair(self.allowed(), (public.as_ref(), &key), login)?;
            [&mut public, &mut private].into_iter().for_each(|half| version::take_id(half, &key));
            (vec![Step::new(Some(newest), private)?, Step::new(None, public)?], orphans)
        };
        for step in &mut steps {
            step.new.set(CKA_STRONGROOM_VERSION, Value::Ulong(number));
            attacks::may_exist(self.allowed(), &step.new)?;
        }
        let note = Note::of(Event::Rotate).detail("from", from).detail("version", number);
        let note = steps.iter().fold(note, |note, step| note.object(step.id));
        let note = note.public_keys(steps.iter().map(|step| &step.new));
        let [Step { old: Some(old), id, new }, ..] = &steps[..] else { return Err(Error::GeneralError) };
        let begins = Begins::InPlace { compromised };
        self.write(&store, Durable::AsConfigured, |change| {
            change.audit(access.login, note)?;
            follow(change, old, (new, *id), Some(begins))?;
            let deleted = said.active().map_or(number - 1, |active| active.number);
            orphans.iter().try_for_each(|orphan| replace(change, login, orphan, deleted))?;
            steps.iter().try_for_each(|step| step.store(change, login, begins))
        })?;
        let mut index = self.index_for_change();
        index.forget_restrictions();
        orphans.iter().chain([old]).for_each(|old| index.forget(old.header.id));
        let public = steps.get(1).map(|step| index.handle(step.id));
        Ok(Rotated { key: index.handle(*id), public, version: number })
    }

    fn check_no_active_version(
        &self,
        access: Access<'_>,
        newest: &Opened,
        said: &Restrictions,
    ) -> Result<()> {
        let family = self.family(access, newest.key.object())?;
        // The active version may belong to a user who does not share it with the caller.
        let unseen = said.in_place().map(Id).filter(|id| family.iter().all(|one| one.header.id != *id));
        let is_hidden =
            unseen.map(|id| self.store()?.load(Kind::Object, id)).transpose()?.flatten().is_some();
        let is_newest = family.last().is_some_and(|last| last.header.id == newest.header.id);
        if is_hidden || !is_newest || !family.iter().all(|one| version::is_retired(one.key.object())) {
            return Err(Error::ActionProhibited.because("a newer version has replaced this one"));
        }
        Ok(())
    }

    /// Returns the public keys and certificates that deleted versions left behind under the key's names. `key` and
    /// `public` are the prototypes.
    fn orphans(&self, access: Access<'_>, key: &Object, public: Option<&Object>) -> Result<Vec<Opened>> {
        let with_id = |class| -> Result<Vec<Opened>> {
            let id = key.bytes(CKA_ID);
            let wanted = vec![(CKA_CLASS, Value::Ulong(class)), (CKA_ID, Value::Bytes(id.to_vec()))];
            let handles = if id.is_empty() { Vec::new() } else { self.find(access, &wanted)? };
            handles
                .into_iter()
                .filter_map(|one| self.resolve(access, one).map(|(found, _)| found).transpose())
                .collect()
        };
        let mut orphans = public.map(|public| self.family(access, public)).transpose()?.unwrap_or_default();
        // Objects with this CKA_ID may belong to an unrelated key.
        let is_id_free = with_id(CKO_PRIVATE_KEY)?.is_empty();
        if is_id_free {
            orphans.extend(with_id(CKO_PUBLIC_KEY)?);
        }
        orphans.retain(|one| {
            !version::is_retired(one.key.object())
                && policy::may(access, Operation::Rotate, &one.key, Some(one)).is_ok()
        });
        for orphan in orphans.clone() {
            orphans.extend(self.certificates(access, &orphan.key)?);
        }
        if is_id_free {
            orphans.extend(with_id(CKO_CERTIFICATE)?);
        }
        orphans.sort_by_key(|one| one.header.id);
        orphans.dedup_by_key(|one| one.header.id);
        Ok(orphans)
    }
}
