//! One connection in the client's connection pool. It sends requests to a service, and reads the responses.

use super::RequestBatch;
use crate::transport::polling::wait_until_ready;
use crate::transport::stream::Stream;
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};
use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};
use strongroom_base::descriptors::DescriptorRegistration;
use strongroom_base::error::Result;
use strongroom_protocol::batch::{BatchHeader, HostMessage};
use strongroom_protocol::native::{CHANGE_NOTICE, MAX_WRITE_TOKEN_LENGTH};
use strongroom_protocol::notice::{Availability, HostNotice};
use strongroom_protocol::receive_buffer::ReceiveBuffer;

/// The maximum response length, in bytes.
const MAX_RESPONSE_LENGTH: usize = u32::MAX as usize;

/// How many bytes of a batch are copied, so that they share a TLS record with its header.
const MAX_COALESCED_LENGTH: usize = 8 << 10;

/// A pooled connection. The calling program may close the connection's file descriptor, and may even reuse its number
/// for another file. In that case we never touch the descriptor again.
pub(crate) struct PooledConnection {
    pub entry: DescriptorRegistration,
    /// Boxed, because each call moves the connection out of its pool and back.
    pub stream: Box<Stream>,
    pub incoming: ReceiveBuffer,
    /// Set if this connection is held open so that the server keeps a login resumable. The value is
    /// `PoolState::login_generation` at the time of that login.
    pub(crate) login_generation: Option<u64>,
    /// Whether a query timed out on this connection, or a request was sent without waiting. Its response must be read
    /// and discarded before the next response.
    pub(crate) has_abandoned_response: bool,
    /// Whether the host knows batch headers, and sends notices.
    pub(crate) has_notices: bool,
    /// The host's latest notice on this connection. It holds until the host sends another.
    pub(crate) notice: Option<HostNotice>,
}

/// What a host did with a batch.
pub(crate) enum Reply {
    /// `write_token` is the read-your-writes token that the host sent with the responses, or empty if it sent none.
    Executed {
        write_token: Vec<u8>,
    },
    Declined(Availability),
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

    /// Sends `start` and then a batch, with its header if the host knows headers.
    pub(crate) fn send(&mut self, start: &[u8], batch: RequestBatch<'_>) -> io::Result<()> {
        let RequestBatch { messages, count, accepted } = batch;
        let header = (count > 0 && self.has_notices).then(|| BatchHeader { count, accepted }.encode());
        if start.is_empty() && header.is_none() {
            return self.stream.write_all(messages);
        }
        let (first, rest) = messages.split_at(messages.len().min(MAX_COALESCED_LENGTH));
        self.stream.write_all(&[start, header.as_ref().map_or(&[], |header| &header[..]), first].concat())?;
        self.stream.write_all(rest)
    }

    /// Sends one request. Abandons the response if it does not begin to arrive within `timeout`.
    pub(crate) fn send_query(
        &mut self,
        query: RequestBatch<'_>,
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
            self.read_responses(RequestBatch { count: 0, ..query }, |_| Ok(()))?;
        }
        self.send(&[], query)?;
        self.has_abandoned_response = !arrives(self, timeout)?;
        if self.has_abandoned_response { Ok(()) } else { self.read_responses(query, on_response).map(drop) }
    }

    /// Reads the responses to a batch, and passes each to `on_response`.
    pub(crate) fn read_responses(
        &mut self,
        batch: RequestBatch<'_>,
        mut on_response: impl FnMut(Result<&[u8]>) -> Result<()>,
    ) -> io::Result<Reply> {
        let (mut write_token, mut left) = (Vec::new(), batch.count);
        while left > 0 || self.has_abandoned_response {
            let response = self
                .incoming
                .read_message(&mut self.stream, MAX_RESPONSE_LENGTH)?
                .ok_or(io::ErrorKind::UnexpectedEof)?;
            if let Some(message) =
                response.as_deref().ok().filter(|_| self.has_notices).and_then(HostMessage::decode)
            {
                let availability = message.notice.availability;
                self.notice = Some(message.notice);
                match (message.declines, self.has_abandoned_response) {
                    (false, _) => {}
                    // The declined request may have been meant to close all sessions, so the application must end.
                    (true, true) if availability == Availability::Refusing => {
                        return Err(io::Error::new(
                            io::ErrorKind::ConnectionAborted,
                            "the host refuses calls",
                        ));
                    }
                    (true, true) => self.has_abandoned_response = false,
                    (true, false) if left == batch.count && availability > batch.accepted => {
                        return Ok(Reply::Declined(availability));
                    }
                    (true, false) => return Err(io::Error::other("the host declined against the protocol")),
                }
                continue;
            }
            match response.as_deref().ok().and_then(|response| response.strip_prefix(&CHANGE_NOTICE)) {
                Some(token) if token.len() <= MAX_WRITE_TOKEN_LENGTH => write_token = token.to_vec(),
                _ if self.has_abandoned_response => self.has_abandoned_response = false,
                _ => {
                    on_response(response).map_err(|error| io::Error::other(error.to_line()))?;
                    left -= 1;
                }
            }
        }
        self.incoming.wipe_consumed();
        Ok(Reply::Executed { write_token })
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

#[cfg(test)]
mod tests {
    use super::*;
    use Availability::*;
    use std::os::unix::net::UnixStream;
    use strongroom_protocol::native::MessageWriter;

    /// What a host sends.
    #[derive(Clone, Copy)]
    enum Sent {
        Response,
        Notice(Availability),
        Decline(Availability),
    }
    use Sent::*;

    /// Reads the reply to two requests that accept a draining host. Returns the availability if they were declined.
    fn read_reply(
        has_abandoned_response: bool,
        sent: &[Sent],
    ) -> std::result::Result<Option<Availability>, io::ErrorKind> {
        let ((client, mut host), mut messages) = (UnixStream::pair().unwrap(), MessageWriter::default());
        for one in sent {
            match *one {
                Response => messages.bytes(&[0; 12]),
                Notice(availability) | Decline(availability) => {
                    let notice = HostNotice { availability, directory_digest: 0, progress: None };
                    HostMessage { notice, declines: matches!(one, Decline(_)) }.write(&mut messages);
                }
            }
        }
        host.write_all(messages.written()).unwrap();
        drop(host);
        let mut stream = Stream::plain(client);
        let mut connection = PooledConnection {
            entry: stream.take_registration().unwrap(),
            stream: Box::new(stream),
            incoming: ReceiveBuffer::new(|_| Ok(())),
            login_generation: None,
            has_abandoned_response,
            has_notices: true,
            notice: None,
        };
        match connection
            .read_responses(RequestBatch { messages: &[], count: 2, accepted: Draining }, |_| Ok(()))
        {
            Ok(Reply::Executed { .. }) => Ok(None),
            Ok(Reply::Declined(availability)) => Ok(Some(availability)),
            Err(error) => Err(error.kind()),
        }
    }

    #[test]
    fn decline_must_cover_the_whole_batch_and_have_a_reason() {
        assert_eq!(read_reply(false, &[Notice(Draining), Response, Response]), Ok(None));
        assert_eq!(read_reply(false, &[Notice(Fresh), Response]), Err(io::ErrorKind::UnexpectedEof));
        assert_eq!(read_reply(false, &[Decline(Stale)]), Ok(Some(Stale)));
        assert_eq!(read_reply(false, &[Decline(Draining)]), Err(io::ErrorKind::Other));
        assert_eq!(read_reply(false, &[Response, Decline(Stale)]), Err(io::ErrorKind::Other));
    }

    #[test]
    fn decline_of_an_abandoned_request_does_not_apply_to_the_next_batch() {
        assert_eq!(read_reply(true, &[Decline(Stale), Notice(Fresh), Response, Response]), Ok(None));
        assert_eq!(read_reply(true, &[Response, Decline(Stale)]), Ok(Some(Stale)));
        assert_eq!(read_reply(true, &[Decline(Refusing)]), Err(io::ErrorKind::ConnectionAborted));
    }
}
