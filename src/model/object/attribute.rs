//! Attribute types, the data type of each, and owned attribute values.
//!
//! To add an attribute, add a row to the table below, and rows in `rules/rows.rs` for the classes that have it.

use super::Template;
use super::template::attribute_label;
use cryptoki_sys::*;
use strongroom_base::error::{Code, Error, Result};
use strongroom_crypto::Secret;

/// A CK_ATTRIBUTE_TYPE, as a 64-bit number on every platform.
pub type AttributeType = u64;

/// The data type of an attribute's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttributeShape {
    Bool,
    Ulong,
    Bytes,
    /// Bytes that are key material when the object is a key.
    Secret,
    Date,
    /// CK_MECHANISM_TYPE array.
    Mechanisms,
    /// CKF_ARRAY_ATTRIBUTE: a nested template.
    Template,
}

/// An attribute's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Bool(bool),
    Ulong(u64),
    Bytes(Vec<u8>),
    Secret(Secret),
    /// YYYYMMDD in ASCII, or none (an empty CK_DATE).
    Date(Option<[u8; 8]>),
    Mechanisms(Vec<u64>),
    Template(Template),
}

/// An NSS vendor attribute that links the public and private key of a pair.
pub(crate) const CKA_NSS_DB: AttributeType = 0xd5a0_db00;
/// An NSS vendor attribute: the email address in a certificate.
pub(crate) const CKA_NSS_EMAIL: AttributeType = 0xce53_4352;
/// Vendor attribute: the name of the object's owner. Setting it transfers the object to another user. A public object
/// stores the owner's ID in this attribute; a private object stores it in the header of its database record.
pub const CKA_STRONGROOM_OWNER: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0002;
/// Vendor attribute: the names of the users that a key is shared with, one per line. It is not stored, but computed
/// from the list of users who hold the object's encryption key.
pub const CKA_STRONGROOM_SHARED_WITH: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0003;

/// Vendor attribute: each cryptographic operation with the key is recorded in the audit log (`include/strongroom.h`).
pub const CKA_STRONGROOM_AUDIT_USE: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0001;

/// Vendor attribute: the key cannot be used until its owner resumes it.
pub const CKA_STRONGROOM_SUSPENDED: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0010;
/// Vendor attribute: the key's version number, starting at 1.
pub const CKA_STRONGROOM_VERSION: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0011;
/// Vendor attribute: the ID that links all versions of a rotated key, which is the CKA_UNIQUE_ID of its first version.
/// Empty for a key that was never rotated.
pub const CKA_STRONGROOM_SERIES: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0012;
/// Vendor attribute: a newer version replaced this key.
pub const CKA_STRONGROOM_RETIRED: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0013;
/// Vendor attribute: when the key was first stored in the token (RFC 3339, UTC).
pub const CKA_STRONGROOM_MADE_AT: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0014;
/// Vendor attribute: the user who transferred the object to its owner. Stored as a user ID, and read as a name.
pub const CKA_STRONGROOM_GIVEN_BY: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0015;
/// Vendor attribute: the key is a transport key, which does nothing after its end date (`transport.rs`).
pub const CKA_STRONGROOM_TRANSPORT: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0018;
/// Vendor attribute: the public keys of the approvers who open the key, one per line. It makes a new key a closed key.
pub const CKA_STRONGROOM_APPROVERS: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0020;
/// Vendor attribute: how many of its approvers a closed key needs.
pub const CKA_STRONGROOM_APPROVALS_NEEDED: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0021;

/// The bit mask of `recipe::unmet_requirements`. Only the command reads it, because its protocol returns no templates.
pub const CKA_STRONGROOM_RECIPE_UNMET: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0016;
/// The result of `parent::keeps_usages`. It too is only for the command.
pub const CKA_STRONGROOM_KEEPS_USAGES: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0019;
/// Whether the key's CKA_UNWRAP_TEMPLATE permits extractable keys. It too is only for the command.
pub const CKA_STRONGROOM_UNWRAPS_EXTRACTABLE: AttributeType =
    CKA_VENDOR_DEFINED as AttributeType | 0x5352_001a;

/// The flags that permit an operation with a key. Signed statements and sealed session copies depend on this order.
pub const USAGES: [AttributeType; 11] = [
    CKA_ENCRYPT,
    CKA_DECRYPT,
    CKA_WRAP,
    CKA_UNWRAP,
    CKA_SIGN,
    CKA_VERIFY,
    CKA_SIGN_RECOVER,
    CKA_VERIFY_RECOVER,
    CKA_DERIVE,
    CKA_ENCAPSULATE,
    CKA_DECAPSULATE,
];
/// Marks a closed key, so that each use of a key has only one bit to test. Programs can neither read nor set it.
pub(crate) const CKA_STRONGROOM_CLOSED: AttributeType = CKA_VENDOR_DEFINED as AttributeType | 0x5352_0022;

macro_rules! attributes {
    (Bool: $($flag:ident),+; $($shape:ident: $($name:ident),+;)*) => {
        /// Every known attribute, as (attribute type, name, data type).
        pub const KNOWN_ATTRIBUTES: &[(AttributeType, &str, AttributeShape)] =
            &[$(($flag, stringify!($flag), AttributeShape::Bool),)+ $($(($name, stringify!($name), AttributeShape::$shape),)+)*];

        fn row(kind: AttributeType) -> Option<(&'static str, AttributeShape)> {
            match kind {
                $($flag => Some((stringify!($flag), AttributeShape::Bool)),)+
                $($($name => Some((stringify!($name), AttributeShape::$shape)),)+)*
                _ => super::rules::describe_stored_only_attribute(kind),
            }
        }

        /// Assigns a bit position to each CK_BBOOL attribute.
        #[allow(non_camel_case_types, clippy::upper_case_acronyms)]
        enum Flag { $($flag),+ }

        /// The CK_BBOOL attributes in the order of their bits, which is also the order of their types.
        pub(crate) const FLAGS: &[AttributeType] = &[$($flag),+];

        /// Returns the bit mask of a CK_BBOOL attribute, or 0 for any other attribute. The masks are used only in
        /// memory, and are never stored.
        #[inline]
        pub const fn bit(kind: AttributeType) -> u32 {
            match kind {
                $($flag => 1 << Flag::$flag as u32,)+
                _ => 0,
            }
        }
    };
}

attributes! {
    // Keep the boolean attributes sorted by their numeric attribute type.
    Bool: CKA_TOKEN, CKA_PRIVATE, CKA_TRUSTED, CKA_SENSITIVE, CKA_ENCRYPT, CKA_DECRYPT, CKA_WRAP, CKA_UNWRAP, CKA_SIGN,
        CKA_SIGN_RECOVER, CKA_VERIFY, CKA_VERIFY_RECOVER, CKA_DERIVE, CKA_EXTRACTABLE, CKA_LOCAL,
        CKA_NEVER_EXTRACTABLE, CKA_ALWAYS_SENSITIVE, CKA_MODIFIABLE, CKA_COPYABLE, CKA_DESTROYABLE,
        CKA_ALWAYS_AUTHENTICATE, CKA_WRAP_WITH_TRUSTED, CKA_ENCAPSULATE, CKA_DECAPSULATE,
        CKA_STRONGROOM_AUDIT_USE, CKA_STRONGROOM_SUSPENDED, CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_TRANSPORT,
        CKA_STRONGROOM_CLOSED;
    Ulong: CKA_CLASS, CKA_KEY_TYPE, CKA_CERTIFICATE_TYPE, CKA_CERTIFICATE_CATEGORY, CKA_JAVA_MIDP_SECURITY_DOMAIN,
        CKA_NAME_HASH_ALGORITHM, CKA_KEY_GEN_MECHANISM, CKA_MODULUS_BITS, CKA_VALUE_LEN, CKA_PROFILE_ID,
        CKA_OBJECT_VALIDATION_FLAGS, CKA_STRONGROOM_VERSION, CKA_PARAMETER_SET, CKA_VALUE_BITS,
        CKA_HSS_LEVELS, CKA_HSS_LMS_TYPE, CKA_HSS_LMOTS_TYPE, CKA_TRUST_SERVER_AUTH,
        CKA_TRUST_CLIENT_AUTH, CKA_TRUST_CODE_SIGNING, CKA_TRUST_EMAIL_PROTECTION, CKA_TRUST_IPSEC_IKE,
        CKA_TRUST_TIME_STAMPING, CKA_TRUST_OCSP_SIGNING, CKA_VALIDATION_TYPE, CKA_VALIDATION_LEVEL,
        CKA_VALIDATION_FLAG, CKA_VALIDATION_AUTHORITY_TYPE, CKA_STRONGROOM_APPROVALS_NEEDED;
    Bytes: CKA_LABEL, CKA_UNIQUE_ID, CKA_APPLICATION, CKA_OBJECT_ID, CKA_ID, CKA_SUBJECT, CKA_ISSUER,
        CKA_SERIAL_NUMBER, CKA_URL, CKA_HASH_OF_SUBJECT_PUBLIC_KEY, CKA_HASH_OF_ISSUER_PUBLIC_KEY, CKA_HASH_OF_CERTIFICATE, CKA_CHECK_VALUE,
        CKA_PUBLIC_KEY_INFO, CKA_MODULUS, CKA_PUBLIC_EXPONENT, CKA_EC_PARAMS, CKA_EC_POINT, CKA_NSS_DB, CKA_NSS_EMAIL,
        CKA_PRIME, CKA_BASE,
        CKA_VALIDATION_VERSION, CKA_VALIDATION_MODULE_ID, CKA_VALIDATION_COUNTRY, CKA_VALIDATION_CERTIFICATE_IDENTIFIER,
        CKA_VALIDATION_CERTIFICATE_URI, CKA_VALIDATION_VENDOR_URI, CKA_VALIDATION_PROFILE,
        CKA_STRONGROOM_OWNER, CKA_STRONGROOM_SHARED_WITH, CKA_STRONGROOM_SERIES, CKA_STRONGROOM_MADE_AT,
        CKA_STRONGROOM_GIVEN_BY, CKA_STRONGROOM_APPROVERS;
    Secret: CKA_VALUE, CKA_PRIVATE_EXPONENT, CKA_PRIME_1, CKA_PRIME_2, CKA_EXPONENT_1, CKA_EXPONENT_2, CKA_COEFFICIENT,
        CKA_SEED;
    Date: CKA_START_DATE, CKA_END_DATE;
    Mechanisms: CKA_ALLOWED_MECHANISMS;
    Template: CKA_WRAP_TEMPLATE, CKA_UNWRAP_TEMPLATE, CKA_DERIVE_TEMPLATE, CKA_ENCAPSULATE_TEMPLATE,
        CKA_DECAPSULATE_TEMPLATE;
}

/// Returns the data type of an attribute's value, or `None` for an unknown attribute.
pub fn shape(kind: AttributeType) -> Option<AttributeShape> {
    row(kind).map(|(_, shape)| shape)
}

/// The standard's name, e.g. `CKA_LABEL`, for logs and the CLI.
pub fn name(kind: AttributeType) -> Option<&'static str> {
    row(kind).map(|(name, _)| name)
}

/// Strips the leading zeros of big integer attributes such as CKA_MODULUS, and returns other attributes unchanged.
/// Leading zeros occur as the sign byte of DER integers, and because some programs pad numbers to a multiple of the
/// machine word size.
pub(crate) fn normalize_big_integer(kind: AttributeType, bytes: &[u8]) -> &[u8] {
    let is_number = matches!(
        kind,
        CKA_MODULUS
            | CKA_PUBLIC_EXPONENT
            | CKA_PRIVATE_EXPONENT
            | CKA_PRIME_1
            | CKA_PRIME_2
            | CKA_EXPONENT_1
            | CKA_EXPONENT_2
            | CKA_COEFFICIENT
            | CKA_PRIME
            | CKA_BASE
    );
    if is_number { trim_leading_zeros(bytes) } else { bytes }
}

/// A big-endian number without leading zeros. Zero keeps one byte, because an empty value means that there is no
/// number.
pub(crate) fn trim_leading_zeros(bytes: &[u8]) -> &[u8] {
    let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
    &bytes[zeros.min(bytes.len().saturating_sub(1))..]
}

/// The maximum length of an attribute value, in bytes. No certificate or data object that belongs in a token is larger.
pub const MAX_VALUE_LENGTH: usize = 16 << 20;
/// The maximum nesting depth of templates.
pub const MAX_TEMPLATE_DEPTH: usize = 3;

/// Checks that each value has its attribute's data type and keeps its limits, and gives it the form that
/// [`Value::from_c`] does. Every value passes this before it enters an object, whichever protocol has brought it.
///
/// Fails with `AttributeTypeInvalid` or `AttributeValueInvalid`.
pub fn check_values(template: &mut Template) -> Result<()> {
    check_nested_values(template, 0)
}

fn check_nested_values(template: &mut Template, depth: usize) -> Result<()> {
    template.iter_mut().try_for_each(|(kind, value)| {
        check_value(*kind, value, depth)
            .map_err(|error| error.because(format_args!("{} in the template", attribute_label(*kind))))
    })
}

fn check_value(kind: AttributeType, value: &mut Value, depth: usize) -> Result<()> {
    let shape = shape(kind).ok_or(Error::AttributeTypeInvalid)?;
    let is_valid = match (shape, &mut *value) {
        (AttributeShape::Bool, Value::Bool(_)) | (AttributeShape::Ulong, Value::Ulong(_)) => true,
        (AttributeShape::Date, Value::Date(date)) => date.iter().flatten().all(u8::is_ascii_digit),
        (AttributeShape::Mechanisms, Value::Mechanisms(list)) => size_of_val(&list[..]) <= MAX_VALUE_LENGTH,
        (AttributeShape::Template, Value::Template(nested)) if depth < MAX_TEMPLATE_DEPTH => {
            return check_nested_values(nested, depth + 1)
                .map_err(|error| error.recode(Code::AttributeValueInvalid));
        }
        (AttributeShape::Bytes | AttributeShape::Secret, given) => {
            let bytes = given.bytes().filter(|bytes| bytes.len() <= MAX_VALUE_LENGTH);
            let bytes = bytes.ok_or(Error::AttributeValueInvalid)?;
            if matches!(given, Value::Secret(_)) != (shape == AttributeShape::Secret)
                || normalize_big_integer(kind, bytes).len() != bytes.len()
            {
                *given = Value::from_c(kind, bytes)?;
            }
            true
        }
        _ => false,
    };
    if is_valid { Ok(()) } else { Err(Error::AttributeValueInvalid) }
}

/// Reads a CK_ULONG of this platform.
fn parse_ck_ulong(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().ok().map(CK_ULONG::from_ne_bytes)
}

impl Value {
    /// Parses a value from C, in native byte order and with the platform's CK_ULONG. Returns `AttributeTypeInvalid` for
    /// an unknown type, and `AttributeValueInvalid` for a wrong length. Any nonzero CK_BBOOL is true. Big integers pass
    /// through [`normalize_big_integer`]. The `pkcs11` crate reads nested templates.
    pub fn from_c(kind: AttributeType, bytes: &[u8]) -> Result<Value> {
        Ok(match shape(kind).ok_or(Error::AttributeTypeInvalid)? {
            AttributeShape::Bool => match bytes {
                [byte] => Value::Bool(*byte != 0),
                _ => return Err(Error::AttributeValueInvalid),
            },
            AttributeShape::Ulong => Value::Ulong(parse_ck_ulong(bytes).ok_or(Error::AttributeValueInvalid)?),
            AttributeShape::Bytes => Value::Bytes(normalize_big_integer(kind, bytes).to_vec()),
            AttributeShape::Secret => Value::Secret(Secret::from(normalize_big_integer(kind, bytes))),
            AttributeShape::Date if bytes.is_empty() => Value::Date(None),
            AttributeShape::Date => {
                let date: [u8; 8] = bytes.try_into().map_err(|_| Error::AttributeValueInvalid)?;
                if date.iter().all(u8::is_ascii_digit) {
                    Value::Date(Some(date))
                } else {
                    return Err(Error::AttributeValueInvalid);
                }
            }
            AttributeShape::Mechanisms => {
                let numbers =
                    bytes.chunks(size_of::<CK_ULONG>()).map(parse_ck_ulong).collect::<Option<Vec<_>>>();
                Value::Mechanisms(numbers.ok_or(Error::AttributeValueInvalid)?)
            }
            AttributeShape::Template => return Err(Error::AttributeValueInvalid),
        })
    }

    /// Encodes the value for C. The `pkcs11` crate writes nested templates.
    pub fn to_c(&self) -> Secret {
        self.with_c_bytes(|bytes| Secret::from(bytes))
    }

    /// Like [`Value::to_c`], without a copy in guarded memory.
    pub fn with_c_bytes<T>(&self, f: impl FnOnce(&[u8]) -> T) -> T {
        let encode = |number: &u64| (*number as CK_ULONG).to_ne_bytes();
        let bytes: &[u8] = match self {
            Value::Bool(flag) => &[u8::from(*flag)],
            Value::Ulong(number) => &encode(number),
            Value::Bytes(bytes) => bytes,
            Value::Secret(bytes) => bytes,
            Value::Date(Some(date)) => date,
            Value::Mechanisms(numbers) => &numbers.iter().flat_map(encode).collect::<Vec<u8>>(),
            Value::Date(None) | Value::Template(_) => &[],
        };
        f(bytes)
    }

    /// The bytes of a byte string, secret or not.
    pub fn bytes(&self) -> Option<&[u8]> {
        match self {
            Value::Bytes(bytes) => Some(bytes),
            Value::Secret(bytes) => Some(bytes),
            _ => None,
        }
    }

    /// Returns whether two attribute values are equal, treating `Value::Bytes` and `Value::Secret` with the same bytes
    /// as equal.
    pub fn has_same_value(&self, other: &Value) -> bool {
        match (self.bytes(), other.bytes()) {
            (Some(own_bytes), Some(other_bytes)) => own_bytes == other_bytes,
            _ => self == other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_flag_has_a_distinct_bit() {
        let flags = KNOWN_ATTRIBUTES.iter().filter(|(.., shape)| *shape == AttributeShape::Bool);
        let bits = flags.clone().fold(0, |bits, (kind, ..)| bits | bit(*kind));
        assert_eq!(bits.count_ones() as usize, flags.count());
        assert_eq!(bit(CKA_LABEL), 0);
        assert!(FLAGS.is_sorted());
        assert!(FLAGS.iter().enumerate().all(|(index, kind)| bit(*kind) == 1 << index));
    }

    #[test]
    fn attribute_table_has_no_duplicates() {
        for (index, (kind, label, _)) in KNOWN_ATTRIBUTES.iter().enumerate() {
            assert!(KNOWN_ATTRIBUTES[..index].iter().all(|(earlier, _, _)| earlier != kind), "{label}");
            assert_eq!(name(*kind), Some(*label));
        }
        assert_eq!((shape(0x7777_7777), name(0x7777_7777)), (None, None));
    }

    #[test]
    fn values_round_trip_through_c() {
        let ulong = 7u64.to_ne_bytes();
        let list: Vec<u8> = [1u64, 2].iter().flat_map(|number| number.to_ne_bytes()).collect();
        for (kind, bytes, value) in [
            (CKA_TOKEN, &[1][..], Value::Bool(true)),
            (CKA_CLASS, &ulong, Value::Ulong(7)),
            (CKA_LABEL, b"name", Value::Bytes(b"name".to_vec())),
            (CKA_LABEL, b"", Value::Bytes(vec![])),
            (CKA_VALUE, b"key", Value::Secret(b"key"[..].into())),
            (CKA_END_DATE, b"20301231", Value::Date(Some(*b"20301231"))),
            (CKA_END_DATE, b"", Value::Date(None)),
            (CKA_ALLOWED_MECHANISMS, &list, Value::Mechanisms(vec![1, 2])),
            (CKA_ALLOWED_MECHANISMS, b"", Value::Mechanisms(vec![])),
        ] {
            let read = Value::from_c(kind, bytes).unwrap();
            assert_eq!((&read.to_c()[..], &read), (bytes, &value));
        }
        assert_eq!(Value::from_c(CKA_TOKEN, &[0xff]), Ok(Value::Bool(true)), "any nonzero byte is true");
    }

    #[test]
    fn big_integers_lose_leading_zeros() {
        let read = |kind, bytes| Value::from_c(kind, bytes).unwrap().to_c().to_vec();
        for kind in
            [CKA_MODULUS, CKA_PUBLIC_EXPONENT, CKA_PRIVATE_EXPONENT, CKA_PRIME, CKA_BASE, CKA_COEFFICIENT]
        {
            assert_eq!(read(kind, &[0, 0, 1, 0, 1]), [1, 0, 1], "{:?}", name(kind));
            assert_eq!(read(kind, &[0, 0]), [0], "zero is a number");
            assert!(read(kind, &[]).is_empty(), "and none is none");
        }
        assert_eq!(read(CKA_ID, &[0, 1]), [0, 1], "an ID is no number");
    }

    #[test]
    fn wrong_lengths_are_refused() {
        for (kind, length) in [
            (CKA_TOKEN, 0),
            (CKA_TOKEN, 8),
            (CKA_CLASS, 0),
            (CKA_CLASS, 4),
            (CKA_CLASS, 9),
            (CKA_START_DATE, 7),
            (CKA_START_DATE, 8),
            (CKA_ALLOWED_MECHANISMS, 12),
            (CKA_WRAP_TEMPLATE, 0),
        ] {
            let result = Value::from_c(kind, &vec![0; length]);
            assert_eq!(result, Err(Error::AttributeValueInvalid), "{:?} {length}", name(kind));
        }
        assert_eq!(Value::from_c(0x7777_7777, &[]), Err(Error::AttributeTypeInvalid));
    }

    #[test]
    fn the_check_accepts_only_what_c_can_say() {
        let values = [
            Value::Bool(true),
            Value::Ulong(7),
            Value::Bytes(vec![b'9'; 300]),
            Value::Bytes(vec![0, 1]),
            Value::Secret([0, 1][..].into()),
            Value::Date(Some(*b"20301231")),
            Value::Date(Some(*b"tomorrow")),
            Value::Mechanisms(vec![1]),
        ];
        for &(kind, label, _) in KNOWN_ATTRIBUTES.iter().filter(|row| row.2 != AttributeShape::Template) {
            let mut accepted = 0;
            for value in &values {
                let mut template = vec![(kind, value.clone())];
                if check_values(&mut template).is_ok() {
                    assert_eq!(Value::from_c(kind, &value.to_c()).as_ref(), Ok(&template[0].1), "{label}");
                    accepted += 1;
                }
            }
            assert!(accepted > 0, "{label}");
        }
    }

    #[test]
    fn nested_templates_are_checked_and_limited() {
        let nest = |value, depth| {
            let outer = |inner, _| vec![(CKA_DERIVE_TEMPLATE, Value::Template(inner))];
            check_values(&mut (0..depth).fold(vec![(CKA_SIGN, value)], outer))
        };
        assert_eq!(nest(Value::Bool(true), MAX_TEMPLATE_DEPTH), Ok(()));
        assert_eq!(nest(Value::Bool(true), MAX_TEMPLATE_DEPTH + 1), Err(Error::AttributeValueInvalid));
        assert_eq!(nest(Value::Ulong(1), 1), Err(Error::AttributeValueInvalid));
    }

    #[test]
    fn secrets_are_not_printed() {
        let shown = format!("{:?}", Value::from_c(CKA_VALUE, b"hunter2"));
        assert_eq!(shown, "Ok(Secret(Secret(7 bytes)))");
    }
}
