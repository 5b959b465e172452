//! The file format of a recorded conversation between a client library and a service: a `>` line for each request, and
//! a `<` line for its response.

use pkcs11_tests::conversation::native::decode_result;
use pkcs11_tests::native::{Call, GREETING_LENGTH, Reader, decode_response};

/// A request and its response, without their length prefixes. The first exchange of a conversation is the protocol
/// handshake.
pub type Exchange = (Vec<u8>, Vec<u8>);

pub fn format_conversation(pairs: &[Exchange]) -> String {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let pair = |(message, response): &Exchange| {
        let name =
            if message.len() == GREETING_LENGTH { "the greetings".into() } else { Call::read(message).name };
        format!("{name}\n> {}\n< {}\n", hex(message), hex(response))
    };
    pairs.iter().map(pair).collect()
}

pub fn parse_conversation(text: &str) -> Vec<Exchange> {
    let bytes = |hex: &str| -> Vec<u8> {
        let byte = |start| u8::from_str_radix(&hex[start..start + 2], 16).expect("hex");
        (0..hex.len()).step_by(2).map(byte).collect()
    };
    let side = |mark| text.lines().filter_map(move |line| line.strip_prefix(mark)).map(bytes);
    side("> ").zip(side("< ")).collect()
}

/// Returns the positions of two arguments of the named PKCS#11 function: the object handle that it takes, and the
/// pointer through which it returns new handles. Each is `None` if there is no such argument.
fn handle_argument_indexes(name: &str) -> (Option<usize>, Option<usize>) {
    match name {
        "C_SignInit" | "C_VerifyInit" | "C_EncryptInit" | "C_DecryptInit" => (Some(2), None),
        "C_GetAttributeValue" | "C_DestroyObject" => (Some(1), None),
        "C_OpenSession" => (None, Some(4)),
        "C_CreateObject" => (None, Some(3)),
        "C_GenerateKey" => (None, Some(4)),
        // The output of `C_GenerateRandom` is treated like a returned handle, because it also differs between runs and
        // cannot be compared.
        "C_FindObjects" | "C_GenerateRandom" => (None, Some(1)),
        _ => (None, None),
    }
}

/// Asserts that the live trailer has the recorded state of operations, and a sealed copy of the same objects. The copies
/// themselves are opaque to a client.
fn assert_trailers_match(call: &Call, old: &[u8], new: &[u8]) {
    let [old, new] = [old, new].map(|response| {
        let result = decode_result(response);
        let sealed = result["sealed"].as_array().into_iter().flatten();
        let sealed = sealed.map(|one| (one["handle"].clone(), one["private"].clone(), one["copy"] != "0x"));
        (result["operations"].clone(), sealed.collect::<Vec<_>>())
    });
    assert_eq!(new, old, "{call:?}");
}

/// Maps the handles in a recording to those that the live service returned.
#[derive(Default)]
pub struct HandleMap(Vec<(bool, u64, u64)>);

impl HandleMap {
    fn live_handle(&self, is_session: bool, old: u64) -> u64 {
        let found = self.0.iter().rev().find(|known| (known.0, known.1) == (is_session, old));
        found.map_or(old, |known| known.2)
    }

    /// Returns the request with its recorded handles replaced by the live ones.
    pub fn translate_request_handles(&self, message: &[u8]) -> Vec<u8> {
        let (call, mut message) = (Call::read(message), message.to_vec());
        let has_session = !matches!(&call.name[..], "C_InitToken" | "C_OpenSession");
        let session = has_session.then_some((0, true));
        for (index, is_session) in
            session.into_iter().chain(handle_argument_indexes(&call.name).0.map(|index| (index, false)))
        {
            let start = 4 + call.name.len() + 4 + 8 * index;
            let live_handle = self.live_handle(is_session, call.words[index]);
            message[start..start + 8].copy_from_slice(&live_handle.to_le_bytes());
        }
        message
    }

    /// Asserts that the recorded response and the live response are equal except for their handles, and records the
    /// mapping between those handles.
    pub fn assert_responses_match(&mut self, message: &[u8], old: &[u8], new: &[u8]) {
        let call = Call::read(message);
        assert_trailers_match(&call, old, new);
        let ((old_code, old), (code, new)) = (decode_response(old), decode_response(new));
        assert_eq!((code, new.len()), (old_code, old.len()), "{call:?}");
        // The secret that restores a login is random, and opaque to a client.
        if call.name == "keep login" {
            return;
        }
        let output_address =
            handle_argument_indexes(&call.name).1.map(|output_address| call.words[output_address]);
        for ((old_address, old), (address, new)) in old.iter().zip(&new) {
            assert_eq!((address, new.len()), (old_address, old.len()), "{call:?}");
            if Some(*address) != output_address {
                assert_eq!(new, old, "{call:?}");
                continue;
            }
            let words =
                |bytes: &[u8]| bytes.chunks(8).map(|word| Reader(word).read_u64()).collect::<Vec<_>>();
            let is_session = call.name == "C_OpenSession";
            self.0.extend(words(old).into_iter().zip(words(new)).map(|(old, new)| (is_session, old, new)));
        }
    }
}
