//! The switches of `[slot.allow]`. Each relaxes one rule against a known attack, for programs that need it. All are off
//! by default.
//!
//! To add one, add a row here and check it where the rule is enforced: in `flows.rs`, in
//! `token/policy/attacks.rs`, or in the row of the mechanism that it enables.

use super::ConfigResult;
use serde::Deserialize;
use std::collections::BTreeMap;

macro_rules! switches {
    ($($switch:ident = $name:literal: $lets:literal, $attack:literal;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum AllowSwitch { $(#[doc = $lets] $switch,)* }

        impl AllowSwitch {
            pub const ALL: &[AllowSwitch] = &[$(AllowSwitch::$switch,)*];

            /// Returns the switch's option name in the `[slot.allow]` table.
            pub const fn name(self) -> &'static str {
                match self { $(AllowSwitch::$switch => $name,)* }
            }

            /// Describes what the switch allows, as the last clause of a sentence.
            pub const fn description(self) -> &'static str {
                match self { $(AllowSwitch::$switch => $lets,)* }
            }

            /// Describes the attack that becomes possible when the switch is enabled.
            pub const fn attack(self) -> &'static str {
                match self { $(AllowSwitch::$switch => $attack,)* }
            }
        }
    };
}

switches! {
    WrapAndDecrypt = "wrap_and_decrypt":
        "a key that can encrypt, decrypt, sign or verify may also wrap sensitive keys and unwrap keys, and usages \
         may be added to a key later",
        "every extractable or unwrapped key can be read, by decrypting it with its wrapping key";
    WrapStronger = "wrap_stronger":
        "a key may be wrapped under a weaker one (SP 800-57)",
        "an attacker only has to break the weaker wrapping key";
    UnauthenticatedWrap = "unauthenticated_wrap":
        "keys may be wrapped and unwrapped with CBC, CBC with padding and RSA PKCS#1 v1.5, and with \
         authentication tags shorter than 96 bits",
        "padding oracles reveal wrapped keys, and keys can be forged from random or spliced bytes";
    CallerNonceWrap = "caller_nonce_wrap":
        "keys may be wrapped with AES-GCM and AES-CCM using a nonce that the caller chooses, or one of fewer \
         than 12 bytes",
        "if two keys are wrapped with the same nonce, knowing one reveals the other";
    ForeignWrappingKeys = "foreign_wrapping_keys":
        "sensitive keys may be wrapped with public, imported or extractable keys that no officer has marked as \
         trusted",
        "an attacker's own wrapping key reveals every key that is extractable, or can be unwrapped again as such";
    WrapWrappingKeys = "wrap_wrapping_keys":
        "keys that can wrap, unwrap or derive may be wrapped with keys that no officer has marked as trusted",
        "a wrapping key can be exported, and then unwrapped as a key that can decrypt or sign";
    Loosening = "loosening":
        "an unwrapped or derived key may be less protected than its parent key, or be computable through the \
         parent key's other usages",
        "every extractable key can be read, and so can a derived or unwrapped one, even if it is non-extractable, unless its \
         parent has a template against that";
    WeakRsaKeys = "weak_rsa_keys":
        "RSA keys with a small exponent, the ROCA fingerprint or primes that are close together are accepted",
        "an attacker can factor or invert such a key without access to the token";
    JoinedKeys = "joined_keys":
        "keys may be derived by concatenation, XOR and extraction (CKM_CONCATENATE_…, CKM_XOR_BASE_AND_DATA, \
         CKM_EXTRACT_KEY_FROM_KEY), and truncated by IKEv1 derivation without a seed",
        "a secret key that can derive is read a few bits at a time, even if it is non-extractable";
    TlsVectors = "tls_vectors":
        "TLS 1.2 key derivation may also return the IVs of the key block",
        "a caller who requests shorter keys receives the real key bytes as IVs";
    TripleDes = "triple_des":
        "triple DES keys and mechanisms are enabled",
        "ciphertext blocks of 64 bits are likely to collide after 32 GiB of data";
    UnwrapWrappingKeys = "unwrap_wrapping_keys":
        "unwrapped keys may unwrap and derive, even if they could also be unwrapped with other usages",
        "the same key can be unwrapped again as a decryption or signing key, which reveals the keys that the \
         first copy unwrapped or derived";
    KeysAsData = "keys_as_data":
        "a sensitive or non-extractable key may be data in SP 800-108, and may be used with the IKE mechanisms",
        "a secret key that can derive is read through a MAC whose key the attacker knows, even if it is non-extractable";
    ShortDerivedKeys = "short_derived_keys":
        "a hidden derived key may have fewer than 16 bytes, or take fewer than 16 from a block of ENCRYPT_DATA, \
         CMAC or SP 800-108's counter mode",
        "check values reveal a shared secret, or the neighbours of a known derived key, even if they are non-extractable";
}

impl AllowSwitch {
    /// Says what to do about a refusal: first the way that needs no switch, and then the switch with its price.
    pub fn advice(self) -> String {
        let safe_way = match self {
            AllowSwitch::WrapAndDecrypt => {
                "generate a separate key for each purpose, such as one that can only wrap and unwrap"
            }
            AllowSwitch::WrapStronger => "use a stronger wrapping key, such as AES-256",
            AllowSwitch::UnauthenticatedWrap | AllowSwitch::CallerNonceWrap => "use AES key wrap or RSA-OAEP",
            AllowSwitch::ForeignWrappingKeys => {
                "generate a private, non-extractable wrapping key in the token, or have an officer mark yours as trusted"
            }
            AllowSwitch::WrapWrappingKeys | AllowSwitch::UnwrapWrappingKeys => {
                "use a wrapping key that an officer has marked as trusted"
            }
            AllowSwitch::Loosening => {
                "create a key of a standard length that is as protected as its parent, and give the parent one purpose"
            }
            AllowSwitch::WeakRsaKeys => "generate a new key",
            AllowSwitch::JoinedKeys => "derive the key with HKDF or SP 800-108",
            AllowSwitch::KeysAsData => "combine two keys with HKDF, one of them as its salt",
            AllowSwitch::ShortDerivedKeys => "derive whole blocks, or at least 16 bytes with HKDF",
            AllowSwitch::TlsVectors => "derive the keys without IVs",
            AllowSwitch::TripleDes => "use AES",
        };
        format!("{safe_way}; if that is impossible, set {}", self.setting_with_price())
    }

    /// Returns the line that turns the switch on, where it goes, and what it exposes. No advice names a switch without that.
    pub fn setting_with_price(self) -> String {
        format!("{}, but then {}", super::describe_setting(Some("allow"), self.name()), self.attack())
    }

    /// Whether the switch allows something that FIPS 140-3 does not approve. Such a switch contradicts
    /// `approved_only`.
    pub(crate) const fn is_unapproved(self) -> bool {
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

/// From this bit on, one bit for each switch says that the configuration sets it to false, although another includes it.
const FIRST_REFUSAL_BIT: u32 = 15;
const _: () = assert!(AllowSwitch::ALL.len() <= FIRST_REFUSAL_BIT as usize);

/// The bit that stores `approved_only`. It is higher than the bits that store the switches.
const APPROVED_ONLY_BIT: u32 = 1 << 31;

impl AllowedSwitches {
    /// Returns this set with the `approved_only` flag added. Fails if an enabled switch allows something that FIPS
    /// 140-3 does not approve.
    pub(super) fn approved_only(self) -> ConfigResult<AllowedSwitches> {
        match self.switches().find(|switch| switch.is_unapproved()) {
            None => Ok(AllowedSwitches(self.0 | APPROVED_ONLY_BIT)),
            Some(switch) => Err(format!(
                "approved_only = true and allow.{} = true contradict each other: {}",
                switch.name(),
                switch.description(),
            )),
        }
    }

    pub const fn is_approved_only(self) -> bool {
        self.0 & APPROVED_ONLY_BIT != 0
    }

    pub const fn with_switch(self, switch: AllowSwitch) -> AllowedSwitches {
        AllowedSwitches(self.0 | 1 << switch as u32)
    }

    /// Whether a switch is on, or is included in one that is. An explicit `false` wins over an inclusion.
    pub const fn has(self, switch: AllowSwitch) -> bool {
        match switch {
            AllowSwitch::KeysAsData | AllowSwitch::ShortDerivedKeys => {
                self.is_set(switch) || self.includes(switch) && !self.is_refused(switch)
            }
            _ => self.is_set(switch),
        }
    }

    /// Configurations that are older than these two switches have the wider ones.
    const fn includes(self, switch: AllowSwitch) -> bool {
        match switch {
            // `keys_as_data` reveals non-extractable keys, so only a switch that does so by itself includes it.
            AllowSwitch::KeysAsData => self.is_set(AllowSwitch::JoinedKeys),
            AllowSwitch::ShortDerivedKeys => {
                self.is_set(AllowSwitch::JoinedKeys) || self.is_set(AllowSwitch::Loosening)
            }
            _ => false,
        }
    }

    const fn with_refusal(self, switch: AllowSwitch) -> AllowedSwitches {
        AllowedSwitches(self.0 | 1 << (FIRST_REFUSAL_BIT + switch as u32))
    }

    const fn is_refused(self, switch: AllowSwitch) -> bool {
        self.0 >> (FIRST_REFUSAL_BIT + switch as u32) & 1 == 1
    }

    const fn is_set(self, switch: AllowSwitch) -> bool {
        self.0 >> switch as u32 & 1 == 1
    }

    /// The switches that the configuration names.
    pub fn switches(self) -> impl Iterator<Item = AllowSwitch> {
        AllowSwitch::ALL.iter().copied().filter(move |switch| self.is_set(*switch))
    }

    /// Returns the names of the enabled switches, separated by spaces, or an empty string if none is enabled.
    pub fn names(self) -> String {
        self.switches().map(AllowSwitch::name).collect::<Vec<_>>().join(" ")
    }

    /// Returns the names of the enabled switches for the audit log, preceded by `approved_only` if that is set, and followed by
    /// `NAME=false` for each that would otherwise be included.
    pub fn names_for_audit_log(self) -> String {
        let approved = self.is_approved_only().then_some("approved_only");
        let names = approved.into_iter().chain(self.switches().map(AllowSwitch::name)).map(str::to_owned);
        let refused = AllowSwitch::ALL.iter().filter(|switch| self.is_refused(**switch));
        names.chain(refused.map(|switch| format!("{}=false", switch.name()))).collect::<Vec<_>>().join(" ")
    }
}

/// The `[slot.allow]` table as parsed from the file, before validation.
#[derive(Default, Deserialize, PartialEq)]
#[serde(transparent)]
pub(super) struct RawAllowTable(BTreeMap<String, bool>);

impl RawAllowTable {
    pub(crate) fn validate(self) -> ConfigResult<AllowedSwitches> {
        let (mut allowed, mut refused) = (AllowedSwitches::default(), Vec::new());
        for (name, is_on) in self.0 {
            let switch = AllowSwitch::ALL.iter().find(|switch| switch.name() == name).ok_or_else(|| {
                let known: Vec<_> = AllowSwitch::ALL.iter().map(|switch| switch.name()).collect();
                let known = known.join(", ");
                format!("allow: unknown switch {name:?}; the valid switches are {known}")
            })?;
            if is_on {
                allowed = allowed.with_switch(*switch);
            } else {
                refused.push(*switch);
            }
        }
        refused.retain(|switch| allowed.includes(*switch));
        Ok(refused.into_iter().fold(allowed, AllowedSwitches::with_refusal))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(table: &str) -> AllowedSwitches {
        toml::from_str::<RawAllowTable>(table).unwrap().validate().unwrap()
    }

    #[test]
    fn advice_names_the_price_of_its_switch() {
        for switch in AllowSwitch::ALL {
            assert!(switch.advice().contains(switch.name()) && switch.advice().ends_with(switch.attack()));
        }
    }

    #[test]
    fn an_explicit_false_wins_over_an_inclusion() {
        for (wider, included) in [
            (AllowSwitch::JoinedKeys, AllowSwitch::KeysAsData),
            (AllowSwitch::JoinedKeys, AllowSwitch::ShortDerivedKeys),
            (AllowSwitch::Loosening, AllowSwitch::ShortDerivedKeys),
        ] {
            let (wider_name, name) = (wider.name(), included.name());
            assert!(parse(&format!("{wider_name} = true")).has(included));
            let allowed = parse(&format!("{wider_name} = true\n{name} = false"));
            assert!(allowed.has(wider) && !allowed.has(included));
            assert_eq!(allowed.names_for_audit_log(), format!("{wider_name} {name}=false"));
            assert_eq!(parse(&format!("{name} = false")), AllowedSwitches::default());
        }
    }
}
