//! The switches of `[slot.allow]`. Each relaxes one rule against a known attack, for programs that need it. All are off
//! by default.
//!
//! To add one, add a row here and check it where the rule is enforced: in `token/policy/attacks.rs`, or in the row of
//! the mechanism that it enables.

use super::ConfigResult;
use serde::Deserialize;
use std::collections::BTreeMap;

macro_rules! switches {
    ($($switch:ident = $name:literal: $lets:literal, $attack:literal;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum AllowSwitch { $(#[doc = $lets] $switch,)* }

        impl AllowSwitch {
            pub const ALL: &[AllowSwitch] = &[$(AllowSwitch::$switch,)*];

            /// The name in the configuration.
            pub const fn name(self) -> &'static str {
                match self { $(AllowSwitch::$switch => $name,)* }
            }

            /// Describes what the switch allows, as the last clause of a sentence.
            pub const fn description(self) -> &'static str {
                match self { $(AllowSwitch::$switch => $lets,)* }
            }

            /// The attack that becomes possible.
            pub const fn attack(self) -> &'static str {
                match self { $(AllowSwitch::$switch => $attack,)* }
            }
        }
    };
}

switches! {
    WrapAndDecrypt = "wrap_and_decrypt":
        "a key that works on data may wrap sensitive keys and unwrap keys too, and uses may come later",
        "what it wrapped is decrypted with it";
    WrapStronger = "wrap_stronger":
        "a key may be wrapped under a weaker one (SP 800-57)",
        "the weaker key is broken first";
    UnauthenticatedWrap = "unauthenticated_wrap":
        "keys may be wrapped and unwrapped by CBC, CBC with padding and RSA PKCS#1 v1.5, and with tags of less than 96 bits",
        "padding oracles, and keys made of random or spliced bytes";
    CallerNonceWrap = "caller_nonce_wrap":
        "keys may be wrapped by AES-GCM and AES-CCM under a nonce of the caller's",
        "two keys under one nonce tell each other";
    ForeignWrappingKeys = "foreign_wrapping_keys":
        "sensitive keys may be wrapped under public keys, and keys that were outside or may leave, that no officer trusts",
        "the key that wraps is the attacker's own";
    WrapWrappingKeys = "wrap_wrapping_keys":
        "keys that wrap, unwrap or derive may be wrapped under keys that no officer trusts",
        "one comes back as a key that decrypts or signs";
    Loosening = "loosening":
        "an unwrapped or derived key may be less protected than the key it comes from, or be told by other uses of that",
        "a sensitive key comes back as one that can be read";
    WeakRsaKeys = "weak_rsa_keys":
        "RSA keys with a small exponent, with ROCA's pattern or with primes close together are taken",
        "they are factored or inverted outside";
    JoinedKeys = "joined_keys":
        "keys may be derived by joining, XOR and cutting (CKM_CONCATENATE_…, CKM_XOR_BASE_AND_DATA, CKM_EXTRACT_KEY_FROM_KEY), and cut by IKE version 1 without a seed",
        "a key is read piece by piece";
    TlsVectors = "tls_vectors":
        "TLS 1.2's key block may be derived with its initialisation vectors",
        "who asks for shorter keys is told keys as vectors";
    TripleDes = "triple_des":
        "triple DES keys and mechanisms are there",
        "64-bit blocks collide after 32 GiB";
    UnwrapWrappingKeys = "unwrap_wrapping_keys":
        "unwrapped keys may unwrap and derive, whatever other uses they can be unwrapped with",
        "unwrapped again, one decrypts or signs and tells what the first one unwrapped or derived";
}

impl AllowSwitch {
    /// Whether the switch allows something that FIPS 140-3 does not approve. Such a switch contradicts
    /// `approved_only`.
    pub const fn is_unapproved(self) -> bool {
        matches!(
            self,
            AllowSwitch::UnauthenticatedWrap
                | AllowSwitch::CallerNonceWrap
                | AllowSwitch::WeakRsaKeys
                | AllowSwitch::JoinedKeys
                | AllowSwitch::TripleDes
        )
    }
}

/// The set of enabled `[slot.allow]` switches. It also carries the `approved_only` flag, because the same code checks
/// both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AllowedSwitches(u32);

/// The bit of `approved_only`, above those of all switches.
const APPROVED_ONLY: u32 = 1 << 31;

impl AllowedSwitches {
    /// Adds `approved_only`. Fails if a switch is on that allows something FIPS 140-3 does not approve.
    pub(super) fn approved_only(self) -> ConfigResult<AllowedSwitches> {
        match self.switches().find(|switch| switch.is_unapproved()) {
            None => Ok(AllowedSwitches(self.0 | APPROVED_ONLY)),
            Some(switch) => Err(format!(
                "approved_only = true and allow.{} = true contradict each other: {}",
                switch.name(),
                switch.description(),
            )),
        }
    }

    pub const fn is_approved_only(self) -> bool {
        self.0 & APPROVED_ONLY != 0
    }

    pub const fn and(self, switch: AllowSwitch) -> AllowedSwitches {
        AllowedSwitches(self.0 | 1 << switch as u32)
    }

    pub const fn has(self, switch: AllowSwitch) -> bool {
        self.0 >> switch as u32 & 1 == 1
    }

    pub fn switches(self) -> impl Iterator<Item = AllowSwitch> {
        AllowSwitch::ALL.iter().copied().filter(move |switch| self.has(*switch))
    }

    /// The names of the switches that are on, separated by blanks. Empty if all rules hold.
    pub fn names(self) -> String {
        self.switches().map(AllowSwitch::name).collect::<Vec<_>>().join(" ")
    }

    /// Returns the names of the enabled switches for the audit log, preceded by `approved_only` if that is set.
    pub fn rules(self) -> String {
        let approved = self.is_approved_only().then_some("approved_only");
        approved.into_iter().chain(self.switches().map(AllowSwitch::name)).collect::<Vec<_>>().join(" ")
    }
}

/// The `[slot.allow]` table as parsed from the file, before validation.
#[derive(Default, Deserialize, PartialEq)]
#[serde(transparent)]
pub(super) struct FileAllow(BTreeMap<String, bool>);

impl FileAllow {
    pub fn validate(self) -> ConfigResult<AllowedSwitches> {
        self.0.into_iter().try_fold(AllowedSwitches::default(), |allowed, (name, on)| {
            let switch = AllowSwitch::ALL.iter().find(|switch| switch.name() == name).ok_or_else(|| {
                let known: Vec<_> = AllowSwitch::ALL.iter().map(|switch| switch.name()).collect();
                let known = known.join(", ");
                format!("allow: there is no {name:?}; there are {known}")
            })?;
            Ok(if on { allowed.and(*switch) } else { allowed })
        })
    }
}
