//! The hook through which the service has administrative requests executed. The service only carries their messages.

use crate::drain::ConnectionActivity;
use crate::{Caller, Server};
use std::io;
use strongroom_base::codec::{DecodeResult, Fields};
use strongroom_protocol::notice::Availability;
use strongroom_session::Library;
use strongroom_session::admin::LocalSession;
use strongroom_token::Token;

/// The connection on which a request has arrived.
pub struct ServiceConnection<'a> {
    pub server: &'static Server,
    pub caller: &'a Caller,
    /// The caller's own sessions and logins.
    pub library: &'static Library,
    /// The token of the connection's slot, restricted to the caller's users.
    pub token: &'static Token,
    pub session: &'a LocalSession,
    pub(crate) activity: &'a ConnectionActivity,
}

impl ServiceConnection<'_> {
    /// Whether the host refuses remote clients.
    pub fn is_host_too_stale(&self) -> bool {
        let notice = self.caller.enrolled.as_ref().map(|enrolled| self.server.notice(enrolled.slot));
        notice.is_some_and(|notice| notice.availability == Availability::Refusing)
    }

    /// Makes the current request the connection's last one. A revocation then does not cut off its report.
    pub fn close_after_response(&self) {
        self.activity.close_after_response();
    }
}

/// Sends one chunk to the client.
pub type ChunkWriter<'a> = &'a mut dyn FnMut(&[u8]) -> io::Result<()>;

pub trait Administration: Send + Sync {
    /// Serves one of the calls in [`strongroom_protocol::admin::envelope::ADMINISTRATIVE_CALLS`], and returns its encoded result.
    fn serve(
        &self,
        connection: &ServiceConnection<'_>,
        call: &str,
        arguments: &mut Fields<'_>,
        chunks: ChunkWriter<'_>,
    ) -> DecodeResult<Vec<u8>>;
}
