//! A key's versions, public keys and certificates, as its owner sees them through the library.

use serde_json::Value;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// The key version's CKA_UNIQUE_ID.
    pub id: String,
    pub label: String,
    pub owner: String,
    pub number: u64,
    pub retired: bool,
    pub suspended: bool,
    /// CKA_START_DATE as YYYYMMDD, or empty.
    pub start_date: String,
    /// CKA_END_DATE as YYYYMMDD, or empty.
    pub end_date: String,
    /// Whether signing or encrypting with this version succeeded when the state was read.
    pub works: bool,
    /// CKA_ID, in hex.
    pub key_id: String,
    /// CKA_EC_POINT without its DER header, in hex. Empty for a secret key.
    pub point: String,
}

/// A public key or a certificate.
#[derive(Clone, Debug)]
pub struct PublicObject {
    pub label: String,
    pub is_certificate: bool,
    /// CKA_ID, in hex.
    pub key_id: String,
    /// The certificate's CKA_VALUE or the public key's CKA_EC_POINT, in hex. Both contain the public point.
    encoded: String,
}

impl PublicObject {
    pub fn belongs_to(&self, version: &Version) -> bool {
        !version.point.is_empty() && self.encoded.contains(&version.point)
    }
}

#[derive(Clone, Debug)]
pub struct KeyState {
    pub label: &'static str,
    /// The key's versions, oldest first.
    pub versions: Vec<Version>,
    pub public: Vec<PublicObject>,
}

impl KeyState {
    /// Parses the JSON report about a key that the test application in [`super::program`] prints.
    pub fn parse(label: &'static str, report: &Value) -> KeyState {
        let text = |value: &Value| value.as_str().expect("a string").to_owned();
        let list = |name: &str| report[name].as_array().expect("an array").iter();
        let version = |one: &Value| Version {
            id: text(&one["id"]),
            label: text(&one["label"]),
            owner: text(&one["owner"]),
            number: one["number"].as_u64().expect("a number"),
            retired: one["retired"] == true,
            suspended: one["suspended"] == true,
            start_date: text(&one["start_date"]),
            end_date: text(&one["end_date"]),
            works: one["works"] == true,
            key_id: text(&one["key_id"]),
            point: text(&one["point"]),
        };
        let public = |one: &Value| PublicObject {
            label: text(&one["label"]),
            is_certificate: one["is_certificate"] == true,
            key_id: text(&one["key_id"]),
            encoded: text(&one["encoded"]),
        };
        let mut versions: Vec<_> = list("versions").map(version).collect();
        versions.sort_by_key(|version| (version.number, version.label.clone()));
        KeyState { label, versions, public: list("public").map(public).collect() }
    }

    /// Returns the key's active version: the one whose label is the key's label without a suffix.
    pub fn active(&self) -> Option<&Version> {
        self.versions.iter().find(|version| version.label == self.label)
    }

    pub fn pending(&self) -> Option<&Version> {
        self.versions.iter().rfind(|version| version.label != self.label && !version.retired)
    }

    pub fn version(&self, id: &str) -> Option<&Version> {
        self.versions.iter().find(|version| version.id == id)
    }

    /// Whether the key has versions, and none of them is active.
    pub fn lacks_active(&self) -> bool {
        !self.versions.is_empty() && self.active().is_none()
    }

    /// Returns the command-line argument that selects a key version: its label, or its ID if the label is ambiguous.
    pub fn name<'a>(&self, version: &'a Version) -> &'a str {
        let same_label = self.versions.iter().filter(|other| other.label == version.label);
        if same_label.count() == 1 { &version.label } else { &version.id }
    }

    /// Whether a certificate with the key's label belongs to the active version.
    pub fn is_certified(&self) -> bool {
        let mut labelled = self.public.iter().filter(|one| one.is_certificate && one.label == self.label);
        self.active().is_some_and(|active| labelled.any(|one| one.belongs_to(active)))
    }
}

impl std::fmt::Display for KeyState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let describe = |version: &Version| {
            let retired = if version.retired { ", retired" } else { "" };
            let suspended = if version.suspended { ", suspended" } else { "" };
            format!("{} (version {}{retired}{suspended})", version.label, version.number)
        };
        write!(f, "[{}]", self.versions.iter().map(describe).collect::<Vec<_>>().join(", "))
    }
}
