//! The administration protocol: the typed calls of the `strongroom` command and the Windows provider.
//!
//! The server runs each request with the rights of the client's own PKCS#11 application. No request names a file on the server.
//!
//! A connection begins with the byte [`ADMIN_PROTOCOL_BYTE`] from each side. Requests and responses follow, each
//! prefixed by its length. They are CBOR (RFC 8949) with named fields, so client and server may have different
//! versions: an unknown name is reported as an error. A client may pipeline requests, and the service responds in order.
//!
//! On a `strongroom/2` connection each response also carries the host's notice, and a host that is not fresh may decline
//! a request. docs/specification/protocol.md specifies both.

pub mod attributes;
pub mod backup_listing;
pub mod calls;
pub mod confirmation;
pub mod envelope;
pub mod frame;
mod key_stores;
pub mod outdated;
pub mod report;
pub mod requests;
pub mod rotation;
pub mod wording;

/// The first byte of a connection, which selects the administration protocol. p11-kit clients send a small version
/// number instead, and the PKCS#11 library sends `native::VERSION`.
pub const ADMIN_PROTOCOL_BYTE: u8 = 0x82;

/// The name of the only message that has no response. Its field `accepted` is the worst state of the host in which the
/// client wants its next requests executed.
pub const RESUME_MESSAGE_NAME: &str = "resume";
