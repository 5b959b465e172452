//! The RustCrypto baseline: its crates, called directly in a loop.

use crate::Operation;
use crate::task::{KeyPairType, Task};
use des::cipher::BlockCipherEncrypt;
use ecdsa::signature::hazmat::PrehashSigner;
use ed25519_dalek::Signer;
use hmac::{KeyInit, Mac};
use sha2::Digest;

/// Returns the RustCrypto operation for a task, or `None` if the task is not compared.
pub fn operation(task: Task) -> Option<Operation<'static>> {
    let scalar = [7u8; 48];
    Some(match task {
        Task::Sign(KeyPairType::P256) => {
            let key = p256::ecdsa::SigningKey::from_slice(&scalar[..32]).expect("a scalar");
            Box::new(move || {
                let made: Result<p256::ecdsa::Signature, _> = key.sign_prehash(&[7; 32]);
                std::hint::black_box(made).is_ok()
            })
        }
        Task::Sign(KeyPairType::P384) => {
            let key = p384::ecdsa::SigningKey::from_slice(&scalar).expect("a scalar");
            Box::new(move || {
                let made: Result<p384::ecdsa::Signature, _> = key.sign_prehash(&[7; 48]);
                std::hint::black_box(made).is_ok()
            })
        }
        Task::Sign(KeyPairType::Ed25519) => {
            let key = ed25519_dalek::SigningKey::from_bytes(&[7; 32]);
            Box::new(move || std::hint::black_box(key.try_sign(&[7; 32])).is_ok())
        }
        Task::Digest(size) => {
            let data = vec![5u8; size];
            Box::new(move || {
                std::hint::black_box(sha2::Sha256::digest(&data));
                true
            })
        }
        Task::Hmac(size) => {
            let (data, keyed) = (vec![5u8; size], hmac::Hmac::<sha2::Sha256>::new_from_slice(&[1; 32]));
            let keyed = keyed.expect("a key of any length");
            Box::new(move || {
                let mut state = keyed.clone();
                state.update(&data);
                std::hint::black_box(state.finalize());
                true
            })
        }
        _ => return None,
    })
}

/// The baseline for triple DES, for which Strongroom uses RustCrypto in every build.
pub fn build_triple_des_operation(size: usize) -> Operation<'static> {
    let key: [u8; 24] = std::array::from_fn(|place| place as u8);
    let (cipher, mut data) = (des::TdesEde3::new(&key.into()), vec![5u8; size]);
    Box::new(move || {
        let (blocks, _) = data.as_chunks_mut::<8>();
        blocks.iter_mut().for_each(|block| cipher.encrypt_block(block.into()));
        true
    })
}
