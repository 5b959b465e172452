//! Selects the attributes that a remote client may receive before its program asks for them (docs/specification/protocol.md,
//! "Prefetching"). No secret value may leave the service this way, even if the caller is allowed to read it.

use crate::records::object::DecryptedObject;
use crate::{Access, Token};
use cryptoki_sys::*;
use strongroom_base::error::Error;
use strongroom_model::mechanism::Key;
use strongroom_model::object::attribute::{
    AttributeShape, CKA_STRONGROOM_GIVEN_BY, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_SHARED_WITH,
    KNOWN_ATTRIBUTES,
};
use strongroom_model::object::{AttributeType, Object, Value, rules};
use strongroom_model::token::Handle;
use strongroom_protocol::native::MessageWriter;
use strongroom_protocol::prefetch::{MAX_BATCH_LENGTH, MAX_OBJECTS, MAX_VALUE_LENGTH, PrefetchedAttribute};

impl Token {
    /// Returns the encoded attributes of the first of these objects, as many as the limits of a prefetch allow. Session
    /// objects are left out, and so are objects that the caller cannot read.
    pub fn prefetch(&self, access: Access<'_>, handles: &[Handle]) -> Vec<(Handle, MessageWriter)> {
        let (mut objects, mut encoded_length, mut decrypted_length) = (Vec::new(), 0, 0);
        for &handle in handles.iter().take(MAX_OBJECTS) {
            let Ok((found, key)) = self.resolve_to_describe(access, handle) else { continue };
            if !key.is_token() {
                continue;
            }
            let encoded = self.encode_prefetched_object(access, found.as_ref(), &key);
            encoded_length += encoded.written().len();
            if encoded_length > MAX_BATCH_LENGTH {
                break;
            }
            objects.push((handle, encoded));
            // Withheld values add nothing to the response, but decrypting them takes time.
            decrypted_length +=
                key.object().attributes().iter().map(|(_, value)| length_of(value)).sum::<usize>();
            if decrypted_length > MAX_BATCH_LENGTH {
                break;
            }
        }
        objects
    }

    fn encode_prefetched_object(
        &self,
        access: Access<'_>,
        found: Option<&DecryptedObject>,
        key: &Key,
    ) -> MessageWriter {
        let (object, mut encoded) = (key.object(), MessageWriter::default());
        for &(kind, _, shape) in KNOWN_ATTRIBUTES {
            let result = match is_withheld(object, kind, shape) {
                true => rules::check_readable(object, kind).map(|()| None),
                false => self.read_attribute(access, found, key, kind).map(|value| Some(value.to_c())),
            };
            let attribute = match &result {
                Ok(Some(bytes)) => PrefetchedAttribute::Value(bytes),
                Err(error) if *error == Error::AttributeTypeInvalid => continue,
                Err(error) if *error == Error::AttributeSensitive => PrefetchedAttribute::Sensitive,
                Ok(None) | Err(_) => PrefetchedAttribute::Withheld,
            };
            attribute.write(kind, &mut encoded);
        }
        encoded
    }
}

/// Returns whether the client gets an attribute's value only when its program asks for it.
fn is_withheld(object: &Object, kind: AttributeType, shape: AttributeShape) -> bool {
    let length = object.get(kind).map_or(0, length_of);
    let may_be_secret = match (shape, object.class()) {
        (AttributeShape::Secret, CKO_CERTIFICATE | CKO_PUBLIC_KEY) => false,
        (AttributeShape::Secret, CKO_DATA) => object.is_private(),
        (AttributeShape::Secret, _) => true,
        // A nested template can contain a secret value.
        (AttributeShape::Template, _) => length > 0,
        (_, class) => kind == CKA_CHECK_VALUE && class == CKO_SECRET_KEY,
    };
    // Each of these costs a lookup of user names, and few programs read them.
    let names_users =
        matches!(kind, CKA_STRONGROOM_OWNER | CKA_STRONGROOM_SHARED_WITH | CKA_STRONGROOM_GIVEN_BY);
    may_be_secret || names_users || length > MAX_VALUE_LENGTH
}

/// Returns the length of a value in bytes, including nested values. Booleans, numbers and dates count as empty.
fn length_of(value: &Value) -> usize {
    match value {
        Value::Template(inner) => {
            inner.iter().map(|(_, value)| size_of::<CK_ATTRIBUTE>() + length_of(value)).sum()
        }
        Value::Mechanisms(list) => size_of_val(&list[..]),
        _ => value.bytes().map_or(0, <[u8]>::len),
    }
}
