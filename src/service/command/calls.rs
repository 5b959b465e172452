//! The calls. Each row has the name and the arguments of a request, the type of its answer, and what is done where the
//! token is. An argument that is added later has to be an `Option`, because older commands do not send it.
//! The quoted names are the wire protocol and never change; the Rust names before them may.

use super::types::{Hosts, Rules, User};
use crate::config::RemoteSlot;
use crate::crypto::Secret;
use crate::crypto::guarded::heap;
use crate::error::Result;
use crate::mechanism::{Mechanism, Params};
use crate::object::{AttributeType, Template};
use crate::session::Purpose;
use crate::store::Id;
use crate::token::{Answers, Handle, Info, Page, Role, Rotated};
use strongroom_client::command::value::Field;
use strongroom_client::command::{Connection, Unreached};
// What a token in this process needs. Windows has none.
#[cfg(unix)]
use {
    super::near::Near,
    crate::error::Error,
    crate::session::{KeyToWrap, Library, NewKey},
    cryptoki_sys::{CKU_SO, CKU_USER},
    strongroom_client::command::value::{Fault, Fields, Read},
};

/// A read-write session on a slot, for the command.
pub enum Session {
    /// The token is in this process.
    #[cfg(unix)]
    Near(Near),
    /// It is at a service.
    Far(Box<Connection>),
}

impl Session {
    /// A session on a token of this process.
    #[cfg(unix)]
    pub fn near(library: &'static Library, slot: u64) -> Session {
        Session::Near(Near::new(library, slot, usize::MAX))
    }

    /// A session on a slot at a service.
    pub fn far(slot: &RemoteSlot) -> std::result::Result<Session, Unreached> {
        Connection::open(slot, heap::room_for).map(Box::new).map(Session::Far)
    }

    /// The session's handle, for what only a token of this process does.
    #[cfg(unix)]
    pub fn handle(&self) -> Result<u64> {
        match self {
            Session::Near(near) => near.session(),
            Session::Far(_) => Err(Error::FunctionNotSupported),
        }
    }

    /// How long a part of an operation's data may be.
    pub fn part(&self) -> usize {
        /// So that a command needs little memory for a long file.
        const MOST: usize = 4 << 20;
        match self {
            #[cfg(unix)]
            Session::Near(_) => MOST,
            // The result may be longer than the data, and has to fit into an answer.
            Session::Far(far) => MOST.min(far.most() / 2),
        }
    }

    /// Whether the service ended, and the session with it.
    pub fn is_over(&self) -> bool {
        matches!(self, Session::Far(far) if far.is_over())
    }

    /// Attributes of at most `most` matching objects of the token, in no order; and how many more there may be.
    pub fn list(
        &self,
        template: impl Into<Template>,
        kinds: impl Into<Vec<AttributeType>>,
        most: usize,
    ) -> Result<(Vec<Answers>, usize)> {
        let (template, kinds) = (template.into(), kinds.into());
        let (mut rows, mut left, mut after) = (Vec::new(), most, Id::NONE);
        loop {
            let page = self.page(&*template, &*kinds, after, left)?;
            rows.extend(page.rows);
            (left, after) = (left - page.looked.min(left), page.last);
            if page.more == 0 || left == 0 || page.looked == 0 {
                return Ok((rows, page.more));
            }
        }
    }
}

macro_rules! calls {
    ($($(#[$meta:meta])* fn $name:ident as $wire:literal($($argument:ident as $field:literal: $kind:ty),*) -> $answer:ty = |$here:ident| $work:expr;)*) => {
        impl Session {
            $($(#[$meta])*
            pub fn $name(&self, $($argument: impl Into<$kind>),*) -> Result<$answer> {
                $(let $argument: $kind = $argument.into();)*
                match self {
                    #[cfg(unix)]
                    Session::Near(near) => here::$name(near, $($argument),*),
                    Session::Far(far) => {
                        far.ask($wire, &[$(($field, &$argument as &dyn Field)),*])
                    }
                }
            })*
        }

        /// The calls where the token is.
        #[cfg(unix)]
        mod here {
            use super::*;
            $(pub fn $name($here: &Near, $($argument: $kind),*) -> Result<$answer> { $work })*
        }

        #[cfg(unix)]
        impl Near {
            /// Runs the call with this name for a client. Fails if the name or an argument is unknown or makes no sense.
            pub fn answer(&self, name: &str, arguments: &mut Fields<'_>) -> Read<Result<Box<dyn Field>>> {
                match name {
                    $($wire => {
                        $(let $argument = arguments.take($field)?;)*
                        arguments.end()?;
                        Ok(here::$name(self, $($argument),*).map(|answer| Box::new(answer) as Box<dyn Field>))
                    })*
                    _ => Err(Fault::Unknown(name.to_owned())),
                }
            }
        }
    };
}

calls! {
    /// What C_GetTokenInfo tells. Needs no token that is initialised.
    fn info as "info"() -> Info = |here| here.token()?.info();

    /// What a command has to know of the slot's configuration.
    fn rules as "rules"() -> Rules = |here| here.rules();

    /// This host, and the others that have the token.
    fn hosts as "hosts"() -> Hosts = |here| Hosts::of(here.token()?);

    /// The user with this name. `None` also for somebody as whom this client may not log in.
    fn user as "user"(name as "name": String) -> Option<User> = |here| here.user(&name);

    /// Who acts if nobody is named: the slot's default user or officer, or the only one. `None` if this client may log
    /// in as nobody of this role.
    fn usual_user as "usual_user"(role as "role": Role) -> Option<String> = |here| here.usual_user(role);

    /// Tells if this client may log in as somebody else of this role.
    fn has_others as "has_others"(name as "name": String, role as "role": Role) -> bool = |here| {
        Ok(here.admitted()?.iter().any(|user| user.role == role && user.name != name))
    };

    fn logged_in as "logged_in"() -> Option<User> = |here| {
        Ok(here.login()?.map(|login| User { name: login.name.clone(), role: login.role }))
    };

    fn login as "login"(role as "role": Role, name as "name": String, password as "password": Secret) -> () = |here| {
        let kind = if role == Role::Officer { CKU_SO } else { CKU_USER };
        here.library.login(here.session()?, kind, Some(&name), &password)
    };

    /// Gives the password of who is logged in for the operation that was just started. Keys with
    /// CKA_ALWAYS_AUTHENTICATE wait for it.
    fn confirm as "confirm"(password as "password": Secret) -> () = |here| here.confirm(&password);

    fn logout as "logout"() -> () = |here| here.library.logout(here.session()?);

    /// Handles of all matching objects that the user may see.
    fn find as "find"(template as "template": Template) -> Vec<Handle> = |here| here.run(|token, access| token.find(access, &template));

    /// One answer for each attribute, in the order of `kinds`.
    fn attributes as "attributes"(object as "object": Handle, kinds as "kinds": Vec<AttributeType>) -> Answers = |here| {
        here.run(|token, access| token.attributes(access, object, &kinds))
    };

    /// A part of what [`Session::list`] returns.
    fn page as "page"(template as "template": Template, kinds as "kinds": Vec<AttributeType>, after as "after": Id, most as "most": usize) -> Page = |here| {
        here.run(|token, access| token.list(access, &template, &kinds, (after, most.min(here.page))))
    };

    fn modify as "modify"(object as "object": Handle, changes as "changes": Template) -> () = |here| {
        here.run(|token, access| token.modify(access, object, changes))
    };

    /// Makes objects that belong together, all or none. `None`, and none is made, if one of `absent` is there.
    fn create as "create"(objects as "objects": Vec<Template>, absent as "absent": Vec<Template>) -> Option<Vec<Handle>> = |here| {
        here.unless_there(&absent, || here.library.create_objects(here.session()?, objects))
    };

    /// Destroys objects, all or none.
    fn destroy as "destroy"(objects as "objects": Vec<Handle>) -> () = |here| here.run(|token, access| token.destroy_all(access, &objects));

    fn generate_key as "generate_key"(mechanism as "mechanism": &'static Mechanism, template as "template": Template) -> Handle = |here| {
        here.library.generate_key(here.session()?, mechanism, Params::None, template)
    };

    /// Returns the public and the private key.
    fn generate_key_pair as "generate_key_pair"(
        mechanism as "mechanism": &'static Mechanism, public as "public": Template, private as "private": Template
    ) -> (Handle, Handle) = |here| {
        here.library.generate_key_pair(here.session()?, mechanism, Params::None, public, private)
    };

    fn wrap_key as "wrap_key"(mechanism as "mechanism": &'static Mechanism, params as "params": Params, wrapping as "wrapping": Handle, key as "key": Handle) -> Vec<u8> = |here| {
        let session = here.session()?;
        here.filled(|output| {
            here.library.wrap_key(session, KeyToWrap { mechanism, by: wrapping, key }, params.clone(), output).map(drop)
        })
    };

    /// `None`, and no key is made, if one of `absent` is there.
    fn unwrap_key as "unwrap_key"(
        mechanism as "mechanism": &'static Mechanism, params as "params": Params, unwrapping as "unwrapping": Handle, wrapped as "wrapped": Vec<u8>, template as "template": Template,
        absent as "absent": Vec<Template>
    ) -> Option<Handle> = |here| {
        here.unless_there(&absent, || {
            here.library.unwrap_key(here.session()?, NewKey { mechanism, params, template }, unwrapping, &wrapped)
        })
    };

    fn share as "share"(key as "key": Handle, names as "names": Vec<String>) -> () = |here| here.run(|token, access| token.share(access, key, &names));

    fn unshare as "unshare"(key as "key": Handle, names as "names": Vec<String>) -> () = |here| {
        here.run(|token, access| token.unshare(access, key, &names))
    };

    fn transfer as "transfer"(key as "key": Handle, to as "to": String) -> () = |here| here.run(|token, access| token.transfer(access, key, &to));

    /// Trusts a secret key that only its user sees, or trusts it no more.
    fn trust as "trust"(key as "key": Id, trusted as "trusted": bool) -> () = |here| here.run(|token, access| token.trust(access, key, trusted));

    fn public_halves as "public_halves"(key as "key": Handle) -> Vec<Handle> = |here| {
        here.run(|token, access| token.public_halves_of(access, key))
    };

    fn versions as "versions"(key as "key": Handle) -> Vec<Handle> = |here| here.run(|token, access| token.versions(access, key));

    /// The versions that a change of this one is meant for, itself included.
    fn meant_versions as "meant_versions"(key as "key": Handle) -> Vec<Handle> = |here| {
        here.run(|token, access| token.meant_versions(access, key))
    };

    /// From now on, changes mean the one version of a key that they name.
    fn change_one_version as "change_one_version"() -> () = |here| {
        here.run(|token, access| { token.change_one_version(access.session); Ok(()) })
    };

    fn predecessor as "predecessor"(key as "key": Handle) -> Option<Handle> = |here| here.run(|token, access| token.predecessor(access, key));

    fn successor as "successor"(key as "key": Handle) -> Option<Handle> = |here| here.run(|token, access| token.successor(access, key));

    fn is_certified as "is_certified"(key as "key": Handle) -> bool = |here| here.run(|token, access| token.is_certified(access, key));

    /// Succeeds where a certificate that is not valid today finishes no rotation. Older services lack this call.
    fn checks_certificate_dates as "checks_certificate_dates"() -> () = |here| here.token().map(drop);

    fn rotate as "rotate"(key as "key": Handle) -> Rotated = |here| here.run(|token, access| token.rotate(access, key));

    /// As `rotate`, for a key that is not suspected to be compromised. Older services lack this call.
    fn rotate_routinely as "rotate_routinely"(key as "key": Handle) -> Rotated = |here| {
        here.run(|token, access| token.rotate_routinely(access, key))
    };

    fn prepare_rotation as "prepare_rotation"(key as "key": Handle) -> Rotated = |here| {
        here.run(|token, access| token.prepare_rotation(access, key))
    };

    fn finish_rotation as "finish_rotation"(key as "key": Handle) -> Rotated = |here| {
        here.run(|token, access| token.finish_rotation(access, key))
    };

    /// Starts an operation; `key` is `None` for a digest. Returns the IV of an encryption if the token made one.
    fn start as "start"(
        purpose as "purpose": Purpose, mechanism as "mechanism": &'static Mechanism, params as "params": Params, key as "key": Option<Handle>
    ) -> Option<Vec<u8>> = |here| here.start(purpose, mechanism, params, key);

    fn one_shot as "one_shot"(purpose as "purpose": Purpose, data as "data": Vec<u8>) -> Vec<u8> = |here| {
        let session = here.session()?;
        here.filled(|output| here.library.one_shot(session, purpose, &data, output))
    };

    fn update as "update"(purpose as "purpose": Purpose, part as "part": Vec<u8>) -> Vec<u8> = |here| here.update(purpose, &part);

    /// Verifies a part of a ciphertext that comes twice, or at the end its tag: [`Library::check`].
    fn check as "check"(part as "part": Vec<u8>, is_tag as "is_tag": bool) -> () = |here| here.library.check(here.session()?, &part, is_tag);

    fn end as "end"(purpose as "purpose": Purpose) -> Vec<u8> = |here| {
        let session = here.session()?;
        here.filled(|output| here.library.finish(session, purpose, output))
    };

    fn verify_whole as "verify_whole"(data as "data": Vec<u8>, signature as "signature": Vec<u8>) -> () = |here| {
        here.library.verify(here.session()?, &data, &signature)
    };

    fn verify_update as "verify_update"(part as "part": Vec<u8>) -> () = |here| {
        here.library.verify_update(here.session()?, Purpose::Verify, &part)
    };

    fn verify_end as "verify_end"(signature as "signature": Vec<u8>) -> () = |here| here.library.verify_final(here.session()?, &signature);

    /// Whether the user made a private object, and nobody else can have put it there.
    fn is_own as "is_own"(object as "object": Handle) -> bool = |here| here.run(|token, access| token.is_own(access, object));
}
