//! Finds, signs and verifies X.509 certificates and requests.

pub mod expiry;
pub mod file;
pub mod limits;
pub mod lookup;
pub mod request;
pub mod signer;
pub mod unsigned;
pub mod validity;
pub mod verify;

use strongroom_client::admin::Session;
use strongroom_model::token::Handle;
use strongroom_protocol::admin::report::Failure;

/// Returns the value of an attribute as bytes, or an empty vector if the object does not have the attribute.
pub fn bytes(session: &Session, object: Handle, attribute: u64) -> Result<Vec<u8>, Failure> {
    match session.attributes(object, [attribute])?.first() {
        Some(Ok(value)) => Ok(value.bytes().unwrap_or_default().to_vec()),
        _ => Ok(Vec::new()),
    }
}
