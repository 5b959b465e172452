//! Generates `docs/specification/rules.txt`, which lists each rule with the attack that the search finds when it is
//! disabled.
//!
//! Part of a test (`#[cfg(test)]`).

use super::Rule;

const INTRODUCTION: &str = "\
Each rule of the token, its switch, and the shortest attack without it. A test searches for the attacks and writes this file.

`Aes256 [SENSITIVE WRAP]` is an AES key of 32 bytes with CKA_SENSITIVE and CKA_WRAP; what is not named is false. `K1` is the same
key in all calls. `LongGeneric` is a secret of 96 bytes, which HMAC replaces by its digest.
";

/// The text shown for a rule if the search finds no attack even with that rule disabled.
const NO_ATTACK_TEXT: &str =
    "No value is revealed. The first key's owner wants it to leave under trusted keys only.";

/// Renders `docs/specification/rules.txt`. `trusted_unwrap_attack` is the attack that becomes possible if an officer trusts
/// a key that can also unwrap.
pub(crate) fn render_rules_page(attacks: &[(Rule, Option<String>)], trusted_unwrap_attack: &str) -> String {
    let mut text = INTRODUCTION.to_owned();
    for (rule, attack_trace) in attacks {
        let attack_trace = attack_trace.as_deref().unwrap_or(NO_ATTACK_TEXT).trim_end();
        text += &format!("\n{} ({})\n{attack_trace}\n", rule.description(), rule.switch().name());
    }
    text + "\nWith all rules, if an officer trusts a wrapping key that also unwraps\n" + trusted_unwrap_attack
}
