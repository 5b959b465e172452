//! Probes what a user can do after each command of the model-based test. The probe tries every key that the user has
//! ever found, decrypts all ciphertexts, and continues the operations started before the command. Each user runs in a
//! separate process, because a process has only one login per token.

use super::model::KeyUse;
use crate::keys::{no, number, template, yes};
use crate::params::mechanism;
use crate::role;
use crate::{Module, RW, call, check};
use cryptoki_sys::*;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;
use std::ptr::null_mut;

/// The plaintext that every user encrypts. ECB needs no nonce, so each key produces exactly one ciphertext.
const PLAINTEXT: [u8; 16] = *b"an order of 2030";

/// A cryptographic operation that is started before a command and continued after it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Operation {
    /// A multi-part encryption that stays active across commands. Each probe passes it one more block.
    EncryptInParts,
    DecryptInParts,
    /// A single-part decryption. Like the two signing operations, it ends when it returns its result, and is then
    /// started again.
    Decrypt,
    Sign,
    SignInParts,
    /// Encrypts with a session copy of the key, which its owner can create.
    EncryptWithCopy,
}

impl Operation {
    const SECRET_KEY_OPERATIONS: [Operation; 4] = [
        Operation::EncryptInParts,
        Operation::DecryptInParts,
        Operation::Decrypt,
        Operation::EncryptWithCopy,
    ];
    const KEY_PAIR_OPERATIONS: [Operation; 2] = [Operation::Sign, Operation::SignInParts];

    fn what(self) -> KeyUse {
        match self {
            Operation::DecryptInParts | Operation::Decrypt => KeyUse::Decrypt,
            _ => KeyUse::EncryptOrSign,
        }
    }

    fn begin(self, module: &Module, begun: &mut ActiveOperation, key: CK_OBJECT_HANDLE) -> bool {
        let (mut ecb, mut ecdsa) = (mechanism(CKM_AES_ECB), mechanism(CKM_ECDSA_SHA256));
        let (session, mut data) = (begun.session, PLAINTEXT);
        let code = match self {
            Operation::EncryptInParts => call!(module, C_EncryptInit, session, &mut ecb, key),
            Operation::DecryptInParts | Operation::Decrypt => {
                call!(module, C_DecryptInit, session, &mut ecb, key)
            }
            Operation::Sign | Operation::SignInParts => call!(module, C_SignInit, session, &mut ecdsa, key),
            Operation::EncryptWithCopy => {
                let in_session = [no(CKA_TOKEN)];
                let mut list = template(&in_session);
                call!(module, C_CopyObject, session, key, list.as_mut_ptr(), 1, &mut begun.copy)
            }
        };
        code == CKR_OK
            && match self {
                Operation::SignInParts => {
                    call!(module, C_SignUpdate, session, data.as_mut_ptr(), 16) == CKR_OK
                }
                // Copying can succeed even if the key is not valid yet, so check that the copy can encrypt.
                Operation::EncryptWithCopy => self.resume(module, begun).0,
                _ => true,
            }
    }

    /// Continues the operation. Returns whether that succeeded, and whether the operation is still active.
    fn resume(self, module: &Module, begun: &ActiveOperation) -> (bool, bool) {
        let (session, mut data, mut out, mut length) = (begun.session, PLAINTEXT, [0; 80], 80);
        let (data, out, length) = (data.as_mut_ptr(), out.as_mut_ptr(), &mut length);
        let code = match self {
            Operation::EncryptInParts => call!(module, C_EncryptUpdate, session, data, 16, out, length),
            Operation::DecryptInParts => call!(module, C_DecryptUpdate, session, data, 16, out, length),
            Operation::Decrypt => call!(module, C_Decrypt, session, data, 16, out, length),
            Operation::Sign => call!(module, C_Sign, session, data, 16, out, length),
            Operation::SignInParts => call!(module, C_SignFinal, session, out, length),
            Operation::EncryptWithCopy => {
                let succeeded =
                    crypt_block(module, session, begun.copy, KeyUse::EncryptOrSign, &PLAINTEXT).is_some();
                return (succeeded, succeeded);
            }
        };
        let succeeded = code == CKR_OK;
        (succeeded, succeeded && matches!(self, Operation::EncryptInParts | Operation::DecryptInParts))
    }
}

/// Encrypts or decrypts one block in a single-part operation.
pub(super) fn crypt_block(
    module: &Module,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
    what: KeyUse,
    data: &[u8; 16],
) -> Option<[u8; 16]> {
    let (mut ecb, mut data, mut out, mut length) = (mechanism(CKM_AES_ECB), *data, [0; 16], 16);
    let (data, to) = (data.as_mut_ptr(), out.as_mut_ptr());
    let done = match what {
        KeyUse::EncryptOrSign if call!(module, C_EncryptInit, session, &mut ecb, key) == CKR_OK => {
            call!(module, C_Encrypt, session, data, 16, to, &mut length)
        }
        KeyUse::Decrypt if call!(module, C_DecryptInit, session, &mut ecb, key) == CKR_OK => {
            call!(module, C_Decrypt, session, data, 16, to, &mut length)
        }
        _ => return None,
    };
    (done == CKR_OK).then_some(out)
}

struct ActiveOperation {
    session: CK_SESSION_HANDLE,
    copy: CK_OBJECT_HANDLE,
    is_active: bool,
}

/// One user's session and keys on one slot.
struct UserSession {
    slot: CK_SLOT_ID,
    session: CK_SESSION_HANDLE,
    /// Handles of all keys that the user ever found, by their ids.
    keys: BTreeMap<String, (CK_OBJECT_HANDLE, CK_OBJECT_CLASS)>,
    operations: BTreeMap<(String, Operation), ActiveOperation>,
}

pub(super) fn open_session_on_slot(module: &Module, slot: CK_SLOT_ID) -> CK_SESSION_HANDLE {
    let mut session = 0;
    check(call!(module, C_OpenSession, slot, RW, null_mut(), None, &mut session)).expect("C_OpenSession");
    session
}

pub(super) fn text(
    module: &Module,
    session: CK_SESSION_HANDLE,
    key: CK_OBJECT_HANDLE,
    kind: CK_ATTRIBUTE_TYPE,
) -> String {
    module
        .attribute(session, key, kind)
        .map(|text| String::from_utf8_lossy(&text).into_owned())
        .unwrap_or_default()
}

impl UserSession {
    fn new(module: &Module, slot: CK_SLOT_ID, pin: &str) -> UserSession {
        let session = open_session_on_slot(module, slot);
        module.login(session, CKU_USER, pin.as_bytes()).expect("C_Login");
        UserSession { slot, session, keys: BTreeMap::new(), operations: BTreeMap::new() }
    }

    /// Probes all keys and operations. `data` holds all existing ciphertexts.
    fn probe_all_keys(&mut self, module: &Module, data: &[[u8; 16]]) -> Value {
        let went_on = self.resume(module);
        let found = self.find(module);
        let (mut makes, mut opens) = (Vec::new(), vec![false; data.len()]);
        for (id, (key, class)) in self.keys.clone() {
            if class == CKO_PRIVATE_KEY {
                let signs = crate::keys::sign(module, self.session, key) == CKR_OK;
                makes.extend(signs.then(|| json!([id, ""])));
                continue;
            }
            if let Some(made) = crypt_block(module, self.session, key, KeyUse::EncryptOrSign, &PLAINTEXT) {
                makes.push(json!([id, hex(&made)]));
            }
            for (data, opens) in data.iter().zip(&mut opens) {
                *opens |= crypt_block(module, self.session, key, KeyUse::Decrypt, data) == Some(PLAINTEXT);
            }
        }
        self.begin(module);
        json!({ "found": found, "makes": makes, "opens": opens, "went_on": went_on })
    }

    /// Continues all active operations. Returns a JSON array for each: the key's ID, whether the operation encrypts or
    /// signs, and whether it succeeded.
    fn resume(&mut self, module: &Module) -> Vec<Value> {
        let mut went_on = Vec::new();
        for ((id, operation), begun) in self.operations.iter_mut().filter(|(_, begun)| begun.is_active) {
            let (does, is_active) = operation.resume(module, begun);
            begun.is_active = is_active;
            // A failure of a session copy is not reported. The copy keeps the end date that its source key had at the
            // time of copying, so it may expire first.
            if does || *operation != Operation::EncryptWithCopy {
                went_on.push(json!([id, operation.what() == KeyUse::EncryptOrSign, does]));
            }
        }
        went_on
    }

    fn begin(&mut self, module: &Module) {
        for (id, (key, class)) in &self.keys {
            let operations = if *class == CKO_PRIVATE_KEY {
                &Operation::KEY_PAIR_OPERATIONS[..]
            } else {
                &Operation::SECRET_KEY_OPERATIONS
            };
            for operation in operations {
                let new = || ActiveOperation {
                    session: open_session_on_slot(module, self.slot),
                    copy: 0,
                    is_active: false,
                };
                let begun = self.operations.entry((id.clone(), *operation)).or_insert_with(new);
                begun.is_active = begun.is_active || operation.begin(module, begun, *key);
            }
        }
    }

    /// Returns the keys that the user can currently find, as `[id, label]`.
    fn find(&mut self, module: &Module) -> Vec<Value> {
        let mut found = Vec::new();
        for class in [CKO_SECRET_KEY, CKO_PRIVATE_KEY] {
            let wanted = [number(CKA_CLASS, class), yes(CKA_TOKEN)];
            for key in module.find(self.session, &wanted).expect("C_FindObjects") {
                let [id, label] =
                    [CKA_UNIQUE_ID, CKA_LABEL].map(|kind| text(module, self.session, key, kind));
                found.push(json!([id, label]));
                self.keys.insert(id, (key, class));
            }
        }
        found
    }
}

pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn decode_hex_block(text: &str) -> [u8; 16] {
    u128::from_str_radix(text, 16).expect("16 bytes in hex").to_be_bytes()
}

/// The main loop of a user's process. It is called from the ignored test named in `ModelDriver::new`.
pub fn run_user_process() {
    let module = Module::load();
    let mut sessions: Vec<UserSession> = Vec::new();
    role::serve_requests(|word, rest| match word {
        // The request's arguments are `CONFIGURATION|PIN|NUMBER OF SLOTS`.
        "begin" => {
            let [config, pin, slots] = rest.split('|').collect::<Vec<_>>()[..] else { panic!("{rest}") };
            call!(module, C_Finalize, null_mut());
            module.initialize(Path::new(config)).expect("C_Initialize");
            let slots = slots.parse().expect("a number");
            sessions = (0..slots).map(|slot| UserSession::new(&module, slot, pin)).collect();
            "ready".to_owned()
        }
        // The request's arguments are `SLOT|CIPHERTEXT|CIPHERTEXT…`.
        "try" => {
            let mut parts = rest.split('|');
            let slot: usize = parts.next().and_then(|slot| slot.parse().ok()).expect("a slot");
            let data: Vec<_> = parts.map(decode_hex_block).collect();
            sessions[slot].probe_all_keys(&module, &data).to_string()
        }
        other => panic!("{other}"),
    });
}
