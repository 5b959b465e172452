//! The protocol of our own library (`ffi::remote`). It carries each function and mechanism, and one application may have
//! several connections.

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

/// An application, for as long as it has a connection.
struct Joined {
    application: Application<'static>,
    account: Account,
    name: protocol::Application,
}

/// How long a login is kept after its program disconnected without logging out, and how many such logins there are.
const LEFT: Duration = Duration::from_secs(24 * 60 * 60);
const MOST_LEFT: usize = 1000;

#[derive(Default)]
pub struct Applications {
    /// Those that further connections may join, by their numbers.
    all: Mutex<HashMap<u64, Weak<Joined>>>,
    /// The logins of programs that left without a word, the oldest first.
    left: Mutex<VecDeque<(Instant, PathBuf)>>,
}

/// Removes the files of logins. Without the programs' secrets, nobody opens them.
fn forget(kept: impl IntoIterator<Item = PathBuf>) {
    kept.into_iter().for_each(|file| drop(std::fs::remove_file(file)));
}

fn number(name: &protocol::Application) -> u64 {
    name.first_chunk().map_or(0, |number| u64::from_le_bytes(*number))
}

impl Applications {
    /// The application that a client names, or a new one: whoever joins has its secret and its account.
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

    /// Answers the calls of one connection, after its first byte, until the client hangs up. `most`: the longest request.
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
            // The service ends. Whoever still holds this connection, such as a forked child, comes back to the next one.
            _ if client.is_sent_away() => {}
            // The program logged out, and no child of it has this connection.
            true => forget(executor.kept),
            // It closed all its descriptors, or was killed.
            false => self.leave(executor.kept),
        }
        ended
    }
}

/// Answers requests until the client hangs up.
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
            Err(_) => return Err(io::Error::new(ErrorKind::InvalidData, "a request that makes no sense")),
        };
        client.counts().answered(name, code);
        responses.end();
        if !changed.is_empty() && client.caller().enrolled.is_some() {
            responses.put_before_last(&[&CHANGED[..], &changed].concat());
        }
        incoming.forget();
        // A client that sent two requests together waits for both responses, and is woken up once.
        if !incoming.has_message() || responses.written().len() > KEPT {
            stream.write_all(responses.written())?;
            responses.clear();
        }
    }
    Ok(())
}
