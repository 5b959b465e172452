//! Messages on the socket, each after its length: four bytes, the lowest first. `Incoming::message` reads them.

/// The most bytes that a message can have.
pub const LONGEST: usize = u32::MAX as usize;

/// How many bytes a message begins with: its length.
const HEAD: usize = 4;

/// Room for the length, before a message that is written.
pub fn begin() -> Vec<u8> {
    vec![0; HEAD]
}

/// Puts in the length of a message that is complete. `None` if it is too long.
pub fn end(mut message: Vec<u8>) -> Option<Vec<u8>> {
    let length = u32::try_from(message.len() - HEAD).ok()?;
    message[..HEAD].copy_from_slice(&length.to_le_bytes());
    Some(message)
}
