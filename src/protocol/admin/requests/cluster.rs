//! The requests of `strongroom cluster`.

use crate::admin::outdated::OutdatedMembers;
use crate::admin::report::Output;
use std::time::Duration;

/// The longest time for which an invitation to a host is valid.
pub const MAX_INVITATION_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

requests! {
    /// Describes the cluster as the executing host sees it.
    ShowClusterStatus as "show_cluster_status" {
        /// Whether the command repeats the request, so that the host need not wait for lagging members.
        is_repeated as "is_repeated": bool,
    } -> Output, "cluster status", ReadStatus, Reads, NoLoginOnHost;

    /// Summarises the cluster's state in one line. An alert is a failure whose output replaces its message.
    CheckCluster as "check_cluster" {} -> Output, "cluster status --check", ReadStatus, Reads, NoLoginOnHost;

    ListMembers as "list_members" {} -> Output, "cluster list", ReadStatus, Reads, NoLoginOnHost;

    /// Compares the host's records with etcd's. Its chunks show the progress, as [`Chunk`](super::backup::Chunk)s.
    VerifyCluster as "verify_cluster" {} -> Output, "cluster verify", ReadStatus, Reads, NoLoginOnHost;

    /// Invites a host. With `replace`, first removes the members that have its name.
    InviteMember as "invite_member" {
        name as "name": String,
        seconds as "seconds": u64,
        replace as "replace": bool,
    } -> Output, "cluster invite", ManageMembers, Changes;

    /// Removes the member with this name or id.
    RemoveMember as "remove_member" {
        member as "member": String,
        /// Whether a member that responds is drained first. Default true.
        drain as "drain": Option<bool>,
    } -> Output, "cluster remove", ManageMembers, Changes;

    /// Removes the members with these names or ids, and replaces the managed etcd.
    RecoverCluster as "recover_cluster" {
        remove as "remove": Vec<String>,
        force as "force": bool,
    } -> Output, "cluster recover", ManageMembers, Changes;

    RotateEpoch as "rotate_epoch" {} -> Output, "cluster rotate", ManageMembers, Changes;

    /// Names the members that may not enforce what a user has just done to one of their keys.
    ListOutdatedMembers as "list_outdated_members" {} -> OutdatedMembers, "key suspend", OwnAccount, Reads, NoLoginOnHost;
}
