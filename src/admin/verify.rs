//! The request of `strongroom verify`, and its advice for each kind of damage.

use crate::wording::{advise_on_damaged_token, build_unusable_token_error, format_move_aside};
use crate::{CommandResult, Execute, Failure, Host, Output, failure};
use serde_json::json;
use strongroom_base::error::{Cause, Error};
use strongroom_base::hint::{Hint, hint};
use strongroom_base::path::quoted;
use strongroom_protocol::admin::requests::backup::VerifyToken;
use strongroom_token::Token;
use strongroom_token::damage::RemainingDamage;
use strongroom_token::records::class::RecordClass;

/// The maximum number of faults that are listed, so that the report fits in one message.
const MAX_LISTED_FAULTS: usize = 10_000;

const ACCEPT_LOG_ADVICE: &str = "save the readable entries with `strongroom audit export --partial --out damaged-log.jsonl`. \
     Then `strongroom audit prune --damaged --exported damaged-log.jsonl` removes them from the token, and records the gap.";

impl Execute<VerifyToken> for Host<'_> {
    fn execute(&mut self, _: VerifyToken) -> CommandResult {
        let token = self.token;
        let report = self.with_progress(|progress| token.verify(progress))?;
        let mut report = report.map_err(|error| {
            // Other commands refer to this one for a damaged record.
            match error.is(Cause::DamagedRecord) {
                true => error.explain(|code| build_unusable_token_error(token, Error::new(code))),
                false => build_unusable_token_error(token, error),
            }
        })?;
        if report.faults.is_empty() {
            let _ = token.record_sound_file().inspect_err(Error::log);
            let (records, entries) = (report.records, report.audit_entries);
            return Ok(Output::message(
                format!("{records} records, {entries} entries in the audit log, 0 faults"),
                json!({ "records": records, "entries": entries, "faults": report.faults }),
            ));
        }
        let advice = match token.check_for_damage(&mut || {}).inspect_err(Error::log) {
            Ok(damage) => {
                for header in damage.records.iter().map(|damaged| damaged.header) {
                    let id = header.id.to_string();
                    if !report.faults.iter().any(|fault| fault.contains(&id)) {
                        report.faults.push(format!("{:?} {id} is missing", header.kind));
                    }
                }
                advise(token, &damage)
            }
            Err(_) => advise_on_damaged_token(token),
        };
        let (records, entries, faults) = (report.records, report.audit_entries, report.faults.len());
        let failure = failure!(
            "The token's file was altered or damaged: {records} records, {entries} entries in the audit log, {faults} faults."
        )
        .hint(advice);
        let listed = report.faults.iter().take(MAX_LISTED_FAULTS).map(|fault| format!("FAULT  {fault}"));
        let rest = (faults > MAX_LISTED_FAULTS).then(|| format!("and {} more", faults - MAX_LISTED_FAULTS));
        Err(listed.chain(rest).fold(failure, Failure::because))
    }
}

fn advise(token: &Token, damage: &RemainingDamage) -> Hint {
    let (known, is_member) = (&damage.known, token.member_id().is_ok_and(|member| member.is_some()));
    match (known.fails_calls(), is_member) {
        (false, _) if known.audit_log => {
            hint!("all records are intact, and `strongroom backup create --partial` saves them. To get a sound log, ")
                + ACCEPT_LOG_ADVICE
        }
        (false, _) if token.verify(&mut |_, _| {}).is_ok_and(|report| report.faults.is_empty()) => {
            "nothing was lost: all of this has now been rebuilt from authenticated data. Check the host's disk.".into()
        }
        (false, _) if damage.has_stand_ins => {
            "no restore is needed. Each key's owner sets its restrictions again, as said above, and suspends it again if it \
             was suspended.".into()
        }
        (true, true) if !known.file => advise_on_repair(token),
        (true, false) => advise_on_partial_backup(token, damage),
        _ => advise_on_damaged_token(token),
    }
}

fn advise_on_repair(token: &Token) -> Hint {
    let wait = hint!(
        "this host takes a damaged record from the cluster within seconds, if it reaches a majority. Until `strongroom cluster \
         status` shows that it does, keep its files: it may know more than the others. "
    );
    wait + "If `strongroom verify` then still finds the fault, no other member has this version of the record. Repeat this host's \
            last locks, suspensions and deletions, which `strongroom audit list` shows, on another member. Restore a key that the \
            others lack there, with `strongroom backup restore FILE --merge --only-key ID`. Finally, "
        + advise_on_damaged_token(token)
}

fn advise_on_partial_backup(token: &Token, damage: &RemainingDamage) -> Hint {
    let has_lost = |class| damage.records.iter().any(|one| RecordClass::of(&one.header) == class);
    if has_lost(RecordClass::Registry)
        && let Ok(info) = token.info()
    {
        return hint!(
            "it cannot be told which acts need approval, so they are all refused, and backups too. `strongroom emergency \
             quorum-off --confirm {label}` gives up the approvers and the quorum. Add them again, and run `strongroom verify`.",
            label = quoted(info.label.trim().as_ref())
        );
    }
    let mut advice = hint!(
        "on the token's host, stop the programs that use it, and save all that is intact with `strongroom backup create \
         --partial --out intact.strongroom-backup`. Move the token's files aside: `{shell}`. ",
        shell = format_move_aside(token.path())
    );
    advice += match token.client_ids().is_ok_and(|clients| !clients.is_empty()) {
        true => "Then run `strongroom backup restore intact.strongroom-backup --new-cluster --with-clients`.",
        false => "Then run `strongroom backup restore intact.strongroom-backup`.",
    };
    if has_lost(RecordClass::Object) {
        advice += " Get each lost key back from an earlier backup with `strongroom backup restore FILE --only-key ID`.";
    }
    if has_lost(RecordClass::User) || has_lost(RecordClass::Auditor) {
        advice += " Get the user whom `strongroom user list` lacks back from an earlier backup with `strongroom backup restore FILE \
                   --only-user NAME`; add --force if their password has changed since.";
    }
    advice +=
        " If no partial backup can be made, restore the last complete one, and repeat the later changes.";
    if damage.known.audit_log {
        advice = advice + " Finally, " + ACCEPT_LOG_ADVICE;
    }
    if damage.has_unproven_bucket {
        advice += " If only single objects were altered, and by accident, `strongroom emergency destroy-key ID --damaged` frees the \
               keys beside them instead.";
    }
    advice
}
