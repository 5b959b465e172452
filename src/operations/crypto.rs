//! Signs, verifies, encrypts and decrypts one input.

pub mod base64_text;
pub mod default_mechanism;
pub mod input;
pub mod signature;
pub mod task;
pub mod versions;
