//! The OpenSSL baseline: the system's libcrypto, through its EVP interface. It is loaded dynamically, so that its
//! symbols do not clash with AWS-LC's.

use crate::Operation;
use crate::operation::increment_nonce;
use crate::task::{KeyPairType, Task};
use libloading::Library;
use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::ptr::{null, null_mut};

type OpaquePtr = *mut c_void;

const EVP_CTRL_AEAD_GET_TAG: c_int = 0x10;

macro_rules! functions {
    ($($name:ident: fn($($argument:ty),*) -> $answer:ty;)*) => {
        /// The libcrypto functions that the benchmark calls.
        #[allow(non_snake_case)]
        pub struct Openssl {
            $($name: unsafe extern "C" fn($($argument),*) -> $answer,)*
            _library: Library,
        }

        impl Openssl {
            /// Loads libcrypto, which then stays loaded for the life of the process.
            pub fn load() -> &'static Openssl {
                // SAFETY: the functions have these types in OpenSSL 3.
                let loaded = unsafe {
                    let library = Library::new("libcrypto.so.3").expect("libcrypto.so.3");
                    Openssl {
                        $($name: *library
                            .get(concat!(stringify!($name), "\0").as_bytes())
                            .expect(stringify!($name)),)*
                        _library: library,
                    }
                };
                Box::leak(Box::new(loaded))
            }
        }
    };
}

functions! {
    EVP_PKEY_CTX_new_from_name: fn(OpaquePtr, *const c_char, *const c_char) -> OpaquePtr;
    EVP_PKEY_CTX_new: fn(OpaquePtr, OpaquePtr) -> OpaquePtr;
    EVP_PKEY_keygen_init: fn(OpaquePtr) -> c_int;
    EVP_PKEY_CTX_set_rsa_keygen_bits: fn(OpaquePtr, c_int) -> c_int;
    EVP_PKEY_CTX_set_group_name: fn(OpaquePtr, *const c_char) -> c_int;
    EVP_PKEY_generate: fn(OpaquePtr, *mut OpaquePtr) -> c_int;
    EVP_PKEY_sign_init: fn(OpaquePtr) -> c_int;
    EVP_PKEY_sign: fn(OpaquePtr, *mut u8, *mut usize, *const u8, usize) -> c_int;
    EVP_PKEY_verify_init: fn(OpaquePtr) -> c_int;
    EVP_PKEY_verify: fn(OpaquePtr, *const u8, usize, *const u8, usize) -> c_int;
    EVP_MD_CTX_new: fn() -> OpaquePtr;
    EVP_MD_CTX_free: fn(OpaquePtr) -> ();
    EVP_DigestSignInit: fn(OpaquePtr, *mut OpaquePtr, *const c_void, OpaquePtr, OpaquePtr) -> c_int;
    EVP_DigestSign: fn(OpaquePtr, *mut u8, *mut usize, *const u8, usize) -> c_int;
    EVP_DigestVerifyInit: fn(OpaquePtr, *mut OpaquePtr, *const c_void, OpaquePtr, OpaquePtr) -> c_int;
    EVP_DigestVerify: fn(OpaquePtr, *const u8, usize, *const u8, usize) -> c_int;
    EVP_CIPHER_CTX_new: fn() -> OpaquePtr;
    EVP_CIPHER_CTX_ctrl: fn(OpaquePtr, c_int, c_int, *mut u8) -> c_int;
    EVP_EncryptInit_ex: fn(OpaquePtr, *const c_void, OpaquePtr, *const u8, *const u8) -> c_int;
    EVP_EncryptUpdate: fn(OpaquePtr, *mut u8, *mut c_int, *const u8, c_int) -> c_int;
    EVP_EncryptFinal_ex: fn(OpaquePtr, *mut u8, *mut c_int) -> c_int;
    EVP_aes_256_gcm: fn() -> *const c_void;
    EVP_sha256: fn() -> *const c_void;
    EVP_Digest: fn(*const u8, usize, *mut u8, *mut c_uint, *const c_void, OpaquePtr) -> c_int;
    HMAC: fn(*const c_void, *const u8, c_int, *const u8, usize, *mut u8, *mut c_uint) -> *mut u8;
    RAND_bytes: fn(*mut u8, c_int) -> c_int;
}

impl Openssl {
    /// Returns the OpenSSL operation for a task, or `None` if the task is not compared.
    pub fn operation(&'static self, task: Task) -> Option<Operation<'static>> {
        Some(match task {
            Task::Sign(KeyPairType::Ed25519) => self.build_ed25519_operation(false),
            Task::Verify(KeyPairType::Ed25519) => self.build_ed25519_operation(true),
            Task::Sign(KeyPairType::MlDsa65) | Task::Verify(KeyPairType::MlDsa65) => return None,
            Task::Sign(pair) => self.signature(pair, false),
            Task::Verify(pair) => self.signature(pair, true),
            Task::Encrypt(size) => self.build_gcm_operation(size),
            Task::Digest(size) => self.digest(size),
            Task::Hmac(size) => self.build_hmac_operation(size),
            Task::Random(size) => self.build_random_operation(size),
            _ => return None,
        })
    }

    fn key(&self, kind: &CStr, bits: Option<u64>, curve: Option<&CStr>) -> OpaquePtr {
        let mut key = null_mut();
        // SAFETY: the handles are newly created and are never freed.
        unsafe {
            let maker = (self.EVP_PKEY_CTX_new_from_name)(null_mut(), kind.as_ptr(), null());
            assert_eq!((self.EVP_PKEY_keygen_init)(maker), 1);
            if let Some(bits) = bits {
                assert_eq!((self.EVP_PKEY_CTX_set_rsa_keygen_bits)(maker, bits as c_int), 1);
            }
            if let Some(curve) = curve {
                assert_eq!((self.EVP_PKEY_CTX_set_group_name)(maker, curve.as_ptr()), 1);
            }
            assert_eq!((self.EVP_PKEY_generate)(maker, &mut key), 1);
        }
        key
    }

    fn signature(&'static self, pair: KeyPairType, verify: bool) -> Operation<'static> {
        let key = match pair {
            KeyPairType::Rsa(bits) => self.key(c"RSA", Some(bits), None),
            KeyPairType::P384 => self.key(c"EC", None, Some(c"P-384")),
            _ => self.key(c"EC", None, Some(c"P-256")),
        };
        let (message, mut signature) = (pair.message(), vec![0u8; 1024]);
        // SAFETY: the key is never freed, and the buffers outlive the calls.
        unsafe {
            let call = (self.EVP_PKEY_CTX_new)(key, null_mut());
            assert_eq!((self.EVP_PKEY_sign_init)(call), 1);
            let mut length = signature.len();
            let (data, size) = (message.as_ptr(), message.len());
            assert_eq!((self.EVP_PKEY_sign)(call, signature.as_mut_ptr(), &mut length, data, size), 1);
            if verify {
                assert_eq!((self.EVP_PKEY_verify_init)(call), 1);
                return Box::new(move || {
                    (self.EVP_PKEY_verify)(call, signature.as_ptr(), length, message.as_ptr(), size) == 1
                });
            }
            Box::new(move || {
                let (mut length, out) = (signature.len(), signature.as_mut_ptr());
                (self.EVP_PKEY_sign)(call, out, &mut length, message.as_ptr(), size) == 1
            })
        }
    }

    fn build_ed25519_operation(&'static self, verify: bool) -> Operation<'static> {
        let (key, message, mut signature) = (self.key(c"ED25519", None, None), [7u8; 32], [0u8; 64]);
        // SAFETY: the key is never freed, and the buffers outlive the calls.
        let sign = move |signature: &mut [u8; 64]| unsafe {
            let (call, mut length) = ((self.EVP_MD_CTX_new)(), 64);
            let begun = (self.EVP_DigestSignInit)(call, null_mut(), null(), null_mut(), key) == 1;
            let out = signature.as_mut_ptr();
            let done = (self.EVP_DigestSign)(call, out, &mut length, message.as_ptr(), 32) == 1;
            (self.EVP_MD_CTX_free)(call);
            begun && done
        };
        if !verify {
            return Box::new(move || sign(&mut signature));
        }
        assert!(sign(&mut signature));
        // SAFETY: the key is never freed, and the buffers outlive the calls.
        Box::new(move || unsafe {
            let call = (self.EVP_MD_CTX_new)();
            let begun = (self.EVP_DigestVerifyInit)(call, null_mut(), null(), null_mut(), key) == 1;
            let done = (self.EVP_DigestVerify)(call, signature.as_ptr(), 64, message.as_ptr(), 32) == 1;
            (self.EVP_MD_CTX_free)(call);
            begun && done
        })
    }

    fn build_gcm_operation(&'static self, size: usize) -> Operation<'static> {
        let (key, mut iv, plain, mut sealed) = ([1u8; 32], [0u8; 12], vec![5u8; size], vec![0u8; size + 16]);
        // SAFETY: the context is never freed, and the buffers outlive the calls.
        unsafe {
            let (call, kind) = ((self.EVP_CIPHER_CTX_new)(), (self.EVP_aes_256_gcm)());
            assert_eq!((self.EVP_EncryptInit_ex)(call, kind, null_mut(), key.as_ptr(), null()), 1);
            Box::new(move || {
                increment_nonce(&mut iv);
                let (mut length, out) = (0, sealed.as_mut_ptr());
                (self.EVP_EncryptInit_ex)(call, null(), null_mut(), null(), iv.as_ptr()) == 1
                    && (self.EVP_EncryptUpdate)(call, out, &mut length, plain.as_ptr(), size as c_int) == 1
                    && (self.EVP_EncryptFinal_ex)(call, out.add(size), &mut length) == 1
                    && (self.EVP_CIPHER_CTX_ctrl)(call, EVP_CTRL_AEAD_GET_TAG, 16, out.add(size)) == 1
            })
        }
    }

    fn digest(&'static self, size: usize) -> Operation<'static> {
        let (data, mut digest) = (vec![5u8; size], [0u8; 32]);
        // SAFETY: the output has 32 bytes.
        Box::new(move || unsafe {
            let (kind, out) = ((self.EVP_sha256)(), digest.as_mut_ptr());
            (self.EVP_Digest)(data.as_ptr(), size, out, null_mut(), kind, null_mut()) == 1
        })
    }

    fn build_hmac_operation(&'static self, size: usize) -> Operation<'static> {
        let (key, data, mut mac) = ([1u8; 32], vec![5u8; size], [0u8; 32]);
        // SAFETY: the output buffer has the 32 bytes that HMAC-SHA-256 writes.
        Box::new(move || unsafe {
            let (kind, mut length, out) = ((self.EVP_sha256)(), 0, mac.as_mut_ptr());
            !(self.HMAC)(kind, key.as_ptr(), 32, data.as_ptr(), size, out, &mut length).is_null()
        })
    }

    fn build_random_operation(&'static self, size: usize) -> Operation<'static> {
        let mut out = vec![0u8; size];
        // SAFETY: the pointer and the length belong to the same buffer.
        Box::new(move || unsafe { (self.RAND_bytes)(out.as_mut_ptr(), size as c_int) == 1 })
    }
}
