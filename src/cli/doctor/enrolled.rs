//! `doctor` check for remote clients that were enrolled without `--users`, and can therefore attempt to log in as any
//! user.

use super::Finding;
use strongroom_token::Token;

pub(crate) fn unrestricted(check: String, token: &Token) -> Option<Finding> {
    let clients = token.clients().unwrap_or_default().into_iter();
    let unrestricted = clients.filter(|client| client.users.is_empty() && !client.has_expired());
    let mut names: Vec<_> = unrestricted.map(|client| client.name).collect();
    names.sort();
    let found = format!(
        "these clients may try the password of any user, and so lock any crypto user: {}",
        names.join(", ")
    );
    let next = "Revoke each client (`strongroom serve revoke NAME`), and enrol it again with --users.";
    (!names.is_empty()).then(|| Finding::warning(check, found, next))
}
