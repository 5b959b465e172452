//! The requests of `strongroom user` and `strongroom user reset`. An argument `user` is a name or an id.

use crate::admin::report::Output;
use strongroom_crypto::Secret;
use strongroom_model::approval::Fingerprint;
use strongroom_model::token::Role;

requests! {
    /// Lists all users.
    ListUsers as "list_users" {
        /// Whether a person reads the table, so that a notice explains it.
        explains as "explains": bool,
    } -> Output, "user list", ReadStatus, Reads, NoLoginOnHost;

    CreateUser as "create_user" {
        name as "name": String,
        role as "role": Role,
        password as "password": Secret,
    } -> Output, "user create", ManageUsers, Changes;

    DeleteUser as "delete_user" {
        user as "user": String,
        destroy_objects as "destroy_objects": bool,
    } -> Output, "user delete", ManageUsers, Changes;

    RenameUser as "rename_user" {
        user as "user": String,
        name as "name": String,
    } -> Output, "user rename", ManageUsers, Changes;

    LockUser as "lock_user" { user as "user": String } -> Output, "user lock", ManageUsers, Changes;

    UnlockUser as "unlock_user" { user as "user": String } -> Output, "user unlock", ManageUsers, Changes;

    /// Locks or unlocks an officer by an approved request, without a login.
    SetLockByApprovers as "set_lock_by_approvers" {
        officer as "officer": String,
        is_locked as "is_locked": bool,
    } -> Output, "user unlock", Anybody, Changes, NoLoginOnHost;

    /// Returns whether [`SetPassword`] would destroy the user's private objects. Fails as that request would if it does,
    /// and `destroy_objects` is not set.
    PreviewSetPassword as "preview_set_password" {
        user as "user": String,
        destroy_objects as "destroy_objects": bool,
    } -> bool, "user set-password", ManageUsers, Reads, NoLoginOnHost;

    /// Gives a user a temporary password.
    SetPassword as "set_password" {
        user as "user": String,
        password as "password": Secret,
        destroy_objects as "destroy_objects": bool,
        end_logins as "end_logins": bool,
    } -> Output, "user set-password", ManageUsers, Changes;

    /// Describes what [`ChangePassword`] would do without `end_logins`.
    PreviewChangePassword as "preview_change_password" {} -> PasswordChangePreview, "user change-password", OwnAccount, Reads;

    /// Changes the password of the user who is logged in.
    ChangePassword as "change_password" {
        current as "current": Secret,
        password as "password": Secret,
        end_logins as "end_logins": bool,
    } -> Output, "user change-password", OwnAccount, Changes;

    /// Recovers the keys that a former password of the logged-in user protects.
    UseFormerPassword as "use_former_password" {
        former as "former": Secret,
    } -> Output, "user former-password", OwnAccount, Changes;

    /// Sets or replaces the second factor of the user who is logged in.
    EnableSecondFactor as "enable_second_factor" {
        current as "current": Secret,
        /// The key file from which the secret was derived.
        key as "key": Fingerprint,
        secret as "secret": Secret,
    } -> Output, "user second-factor enable", OwnAccount, Changes;

    DisableSecondFactor as "disable_second_factor" {
        current as "current": Secret,
    } -> Output, "user second-factor disable", OwnAccount, Changes;

    RequestReset as "request_reset" { user as "user": String } -> Output, "reset request", ManageUsers, Changes;

    ApproveReset as "approve_reset" { user as "user": String, requester as "requester": Option<String> }
        -> Output, "reset approve", ManageUsers, Changes;

    CancelReset as "cancel_reset" { user as "user": String } -> Output, "reset cancel", ManageUsers, Changes;

    ListResets as "list_resets" {} -> Output, "reset list", ReadStatus, Reads;
}

strongroom_base::records! {
    PasswordChangePreview {
        /// Whether the current password is temporary, so that changing it ends the user's other logins.
        ends_logins as "ends_logins": bool,
        /// The programs and clients that use the token. `None` if the caller may not know them.
        programs as "programs": Option<Vec<String>>,
    }
}
