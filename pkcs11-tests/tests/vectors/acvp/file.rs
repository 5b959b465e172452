//! Reads test cases of NIST's Automated Cryptographic Validation Protocol (ACVP) from the JSON files that the script
//! `vectors/trim` produces.

use pkcs11_tests::vectors::{file, hex};
use serde_json::Value;

pub struct AcvpTestCase(Value);

impl AcvpTestCase {
    pub fn text(&self, name: &str) -> &str {
        self.0[name].as_str().unwrap_or_else(|| panic!("no {name} in {}", self.0))
    }

    /// Decodes a hex field. Returns no bytes if the test case lacks the field.
    pub fn bytes(&self, name: &str) -> Vec<u8> {
        self.0[name].as_str().map(hex).unwrap_or_default()
    }

    pub fn is_true(&self, name: &str) -> bool {
        self.0[name] == true
    }

    /// Returns the test case's parameter set, hash and reason, for failure messages.
    pub fn description(&self) -> String {
        ["parameterSet", "hashAlg", "reason"].map(|name| self.0[name].to_string()).join(" ")
    }
}

/// Reads the test cases of one kind, such as `sigGen`, from the file `name` in `vectors/acvp`.
pub fn read_test_cases(name: &str, kind: &str) -> Vec<AcvpTestCase> {
    let tests = file(&format!("acvp/{name}"))[kind].take();
    serde_json::from_value::<Vec<Value>>(tests).expect("tests").into_iter().map(AcvpTestCase).collect()
}
