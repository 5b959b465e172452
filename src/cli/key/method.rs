//! Key wrapping methods, named as in the CloudHSM CLI.

use crate::output::{Failure, failure};
use strongroom_base::error::{Code, Error};
use strongroom_base::hint::hint;
use strongroom_crypto::Hash;
use strongroom_model::mechanism::{Mechanism, Params};
use strongroom_operations::key::names::argument;
use strongroom_operations::parameters::{find_mechanism, hash};

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum WrapMethod {
    /// Wrap the key with a temporary AES key, which is encrypted with RSA-OAEP. For keys of any size.
    RsaAes,
    /// Encrypt the key directly with RSA-OAEP. Only for secret keys, which are short enough.
    RsaOaep,
    /// AES key wrap with padding (RFC 5649): keys of any size.
    #[value(alias = "aes-kwp")]
    AesZeroPad,
    /// AES key wrap (RFC 3394). The key's length must be a multiple of 8 bytes.
    #[value(alias = "aes-kw")]
    AesNoPad,
}

impl WrapMethod {
    pub(crate) fn mechanism(self) -> Result<&'static Mechanism, Failure> {
        find_mechanism(match self {
            WrapMethod::RsaAes => "rsa-aes-key-wrap",
            WrapMethod::RsaOaep => "rsa-pkcs-oaep",
            WrapMethod::AesZeroPad => "aes-key-wrap-kwp",
            WrapMethod::AesNoPad => "aes-key-wrap",
        })
    }

    pub(crate) fn params(self, hash: Hash, mgf: Option<Hash>) -> Params {
        let (mgf, label) = (mgf.unwrap_or(hash), Vec::new());
        match self {
            WrapMethod::RsaAes => Params::RsaAes { key_bits: 256, hash, mgf, label },
            WrapMethod::RsaOaep => Params::Oaep { hash, mgf, label },
            WrapMethod::AesZeroPad | WrapMethod::AesNoPad => Params::None,
        }
    }
}

/// The options that select the hash functions for RSA-OAEP.
#[derive(clap::Args)]
pub(crate) struct OaepHashes {
    /// RSA: the hash of OAEP.
    #[arg(long, alias = "hash-function", value_name = "NAME", default_value = "sha256", value_parser = hash)]
    pub(crate) hash: Hash,
    /// RSA: the hash for MGF1 [default: the same as for OAEP].
    #[arg(long, value_name = "NAME", value_parser = hash)]
    pub(crate) mgf: Option<Hash>,
}

/// Builds the error for a key whose attributes forbid the operation. It names the attribute responsible.
pub(crate) fn build_not_allowed_error(error: Error, key: &str, other: &str, operation: &str) -> Failure {
    error.explain(|code| {

    match code {
        Code::KeyFunctionNotPermitted => failure!(
            "{key} may not {operation}: it has expired or is suspended, its {operation} attribute is false, or it also \
             allows data operations such as encrypt. ({code})"
        )
        .hint(hint!(
            "`strongroom key info {key}` shows its state and its usages. `strongroom key create NAME --for wrap` makes \
             a key that only wraps and unwraps.",
            key = argument(key)
        )),
        Code::KeyHandleInvalid if operation == "wrap" => failure!("{key} may not wrap {other}, which does not match its template. ({code})")
            .hint("a key from `strongroom key create NAME --for wrap` wraps keys that can sign, or with --children encrypt AES keys \
             that can decrypt. They must allow every mechanism."),
        Code::KeyUnextractable => {
            failure!("{other} cannot be exported: its extractable attribute is false. ({code})")
                .hint("this attribute cannot be changed; if you need an exportable key, generate a new one with \
                 extractable=true.")
        }
        _ => code.into(),
    }
})
}
