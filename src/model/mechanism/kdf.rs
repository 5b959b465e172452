//! Derives keys from keys and from passwords: HKDF (PKCS#11 3.2 §6.62, RFC 5869), SP 800-108 (§6.42), PBKDF2 (§6.37,
//! RFC 8018).

use super::params::{Kdf, KdfField, Prf};
use super::secret::{self, MAX_SECRET_LENGTH};
use super::{Mechanism, ParamShape, Params, import, row};
use crate::config::AllowSwitch;
use crate::flows::{Derivation, DerivedBytes, prf_key, whole_message};
use crate::object::Object;
use crate::object::rules::HMAC_KEY_TYPES;
use cryptoki_sys::*;
use std::borrow::Cow;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::sp800_108::{Mode, PrfInputField};
use strongroom_crypto::{Secret, cancellation, derive};

pub(super) const KEY_SIZE_RANGE: (u64, u64) = (1, MAX_SECRET_LENGTH);

/// The base key types that HKDF and SP 800-108 accept. All are HMAC key types, except the last entry, CKK_AES, which is
/// for the AES-CMAC PRF.
pub(super) const BASE_KEY_TYPES: &[u64] = &{
    let mut bases = [CKK_GENERIC_SECRET; HMAC_KEY_TYPES.len() + 3];
    bases[1] = CKK_HKDF;
    bases.split_at_mut(2).1.split_at_mut(HMAC_KEY_TYPES.len()).0.copy_from_slice(HMAC_KEY_TYPES);
    bases[HMAC_KEY_TYPES.len() + 2] = CKK_AES;
    bases
};

const HKDF_BASE_KEY_TYPES: &[u64] = BASE_KEY_TYPES.split_at(BASE_KEY_TYPES.len() - 1).0;

/// Runs HKDF. With the extract step alone, the output has the length of the hash. With the expand step, the template
/// must specify the length.
fn derive_hkdf(call: &Derivation<'_>) -> Result<DerivedBytes> {
    let Params::Hkdf { extract, expand, hash, ref salt, ref info } = *call.params else {
        return Err(Error::MechanismParamInvalid);
    };
    let length = call.length.ok_or(Error::TemplateIncomplete);
    match (extract, expand) {
        (false, false) => Err(Error::MechanismParamInvalid),
        (false, true) => prf_key::hkdf_expand(call, hash, info, length?),
        (true, true) => whole_message::hkdf(call, hash, salt.as_ref(), Some((info, length?))),
        (true, false) if length.is_ok_and(|length| length != hash.length()) => Err(Error::KeySizeRange),
        (true, false) => whole_message::hkdf(call, hash, salt.as_ref(), None),
    }
}

/// Converts the caller's CK_PRF_DATA_PARAM entries into the PRF input fields of an SP 800-108 KDF. The iteration
/// variable must occur exactly once. The counter and the output length may each occur at most once.
fn fields<'a>(call: &Derivation<'a>, kdf: &'a Kdf, counter_mode: bool) -> Result<Vec<PrfInputField<'a>>> {
    let one = |field: &'a KdfField| {
        Ok(match field {
            KdfField::Iteration(Some(format)) if counter_mode => PrfInputField::Counter(*format),
            KdfField::Iteration(None) if !counter_mode => PrfInputField::Chain,
            KdfField::Counter(format) if !counter_mode => PrfInputField::Counter(*format),
            KdfField::Length { format, segments } => {
                PrfInputField::Length { format: *format, segments: *segments }
            }
            KdfField::Data(input) => PrfInputField::Data(call.data(input, AllowSwitch::KeysAsData)?),
            _ => return Err(Error::MechanismParamInvalid),
        })
    };
    let mut fields = Vec::with_capacity(kdf.fields.len());
    for field in &kdf.fields {
        fields.push(one(field)?);
    }
    let count = |is: fn(&KdfField) -> bool| kdf.fields.iter().filter(|field| is(field)).count();
    let iterations = count(|field| matches!(field, KdfField::Iteration(_)));
    let counters = count(|field| matches!(field, KdfField::Counter(_)));
    let lengths = count(|field| matches!(field, KdfField::Length { .. }));
    if iterations == 1 && counters <= 1 && lengths <= 1 {
        Ok(fields)
    } else {
        Err(Error::MechanismParamInvalid)
    }
}

fn derive_sp800_108(call: &Derivation<'_>, mode: fn(&Kdf) -> Mode<'_>) -> Result<DerivedBytes> {
    match call.params {
        Params::Kdf(Kdf { prf: Prf::Hmac(_), .. }) if call.base.key_type() == Some(CKK_AES) => {
            Err(Error::KeyTypeInconsistent)
        }
        _ => derive_sp800_108_with_any_key_type(call, mode),
    }
}

/// Like `derive_sp800_108`, but also accepts an AES base key when the PRF is HMAC.
pub(super) fn derive_sp800_108_with_any_key_type(
    call: &Derivation<'_>,
    mode: fn(&Kdf) -> Mode<'_>,
) -> Result<DerivedBytes> {
    let Params::Kdf(kdf) = call.params else { return Err(Error::MechanismParamInvalid) };
    if kdf.prf == Prf::AesCmac && call.base.key_type() != Some(CKK_AES) {
        return Err(Error::KeyTypeInconsistent);
    }
    let mode = mode(kdf);
    let fields = fields(call, kdf, matches!(mode, Mode::Counter))?;
    let first = call.length.ok_or(Error::TemplateIncomplete)?;
    let lengths = match kdf.lengths[..] {
        [] => Cow::Borrowed(std::slice::from_ref(&first)),
        _ => Cow::Owned([&[first], &kdf.lengths[..]].concat()),
    };
    prf_key::sp800_108(call, kdf.prf, &mode, &fields, &lengths)
}

/// The three modes of SP 800-108.
pub(crate) const SP800_108_MECHANISMS: [u64; 3] =
    [CKM_SP800_108_COUNTER_KDF, CKM_SP800_108_FEEDBACK_KDF, CKM_SP800_108_DOUBLE_PIPELINE_KDF];

/// The maximum number of PBKDF2 iterations that a remote client may request. The limit keeps the computation to a few
/// seconds, because it is not cancelled if the client disconnects.
const MAX_CLIENT_PBKDF2_ITERATIONS: u64 = 1 << 24;

fn derive_pbkdf2(params: Params, template: &Object) -> Result<Secret> {
    let Params::Pbkdf2 { hash, password, salt, iterations } = params else {
        return Err(Error::MechanismParamInvalid);
    };
    let key_type = template.key_type().ok_or(Error::TemplateIncomplete)?;
    let length = template.number(CKA_VALUE_LEN).ok_or(Error::TemplateIncomplete)?;
    let max_length = if key_type == CKK_AES { 32 } else { MAX_SECRET_LENGTH };
    if !(1..=max_length).contains(&length) {
        return Err(Error::KeySizeRange);
    }
    let blocks = length.div_ceil(hash.length() as u64);
    if cancellation::is_serving_client() && u64::from(iterations) * blocks > MAX_CLIENT_PBKDF2_ITERATIONS {
        let reason =
            "the service limits PBKDF2 to 16,777,216 iterations in total, summed over all output blocks";
        return Err(Error::MechanismParamInvalid.because(reason));
    }
    let derived = derive::pbkdf2(hash, &password, &salt, iterations, length as usize)?;
    import::check_secret_key_value(key_type, &derived).map_err(|error| Error::KeySizeRange.after(error))?;
    Ok(derived)
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    row!(CKM_HKDF_KEY_GEN, ParamShape::None, &[CKK_HKDF], KEY_SIZE_RANGE, true, generate: |_, template| {
        secret::generate(template, |length| (1..=MAX_SECRET_LENGTH).contains(&length))
    }),
    row!(CKM_HKDF_DERIVE, ParamShape::Hkdf, HKDF_BASE_KEY_TYPES, KEY_SIZE_RANGE, true, derive: derive_hkdf),
    row!(CKM_HKDF_DATA, ParamShape::Hkdf, HKDF_BASE_KEY_TYPES, KEY_SIZE_RANGE, true, derive_data: derive_hkdf),
    row!(CKM_SP800_108_COUNTER_KDF, ParamShape::Kdf, BASE_KEY_TYPES, KEY_SIZE_RANGE, true,
        derive: |call| derive_sp800_108(call, |_| Mode::Counter)),
    row!(CKM_SP800_108_FEEDBACK_KDF, ParamShape::FeedbackKdf, BASE_KEY_TYPES, KEY_SIZE_RANGE, true,
        derive: |call| derive_sp800_108(call, |kdf| Mode::Feedback(&kdf.initial))),
    row!(CKM_SP800_108_DOUBLE_PIPELINE_KDF, ParamShape::Kdf, BASE_KEY_TYPES, KEY_SIZE_RANGE, true,
        derive: |call| derive_sp800_108(call, |_| Mode::DoublePipeline)),
    row!(CKM_PKCS5_PBKD2, ParamShape::Pbkdf2, BASE_KEY_TYPES, KEY_SIZE_RANGE, true, generate: derive_pbkdf2),
];
