//! Finds the trusted keys for `strongroom doctor`, which has no login, and says what each risks.

use super::trusted::trust_index_term;
use crate::records::client;
use crate::records::marks::Mark;
use crate::records::object::list_index_scopes;
use crate::{Access, Token};
use cryptoki_sys::*;
use std::collections::{BTreeMap, BTreeSet};
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::exposure::{self, TrustRisk};
use strongroom_model::object::{Object, Value, search, version};
use strongroom_store::{RecordKind, Store};

pub struct TrustedKey {
    /// Empty for a private object.
    pub label: String,
    pub id: String,
    pub risks: Vec<TrustRisk>,
}

impl Token {
    pub fn find_trusted_keys(&self) -> Result<Vec<TrustedKey>> {
        let anonymous = Access { login: None, write: false, session: 0 };
        let store = self.refresh_and_get_store()?;
        let mut scopes = list_index_scopes(&*store)?;
        let mut found = Vec::new();
        for class in [CKO_PUBLIC_KEY, CKO_SECRET_KEY] {
            for handle in self
                .find(anonymous, &vec![(CKA_CLASS, Value::Ulong(class)), (CKA_TRUSTED, Value::Bool(true))])?
            {
                let (_, key) = self.resolve_to_describe(anonymous, handle)?;
                let risks = if class == CKO_PUBLIC_KEY {
                    // Unlike CKA_LOCAL, the index also shows the private key of a public key that was imported.
                    let is_local =
                        Value::Bool(key.flag(CKA_WRAP) && has_private_key(&store, &scopes, key.object())?);
                    let attribute =
                        |kind| if kind == CKA_LOCAL { Some(&is_local) } else { key.object().get(kind) };
                    exposure::assess(|kind| attribute(kind).cloned()).trust_risks
                } else {
                    exposure::assess_key(&key).trust_risks
                };
                let label = String::from_utf8_lossy(key.object().bytes(CKA_LABEL)).into_owned();
                found.push(TrustedKey { label, id: key.id().into_owned(), risks });
            }
        }
        scopes.retain(|scope| *scope != Id::NONE);
        for id in find_private_trusted_keys(&store, &scopes)? {
            let risks = exposure::assess(|_| None).trust_risks;
            found.push(TrustedKey { label: String::new(), id: id.to_string(), risks });
        }
        Ok(found)
    }
}

/// When its owner rewrites a key, the trust moves from the index into the encrypted record. Only its mark then shows it, which
/// releases before 0.6.0 did not write.
fn find_private_trusted_keys(store: &Store, owners: &[Id]) -> Result<BTreeSet<Id>> {
    let find = |term| store.find_ids(RecordKind::Object, owners, &[term]);
    let mut trusted = BTreeSet::from_iter(find(trust_index_term(true))?);
    let marks = BTreeMap::from_iter(client::load_logout_counters(store)?);
    for id in find((CKA_CLASS, CKO_SECRET_KEY.to_le_bytes().to_vec()))? {
        let is_on = |mark: Mark<'_>| marks.get(&mark.subject()).is_some_and(|value| value % 2 == 1);
        if is_on(Mark::TrustedById(id)) && !is_on(Mark::Distrust(id)) {
            trusted.insert(id);
        }
    }
    Ok(trusted)
}

fn has_private_key(store: &Store, scopes: &[Id], public: &Object) -> Result<bool> {
    let kind = version::pair_identifying_attribute(public.key_type());
    let wanted =
        vec![(CKA_CLASS, Value::Ulong(CKO_PRIVATE_KEY)), (kind, Value::Bytes(public.bytes(kind).to_vec()))];
    let terms = search::search_terms_for_template(&wanted);
    // The index does not link the halves of the other key types, and those wrap nothing.
    Ok(terms.len() == wanted.len() && !store.find_ids(RecordKind::Object, scopes, &terms)?.is_empty())
}
