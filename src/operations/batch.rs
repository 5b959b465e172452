//! Signs or verifies many inputs in one command, on a local token or on all hosts of a remote slot.
//!
//! ```text
//! reader ──► queue ──► one worker for each host ──► queue ──► report
//! ```
//!
//! The reader parses the inputs. Workers take chunks of them (`worker`), and return what a failed host did not
//! finish (`hosts`). The queue restores the order and bounds the memory. A local token is a single worker.

pub mod digest_line;
pub mod hosts;
pub mod job;
pub mod queue;
pub mod worker;

use crate::batch::hosts::BatchHosts;
use crate::batch::queue::Queue;
use crate::crypto::default_mechanism::{KeyProfile, MechanismChoice};
use crate::crypto::signature::SignatureFormat;
use cryptoki_sys::{CKK_EC, CKK_RSA};
use strongroom_crypto::Secret;
use strongroom_model::Purpose;
use strongroom_model::mechanism::{ParamShape, Params};

/// What the threads of a batch share.
pub struct Batch {
    pub purpose: Purpose,
    pub method: Method,
    /// How `verify --files-from` checks the lines that have a digest, if it can.
    pub listed_digest_method: Option<Method>,
    pub format: Option<SignatureFormat>,
    pub profile: KeyProfile,
    /// The password for each signature, if the key has `CKA_ALWAYS_AUTHENTICATE`.
    pub confirmation: Option<Secret>,
    pub hosts: BatchHosts,
    pub queue: Queue,
}

/// A mechanism with its parameters.
pub struct Method {
    pub usage: MechanismChoice,
    params: Params,
    /// Whether the signature of a file is also the signature of its digest.
    pub hashes_input: bool,
}

impl Method {
    pub fn new(usage: MechanismChoice, params: Params) -> Method {
        let hashes_input = match usage.mechanism.keys {
            [CKK_EC | CKK_RSA] => usage.signed_hash().is_some(),
            _ => usage.mechanism.name.contains("_HASH_") && usage.mechanism.params == ParamShape::SignContext,
        };
        Method { usage, params, hashes_input }
    }
}

impl Batch {
    pub fn method_for(&self, is_listed_digest: bool) -> &Method {
        self.listed_digest_method.as_ref().filter(|_| is_listed_digest).unwrap_or(&self.method)
    }
}
