//! The protocol of our own library (`ffi::remote`). It carries each function and mechanism, and one application may have
//! several connections.

use super::callers::{Account, Caller};
use super::clients::Admitted;
use crate::crypto::guarded::heap;
use crate::crypto::random;
use crate::error::{Error, Result};
use crate::ffi::remote::answer;
use crate::session::application::{Application, Host};
use crate::token::{Token, marks, numbered};
use cryptoki_sys::{CK_RV, CKR_OK};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::io::{self, ErrorKind, Read, Write};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use strongroom_client::incoming::{Incoming, KEPT};
use strongroom_client::protocol::{
    self, CATCH_UP, CHANGED, KEEP_LOGIN, LOG_IN_AGAIN, Request, VERSION, Writer,
};
use strongroom_client::stream::Stream;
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
        let mut line = Line { application: &joined.application, client, kept: Vec::new(), has_login: false };
        let ended = line.answer(stream, most);
        let kept = line.kept;
        match joined.application.library().logged_in_users().is_empty() {
            // It logged out, and no child of it has this connection.
            true => forget(kept),
            // It comes back to the next service, or it closed all its descriptors. Or it was killed.
            false if !client.is_sent_away() => self.leave(kept),
            false => {}
        }
        ended
    }
}

/// The client at one connection.
struct Line<'a> {
    application: &'a Application<'static>,
    client: &'a Admitted<'a>,
    /// The files of the logins that are kept for it.
    kept: Vec<PathBuf>,
    /// The last call logged in, or gave a new password.
    has_login: bool,
}

impl Line<'_> {
    /// Answers calls until the client hangs up.
    fn answer(&mut self, stream: &mut Stream, most: usize) -> io::Result<()> {
        let (mut incoming, mut answers) = (Incoming::new(heap::room_for), Writer::default());
        while let Some(message) = incoming.message(&mut *stream, most)? {
            answers.begin();
            let (done, changed) = marks::of_changes(|| {
                let request = message.and_then(Request::read)?;
                let _turn = self.client.share().turn();
                Ok((request.name, self.carry_out(&request, &mut answers)?))
            });
            let (name, code) = match done {
                Ok(done) => done,
                Err(Error::HostMemory) => ("", answers.refuse(Error::HostMemory)),
                Err(_) => {
                    return Err(io::Error::new(ErrorKind::InvalidData, "a request that makes no sense"));
                }
            };
            self.has_login =
                code == CKR_OK && ["C_Login", "C_LoginUser", "C_SetPIN", "C_InitPIN"].contains(&name);
            self.client.counts().answered(name, code);
            answers.end();
            if !changed.is_empty() && self.client.caller().enrolled.is_some() {
                answers.put_before_last(&[&CHANGED[..], &changed].concat());
            }
            incoming.forget();
            // A client that sent two calls together waits for both answers, and is woken up once.
            if !incoming.has_message() || answers.written().len() > KEPT {
                stream.write_all(answers.written())?;
                answers.clear();
            }
        }
        Ok(())
    }

    fn carry_out(&mut self, request: &Request<'_>, answers: &mut Writer) -> Result<CK_RV> {
        let library = self.application.library();
        let word = |place: usize| request.words.get(place).copied().unwrap_or_default();
        let given = request.first_content().unwrap_or_default();
        let client = self.client.caller().enrolled.as_ref().map(|enrolled| &enrolled.client);
        let result = match request.name {
            KEEP_LOGIN if !self.has_login => Err(Error::UserNotLoggedIn),
            KEEP_LOGIN => library.keep_login(word(0), |token, login| match client {
                Some(client) => token.ticket(login, client).map(Some),
                None => {
                    let (secret, file) = token.keep_login(login)?;
                    self.kept.push(file);
                    Ok(Some(secret))
                }
            }),
            LOG_IN_AGAIN => {
                let most = self.client.login_time();
                let prove = |token: &Token| match client {
                    Some(client) => token.log_in_by_ticket(given, client, most),
                    None => token.log_in_again(given, most),
                };
                library.log_in_again(word(0), word(1), prove).map(|()| None)
            }
            CATCH_UP => library.token(word(0)).and_then(|token| token.catch_up(given)).map(|()| None),
            _ => return numbered::carry_out(request, || self.application.run(|| answer(request, answers))),
        };
        let result = match result {
            Ok(result) => result,
            Err(error) => return Ok(answers.refuse(error)),
        };
        answers.word(CKR_OK);
        answers.count(result.iter().count());
        if let Some(secret) = result {
            answers.word(0);
            answers.bytes(&secret);
        }
        Ok(CKR_OK)
    }
}
