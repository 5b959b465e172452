//! The server side of Strongroom's native protocol (`remote` in the pkcs11 crate). It supports every function and
//! mechanism, and lets one application use several connections.

use super::callers::{Account, Caller};
use super::clients::Admitted;
use super::requests::Executor;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::io::{self, ErrorKind, Read, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use strongroom_base::error::{Error, Result};
use strongroom_client::protocol::{self, CHANGED, Request, VERSION, Writer};
use strongroom_client::transport::incoming::{Incoming, KEPT};
use strongroom_client::transport::stream::Stream;
use strongroom_crypto::guarded::heap;
use strongroom_crypto::random;
use strongroom_token::marks;
use strongroom_token::session::application::{Application, Host};
use subtle::ConstantTimeEq;

/// A PKCS#11 application shared by one or more connections. It lives until the last one closes.
struct Joined {
    application: Application<'static>,
    account: Account,
    name: protocol::Application,
}

/// How long a resumable login is kept after its client disconnected without logging out.
const LEFT: Duration = Duration::from_secs(24 * 60 * 60);
const MOST_LEFT: usize = 1000;

#[derive(Default)]
pub struct Applications {
    /// The applications that further connections may join, by id.
    all: Mutex<HashMap<u64, Weak<Joined>>>,
    /// The resumable logins of clients that disconnected without logging out, oldest first.
    left: Mutex<VecDeque<(Instant, PathBuf)>>,
}

/// Removes resumable login files. They cannot be decrypted without the clients' secrets.
fn forget(kept: impl IntoIterator<Item = PathBuf>) {
    kept.into_iter().for_each(|file| drop(std::fs::remove_file(file)));
}

fn number(name: &protocol::Application) -> u64 {
    name.first_chunk().map_or(0, |number| u64::from_le_bytes(*number))
}

impl Applications {
    /// Returns the application that a client names, or creates a new one. Joining requires the application's secret and
    /// the same account.
    fn find(
        &self,
        host: &'static Host,
        caller: &Caller,
        name: &protocol::Application,
    ) -> Result<Arc<Joined>> {
        static NUMBERS: AtomicU64 = AtomicU64::new(1);
        let mut all = self.all.lock();
        all.retain(|_, joined| joined.strong_count() > 0);
        let known = all.get(&number(name)).and_then(Weak::upgrade);
        if let Some(known) = known
            && known.account == caller.account
            && bool::from(known.name.ct_eq(name))
        {
            return Ok(known);
        }
        let mut name = [0; 24];
        random::fill(&mut name[8..])?;
        name[..8].copy_from_slice(&NUMBERS.fetch_add(1, Ordering::Relaxed).to_le_bytes());
        let application = caller.application(host)?;
        application.initialize()?;
        let joined = Arc::new(Joined { application, account: caller.account.clone(), name });
        all.insert(number(&name), Arc::downgrade(&joined));
        Ok(joined)
    }

    fn leave(&self, kept: Vec<PathBuf>) {
        let mut left = self.left.lock();
        left.extend(kept.into_iter().map(|file| (Instant::now(), file)));
        while left.len() > MOST_LEFT || left.front().is_some_and(|(since, _)| since.elapsed() > LEFT) {
            forget(left.pop_front().map(|(_, file)| file));
        }
    }

    /// Serves one connection, whose first byte has already been read, until the client disconnects. `max_length` limits
    /// a request, in bytes.
    pub fn serve(
        &self,
        host: &'static Host,
        stream: &mut Stream,
        client: &Admitted<'_>,
        most: usize,
    ) -> io::Result<()> {
        let mut name = [0; 24];
        stream.read_exact(&mut name)?;
        let joined =
            self.find(host, client.caller(), &name).map_err(|error| io::Error::other(error.name()))?;
        stream.write_all(&[&[VERSION][..], &joined.name].concat())?;
        client.is_answered_by(joined.application.library());
        let mut executor = Executor::new(&joined.application, client);
        let ended = answer_all(stream, &mut executor, client, most);
        match joined.application.library().logged_in_users().is_empty() {
            // The service is shutting down. Keep the logins, so that any process on this connection, such as a forked
            // child, can resume them after the restart.
            _ if client.is_sent_away() => {}
            // The client logged out, and none of its children has this connection.
            true => forget(executor.kept),
            // The client closed all its descriptors, or was killed.
            false => self.leave(executor.kept),
        }
        ended
    }
}

/// Handles requests until the client disconnects.
fn answer_all(
    stream: &mut Stream,
    executor: &mut Executor<'_>,
    client: &Admitted<'_>,
    most: usize,
) -> io::Result<()> {
    let (mut incoming, mut responses) = (Incoming::new(heap::room_for), Writer::default());
    while let Some(message) = incoming.message(&mut *stream, most)? {
        responses.begin();
        let (done, changed) = marks::of_changes(|| {
            let request = message.and_then(Request::read)?;
            let _turn = client.share().turn();
            Ok((request.name, executor.execute(&request, &mut responses)?))
        });
        let (name, code) = match done {
            Ok(done) => done,
            Err(Error::HostMemory) => ("", responses.refuse(Error::HostMemory)),
            Err(_) => return Err(io::Error::new(ErrorKind::InvalidData, "a malformed request")),
        };
        client.counts().answered(name, code);
        responses.end();
        if !changed.is_empty() && client.caller().enrolled.is_some() {
            responses.put_before_last(&[&CHANGED[..], &changed].concat());
        }
        incoming.forget();
        // Batch the responses to pipelined requests, so that the client is woken only once.
        if !incoming.has_message() || responses.written().len() > KEPT {
            stream.write_all(responses.written())?;
            responses.clear();
        }
    }
    Ok(())
}
