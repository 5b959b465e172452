//! Lets a command that gives or takes away a right end only when the running programs on its host obey the change.
//!
//! A program looks for changes only every [`MAX_CACHE_AGE_MS`], so that signing needs no system call. A script assumes
//! that a change holds once its command has ended, so the command waits instead.

use crate::command_tree::strip_command;
use std::time::Duration;
use strongroom_model::token::MAX_CACHE_AGE_MS;

/// Programs measure the age of their cache with the kernel's coarse clock, which lags by up to one tick.
const MAX_CLOCK_TICK_MS: u64 = 10;

/// The released names of the commands, and groups of commands, that can change who may use an existing key or login.
/// New keys and users are not cached, so the commands that only create them need not wait.
const COMMANDS_THAT_CHANGE_RIGHTS: &[&str] = &[
    "approver remove",
    "approver replace",
    "backup restore",
    "certificate delete",
    // The certificate of a pending version finishes its rotation.
    "certificate import",
    "cluster remove",
    "emergency",
    "key close",
    "key delete",
    "key open",
    "key replicate",
    "key resume",
    "key rotate",
    "key set-approvers",
    "key set-attribute",
    "key set-validity",
    "key share",
    "key suspend",
    "key transfer",
    "key unshare",
    "kms delete-store",
    "kms remove-key",
    "kms rotate-credentials",
    "reset approve",
    "serve logout",
    "serve revoke",
    "user change-password",
    "user delete",
    "user former-password",
    "user lock",
    "user rename",
    "user replicate",
    "user second-factor",
    "user unlock",
];

/// Call this once, after the command. It waits after a failure too, because a change may hold on this host although the
/// cluster has not confirmed it.
pub(crate) fn wait_until_obeyed(command: &str) {
    if COMMANDS_THAT_CHANGE_RIGHTS.iter().any(|name| strip_command(command, name).is_some()) {
        std::thread::sleep(Duration::from_millis(MAX_CACHE_AGE_MS + MAX_CLOCK_TICK_MS));
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn each_listed_name_is_the_released_name_of_a_command() {
        let root = crate::Arguments::command();
        for name in COMMANDS_THAT_CHANGE_RIGHTS {
            let found = name.split(' ').try_fold(&root, |command, word| {
                command.get_subcommands().find(|subcommand| subcommand.get_name() == word)
            });
            assert!(found.is_some(), "{name}");
        }
    }
}
