//! Sealed session objects, as a client returns them with `restore object`: the ciphertext, and the plaintext behind it.
//!
//! An altered ciphertext must be refused, and a refusal must leave no object behind. A restored object is read, used and
//! sealed again.

use crate::fixture::{Fixture, PASSWORD};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_client::admin::Session;
use strongroom_model::Purpose;
use strongroom_model::mechanism::{self, ParamShape, Params};
use strongroom_model::object::{Template, Value, text};
use strongroom_model::token::{Handle, Role};
use strongroom_session::Library;
use strongroom_session::admin::LocalSession;
use strongroom_session::application::{Application, ApplicationHost};
use strongroom_token::sealed_fuzzing::{self as fuzzing, HANDLE, SCOPE};
use strongroom_token::{Login, Token};

/// Bytes that are XORed onto a genuine sealed object. They also set its length.
const CIPHERTEXT_MASK: u8 = 0;
/// A byte that selects a mechanism, the first byte of a sealed object, and its plaintext.
const PLAINTEXT: u8 = 1;

/// A logged-in application. No input changes its token.
struct Client {
    application: Application<'static>,
    library: &'static Library,
    token: &'static Token,
    login: Arc<Login>,
    calls: Session,
    session: u64,
    genuine: Vec<u8>,
}

thread_local! {
    static CLIENT: &'static Client = Box::leak(Box::new(Client::new()));
}

pub fn run(input: &[u8]) {
    CLIENT.with(|client| {
        client.application.run(|| match input {
            [CIPHERTEXT_MASK, mask @ ..] => client.restore_altered(mask),
            [PLAINTEXT, selector, kind, plain @ ..] => _ = client.restore_plaintext(*selector, *kind, plain),
            _ => {}
        });
    });
}

impl Client {
    fn new() -> Client {
        let host =
            Box::leak(Box::new(ApplicationHost::new(vec![Fixture::new("sealed", |_| {}).config]).unwrap()));
        let application = host.create_application().unwrap();
        application.initialize().unwrap();
        let library = application.library();
        let local = LocalSession::new(library, 0, usize::MAX);
        let (session, calls) = application.run(|| (local.session().unwrap(), Session::new(local)));
        application.run(|| calls.login(Role::User, "user", PASSWORD)).unwrap();
        let (token, login) = (library.token(0).unwrap(), library.current_login(0).unwrap().unwrap());
        let mut client = Client { application, library, token, login, calls, session, genuine: Vec::new() };
        let unsealed = client.application.run(|| client.take_unsealed(client.generate_aes_key()));
        client.genuine = fuzzing::seal(token, &client.login, unsealed[0], &unsealed[1..]);
        client
    }

    /// Returns whether the object was restored. Then it passes the object to `act`, and destroys it.
    fn restore(&self, sealed: &[u8], act: impl FnOnce()) -> bool {
        let is_restored = self.library.restore_object(self.session, SCOPE, HANDLE, sealed).is_ok();
        assert_eq!(self.library.object_size(self.session, HANDLE).is_ok(), is_restored);
        if is_restored {
            act();
            // The object may be indestructible, so a genuine one replaces it first.
            self.library.restore_object(self.session, SCOPE, HANDLE, &self.genuine).unwrap();
            self.library.destroy_object(self.session, HANDLE).unwrap();
        }
        is_restored
    }

    fn restore_altered(&self, mask: &[u8]) {
        let padded = self.genuine.iter().chain(std::iter::repeat(&0));
        let altered: Vec<_> = mask.iter().zip(padded).map(|(mask, byte)| mask ^ byte).collect();
        assert_eq!(self.restore(&altered, || {}), altered == self.genuine);
    }

    fn restore_plaintext(&self, selector: u8, kind: u8, plain: &[u8]) -> bool {
        fuzzing::check_plaintext(kind, plain)
            && self.restore(&fuzzing::seal(self.token, &self.login, kind, plain), || {
                self.use_object(selector);
                let again = self.library.seal_object(self.session, SCOPE, HANDLE).unwrap().unwrap();
                self.library.restore_object(self.session, SCOPE, HANDLE, &again.bytes).unwrap();
            })
    }

    /// Reads attributes, and uses the object with one of the mechanisms for its key type. Any of this may fail.
    fn use_object(&self, selector: u8) {
        let kinds =
            [CKA_KEY_TYPE, CKA_VALUE, CKA_VALUE_LEN, CKA_CHECK_VALUE, CKA_PUBLIC_KEY_INFO, CKA_MODULUS_BITS];
        let values = self.calls.attributes(HANDLE, kinds).unwrap_or_default();
        let Some(Ok(Value::Ulong(key_type))) = values.first() else { return };
        let rows =
            mechanism::all().filter(|row| row.keys.contains(key_type) && row.params == ParamShape::None);
        let Some(row) = rows.collect::<Vec<_>>().into_iter().cycle().nth(selector.into()) else { return };
        for purpose in [Purpose::Encrypt, Purpose::Decrypt, Purpose::Sign] {
            if self.calls.start(purpose, row, Params::None, HANDLE).is_ok() {
                let _ = self.calls.one_shot(purpose, [1; 32]);
            }
        }
        if self.calls.start(Purpose::Verify, row, Params::None, HANDLE).is_ok() {
            let _ = self.calls.verify_whole([1; 32], [1; 64]);
        }
    }

    fn generate_aes_key(&self) -> Handle {
        let template =
            [flags(&[CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN]), vec![(CKA_VALUE_LEN, Value::Ulong(32))]].concat();
        self.calls.generate_key(mechanism::find(CKM_AES_KEY_GEN).unwrap(), template).unwrap()
    }

    /// Destroys a session object, and returns the first byte and the plaintext of its sealed form.
    fn take_unsealed(&self, object: Handle) -> Vec<u8> {
        let sealed = self.library.seal_object(self.session, SCOPE, object).unwrap().unwrap();
        self.library.destroy_object(self.session, object).unwrap();
        fuzzing::unseal(self.token, &self.login, &sealed)
    }

    /// Creates session keys of several types, a data object, and session copies of token keys.
    fn create_objects(&self) -> Vec<Handle> {
        let data = vec![(CKA_CLASS, Value::Ulong(CKO_DATA)), text(CKA_VALUE, "data")];
        let mut objects =
            vec![self.generate_aes_key(), self.library.create_object(self.session, data).unwrap()];
        for (id, size) in [
            (CKM_RSA_PKCS_KEY_PAIR_GEN, (CKA_MODULUS_BITS, Value::Ulong(2048))),
            (CKM_EC_KEY_PAIR_GEN, (CKA_EC_PARAMS, Value::Bytes(b"\x06\x05\x2b\x81\x04\x00\x22".to_vec()))),
            (CKM_EC_EDWARDS_KEY_PAIR_GEN, (CKA_EC_PARAMS, Value::Bytes(b"\x06\x03\x2b\x65\x70".to_vec()))),
            (CKM_ML_DSA_KEY_PAIR_GEN, (CKA_PARAMETER_SET, Value::Ulong(CKP_ML_DSA_44))),
        ] {
            let (row, public) = (mechanism::find(id).unwrap(), [flags(&[CKA_VERIFY]), vec![size]].concat());
            objects.extend(<[_; 2]>::from(
                self.calls.generate_key_pair(row, public, flags(&[CKA_SIGN])).unwrap(),
            ));
        }
        for label in ["generic", "rsa", "rsa-public", "ec"] {
            let original = self.calls.find([text(CKA_LABEL, label)]).unwrap()[0];
            let template = vec![(CKA_TOKEN, Value::Bool(false)), text(CKA_LABEL, "copy")];
            objects.push(self.library.copy_object(self.session, original, template).unwrap());
        }
        objects
    }
}

fn flags(kinds: &[CK_ATTRIBUTE_TYPE]) -> Template {
    kinds.iter().map(|kind| (*kind, Value::Bool(true))).collect()
}

pub fn seeds() -> Vec<Vec<u8>> {
    let seeds = |client: &Client| {
        let mut seeds = vec![[vec![CIPHERTEXT_MASK], vec![0; client.genuine.len()]].concat()];
        for object in client.create_objects() {
            let unsealed = client.take_unsealed(object);
            assert!(client.restore_plaintext(0, unsealed[0], &unsealed[1..]));
            seeds.push([vec![PLAINTEXT, 0], unsealed].concat());
        }
        seeds
    };
    CLIENT.with(|client| client.application.run(|| seeds(client)))
}
