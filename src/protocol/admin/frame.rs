//! Message framing: each message is prefixed with its length as a little-endian `u32`. `ReceiveBuffer::read_message`
//! reads such frames.

/// The maximum message length, in bytes.
pub const MAX_MESSAGE_LENGTH: usize = u32::MAX as usize;

/// The size of the length prefix, in bytes.
pub const PREFIX_LENGTH: usize = 4;

/// Starts a frame: returns a buffer with a placeholder for the length prefix.
pub fn begin() -> Vec<u8> {
    vec![0; PREFIX_LENGTH]
}

/// Fills in the length prefix of a complete message. Returns `None` if the message is too long.
pub fn end(mut message: Vec<u8>) -> Option<Vec<u8>> {
    let length = u32::try_from(message.len() - PREFIX_LENGTH).ok()?;
    message[..PREFIX_LENGTH].copy_from_slice(&length.to_le_bytes());
    Some(message)
}

/// Returns whether `bytes` begin with a whole frame.
#[inline]
pub fn is_complete(bytes: &[u8]) -> bool {
    announced_length(bytes).is_some_and(|length| bytes.len() - PREFIX_LENGTH >= length)
}

/// Returns the length of the message whose frame begins with `bytes`.
#[inline]
pub fn announced_length(bytes: &[u8]) -> Option<usize> {
    bytes.first_chunk().map(|prefix| u32::from_le_bytes(*prefix) as usize)
}
