//! The table of administrative requests: what a command asks of the host that has the token. Each group of commands has
//! its rows in one file.
//!
//! To add a request, add a row, and implement [`Execute`] for it in `strongroom_admin`. The quoted names are the wire
//! protocol and never change. An argument that is added later must be an `Option`: it is then sent only if it is set, and
//! an older host refuses only those requests. No request may name a file of the host.

use super::report::Failure;
use strongroom_base::codec::{DecodeError, DecodeLimits, DecodeResult, Field, Reader, Writer};
use strongroom_crypto::guarded::heap;

/// Defines the requests of one group, and the trait `Handlers` of whoever executes them all. A row is:
///
/// ```text
/// LockUser as "lock_user" { name as "name": String } -> Output, "user lock", ManageUsers, Changes;
/// ```
///
/// The reply's type is followed by the fields of [`RequestKind`]. `, NoLoginOnHost` at the end clears `needs_local_login`.
macro_rules! requests {
    ($(
        $(#[$meta:meta])*
        $name:ident as $wire:literal { $($(#[$field_meta:meta])* $field:ident as $field_wire:literal: $type:ty),* $(,)? }
            -> $reply:ty, $command:literal, $right:ident, $effect:ident $(, $local:ident)?;
    )*) => {
        $(
            $(#[$meta])*
            pub struct $name { $($(#[$field_meta])* pub $field: $type,)* }

            impl super::AdminRequest for $name {
                type Reply = $reply;
                const KIND: &'static super::RequestKind = &super::RequestKind {
                    name: $wire,
                    command: $command,
                    right: super::Right::$right,
                    effect: super::Effect::$effect,
                    needs_local_login: requests!(@login $($local)?),
                };
            }

            impl strongroom_base::codec::Field for $name {
                fn write(&self, to: &mut strongroom_base::codec::Writer) {
                    super::write_arguments(to, &[$(($field_wire, &self.$field)),*]);
                }
                fn read(from: &mut strongroom_base::codec::Reader<'_>) -> strongroom_base::codec::DecodeResult<Self> {
                    #[allow(unused_mut, reason = "some requests have no arguments")]
                    let mut fields = strongroom_base::codec::Fields::read(from)?;
                    let request = $name { $($field: fields.take($field_wire)?,)* };
                    fields.check_fully_consumed().map(|()| request)
                }
            }
        )*

        pub(super) const KINDS: &[&super::RequestKind] = &[$(<$name as super::AdminRequest>::KIND),*];

        /// Executes all requests of this group.
        pub trait Handlers: Sized $(+ super::Execute<$name>)* {}
        impl<H: Sized $(+ super::Execute<$name>)*> Handlers for H {}

        #[allow(unused_variables, reason = "a group may be empty")]
        pub(super) fn dispatch<H: Handlers>(host: &mut H, name: &str, arguments: &[u8]) -> Option<super::Dispatched> {
            $(if name == $wire {
                return Some(super::decode_and_execute::<$name>(host, arguments));
            })*
            None
        }
    };
    (@login) => { true };
    (@login NoLoginOnHost) => { false };
}

pub mod approvals;
pub mod audit;
pub mod backup;
pub mod cluster;
pub mod openings;
pub mod service;
pub mod users;

macro_rules! groups {
    ($($group:ident),+) => {
        /// Returns every row of the table.
        pub fn all() -> impl Iterator<Item = &'static RequestKind> {
            [$($group::KINDS),+].into_iter().flatten().copied()
        }

        /// Decodes the arguments of a request, and executes it.
        pub fn dispatch<H: Sized $(+ $group::Handlers)+>(host: &mut H, kind: &RequestKind, arguments: &[u8]) -> Dispatched {
            None$(.or_else(|| $group::dispatch(host, kind.name, arguments)))+
                .unwrap_or_else(|| Err(DecodeError::Unknown(kind.name.to_owned())))
        }
    };
}

groups!(approvals, audit, backup, cluster, openings, service, users);

/// The maximum total number of list items and fields in the arguments of one request.
const MAX_ARGUMENT_ITEMS: usize = 100_000;

/// A request with its arguments.
pub trait AdminRequest: Field {
    /// An `Output` to print, or facts that the command needs.
    type Reply: Field + 'static;
    const KIND: &'static RequestKind;
}

/// The host's half of a request.
pub trait Execute<R: AdminRequest> {
    fn execute(&mut self, request: R) -> Result<R::Reply, Failure>;
}

/// One row of the table.
#[derive(Debug, PartialEq, Eq)]
pub struct RequestKind {
    /// The name on the wire.
    pub name: &'static str,
    /// The command that sends the request, such as `user lock`.
    pub command: &'static str,
    pub right: Right,
    pub effect: Effect,
    /// Whether a command that opens the token's file logs in for this request. Through a service, `right` decides.
    pub needs_local_login: bool,
}

/// Who may send a request through a service. Except for the first two, these are operations of the token's policy table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// Any client or account that may connect, without a login. Approvers have no account.
    Anybody,
    /// The request concerns only the account of whoever is logged in.
    OwnAccount,
    ReadStatus,
    ReadLog,
    PruneLog,
    ManageUsers,
    ManageMembers,
    ControlService,
    Backup,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The request may be repeated, at any host.
    Reads,
    /// The request is executed at most once. Its chunks may only show progress, because they are not sent again after a
    /// broken connection.
    Changes,
}

/// The result of a request whose arguments could be decoded.
pub type Dispatched = DecodeResult<Result<AnyReply, Failure>>;

/// The reply to any request. It can be encoded, but not decoded.
pub struct AnyReply(pub Box<dyn Field>);

impl Field for AnyReply {
    fn write(&self, to: &mut Writer) {
        self.0.write(to);
    }
    fn read(_: &mut Reader<'_>) -> DecodeResult<Self> {
        Err(DecodeError::Malformed)
    }
}

/// Returns the row with this wire name.
pub fn find(name: &str) -> Option<&'static RequestKind> {
    all().find(|kind| kind.name == name)
}

pub fn encode(value: &dyn Field) -> Vec<u8> {
    let mut writer = Writer::with_prefix(Vec::new());
    value.write(&mut writer);
    writer.finish()
}

/// Decodes a value that has at most `max_items` list items and fields in all.
pub fn decode<T: Field>(bytes: &[u8], max_items: usize) -> DecodeResult<T> {
    let limits = DecodeLimits::new(max_items, heap::check_allocation);
    let mut reader = Reader::new(bytes, &limits);
    let value = T::read(&mut reader)?;
    reader.check_fully_consumed().map(|()| value)
}

fn decode_and_execute<R: AdminRequest>(host: &mut impl Execute<R>, arguments: &[u8]) -> Dispatched {
    let request = decode(arguments, MAX_ARGUMENT_ITEMS)?;
    Ok(host.execute(request).map(|reply| AnyReply(Box::new(reply))))
}

/// Writes the arguments that are set.
fn write_arguments(to: &mut Writer, arguments: &[(&str, &dyn Field)]) {
    let null = encode(&());
    to.fields(&arguments.iter().filter(|(_, value)| encode(*value) != null).copied().collect::<Vec<_>>());
}

#[cfg(test)]
mod tests {
    #[test]
    fn wire_names_are_unique() {
        for kind in super::all() {
            assert_eq!(super::all().filter(|other| other.name == kind.name).count(), 1, "{}", kind.name);
        }
    }
}
