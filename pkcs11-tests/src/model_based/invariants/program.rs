//! A PKCS#11 application that runs in a separate process. It reports a key's state, copies and tries wrapping keys, or
//! logs in and stays idle.

use super::state::KeyState;
use crate::keys::{bytes, no, number, sign, template, yes};
use crate::model_based::environment::PASSWORD_VARIABLES;
use crate::model_based::model::{KeyUse, Slot};
use crate::model_based::user::{crypt_block, hex, open_session_on_slot, text};
use crate::params::mechanism;
use crate::role::{self, Role};
use crate::{Module, call};
use cryptoki_sys::*;
use serde_json::{Value, json};
use std::path::Path;
use std::ptr::null_mut;

const CKA_STRONGROOM_OWNER: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0002;
const CKA_STRONGROOM_SUSPENDED: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0010;
const CKA_STRONGROOM_VERSION: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0011;
const CKA_STRONGROOM_RETIRED: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0013;

/// The kind of object that C_CopyObject creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyKind {
    Session,
    PrivateToken,
    PublicToken,
}

/// The test's handle to the application process.
pub struct Program(Role);

impl Program {
    /// Starts the application process. `role` is the name of the `#[ignore]`d test that serves as its main function.
    pub fn start(config: &Path, role: &str) -> Program {
        Program(Role::start(config, role))
    }

    /// Reinitialises the module, logs in, and finds the versions of the key with this label.
    pub fn log_in(&mut self, config: &Path, slot: Slot, user: &str, label: &str) -> crate::Result<()> {
        crate::check(self.0.request_number(&format!("login {}|{slot}|{user}|{label}", config.display())))
    }

    /// Reinitialises the module, and logs in to slot 0 in any role.
    pub fn log_in_as(&mut self, config: &Path, role: CK_USER_TYPE, user: &str) -> crate::Result<()> {
        crate::check(self.0.request_number(&format!("login-as {}|{role}|{user}", config.display())))
    }

    /// Copies the object with the label `source`, and gives the copy the label `label`.
    pub fn copy(&mut self, source: &str, label: &str, kind: CopyKind) -> crate::Result<()> {
        let is_token = kind != CopyKind::Session;
        let is_private = kind != CopyKind::PublicToken;
        crate::check(self.0.request_number(&format!("copy {source}|{label}|{is_token}|{is_private}")))
    }

    /// Returns the labels of the keys that succeed in wrapping a new key with CKA_WRAP_WITH_TRUSTED.
    pub fn list_keys_that_wrap(&mut self) -> Vec<String> {
        serde_json::from_str(&self.0.request("wrap now")).expect("JSON")
    }

    /// Returns the state of the key whose label was passed to [`Program::log_in`].
    pub fn key_state(&mut self, label: &'static str) -> KeyState {
        KeyState::parse(label, &serde_json::from_str(&self.0.request("report now")).expect("JSON"))
    }

    /// Returns whether the application is still logged in: either a key that it found earlier still works, or its
    /// session reports the logged-in state.
    pub fn is_logged_in(&mut self) -> bool {
        self.0.request("probe now") == "true"
    }

    /// Makes the application call `C_Finalize`, which closes the token file.
    pub fn finalize(&mut self) {
        self.0.request("finalize now");
    }
}

/// The PKCS#11 session and key handles of the test application, held in its own process.
struct Client {
    module: Module,
    session: CK_SESSION_HANDLE,
    label: String,
    keys: Vec<(CK_OBJECT_CLASS, CK_OBJECT_HANDLE)>,
    /// A private session key, which can be used to probe the login even after the key under test is deleted.
    session_key: CK_OBJECT_HANDLE,
}

impl Client {
    fn log_in_as(
        &mut self,
        config: &str,
        slot: CK_SLOT_ID,
        role: CK_USER_TYPE,
        user: &str,
    ) -> crate::Result<()> {
        call!(self.module, C_Finalize, null_mut());
        self.module.initialize(Path::new(config))?;
        self.session = open_session_on_slot(&self.module, slot);
        self.module.login(self.session, role, format!("{user}:{}", PASSWORD_VARIABLES[1].1).as_bytes())
    }

    fn log_in(&mut self, config: &str, slot: CK_SLOT_ID, user: &str) -> crate::Result<()> {
        self.log_in_as(config, slot, CKU_USER, user)?;
        self.keys = self.find([CKO_PRIVATE_KEY, CKO_SECRET_KEY]);
        let private = [number(CKA_VALUE_LEN, 32), yes(CKA_PRIVATE), yes(CKA_ENCRYPT)];
        self.session_key = self.module.generate(self.session, CKM_AES_KEY_GEN, &private)?;
        Ok(())
    }

    /// Returns the objects of these classes whose label starts with the label of the key under test.
    fn find(&self, classes: [CK_OBJECT_CLASS; 2]) -> Vec<(CK_OBJECT_CLASS, CK_OBJECT_HANDLE)> {
        let of_class = |class| {
            let found = self.module.find(self.session, &[number(CKA_CLASS, class), yes(CKA_TOKEN)]);
            found.expect("C_FindObjects").into_iter().map(move |object| (class, object))
        };
        let all = classes.into_iter().flat_map(of_class);
        all.filter(|(_, object)| self.text(*object, CKA_LABEL).starts_with(&self.label)).collect()
    }

    fn text(&self, object: CK_OBJECT_HANDLE, kind: CK_ATTRIBUTE_TYPE) -> String {
        text(&self.module, self.session, object, kind)
    }

    fn bytes(&self, object: CK_OBJECT_HANDLE, kind: CK_ATTRIBUTE_TYPE) -> Vec<u8> {
        self.module.attribute(self.session, object, kind).unwrap_or_default()
    }

    fn works(&self, (class, key): (CK_OBJECT_CLASS, CK_OBJECT_HANDLE)) -> bool {
        match class {
            CKO_PRIVATE_KEY => sign(&self.module, self.session, key) == CKR_OK,
            _ => crypt_block(&self.module, self.session, key, KeyUse::EncryptOrSign, &[0; 16]).is_some(),
        }
    }

    fn is_logged_in(&self) -> bool {
        // Tries the keys before querying the session, because the very first call after the idle period must already
        // fail.
        if self.keys.iter().chain([&(CKO_SECRET_KEY, self.session_key)]).any(|key| self.works(*key)) {
            return true;
        }
        let mut info = CK_SESSION_INFO::default();
        call!(self.module, C_GetSessionInfo, self.session, &mut info) == CKR_OK
            && info.state == CKS_RW_USER_FUNCTIONS
    }

    fn copy(&self, source: &str, label: &str, is_token: bool, is_private: bool) -> CK_RV {
        let found = self.module.find(self.session, &[bytes(CKA_LABEL, source.as_bytes())]);
        let Some(source) = found.expect("C_FindObjects").pop() else { return CKR_OBJECT_HANDLE_INVALID };
        let flag = |kind, is_set| if is_set { yes(kind) } else { no(kind) };
        let changes =
            [bytes(CKA_LABEL, label.as_bytes()), flag(CKA_TOKEN, is_token), flag(CKA_PRIVATE, is_private)];
        let mut list = template(&changes);
        call!(
            self.module,
            C_CopyObject,
            self.session,
            source,
            list.as_mut_ptr(),
            list.len() as CK_ULONG,
            &mut 0
        )
    }

    fn list_keys_that_wrap(&self) -> Vec<String> {
        let payload =
            [number(CKA_VALUE_LEN, 16), yes(CKA_ENCRYPT), yes(CKA_EXTRACTABLE), yes(CKA_WRAP_WITH_TRUSTED)];
        let payload = self.module.generate(self.session, CKM_AES_KEY_GEN, &payload).expect("a payload");
        let wraps = |key: &CK_OBJECT_HANDLE| {
            let mut kinds = [CKM_AES_KEY_WRAP_KWP, CKM_RSA_AES_KEY_WRAP].into_iter();
            kinds.any(|kind| self.module.wrap(self.session, mechanism(kind), *key, payload).is_ok())
        };
        let keys = self.module.find(self.session, &[yes(CKA_WRAP)]).expect("C_FindObjects");
        keys.into_iter().filter(wraps).map(|key| self.text(key, CKA_LABEL)).collect()
    }

    fn report(&self) -> Value {
        let version = |&(class, key): &(CK_OBJECT_CLASS, CK_OBJECT_HANDLE)| {
            let number = self.bytes(key, CKA_STRONGROOM_VERSION).try_into().expect("a version number");
            json!({
                "id": self.text(key, CKA_UNIQUE_ID),
                "label": self.text(key, CKA_LABEL),
                "owner": self.text(key, CKA_STRONGROOM_OWNER),
                "number": CK_ULONG::from_ne_bytes(number),
                "retired": self.bytes(key, CKA_STRONGROOM_RETIRED) == [CK_TRUE],
                "suspended": self.bytes(key, CKA_STRONGROOM_SUSPENDED) == [CK_TRUE],
                "start_date": self.text(key, CKA_START_DATE),
                "end_date": self.text(key, CKA_END_DATE),
                "works": self.works((class, key)),
                "key_id": hex(&self.bytes(key, CKA_ID)),
                "point": hex(self.bytes(key, CKA_EC_POINT).get(2..).unwrap_or_default()),
            })
        };
        let public = |(class, object)| {
            let encoded = if class == CKO_CERTIFICATE { CKA_VALUE } else { CKA_EC_POINT };
            json!({
                "label": self.text(object, CKA_LABEL),
                "is_certificate": class == CKO_CERTIFICATE,
                "key_id": hex(&self.bytes(object, CKA_ID)),
                "encoded": hex(&self.bytes(object, encoded)),
            })
        };
        let public: Vec<_> = self.find([CKO_PUBLIC_KEY, CKO_CERTIFICATE]).into_iter().map(public).collect();
        json!({ "versions": self.keys.iter().map(version).collect::<Vec<_>>(), "public": public })
    }
}

/// The main loop of a [`Program`]'s process.
pub fn run_application_process() {
    let mut client =
        Client { module: Module::load(), session: 0, label: String::new(), keys: Vec::new(), session_key: 0 };
    role::serve_requests(|request, rest| match request {
        "login" => {
            let [config, slot, user, label] = rest.split('|').collect::<Vec<_>>()[..] else {
                panic!("{rest}")
            };
            client.label = label.to_owned();
            client.log_in(config, slot.parse().expect("a slot"), user).err().unwrap_or(CKR_OK).to_string()
        }
        "login-as" => {
            let [config, role, user] = rest.split('|').collect::<Vec<_>>()[..] else { panic!("{rest}") };
            client
                .log_in_as(config, 0, role.parse().expect("a role"), user)
                .err()
                .unwrap_or(CKR_OK)
                .to_string()
        }
        "copy" => {
            let [source, label, is_token, is_private] = rest.split('|').collect::<Vec<_>>()[..] else {
                panic!("{rest}")
            };
            client.copy(source, label, is_token == "true", is_private == "true").to_string()
        }
        "wrap" => json!(client.list_keys_that_wrap()).to_string(),
        "report" => client.report().to_string(),
        "probe" => client.is_logged_in().to_string(),
        "finalize" => call!(client.module, C_Finalize, null_mut()).to_string(),
        other => panic!("{other}"),
    });
}
