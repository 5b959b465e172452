//! Looks up Unix accounts by name or UID. Uses `getent`, so it covers every account source that the system is
//! configured with.

use std::process::Command;

/// Looks up a Unix account by name or UID, and returns its name and UID. Returns `None` if the lookup fails.
fn lookup_account(account: &str) -> Option<(String, u32)> {
    let found = Command::new("getent").args(["passwd", account]).output().ok()?;
    let line = String::from_utf8(found.stdout).ok()?;
    let mut fields = line.split(':');
    Some((fields.next()?.to_owned(), fields.nth(1)?.parse().ok()?))
}

pub fn uid(account: &str) -> Option<u32> {
    account.parse().ok().or_else(|| Some(lookup_account(account)?.1))
}

/// Returns the account name for a UID, or the UID as text if it has no name.
pub fn name(number: u32) -> String {
    let number = number.to_string();
    lookup_account(&number).map_or(number, |(name, _)| name)
}
