//! Finds references to a user in the host's configuration, which refers to users by name, not by id. After a
//! rename or deletion, a reference therefore matches nobody, or the next user who gets that name.

use crate::Host;
use strongroom_model::config::Config;
use strongroom_token::UserInfo;

/// Returns the names of the configuration settings that mention this user name, and whether the slot's `default_user`
/// or `default_officer` is among them.
fn references(config: &Config, slot: u64, name: &str) -> (Vec<String>, bool) {
    let mut references = Vec::new();
    for slot in config.slots.iter().filter(|one| one.id == slot) {
        for (option, default) in
            [("default_user", &slot.default_user), ("default_officer", &slot.default_officer)]
        {
            if default == name {
                references.push(option.to_owned());
            }
        }
    }
    let is_default = !references.is_empty();
    for client in &config.service.clients {
        if client.users.iter().any(|user| user == name) {
            references.push(format!("users in [[service.client]] of the account {}", client.account));
        }
    }
    if config.kms.users.iter().any(|user| user.name == name) {
        references.push("name in [[kms.user]]".into());
    }
    (references, is_default)
}

/// Returns the configuration settings that still mention a renamed or deleted user, and a warning to print. The warning
/// is empty if there are no such settings.
pub(super) fn find_stale_references(host: &Host<'_>, former: Option<UserInfo>) -> (Vec<String>, String) {
    let name = former.map_or_else(String::new, |user| user.name);
    let (references, is_default) = references(host.config, host.token.config().id, &name);
    let until_then =
        if is_default { " Until then, logins with a PIN that has no user name fail." } else { "" };
    let sentence = match references[..] {
        [] => String::new(),
        _ => format!(
            "\nThe host's configuration still refers to {name}, and would admit a new user of that name: {}. \
             Correct these settings, and restart the programs that read them.{until_then}",
            references.join("; ")
        ),
    };
    (references, sentence)
}
