//! The permitted differences between a local and a remote slot, as listed in the table "Through a service" of
//! `docs/reference/pkcs11.md`. Nothing else in the test tolerates a difference.

use super::model::{Model, Operation};
use super::step::{Outcome, Step};

/// The identifier of each row in the manual's table, and how the test handles that difference.
pub const DOCUMENTED_DIFFERENCES: [(&str, &str); 17] = [
    ("handles", "sessions and objects are compared by their names"),
    ("late-error", "not produced: no other process changes a key"),
    ("late-destruction", "not produced: it shows only in the memory of the host"),
    ("cancelled-use", "not produced: it shows only in the audit log"),
    ("prefetch", "not produced: the test waits for replication before it continues in another process"),
    ("lost-login", "not produced: no other process ends a login"),
    (LONG_OPERATION_DIFFERENCE, "tolerated by `possible_losses`; the token never chooses an IV here"),
    (REAUTHENTICATION_DIFFERENCE, "tolerated by `possible_losses`"),
    (LOST_KEY_DIFFERENCE, "tolerated by `possible_losses`, and for `find_orphaned_key_copy`"),
    ("replication", "not produced: no other process changes an object"),
    ("cluster-order", "tolerated by `find_order_difference`, only in a cluster"),
    ("stale-host", "not produced: no host is partitioned"),
    ("nonce-limits", "not produced: no limit is reached"),
    ("interrupted-call", "not produced: no such call runs during a restart"),
    ("init-token", "not produced: C_InitToken is not called"),
    ("request-size", "not produced: no request comes near the limit"),
    ("outage", "not produced: a service is always back within seconds"),
];

const LONG_OPERATION_DIFFERENCE: &str = "long-operation";
const REAUTHENTICATION_DIFFERENCE: &str = "reauthentication";
pub const LOST_KEY_DIFFERENCE: &str = "lost-key";

const MAX_REPLAYED_BYTES: usize = 64 << 10;
const KEY_ERRORS: [&str; 3] =
    ["CKR_KEY_HANDLE_INVALID", "CKR_KEY_FUNCTION_NOT_PERMITTED", "CKR_KEY_INDIGESTIBLE"];

/// Returns the identifiers of the differences that the table in `docs/reference/pkcs11.md` lists.
pub fn parse_documented_difference_ids() -> Vec<&'static str> {
    let manual = include_str!("../../../../docs/reference/pkcs11.md");
    let (_, section) = manual.split_once("\n## Through a service\n").expect("the section");
    let rows =
        section.lines().take_while(|line| !line.starts_with("## ")).filter(|line| line.starts_with('|'));
    rows.skip(2).filter_map(|row| row.split('|').nth(1)).map(|cell| cell.trim().trim_matches('`')).collect()
}

/// Returns the identifier of the documented difference that explains why the local and remote outcomes differ, or
/// `None`. `model` is the state before the step. After a tolerated difference, the caller must cancel the session's
/// operations in all slots.
pub fn find_tolerated_difference(
    model: &Model,
    step: &Step,
    local: &Outcome,
    remote: &Outcome,
) -> Option<&'static str> {
    if local.background_results() != remote.background_results() {
        return None;
    }
    let (local, remote) = (local.code(), remote.code());
    if step.function() == "C_SetOperationState" {
        // A remote slot may report that the saved state or its key is gone before it checks the call's key arguments.
        // So the local slot may return a key argument error instead of CKR_OK.
        let is_valid_state =
            ["CKR_OK", "CKR_KEY_NEEDED", "CKR_KEY_NOT_NEEDED", "CKR_KEY_CHANGED"].contains(&local);
        return find_tolerated_restore_difference(model, step, remote).filter(|_| is_valid_state);
    }
    let is_context_login = step.get("user") == "context";
    let is_saving = step.function() == "C_GetOperationState";
    let purposes = step.purposes();
    let is_dual = purposes.len() == 2;
    // A local CKR_OPERATION_NOT_INITIALIZED can also mean that no message has begun, or that a dual-function call lacks
    // its other operation. Then the operation has not ended, and may still need its PIN again.
    let lacks_pin =
        (step.function().ends_with("MessageNext") || is_dual) && remote == "CKR_USER_NOT_LOGGED_IN";
    if local == "CKR_OPERATION_NOT_INITIALIZED" && !is_context_login && !lacks_pin {
        return None;
    }
    // Recognise two signs that the remote slot has lost an operation: a new Init call succeeds there, or
    // C_GetOperationState finds no operation.
    let shows_end = step.begins_operation() && (local, remote) == ("CKR_OPERATION_ACTIVE", "CKR_OK")
        || is_saving && remote == "CKR_OPERATION_NOT_INITIALIZED";
    let wants_pin_again = is_context_login
        && local == "CKR_OPERATION_NOT_INITIALIZED"
        && ["CKR_OK", "CKR_PIN_INCORRECT"].contains(&remote);
    let has_nothing_to_authenticate = is_context_login && remote == "CKR_OPERATION_NOT_INITIALIZED";
    let operations = &model.sessions.get(step.get("session"))?.operations;
    // A dual-function call that lacks one operation, and whose other operation has lost its key, has two faults.
    let lacks_operation = is_dual && purposes.iter().any(|purpose| !operations.contains_key(purpose));
    let skips_key_check =
        lacks_operation && KEY_ERRORS.contains(&local) && remote == "CKR_OPERATION_NOT_INITIALIZED";
    let concerned =
        operations.iter().filter(|(purpose, _)| is_context_login || is_saving || purposes.contains(purpose));
    let mut possible_losses = concerned.flat_map(|(_, operation)| possible_losses(operation));
    possible_losses
        .find(|(row, codes)| {
            shows_end
                || codes.contains(&remote)
                || wants_pin_again && *row == REAUTHENTICATION_DIFFERENCE
                || has_nothing_to_authenticate && *row == LOST_KEY_DIFFERENCE
                || skips_key_check && *row == LONG_OPERATION_DIFFERENCE
        })
        .map(|(row, _)| row)
}

/// Returns the documented reasons why a remote slot may have lost this operation in a restart, failover or fork, each
/// with the return codes that it permits.
fn possible_losses(operation: &Operation) -> impl Iterator<Item = (&'static str, &'static [&'static str])> {
    let rows = [
        (is_too_long_to_replay(operation), LONG_OPERATION_DIFFERENCE, &["CKR_DEVICE_ERROR"][..]),
        (operation.had_pin_at_disruption, REAUTHENTICATION_DIFFERENCE, &["CKR_USER_NOT_LOGGED_IN"]),
        (operation.has_lost_key, LOST_KEY_DIFFERENCE, &KEY_ERRORS),
    ];
    rows.into_iter()
        .filter(|(applies, ..)| operation.is_disrupted && *applies)
        .map(|(_, row, codes)| (row, codes))
}

fn is_too_long_to_replay(operation: &Operation) -> bool {
    operation.bytes_at_disruption > MAX_REPLAYED_BYTES || operation.is_from_old_state
}

fn find_tolerated_restore_difference(model: &Model, step: &Step, remote: &str) -> Option<&'static str> {
    let (state, is_old) = model.saved_state(step)?;
    state.operations.values().filter(|operation| operation.is_disrupted).find_map(|operation| {
        if remote == "CKR_SAVED_STATE_INVALID" && (is_old || is_too_long_to_replay(operation)) {
            return Some(LONG_OPERATION_DIFFERENCE);
        }
        // C_SetOperationState reports a key that is gone as changed.
        let is_key_error = remote == "CKR_KEY_CHANGED" || KEY_ERRORS.contains(&remote);
        (operation.has_lost_key && is_key_error).then_some(LOST_KEY_DIFFERENCE)
    })
}

/// Finds a session object that is a copy of a deleted token key. A remote slot may lose such a copy in a restart,
/// failover or fork (documented difference `lost-key`). Returns the names of the copy and of its session.
///
/// The caller destroys the copy in all slots, so that later searches can still be compared exactly.
pub fn find_orphaned_key_copy(model: &Model) -> Option<(String, String)> {
    model.objects.iter().find_map(|(name, object)| {
        let is_orphaned = object.is_disrupted && !model.objects.contains_key(object.copy_of.as_ref()?);
        is_orphaned.then_some((name.clone(), object.session.clone()?))
    })
}

/// Recognises a search whose results are in another order. A part of the results can then have other objects.
pub fn find_order_difference(step: &Step, local: &Outcome, remote: &Outcome) -> Option<&'static str> {
    let [mut ours, mut theirs] = [local, remote].map(|outcome| Vec::from_iter(outcome.0.split(' ')));
    ours.sort_unstable();
    theirs.sort_unstable();
    let is_reordered = match step.function() {
        "search" => ours == theirs,
        "C_FindObjects" => local.code() == remote.code() && ours.len() == theirs.len(),
        _ => false,
    };
    (is_reordered && local.background_results() == remote.background_results()).then_some("cluster-order")
}
