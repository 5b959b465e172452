//! Test helpers that build attribute templates, and generate, find and use keys.

use crate::{Module, Result, call, check, vectors};
use cryptoki_sys::*;
use std::ptr::null_mut;

/// An attribute that owns its bytes.
#[derive(Clone)]
pub struct Attribute {
    pub kind: CK_ATTRIBUTE_TYPE,
    pub bytes: Vec<u8>,
}

pub fn yes(kind: CK_ATTRIBUTE_TYPE) -> Attribute {
    Attribute { kind, bytes: vec![CK_TRUE] }
}

pub fn no(kind: CK_ATTRIBUTE_TYPE) -> Attribute {
    Attribute { kind, bytes: vec![CK_FALSE] }
}

pub fn number(kind: CK_ATTRIBUTE_TYPE, value: CK_ULONG) -> Attribute {
    Attribute { kind, bytes: value.to_ne_bytes().to_vec() }
}

pub fn bytes(kind: CK_ATTRIBUTE_TYPE, value: &[u8]) -> Attribute {
    Attribute { kind, bytes: value.to_vec() }
}

/// Builds an attribute whose value is a template. It points into `inner`, which must outlive it.
pub fn template_attribute(kind: CK_ATTRIBUTE_TYPE, inner: &[CK_ATTRIBUTE]) -> Attribute {
    // SAFETY: `inner` is plain data, and the slice covers exactly its size.
    bytes(kind, unsafe { std::slice::from_raw_parts(inner.as_ptr().cast(), size_of_val(inner)) })
}

/// Converts attributes to a `CK_ATTRIBUTE` array, whose pointers borrow from `attributes`.
pub fn template(attributes: &[Attribute]) -> Vec<CK_ATTRIBUTE> {
    let one = |a: &Attribute| CK_ATTRIBUTE {
        type_: a.kind,
        pValue: a.bytes.as_ptr().cast_mut().cast(),
        ulValueLen: a.bytes.len() as CK_ULONG,
    };
    attributes.iter().map(one).collect()
}

/// The parts of an RSA private key. The first two are also the public key.
pub const RSA_KEY_COMPONENTS: [CK_ATTRIBUTE_TYPE; 8] = [
    CKA_MODULUS,
    CKA_PUBLIC_EXPONENT,
    CKA_PRIVATE_EXPONENT,
    CKA_PRIME_1,
    CKA_PRIME_2,
    CKA_EXPONENT_1,
    CKA_EXPONENT_2,
    CKA_COEFFICIENT,
];

pub const P256: &[u8] = b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
pub const ED25519: &[u8] = b"\x06\x03\x2b\x65\x70";
pub const X25519: &[u8] = b"\x06\x03\x2b\x65\x6e";
pub const ED448: &[u8] = b"\x06\x03\x2b\x65\x71";
pub const X448: &[u8] = b"\x06\x03\x2b\x65\x6f";
pub const P521: &[u8] = b"\x06\x05\x2b\x81\x04\x00\x23";
/// The DER-encoded OID of brainpoolP384r1, a curve that every build supports.
pub const BP384: &[u8] = b"\x06\x09\x2b\x24\x03\x03\x02\x08\x01\x01\x0b";

/// A key pair, or the same secret key in both fields. `public` verifies and encrypts; `private` signs and decrypts.
#[derive(Clone, Copy, Debug)]
pub struct KeyPairHandles {
    pub public: CK_OBJECT_HANDLE,
    pub private: CK_OBJECT_HANDLE,
}

impl Module {
    pub fn create(&self, session: CK_SESSION_HANDLE, attributes: &[Attribute]) -> Result<CK_OBJECT_HANDLE> {
        let (mut list, mut object) = (template(attributes), 0);
        check(call!(self, C_CreateObject, session, list.as_mut_ptr(), list.len() as CK_ULONG, &mut object))?;
        Ok(object)
    }

    pub fn copy(
        &self,
        session: CK_SESSION_HANDLE,
        object: CK_OBJECT_HANDLE,
        changes: &[Attribute],
    ) -> Result<CK_OBJECT_HANDLE> {
        let (mut list, mut copy) = (template(changes), 0);
        check(call!(
            self,
            C_CopyObject,
            session,
            object,
            list.as_mut_ptr(),
            list.len() as CK_ULONG,
            &mut copy
        ))?;
        Ok(copy)
    }

    pub fn generate(
        &self,
        session: CK_SESSION_HANDLE,
        kind: CK_MECHANISM_TYPE,
        attributes: &[Attribute],
    ) -> Result<CK_OBJECT_HANDLE> {
        let mechanism = CK_MECHANISM { mechanism: kind, pParameter: null_mut(), ulParameterLen: 0 };
        self.generate_with(session, mechanism, attributes)
    }

    pub fn generate_with(
        &self,
        session: CK_SESSION_HANDLE,
        mut mechanism: CK_MECHANISM,
        attributes: &[Attribute],
    ) -> Result<CK_OBJECT_HANDLE> {
        let (mut list, mut key) = (template(attributes), 0);
        check(call!(
            self,
            C_GenerateKey,
            session,
            &mut mechanism,
            list.as_mut_ptr(),
            list.len() as CK_ULONG,
            &mut key
        ))?;
        Ok(key)
    }

    pub fn generate_pair(
        &self,
        session: CK_SESSION_HANDLE,
        kind: CK_MECHANISM_TYPE,
        public: &[Attribute],
        private: &[Attribute],
    ) -> Result<KeyPairHandles> {
        let (mut public, mut private) = (template(public), template(private));
        let mut mechanism = CK_MECHANISM { mechanism: kind, pParameter: null_mut(), ulParameterLen: 0 };
        let mut pair = KeyPairHandles { public: 0, private: 0 };
        check(call!(
            self,
            C_GenerateKeyPair,
            session,
            &mut mechanism,
            public.as_mut_ptr(),
            public.len() as CK_ULONG,
            private.as_mut_ptr(),
            private.len() as CK_ULONG,
            &mut pair.public,
            &mut pair.private
        ))?;
        Ok(pair)
    }

    /// Reads one attribute with the two-call convention: first the length, then the value.
    pub fn attribute(
        &self,
        session: CK_SESSION_HANDLE,
        object: CK_OBJECT_HANDLE,
        kind: CK_ATTRIBUTE_TYPE,
    ) -> Result<Vec<u8>> {
        let mut entry = CK_ATTRIBUTE { type_: kind, pValue: null_mut(), ulValueLen: 0 };
        check(call!(self, C_GetAttributeValue, session, object, &mut entry, 1))?;
        let mut value = vec![0; entry.ulValueLen as usize];
        entry.pValue = value.as_mut_ptr().cast();
        check(call!(self, C_GetAttributeValue, session, object, &mut entry, 1))?;
        Ok(value)
    }

    /// Calls C_EncapsulateKey with the two-call convention. Returns the ciphertext and the new shared secret's handle.
    pub fn encapsulate(
        &self,
        session: CK_SESSION_HANDLE,
        public: CK_OBJECT_HANDLE,
        attributes: &[Attribute],
    ) -> Result<(Vec<u8>, CK_OBJECT_HANDLE)> {
        let mut mechanism = CK_MECHANISM { mechanism: CKM_ML_KEM, pParameter: null_mut(), ulParameterLen: 0 };
        let (mut list, mut length, mut key) = (template(attributes), 0, 0);
        let (start, count) = (list.as_mut_ptr(), list.len() as CK_ULONG);
        let mut step = |out: *mut u8| {
            let mechanism = &mut mechanism;
            let (length, key) = (&mut length, &mut key);
            check(call!(self, C_EncapsulateKey, session, mechanism, public, start, count, out, length, key))
        };
        step(null_mut())?;
        let mut ciphertext = vec![0; 1568];
        step(ciphertext.as_mut_ptr())?;
        ciphertext.truncate(length as usize);
        Ok((ciphertext, key))
    }

    pub fn decapsulate(
        &self,
        session: CK_SESSION_HANDLE,
        private: CK_OBJECT_HANDLE,
        attributes: &[Attribute],
        ciphertext: &[u8],
    ) -> Result<CK_OBJECT_HANDLE> {
        let mut mechanism = CK_MECHANISM { mechanism: CKM_ML_KEM, pParameter: null_mut(), ulParameterLen: 0 };
        let (mut list, mut key) = (template(attributes), 0);
        let (data, size) = (ciphertext.as_ptr().cast_mut(), ciphertext.len() as CK_ULONG);
        let (start, count) = (list.as_mut_ptr(), list.len() as CK_ULONG);
        let (mechanism, made) = (&mut mechanism, &mut key);
        check(call!(self, C_DecapsulateKey, session, mechanism, private, start, count, data, size, made))?;
        Ok(key)
    }

    pub fn find(
        &self,
        session: CK_SESSION_HANDLE,
        attributes: &[Attribute],
    ) -> Result<Vec<CK_OBJECT_HANDLE>> {
        let mut list = template(attributes);
        check(call!(self, C_FindObjectsInit, session, list.as_mut_ptr(), list.len() as CK_ULONG))?;
        let mut found = Vec::new();
        loop {
            let (mut some, mut count) = ([0; 7], 0);
            check(call!(self, C_FindObjects, session, some.as_mut_ptr(), 7, &mut count))?;
            found.extend_from_slice(&some[..count as usize]);
            if count == 0 {
                break;
            }
        }
        check(call!(self, C_FindObjectsFinal, session))?;
        Ok(found)
    }

    pub fn destroy(&self, session: CK_SESSION_HANDLE, object: CK_OBJECT_HANDLE) -> Result<()> {
        check(call!(self, C_DestroyObject, session, object))
    }

    /// Generates a 32-byte AES key that can encrypt, decrypt, sign and verify.
    pub fn generate_aes_key(&self, session: CK_SESSION_HANDLE) -> CK_OBJECT_HANDLE {
        self.aes_with_usages(session, &[CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY])
    }

    /// Generates an AES key with all usages, which requires a token with relaxed key rules.
    pub fn aes_with_all_usages(&self, session: CK_SESSION_HANDLE) -> CK_OBJECT_HANDLE {
        self.aes_with_usages(session, &[CKA_ENCRYPT, CKA_DECRYPT, CKA_WRAP, CKA_UNWRAP, CKA_SIGN, CKA_VERIFY])
    }

    /// Generates a non-extractable AES key that can wrap and unwrap.
    pub fn aes_wrapping_key(&self, session: CK_SESSION_HANDLE) -> CK_OBJECT_HANDLE {
        let attributes = [number(CKA_VALUE_LEN, 32), yes(CKA_WRAP), yes(CKA_UNWRAP)];
        self.generate(session, CKM_AES_KEY_GEN, &attributes).expect("AES key")
    }

    /// Generates an extractable AES key with these usages.
    pub fn aes_with_usages(
        &self,
        session: CK_SESSION_HANDLE,
        usage: &[CK_ATTRIBUTE_TYPE],
    ) -> CK_OBJECT_HANDLE {
        let mut attributes = vec![number(CKA_VALUE_LEN, 32), yes(CKA_EXTRACTABLE)];
        attributes.extend(usage.iter().copied().map(yes));
        self.generate(session, CKM_AES_KEY_GEN, &attributes).expect("AES key")
    }

    /// Generates a generic secret that can both sign and derive. This requires a token with relaxed key rules, because
    /// the secret's MACs could reveal derived keys.
    pub fn generate_generic_secret(&self, session: CK_SESSION_HANDLE) -> CK_OBJECT_HANDLE {
        let uses = [CKA_DERIVE, CKA_SIGN, CKA_VERIFY, CKA_EXTRACTABLE].map(yes);
        let attributes = [&uses[..], &[number(CKA_VALUE_LEN, 48)]].concat();
        self.generate(session, CKM_GENERIC_SECRET_KEY_GEN, &attributes).expect("secret")
    }

    /// Generates a generic secret that can only derive.
    pub fn generate_derivation_key(&self, session: CK_SESSION_HANDLE) -> CK_OBJECT_HANDLE {
        let attributes = [yes(CKA_DERIVE), number(CKA_VALUE_LEN, 48)];
        self.generate(session, CKM_GENERIC_SECRET_KEY_GEN, &attributes).expect("a root key")
    }

    /// Generates a 2048-bit RSA key pair for signing and decryption.
    pub fn generate_rsa_pair(&self, session: CK_SESSION_HANDLE) -> KeyPairHandles {
        let public = [number(CKA_MODULUS_BITS, 2048), yes(CKA_VERIFY), yes(CKA_ENCRYPT)];
        let private = [CKA_SIGN, CKA_SIGN_RECOVER, CKA_DECRYPT, CKA_EXTRACTABLE].map(yes);
        self.generate_pair(session, CKM_RSA_PKCS_KEY_PAIR_GEN, &public, &private).expect("RSA pair")
    }

    /// Generates an RSA key pair that can also wrap and unwrap, which requires a token with relaxed key rules.
    pub fn rsa_with_all_usages(&self, session: CK_SESSION_HANDLE) -> KeyPairHandles {
        let public = [number(CKA_MODULUS_BITS, 2048), yes(CKA_WRAP), yes(CKA_VERIFY), yes(CKA_ENCRYPT)];
        let private = [CKA_UNWRAP, CKA_SIGN, CKA_SIGN_RECOVER, CKA_DECRYPT, CKA_EXTRACTABLE].map(yes);
        self.generate_pair(session, CKM_RSA_PKCS_KEY_PAIR_GEN, &public, &private).expect("RSA pair")
    }

    pub fn generate_ec_pair(&self, session: CK_SESSION_HANDLE, params: &[u8]) -> KeyPairHandles {
        let public = [bytes(CKA_EC_PARAMS, params)];
        self.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &[yes(CKA_EXTRACTABLE)]).expect("EC pair")
    }

    pub fn generate_x25519_pair(&self, session: CK_SESSION_HANDLE) -> KeyPairHandles {
        let public = [bytes(CKA_EC_PARAMS, X25519)];
        let private = [yes(CKA_EXTRACTABLE)];
        self.generate_pair(session, CKM_EC_MONTGOMERY_KEY_PAIR_GEN, &public, &private).expect("X25519 pair")
    }

    pub fn wrap(
        &self,
        session: CK_SESSION_HANDLE,
        mut by: CK_MECHANISM,
        wrapping: CK_OBJECT_HANDLE,
        key: CK_OBJECT_HANDLE,
    ) -> Result<Vec<u8>> {
        let (mut out, mut length) = (vec![0; 4096], 4096);
        check(call!(self, C_WrapKey, session, &mut by, wrapping, key, out.as_mut_ptr(), &mut length))?;
        out.truncate(length as usize);
        Ok(out)
    }

    pub fn unwrap(
        &self,
        session: CK_SESSION_HANDLE,
        mut by: CK_MECHANISM,
        unwrapping: CK_OBJECT_HANDLE,
        wrapped: &[u8],
        attributes: &[Attribute],
    ) -> Result<CK_OBJECT_HANDLE> {
        let (mut list, mut key, by) = (template(attributes), 0, &mut by);
        let (data, size) = (wrapped.as_ptr().cast_mut(), wrapped.len() as CK_ULONG);
        let (start, count) = (list.as_mut_ptr(), list.len() as CK_ULONG);
        check(call!(self, C_UnwrapKey, session, by, unwrapping, data, size, start, count, &mut key))?;
        Ok(key)
    }

    /// Generates an EC key pair that wraps and unwraps keys with ECDH.
    pub fn generate_wrapping_pair(
        &self,
        session: CK_SESSION_HANDLE,
        kind: CK_MECHANISM_TYPE,
        params: &[u8],
    ) -> KeyPairHandles {
        let public = [bytes(CKA_EC_PARAMS, params), yes(CKA_WRAP)];
        self.generate_pair(session, kind, &public, &[yes(CKA_UNWRAP)]).expect("a wrapping key pair")
    }

    /// Generates a Diffie-Hellman key pair in the 2048-bit group of RFC 7919.
    pub fn generate_dh_pair(&self, session: CK_SESSION_HANDLE) -> KeyPairHandles {
        let public = [bytes(CKA_PRIME, &vectors::ffdhe2048()), bytes(CKA_BASE, &[2])];
        let private = [yes(CKA_EXTRACTABLE)];
        self.generate_pair(session, CKM_DH_PKCS_KEY_PAIR_GEN, &public, &private).expect("DH pair")
    }

    /// Generates a key pair with this `CKA_PARAMETER_SET`, and all usages that its key type supports.
    pub fn pair_with_parameter_set(
        &self,
        session: CK_SESSION_HANDLE,
        kind: CK_MECHANISM_TYPE,
        set: CK_ULONG,
    ) -> KeyPairHandles {
        let public = [number(CKA_PARAMETER_SET, set)];
        self.generate_pair(session, kind, &public, &[yes(CKA_EXTRACTABLE)])
            .expect("a key pair with this parameter set")
    }

    pub fn generate_ed25519_pair(&self, session: CK_SESSION_HANDLE) -> KeyPairHandles {
        let public = [bytes(CKA_EC_PARAMS, ED25519)];
        self.generate_pair(session, CKM_EC_EDWARDS_KEY_PAIR_GEN, &public, &[]).expect("Ed25519 pair")
    }
}

/// The vendor attribute `CKA_STRONGROOM_OWNER`: the user who owns the object.
pub const OWNER: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0002;
pub const SHARED_WITH: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0003;
pub const SUSPENDED: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0010;

/// Sets one attribute with C_SetAttributeValue, and returns the return code.
pub fn set(
    module: &Module,
    session: CK_SESSION_HANDLE,
    object: CK_OBJECT_HANDLE,
    kind: CK_ATTRIBUTE_TYPE,
    value: &[u8],
) -> CK_RV {
    let attributes = [bytes(kind, value)];
    let mut list = template(&attributes);
    call!(module, C_SetAttributeValue, session, object, list.as_mut_ptr(), 1)
}

/// Signs with ECDSA and a P-256 key. Returns the first error code, or CKR_OK.
pub fn sign(module: &Module, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> CK_RV {
    let mut ecdsa = CK_MECHANISM { mechanism: CKM_ECDSA, pParameter: null_mut(), ulParameterLen: 0 };
    let begun = call!(module, C_SignInit, session, &mut ecdsa, key);
    if begun != CKR_OK {
        return begun;
    }
    let (mut hash, mut signature, mut length) = ([1; 32], [0; 64], 64);
    call!(module, C_Sign, session, hash.as_mut_ptr(), 32, signature.as_mut_ptr(), &mut length)
}
