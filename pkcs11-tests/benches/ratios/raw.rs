//! The upper bound for throughput: AWS-LC called directly in a loop, without PKCS#11, with keys prepared in advance.

use crate::Operation;
use crate::operation::increment_nonce;
use crate::task::{KeyPairType, Task};
use aws_lc_sys as aws;
use cryptoki_sys::{CKM_AES_KEY_WRAP, CKM_AES_KEY_WRAP_KWP, CKM_HKDF_DERIVE};
use std::ptr::{null, null_mut};

/// Returns the AWS-LC operation for a task, or `None` if the task has no raw equivalent.
pub fn operation(task: Task) -> Option<Operation<'static>> {
    Some(match task {
        Task::Sign(pair) => signature(pair, false),
        Task::Verify(pair) => signature(pair, true),
        Task::Agree => build_ecdh_operation(),
        Task::DecryptOaep => build_oaep_operation(),
        Task::Decapsulate => build_decapsulate_operation(),
        Task::X25519 => build_x25519_operation(),
        Task::WrapKey(CKM_AES_KEY_WRAP) => build_key_wrap_operation(32),
        Task::WrapKey(_) => build_padded_key_wrap_operation(),
        Task::UnwrapKey(kind) => build_key_unwrap_operation(kind == CKM_AES_KEY_WRAP_KWP),
        Task::Derive(kind) => build_kdf_operation(kind == CKM_HKDF_DERIVE),
        Task::Encrypt(size) => build_aead_operation(size, select_aead(true)),
        Task::Digest(size) => digest(sha256(), size),
        Task::Hmac(size) => build_hmac_operation(sha256(), size),
        Task::Random(size) => build_random_operation(size),
        Task::Session | Task::SessionInfo => return None,
    })
}

fn signature(pair: KeyPairType, verify: bool) -> Operation<'static> {
    match pair {
        KeyPairType::Rsa(bits) => build_rsa_operation(bits, verify),
        KeyPairType::P256 => build_ecdsa_operation(aws::NID_X9_62_prime256v1, 32, verify),
        KeyPairType::P384 => build_ecdsa_operation(aws::NID_secp384r1, 48, verify),
        KeyPairType::Ed25519 => build_ed25519_operation(verify),
        KeyPairType::MlDsa65 => build_ml_dsa_operation(verify),
    }
}

/// Generates an RSA key of this size.
fn generate_rsa_key(bits: u64) -> *mut aws::RSA {
    // SAFETY: the handles are newly created and are never freed.
    unsafe {
        let (key, exponent) = (aws::RSA_new(), aws::BN_new());
        assert_eq!(aws::BN_set_word(exponent, 65537), 1);
        assert_eq!(aws::RSA_generate_key_ex(key, bits as i32, exponent, null_mut()), 1);
        key
    }
}

fn build_rsa_operation(bits: u64, verify: bool) -> Operation<'static> {
    let (key, digest, mut signature, mut length) = (generate_rsa_key(bits), [7u8; 32], [0u8; 1024], 0);
    // SAFETY: the key is never freed, and the buffers outlive the calls.
    let sign = move |signature: &mut [u8; 1024], length: &mut u32| unsafe {
        aws::RSA_sign(aws::NID_sha256, digest.as_ptr(), 32, signature.as_mut_ptr(), length, key) == 1
    };
    if !verify {
        return Box::new(move || sign(&mut signature, &mut length));
    }
    assert!(sign(&mut signature, &mut length));
    // SAFETY: the key is never freed, and the buffers outlive the calls.
    Box::new(move || unsafe {
        aws::RSA_verify(aws::NID_sha256, digest.as_ptr(), 32, signature.as_ptr(), length as usize, key) == 1
    })
}

fn build_ecdsa_operation(curve: i32, size: usize, verify: bool) -> Operation<'static> {
    let (digest, mut signature, mut length) = ([7u8; 48], [0u8; 160], 0);
    // SAFETY: the key is never freed, and the buffers outlive the calls.
    unsafe {
        let key = aws::EC_KEY_new_by_curve_name(curve);
        assert_eq!(aws::EC_KEY_generate_key(key), 1);
        let sign = move |signature: &mut [u8; 160], length: &mut u32| {
            aws::ECDSA_sign(0, digest.as_ptr(), size, signature.as_mut_ptr(), length, key) == 1
        };
        assert!(sign(&mut signature, &mut length));
        if verify {
            return Box::new(move || {
                aws::ECDSA_verify(0, digest.as_ptr(), size, signature.as_ptr(), length as usize, key) == 1
            });
        }
        Box::new(move || sign(&mut signature, &mut length))
    }
}

fn build_ed25519_operation(verify: bool) -> Operation<'static> {
    let (mut public, mut private, mut signature, message) = ([0u8; 32], [0u8; 64], [0u8; 64], [7u8; 32]);
    // SAFETY: the buffers have the documented sizes.
    unsafe {
        aws::ED25519_keypair(public.as_mut_ptr(), private.as_mut_ptr());
        assert_eq!(aws::ED25519_sign(signature.as_mut_ptr(), message.as_ptr(), 32, private.as_ptr()), 1);
        if verify {
            return Box::new(move || {
                aws::ED25519_verify(message.as_ptr(), 32, signature.as_ptr(), public.as_ptr()) == 1
            });
        }
        Box::new(move || {
            aws::ED25519_sign(signature.as_mut_ptr(), message.as_ptr(), 32, private.as_ptr()) == 1
        })
    }
}

/// Returns a closure that signs or verifies with ML-DSA, given a precomputed message representative (mu).
fn build_ml_dsa_operation(verify: bool) -> Operation<'static> {
    let (seed, representative, mut signature) = ([7u8; 32], [7u8; 64], vec![0u8; 3309]);
    // SAFETY: the key and contexts are never freed, and the buffers outlive the calls.
    unsafe {
        let key = aws::EVP_PKEY_pqdsa_new_raw_private_key(aws::NID_MLDSA65, seed.as_ptr(), 32);
        let call = aws::EVP_PKEY_CTX_new(key, null_mut());
        assert_eq!(aws::EVP_PKEY_sign_init(call), 1);
        let sign = move |signature: &mut [u8]| {
            let mut length = signature.len();
            aws::EVP_PKEY_sign(call, signature.as_mut_ptr(), &mut length, representative.as_ptr(), 64) == 1
        };
        if !verify {
            return Box::new(move || sign(&mut signature));
        }
        assert!(sign(&mut signature));
        let call = aws::EVP_PKEY_CTX_new(key, null_mut());
        assert_eq!(aws::EVP_PKEY_verify_init(call), 1);
        Box::new(move || {
            aws::EVP_PKEY_verify(call, signature.as_ptr(), signature.len(), representative.as_ptr(), 64) == 1
        })
    }
}

/// Returns a closure that performs ECDH on P-256, including decoding the peer's point.
fn build_ecdh_operation() -> Operation<'static> {
    let (mut point, mut shared) = ([0u8; 65], [0u8; 32]);
    // SAFETY: the key and the point are never freed, and the buffers outlive the calls.
    unsafe {
        let key = aws::EC_KEY_new_by_curve_name(aws::NID_X9_62_prime256v1);
        assert_eq!(aws::EC_KEY_generate_key(key), 1);
        let (group, public) = (aws::EC_KEY_get0_group(key), aws::EC_KEY_get0_public_key(key));
        let form = aws::point_conversion_form_t::POINT_CONVERSION_UNCOMPRESSED;
        assert_eq!(aws::EC_POINT_point2oct(group, public, form, point.as_mut_ptr(), 65, null_mut()), 65);
        let peer = aws::EC_POINT_new(group);
        Box::new(move || {
            aws::EC_POINT_oct2point(group, peer, point.as_ptr(), 65, null_mut()) == 1
                && aws::ECDH_compute_key(shared.as_mut_ptr().cast(), 32, peer, key, None) == 32
        })
    }
}

fn build_x25519_operation() -> Operation<'static> {
    let (mut public, mut private, mut shared) = ([0u8; 32], [0u8; 32], [0u8; 32]);
    // SAFETY: the buffers have the documented sizes.
    unsafe {
        aws::X25519_keypair(public.as_mut_ptr(), private.as_mut_ptr());
        Box::new(move || aws::X25519(shared.as_mut_ptr(), private.as_ptr(), public.as_ptr()) == 1)
    }
}

fn build_oaep_operation() -> Operation<'static> {
    let (key, secret, mut sealed, mut length) = (generate_rsa_key(2048), [5u8; 32], [0u8; 256], 0);
    let padding = aws::RSA_PKCS1_OAEP_PADDING;
    // SAFETY: the key is never freed, and the buffers outlive the calls.
    unsafe {
        let out = sealed.as_mut_ptr();
        assert_eq!(aws::RSA_encrypt(key, &mut length, out, 256, secret.as_ptr(), 32, padding), 1);
        Box::new(move || {
            let mut opened = [0u8; 256];
            let out = opened.as_mut_ptr();
            aws::RSA_decrypt(key, &mut length, out, 256, sealed.as_ptr(), 256, padding) == 1
        })
    }
}

fn build_decapsulate_operation() -> Operation<'static> {
    let (mut sealed, mut shared) = (vec![0u8; 1088], [0u8; 32]);
    // SAFETY: the key and contexts are never freed, and the buffers outlive the calls.
    unsafe {
        let maker = aws::EVP_PKEY_CTX_new_id(aws::EVP_PKEY_KEM, null_mut());
        assert_eq!(aws::EVP_PKEY_CTX_kem_set_params(maker, aws::NID_MLKEM768), 1);
        let mut key = null_mut();
        assert_eq!(aws::EVP_PKEY_keygen_init(maker), 1);
        assert_eq!(aws::EVP_PKEY_keygen(maker, &mut key), 1);
        let call = aws::EVP_PKEY_CTX_new(key, null_mut());
        let (mut length, mut size) = (sealed.len(), 32);
        let (out, secret) = (sealed.as_mut_ptr(), shared.as_mut_ptr());
        assert_eq!(aws::EVP_PKEY_encapsulate(call, out, &mut length, secret, &mut size), 1);
        Box::new(move || {
            let mut size = 32;
            let secret = shared.as_mut_ptr();
            aws::EVP_PKEY_decapsulate(call, secret, &mut size, sealed.as_ptr(), sealed.len()) == 1
        })
    }
}

/// Returns a closure that wraps `size` bytes with AES key wrap (RFC 3394).
pub fn build_key_wrap_operation(size: usize) -> Operation<'static> {
    let mut key: Box<aws::AES_KEY> = Box::default();
    let (inner, mut out) = (vec![5u8; size], vec![0u8; size + 8]);
    // SAFETY: the key is set up before it is used.
    unsafe {
        assert_eq!(aws::AES_set_encrypt_key([1u8; 32].as_ptr(), 256, &mut *key), 0);
        Box::new(move || {
            aws::AES_wrap_key(&*key, null(), out.as_mut_ptr(), inner.as_ptr(), size) == out.len() as i32
        })
    }
}

/// Returns a closure that wraps 32 bytes with padded AES key wrap (RFC 5649).
fn build_padded_key_wrap_operation() -> Operation<'static> {
    let mut key: Box<aws::AES_KEY> = Box::default();
    let (inner, mut out) = ([5u8; 32], [0u8; 40]);
    // SAFETY: the key schedule is initialised before it is used.
    unsafe {
        assert_eq!(aws::AES_set_encrypt_key([1u8; 32].as_ptr(), 256, &mut *key), 0);
        Box::new(move || {
            let mut length = 0;
            aws::AES_wrap_key_padded(&*key, out.as_mut_ptr(), &mut length, 40, inner.as_ptr(), 32) == 1
        })
    }
}

fn build_key_unwrap_operation(padded: bool) -> Operation<'static> {
    let (mut wrapping, mut key): (Box<aws::AES_KEY>, Box<aws::AES_KEY>) = Default::default();
    let (inner, mut wrapped, mut out) = ([5u8; 32], [0u8; 40], [0u8; 40]);
    // SAFETY: both key schedules are initialised before they are used.
    unsafe {
        assert_eq!(aws::AES_set_encrypt_key([1u8; 32].as_ptr(), 256, &mut *wrapping), 0);
        assert_eq!(aws::AES_set_decrypt_key([1u8; 32].as_ptr(), 256, &mut *key), 0);
        let (to, from, mut length) = (wrapped.as_mut_ptr(), inner.as_ptr(), 0);
        let done = if padded {
            aws::AES_wrap_key_padded(&*wrapping, to, &mut length, 40, from, 32) == 1
        } else {
            aws::AES_wrap_key(&*wrapping, null(), to, from, 32) == 40
        };
        assert!(done);
        Box::new(move || {
            let (to, from, mut length) = (out.as_mut_ptr(), wrapped.as_ptr(), 0);
            if padded {
                aws::AES_unwrap_key_padded(&*key, to, &mut length, 40, from, 40) == 1
            } else {
                aws::AES_unwrap_key(&*key, null(), to, from, 40) == 32
            }
        })
    }
}

fn build_kdf_operation(by_hkdf: bool) -> Operation<'static> {
    let (secret, text, mut out) = ([1u8; 48], b"text", [0u8; 32]);
    // SAFETY: each length matches the buffer that it is passed with.
    Box::new(move || unsafe {
        let (to, from, info) = (out.as_mut_ptr(), secret.as_ptr(), text.as_ptr());
        if by_hkdf {
            aws::HKDF(to, 32, sha256(), from, 48, null(), 0, info, 4) == 1
        } else {
            aws::KBKDF_ctr_hmac(to, 32, sha256(), from, 48, info, 4) == 1
        }
    })
}

pub fn select_aead(gcm: bool) -> *const aws::EVP_AEAD {
    // SAFETY: both functions only return a pointer to a static table.
    unsafe { if gcm { aws::EVP_aead_aes_256_gcm() } else { aws::EVP_aead_chacha20_poly1305() } }
}

pub fn build_aead_operation(size: usize, kind: *const aws::EVP_AEAD) -> Operation<'static> {
    let (key, mut iv, plain, mut sealed) = ([1u8; 32], [0u8; 12], vec![5u8; size], vec![0u8; size + 16]);
    // SAFETY: the context is never freed, and the buffers outlive the calls.
    unsafe {
        let context = aws::EVP_AEAD_CTX_new(kind, key.as_ptr(), 32, 16);
        assert!(!context.is_null());
        Box::new(move || {
            increment_nonce(&mut iv);
            let (mut length, capacity, out) = (0, sealed.len(), sealed.as_mut_ptr());
            let (nonce, data) = (iv.as_ptr(), plain.as_ptr());
            aws::EVP_AEAD_CTX_seal(context, out, &mut length, capacity, nonce, 12, data, size, null(), 0) == 1
        })
    }
}

/// Returns an encryption operation that sets the IV again for each message.
pub fn build_cipher_operation(kind: *const aws::EVP_CIPHER, size: usize) -> Operation<'static> {
    // XTS requires the two halves of the key to differ.
    let key: [u8; 64] = std::array::from_fn(|index| index as u8);
    let (iv, plain, mut sealed) = ([7u8; 16], vec![5u8; size], vec![0u8; size + 16]);
    // SAFETY: the context is never freed, and the buffers outlive the calls.
    unsafe {
        let context = aws::EVP_CIPHER_CTX_new();
        assert_eq!(aws::EVP_EncryptInit_ex(context, kind, null_mut(), key.as_ptr(), iv.as_ptr()), 1);
        Box::new(move || {
            let (mut length, out) = (0, sealed.as_mut_ptr());
            aws::EVP_EncryptInit_ex(context, null(), null_mut(), null(), iv.as_ptr()) == 1
                && aws::EVP_EncryptUpdate(context, out, &mut length, plain.as_ptr(), size as i32) == 1
        })
    }
}

/// AES-256-CCM, which needs the data length in advance.
pub fn build_ccm_operation(size: usize) -> Operation<'static> {
    let (key, iv, plain, mut sealed) = ([1u8; 32], [7u8; 12], vec![5u8; size], vec![0u8; size]);
    // SAFETY: the context is never freed, and the buffers outlive the calls.
    unsafe {
        let (context, set) = (aws::EVP_CIPHER_CTX_new(), aws::EVP_CIPHER_CTX_ctrl);
        let kind = aws::EVP_aes_256_ccm();
        assert_eq!(aws::EVP_EncryptInit_ex(context, kind, null_mut(), null(), null()), 1);
        assert_eq!(set(context, aws::EVP_CTRL_AEAD_SET_IVLEN, 12, null_mut()), 1);
        assert_eq!(set(context, aws::EVP_CTRL_AEAD_SET_TAG, 16, null_mut()), 1);
        assert_eq!(aws::EVP_EncryptInit_ex(context, null(), null_mut(), key.as_ptr(), iv.as_ptr()), 1);
        Box::new(move || {
            let (mut length, out, data) = (0, sealed.as_mut_ptr(), plain.as_ptr());
            aws::EVP_EncryptInit_ex(context, null(), null_mut(), null(), iv.as_ptr()) == 1
                && aws::EVP_EncryptUpdate(context, null_mut(), &mut length, null(), size as i32) == 1
                && aws::EVP_EncryptUpdate(context, out, &mut length, data, size as i32) == 1
        })
    }
}

pub fn build_chacha20_operation(size: usize) -> Operation<'static> {
    let (key, iv, plain, mut sealed) = ([1u8; 32], [7u8; 12], vec![5u8; size], vec![0u8; size]);
    // SAFETY: both buffers are `size` bytes long.
    Box::new(move || unsafe {
        aws::CRYPTO_chacha_20(sealed.as_mut_ptr(), plain.as_ptr(), size, key.as_ptr(), iv.as_ptr(), 1);
        true
    })
}

fn sha256() -> *const aws::EVP_MD {
    // SAFETY: the function only returns a pointer to a static table.
    unsafe { aws::EVP_sha256() }
}

pub fn digest(kind: *const aws::EVP_MD, size: usize) -> Operation<'static> {
    let (data, mut digest) = (vec![5u8; size], [0u8; 64]);
    // SAFETY: the output has room for any digest.
    Box::new(move || unsafe {
        let out = digest.as_mut_ptr();
        aws::EVP_Digest(data.as_ptr().cast(), size, out, null_mut(), kind, null_mut()) == 1
    })
}

pub fn build_hmac_operation(kind: *const aws::EVP_MD, size: usize) -> Operation<'static> {
    let (key, data, mut mac) = ([1u8; 32], vec![5u8; size], [0u8; 64]);
    // SAFETY: the context is never freed, and the buffers outlive the calls.
    unsafe {
        let context = aws::HMAC_CTX_new();
        assert_eq!(aws::HMAC_Init_ex(context, key.as_ptr().cast(), 32, kind, null_mut()), 1);
        Box::new(move || {
            let mut length = 0;
            aws::HMAC_Init_ex(context, null(), 0, null(), null_mut()) == 1
                && aws::HMAC_Update(context, data.as_ptr(), size) == 1
                && aws::HMAC_Final(context, mac.as_mut_ptr(), &mut length) == 1
        })
    }
}

/// CMAC with AES-256.
pub fn build_cmac_operation(size: usize) -> Operation<'static> {
    let (key, data, mut mac) = ([1u8; 32], vec![5u8; size], [0u8; 16]);
    // SAFETY: the context is never freed, and the buffers outlive the calls.
    unsafe {
        let context = aws::CMAC_CTX_new();
        assert_eq!(aws::CMAC_Init(context, key.as_ptr().cast(), 32, aws::EVP_aes_256_cbc(), null_mut()), 1);
        Box::new(move || {
            let mut length = 0;
            aws::CMAC_Reset(context) == 1
                && aws::CMAC_Update(context, data.as_ptr(), size) == 1
                && aws::CMAC_Final(context, mac.as_mut_ptr(), &mut length) == 1
        })
    }
}

fn build_random_operation(size: usize) -> Operation<'static> {
    let mut out = vec![0u8; size];
    // SAFETY: the pointer and the length belong to the same buffer.
    Box::new(move || unsafe { aws::RAND_bytes(out.as_mut_ptr(), out.len()) == 1 })
}
