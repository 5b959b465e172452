//! Applies other members' records to this host's token file (`send` handles the other direction).
//!
//! Before a value is stored, it is decrypted, its signature is verified, and its etcd key is checked against its
//! content.
//!
//! The host overwrites a value with its own version if the value was altered, moved or forged, belongs to an expired
//! epoch, or was signed by a removed member. It skips values that it cannot validate yet: those from an unknown signer,
//! of an epoch whose secret it lacks, or in a newer format. When they may have become valid, it does a full resync.

use super::engine::Seen;
use super::etcd::KeyValue;
use super::this_host::ThisHost;
use super::wire::{self, Refusal};
use strongroom_base::error::{Result, printable};
use strongroom_model::Id;
use strongroom_model::object::Object;
use strongroom_token::audit::{Event, Note};
use strongroom_token::cluster::{epochs, members, reconciliation};
use strongroom_token::store::merge::{Verdict, decide, decide_unsent};
use strongroom_token::store::{BodyKey, Change, Header, Kind, ReadRecords, RecordRow};

/// A value from etcd: the record in it, or the reason why it was rejected.
struct Incoming {
    id: Id,
    revision: i64,
    record: std::result::Result<RecordRow, Refusal>,
    /// Whether this is a member record that was signed by that same member.
    by_itself: bool,
}

impl ThisHost<'_> {
    /// Applies changes from etcd. Each is validated separately; an invalid one is skipped and reported.
    pub fn take(&mut self, seen: Vec<Seen>) -> Result<()> {
        let newest = seen.iter().map(|one| one.revision).max();
        self.report.numbers.newest = self.report.numbers.newest.max(newest.unwrap_or_default());
        let is_known = |id: Option<Id>, one: &Seen| {
            id.and_then(|id| self.etcd.known.get(&id)).is_some_and(|known| *known >= one.revision)
        };
        let mut seen: Vec<_> = seen.into_iter().map(|one| (self.member.places.id(&one.key), one)).collect();
        seen.retain(|(id, one)| !is_known(*id, one));
        let all: Vec<_> = seen.iter().map(|(_, one)| one).collect();
        let signed = wire::signed_together(&self.member.store, &self.member.signers, &all);
        let mut incoming = Vec::new();
        for ((id, Seen { key, value, revision }), signed) in seen.into_iter().zip(signed) {
            let Some(id) = id else {
                // The deletion of an unrecognised key needs no report.
                if value.is_some() {
                    self.refuse(&key, &Refusal::Broken("not a Strongroom key name"), None);
                }
                continue;
            };
            let Some(value) = value else {
                self.report.notice(format!("record {id} was deleted in etcd"));
                self.etcd.known.insert(id, 0);
                self.member.write(|change| resend(change, id))?;
                continue;
            };
            self.etcd.note_value(&key, &value, revision);
            let place = (&self.member.places, &key[..], signed);
            let record = wire::unpack_signed_record(&self.member.store, &self.member.signers, place, &value);
            if let Err(refusal) = &record {
                self.refuse(&key, refusal, value.get(..16));
            } else if let Ok(RecordRow { record: taken, .. }) = &record
                && taken.header.kind == Kind::Member
            {
                // This member may have signed the values that follow.
                self.admit(record.as_ref().ok());
            }
            let turns = record.as_ref().is_ok_and(|whole| is_turn(&whole.record.header));
            let by_itself = value.get(..16) == Some(&id.0);
            if let (Ok(whole), Some(signer)) = (&record, value.first_chunk())
                && whole.record.header.kind == Kind::Member
            {
                self.etcd.vouchers.insert(id, Id(*signer));
            }
            incoming.push(Incoming { id, revision, record, by_itself });
            if turns {
                // The values that follow may be of the new epoch, or signed by the removed member.
                self.apply(std::mem::take(&mut incoming))?;
            }
        }
        self.apply(incoming)
    }

    fn apply(&mut self, incoming: Vec<Incoming>) -> Result<()> {
        if incoming.is_empty() {
            return Ok(());
        }
        let (overruled, taken) = self.member.write(|change| {
            // Bulk-insert new records: on a host that is joining or was offline, nearly all are new.
            let mut new = change.adopt_unknown(incoming.iter().filter_map(|one| one.record.as_ref().ok()))?;
            let (mut overruled, mut taken) = (Vec::new(), new.len() as u64);
            for one in &incoming {
                // The first version of a new record is stored already. Another version may follow.
                if one.record.is_err() || !new.remove(&one.id) {
                    taken += u64::from(take_one(change, one, &mut overruled)?);
                }
            }
            Ok((overruled, taken))
        })?;
        self.report.numbers.taken += taken;
        self.report.numbers.overruled += overruled.len() as u64;
        for id in overruled {
            log::warn!("cluster: a local change to {id} lost a conflict with another member's change");
        }
        self.etcd
            .known
            .extend(incoming.iter().filter(|one| one.record.is_ok()).map(|one| (one.id, one.revision)));
        if let Some(Incoming { id, record: Ok(last), .. }) = incoming.last() {
            match last.record.header.kind {
                Kind::Epoch => self.learn_epochs()?,
                Kind::Gone if is_turn(&last.record.header) => self.expel(*id)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Handles an existing value under the etcd key of a new epoch. If the value is invalid, the next attempt
    /// overwrites it.
    pub fn note_there(&mut self, key: &[u8], id: Id, there: Option<KeyValue>) {
        let mut revision = 0;
        if let Some(there) = there {
            match self.member.unpack_record(key, &there.value) {
                Ok(_) => return,
                Err(refusal) => self.refuse(key, &refusal, there.value.get(..16)),
            }
            revision = there.mod_revision;
        }
        self.etcd.known.insert(id, revision);
    }

    /// Retries the values and records that were skipped, since they may be acceptable now.
    fn look_again(&mut self) {
        self.etcd.skipped.clear();
        if std::mem::take(&mut self.etcd.later) {
            self.read_again_because("a record belonged to an epoch that was not known yet");
        }
    }

    /// Counts and logs a rejected value. `signer` is the member id that the value claims as its signer.
    pub fn refuse(&mut self, key: &[u8], refusal: &Refusal, signer: Option<&[u8]>) {
        self.report.condition.refused += 1;
        self.report.numbers.refused += 1;
        self.etcd.leave_out(refusal);
        let what = format!("{} was refused: {refusal}", String::from_utf8_lossy(key));
        if !self.report.names_refused() {
            self.report.condition.last_error = printable(&what);
            return;
        }
        let members = self.member.token.members().unwrap_or_default();
        let named = members.iter().find(|member| signer == Some(&member.id.0[..]));
        let by = named.map(|member| format!("; it names {} as its author", member.name)).unwrap_or_default();
        self.report.notice(what + &by);
    }

    /// Extracts the secrets of new epochs from their records.
    fn learn_epochs(&mut self) -> Result<()> {
        let learned = self.member.write(epochs::learn)?;
        if let Some(number) = learned.new {
            self.member.store.refresh()?;
            let stale = self.member.store.stale()?;
            log::info!("cluster: epoch {number} begins: re-encrypting {stale} local records");
            self.look_again();
        }
        self.etcd.missing_epoch = learned.missing;
        Ok(())
    }

    /// Stops accepting a removed member's signatures. This host re-signs the member records that it had signed;
    /// otherwise hosts that were offline would not accept those members.
    pub fn expel(&mut self, member: Id) -> Result<()> {
        self.etcd.removed |= member == self.member.signer.id;
        if self.member.signers.remove(&member).is_some() {
            log::info!("cluster: host {member} was removed");
        }
        let orphans = self.etcd.vouchers.iter().filter(|(of, by)| **by == member && **of != member);
        let orphans: Vec<Id> = orphans.map(|(of, _)| *of).collect();
        if orphans.is_empty() || self.etcd.removed {
            return Ok(());
        }
        self.member.write(|change| orphans.iter().try_for_each(|id| resend(change, *id)))
    }

    /// Starts trusting the signing key in a member's record.
    pub fn admit(&mut self, member: Option<&RecordRow>) {
        let Some(member) = member else { return };
        // A removed member may have replayed its old record. Its signature no longer counts.
        if !matches!(self.member.store.is_gone(member.record.header.id), Ok(false)) {
            return;
        }
        let body = self.member.store.open_body(&member.record, BodyKey::Seal);
        let body = body.and_then(|body| Object::decode(&body));
        let Some(signs) = body.ok().and_then(|fields| members::signs(&fields)) else { return };
        if self.member.signers.insert(member.record.header.id, signs).is_none() {
            self.etcd.skipped.clear();
            if std::mem::take(&mut self.etcd.strangers) {
                self.read_again_because("a member is new, and some of its records may have been refused");
            }
        }
    }
}

/// Whether a record changes who may write (a member's removal), or under which secret (an epoch).
fn is_turn(header: &Header) -> bool {
    header.kind == Kind::Epoch || header.was(Kind::Member)
}

/// Queues this host's version of a record for sending again, if there is one.
pub fn resend(change: &mut Change<'_>, id: Id) -> Result<()> {
    if change.whole(id)?.is_some() { change.send(id) } else { Ok(()) }
}

/// Merges one record into the token file. Returns whether the incoming version was stored.
fn take_one(change: &mut Change<'_>, incoming: &Incoming, overruled: &mut Vec<Id>) -> Result<bool> {
    let id = incoming.id;
    let Ok(theirs) = &incoming.record else {
        // The value is invalid, so overwrite it with this host's version, if there is one.
        return match incoming.record {
            Err(Refusal::Broken(_) | Refusal::Removed(_)) => resend(change, id).map(|()| false),
            _ => Ok(false),
        };
    };
    let ours = change.whole(id)?;
    let verdict = match &ours {
        Some(ours) if change.is_pending(id)? => decide_unsent(ours, theirs),
        ours => decide(ours.as_ref(), theirs),
    };
    match verdict {
        Verdict::Same => {
            change.sent(theirs)?;
            vouch(change, incoming).map(|()| false)
        }
        Verdict::Ours => {
            reconciliation::inherit(change, theirs)?;
            change.send(id).map(|()| false)
        }
        Verdict::Foreign => Ok(false),
        Verdict::Theirs => {
            if let Some(ours) = ours.as_ref().filter(|_| change.is_pending(id).unwrap_or(false)) {
                change.overruled(id, ours.record.header.version)?;
                let note =
                    Note::of(Event::Overruled).object(id).detail("version", ours.record.header.version);
                change.enter(note.detail("by", theirs.record.header.author))?;
                overruled.push(id);
            }
            change.adopt(theirs)?;
            vouch(change, incoming)?;
            ours.map_or(Ok(()), |ours| reconciliation::inherit(change, &ours)).map(|()| true)
        }
    }
}

/// Countersigns another member's record if it is only self-signed. Hosts that do not know the member yet reject its own
/// signature.
fn vouch(change: &mut Change<'_>, incoming: &Incoming) -> Result<()> {
    let of_another = change.member_id() != Some(incoming.id);
    if incoming.by_itself && of_another { change.send(incoming.id) } else { Ok(()) }
}

/// For tests that pass records from host to host without etcd.
#[cfg(test)]
impl ThisHost<'_> {
    /// Returns a record's etcd key and value.
    pub fn letter(&self, whole: &RecordRow) -> Result<(Vec<u8>, Vec<u8>)> {
        self.packed(whole).map(|put| (put.key, put.value))
    }

    pub fn posted(&self, sent: &[RecordRow]) -> Result<()> {
        self.member.write(|change| sent.iter().try_for_each(|whole| change.sent(whole)))
    }
}
