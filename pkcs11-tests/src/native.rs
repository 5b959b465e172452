//! A test implementation of the protocol between the library and `strongroom serve` (`src/protocol/native.rs`), and
//! mock services that speak it.

use std::io::{Read, Result, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// The length of the first message on a connection to the service: the protocol version, then the ID and secret that
/// identify the client process.
pub const GREETING_LENGTH: usize = 25;

/// Sends a length-prefixed message.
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
    let mut greeting = vec![0; GREETING_LENGTH];
    stream.read_exact(&mut greeting)?;
    Ok(greeting)
}

/// Reads little-endian integers and length-prefixed byte strings.
pub struct Reader<'a>(pub &'a [u8]);

impl Reader<'_> {
    pub(crate) fn take(&mut self, length: usize) -> Vec<u8> {
        let (taken, rest) = self.0.split_at(length);
        self.0 = rest;
        taken.to_vec()
    }

    pub fn read_u64(&mut self) -> u64 {
        u64::from_le_bytes(self.take(8).try_into().expect("eight bytes"))
    }

    pub fn read_count(&mut self) -> usize {
        u32::from_le_bytes(self.take(4).try_into().expect("four bytes")) as usize
    }

    pub fn bytes(&mut self) -> Vec<u8> {
        let length = self.read_count();
        self.take(length)
    }
}

/// A decoded PKCS#11 call from the library to the service. `words` are its integer and pointer arguments. `memory`
/// lists the client's buffers: address, length and, for an input buffer, content.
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
        let words = (0..reader.read_count()).map(|_| reader.read_u64()).collect();
        let memory = (0..reader.read_count()).map(|_| {
            let (address, is_read) = (reader.read_u64(), reader.take(1) == [1]);
            let content = is_read.then(|| reader.bytes());
            (address, content.as_ref().map_or_else(|| reader.read_count(), Vec::len), content)
        });
        // Skips the entries with reserved addresses at the top of the address space. They carry protocol metadata, such
        // as the idempotency key, and are not the caller's buffers.
        let memory = memory.filter(|(address, ..)| *address < u64::MAX - 63).collect();
        Call { name, words, memory }
    }
}

/// Decodes a response into its return value and its writes to client memory (address and bytes).
pub fn decode_response(response: &[u8]) -> (u64, Vec<(u64, Vec<u8>)>) {
    let mut reader = Reader(response);
    let code = reader.read_u64();
    (code, (0..reader.read_count()).map(|_| (reader.read_u64(), reader.bytes())).collect())
}

/// Encodes a response with this return value and these writes to client memory.
pub fn encode_response(code: u64, written: &[(u64, Vec<u8>)]) -> Vec<u8> {
    let mut response = [&code.to_le_bytes()[..], &(written.len() as u32).to_le_bytes()].concat();
    for (address, bytes) in written {
        response.extend(address.to_le_bytes());
        response.extend((bytes.len() as u32).to_le_bytes());
        response.extend(bytes);
    }
    response
}

/// Returns a handler for a mock service that forwards each message to the real service and returns its response.
pub fn forward_to(socket: PathBuf) -> impl FnMut(&[u8]) -> Vec<u8> + Send + 'static {
    let mut service = None;
    move |message| {
        if message.len() == GREETING_LENGTH && message[0] == 0x81 {
            // Opens the new connection before dropping the old one. The service discards a client's sessions when its
            // last connection closes.
            let next = UnixStream::connect(&socket).expect("the service");
            (&next).write_all(message).expect("a greeting");
            let response = greeting(&next).expect("a greeting");
            service = Some(next);
            return response;
        }
        let service = service.as_ref().expect("a greeting comes first");
        send(service, message).and_then(|()| receive(service)).expect("the service's response")
    }
}

/// Starts a mock service on `socket`. `handler` receives the greetings and messages of all connections, and returns the
/// responses.
pub fn start_mock_service(socket: &Path, handler: impl FnMut(&[u8]) -> Vec<u8> + Send + 'static) {
    let listener = UnixListener::bind(socket).expect("a socket");
    let handler = Arc::new(Mutex::new(handler));
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut stream, handler) = (stream.expect("a connection"), Arc::clone(&handler));
            let handler = move |message: &[u8]| handler.lock().expect("lock the handler")(message);
            std::thread::spawn(move || {
                // Connections that only probe for the service send nothing.
                let Ok(client_greeting) = greeting(&stream) else { return };
                stream.write_all(&handler(&client_greeting)).expect("a greeting");
                while let Ok(message) = receive(&stream) {
                    // An exiting application does not wait for the response.
                    if send(&stream, &handler(&message)).is_err() {
                        return;
                    }
                }
            });
        }
    });
}
