//! `doctor` checks of the machines that may connect: what each client may do, and which hosts are invited.

use super::Finding;
use strongroom_token::Token;

/// Warns about clients that were enrolled without `--users`, and can therefore attempt to log in as any user.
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

/// Names the clients at which an officer can administer the token.
pub(crate) fn administering(check: String, token: &Token) -> Option<Finding> {
    let mut names = Vec::new();
    for client in token.clients().ok()?.iter().filter(|client| !client.has_expired()) {
        let users = token.allowed_user_names(client).ok()?;
        if token.has_officer_among(&users) && !token.is_invitation_cancelled(client).ok()? {
            let state = if client.invited_until.is_some() { "invited; " } else { "" };
            names.push(format!("{} ({state}{})", client.name, users.join(", ")));
        }
    }
    names.sort();
    (!names.is_empty())
        .then(|| Finding::ok(check, format!("these can administer the token: {}", names.join(", "))))
}

pub(crate) fn invited_hosts(check: String, token: &Token) -> Option<Finding> {
    let invitations = token.open_invitations().ok()?;
    let names: Vec<_> = invitations.iter().map(|one| format!("{} (by {})", one.name, one.officer)).collect();
    let found = format!("these hosts can join, and then receive the whole token: {}", names.join(", "));
    let next = "If one is unexpected, lock its officer, or run `strongroom serve logout` for them.";
    (!names.is_empty()).then(|| Finding::warning(check, found, next))
}
