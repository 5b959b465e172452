//! The requests of `strongroom serve`: the token's clients, and the running service.

use crate::admin::report::{Failure, Output, usage};
use std::time::Duration;
use strongroom_model::config::{Address, MAX_HOSTS};

/// The longest time for which a client can be enrolled or renewed.
pub const MAX_CLIENT_PERIOD: Duration = Duration::from_secs(100 * 366 * 24 * 60 * 60);

requests! {
    /// Invites a machine to enrol as a client.
    InviteClient as "invite_client" {
        name as "name": String,
        /// Empty for any user.
        users as "users": Vec<String>,
        /// Each is `HOST:PORT`. Empty for the addresses of the token's hosts.
        hosts as "hosts": Vec<String>,
        /// How long the client has access. `None` means until it is revoked.
        seconds as "seconds": Option<u64>,
        renews as "renews": bool,
    } -> Output, "serve enroll", ManageMembers, Changes;

    ListClients as "list_clients" {} -> Output, "serve clients", ReadStatus, Reads, NoLoginOnHost;

    /// Extends a client's access. An argument that is `None` keeps the stored setting.
    RenewClient as "renew_client" {
        name as "name": String,
        seconds as "seconds": Option<u64>,
        renews as "renews": Option<bool>,
    } -> Output, "serve renew", ManageMembers, Changes;

    RevokeClient as "revoke_client" { name as "name": String } -> Output, "serve revoke", ManageMembers, Changes;

    /// Ends all logins of a user to this token. Only a service executes it.
    LogOutUser as "log_out_user" { name as "name": String } -> Output, "serve logout", ControlService, Changes;

    /// Begins a drain of the service that executes it. Each chunk that is not empty is a line of progress.
    Drain as "drain" {
        /// How long to wait for running operations. `None` does not wait.
        timeout_seconds as "timeout_seconds": Option<u32>,
    } -> Output, "serve drain", ControlService, Changes;

    UndoDrain as "undo_drain" {} -> Output, "serve drain --undo", ControlService, Changes;
}

/// Checks that a host list has no duplicates and no more than `MAX_HOSTS` entries.
pub fn check_host_list(hosts: &[Address]) -> Result<(), Failure> {
    if hosts.len() > MAX_HOSTS || (1..hosts.len()).any(|index| hosts[..index].contains(&hosts[index])) {
        return Err(usage!("A client can have at most {MAX_HOSTS} hosts, with no duplicates.")
            .hint("specify the hosts with --hosts."));
    }
    Ok(())
}
