//! Tests that audit entries can be pruned only after they were exported.

use super::*;
use crate::pruning::AuditPruneResult;
use strongroom_model::audit::ExportProof;
use strongroom_model::token::Role;

/// Threat model, "The audit log": an officer's password
#[test]
fn exported_entries_can_be_pruned() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let officer = fixture.log_in_as_officer(&token);
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let export = |from: u64| {
        token.create_audit_checkpoint(read_write_access(&officer)).unwrap();
        let mut lines = Vec::new();
        let visit = |_: AuditEntry, line: &[u8]| {
            lines.extend_from_slice(line);
            lines.push(b'\n');
            true
        };
        token.read_audit_log(read_write_access(&officer), from, visit).unwrap();
        lines
    };
    let key = token.audit_key().unwrap().unwrap();
    let prove =
        |export: &[u8]| ExportProof::from_export(export, key, *token.audit_log_range().unwrap().start());
    let prune = |login: &Arc<Login>, before: &str, export: &[u8]| {
        token.prune_audit_log(read_write_access(login), before, &prove(export)?)
    };
    let (late, early) = ("2999-01-01T00:00:00Z", "2000-01-01T00:00:00Z");
    let refused = Some(Error::ActionProhibited);
    record_wrap_events(&token, &officer, 20);
    let first = export(1);
    let tip = token.verify_audit_log(None).unwrap().chain_report.tip.sequence;
    record_wrap_events(&token, &officer, 10);
    // Pruning is rejected if the user is not an officer, if the entries are too recent, or if the export is incomplete
    // or comes from another log.
    assert_eq!(prune(&alice, late, &first).err(), Some(Error::UserNotLoggedIn));
    assert_eq!(prune(&officer, early, &first).err(), refused);
    let lines: Vec<&[u8]> = first.split_inclusive(|byte| *byte == b'\n').collect();
    let other = TokenFixture::new();
    let foreign = {
        let token = other.open_token();
        let officer = other.log_in_as_officer(&token);
        token.create_audit_checkpoint(read_write_access(&officer)).unwrap();
        let mut all = Vec::new();
        let visit = |_: AuditEntry, line: &[u8]| {
            all.extend_from_slice(&[line, b"\n"].concat());
            true
        };
        token.read_audit_log(read_write_access(&officer), 1, visit).unwrap();
        all
    };
    let mut altered = first.clone();
    altered[200] ^= 1;
    let holed = [&lines[..5], &lines[6..]].concat().concat();
    for wrong in [&b""[..], &lines[1..].concat(), &altered, &foreign, &holed] {
        assert_eq!(prune(&officer, late, wrong).err(), refused);
    }
    // The proof comes from a client. One that has seen only the end of the log cannot claim to have all of it.
    for seen in [1, lines.len() - 1] {
        let claimed = ExportProof { first: 1, ..prove(&lines[seen..].concat()).unwrap() };
        assert_eq!(token.prune_audit_log(read_write_access(&officer), late, &claimed).err(), refused);
    }
    assert!(fixture.find_integrity_faults().is_empty());
    assert_eq!(fixture.audit_entries()[0].sequence, 1, "nothing went");
    // Pruning removes all audit entries before the exported checkpoint entry. The checkpoint itself stays, and a new
    // entry records the removal.
    let pruned = prune(&officer, late, &first).unwrap();
    assert_eq!(pruned, AuditPruneResult { removed: tip - 1, first: tip });
    let entries = fixture.audit_entries();
    assert_eq!((entries[0].sequence, entries[0].event.as_str()), (tip, "checkpoint"));
    assert!(entries.iter().any(|entry| entry.event == "audit-pruned"));
    let found = fixture.open_token().verify_audit_log(None).unwrap().chain_report;
    assert_eq!((found.first, found.faults.len()), (tip, 0));
    assert!(fixture.find_integrity_faults().is_empty());
    // The pruned audit log can still be matched against the export, even if the export ends just before the first
    // remaining entry.
    let holds = |export: &[u8]| {
        let end = crate::audit::chain::verify_exported_audit_log(export, key).unwrap().tip;
        token.verify_audit_log(Some(end)).unwrap().contains_remembered
    };
    assert_eq!((holds(&first), holds(&foreign)), (Some(true), Some(false)));
    assert_eq!(holds(&lines[..lines.len() - 1].concat()), Some(true));
    // Prune again, with an export that still has the pruned entries.
    record_wrap_events(&token, &officer, 10);
    assert_eq!(prune(&officer, late, &first).err(), refused, "nothing more is in it");
    let second = [&lines[..lines.len() - 1].concat()[..], &export(tip)].concat();
    let again = prune(&officer, late, &second).unwrap();
    assert!(again.first > pruned.first && fixture.find_integrity_faults().is_empty());
    // Deleting further entries is detected, even if the log then starts with a checkpoint.
    token.create_audit_checkpoint(read_write_access(&officer)).unwrap();
    let end = token.verify_audit_log(None).unwrap().chain_report.tip.sequence;
    fixture.execute_sql(&format!("DELETE FROM audit WHERE sequence < {end}"));
    let faults = fixture.find_integrity_faults();
    assert!(faults.iter().any(|fault| fault.contains("are missing")), "{faults:?}");
}

/// If a restore replaces the log after the export was verified, nothing is pruned.
#[test]
fn prune_fails_if_log_was_replaced_concurrently() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (store, officer) = (token.store().unwrap(), fixture.log_in_as_officer(&token));
    let end = || fixture.open_token().store().unwrap().audit_log_end().unwrap().tip;
    fixture.execute_sql("CREATE TABLE kept AS SELECT value FROM meta WHERE name = 'state'");
    record_wrap_events(&token, &officer, 2);
    token.create_audit_checkpoint(read_write_access(&officer)).unwrap();
    let checkpoint = end();
    record_wrap_events(&token, &officer, 1);
    let exported = end();
    let remove = |first, exported| {
        token.remove_exported_entries(
            read_write_access(&officer),
            &store,
            crate::pruning::PruneReason::Older("2999-01-01T00:00:00Z"),
            first,
            exported,
        )
    };
    let elsewhere = AuditTip { hash: [7; 32], ..exported };
    assert_eq!(remove(checkpoint, elsewhere), Err(Error::FunctionFailed), "the export is of another log");
    // Roll back the audit log and write the same number of new entries, so that only the hashes differ from the export.
    fixture.execute_sql(
        "UPDATE meta SET value = (SELECT value FROM kept) WHERE name = 'state';
         DELETE FROM audit WHERE sequence > (SELECT max(sequence) - 4 FROM audit); DROP TABLE kept",
    );
    record_wrap_events(&token, &officer, 2);
    token.create_audit_checkpoint(read_write_access(&officer)).unwrap();
    let other = end();
    record_wrap_events(&token, &officer, 1);
    assert_eq!((other.sequence, end().sequence), (checkpoint.sequence, exported.sequence));
    for first in [checkpoint, other] {
        assert_eq!(remove(first, exported), Err(Error::FunctionFailed));
    }
    assert_eq!(fixture.audit_entries()[0].sequence, 1, "nothing went");
    assert_eq!(remove(other, end()).unwrap().removed, other.sequence - 1);
    assert!(fixture.find_integrity_faults().is_empty());
}
