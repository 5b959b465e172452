//! CKA_UNIQUE_ID: 16 bytes, presented as text in the form of a UUID.
//!
//! Programs create many session keys whose ID is never read, so session objects keep the bytes and format them on
//! demand. Token objects store the text.

use super::{Object, Value};
use cryptoki_sys::CKA_UNIQUE_ID;
use std::borrow::Cow;

/// Formats a 16-byte ID as lower-case hexadecimal in the form of a UUID.
pub fn text(id: &[u8; 16]) -> [u8; 36] {
    const HEX_DIGITS: &[u8; 16] = b"0123456789abcdef";
    /// The offset in the UUID text of the two hex digits for each ID byte.
    const DIGIT_OFFSETS: [usize; 16] = [0, 2, 4, 6, 9, 11, 14, 16, 19, 21, 24, 26, 28, 30, 32, 34];
    let mut text = [b'-'; 36];
    for (byte, index) in id.iter().zip(DIGIT_OFFSETS) {
        text[index] = HEX_DIGITS[usize::from(byte >> 4)];
        text[index + 1] = HEX_DIGITS[usize::from(byte & 15)];
    }
    text
}

impl Object {
    /// Sets the CKA_UNIQUE_ID of a new object.
    pub fn set_unique_id(&mut self, id: [u8; 16]) {
        if self.is_token() {
            self.set(CKA_UNIQUE_ID, Value::Bytes(text(&id).to_vec()));
        } else {
            // Remove any CKA_UNIQUE_ID text, which a session object inherits if it was copied from a token object.
            self.take(CKA_UNIQUE_ID);
            self.id_in_memory = Some(id);
        }
    }

    /// Returns the raw 16-byte unique ID that [`Object::set_unique_id`] gave a session object, or `None` for a token
    /// object.
    pub fn id_in_memory(&self) -> Option<[u8; 16]> {
        self.id_in_memory
    }

    /// Returns CKA_UNIQUE_ID as text, or an empty value if the object has no ID yet.
    pub fn unique_id(&self) -> Cow<'_, [u8]> {
        match (self.get(CKA_UNIQUE_ID), &self.id_in_memory) {
            (None, Some(id)) => Cow::Owned(text(id).to_vec()),
            _ => Cow::Borrowed(self.bytes(CKA_UNIQUE_ID)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::rules;
    use cryptoki_sys::*;

    #[test]
    fn session_and_token_objects_format_the_id_alike() {
        let id = std::array::from_fn(|index| 0x11 * index as u8);
        let text = Value::Bytes(b"00112233-4455-6677-8899-aabbccddeeff".to_vec());
        let class = (CKA_CLASS, Value::Ulong(CKO_DATA));
        let mut in_file = Object::new(vec![class, (CKA_TOKEN, Value::Bool(true))]);
        in_file.set_unique_id(id);
        let mut copy = in_file.clone();
        copy.set(CKA_TOKEN, Value::Bool(false));
        copy.set_unique_id([0; 16]);
        assert_eq!(copy.unique_id(), &b"00000000-0000-0000-0000-000000000000"[..]);
        copy.set_unique_id(id);
        for object in [in_file, copy] {
            assert_eq!(rules::read(&object, CKA_UNIQUE_ID).as_ref(), Ok(&text));
            assert_eq!(Some(&*object.unique_id()), text.bytes());
        }
    }
}
