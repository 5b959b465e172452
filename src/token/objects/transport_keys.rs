//! Finds the transport keys of earlier releases for `strongroom doctor`, which has no login.
//!
//! A private key cannot be decrypted then. So the public keys are examined, and the blind index gives the private keys
//! that have the same modulus, copies included.

use super::profile::list_scopes_with_private_keys;
use crate::{Access, Token};
use cryptoki_sys::*;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::object::{Value, search, transport};
use strongroom_store::RecordKind;

/// A private key that looks like a transport key, but unwraps after its end date too.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct UnmarkedTransportKey {
    /// The label of its public key.
    pub label: String,
    pub id: Id,
    /// Whether it may also unwrap with RSA-OAEP what was wrapped for it with RSA-AES.
    pub allows_oaep: bool,
}

impl Token {
    pub fn find_unmarked_transport_keys(&self) -> Result<Vec<UnmarkedTransportKey>> {
        let anonymous = Access { login: None, write: false, session: 0 };
        let store = self.refresh_and_get_store()?;
        let scopes = list_scopes_with_private_keys(&store)?;
        let wanted = vec![
            (CKA_CLASS, Value::Ulong(CKO_PUBLIC_KEY)),
            (CKA_KEY_TYPE, Value::Ulong(CKK_RSA)),
            (CKA_ENCRYPT, Value::Bool(false)),
            (CKA_VERIFY, Value::Bool(false)),
        ];
        let mut found = Vec::new();
        for handle in self.find(anonymous, &wanted)? {
            let (_, public) = self.resolve_to_describe(anonymous, handle)?;
            let public = public.object();
            if !transport::resembles_unmarked_key(public) {
                continue;
            }
            let terms = search::search_terms_for_template(&vec![
                (CKA_CLASS, Value::Ulong(CKO_PRIVATE_KEY)),
                (CKA_MODULUS, Value::Bytes(public.bytes(CKA_MODULUS).to_vec())),
            ]);
            for id in store.find_ids(RecordKind::Object, &scopes, &terms)? {
                let label = String::from_utf8_lossy(public.bytes(CKA_LABEL)).into_owned();
                found.push(UnmarkedTransportKey {
                    label,
                    id,
                    allows_oaep: public.get(CKA_ALLOWED_MECHANISMS).is_none(),
                });
            }
        }
        found.sort();
        found.dedup();
        Ok(found)
    }

    /// Counts the RSA public keys with CKA_PRIVATE, which [`Token::find_unmarked_transport_keys`] cannot examine.
    pub fn count_private_rsa_public_keys(&self) -> Result<usize> {
        let store = self.refresh_and_get_store()?;
        let mut scopes = list_scopes_with_private_keys(&store)?;
        scopes.retain(|scope| *scope != Id::NONE);
        let wanted = vec![(CKA_CLASS, Value::Ulong(CKO_PUBLIC_KEY)), (CKA_KEY_TYPE, Value::Ulong(CKK_RSA))];
        Ok(store.find_ids(RecordKind::Object, &scopes, &search::search_terms_for_template(&wanted))?.len())
    }
}
