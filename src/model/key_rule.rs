//! The named key management rules, each with its description and the switch that relaxes it. `docs/specification/rules.txt`
//! lists them with the attack that the automated attack search finds when a rule is disabled.
//!
//! To add a rule, add a row here and call `reject_if_enforced` or `is_enforced` where it applies. The search then
//! requires an attack that the rule prevents.

use crate::config::AllowSwitch;

macro_rules! rules {
    ($($rule:ident = $switch:ident: $says:literal;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Rule { $(#[doc = $says] $rule,)* }

        impl Rule {
            pub const ALL: &[Rule] = &[$(Rule::$rule,)*];

            /// The rule as a whole sentence, without its full stop.
            pub const fn description(self) -> &'static str {
                match self { $(Rule::$rule => $says,)* }
            }

            pub const fn switch(self) -> AllowSwitch {
                match self { $(Rule::$rule => AllowSwitch::$switch,)* }
            }
        }
    };
}

rules! {
    ManagesOrWorks = WrapAndDecrypt: "A secret key that can encrypt, decrypt, sign or verify cannot wrap sensitive keys or unwrap keys";
    NoNewUse = WrapAndDecrypt: "A key cannot be given a new usage that would reveal the results of its earlier operations";
    StaysMixed = WrapAndDecrypt: "A key that could encrypt, decrypt, sign or verify cannot be turned into a key that only wraps or unwraps";
    AsStrong = WrapStronger: "A sensitive key can be wrapped only with a key of equal or greater strength (SP 800-57)";
    MadeHere = ForeignWrappingKeys: "A sensitive key can be wrapped only with a trusted key, or with a secret key that was generated in the token \
     and has never been extractable";
    NeedsLogin = ForeignWrappingKeys: "A key that requires a login (CKA_PRIVATE) cannot be wrapped with a secret key that does not require one";
    GuardsStay = WrapWrappingKeys: "A sensitive key that can wrap, unwrap or derive can itself be wrapped only with a trusted key";
    GuardsStayLater = WrapWrappingKeys: "A sensitive key that loses its wrap, unwrap or derive usage can still be wrapped only with a trusted key";
    UnwrapsOnce = UnwrapWrappingKeys: "An unwrapped secret key cannot unwrap or derive, unless the unwrapping key is trusted, or is an external key \
     whose CKA_UNWRAP_TEMPLATE forbids export and other usages, or the new key's other usages already restrict it";
    LongTag = UnauthenticatedWrap: "The authentication tag of a wrapped key must have at least 96 bits";
    UnwrappedHidden = Loosening: "The value of an unwrapped key cannot be read";
    UnwrappedTrusted = Loosening: "A key that was unwrapped with a trusted key can be wrapped only with trusted keys";
    DerivedHidden = Loosening: "A key derived from a sensitive or non-extractable key cannot be read";
    DerivedTrusted = Loosening: "If a base key is non-extractable or requires a trusted wrapping key, keys derived from it can be wrapped \
     only with trusted keys";
    StepOnlyDerives = Loosening: "An intermediate key derived from a sensitive or non-extractable key can be used only for further derivation";
    StepTrusted = Loosening: "An intermediate key of a derivation can be wrapped only with trusted keys";
    RootOnlyDerives = Loosening: "A sensitive or non-extractable key can derive keys by encryption or HMAC only if none of its other usages \
     can compute the same output";
    RootStaysTold = Loosening: "A sensitive or non-extractable derivation key cannot drop all the usages that may already have revealed its \
     derived keys";
    LongDerived = Loosening: "A key derived from a sensitive or non-extractable key must have at least 112 bits even with short_derived_keys, and its \
     length must be a multiple of a step that depends on the mechanism";
    NoData = Loosening: "A data object cannot be derived from a sensitive or non-extractable key";
    NoCopyByCut = JoinedKeys: "IKEv1 derivation without a seed cannot be used to copy part of a sensitive or non-extractable key";
}
