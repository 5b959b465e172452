//! The table of typed calls. Each row has the name, the arguments and the result of one call. The quoted names are the wire
//! protocol and never change; the Rust names before them may.
//!
//! To add a call, add a row, and implement it in `strongroom_token::admin`. An argument that is added later must be an `Option`,
//! because older clients do not send it.

use super::{Connection, Session};
use strongroom_base::codec::{Fault, Field, Fields, Read};
use strongroom_base::error::Result;
use strongroom_crypto::Secret;
use strongroom_model::mechanism::{Mechanism, Params};
use strongroom_model::object::{AttributeType, Template};
use strongroom_model::token::{Answers, Handle, Hosts, Info, Page, Role, Rotated, Rules, User};
use strongroom_model::{Id, Purpose};

macro_rules! calls {
    ($(
        $(#[$meta:meta])*
        fn $name:ident as $wire:literal($($argument:ident as $field:literal: $kind:ty),*) -> $result:ty;
    )*) => {
        /// The calls, as a token in this process and a connection to a service implement them.
        pub trait Calls {
            $($(#[$meta])*
            fn $name(&self, $($argument: $kind),*) -> Result<$result>;)*
        }

        impl Calls for Connection {
            $(fn $name(&self, $($argument: $kind),*) -> Result<$result> {
                self.ask($wire, &[$(($field, &$argument as &dyn Field)),*])
            })*
        }

        impl Session {
            $($(#[$meta])*
            pub fn $name(&self, $($argument: impl Into<$kind>),*) -> Result<$result> {
                self.backend.$name($($argument.into()),*)
            })*
        }

        /// Runs the call with this wire name for a client. Fails if the name or an argument is unknown or malformed.
        pub fn dispatch(token: &impl Calls, name: &str, arguments: &mut Fields<'_>) -> Read<Result<Box<dyn Field>>> {
            match name {
                $($wire => {
                    $(let $argument = arguments.take($field)?;)*
                    arguments.end()?;
                    Ok(token.$name($($argument),*).map(|result| Box::new(result) as Box<dyn Field>))
                })*
                _ => Err(Fault::Unknown(name.to_owned())),
            }
        }
    };
}

calls! {
    /// What C_GetTokenInfo tells. Needs no token that is initialised.
    fn info as "info"() -> Info;

    /// What a command has to know of the slot's configuration.
    fn rules as "rules"() -> Rules;

    /// This host, and the others that have the token.
    fn hosts as "hosts"() -> Hosts;

    /// The user with this name. `None` also for somebody as whom this client may not log in.
    fn user as "user"(name as "name": String) -> Option<User>;

    /// Who acts if nobody is named: the slot's default user or officer, or the only one. `None` if this client may log
    /// in as nobody of this role.
    fn usual_user as "usual_user"(role as "role": Role) -> Option<String>;

    /// Tells if this client may log in as somebody else of this role.
    fn has_others as "has_others"(name as "name": String, role as "role": Role) -> bool;

    fn logged_in as "logged_in"() -> Option<User>;

    fn login as "login"(role as "role": Role, name as "name": String, password as "password": Secret) -> ();

    /// Gives the password of who is logged in for the operation that was just started. Keys with
    /// CKA_ALWAYS_AUTHENTICATE wait for it.
    fn confirm as "confirm"(password as "password": Secret) -> ();

    fn logout as "logout"() -> ();

    /// Handles of all matching objects that the user may see.
    fn find as "find"(template as "template": Template) -> Vec<Handle>;

    /// One answer for each attribute, in the order of `kinds`.
    fn attributes as "attributes"(object as "object": Handle, kinds as "kinds": Vec<AttributeType>) -> Answers;

    /// A part of what [`Session::list`] returns.
    fn page as "page"(template as "template": Template, kinds as "kinds": Vec<AttributeType>, after as "after": Id, most as "most": usize) -> Page;

    fn modify as "modify"(object as "object": Handle, changes as "changes": Template) -> ();

    /// Makes objects that belong together, all or none. `None`, and none is made, if one of `absent` is there.
    fn create as "create"(objects as "objects": Vec<Template>, absent as "absent": Vec<Template>) -> Option<Vec<Handle>>;

    /// Destroys objects, all or none.
    fn destroy as "destroy"(objects as "objects": Vec<Handle>) -> ();

    fn generate_key as "generate_key"(mechanism as "mechanism": &'static Mechanism, template as "template": Template) -> Handle;

    /// Returns the public and the private key.
    fn generate_key_pair as "generate_key_pair"(
        mechanism as "mechanism": &'static Mechanism, public as "public": Template, private as "private": Template
    ) -> (Handle, Handle);

    fn wrap_key as "wrap_key"(mechanism as "mechanism": &'static Mechanism, params as "params": Params, wrapping as "wrapping": Handle, key as "key": Handle) -> Vec<u8>;

    /// `None`, and no key is made, if one of `absent` is there.
    fn unwrap_key as "unwrap_key"(
        mechanism as "mechanism": &'static Mechanism, params as "params": Params, unwrapping as "unwrapping": Handle, wrapped as "wrapped": Vec<u8>, template as "template": Template,
        absent as "absent": Vec<Template>
    ) -> Option<Handle>;

    fn share as "share"(key as "key": Handle, names as "names": Vec<String>) -> ();

    fn unshare as "unshare"(key as "key": Handle, names as "names": Vec<String>) -> ();

    fn transfer as "transfer"(key as "key": Handle, to as "to": String) -> ();

    /// Trusts a secret key that only its user sees, or trusts it no more.
    fn trust as "trust"(key as "key": Id, trusted as "trusted": bool) -> ();

    fn public_halves as "public_halves"(key as "key": Handle) -> Vec<Handle>;

    fn versions as "versions"(key as "key": Handle) -> Vec<Handle>;

    /// The versions that a change of this one is meant for, itself included.
    fn meant_versions as "meant_versions"(key as "key": Handle) -> Vec<Handle>;

    /// From now on, changes mean the one version of a key that they name.
    fn change_one_version as "change_one_version"() -> ();

    fn predecessor as "predecessor"(key as "key": Handle) -> Option<Handle>;

    fn successor as "successor"(key as "key": Handle) -> Option<Handle>;

    fn is_certified as "is_certified"(key as "key": Handle) -> bool;

    /// Succeeds where a certificate that is not valid today finishes no rotation. Older services lack this call.
    fn checks_certificate_dates as "checks_certificate_dates"() -> ();

    fn rotate as "rotate"(key as "key": Handle) -> Rotated;

    /// As `rotate`, for a key that is not suspected to be compromised. Older services lack this call.
    fn rotate_routinely as "rotate_routinely"(key as "key": Handle) -> Rotated;

    fn prepare_rotation as "prepare_rotation"(key as "key": Handle) -> Rotated;

    fn finish_rotation as "finish_rotation"(key as "key": Handle) -> Rotated;

    /// Starts an operation; `key` is `None` for a digest. Returns the IV of an encryption if the token made one.
    fn start as "start"(
        purpose as "purpose": Purpose, mechanism as "mechanism": &'static Mechanism, params as "params": Params, key as "key": Option<Handle>
    ) -> Option<Vec<u8>>;

    fn one_shot as "one_shot"(purpose as "purpose": Purpose, data as "data": Vec<u8>) -> Vec<u8>;

    fn update as "update"(purpose as "purpose": Purpose, part as "part": Vec<u8>) -> Vec<u8>;

    /// Verifies a part of a ciphertext that comes twice, or at the end its tag: `Library::check`.
    fn check as "check"(part as "part": Vec<u8>, is_tag as "is_tag": bool) -> ();

    fn end as "end"(purpose as "purpose": Purpose) -> Vec<u8>;

    fn verify_whole as "verify_whole"(data as "data": Vec<u8>, signature as "signature": Vec<u8>) -> ();

    fn verify_update as "verify_update"(part as "part": Vec<u8>) -> ();

    fn verify_end as "verify_end"(signature as "signature": Vec<u8>) -> ();

    /// Whether the user made a private object, and nobody else can have put it there.
    fn is_own as "is_own"(object as "object": Handle) -> bool;
}
