//! What the lower crates know about the drop-in for SoftHSM2. The `softhsm2` crate has the rest.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// What a slot of the drop-in has beyond a `[[slot]]`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DropInSlot {
    /// The token's serial number. The spare slot has none.
    pub serial: Option<String>,
    /// The mechanisms that `slots.mechanisms` excludes.
    pub disabled_mechanisms: Arc<[u64]>,
    /// `objectstore.umask`: the permissions that the files of a new token lack.
    pub umask: u32,
    /// `strongroom.audit_logins = false`: successful logins get no audit entry, so that signing writes nothing.
    pub omits_logins: bool,
    /// `strongroom.write_without_login = true`: certificates, public keys and data objects can be written without a login.
    pub writes_without_login: bool,
}

static IS_DROP_IN: AtomicBool = AtomicBool::new(false);
static HAS_SOFTHSM2_CONF: AtomicBool = AtomicBool::new(false);

/// Makes this copy of the code the drop-in, for as long as the process lives.
pub fn become_drop_in() {
    IS_DROP_IN.store(true, Ordering::Relaxed);
}

pub fn is_drop_in() -> bool {
    IS_DROP_IN.load(Ordering::Relaxed)
}

/// Makes advice name `softhsm2.conf`, in a command that works on a token of the drop-in and is not the drop-in itself.
pub fn advise_softhsm2_conf() {
    HAS_SOFTHSM2_CONF.store(true, Ordering::Relaxed);
}

/// Returns the line that turns an option on, and where it goes. `table` is the subtable of `[[slot]]` that has it.
pub fn describe_setting(table: Option<&str>, option: &str) -> String {
    match (is_drop_in() || HAS_SOFTHSM2_CONF.load(Ordering::Relaxed), table) {
        (true, Some(table)) => format!("`strongroom.{table}.{option} = true` in softhsm2.conf"),
        (true, None) => format!("`strongroom.{option} = true` in softhsm2.conf"),
        (false, Some(table)) => format!("`{option} = true` in [slot.{table}]"),
        (false, None) => format!("`{option} = true` in its [[slot]]"),
    }
}
