//! The protocol between the library and `strongroom serve` (`src/client/protocol.rs`), and stand-ins for a service that
//! speak it.

use std::io::{Read, Result, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The version, and the number and the secret of an application.
pub const GREETING: usize = 25;

/// Sends a message behind its length.
pub fn send(mut stream: &UnixStream, message: &[u8]) -> Result<()> {
    stream.write_all(&[&(message.len() as u32).to_le_bytes(), message].concat())
}

pub fn receive(mut stream: &UnixStream) -> Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; u32::from_le_bytes(length) as usize];
    stream.read_exact(&mut message)?;
    Ok(message)
}

pub fn greeting(mut stream: &UnixStream) -> Result<Vec<u8>> {
    let mut greeting = vec![0; GREETING];
    stream.read_exact(&mut greeting)?;
    Ok(greeting)
}

/// Reads little-endian numbers and bytes behind their lengths.
pub struct Reader<'a>(pub &'a [u8]);

impl Reader<'_> {
    fn take(&mut self, length: usize) -> Vec<u8> {
        let (taken, rest) = self.0.split_at(length);
        self.0 = rest;
        taken.to_vec()
    }

    pub fn word(&mut self) -> u64 {
        u64::from_le_bytes(self.take(8).try_into().expect("eight bytes"))
    }

    fn count(&mut self) -> usize {
        u32::from_le_bytes(self.take(4).try_into().expect("four bytes")) as usize
    }

    fn bytes(&mut self) -> Vec<u8> {
        let length = self.count();
        self.take(length)
    }
}

/// A call, with the client's memory: its address, its length, and its content if the function reads it.
#[derive(Debug, PartialEq)]
pub struct Call {
    pub name: String,
    pub words: Vec<u64>,
    pub memory: Vec<(u64, usize, Option<Vec<u8>>)>,
}

impl Call {
    pub fn read(message: &[u8]) -> Call {
        let mut reader = Reader(message);
        let name = String::from_utf8(reader.bytes()).expect("a name");
        let words = (0..reader.count()).map(|_| reader.word()).collect();
        let memory = (0..reader.count()).map(|_| {
            let (address, is_read) = (reader.word(), reader.take(1) == [1]);
            let content = is_read.then(|| reader.bytes());
            (address, content.as_ref().map_or_else(|| reader.count(), Vec::len), content)
        });
        // An idempotency key and the request for a trailer are no memory of the program.
        let memory = memory.filter(|(address, ..)| *address < u64::MAX - 47).collect();
        Call { name, words, memory }
    }
}

/// The return value of a call, and what it wrote where.
pub fn results(answer: &[u8]) -> (u64, Vec<(u64, Vec<u8>)>) {
    let mut reader = Reader(answer);
    let code = reader.word();
    (code, (0..reader.count()).map(|_| (reader.word(), reader.bytes())).collect())
}

/// An answer with this return value, which writes these bytes to these places.
pub fn answer(code: u64, written: &[(u64, Vec<u8>)]) -> Vec<u8> {
    let mut answer = [&code.to_le_bytes()[..], &(written.len() as u32).to_le_bytes()].concat();
    for (address, bytes) in written {
        answer.extend(address.to_le_bytes());
        answer.extend((bytes.len() as u32).to_le_bytes());
        answer.extend(bytes);
    }
    answer
}

/// Passes what a stand-in gets on to a service. Returns what that answers.
pub fn passing(socket: PathBuf) -> impl FnMut(&[u8]) -> Vec<u8> + Send + 'static {
    let mut service = None;
    move |message| {
        if message.len() == GREETING && message[0] == 0x81 {
            // Before the last connection ends, and the application with it.
            let next = UnixStream::connect(&socket).expect("the service");
            (&next).write_all(message).expect("a greeting");
            let answer = greeting(&next).expect("a greeting");
            service = Some(next);
            return answer;
        }
        let service = service.as_ref().expect("a greeting comes first");
        send(service, message).and_then(|()| receive(service)).expect("an answer")
    }
}

/// Stands in for a service at this socket: `answer` gets the greetings and messages of all connections that say something.
pub fn stand_in(socket: &Path, answer: impl FnMut(&[u8]) -> Vec<u8> + Send + 'static) {
    let listener = UnixListener::bind(socket).expect("a socket");
    let answer = Arc::new(Mutex::new(answer));
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut stream, answer) = (stream.expect("a connection"), Arc::clone(&answer));
            let answer = move |message: &[u8]| answer.lock().expect("an answer")(message);
            std::thread::spawn(move || {
                // Connections that only look if there is a service say nothing.
                let Ok(theirs) = greeting(&stream) else { return };
                stream.write_all(&answer(&theirs)).expect("a greeting");
                while let Ok(message) = receive(&stream) {
                    // A program that ends does not wait.
                    if send(&stream, &answer(&message)).is_err() {
                        return;
                    }
                }
            });
        }
    });
}
