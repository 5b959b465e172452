//! One connection in the client's connection pool. It sends requests to a service, and reads the responses.

use crate::protocol::{CHANGE_NOTICE, MAX_WRITE_TOKEN_LENGTH};
use crate::transport::polling::wait_until_ready;
use crate::transport::receive_buffer::ReceiveBuffer;
use crate::transport::stream::Stream;
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::descriptors::DescriptorRegistration;
use strongroom_base::error::Result;

/// The maximum response length, in bytes.
const MAX_RESPONSE_LENGTH: usize = u32::MAX as usize;

/// A pooled connection. The calling program may close the connection's file descriptor, and may even reuse its number
/// for another file. In that case we never touch the descriptor again.
pub(crate) struct PooledConnection {
    pub entry: DescriptorRegistration,
    pub stream: Stream,
    pub incoming: ReceiveBuffer,
    /// Set if this connection is held open so that the server keeps a login resumable. The value is
    /// `PoolState::login_generation` at the time of that login.
    pub(crate) login_generation: Option<u64>,
    /// Whether a query timed out on this connection, or a request was sent without waiting. Its response must be read
    /// and discarded before the next response.
    pub(crate) has_abandoned_response: bool,
}

impl PooledConnection {
    pub(crate) fn is_open(&self) -> bool {
        self.entry.is_same_file(self.stream.socket())
    }

    /// Checks without blocking that the service has not closed the connection. The service never sends unsolicited
    /// data.
    pub(crate) fn is_peer_connected(&self) -> bool {
        let peeked = recv(self.stream.socket(), &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT);
        matches!(peeked, Ok((1.., _)) | Err(Errno::AGAIN | Errno::INTR))
    }

    /// Sends one request. Abandons the response if it does not begin to arrive within `timeout`.
    pub(crate) fn send_query(
        &mut self,
        message: &[u8],
        timeout: Duration,
        on_response: impl FnMut(Result<&[u8]>) -> Result<()>,
    ) -> io::Result<()> {
        let arrives = |connection: &PooledConnection, wait| {
            wait_until_ready(connection.stream.socket(), PollFlags::IN, Some(Instant::now() + wait))
        };
        if self.has_abandoned_response {
            if !arrives(self, Duration::ZERO)? {
                return Ok(());
            }
            self.read_responses(0, |_| Ok(()))?;
        }
        self.stream.write_all(message)?;
        self.has_abandoned_response = !arrives(self, timeout)?;
        if self.has_abandoned_response { Ok(()) } else { self.read_responses(1, on_response).map(drop) }
    }

    /// Reads `count` responses and passes each to `on_response`. Returns the read-your-writes token that the host sent
    /// with them, or an empty vector if it sent none.
    pub(crate) fn read_responses(
        &mut self,
        count: usize,
        mut on_response: impl FnMut(Result<&[u8]>) -> Result<()>,
    ) -> io::Result<Vec<u8>> {
        let (mut write_token, mut left) = (Vec::new(), count);
        while left > 0 || self.has_abandoned_response {
            let response = self
                .incoming
                .read_message(&mut self.stream, MAX_RESPONSE_LENGTH)?
                .ok_or(io::ErrorKind::UnexpectedEof)?;
            match response.ok().and_then(|response| response.strip_prefix(&CHANGE_NOTICE)) {
                Some(token) if token.len() <= MAX_WRITE_TOKEN_LENGTH => write_token = token.to_vec(),
                _ if self.has_abandoned_response => self.has_abandoned_response = false,
                _ => {
                    on_response(response).map_err(|error| io::Error::other(error.name()))?;
                    left -= 1;
                }
            }
        }
        self.incoming.wipe_consumed();
        Ok(write_token)
    }
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        if !self.is_open() {
            // The program has closed or reused this file descriptor. Leak a reference to the socket, so that we never
            // close a descriptor that is no longer ours.
            std::mem::forget(Arc::clone(self.stream.socket()));
        }
    }
}
