//! The attribute rules for each object class and key type, and the tables built from them.
//!
//! Where the standard says "token specific", the comment at the row gives the choice and its reason. To add a key type,
//! add its rows, a line in `tables!`, and a line in [`table_for_key_type`].

use super::table::{RuleTable, tables};
use super::{
    AttributeRule, COMPUTED_BY_TOKEN, MAY_BE_SET_TO_EMPTY, MODIFIABLE, MODIFIABLE_ON_COPY, OFFICER_ONLY,
    READ_ONLY_ONCE_FALSE, READ_ONLY_ONCE_TRUE, REQUIRED_ON_CREATE, REQUIRED_ON_GENERATE, SECRET_MATERIAL,
    SET_BY_MECHANISM, bytes, flag, number, rule_defaulting_to_attribute, rule_defaulting_to_true_unless,
};
use crate::object::attribute::{
    AttributeType, CKA_NSS_DB, CKA_NSS_EMAIL, CKA_STRONGROOM_APPROVALS_NEEDED, CKA_STRONGROOM_APPROVERS,
    CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_GIVEN_BY, CKA_STRONGROOM_MADE_AT, CKA_STRONGROOM_OWNER,
    CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SERIES, CKA_STRONGROOM_SHARED_WITH, CKA_STRONGROOM_SUSPENDED,
    CKA_STRONGROOM_TRANSPORT, CKA_STRONGROOM_VERSION,
};
use cryptoki_sys::*;

/// The rule flags of a usage attribute such as CKA_SIGN.
const USAGE_FLAGS: u32 = MODIFIABLE | MODIFIABLE_ON_COPY | super::IS_KEY_USAGE;

/// The key wrapping usages. If a template enables one of them, usages such as CKA_SIGN and CKA_DECRYPT default to false
/// instead of true.
const WRAP_USAGES: &[AttributeType] = &[CKA_WRAP, CKA_UNWRAP];

/// The wrapping and derivation usages of a secret key. If a template enables one of them, usages such as CKA_ENCRYPT
/// and CKA_SIGN default to false instead of true.
const KEY_MANAGEMENT_USAGES: &[AttributeType] = &[CKA_WRAP, CKA_UNWRAP, CKA_DERIVE];

/// The attribute rules that all objects share (PKCS#11 3.2 §4.3, §4.4).
pub(super) const COMMON_OBJECT_RULES: &[AttributeRule] = &[
    bytes(CKA_CLASS, REQUIRED_ON_CREATE),
    flag(CKA_TOKEN, false, MODIFIABLE_ON_COPY),
    flag(CKA_PRIVATE, false, MODIFIABLE_ON_COPY | READ_ONLY_ONCE_TRUE),
    flag(CKA_MODIFIABLE, true, MODIFIABLE_ON_COPY | READ_ONLY_ONCE_FALSE),
    bytes(CKA_LABEL, MODIFIABLE | MODIFIABLE_ON_COPY),
    flag(CKA_COPYABLE, true, MODIFIABLE | MODIFIABLE_ON_COPY | READ_ONLY_ONCE_FALSE),
    flag(CKA_DESTROYABLE, true, MODIFIABLE | MODIFIABLE_ON_COPY | READ_ONLY_ONCE_FALSE),
    bytes(CKA_UNIQUE_ID, COMPUTED_BY_TOKEN),
    // The `token` crate manages ownership. It removes CKA_STRONGROOM_OWNER and CKA_STRONGROOM_SHARED_WITH from callers'
    // templates, and supplies their values itself.
    bytes(CKA_STRONGROOM_OWNER, COMPUTED_BY_TOKEN),
    bytes(CKA_STRONGROOM_GIVEN_BY, COMPUTED_BY_TOKEN),
];

/// The attribute rules for data objects (PKCS#11 3.2 §4.5).
const DATA_RULES: &[AttributeRule] = &[
    bytes(CKA_APPLICATION, MODIFIABLE | MODIFIABLE_ON_COPY),
    bytes(CKA_OBJECT_ID, MODIFIABLE | MODIFIABLE_ON_COPY),
    bytes(CKA_VALUE, MODIFIABLE | MODIFIABLE_ON_COPY),
];

/// The attribute rules for certificates (PKCS#11 3.2 §4.6). If the template omits the subject, issuer or serial number,
/// it is parsed from the certificate.
const CERTIFICATE_RULES: &[AttributeRule] = &[
    bytes(CKA_CERTIFICATE_TYPE, REQUIRED_ON_CREATE),
    flag(CKA_TRUSTED, false, MODIFIABLE | MODIFIABLE_ON_COPY | OFFICER_ONLY),
    number(CKA_CERTIFICATE_CATEGORY, CK_CERTIFICATE_CATEGORY_UNSPECIFIED, 0),
    bytes(CKA_CHECK_VALUE, 0),
    bytes(CKA_START_DATE, MODIFIABLE | MODIFIABLE_ON_COPY),
    bytes(CKA_END_DATE, MODIFIABLE | MODIFIABLE_ON_COPY),
    bytes(CKA_PUBLIC_KEY_INFO, 0),
    bytes(CKA_SUBJECT, 0),
    bytes(CKA_ID, MODIFIABLE | MODIFIABLE_ON_COPY),
    bytes(CKA_ISSUER, MODIFIABLE | MODIFIABLE_ON_COPY),
    bytes(CKA_SERIAL_NUMBER, MODIFIABLE | MODIFIABLE_ON_COPY),
    bytes(CKA_VALUE, 0),
    bytes(CKA_URL, 0),
    bytes(CKA_HASH_OF_SUBJECT_PUBLIC_KEY, 0),
    bytes(CKA_HASH_OF_ISSUER_PUBLIC_KEY, 0),
    number(CKA_JAVA_MIDP_SECURITY_DOMAIN, CK_SECURITY_DOMAIN_UNSPECIFIED, 0),
    number(CKA_NAME_HASH_ALGORITHM, CKM_SHA_1, 0),
    // NSS stores the email address of a certificate in this attribute.
    bytes(CKA_NSS_EMAIL, MODIFIABLE | MODIFIABLE_ON_COPY),
];

/// The default trust level of a certificate.
const TRUST_UNKNOWN: u64 = CKT_TRUST_UNKNOWN as u64;

/// The attribute rules for trust objects (PKCS#11 3.2 §4.7). Further checks are in `object/trust.rs`.
const TRUST_RULES: &[AttributeRule] = &[
    bytes(CKA_ISSUER, REQUIRED_ON_CREATE),
    bytes(CKA_SERIAL_NUMBER, REQUIRED_ON_CREATE),
    bytes(CKA_HASH_OF_CERTIFICATE, 0),
    number(CKA_NAME_HASH_ALGORITHM, CKM_SHA_1, 0),
    number(CKA_TRUST_SERVER_AUTH, TRUST_UNKNOWN, MODIFIABLE | MODIFIABLE_ON_COPY),
    number(CKA_TRUST_CLIENT_AUTH, TRUST_UNKNOWN, MODIFIABLE | MODIFIABLE_ON_COPY),
    number(CKA_TRUST_CODE_SIGNING, TRUST_UNKNOWN, MODIFIABLE | MODIFIABLE_ON_COPY),
    number(CKA_TRUST_EMAIL_PROTECTION, TRUST_UNKNOWN, MODIFIABLE | MODIFIABLE_ON_COPY),
    number(CKA_TRUST_IPSEC_IKE, TRUST_UNKNOWN, MODIFIABLE | MODIFIABLE_ON_COPY),
    number(CKA_TRUST_TIME_STAMPING, TRUST_UNKNOWN, MODIFIABLE | MODIFIABLE_ON_COPY),
    number(CKA_TRUST_OCSP_SIGNING, TRUST_UNKNOWN, MODIFIABLE | MODIFIABLE_ON_COPY),
];

/// The attribute rules for profile objects (PKCS#11 3.2 §4.14).
const PROFILE_RULES: &[AttributeRule] = &[bytes(CKA_PROFILE_ID, 0)];

/// The attribute rules for CKO_VALIDATION objects. Only the `fips` build has such an object
/// (`token/objects/profile.rs`).
const VALIDATION_RULES: &[AttributeRule] = &[
    bytes(CKA_VALIDATION_TYPE, 0),
    bytes(CKA_VALIDATION_VERSION, 0),
    bytes(CKA_VALIDATION_LEVEL, 0),
    bytes(CKA_VALIDATION_MODULE_ID, 0),
    bytes(CKA_VALIDATION_FLAG, 0),
    bytes(CKA_VALIDATION_AUTHORITY_TYPE, 0),
    bytes(CKA_VALIDATION_COUNTRY, 0),
    bytes(CKA_VALIDATION_CERTIFICATE_IDENTIFIER, 0),
    bytes(CKA_VALIDATION_CERTIFICATE_URI, 0),
    bytes(CKA_VALIDATION_VENDOR_URI, 0),
    bytes(CKA_VALIDATION_PROFILE, 0),
];

/// The attribute rules that all keys share (PKCS#11 3.2 §4.7).
pub(super) const COMMON_KEY_RULES: &[AttributeRule] = &[
    bytes(CKA_KEY_TYPE, REQUIRED_ON_CREATE),
    bytes(CKA_ID, MODIFIABLE | MODIFIABLE_ON_COPY),
    bytes(CKA_START_DATE, MODIFIABLE | MODIFIABLE_ON_COPY),
    bytes(CKA_END_DATE, MODIFIABLE | MODIFIABLE_ON_COPY),
    flag(CKA_LOCAL, false, COMPUTED_BY_TOKEN),
    bytes(CKA_KEY_GEN_MECHANISM, COMPUTED_BY_TOKEN),
    bytes(CKA_ALLOWED_MECHANISMS, 0),
    // This flag is stored only if the template sets it. Without it, the key's use is not audited.
    bytes(CKA_STRONGROOM_AUDIT_USE, MODIFIABLE | MODIFIABLE_ON_COPY),
    number(CKA_OBJECT_VALIDATION_FLAGS, 0, COMPUTED_BY_TOKEN),
    // A key can be suspended even if CKA_MODIFIABLE is false, so the `token` crate handles this attribute separately
    // from other changes.
    bytes(CKA_STRONGROOM_SUSPENDED, MODIFIABLE),
    number(CKA_STRONGROOM_VERSION, 1, COMPUTED_BY_TOKEN),
    bytes(CKA_STRONGROOM_SERIES, COMPUTED_BY_TOKEN),
    bytes(CKA_STRONGROOM_RETIRED, COMPUTED_BY_TOKEN),
    bytes(CKA_STRONGROOM_MADE_AT, COMPUTED_BY_TOKEN),
];

/// The attribute rules for public keys (PKCS#11 3.2 §4.8). CKA_VERIFY and CKA_ENCRYPT default to true, and CKA_WRAP to
/// false.
pub(super) const PUBLIC_KEY_RULES: &[AttributeRule] = &[
    bytes(CKA_SUBJECT, MODIFIABLE | MODIFIABLE_ON_COPY),
    flag(CKA_ENCRYPT, true, USAGE_FLAGS),
    flag(CKA_VERIFY, true, USAGE_FLAGS),
    flag(CKA_VERIFY_RECOVER, false, USAGE_FLAGS),
    flag(CKA_WRAP, false, USAGE_FLAGS),
    flag(CKA_DERIVE, false, USAGE_FLAGS),
    flag(CKA_ENCAPSULATE, false, USAGE_FLAGS),
    flag(CKA_TRUSTED, false, MODIFIABLE | MODIFIABLE_ON_COPY | OFFICER_ONLY),
    bytes(CKA_WRAP_TEMPLATE, 0),
    bytes(CKA_ENCAPSULATE_TEMPLATE, 0),
    bytes(CKA_PUBLIC_KEY_INFO, 0),
    bytes(CKA_CHECK_VALUE, MAY_BE_SET_TO_EMPTY),
    bytes(CKA_NSS_DB, MODIFIABLE | MODIFIABLE_ON_COPY),
];

/// Private keys (§4.9). By default they are private, sensitive and non-extractable. CKA_SIGN_RECOVER defaults to false,
/// because otherwise a key could still sign after its CKA_SIGN was cleared.
pub(super) const PRIVATE_KEY_RULES: &[AttributeRule] = &[
    flag(CKA_PRIVATE, true, MODIFIABLE_ON_COPY | READ_ONLY_ONCE_TRUE),
    bytes(CKA_SUBJECT, MODIFIABLE | MODIFIABLE_ON_COPY),
    flag(CKA_SENSITIVE, true, MODIFIABLE | MODIFIABLE_ON_COPY | READ_ONLY_ONCE_TRUE),
    rule_defaulting_to_true_unless(CKA_DECRYPT, WRAP_USAGES, USAGE_FLAGS),
    rule_defaulting_to_true_unless(CKA_SIGN, WRAP_USAGES, USAGE_FLAGS),
    flag(CKA_SIGN_RECOVER, false, USAGE_FLAGS),
    flag(CKA_UNWRAP, false, USAGE_FLAGS),
    flag(CKA_DERIVE, false, USAGE_FLAGS),
    flag(CKA_DECAPSULATE, false, USAGE_FLAGS),
    flag(CKA_EXTRACTABLE, false, MODIFIABLE | MODIFIABLE_ON_COPY | READ_ONLY_ONCE_FALSE),
    flag(CKA_ALWAYS_SENSITIVE, false, COMPUTED_BY_TOKEN),
    flag(CKA_NEVER_EXTRACTABLE, false, COMPUTED_BY_TOKEN),
    flag(CKA_WRAP_WITH_TRUSTED, false, MODIFIABLE | MODIFIABLE_ON_COPY | READ_ONLY_ONCE_TRUE),
    bytes(CKA_UNWRAP_TEMPLATE, 0),
    bytes(CKA_DERIVE_TEMPLATE, 0),
    bytes(CKA_DECAPSULATE_TEMPLATE, 0),
    flag(CKA_ALWAYS_AUTHENTICATE, false, 0),
    bytes(CKA_PUBLIC_KEY_INFO, 0),
    bytes(CKA_CHECK_VALUE, MAY_BE_SET_TO_EMPTY),
    bytes(CKA_NSS_DB, MODIFIABLE | MODIFIABLE_ON_COPY),
    bytes(CKA_STRONGROOM_SHARED_WITH, MODIFIABLE_ON_COPY),
    bytes(CKA_STRONGROOM_APPROVERS, 0),
    bytes(CKA_STRONGROOM_APPROVALS_NEEDED, 0),
];

/// The attribute rules for secret keys (PKCS#11 3.2 §4.10). By default they are private, sensitive and non-extractable,
/// and can encrypt, decrypt, sign and verify, but not wrap. `template.rs` makes one exception: a session key imported
/// for derivation is readable by default.
pub(super) const SECRET_KEY_RULES: &[AttributeRule] = &[
    flag(CKA_PRIVATE, true, MODIFIABLE_ON_COPY | READ_ONLY_ONCE_TRUE),
    flag(CKA_SENSITIVE, true, MODIFIABLE | MODIFIABLE_ON_COPY | READ_ONLY_ONCE_TRUE),
    rule_defaulting_to_true_unless(CKA_ENCRYPT, KEY_MANAGEMENT_USAGES, USAGE_FLAGS),
    rule_defaulting_to_true_unless(CKA_DECRYPT, KEY_MANAGEMENT_USAGES, USAGE_FLAGS),
    rule_defaulting_to_true_unless(CKA_SIGN, KEY_MANAGEMENT_USAGES, USAGE_FLAGS),
    rule_defaulting_to_true_unless(CKA_VERIFY, KEY_MANAGEMENT_USAGES, USAGE_FLAGS),
    flag(CKA_WRAP, false, USAGE_FLAGS),
    flag(CKA_UNWRAP, false, USAGE_FLAGS),
    flag(CKA_DERIVE, false, USAGE_FLAGS),
    flag(CKA_EXTRACTABLE, false, MODIFIABLE | MODIFIABLE_ON_COPY | READ_ONLY_ONCE_FALSE),
    flag(CKA_ALWAYS_SENSITIVE, false, COMPUTED_BY_TOKEN),
    flag(CKA_NEVER_EXTRACTABLE, false, COMPUTED_BY_TOKEN),
    bytes(CKA_CHECK_VALUE, MAY_BE_SET_TO_EMPTY),
    flag(CKA_WRAP_WITH_TRUSTED, false, MODIFIABLE | MODIFIABLE_ON_COPY | READ_ONLY_ONCE_TRUE),
    flag(CKA_TRUSTED, false, MODIFIABLE | MODIFIABLE_ON_COPY | OFFICER_ONLY),
    bytes(CKA_WRAP_TEMPLATE, 0),
    bytes(CKA_UNWRAP_TEMPLATE, 0),
    bytes(CKA_DERIVE_TEMPLATE, 0),
    bytes(CKA_VALUE, REQUIRED_ON_CREATE | SET_BY_MECHANISM | SECRET_MATERIAL),
    // CKA_VALUE_LEN of an imported key is computed from CKA_VALUE. If the template also specifies it, the two must
    // agree.
    bytes(CKA_VALUE_LEN, 0),
    bytes(CKA_STRONGROOM_SHARED_WITH, MODIFIABLE_ON_COPY),
    bytes(CKA_STRONGROOM_APPROVERS, 0),
    bytes(CKA_STRONGROOM_APPROVALS_NEEDED, 0),
];

/// RSA public keys (§6.1.2). CKA_VERIFY_RECOVER defaults to the value of CKA_VERIFY, because SunPKCS11 creates these
/// keys without any usage attribute and then uses them for verify-recover (Cipher with a public key, NONEwithRSA).
const RSA_PUBLIC_RULES: &[AttributeRule] = &[
    bytes(CKA_MODULUS, REQUIRED_ON_CREATE | SET_BY_MECHANISM),
    bytes(CKA_MODULUS_BITS, REQUIRED_ON_GENERATE),
    bytes(CKA_PUBLIC_EXPONENT, REQUIRED_ON_CREATE),
    rule_defaulting_to_attribute(CKA_VERIFY_RECOVER, CKA_VERIFY, USAGE_FLAGS),
    bytes(CKA_STRONGROOM_TRANSPORT, 0),
];

/// RSA private keys (§6.1.3). An import may leave out the primes if it has n, e and d.
const RSA_PRIVATE_RULES: &[AttributeRule] = &[
    bytes(CKA_MODULUS, REQUIRED_ON_CREATE | SET_BY_MECHANISM),
    bytes(CKA_PUBLIC_EXPONENT, SET_BY_MECHANISM),
    bytes(CKA_PRIVATE_EXPONENT, REQUIRED_ON_CREATE | SET_BY_MECHANISM | SECRET_MATERIAL),
    bytes(CKA_PRIME_1, SET_BY_MECHANISM | SECRET_MATERIAL),
    bytes(CKA_PRIME_2, SET_BY_MECHANISM | SECRET_MATERIAL),
    bytes(CKA_EXPONENT_1, SET_BY_MECHANISM | SECRET_MATERIAL),
    bytes(CKA_EXPONENT_2, SET_BY_MECHANISM | SECRET_MATERIAL),
    bytes(CKA_COEFFICIENT, SET_BY_MECHANISM | SECRET_MATERIAL),
    bytes(CKA_STRONGROOM_TRANSPORT, 0),
];

/// Public keys of elliptic curves (§6.3.3). Such key pairs are for signatures and key agreement, not for
/// encryption.
const EC_PUBLIC_RULES: &[AttributeRule] = &[
    bytes(CKA_EC_PARAMS, REQUIRED_ON_CREATE | REQUIRED_ON_GENERATE),
    bytes(CKA_EC_POINT, REQUIRED_ON_CREATE | SET_BY_MECHANISM),
    flag(CKA_ENCRYPT, false, USAGE_FLAGS),
];

/// Additional rules for Edwards private keys (§6.3.5). These keys only sign, so CKA_DERIVE defaults to false.
const EDWARDS_PRIVATE_RULES: &[AttributeRule] = &[flag(CKA_DERIVE, false, USAGE_FLAGS)];

/// Additional rules for Montgomery keys (§6.3.7). These keys only perform key agreement, so signing and verifying
/// default to false.
const MONTGOMERY_PUBLIC_RULES: &[AttributeRule] = &[flag(CKA_VERIFY, false, USAGE_FLAGS)];

const MONTGOMERY_PRIVATE_RULES: &[AttributeRule] = &[flag(CKA_SIGN, false, USAGE_FLAGS)];

/// The attribute rules for elliptic curve private keys (PKCS#11 3.2 §6.3.4). CKA_DERIVE defaults to true, because
/// SunPKCS11 and NSS generate ECDH keys without setting it. It defaults to false if the template enables unwrapping.
const EC_PRIVATE_RULES: &[AttributeRule] = &[
    bytes(CKA_EC_PARAMS, REQUIRED_ON_CREATE | SET_BY_MECHANISM),
    bytes(CKA_VALUE, REQUIRED_ON_CREATE | SET_BY_MECHANISM | SECRET_MATERIAL),
    // PKCS#11 defines CKA_EC_POINT only for public keys, but some clients also set and read it on private keys.
    bytes(CKA_EC_POINT, SET_BY_MECHANISM),
    flag(CKA_DECRYPT, false, USAGE_FLAGS),
    rule_defaulting_to_true_unless(CKA_DERIVE, WRAP_USAGES, USAGE_FLAGS),
];

/// Public keys of Diffie-Hellman (§6.4.2), for key agreement only.
const DH_PUBLIC_RULES: &[AttributeRule] = &[
    bytes(CKA_PRIME, REQUIRED_ON_CREATE | REQUIRED_ON_GENERATE),
    bytes(CKA_BASE, REQUIRED_ON_CREATE | REQUIRED_ON_GENERATE),
    bytes(CKA_VALUE, REQUIRED_ON_CREATE | SET_BY_MECHANISM),
    flag(CKA_ENCRYPT, false, USAGE_FLAGS),
    flag(CKA_VERIFY, false, USAGE_FLAGS),
];

/// Private keys of Diffie-Hellman (§6.4.4). CKA_DERIVE is true by default, as for elliptic curves.
const DH_PRIVATE_RULES: &[AttributeRule] = &[
    bytes(CKA_PRIME, REQUIRED_ON_CREATE | SET_BY_MECHANISM),
    bytes(CKA_BASE, REQUIRED_ON_CREATE | SET_BY_MECHANISM),
    bytes(CKA_VALUE, REQUIRED_ON_CREATE | SET_BY_MECHANISM | SECRET_MATERIAL),
    bytes(CKA_VALUE_BITS, 0),
    flag(CKA_DECRYPT, false, USAGE_FLAGS),
    flag(CKA_SIGN, false, USAGE_FLAGS),
    flag(CKA_DERIVE, true, USAGE_FLAGS),
];

/// Rules for the public keys of algorithms that have a parameter set: ML-DSA (§6.67.3), ML-KEM (§6.68.3) and SLH-DSA
/// (§6.69.3).
const POST_QUANTUM_PUBLIC_RULES: &[AttributeRule] = &[
    bytes(CKA_PARAMETER_SET, REQUIRED_ON_CREATE | REQUIRED_ON_GENERATE),
    bytes(CKA_VALUE, REQUIRED_ON_CREATE | SET_BY_MECHANISM),
    flag(CKA_ENCRYPT, false, USAGE_FLAGS),
];

/// Private keys of ML-DSA and ML-KEM (§6.67.4, §6.68.4). An import needs the value, or the seed that it is computed
/// from.
const ML_DSA_AND_ML_KEM_PRIVATE_RULES: &[AttributeRule] = &[
    bytes(CKA_PARAMETER_SET, REQUIRED_ON_CREATE | SET_BY_MECHANISM),
    bytes(CKA_SEED, SET_BY_MECHANISM | SECRET_MATERIAL),
    bytes(CKA_VALUE, SET_BY_MECHANISM | SECRET_MATERIAL),
    flag(CKA_DECRYPT, false, USAGE_FLAGS),
];

/// Private keys of SLH-DSA (§6.69.4). They have a value and no seed.
const SLH_DSA_PRIVATE_RULES: &[AttributeRule] = &[
    bytes(CKA_PARAMETER_SET, REQUIRED_ON_CREATE | SET_BY_MECHANISM),
    bytes(CKA_VALUE, REQUIRED_ON_CREATE | SET_BY_MECHANISM | SECRET_MATERIAL),
    flag(CKA_DECRYPT, false, USAGE_FLAGS),
];

/// Rules for HSS public keys (§6.65.2), which can only verify. The CKA_HSS_ attributes are parsed from CKA_VALUE.
const HSS_PUBLIC_RULES: &[AttributeRule] = &[
    bytes(CKA_VALUE, REQUIRED_ON_CREATE | SET_BY_MECHANISM),
    bytes(CKA_HSS_LEVELS, COMPUTED_BY_TOKEN),
    bytes(CKA_HSS_LMS_TYPE, COMPUTED_BY_TOKEN),
    bytes(CKA_HSS_LMOTS_TYPE, COMPUTED_BY_TOKEN),
    flag(CKA_ENCRYPT, false, USAGE_FLAGS),
];

/// Additional attribute rules for ML-KEM public keys: by default they can encapsulate, but not verify.
const ML_KEM_PUBLIC_RULES: &[AttributeRule] =
    &[flag(CKA_ENCAPSULATE, true, USAGE_FLAGS), flag(CKA_VERIFY, false, USAGE_FLAGS)];

const ML_KEM_PRIVATE_RULES: &[AttributeRule] =
    &[flag(CKA_DECAPSULATE, true, USAGE_FLAGS), flag(CKA_SIGN, false, USAGE_FLAGS)];

/// Additional attribute rules for generic secrets. They are for MACs and derivation, so CKA_ENCRYPT and CKA_DECRYPT
/// default to false.
const GENERIC_SECRET_RULES: &[AttributeRule] =
    &[flag(CKA_ENCRYPT, false, USAGE_FLAGS), flag(CKA_DECRYPT, false, USAGE_FLAGS)];

/// The hash-specific HMAC key types. They have the same attribute rules as a generic secret.
pub const HMAC_KEY_TYPES: &[u64] = &[
    CKK_SHA_1_HMAC,
    CKK_SHA224_HMAC,
    CKK_SHA256_HMAC,
    CKK_SHA384_HMAC,
    CKK_SHA512_HMAC,
    CKK_SHA512_224_HMAC,
    CKK_SHA512_256_HMAC,
    CKK_SHA3_224_HMAC,
    CKK_SHA3_256_HMAC,
    CKK_SHA3_384_HMAC,
    CKK_SHA3_512_HMAC,
    CKK_SHA512_T_HMAC,
    CKK_BLAKE2B_160_HMAC,
    CKK_BLAKE2B_256_HMAC,
    CKK_BLAKE2B_384_HMAC,
    CKK_BLAKE2B_512_HMAC,
];

tables! {
    DATA_OBJECT: DATA_RULES, COMMON_OBJECT_RULES;
    CERTIFICATE_OBJECT: CERTIFICATE_RULES, COMMON_OBJECT_RULES;
    TRUST_OBJECT: TRUST_RULES, COMMON_OBJECT_RULES;
    PROFILE_OBJECT: PROFILE_RULES, COMMON_OBJECT_RULES;
    VALIDATION_OBJECT: VALIDATION_RULES, COMMON_OBJECT_RULES;
    RSA_PUBLIC_KEY: RSA_PUBLIC_RULES, PUBLIC_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    RSA_PRIVATE_KEY: RSA_PRIVATE_RULES, PRIVATE_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    EC_PUBLIC_KEY: EC_PUBLIC_RULES, PUBLIC_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    EC_PRIVATE_KEY: EC_PRIVATE_RULES, PRIVATE_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    EDWARDS_PRIVATE_KEY: EDWARDS_PRIVATE_RULES, EC_PRIVATE_RULES, PRIVATE_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    MONTGOMERY_PUBLIC_KEY: MONTGOMERY_PUBLIC_RULES, EC_PUBLIC_RULES, PUBLIC_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    MONTGOMERY_PRIVATE_KEY: MONTGOMERY_PRIVATE_RULES, EC_PRIVATE_RULES, PRIVATE_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    DH_PUBLIC_KEY: DH_PUBLIC_RULES, PUBLIC_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    DH_PRIVATE_KEY: DH_PRIVATE_RULES, PRIVATE_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    PARAMETER_SET_PUBLIC_KEY: POST_QUANTUM_PUBLIC_RULES, PUBLIC_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    HSS_PUBLIC_KEY: HSS_PUBLIC_RULES, PUBLIC_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    ML_DSA_PRIVATE_KEY: ML_DSA_AND_ML_KEM_PRIVATE_RULES, PRIVATE_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    SLH_DSA_PRIVATE_KEY: SLH_DSA_PRIVATE_RULES, PRIVATE_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    ML_KEM_PUBLIC_KEY: ML_KEM_PUBLIC_RULES, POST_QUANTUM_PUBLIC_RULES, PUBLIC_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    ML_KEM_PRIVATE_KEY: ML_KEM_PRIVATE_RULES, ML_DSA_AND_ML_KEM_PRIVATE_RULES, PRIVATE_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    AES_KEY: SECRET_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
    GENERIC_SECRET_KEY: GENERIC_SECRET_RULES, SECRET_KEY_RULES, COMMON_KEY_RULES, COMMON_OBJECT_RULES;
}

/// Returns the rule table for an object class that is not a key class.
///
/// CKO_HW_FEATURE is not supported, because the token uses the host's clock. CKO_MECHANISM is not needed, because every
/// parameter set is supported. CKO_DOMAIN_PARAMETERS and CKO_OTP_KEY belong to unsupported mechanisms.
pub(super) fn table_for_class(class: u64) -> Option<&'static RuleTable> {
    match class {
        CKO_DATA => Some(&DATA_OBJECT),
        CKO_CERTIFICATE => Some(&CERTIFICATE_OBJECT),
        CKO_TRUST => Some(&TRUST_OBJECT),
        CKO_PROFILE => Some(&PROFILE_OBJECT),
        CKO_VALIDATION => Some(&VALIDATION_OBJECT),
        _ => None,
    }
}

/// Returns the attribute rule table for a key class and key type, or `None` if the combination is not supported.
pub(super) fn table_for_key_type(class: u64, key_type: u64) -> Option<&'static RuleTable> {
    match (class, key_type) {
        (CKO_PUBLIC_KEY, CKK_RSA) => Some(&RSA_PUBLIC_KEY),
        (CKO_PRIVATE_KEY, CKK_RSA) => Some(&RSA_PRIVATE_KEY),
        (CKO_PUBLIC_KEY, CKK_EC | CKK_EC_EDWARDS) => Some(&EC_PUBLIC_KEY),
        (CKO_PRIVATE_KEY, CKK_EC) => Some(&EC_PRIVATE_KEY),
        (CKO_PRIVATE_KEY, CKK_EC_EDWARDS) => Some(&EDWARDS_PRIVATE_KEY),
        (CKO_PUBLIC_KEY, CKK_EC_MONTGOMERY) => Some(&MONTGOMERY_PUBLIC_KEY),
        (CKO_PRIVATE_KEY, CKK_EC_MONTGOMERY) => Some(&MONTGOMERY_PRIVATE_KEY),
        (CKO_PUBLIC_KEY, CKK_DH) => Some(&DH_PUBLIC_KEY),
        (CKO_PRIVATE_KEY, CKK_DH) => Some(&DH_PRIVATE_KEY),
        (CKO_PUBLIC_KEY, CKK_ML_DSA | CKK_SLH_DSA) => Some(&PARAMETER_SET_PUBLIC_KEY),
        (CKO_PUBLIC_KEY, CKK_HSS) => Some(&HSS_PUBLIC_KEY),
        (CKO_PRIVATE_KEY, CKK_ML_DSA) => Some(&ML_DSA_PRIVATE_KEY),
        (CKO_PRIVATE_KEY, CKK_SLH_DSA) => Some(&SLH_DSA_PRIVATE_KEY),
        (CKO_PUBLIC_KEY, CKK_ML_KEM) => Some(&ML_KEM_PUBLIC_KEY),
        (CKO_PRIVATE_KEY, CKK_ML_KEM) => Some(&ML_KEM_PRIVATE_KEY),
        (CKO_SECRET_KEY, CKK_AES | CKK_AES_XTS | CKK_CHACHA20 | CKK_DES3) => Some(&AES_KEY),
        (CKO_SECRET_KEY, CKK_GENERIC_SECRET | CKK_HKDF) => Some(&GENERIC_SECRET_KEY),
        (CKO_SECRET_KEY, other) if HMAC_KEY_TYPES.contains(&other) => Some(&GENERIC_SECRET_KEY),
        _ => None,
    }
}
