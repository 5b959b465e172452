//! Round trips of cryptographic operations.
