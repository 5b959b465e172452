//! The accounts of this machine, by name and number, from wherever it has them (`getent`).

use std::process::Command;

/// The name and the number of an account, of which one is given.
fn entry(account: &str) -> Option<(String, u32)> {
    let found = Command::new("getent").args(["passwd", account]).output().ok()?;
    let line = String::from_utf8(found.stdout).ok()?;
    let mut fields = line.split(':');
    Some((fields.next()?.to_owned(), fields.nth(1)?.parse().ok()?))
}

pub fn number(account: &str) -> Option<u32> {
    account.parse().ok().or_else(|| Some(entry(account)?.1))
}

/// The number as text if the account has no name.
pub fn name(number: u32) -> String {
    let number = number.to_string();
    entry(&number).map_or(number, |(name, _)| name)
}
