//! One interface to the calls that take a template, and its implementations for C calls and typed calls.

use cryptoki_sys::*;
use pkcs11_tests::keys::{self, Attribute};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Module, PIN, Result, call, check, module_path};
use std::path::Path;
use strongroom_client::admin::Session;
use strongroom_model::config::Config;
use strongroom_model::mechanism::Params;
use strongroom_model::object::attribute::{AttributeShape, KNOWN_ATTRIBUTES};
use strongroom_model::object::{AttributeType, Template, Value};
use strongroom_model::token::Role;
use strongroom_protocol::admin::calls::TypedCalls;

/// The ciphertext of RFC 3394 §4.1.
pub const WRAPPED_KEY: &[u8] =
    b"\x1f\xa6\x8b\x0a\x81\x12\xb4\x47\xae\xf3\x4b\xd8\xfb\x5a\x7b\x82\x9d\x3e\x86\x23\x71\xd2\xcf\xe5";

/// A call, without the template under test. Secret keys are AES keys, and key pairs are on Edwards curves.
pub enum Call {
    Create,
    Generate,
    GeneratePublic { private: Template },
    GeneratePrivate { public: Template },
    Unwrap(CK_OBJECT_HANDLE),
    Copy(CK_OBJECT_HANDLE),
    Modify(CK_OBJECT_HANDLE),
}

/// A session in which the user is logged in.
pub trait Client {
    /// Returns the object that was created or modified, or the private key of a pair.
    fn send(&self, call: &Call, template: Template) -> Result<CK_OBJECT_HANDLE>;

    /// In C a value is only bytes, so one of another type is ill-typed unless they happen to fit.
    fn is_well_typed(&self, shape: AttributeShape, value: &Value) -> bool {
        value.with_c_bytes(|bytes| match shape {
            AttributeShape::Bool => bytes.len() == 1,
            AttributeShape::Ulong => bytes.len() == size_of::<CK_ULONG>(),
            AttributeShape::Bytes | AttributeShape::Secret => true,
            AttributeShape::Date => matches!(bytes.len(), 0 | 8) && bytes.iter().all(u8::is_ascii_digit),
            AttributeShape::Mechanisms => bytes.len().is_multiple_of(size_of::<CK_ULONG>()),
            AttributeShape::Template => bytes.is_empty(),
        })
    }

    /// Returns values that only this protocol can tell from the common samples.
    fn extra_values(&self) -> Vec<Value> {
        Vec::new()
    }

    fn can_send(&self, _kind: AttributeType, _value: &Value) -> bool {
        true
    }

    fn can_copy(&self) -> bool {
        true
    }
}

pub struct LibraryClient {
    module: Module,
    session: CK_SESSION_HANDLE,
}

impl LibraryClient {
    /// Loads a separate copy of the library.
    pub fn log_in(config: &Path) -> LibraryClient {
        let copy = config.with_extension("so");
        std::fs::copy(module_path(), &copy).expect("a copy of the library");
        let module = Module::load_from(&copy);
        module.initialize(config).expect("C_Initialize");
        LibraryClient { session: module.user(), module }
    }
}

impl Drop for LibraryClient {
    fn drop(&mut self) {
        call!(self.module, C_Finalize, std::ptr::null_mut());
    }
}

impl Client for LibraryClient {
    fn send(&self, call: &Call, template: Template) -> Result<CK_OBJECT_HANDLE> {
        let (module, session) = (&self.module, self.session);
        let attributes = to_c(&template);
        let mut list = keys::template(&attributes);
        let count = list.len() as CK_ULONG;
        let generate_pair = |public: &[Attribute], private: &[Attribute]| {
            module
                .generate_pair(session, CKM_EC_EDWARDS_KEY_PAIR_GEN, public, private)
                .map(|pair| pair.private)
        };
        match call {
            Call::Create => module.create(session, &attributes),
            Call::Generate => module.generate(session, CKM_AES_KEY_GEN, &attributes),
            Call::GeneratePublic { private } => generate_pair(&attributes, &to_c(private)),
            Call::GeneratePrivate { public } => generate_pair(&to_c(public), &attributes),
            Call::Unwrap(key) => {
                module.unwrap(session, mechanism(CKM_AES_KEY_WRAP), *key, WRAPPED_KEY, &attributes)
            }
            Call::Copy(key) => {
                let mut copy = 0;
                check(call!(module, C_CopyObject, session, *key, list.as_mut_ptr(), count, &mut copy))?;
                Ok(copy)
            }
            Call::Modify(key) => {
                check(call!(module, C_SetAttributeValue, session, *key, list.as_mut_ptr(), count))
                    .map(|()| *key)
            }
        }
    }
}

fn to_c(template: &Template) -> Vec<Attribute> {
    template.iter().map(|(kind, value)| value.with_c_bytes(|bytes| keys::bytes(*kind, bytes))).collect()
}

pub struct TypedClient {
    session: Session,
}

impl TypedClient {
    pub fn log_in(config: &Path) -> TypedClient {
        let config = Config::read(config).expect("the client's configuration");
        let session = Session::connect(&config.remote[0]).expect("a session");
        session.login(Role::User, "user", PIN).expect("a login");
        TypedClient { session }
    }

    /// Returns the readable attributes of each token object, in the order of their IDs.
    pub fn read_objects(&self) -> Vec<Template> {
        let kinds: Vec<_> = KNOWN_ATTRIBUTES.iter().map(|(kind, ..)| *kind).collect();
        let read = |object| -> Template {
            let values = self.session.attributes(object, &*kinds).expect("a readable object");
            kinds.iter().zip(values).filter_map(|(kind, value)| Some((*kind, value.ok()?))).collect()
        };
        let handles = self.session.find([(CKA_TOKEN, Value::Bool(true))]).expect("a search");
        let mut objects: Vec<_> = handles.into_iter().map(read).collect();
        objects.sort_by_cached_key(|object| {
            let (_, id) = object.iter().find(|(kind, _)| *kind == CKA_UNIQUE_ID).expect("an ID");
            id.with_c_bytes(<[u8]>::to_vec)
        });
        objects
    }
}

impl Client for TypedClient {
    fn send(&self, call: &Call, template: Template) -> Result<CK_OBJECT_HANDLE> {
        // The methods of `Session` itself would complete the template.
        let calls: &TypedCalls = &self.session;
        let find = |id| strongroom_model::mechanism::find(id).expect("a mechanism");
        let generate_pair = |public: Template, private: Template| {
            calls
                .generate_key_pair(find(CKM_EC_EDWARDS_KEY_PAIR_GEN), public, private)
                .map(|(_, private)| private)
        };
        let result = match call {
            Call::Create => calls.create([template], []).map(|objects| objects.expect("an object")[0]),
            Call::Generate => calls.generate_key(find(CKM_AES_KEY_GEN), template),
            Call::GeneratePublic { private } => generate_pair(template, private.clone()),
            Call::GeneratePrivate { public } => generate_pair(public.clone(), template),
            Call::Unwrap(key) => calls
                .unwrap_key(find(CKM_AES_KEY_WRAP), Params::None, *key, WRAPPED_KEY, template, [])
                .map(|key| key.expect("a key")),
            Call::Copy(_) => unreachable!("no typed call copies an object"),
            Call::Modify(key) => calls.modify(*key, template).map(|()| *key),
        };
        result.map_err(|error| error.rv())
    }

    fn is_well_typed(&self, shape: AttributeShape, value: &Value) -> bool {
        match value {
            Value::Bool(_) => shape == AttributeShape::Bool,
            Value::Ulong(_) => shape == AttributeShape::Ulong,
            Value::Bytes(_) | Value::Secret(_) => {
                matches!(shape, AttributeShape::Bytes | AttributeShape::Secret)
            }
            Value::Date(date) => {
                shape == AttributeShape::Date && date.iter().flatten().all(u8::is_ascii_digit)
            }
            Value::Mechanisms(_) => shape == AttributeShape::Mechanisms,
            Value::Template(_) => shape == AttributeShape::Template,
        }
    }

    fn extra_values(&self) -> Vec<Value> {
        vec![
            Value::Secret(vec![b'9'; 7].into()),
            Value::Date(Some(*b"tomorrow")),
            Value::Mechanisms(vec![CKM_AES_GCM; 256]),
            Value::Template(Vec::new()),
        ]
    }

    fn can_copy(&self) -> bool {
        false
    }
}
