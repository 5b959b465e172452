//! Selects the Wycheproof vectors that run through the C interface, and checks their outcomes. The complete sets run
//! directly against the mechanism table (`src/model/mechanism/tests/wycheproof.rs`).

use cryptoki_sys::*;
use pkcs11_tests::{Result, call, relaxed_fixture as fixture};
use std::collections::BTreeSet;
use std::fmt::Debug;
use wycheproof::TestResult;

/// Selects the first vector for each combination of expected result and flags.
#[derive(Default)]
pub struct VectorSampler(BTreeSet<String>);

impl VectorSampler {
    pub fn should_run(&mut self, result: TestResult, flags: &impl Debug) -> bool {
        self.0.insert(format!("{result:?} {flags:?}"))
    }
}

/// The number of vectors tested, and the number of negative vectors among them.
#[derive(Default)]
pub struct VectorCounts(pub usize, pub usize);

impl VectorCounts {
    /// Asserts that the module's outcome matches the vector's expected `result`, and counts the vector.
    pub fn check_outcome<T: Debug>(&mut self, result: TestResult, outcome: &Result<T>, what: &str) {
        match result {
            TestResult::Valid => assert!(outcome.is_ok(), "{what}: {outcome:x?}"),
            TestResult::Invalid => assert!(outcome.is_err(), "{what} was accepted"),
            TestResult::Acceptable => {}
        }
        self.0 += 1;
        self.1 += usize::from(result == TestResult::Invalid);
    }
}

/// Whether the module has the mechanism.
pub fn is_supported(kind: CK_MECHANISM_TYPE) -> bool {
    call!(fixture().module, C_GetMechanismInfo, 0, kind, &mut CK_MECHANISM_INFO::default()) == CKR_OK
}

/// Parses the first DER element. Returns its tag, its content, and the remaining bytes.
pub fn parse_der_element(der: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (tag, first, rest) = (*der.first()?, *der.get(1)?, der.get(2..)?);
    let (length, rest) = match first {
        0..=0x7f => (usize::from(first), rest),
        0x81 => (usize::from(*rest.first()?), rest.get(1..)?),
        0x82 => (usize::from(*rest.first()?) << 8 | usize::from(*rest.get(1)?), rest.get(2..)?),
        _ => return None,
    };
    Some((tag, rest.get(..length)?, rest.get(length..)?))
}

/// Extracts the curve parameters and the point from an EC SubjectPublicKeyInfo.
pub fn parse_ec_public_key(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (_, info, _) = parse_der_element(der)?;
    let (_, algorithm, rest) = parse_der_element(info)?;
    let (_, _, params) = parse_der_element(algorithm)?;
    let (_, bits, _) = parse_der_element(rest)?;
    Some((params, bits.get(1..)?))
}
