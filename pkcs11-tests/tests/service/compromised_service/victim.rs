//! A client connected to a malicious mock service. It has its own copy of the module, and replays another client's
//! calls with that client's memory.

use super::memory::{read_bytes, write_bytes};
use super::outputs::{self, OutputBuffer, Outputs};
use cryptoki_sys::*;
use pkcs11_tests::native::{Call, GREETING_LENGTH, encode_response, start_mock_service};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Module, RW, call, module_path};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

/// The responses that the mock service will send to the next calls, and the last call that it answered from this queue.
#[derive(Default)]
struct ResponseScript {
    responses: VecDeque<Vec<u8>>,
    request: Option<Call>,
}

pub struct VictimClient {
    module: Module,
    script: Arc<Mutex<ResponseScript>>,
    /// A buffer that is never passed to any call. If it changes, a forged response has written to arbitrary memory.
    canary: Box<[u8; 32]>,
    _directory: tempfile::TempDir,
}

/// Functions whose first argument is a slot ID, not a session.
const SLOT_FUNCTIONS: [&str; 4] =
    ["C_GetTokenInfo", "C_GetMechanismList", "C_GetMechanismInfo", "C_InitToken"];

impl VictimClient {
    pub fn new() -> VictimClient {
        let directory = tempfile::tempdir().expect("a directory");
        let (library, socket) = (directory.path().join("library.so"), directory.path().join("socket"));
        let config = directory.path().join("config.toml");
        std::fs::copy(module_path(), &library).expect("a copy of the library");
        std::fs::write(&config, format!("[[slot]]\nservice = \"unix:{}\"\n", socket.display()))
            .expect("configuration");
        let script = Arc::new(Mutex::new(ResponseScript::default()));
        let shared = Arc::clone(&script);
        start_mock_service(&socket, move |message| {
            if message.len() == GREETING_LENGTH && message[0] == 0x81 {
                return message.iter().map(|byte| byte | 0x81).collect();
            }
            let (call, mut script) = (Call::read(message), shared.lock().expect("a script"));
            // Recognise the requests that the library sends on its own, to open a session or to keep a login across
            // reconnects. The mock lets them succeed without using up a scripted response.
            let own = match &*call.name {
                "C_OpenSession" => Some(call.words[4]),
                name if !name.starts_with("C_") => Some(0),
                _ => None,
            };
            match if own.is_some() { None } else { script.responses.pop_front() } {
                None => encode_response(
                    CKR_OK,
                    &own.map(|place| (place, vec![7; 8])).into_iter().collect::<Vec<_>>(),
                ),
                Some(response) => {
                    script.request = Some(call);
                    response
                }
            }
        });
        let module = Module::load_from(&library);
        module.initialize(&config).expect("C_Initialize");
        VictimClient { module, script, canary: Box::new([7; 32]), _directory: directory }
    }

    /// Signs twice, so that the library sends the second `C_SignInit` together with `C_Sign`. The mock's response to
    /// that `C_SignInit` tries to write the signature buffer. Returns the second `C_Sign`'s return code, and the
    /// buffer.
    pub fn sign_twice(&self) -> (CK_RV, [u8; 4]) {
        let (mut by, mut signature, mut length) = (mechanism(CKM_SHA256_HMAC), [7; 4], 4);
        let place = signature.as_mut_ptr();
        let good = encode_response(CKR_OK, &[]);
        let signed = encode_response(
            CKR_OK,
            &[(place as u64, vec![1; 4]), (&raw mut length as u64, vec![4, 0, 0, 0, 0, 0, 0, 0])],
        );
        let session = self.module.session(RW).expect("a session");
        self.script.lock().expect("a script").responses =
            [good, signed.clone(), signed.clone(), signed].into();
        assert_eq!(call!(self.module, C_SignInit, session, &mut by, 9), CKR_OK);
        assert_eq!(call!(self.module, C_Sign, session, place, 4, place, &mut length), CKR_OK);
        signature.fill(7);
        assert_eq!(call!(self.module, C_SignInit, session, &mut by, 9), CKR_OK);
        let code = call!(self.module, C_Sign, session, place, 4, place, &mut length);
        (code, signature)
    }

    /// Makes a call to which the mock sends the given response, and returns the call's return code.
    fn call_with_response(&self, name: &str, words: &[u64], response: Vec<u8>) -> CK_RV {
        type Function = unsafe extern "C" fn(u64, u64, u64, u64, u64, u64, u64, u64, u64, u64) -> CK_RV;
        let mut all = [0; 10];
        all[..words.len()].copy_from_slice(words);
        // Close all sessions first. Otherwise the library would send a request to recreate the session objects of
        // earlier calls, and that request would use up the scripted response.
        self.script.lock().expect("a script").responses.clear();
        assert_eq!(call!(self.module, C_CloseAllSessions, 0), CKR_OK);
        all[0] = if SLOT_FUNCTIONS.contains(&name) { 0 } else { self.module.session(RW).expect("a session") };
        self.script.lock().expect("a script").responses = [response].into();
        let [a, b, c, d, e, f, g, h, i, j] = all;
        // SAFETY: these are the arguments of a call that another client is making now. All are machine words, and a C
        // function ignores extra arguments.
        unsafe {
            let function = self.module.library.get::<Function>(name.as_bytes()).expect("a function");
            function(a, b, c, d, e, f, g, h, i, j)
        }
    }

    /// Replays a call with every forged response that could write outside its outputs. Returns a description of each
    /// violation.
    pub fn replay_with_forged_responses(&self, name: &str, words: &[u64]) -> Vec<String> {
        self.call_with_response(name, words, encode_response(CKR_FUNCTION_FAILED, &[]));
        let request = self.script.lock().expect("a script").request.take();
        let Some(request) = request else { return vec![format!("{name} did not reach the service")] };
        let outputs = outputs::outputs_of_call(name, words);
        let mut found = self.check_forged_writes(name, words, &request, &outputs);
        found.extend(self.check_forged_lengths(name, words, &outputs.buffers));
        found
    }

    fn check_forged_writes(
        &self,
        name: &str,
        words: &[u64],
        request: &Call,
        outputs: &Outputs,
    ) -> Vec<String> {
        let mut targets = vec![(self.canary.as_ptr() as u64, self.canary.len())];
        for (start, length, content) in &request.memory {
            targets.extend([(*start, *length), (start - 1, 1), (start + *length as u64, 1)]);
            // The buffer may hold a C structure, so also try to overwrite each 8-byte field separately: pointers,
            // lengths and types.
            let fields = if content.is_some() { length.min(&256) / 8 } else { 0 };
            targets.extend((0..fields).map(|field| (start + 8 * field as u64, 8)));
        }
        let before: Vec<_> =
            targets.iter().map(|(start, length)| (*start, read_bytes(*start, *length))).collect();
        let mut found = Vec::new();
        for (start, bytes) in &before {
            let forged = bytes.iter().map(|byte| !byte).collect();
            self.call_with_response(name, words, encode_response(CKR_OK, &[(*start, forged)]));
            for (start, bytes) in &before {
                let after = read_bytes(*start, bytes.len());
                let changed = (*start..).zip(bytes.iter().zip(&after)).filter(|(_, (old, new))| old != new);
                let wrong = changed.map(|(address, _)| address).find(|address| !outputs.contains(*address));
                found.extend(wrong.map(|address| format!("{name}{words:x?} altered {address:#x}")));
                if after != *bytes {
                    write_bytes(*start, bytes);
                }
            }
        }
        found
    }

    /// Checks that the client rejects a response whose item count exceeds the buffer's capacity, or the number of items
    /// actually sent. Returns a description of each violation.
    fn check_forged_lengths(&self, name: &str, words: &[u64], buffers: &[OutputBuffer]) -> Vec<String> {
        let items =
            |capacity: &OutputBuffer| (capacity.start, vec![0xaa; (capacity.count * capacity.size) as usize]);
        let length = |capacity: &OutputBuffer, more: u64| {
            Some((capacity.length?, (capacity.count + more).to_le_bytes().to_vec()))
        };
        let all = |capacity: &OutputBuffer| length(capacity, 0).into_iter().chain([items(capacity)]);
        let before: Vec<_> =
            buffers.iter().flat_map(all).map(|(at, all)| (at, read_bytes(at, all.len()))).collect();
        let mut found = Vec::new();
        let mut tried = |code, mut written: Vec<(u64, Vec<u8>)>, expected: bool| {
            written.retain(|(_, bytes)| !bytes.is_empty());
            let returned = self.call_with_response(name, words, encode_response(code, &written));
            before.iter().for_each(|(start, bytes)| write_bytes(*start, bytes));
            if (returned == code) != expected {
                found.push(format!("{name} returned {returned:#x} for {code:#x} with {written:x?}"));
            }
        };
        for (place, capacity) in buffers.iter().enumerate() {
            let others = || buffers.iter().enumerate().filter(|(other, _)| *other != place);
            let others = || others().flat_map(|(_, capacity)| all(capacity)).collect::<Vec<_>>();
            for code in capacity.codes {
                tried(*code, [others(), all(capacity).collect()].concat(), true);
                if let Some(length) = length(capacity, 1) {
                    tried(*code, [others(), vec![items(capacity), length]].concat(), false);
                }
                if capacity.count * capacity.size > 0 {
                    tried(*code, [others(), length(capacity, 0).into_iter().collect()].concat(), false);
                }
            }
        }
        found
    }
}
