//! The administration protocol: the typed calls of the `strongroom` command and the Windows provider.
//!
//! Callers use a [`Session`], and need not know whether its token is local or remote. The server runs each request with
//! the rights of the client's own PKCS#11 application. No request names a file on the server.
//!
//! A connection begins with the byte [`ADMIN_PROTOCOL_BYTE`] from each side. Requests and responses follow, each
//! prefixed by its length. They are CBOR (RFC 8949) with named fields, so client and server may have different
//! versions: an unknown name is reported as an error. A client may pipeline requests, and the service responds in order.

mod attributes;
mod calls;
mod connection;
pub mod frame;
mod key_stores;
mod pipeline;
mod rotation;
mod session;

pub use attributes::key_id_as_text;
pub use calls::{Calls, dispatch, read_default_user_record};
pub use connection::{ConnectError, Connection};
pub use pipeline::{Operation, OperationInput};
pub use rotation::decide_and_rotate;
pub use session::{Backend, Session};

/// The first byte of a connection, which selects the administration protocol. p11-kit clients send a small version
/// number instead, and the PKCS#11 library sends `protocol::VERSION`.
pub const ADMIN_PROTOCOL_BYTE: u8 = 0x82;
