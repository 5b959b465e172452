//! Builds a PKCS#11 mechanism's parameters (IV, AAD, hash, salt length) from command-line options.

use crate::ignored;
use crate::output::{Failure, usage};
use strongroom_base::error::Error;
use strongroom_crypto::{Hash, random};
use strongroom_model::Purpose;
use strongroom_model::mechanism::{Mechanism, ParamShape, Params};
use strongroom_operations::crypto::input::InputSource;
use strongroom_operations::parameters::{Bytes, PreparedParams, hash, hash_in_mechanism_name, hex};

#[derive(clap::Args)]
pub(crate) struct Parameters {
    /// The IV or counter block in hex. It is then not stored in the ciphertext [default: a random IV, prepended to the
    /// ciphertext].
    #[arg(long, value_name = "HEX", value_parser = hex)]
    iv: Option<Bytes>,
    /// AES-GCM, AES-CCM, ChaCha20-Poly1305: additional data that is authenticated, as text.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    aad: String,
    /// RSA-PSS, OAEP and lists of digests: the hash function, unless the mechanism's name specifies one.
    #[arg(long, value_name = "NAME", default_value = "sha256", value_parser = hash)]
    hash: Hash,
    /// RSA-PSS: the salt length in bytes [default: the length of the hash].
    #[arg(long, value_name = "BYTES")]
    salt_length: Option<usize>,
    /// Mechanisms with GENERAL in their name: the MAC length in bytes.
    #[arg(long, value_name = "BYTES")]
    mac_length: Option<usize>,
    /// ML-DSA, SLH-DSA: the context, as text.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    context: String,
    /// ML-DSA, SLH-DSA: sign deterministically.
    #[arg(long)]
    deterministic: bool,
}

/// The maximum number of bytes that AES-GCM encrypts with one IV (SP 800-38D §5.2.1.1).
const MAX_GCM_BYTES: u64 = (1 << 36) - 32;

/// The length of CCM's tag in bytes. PKCS#11 lets the caller choose it.
const CCM_TAG_LENGTH: usize = 16;

/// Returns the length of the IV that is prepended to the ciphertext when --iv is not given.
fn prepended_iv_length(shape: ParamShape) -> usize {
    match shape {
        ParamShape::Iv(length) => length,
        ParamShape::Ctr => 16,
        ParamShape::Gcm | ParamShape::Ccm | ParamShape::ChaCha20 | ParamShape::ChaCha20Poly1305 => 12,
        _ => 0,
    }
}

impl Parameters {
    /// Builds the mechanism's parameters from the options. When decrypting without `--iv`, removes the IV from the
    /// start of `data`. If `token_ivs` is set, an AES-GCM IV is left all zeros, which asks the token to generate it.
    pub(crate) fn prepare_for_mechanism(
        &self,
        mechanism: &Mechanism,
        purpose: Purpose,
        data: &mut InputSource,
        token_ivs: bool,
    ) -> Result<PreparedParams, Failure> {
        self.warn_about_ignored_options(mechanism, false);
        let required_iv_length = prepended_iv_length(mechanism.params);
        let mut fresh_iv = Vec::new();
        let iv = match (&self.iv, purpose) {
            (Some(Bytes(iv)), _) => iv.clone(),
            (None, Purpose::Decrypt) => {
                let too_short = || {
                    Failure::new("The ciphertext is shorter than its IV.")
                        .hint("pass the whole ciphertext, or use --iv.")
                };
                data.take_prefix(required_iv_length)?.ok_or_else(too_short)?
            }
            (None, Purpose::Encrypt) => {
                fresh_iv = vec![0; required_iv_length];
                if !(token_ivs && mechanism.params == ParamShape::Gcm) {
                    random::fill(&mut fresh_iv)?;
                }
                fresh_iv.clone()
            }
            (None, _) if required_iv_length > 0 => {
                return Err(usage!("{} needs --iv.", mechanism.name)
                    .hint("use a different one for each message, and the same one to verify it."));
            }
            (None, _) => Vec::new(),
        };
        if mechanism.params == ParamShape::Gcm && data.length().is_some_and(|length| length > MAX_GCM_BYTES) {
            return Err(Failure::new("AES-GCM takes up to 64 GiB with one IV.").hint("split the file."));
        }
        let length = data.length().map_or(usize::MAX, |length| length as usize);
        let length = if purpose == Purpose::Decrypt { length.saturating_sub(CCM_TAG_LENGTH) } else { length };
        Ok(PreparedParams { params: self.build_params(mechanism, iv, length)?, fresh_iv })
    }

    /// Builds the parameters that all signatures of a batch share. `has_digests` says whether the inputs are digests.
    pub(crate) fn prepare_for_batch(
        &self,
        mechanism: &Mechanism,
        has_digests: bool,
    ) -> Result<Params, Failure> {
        if prepended_iv_length(mechanism.params) > 0 {
            return Err(usage!("{} needs a different IV for each message.", mechanism.name)
                .hint("run the command for each input separately, with --iv."));
        }
        self.warn_about_ignored_options(mechanism, has_digests);
        self.build_params(mechanism, Vec::new(), 0)
    }

    /// Returns the value of `--hash`.
    pub(crate) fn hash(&self) -> Hash {
        self.hash
    }

    /// Warns about each option that was given but does not apply to the mechanism.
    fn warn_about_ignored_options(&self, mechanism: &Mechanism, has_digests: bool) {
        let (name, shape) = (mechanism.name, mechanism.params);
        let has_context = matches!(shape, ParamShape::SignContext | ParamShape::HashSignContext);
        let takes_hash = matches!(shape, ParamShape::Pss | ParamShape::Oaep | ParamShape::HashSignContext);
        for (option, is_used, reason) in [
            (
                "--iv",
                prepended_iv_length(shape) > 0 || matches!(shape, ParamShape::OptionalIv(_)),
                "takes no IV",
            ),
            (
                "--aad",
                matches!(shape, ParamShape::Gcm | ParamShape::Ccm | ParamShape::ChaCha20Poly1305),
                "authenticates no additional data",
            ),
            (
                "--hash",
                has_digests
                    || hash_in_mechanism_name(mechanism).map_or(takes_hash, |named| named == self.hash),
                "has no choice of hash; --mechanism selects another algorithm",
            ),
            ("--salt-length", shape == ParamShape::Pss, "has no salt"),
            ("--mac-length", shape == ParamShape::MacLength, "has a result of fixed length"),
            ("--context", has_context, "is used without a context here"),
            ("--deterministic", has_context, "has no choice between deterministic and randomized signing"),
        ] {
            ignored::warn_unless_used(is_used, option, &format!("{name} {reason}"));
        }
    }

    fn build_params(
        &self,
        mechanism: &Mechanism,
        iv: Vec<u8>,
        data_length: usize,
    ) -> Result<Params, Failure> {
        let hash = hash_in_mechanism_name(mechanism).unwrap_or(self.hash);
        let aad = self.aad.clone().into_bytes();
        let invalid_iv = |_: Vec<u8>| Error::MechanismParamInvalid;
        Ok(match mechanism.params {
            ParamShape::None | ParamShape::Eddsa | ParamShape::Ecdh => Params::None,
            ParamShape::OptionalIv(_) if iv.is_empty() => Params::None,
            ParamShape::Iv(length) | ParamShape::OptionalIv(length) if iv.len() == length => Params::Iv(iv),
            ParamShape::Iv(_) | ParamShape::OptionalIv(_) => return Err(invalid_iv(iv).into()),
            ParamShape::Ctr => Params::Ctr { counter_bits: 128, block: iv.try_into().map_err(invalid_iv)? },
            ParamShape::Gcm => Params::Gcm { iv: (&iv[..]).into(), aad, tag_bits: 128 },
            ParamShape::Ccm => Params::Ccm { data_length, nonce: iv, aad, tag_length: CCM_TAG_LENGTH },
            ParamShape::ChaCha20 => Params::ChaCha20 { block: 0, nonce: iv },
            ParamShape::ChaCha20Poly1305 => {
                Params::ChaCha20Poly1305 { nonce: iv.try_into().map_err(invalid_iv)?, aad }
            }
            ParamShape::MacLength => Params::MacLength(
                self.mac_length.ok_or_else(|| usage!("{} needs --mac-length.", mechanism.name))?,
            ),
            ParamShape::Pss => {
                let salt_length = self.salt_length.unwrap_or(hash.length());
                Params::Pss { hash, mgf: hash, salt_length }
            }
            ParamShape::Oaep => Params::Oaep { hash, mgf: hash, label: Vec::new() },
            ParamShape::SignContext | ParamShape::HashSignContext => Params::SignContext {
                deterministic: self.deterministic,
                context: self.context.clone().into_bytes(),
                hash: (mechanism.params == ParamShape::HashSignContext).then_some(hash),
            },
            _ => {
                return Err(usage!("This command has no options for {}.", mechanism.name).hint(
                    "run `strongroom mechanism list` to see the other mechanisms and what they support.",
                ));
            }
        })
    }
}
