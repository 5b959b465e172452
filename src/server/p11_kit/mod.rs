//! The server side of p11-kit's RPC protocol, as used by `p11-kit-client.so`, which every Linux distribution ships.
//!
//! A connection starts with version negotiation: one byte from each side. The client then sends one request per PKCS#11
//! call: the function's number, the signature of the arguments, and the arguments. `calls` has the table of functions.
//!
//! All three protocol versions are supported: 0 (p11-kit 0.24), 1 (0.25.0 to 0.25.5) and 2.

mod arguments;
mod attributes;
mod calls;
mod exchange;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod mechanisms;
mod results;
#[cfg(test)]
mod tests;
mod transport;
mod wire;

use crate::quota::CallPermit;
use cryptoki_sys::{CK_RV, CKR_CRYPTOKI_NOT_INITIALIZED, CKR_HOST_MEMORY, CKR_OK};
use std::io::{self, ErrorKind, Write};
use strongroom_client::transport::stream::Socket;
use transport::RequestReader;
use wire::RpcWriter;

/// The highest supported protocol version.
const MAX_PROTOCOL_VERSION: u8 = 2;

/// The server-side PKCS#11 state of one p11-kit client, from its C_Initialize to its C_Finalize.
pub trait RpcApplication {
    fn initialize(&self) -> CK_RV;
    fn finalize(&self) -> CK_RV;
    /// Waits until the client's quota allows another call. The call counts as running until the returned guard is
    /// dropped.
    fn acquire_call_permit(&self) -> CallPermit<'_>;
    /// Records a completed call.
    fn record_call(&self, name: &str, code: CK_RV);
}

/// Serves one client until it disconnects. `max_length` limits the size of a request and of its output buffers, in
/// bytes.
pub fn serve(stream: &Socket, application: &dyn RpcApplication, max_length: usize) -> io::Result<()> {
    let max_length = max_length.min(wire::ARRAY_LENGTH_LIMIT - 1);
    let mut requests = RequestReader::new(stream, max_length);
    let Some(client_version) = requests.read_version()? else { return Ok(()) };
    let version = client_version.min(MAX_PROTOCOL_VERSION);
    (&*stream).write_all(&[version])?;
    let mut client = RpcClient { application, is_initialized: false };
    let mut response = RpcWriter::default();
    while let Some(frame) = requests.read_frame()? {
        transport::begin_response_frame(&mut response);
        match frame.request {
            Some(request) => calls::answer(request, &mut response, &mut client, version, max_length)
                .map_err(|_| io::Error::new(ErrorKind::InvalidData, "malformed request"))?,
            None => {
                application.record_call("", CKR_HOST_MEMORY);
                calls::write_error(&mut response, CKR_HOST_MEMORY);
            }
        }
        transport::send_response_frame(stream, frame.number, &mut response)?;
    }
    Ok(())
}

/// The state of one p11-kit connection. Dropping it finalises the client's PKCS#11 state, even if the client never
/// called C_Finalize.
struct RpcClient<'a> {
    application: &'a dyn RpcApplication,
    is_initialized: bool,
}

impl RpcClient<'_> {
    fn initialize(&mut self) -> CK_RV {
        let code = self.application.initialize();
        self.is_initialized |= code == CKR_OK;
        code
    }

    fn finalize(&mut self) -> CK_RV {
        if !self.is_initialized {
            return CKR_CRYPTOKI_NOT_INITIALIZED;
        }
        let code = self.application.finalize();
        self.is_initialized = code != CKR_OK;
        code
    }
}

impl Drop for RpcClient<'_> {
    fn drop(&mut self) {
        if self.is_initialized {
            self.application.finalize();
        }
    }
}
