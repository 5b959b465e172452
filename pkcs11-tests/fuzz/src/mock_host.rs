//! A mock host on a Unix socket in the scratch directory. It answers requests from a script.

use crate::fixture::scratch_directory;
use crate::{admin, frame, read_frame};
use cryptoki_sys::{CKF_ENCRYPT, CKF_SIGN, CKR_OK};
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::{Arc, LazyLock, Mutex};
use strongroom_base::error::Code;
use strongroom_model::config::{Address, RemoteSlot};
use strongroom_protocol::admin::ADMIN_PROTOCOL_BYTE;
use strongroom_protocol::native::{CHANGE_NOTICE, MemoryRegion, MessageWriter, Request, VERSION};
use strongroom_protocol::response::{OperationStatus, Response, Trailer, TrailerObject};

#[derive(Default)]
pub struct Script {
    /// The responses to send. After the last one, native calls succeed and administration calls fail.
    ///
    /// The client's addresses differ from run to run. So in a native response, an address below 2^32 means one of the
    /// request's memory regions: the upper 16 bits are its index, and the lower ones a signed offset.
    pub responses: VecDeque<Vec<u8>>,
    /// The requests that were received, and the responses to them.
    pub requests: Vec<Vec<u8>>,
    pub sent: Vec<Vec<u8>>,
}

/// The script for new connections. A late request on a connection of an earlier input cannot consume it.
static SCRIPT: LazyLock<Mutex<Arc<Mutex<Script>>>> = LazyLock::new(Mutex::default);

pub static SOCKET: LazyLock<PathBuf> = LazyLock::new(|| {
    let path = scratch_directory().join("socket");
    let listener = UnixListener::bind(&path).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let script = Arc::clone(&SCRIPT.lock().unwrap());
            std::thread::spawn(move || serve(stream.unwrap(), &script));
        }
    });
    path
});

/// Runs a client against the host, and returns the script with what was recorded.
pub fn play(script: Script, client: impl FnOnce(&RemoteSlot)) -> Script {
    let script = Arc::new(Mutex::new(script));
    *SCRIPT.lock().unwrap() = Arc::clone(&script);
    let service = vec![Address::Unix(SOCKET.clone())];
    client(&RemoteSlot {
        id: 0,
        service,
        account: None,
        identity: None,
        service_slot: 0,
        prefetch: None,
        removable: false,
        discovery: true,
    });
    std::mem::take(&mut script.lock().unwrap())
}

fn serve(mut stream: UnixStream, script: &Mutex<Script>) -> Option<()> {
    let mut first = [0];
    stream.read_exact(&mut first).ok()?;
    let is_admin = first == [ADMIN_PROTOCOL_BYTE];
    if is_admin {
        stream.write_all(&first).ok()?;
        read_frame(&stream)?;
        stream.write_all(&frame(&admin::encode(&[("value", &(1_usize << 20))]))).ok()?;
    } else {
        stream.read_exact(&mut [0; 24]).ok()?;
        stream.write_all(&[VERSION; 25]).ok()?;
    }
    loop {
        let request = read_frame(&stream)?;
        let mut script = script.lock().unwrap();
        let mut frames = Vec::new();
        while let Some(notice) = script.responses.pop_front_if(|next| next.starts_with(&CHANGE_NOTICE)) {
            frames.extend(frame(&notice));
        }
        let scripted = script.responses.pop_front();
        let response = if is_admin {
            let reasons = vec![(Code::FunctionFailed, "a reason".to_owned())];
            let failure = || admin::encode(&[("error", &Code::FunctionFailed), ("reasons", &reasons)]);
            let response = scripted.unwrap_or_else(failure);
            frames.extend(frame(&response));
            response
        } else {
            let request = Request::read(&request).expect("the client sends well-formed requests");
            let response = scripted.unwrap_or_else(|| success(&request));
            frames.extend(frame(&relocate(&response, &request.memory)));
            response
        };
        script.requests.push(request);
        script.sent.push(response);
        drop(script);
        stream.write_all(&frames).ok()?;
    }
}

/// Builds a response that fills every output, and sets every count and handle to 1.
fn success(request: &Request<'_>) -> Vec<u8> {
    let is_input = |address| request.memory.iter().any(|one| one.address == address && one.content.is_some());
    let is_output = |one: &MemoryRegion<'_>| {
        one.content.is_none() && (one.length == 8 || one.length > 1 && !is_input(one.address))
    };
    let outputs: Vec<_> = (0..).zip(request.memory.iter()).filter(|(_, region)| is_output(region)).collect();
    let mut response = MessageWriter::default();
    response.word(CKR_OK);
    response.count(outputs.len());
    for (index, region) in outputs {
        let mut bytes = vec![0; region.length.min(256)];
        bytes[0] = 1;
        response.word(index << 16);
        response.bytes(&bytes);
    }
    let continues = request.name.ends_with("Init") || request.name.ends_with("Update");
    let active = if continues { CKF_SIGN | CKF_ENCRYPT } else { 0 };
    let object = TrailerObject { handle: 1, is_private: true, sealed: b"sealed" };
    Trailer {
        status: Some(OperationStatus { active, ..OperationStatus::default() }),
        objects: (request.name == "C_GenerateKey").then_some(object).into_iter().collect(),
        reasons: (request.name == "C_Login")
            .then_some((Code::PinIncorrect, "a reason"))
            .into_iter()
            .collect(),
        ..Trailer::default()
    }
    .write(&mut response);
    response.written().to_vec()
}

/// Translates the addresses in a scripted response. A malformed response stays as it is.
fn relocate(message: &[u8], regions: &[MemoryRegion<'_>]) -> Vec<u8> {
    let Ok(response) = Response::parse(message) else { return message.to_vec() };
    let mut relocated = MessageWriter::default();
    relocated.word(response.code);
    relocated.count(response.output().count());
    for (address, bytes) in response.output() {
        let region = regions.get((address >> 16) as usize);
        relocated
            .word(region.map_or(address, |one| one.address.wrapping_add_signed((address as i16).into())));
        relocated.bytes(bytes);
    }
    relocated.raw(&message[response.body.len()..]);
    relocated.written().to_vec()
}
