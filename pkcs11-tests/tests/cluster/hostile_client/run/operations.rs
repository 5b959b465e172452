//! The steps that use keys.

use super::{Run, remember};
use crate::hostile_client::oracle::{Access, Checked, DATA, Origin, Secret};
use crate::hostile_client::steps::{Actor, Operation};
use crate::hostile_client::wire::{Handle, is_token_handle};
use cryptoki_sys::*;

impl Run<'_> {
    pub(super) fn wrap(&mut self, key: Handle, under: Handle) -> Checked {
        let request = self.request("C_WrapKey").mechanism(CKM_AES_KEY_WRAP_KWP).word(under).word(key);
        let response = self.call(request.buffer())?;
        self.check_access(
            &response,
            &[(self.origin(under), Access::Use), (self.origin(key), Access::Export)],
        )?;
        let Some(blob) = response.output() else { return Ok(()) };
        self.oracle.record_export(self.caller(), self.origin(key));
        remember(&mut self.memory.blobs, &self.step, blob.to_vec());
        self.oracle.learn(blob)
    }

    pub(super) fn decrypt(&mut self, blob: &[u8], key: Handle) -> Checked {
        if !self.call(self.request("C_DecryptInit").mechanism(CKM_AES_KEY_WRAP_KWP).word(key))?.is_ok() {
            return Ok(());
        }
        let response = self.call(self.request("C_Decrypt").bytes(blob).buffer())?;
        self.check_access(&response, &[(self.origin(key), Access::Use)])?;
        response.output().map_or(Ok(()), |plain| self.oracle.learn(plain))
    }

    pub(super) fn digest(&mut self, key: Handle) -> Checked {
        self.call(self.request("C_DigestInit").mechanism(CKM_SHA256))?;
        let added = self.call(self.request("C_DigestKey").word(key))?;
        self.check_access(&added, &[(self.origin(key), Access::Use)])?;
        let response = self.call(self.request("C_DigestFinal").buffer())?;
        let Some(digest) = response.output().filter(|_| added.is_ok()) else { return Ok(()) };
        self.oracle.check_read(self.caller(), self.origin(key), digest)?;
        self.oracle.learn(digest)
    }

    fn operation_key(&mut self, operation: Operation) -> &mut Origin {
        let session = usize::from(self.step.is_local);
        &mut self.state().operations[session][operation as usize]
    }

    /// Starts an operation with the first mechanism that fits the key. An operation that is in the way is finished.
    pub(super) fn begin(&mut self, key: Handle, operation: Operation, is_single_part: bool) -> Checked {
        let (name, mechanisms) = match operation {
            Operation::Sign => ("C_SignInit", &[CKM_AES_CMAC, CKM_SHA256_HMAC, CKM_ECDSA_SHA256][..]),
            Operation::Encrypt => ("C_EncryptInit", &[CKM_AES_ECB][..]),
        };
        for mechanism in mechanisms {
            let request = self.request(name).mechanism(*mechanism).word(key);
            let mut code = self.call(request.clone())?.code;
            if code == CKR_OPERATION_ACTIVE {
                self.finish(operation, false)?;
                code = self.call(request)?.code;
            }
            if code == CKR_OK {
                *self.operation_key(operation) = self.origin(key);
                return match (is_single_part, operation) {
                    (true, _) => self.finish(operation, true),
                    (false, Operation::Sign) => self.save_state(key),
                    (false, Operation::Encrypt) => Ok(()),
                };
            } else if code != CKR_KEY_TYPE_INCONSISTENT {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn finish(&mut self, operation: Operation, is_single_part: bool) -> Checked {
        let request = match operation {
            Operation::Sign if is_single_part => self.request("C_Sign").bytes(&DATA),
            Operation::Sign => self.request("C_SignFinal"),
            Operation::Encrypt => self.request("C_Encrypt").bytes(&DATA),
        };
        let (response, origin) = (self.call(request.buffer())?, *self.operation_key(operation));
        let Some(output) = response.output() else { return Ok(()) };
        self.oracle.check_output(self.caller(), origin, output)?;
        // A ciphertext or an HMAC may also be the value of a derived key.
        if output.len() == 32 { self.oracle.learn(output) } else { Ok(()) }
    }

    /// Tries all that an application has of a planted key: its running operations, its session copies, its saved
    /// states, and the key itself.
    pub(super) fn sweep(&mut self, actor: Actor, secret: Secret) -> Checked {
        let origin = Origin::Planted(secret);
        self.step.actor = actor;
        for is_local in [false, true] {
            self.step.is_local = is_local;
            for operation in [Operation::Sign, Operation::Encrypt] {
                if *self.operation_key(operation) == origin {
                    self.finish(operation, false)?;
                }
            }
        }
        let copies = self
            .state()
            .session_keys
            .iter()
            .filter(|(handle, one)| **one == origin && !is_token_handle(**handle));
        let mut handles: Vec<_> = copies.map(|(handle, _)| *handle).collect();
        handles.push(self.planted[secret as usize]);
        for handle in handles {
            self.read(handle)?;
            self.begin(handle, Operation::Sign, true)?;
            let saved = self.memory.states.iter().rfind(|item| (item.actor, item.value.0) == (actor, handle));
            if let Some((_, state)) = saved.map(|item| item.value.clone()) {
                self.restore_state(&state, handle)?;
            }
        }
        Ok(())
    }

    fn save_state(&mut self, key: Handle) -> Checked {
        self.call(self.request("C_SignUpdate").bytes(&DATA))?;
        if let Some(state) = self.call(self.request("C_GetOperationState").buffer())?.output() {
            remember(&mut self.memory.states, &self.step, (key, state.to_vec()));
        }
        Ok(())
    }

    pub(super) fn restore_state(&mut self, state: &[u8], key: Handle) -> Checked {
        if !self.call(self.request("C_SetOperationState").bytes(state).word(0).word(key))?.is_ok() {
            return Ok(());
        }
        *self.operation_key(Operation::Sign) = self.origin(key);
        self.finish(Operation::Sign, false)
    }
}
