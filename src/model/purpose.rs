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
    /// Whether one operation serves many messages, each of which is a use of its own.
    pub const fn is_over_messages(self) -> bool {
        matches!(
            self,
            Purpose::MessageEncrypt | Purpose::MessageDecrypt | Purpose::MessageSign | Purpose::MessageVerify
        )
    }
}
