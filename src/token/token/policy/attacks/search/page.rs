//! The text of `docs/reference/rules.txt`: each rule, with the attack that the search finds when the rule is left out.
//!
//! Part of a test (`#[cfg(test)]`).

use super::Rule;

const BEGINNING: &str = "\
Each rule of the token, its switch, and the shortest attack without it. A test searches for the attacks and writes this file.

`Aes256 [SENSITIVE WRAP]` is an AES key of 32 bytes with CKA_SENSITIVE and CKA_WRAP; what is not named is false. `K1` is the same
key in all calls. `LongGeneric` is a secret of 96 bytes, which HMAC replaces by its digest.
";

/// What stands below a rule if the search learns no value even without it.
const KEEPS: &str = "No value is revealed. The first key's owner wants it to leave under trusted keys only.";

/// The text, with what an officer allows who trusts a key that also unwraps.
pub fn rules(attacks: &[(Rule, Option<String>)], of_trusted: &str) -> String {
    let mut text = BEGINNING.to_owned();
    for (rule, story) in attacks {
        let story = story.as_deref().unwrap_or(KEEPS).trim_end();
        text += &format!("\n{} ({})\n{story}\n", rule.says(), rule.switch().name());
    }
    text + "\nWith all rules, if an officer trusts a wrapping key that also unwraps\n" + of_trusted
}
