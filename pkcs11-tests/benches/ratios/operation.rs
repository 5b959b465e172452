//! Performs each benchmark task through PKCS#11, as an application would: an Init call and a single-part call, or just
//! one call.

use crate::Operation;
use crate::subject::BenchmarkedModule;
use crate::task::{KeyPairType, Task};
use cryptoki_sys::*;
use pkcs11_tests::derivation::ecdh;
use pkcs11_tests::keys::{KeyPairHandles as Keys, X25519, bytes, number, template, yes};
use pkcs11_tests::params::{mechanism, with};
use pkcs11_tests::{RW, call};
use std::ptr::{addr_of_mut, null_mut};

/// Increments a 12-byte counter nonce.
pub fn increment_nonce(iv: &mut [u8; 12]) {
    let low = u64::from_le_bytes([iv[0], iv[1], iv[2], iv[3], iv[4], iv[5], iv[6], iv[7]]).wrapping_add(1);
    iv[..8].copy_from_slice(&low.to_le_bytes());
}

fn parameterless_mechanism(kind: CK_MECHANISM_TYPE) -> CK_MECHANISM {
    CK_MECHANISM { mechanism: kind, pParameter: null_mut(), ulParameterLen: 0 }
}

fn length(data: &[u8]) -> CK_ULONG {
    data.len() as CK_ULONG
}

impl BenchmarkedModule {
    /// Generates a key for the task, as a session object or a token object. Returns `None` if the module does not
    /// support it.
    pub fn key(&self, task: Task, token: bool) -> Option<Keys> {
        let token = if token { vec![yes(CKA_TOKEN)] } else { Vec::new() };
        let secret = |kind, uses: &[CK_ATTRIBUTE_TYPE]| {
            let mut attributes = [vec![number(CKA_VALUE_LEN, 32)], token.clone()].concat();
            attributes.extend(uses.iter().copied().map(yes));
            let key = self.module.generate(self.session, kind, &attributes).ok()?;
            Some(Keys { public: key, private: key })
        };
        let pair = |kind, of: &[_], public: CK_ATTRIBUTE_TYPE, private: CK_ATTRIBUTE_TYPE| {
            let public = [of, &token[..], &[yes(public)]].concat();
            let private = [&token[..], &[yes(private)]].concat();
            self.module.generate_pair(self.session, kind, &public, &private).ok()
        };
        match task {
            Task::Sign(kind) | Task::Verify(kind) => {
                let (makes, _) = kind.mechanisms();
                let pair = |of| pair(makes, &[of], CKA_VERIFY, CKA_SIGN);
                match kind {
                    KeyPairType::Rsa(bits) => pair(number(CKA_MODULUS_BITS, bits)),
                    KeyPairType::MlDsa65 => pair(number(CKA_PARAMETER_SET, CKP_ML_DSA_65)),
                    _ => kind.curves().iter().find_map(|curve| pair(bytes(CKA_EC_PARAMS, curve))),
                }
            }
            Task::Agree => {
                let public = [&token[..], &[bytes(CKA_EC_PARAMS, KeyPairType::P256.curves()[0])]].concat();
                let private = [&token[..], &[yes(CKA_DERIVE)]].concat();
                self.module.generate_pair(self.session, CKM_EC_KEY_PAIR_GEN, &public, &private).ok()
            }
            Task::DecryptOaep => {
                pair(CKM_RSA_PKCS_KEY_PAIR_GEN, &[number(CKA_MODULUS_BITS, 2048)], CKA_ENCRYPT, CKA_DECRYPT)
            }
            Task::Decapsulate => {
                self.module.has_3_2().then_some(())?;
                let set = [number(CKA_PARAMETER_SET, CKP_ML_KEM_768)];
                pair(CKM_ML_KEM_KEY_PAIR_GEN, &set, CKA_ENCAPSULATE, CKA_DECAPSULATE)
            }
            Task::X25519 => {
                let public = [&token[..], &[bytes(CKA_EC_PARAMS, X25519)]].concat();
                let private = [&token[..], &[yes(CKA_DERIVE)]].concat();
                self.module
                    .generate_pair(self.session, CKM_EC_MONTGOMERY_KEY_PAIR_GEN, &public, &private)
                    .ok()
            }
            Task::WrapKey(_) => secret(CKM_AES_KEY_GEN, &[CKA_WRAP]),
            Task::UnwrapKey(_) => secret(CKM_AES_KEY_GEN, &[CKA_WRAP, CKA_UNWRAP]),
            Task::Derive(_) => {
                let attributes = [&token[..], &[number(CKA_VALUE_LEN, 48), yes(CKA_DERIVE)]].concat();
                let key = self.module.generate(self.session, CKM_GENERIC_SECRET_KEY_GEN, &attributes).ok()?;
                Some(Keys { public: key, private: key })
            }
            Task::Encrypt(..) => secret(CKM_AES_KEY_GEN, &[CKA_ENCRYPT]),
            Task::Hmac(..) => secret(CKM_GENERIC_SECRET_KEY_GEN, &[CKA_SIGN]),
            Task::Digest(..) | Task::Random(_) | Task::Session | Task::SessionInfo => {
                Some(Keys { public: 0, private: 0 })
            }
        }
    }

    /// Generates a key for the task, and returns the task as an operation on the module's own session.
    pub fn operation_with_new_key(&self, task: Task, token: bool) -> Option<Operation<'_>> {
        self.operation(self.session, task, self.key(task, token)?)
    }

    /// Returns the task as an operation on the caller's session, or `None` if the module does not support it.
    pub fn operation(&self, session: CK_SESSION_HANDLE, task: Task, key: Keys) -> Option<Operation<'_>> {
        let mut operation = match task {
            Task::Sign(pair) => self.build_sign_operation(session, pair.mechanisms().1, key, pair.message()),
            Task::Hmac(size) => self.build_sign_operation(session, CKM_SHA256_HMAC, key, vec![5; size]),
            Task::Verify(pair) => self.build_verify_operation(session, pair, key)?,
            Task::Agree => self.build_ecdh_operation(session, key)?,
            Task::X25519 => self.build_ecdh_operation(session, key)?,
            Task::DecryptOaep => self.build_decrypt_operation(session, key)?,
            Task::Decapsulate => self.build_decapsulate_operation(session, key)?,
            Task::WrapKey(kind) => self.build_wrap_operation(session, key, kind)?,
            Task::UnwrapKey(kind) => self.build_unwrap_operation(session, key, kind)?,
            Task::Derive(kind) => self.build_derive_operation(session, key, mechanism(kind)),
            Task::Encrypt(size) => self.build_encrypt_operation(session, key, size),
            Task::Digest(size) => self.digest(session, size),
            Task::Random(size) => self.build_random_operation(session, size),
            Task::Session => Box::new(|| {
                let mut session = 0;
                let opened = call!(self.module, C_OpenSession, self.slot, RW, null_mut(), None, &mut session);
                opened == CKR_OK && call!(self.module, C_CloseSession, session) == CKR_OK
            }),
            Task::SessionInfo => Box::new(move || {
                let mut info = CK_SESSION_INFO::default();
                call!(self.module, C_GetSessionInfo, session, &mut info) == CKR_OK
            }),
        };
        operation().then_some(operation)
    }

    fn build_sign_operation(
        &self,
        session: CK_SESSION_HANDLE,
        kind: CK_MECHANISM_TYPE,
        key: Keys,
        mut data: Vec<u8>,
    ) -> Operation<'_> {
        let (mut mechanism, mut signature) = (parameterless_mechanism(kind), [0u8; 4096]);
        Box::new(move || {
            // For Ed25519, NSS accepts only a buffer of the exact length; others accept any that is large enough.
            let mut capacity = if kind == CKM_EDDSA { 64 } else { length(&signature) };
            let (input, size) = (data.as_mut_ptr(), length(&data));
            call!(self.module, C_SignInit, session, &mut mechanism, key.private) == CKR_OK
                && call!(self.module, C_Sign, session, input, size, signature.as_mut_ptr(), &mut capacity)
                    == CKR_OK
        })
    }

    fn build_verify_operation(
        &self,
        session: CK_SESSION_HANDLE,
        pair: KeyPairType,
        key: Keys,
    ) -> Option<Operation<'_>> {
        let (mut mechanism, mut data) = (parameterless_mechanism(pair.mechanisms().1), pair.message());
        let (mut signature, input, size) = (vec![0u8; 4096], data.as_mut_ptr(), length(&data));
        let mut capacity = if pair == KeyPairType::Ed25519 { 64 } else { length(&signature) };
        let begun = call!(self.module, C_SignInit, session, &mut mechanism, key.private);
        let signed = call!(self.module, C_Sign, session, input, size, signature.as_mut_ptr(), &mut capacity);
        signature.truncate(capacity as usize);
        (begun == CKR_OK && signed == CKR_OK).then_some(Box::new(move || {
            let (input, signed) = (data.as_mut_ptr(), signature.as_mut_ptr());
            call!(self.module, C_VerifyInit, session, &mut mechanism, key.public) == CKR_OK
                && call!(self.module, C_Verify, session, input, size, signed, length(&signature)) == CKR_OK
        }))
    }

    /// Returns an operation that derives a shared secret and destroys it.
    fn build_ecdh_operation(&self, session: CK_SESSION_HANDLE, key: Keys) -> Option<Operation<'_>> {
        let point = self.module.attribute(session, key.public, CKA_EC_POINT).ok()?;
        // Strips the OCTET STRING header, which not all modules accept.
        let mut mechanism = ecdh(CKM_ECDH1_DERIVE, CKD_NULL, b"", &point[2..]);
        let attributes = [
            number(CKA_CLASS, CKO_SECRET_KEY),
            number(CKA_KEY_TYPE, CKK_GENERIC_SECRET),
            number(CKA_VALUE_LEN, 32),
        ];
        Some(Box::new(move || {
            let (mut template, mut made) = (template(&attributes), 0);
            let (base, list, count) = (key.private, template.as_mut_ptr(), template.len() as CK_ULONG);
            call!(self.module, C_DeriveKey, session, &mut mechanism, base, list, count, &mut made) == CKR_OK
                && call!(self.module, C_DestroyObject, session, made) == CKR_OK
        }))
    }

    fn build_decrypt_operation(&self, session: CK_SESSION_HANDLE, key: Keys) -> Option<Operation<'_>> {
        let mut mechanism = with(
            CKM_RSA_PKCS_OAEP,
            CK_RSA_PKCS_OAEP_PARAMS {
                hashAlg: CKM_SHA_1,
                mgf: CKG_MGF1_SHA1,
                source: CKZ_DATA_SPECIFIED,
                pSourceData: null_mut(),
                ulSourceDataLen: 0,
            },
        );
        let (mut secret, mut sealed, mut capacity) = ([5u8; 32], [0u8; 256], 256);
        let begun = call!(self.module, C_EncryptInit, session, &mut mechanism, key.public);
        let (input, out) = (secret.as_mut_ptr(), sealed.as_mut_ptr());
        let done = call!(self.module, C_Encrypt, session, input, 32, out, &mut capacity);
        (begun == CKR_OK && done == CKR_OK).then_some(Box::new(move || {
            let (mut opened, mut capacity) = ([0u8; 256], 256);
            let (input, out) = (sealed.as_mut_ptr(), opened.as_mut_ptr());
            call!(self.module, C_DecryptInit, session, &mut mechanism, key.private) == CKR_OK
                && call!(self.module, C_Decrypt, session, input, 256, out, &mut capacity) == CKR_OK
        }))
    }

    /// Returns an operation that decapsulates a secret and destroys it.
    fn build_decapsulate_operation(&self, session: CK_SESSION_HANDLE, key: Keys) -> Option<Operation<'_>> {
        let attributes = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_GENERIC_SECRET)];
        let (sealed, _) = self.module.encapsulate(session, key.public, &attributes).ok()?;
        Some(Box::new(move || {
            let made = self.module.decapsulate(session, key.private, &attributes, &sealed);
            made.and_then(|made| self.module.destroy(session, made)).is_ok()
        }))
    }

    /// Returns an operation that derives a key and destroys it.
    fn build_derive_operation(
        &self,
        session: CK_SESSION_HANDLE,
        key: Keys,
        mut by: CK_MECHANISM,
    ) -> Operation<'_> {
        let attributes =
            [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES), number(CKA_VALUE_LEN, 32)];
        Box::new(move || {
            let (mut template, mut made) = (template(&attributes), 0);
            let (list, count) = (template.as_mut_ptr(), template.len() as CK_ULONG);
            call!(self.module, C_DeriveKey, session, &mut by, key.private, list, count, &mut made) == CKR_OK
                && call!(self.module, C_DestroyObject, session, made) == CKR_OK
        })
    }

    /// Returns an operation that unwraps a key and destroys it.
    fn build_unwrap_operation(
        &self,
        session: CK_SESSION_HANDLE,
        key: Keys,
        kind: CK_MECHANISM_TYPE,
    ) -> Option<Operation<'_>> {
        let inner = [number(CKA_VALUE_LEN, 32), yes(CKA_EXTRACTABLE)];
        let inner = self.module.generate(session, CKM_AES_KEY_GEN, &inner).ok()?;
        let wrapped = self.module.wrap(session, parameterless_mechanism(kind), key.private, inner).ok()?;
        let attributes = [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES)];
        Some(Box::new(move || {
            let made = self.module.unwrap(
                session,
                parameterless_mechanism(kind),
                key.private,
                &wrapped,
                &attributes,
            );
            made.and_then(|made| self.module.destroy(session, made)).is_ok()
        }))
    }

    fn build_wrap_operation(
        &self,
        session: CK_SESSION_HANDLE,
        key: Keys,
        kind: CK_MECHANISM_TYPE,
    ) -> Option<Operation<'_>> {
        let wrapped = [number(CKA_VALUE_LEN, 32), yes(CKA_EXTRACTABLE)];
        let inner = self.module.generate(session, CKM_AES_KEY_GEN, &wrapped).ok()?;
        let mut mechanism = parameterless_mechanism(kind);
        Some(Box::new(move || {
            let (mut out, mut capacity) = ([0u8; 64], 64);
            let (outer, start) = (key.private, out.as_mut_ptr());
            call!(self.module, C_WrapKey, session, &mut mechanism, outer, inner, start, &mut capacity)
                == CKR_OK
        }))
    }

    fn build_encrypt_operation(&self, session: CK_SESSION_HANDLE, key: Keys, size: usize) -> Operation<'_> {
        let (mut iv, mut data, mut sealed) = ([0u8; 12], vec![5u8; size], vec![0u8; size + 16]);
        Box::new(move || {
            increment_nonce(&mut iv);
            let mut gcm = CK_GCM_PARAMS {
                pIv: iv.as_mut_ptr(),
                ulIvLen: 12,
                ulIvBits: 96,
                pAAD: null_mut(),
                ulAADLen: 0,
                ulTagBits: 128,
            };
            let mut mechanism = CK_MECHANISM {
                mechanism: CKM_AES_GCM,
                pParameter: addr_of_mut!(gcm).cast(),
                ulParameterLen: size_of_val(&gcm) as CK_ULONG,
            };
            let (mut capacity, input, size) = (length(&sealed), data.as_mut_ptr(), length(&data));
            call!(self.module, C_EncryptInit, session, &mut mechanism, key.private) == CKR_OK
                && call!(self.module, C_Encrypt, session, input, size, sealed.as_mut_ptr(), &mut capacity)
                    == CKR_OK
        })
    }

    fn digest(&self, session: CK_SESSION_HANDLE, size: usize) -> Operation<'_> {
        let (mut mechanism, mut data, mut digest) =
            (parameterless_mechanism(CKM_SHA256), vec![5u8; size], [0u8; 32]);
        Box::new(move || {
            let (mut capacity, input, size) = (32, data.as_mut_ptr(), length(&data));
            call!(self.module, C_DigestInit, session, &mut mechanism) == CKR_OK
                && call!(self.module, C_Digest, session, input, size, digest.as_mut_ptr(), &mut capacity)
                    == CKR_OK
        })
    }

    fn build_random_operation(&self, session: CK_SESSION_HANDLE, size: usize) -> Operation<'_> {
        let mut out = vec![0; size];
        Box::new(move || {
            call!(self.module, C_GenerateRandom, session, out.as_mut_ptr(), length(&out)) == CKR_OK
        })
    }
}
