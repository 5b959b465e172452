//! Executes the steps that create, modify, read and find objects, in the program under test.

use super::operations::fingerprint;
use super::program::Program;
use super::step::Step;
use cryptoki_sys::*;
use p256::ecdsa::VerifyingKey;
use pkcs11_tests::keys::{Attribute, P256, bytes, no, number, template, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Result, call, check};
use sha2::{Digest, Sha256};
use std::ptr::null_mut;

/// The attributes that steps can set, read and search by. In a step, `label` and `id` are written as text, and the
/// boolean attributes as 0 or 1.
const ATTRIBUTES: [(&str, CK_ATTRIBUTE_TYPE); 10] = [
    ("label", CKA_LABEL),
    ("id", CKA_ID),
    ("token", CKA_TOKEN),
    ("private", CKA_PRIVATE),
    ("sign", CKA_SIGN),
    ("encrypt", CKA_ENCRYPT),
    ("sensitive", CKA_SENSITIVE),
    ("extractable", CKA_EXTRACTABLE),
    ("destroyable", CKA_DESTROYABLE),
    ("always-authenticate", CKA_ALWAYS_AUTHENTICATE),
];

/// The attributes that record how a key was created. They reveal whether a client recreated a session key by a
/// different route after a restart.
const PROVENANCE_ATTRIBUTES: [CK_ATTRIBUTE_TYPE; 5] =
    [CKA_CLASS, CKA_LOCAL, CKA_ALWAYS_SENSITIVE, CKA_NEVER_EXTRACTABLE, CKA_KEY_GEN_MECHANISM];

/// Returns the template (class, key type and usage flags) for a secret key of this kind.
pub fn secret_key_template(kind: &str) -> Vec<Attribute> {
    let (key_type, usage): (_, &[_]) = match kind {
        "hmac" => (CKK_GENERIC_SECRET, &[CKA_SIGN, CKA_VERIFY]),
        "base" => (CKK_GENERIC_SECRET, &[CKA_DERIVE]),
        "wrapping" => (CKK_AES, &[CKA_WRAP, CKA_UNWRAP]),
        _ => (CKK_AES, &[CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY]),
    };
    let class = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, key_type)];
    class.into_iter().chain(usage.iter().copied().map(yes)).collect()
}

/// Returns the attributes that a step's arguments specify. A new key also gets its name in the test as its `CKA_ID`, so
/// that a `lookup` step can find it again.
fn parse_step_attributes(step: &Step) -> Vec<Attribute> {
    let template_attributes = ATTRIBUTES.iter().filter_map(|&(name, kind)| match step.get(name) {
        "" => None,
        "0" => Some(no(kind)),
        "1" => Some(yes(kind)),
        text => Some(bytes(kind, text.as_bytes())),
    });
    let is_key = step.has_argument("as") && step.get("kind") != "data";
    template_attributes.chain(is_key.then(|| bytes(CKA_ID, step.get("as").as_bytes()))).collect()
}

fn to_return_code<T>(result: Result<T>) -> CK_RV {
    result.err().unwrap_or(CKR_OK)
}

impl Program {
    pub fn execute_object_step(&mut self, step: &Step) -> Option<(CK_RV, String)> {
        let (module, session, key) = (self.module, self.handle(step, "session"), self.handle(step, "key"));
        let template_attributes = parse_step_attributes(step);
        let mut list = template(&template_attributes);
        let start = if step.get("template") == "null" { null_mut() } else { list.as_mut_ptr() };
        let count = list.len() as CK_ULONG;
        let code = match step.function() {
            "C_DestroyObject" => to_return_code(module.destroy(session, key)),
            "C_SetAttributeValue" => call!(module, C_SetAttributeValue, session, key, start, count),
            "C_GetAttributeValue" => return Some(self.read_attributes(session, key, step)),
            "C_GetObjectSize" => call!(module, C_GetObjectSize, session, key, &mut 0),
            "C_FindObjectsInit" => call!(module, C_FindObjectsInit, session, start, count),
            "C_FindObjectsFinal" => call!(module, C_FindObjectsFinal, session),
            "C_FindObjects" => {
                let (mut found, mut count) = (vec![0; step.numeric_argument("count")], 0);
                let capacity = found.len() as CK_ULONG;
                let code = call!(module, C_FindObjects, session, found.as_mut_ptr(), capacity, &mut count);
                return Some((code, self.format_object_names(&found[..count as usize])));
            }
            // A complete search, from `C_FindObjectsInit` to `C_FindObjectsFinal`.
            "search" => match module.find(session, &template_attributes) {
                Ok(found) => return Some((CKR_OK, self.format_object_names(&found))),
                Err(code) => code,
            },
            // Looks up the handle of a token key again after `C_Initialize` has invalidated the old handle.
            "lookup" => match module.find(session, &template_attributes) {
                Ok(found) => {
                    self.handles.extend(found.first().map(|handle| (step.get("as").to_owned(), *handle)));
                    return Some((CKR_OK, format!("found={}", found.len())));
                }
                Err(code) => code,
            },
            _ => {
                let made = self.create_object(step, &template_attributes)?;
                to_return_code(made.map(|handle| self.handles.insert(step.get("as").to_owned(), handle)))
            }
        };
        Some((code, String::new()))
    }

    /// Executes a step that creates an object, or returns `None` for any other step. Imported, unwrapped and derived
    /// keys have the same value in every compared slot; generated keys do not.
    fn create_object(
        &mut self,
        step: &Step,
        template_attributes: &[Attribute],
    ) -> Option<Result<CK_OBJECT_HANDLE>> {
        let (module, session, key) = (self.module, self.handle(step, "session"), self.handle(step, "key"));
        let secret =
            |more: &[Attribute]| [&secret_key_template(step.get("kind")), template_attributes, more].concat();
        let (value, length) = (bytes(CKA_VALUE, &Sha256::digest(step.get("as"))), number(CKA_VALUE_LEN, 32));
        Some(match step.function() {
            "C_CreateObject" if step.get("kind") == "data" => {
                module.create(session, &[template_attributes, &[number(CKA_CLASS, CKO_DATA), value]].concat())
            }
            "C_CreateObject" => module.create(session, &secret(&[value])),
            "C_GenerateKey" => module.generate(session, CKM_AES_KEY_GEN, &secret(&[length])),
            "C_GenerateKeyPair" => self.generate_pair(session, step),
            "C_DeriveKey" => module.derive(session, mechanism(CKM_HKDF_DERIVE), key, &secret(&[length])),
            "C_UnwrapKey" => module.unwrap(
                session,
                mechanism(CKM_AES_KEY_WRAP),
                key,
                &self.resolve_input_bytes(step, "data"),
                &secret(&[]),
            ),
            "C_CopyObject" => {
                if let Some(public) = self.public_keys.get(step.get("key")).copied() {
                    self.public_keys.insert(step.get("as").to_owned(), public);
                }
                let (mut list, mut copy) = (template(template_attributes), 0);
                let count = list.len() as CK_ULONG;
                check(call!(module, C_CopyObject, session, key, list.as_mut_ptr(), count, &mut copy))
                    .map(|()| copy)
            }
            _ => return None,
        })
    }

    /// Generates an EC key pair. The public key has the name of the private key, with `.public` appended.
    fn generate_pair(&mut self, session: CK_SESSION_HANDLE, step: &Step) -> Result<CK_OBJECT_HANDLE> {
        let name = format!("{}.public", step.get("as"));
        let mut public =
            parse_step_attributes(&step.without("always-authenticate").without("private").with("as", &name));
        public.push(bytes(CKA_EC_PARAMS, P256));
        let pair =
            self.module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &parse_step_attributes(step))?;
        self.handles.insert(name, pair.public);
        let point = self.module.attribute(session, pair.public, CKA_EC_POINT)?;
        let public = VerifyingKey::from_sec1_bytes(&point[2..]).expect("a point in an OCTET STRING");
        self.public_keys.insert(step.get("as").to_owned(), public);
        Ok(pair.private)
    }

    /// Reads the group of attributes that the step's `set` argument names. The outcome also records which attributes
    /// are sensitive or missing.
    fn read_attributes(&self, session: CK_ULONG, object: CK_ULONG, step: &Step) -> (CK_RV, String) {
        let kinds = match step.get("set") {
            "value" => vec![CKA_VALUE],
            "history" => PROVENANCE_ATTRIBUTES.to_vec(),
            "all" => ATTRIBUTES.map(|(_, kind)| kind).to_vec(),
            _ => vec![CKA_LABEL, CKA_TOKEN, CKA_PRIVATE],
        };
        let mut values = vec![[0u8; 32]; kinds.len()];
        let entry = |(kind, value): (&CK_ATTRIBUTE_TYPE, &mut [u8; 32])| CK_ATTRIBUTE {
            type_: *kind,
            pValue: if step.get("buffer") == "query" { null_mut() } else { value.as_mut_ptr().cast() },
            ulValueLen: if step.get("buffer") == "short" { 1 } else { 32 },
        };
        let mut list: Vec<_> = kinds.iter().zip(&mut values).map(entry).collect();
        let count = list.len() as CK_ULONG;
        let code = call!(self.module, C_GetAttributeValue, session, object, list.as_mut_ptr(), count);
        if matches!(code, CKR_SESSION_HANDLE_INVALID | CKR_OBJECT_HANDLE_INVALID) {
            return (code, String::new());
        }
        let describe =
            |(entry, value): (&CK_ATTRIBUTE, &[u8; 32])| match value.get(..entry.ulValueLen as usize) {
                Some(value) => format!("{:#x}={}", entry.type_, fingerprint(value)),
                None => format!("{:#x}=unavailable", entry.type_),
            };
        (code, list.iter().zip(&values).map(describe).collect::<Vec<_>>().join(" "))
    }

    /// Returns the test's names for these object handles, separated by spaces. Objects that no step created, such as
    /// profile objects, are named `x0`, `x1` and so on.
    fn format_object_names(&mut self, found: &[CK_OBJECT_HANDLE]) -> String {
        let mut name_of = |handle: &CK_OBJECT_HANDLE| {
            let known =
                self.handles.iter().filter(|(name, known)| *known == handle && !name.starts_with('s'));
            known.map(|(name, _)| name.clone()).max().unwrap_or_else(|| {
                let name = format!("x{}", self.handles.keys().filter(|name| name.starts_with('x')).count());
                self.handles.insert(name.clone(), *handle);
                name
            })
        };
        found.iter().map(&mut name_of).collect::<Vec<_>>().join(" ")
    }
}
