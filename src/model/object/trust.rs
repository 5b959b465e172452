//! Trust in a certificate, use by use (CKO_TRUST, PKCS#11 3.2 §4.7). NSS stores a user's choices in such objects.
//!
//! A program may accept a server because of a trust object. So one that everybody can see must come from an
//! officer, as CKA_TRUSTED does. A user's trust object counts for that user alone: it is private even if the
//! template does not say so, although the standard's default is public.

use super::template::Asker;
use super::{AttributeType, Object, Value};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};

const USES: [AttributeType; 7] = [
    CKA_TRUST_SERVER_AUTH,
    CKA_TRUST_CLIENT_AUTH,
    CKA_TRUST_CODE_SIGNING,
    CKA_TRUST_EMAIL_PROTECTION,
    CKA_TRUST_IPSEC_IKE,
    CKA_TRUST_TIME_STAMPING,
    CKA_TRUST_OCSP_SIGNING,
];

const UNKNOWN: u64 = CKT_TRUST_UNKNOWN as u64;
const DISTRUST: u64 = CKT_NOT_TRUSTED as u64;
/// The greatest CK_TRUST.
const LAST: u64 = CKT_TRUST_MUST_VERIFY_TRUST as u64;

/// Sets CKA_PRIVATE if the template leaves it out.
pub fn fill(object: &mut Object, asker: Asker) {
    if object.get(CKA_PRIVATE).is_none() && object.is_token() && asker != Asker::Officer {
        object.set(CKA_PRIVATE, Value::Bool(true));
    }
}

/// `AttributeValueInvalid` if a value is no CK_TRUST. `TemplateIncomplete` for trust in a certificate that no hash
/// identifies. `AttributeReadOnly` if a user makes a trust object that everybody can see.
pub fn check(object: &Object, asker: Asker) -> Result<()> {
    let said = USES.map(|kind| object.number(kind).unwrap_or(UNKNOWN));
    if said.iter().any(|trust| *trust > LAST) {
        return Err(Error::AttributeValueInvalid);
    }
    let doubts = said.iter().all(|trust| matches!(*trust, UNKNOWN | DISTRUST));
    if !doubts && object.bytes(CKA_HASH_OF_CERTIFICATE).is_empty() {
        return Err(Error::TemplateIncomplete);
    }
    if object.is_token() && !object.is_private() && asker != Asker::Officer {
        return Err(Error::AttributeReadOnly.because("trust that everybody sees is an officer's to give"));
    }
    Ok(())
}
