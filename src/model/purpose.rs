//! The kinds of cryptographic operation.

/// The kinds of operation. A session runs at most one of each at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Encrypt,
    Decrypt,
    Digest,
    Sign,
    Verify,
    SignRecover,
    VerifyRecover,
    MessageEncrypt,
    MessageDecrypt,
    MessageSign,
    MessageVerify,
    /// Verifies a signature that is given before the data (C_VerifySignatureInit).
    VerifySignature,
}

impl Purpose {
    /// Whether this is a message-based operation, in which each message counts as a separate use of the key.
    pub const fn is_message_based(self) -> bool {
        matches!(
            self,
            Purpose::MessageEncrypt | Purpose::MessageDecrypt | Purpose::MessageSign | Purpose::MessageVerify
        )
    }
}
