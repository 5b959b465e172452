//! The named key management rules, each with its description and the switch that relaxes it. `docs/reference/rules.txt`
//! lists them with the attack that the automated attack search finds when a rule is disabled.
//!
//! To add a rule, add a row here and call `holds` or `unless` where it applies. The search then requires an attack that
//! the rule prevents.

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
    ManagesOrWorks = WrapAndDecrypt: "A secret key that works on data neither wraps sensitive keys nor unwraps";
    NoNewUse = WrapAndDecrypt: "A key gets no new use that reveals what it did before";
    StaysMixed = WrapAndDecrypt: "A key that worked on data does not become one that only wraps or unwraps";
    AsStrong = WrapStronger: "A sensitive key leaves only under a key that is as strong (SP 800-57)";
    MadeHere = ForeignWrappingKeys: "A sensitive key leaves only under a secret key that was made here and could never leave, or under a trusted one";
    NeedsLogin = ForeignWrappingKeys: "A private key does not leave under a secret key that is used without a login";
    GuardsStay = WrapWrappingKeys: "A sensitive key that wraps, unwraps or derives leaves only under a trusted key";
    GuardsStayLater = WrapWrappingKeys: "The same holds when it has lost these uses";
    UnwrapsOnce = UnwrapWrappingKeys: "An unwrapped key neither unwraps nor derives, with three exceptions";
    LongTag = UnauthenticatedWrap: "A wrapped key has a tag of 96 bits at least";
    UnwrappedHidden = Loosening: "An unwrapped key cannot be read";
    UnwrappedTrusted = Loosening: "What comes in under a trusted key leaves under trusted keys only";
    DerivedHidden = Loosening: "A key derived from a hidden one cannot be read";
    DerivedTrusted = Loosening: "A key derived from one that never leaves, or only under trusted keys, leaves under trusted keys only";
    StepOnlyDerives = Loosening: "An intermediate key of a derivation from a hidden key does nothing but derive";
    StepTrusted = Loosening: "An intermediate key leaves under trusted keys only";
    RootOnlyDerives = Loosening: "A hidden key derives by its cipher or its HMAC only if no other use reveals the result";
    RootStaysTold = Loosening: "A hidden key that derives does not lose all the uses that revealed the result";
    LongDerived = Loosening: "What is derived from a hidden key has 112 bits at least, and a whole number of groups of bytes";
    NoData = Loosening: "What is derived from a hidden key is no data object";
    NoCopyByCut = JoinedKeys: "A hidden key is not cut by IKE version 1 without a seed";
}
