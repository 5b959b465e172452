//! The table of typed calls. Each row has the effect, the name, the arguments and the result of one call. The quoted names are the wire
//! protocol and never change; the Rust names before them may.
//!
//! To add a call, add a row, and implement it in `strongroom_session::admin`. An argument that is added later must be an `Option`,
//! because older clients do not send it. A row may end with `else FUNCTION`: the client then calls that function if the service
//! is too old to know the call.

use super::frame;
use crate::admin::rotation::decide_and_rotate;
use std::sync::Arc;
use strongroom_base::codec::{DecodeError, DecodeResult, Field, Fields, Writer};
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::approval::{Approver, ApproverKey};
use strongroom_model::key_change::KeyChange;
use strongroom_model::mechanism::{Mechanism, Params};
use strongroom_model::object::{AttributeType, Template};
use strongroom_model::rotation::{RotationMode, RotationOutcome};
use strongroom_model::second_factor::SecondFactorStatus;
use strongroom_model::token::{
    AttributeResults, Enrolment, Handle, HostsInfo, ObjectPage, Role, RotatedKey, SlotSettings, TokenDetails,
    UserListing,
};
use strongroom_model::{Id, Purpose};

/// What a call leaves at its host, which decides whether the session may move to another.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CallEffect {
    Reads,
    ReadsHost,
    /// Waits for the replication of this host's changes, which no other host can do in its stead.
    AwaitsHost,
    LogsIn,
    LogsOut,
    /// Changes the token, the session's settings or its operation.
    Changes,
}

impl CallEffect {
    /// Whether another host may repeat the call, and continue after it.
    pub fn is_stateless(self) -> bool {
        !matches!(self, CallEffect::AwaitsHost | CallEffect::Changes)
    }

    /// Whether the call goes to the session's own host, even if that is stale.
    pub fn concerns_host(self) -> bool {
        matches!(self, CallEffect::ReadsHost | CallEffect::AwaitsHost | CallEffect::LogsOut)
    }
}

/// An encoded call.
#[derive(Clone)]
pub struct CallRequest {
    /// The call's wire name.
    pub name: &'static str,
    pub effect: CallEffect,
    /// The message with its length prefix. It is empty if the message is too long for a frame.
    pub frame: Arc<Vec<u8>>,
}

impl CallRequest {
    pub fn new(name: &'static str, arguments: &[(&str, &dyn Field)]) -> CallRequest {
        let call: (&str, &dyn Field) = ("call", &name.to_owned());
        let mut message = Writer::with_prefix(frame::begin());
        message.fields(&[&[call], arguments].concat());
        CallRequest {
            name,
            effect: CallEffect::Changes,
            frame: frame::end(message.finish()).unwrap_or_default().into(),
        }
    }
}

/// Carries calls to a service.
pub trait Transport {
    /// Sends a request and reads its response.
    fn request<T: Field>(&self, request: CallRequest) -> Result<T>;

    /// Like [`Transport::request`], but returns `None`, and logs nothing, if the service does not know the call.
    fn request_if_supported<T: Field>(&self, request: CallRequest) -> Result<Option<T>>;
}

/// Offers the [`Calls`] with arguments that need no explicit conversion.
pub struct TypedCalls<T: ?Sized = dyn Calls + Send>(pub T);

/// Implements [`Calls::change_key`] for an older service. A rotation just before the change is only reported, and goes
/// unnoticed if the caller gives up the key.
fn change_between_comparisons(
    token: &impl Calls,
    key: Handle,
    expected: Template,
    change: KeyChange,
) -> Result<()> {
    let (kinds, values): (Vec<_>, Vec<_>) =
        expected.into_iter().map(|(kind, value)| (kind, Ok(value))).unzip();
    if token.attributes(key, kinds.clone())? != values {
        return Err(Error::KeyChanged);
    }
    match change {
        KeyChange::Modify(changes) => token.modify(key, changes)?,
        KeyChange::Share(names) => token.share(key, names)?,
        KeyChange::Unshare(names) => token.unshare(key, names)?,
        KeyChange::Transfer(recipient) => return token.transfer(key, recipient),
        KeyChange::Destroy(objects) => return token.destroy(objects),
    }
    match token.attributes(key, kinds) {
        Ok(now) if now != values => Err(Error::KeyChanged),
        _ => Ok(()),
    }
}

/// Builds the request of one row.
macro_rules! request {
    ($effect:ident $wire:literal($($argument:ident as $field:literal),*)) => {
        CallRequest { effect: CallEffect::$effect, ..CallRequest::new($wire, &[$(($field, &$argument as &dyn Field)),*]) }
    };
}

/// Sends one call over a connection, with or without a fallback for older services.
macro_rules! send {
    ($connection:ident, $request:expr, ($($argument:ident),*)) => {
        $connection.request($request)
    };
    ($connection:ident, $request:expr, ($($argument:ident),*), $fallback:path) => {
        $connection.request_if_supported($request)?.map_or_else(|| $fallback($connection, $($argument),*), Ok)
    };
}

macro_rules! calls {
    ($(
        $(#[$meta:meta])*
        $effect:ident fn $name:ident as $wire:literal($($argument:ident as $field:literal: $kind:ty),*) -> $result:ty $(, else $fallback:path)?;
    )*) => {
        /// The administration calls. Implemented by an in-process token, and by a connection to a service.
        pub trait Calls {
            /// The PKCS#11 session handle, if the token is in this process. This is no call of the protocol.
            fn handle(&self) -> Result<u64> {
                Err(Error::FunctionNotSupported)
            }

            $($(#[$meta])*
            fn $name(&self, $($argument: $kind),*) -> Result<$result>;)*
        }

        impl<T: Transport> Calls for T {
            $(fn $name(&self, $($argument: $kind),*) -> Result<$result> {
                send!(self, request!($effect $wire($($argument as $field),*)), ($($argument),*) $(, $fallback)?)
            })*
        }

        impl CallRequest {
            $(pub fn $name($($argument: $kind),*) -> CallRequest {
                request!($effect $wire($($argument as $field),*))
            })*
        }

        impl TypedCalls {
            $($(#[$meta])*
            pub fn $name(&self, $($argument: impl Into<$kind>),*) -> Result<$result> {
                self.0.$name($($argument.into()),*)
            })*
        }

        /// Runs the administration call whose wire name is `name` on `token`. Fails if the name or an argument is
        /// unknown or malformed.
        pub fn dispatch(token: &impl Calls, name: &str, arguments: &mut Fields<'_>) -> DecodeResult<Result<Box<dyn Field>>> {
            match name {
                $($wire => {
                    $(let $argument = arguments.take($field)?;)*
                    arguments.check_fully_consumed()?;
                    Ok(token.$name($($argument),*).map(|result| Box::new(result) as Box<dyn Field>))
                })*
                _ => Err(DecodeError::Unknown(name.to_owned())),
            }
        }
    };
}

/// Implements [`Calls::default_user_record`] with the other calls of `token`.
pub fn read_default_user_record(token: &dyn Calls, role: Role) -> Result<Option<UserListing>> {
    token.default_user(role)?.map_or(Ok(None), |name| token.user(name))
}

/// An older service cannot tell which members have confirmed a change.
fn no_confirmations(_: &dyn Calls) -> Result<Option<Vec<String>>> {
    Ok(None)
}

fn unknown_enrolment(_: &dyn Calls, _certificate: Vec<u8>) -> Result<Option<Enrolment>> {
    Ok(None)
}

fn no_index_of_padding(_: &dyn Calls, _name: String) -> Result<Option<Vec<Vec<u8>>>> {
    Ok(None)
}

/// An older service cannot open a token in which anybody has a second factor.
fn no_second_factor(_: &dyn Calls, _name: String) -> Result<Option<SecondFactorStatus>> {
    Ok(None)
}

calls! {
    /// The token information that C_GetTokenInfo reports. Also works on an uninitialised token.
    Reads fn info as "info"() -> TokenDetails;

    /// The parts of the slot's configuration that the CLI needs.
    ReadsHost fn rules as "rules"() -> SlotSettings;

    /// Describes the host that serves this session, and the other hosts of the token's cluster.
    ReadsHost fn hosts as "hosts"() -> HostsInfo;

    /// Waits briefly until the other cluster members have applied the host's changes so far, and returns the names of
    /// those that have not confirmed them. Returns `None` for a standalone token. Requires a login.
    AwaitsHost fn unconfirmed_members as "unconfirmed_members"() -> Option<Vec<String>>, else no_confirmations;

    /// Returns the dates of the calling client, which has this certificate. `None` if the service is too old to tell.
    Reads fn enrolment as "enrolment"(certificate as "certificate": Vec<u8>) -> Option<Enrolment>, else unknown_enrolment;

    /// Looks up a user by name. Also returns `None` if this client is not allowed to log in as that user.
    Reads fn user as "user"(name as "name": String) -> Option<UserListing>;

    /// Returns the user to log in as when the command names none. That is the slot's configured default for `role`, or
    /// else the only user with that role. Returns `None` if this client may not log in as any user with that role.
    Reads fn default_user as "usual_user"(role as "role": Role) -> Option<String>;

    /// Combines `default_user` and `user`, which saves a round trip before most logins.
    Reads fn default_user_record as "default_user_record"(role as "role": Role) -> Option<UserListing>, else read_default_user_record;

    /// Whether this client may log in as a user with this role other than `name`.
    Reads fn has_other_users as "has_others"(name as "name": String, role as "role": Role) -> bool;

    /// The user who is logged in, if any.
    ReadsHost fn logged_in as "logged_in"() -> Option<UserListing>;

    /// Tells whether a user's logins need a second factor, and which. Returns `None` whenever `user` does.
    Reads fn second_factor as "second_factor"(name as "name": String) -> Option<SecondFactorStatus>, else no_second_factor;

    /// Logs a user in. `password` is an encoded [`Credential`](strongroom_model::second_factor::Credential).
    LogsIn fn login as "login"(role as "role": Role, name as "name": String, password as "password": Secret) -> ();

    /// Performs a context-specific login (CKU_CONTEXT_SPECIFIC) for the operation that was just started. Keys with
    /// CKA_ALWAYS_AUTHENTICATE require this login.
    Changes fn confirm as "confirm"(password as "password": Secret) -> ();

    LogsOut fn logout as "logout"() -> ();

    /// Handles of all matching objects that the user may see.
    Reads fn find as "find"(template as "template": Template) -> Vec<Handle>;

    /// Returns the labels of visible objects that consist of `name` and up to 255 zero bytes, without examining other
    /// objects. `None` if the service is too old for that.
    Reads fn padded_labels as "padded_labels"(name as "name": String) -> Option<Vec<Vec<u8>>>, else no_index_of_padding;

    /// Reads attributes of an object. Returns one result per attribute type, in the order of `attribute_types`.
    Reads fn attributes as "attributes"(object as "object": Handle, attribute_types as "kinds": Vec<AttributeType>) -> AttributeResults;

    /// Returns one page of the objects that match `template`, with the requested attributes. `Session::list` joins
    /// the pages.
    Reads fn page as "page"(template as "template": Template, attribute_types as "kinds": Vec<AttributeType>, after as "after": Id, limit as "most": usize) -> ObjectPage;

    Changes fn modify as "modify"(object as "object": Handle, changes as "changes": Template) -> ();

    /// Creates several objects atomically. Creates nothing and returns `None` if an existing object matches a template
    /// in `absent`.
    Changes fn create as "create"(objects as "objects": Vec<Template>, absent as "absent": Vec<Template>) -> Option<Vec<Handle>>;

    /// Destroys several objects atomically.
    Changes fn destroy as "destroy"(objects as "objects": Vec<Handle>) -> ();

    Changes fn generate_key as "generate_key"(mechanism as "mechanism": &'static Mechanism, template as "template": Template) -> Handle;

    /// Generates a key pair. Returns the handles of the public key and the private key, in that order.
    Changes fn generate_key_pair as "generate_key_pair"(
        mechanism as "mechanism": &'static Mechanism, public as "public": Template, private as "private": Template
    ) -> (Handle, Handle);

    Changes fn wrap_key as "wrap_key"(mechanism as "mechanism": &'static Mechanism, params as "params": Params, wrapping as "wrapping": Handle, key as "key": Handle) -> Vec<u8>;

    /// Unwraps a key. Creates nothing and returns `None` if an existing object matches a template in `absent`.
    Changes fn unwrap_key as "unwrap_key"(
        mechanism as "mechanism": &'static Mechanism, params as "params": Params, unwrapping as "unwrapping": Handle, wrapped as "wrapped": Vec<u8>, template as "template": Template,
        absent as "absent": Vec<Template>
    ) -> Option<Handle>;

    Changes fn share as "share"(key as "key": Handle, names as "names": Vec<String>) -> ();

    Changes fn unshare as "unshare"(key as "key": Handle, names as "names": Vec<String>) -> ();

    /// Makes another user the owner of a key.
    Changes fn transfer as "transfer"(key as "key": Handle, to as "to": String) -> ();

    /// Makes a change if the key has the `expected` attributes, in one transaction. Otherwise fails with `KeyChanged`.
    Changes fn change_key as "change_key"(key as "key": Handle, expected as "expected": Template, change as "change": KeyChange) -> (), else change_between_comparisons;

    /// The token's approvers, by whose names the command shows and chooses those of a closed key.
    Reads fn approvers as "approvers"() -> Vec<Approver>;

    /// Deals one version of a closed key to other approvers, of whom it then needs `needs`.
    Changes fn set_key_approvers as "set_key_approvers"(key as "key": Handle, needs as "needs": usize, approvers as "approvers": Vec<ApproverKey>) -> ();

    /// Marks a secret key as trusted or untrusted. The key is identified by its ID rather than a handle, because the
    /// officer who makes this call cannot see another user's key.
    Changes fn trust as "trust"(key as "key": Id, trusted as "trusted": bool) -> ();

    /// Returns the public key objects that belong to a private key.
    Reads fn public_keys_of as "public_halves"(key as "key": Handle) -> Vec<Handle>;

    /// Returns the versions of a key that the user can see.
    Reads fn versions as "versions"(key as "key": Handle) -> Vec<Handle>;

    /// Returns the key versions that a change to `key` applies to, including `key` itself.
    Reads fn affected_versions as "meant_versions"(key as "key": Handle) -> Vec<Handle>;

    /// Makes this session's later changes to a key affect only the version that they name, instead of all versions of
    /// the key.
    Changes fn change_one_version as "change_one_version"() -> ();

    /// Ends the effect of `change_one_version`.
    Changes fn change_all_versions as "change_all_versions"() -> ();

    /// If `key` is a pending version (created by a rotation, but not yet active), returns the active version that it
    /// will replace.
    Reads fn predecessor as "predecessor"(key as "key": Handle) -> Option<Handle>;

    /// Returns the pending version (created by a rotation, but not yet active) that will replace `key`, if there is
    /// one.
    Reads fn successor as "successor"(key as "key": Handle) -> Option<Handle>;

    /// Returns whether the token has a certificate for a key.
    Reads fn is_certified as "is_certified"(key as "key": Handle) -> bool;

    /// Tests for a feature, and does nothing else. Services that have this call check a certificate's validity period
    /// before they finish a key rotation. Older services lack both the call and the check.
    Reads fn checks_certificate_dates as "checks_certificate_dates"() -> ();

    /// Rotates a key as `strongroom key rotate` does. The token decides whether the new version is pending or active.
    Changes fn rotate_key as "rotate_key"(key as "key": Handle, mode as "mode": RotationMode) -> RotationOutcome, else decide_and_rotate;

    /// Rotates a key: creates a new active version, and retires the old version as possibly compromised.
    Changes fn rotate as "rotate"(key as "key": Handle) -> RotatedKey;

    /// Rotates a key that is not suspected to be compromised: creates a new active version, and retires the old
    /// version.
    Changes fn rotate_routinely as "rotate_routinely"(key as "key": Handle) -> RotatedKey, else Calls::rotate;

    /// Creates a pending (not yet active) version of a key. If a key pair already has a pending version, returns that
    /// version.
    Changes fn prepare_rotation as "prepare_rotation"(key as "key": Handle) -> RotatedKey;

    /// Activates the pending version of `key`.
    Changes fn finish_rotation as "finish_rotation"(key as "key": Handle) -> RotatedKey;

    /// Starts an operation; `key` is `None` for a digest. Returns the IV if the token generated one for an encryption.
    Changes fn start as "start"(
        purpose as "purpose": Purpose, mechanism as "mechanism": &'static Mechanism, params as "params": Params, key as "key": Option<Handle>
    ) -> Option<Vec<u8>>;

    /// Runs the started operation on a single part of data, and returns its output.
    Changes fn one_shot as "one_shot"(purpose as "purpose": Purpose, data as "data": Vec<u8>) -> Vec<u8>;

    Changes fn update as "update"(purpose as "purpose": Purpose, part as "part": Vec<u8>) -> Vec<u8>;

    /// Runs the first pass of a two-pass decryption, which only authenticates the input. `part` is a piece of the
    /// ciphertext, or the authentication tag if `is_tag` is set. See `Library::authenticate_part`.
    Changes fn check as "check"(part as "part": Vec<u8>, is_tag as "is_tag": bool) -> ();

    /// Finishes a multi-part operation, and returns its remaining output.
    Changes fn end as "end"(purpose as "purpose": Purpose) -> Vec<u8>;

    Changes fn verify_whole as "verify_whole"(data as "data": Vec<u8>, signature as "signature": Vec<u8>) -> ();

    Changes fn verify_update as "verify_update"(part as "part": Vec<u8>) -> ();

    Changes fn verify_end as "verify_end"(signature as "signature": Vec<u8>) -> ();

    /// Whether the logged-in user created this private object, so that no other user can have planted it.
    Reads fn is_own as "is_own"(object as "object": Handle) -> bool;
}
