//! `strongroom explain`: describes PKCS#11 error codes and their remedies.

use crate::context::{Context, Run};
use crate::output::{CommandResult, Output, failure};
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use strongroom_base::error::Code;
use strongroom_model::key_rule::Rule;

#[derive(clap::Args)]
pub(crate) struct Explain {
    /// An error code, such as CKR_PIN_INCORRECT, pin-incorrect, 0xa0 or 160. Part of a name, or a program's error
    /// message, also works [default: list all codes].
    #[arg(value_name = "CODE")]
    words: Vec<String>,
}

#[derive(Serialize)]
pub(crate) struct ErrorCodeRow {
    name: &'static str,
    number: String,
    meaning: &'static str,
    what_to_do: &'static str,
}

impl From<Code> for ErrorCodeRow {
    fn from(error: Code) -> ErrorCodeRow {
        let number = format!("{:#x}", error.rv());
        ErrorCodeRow { name: error.name(), number, meaning: error.meaning(), what_to_do: error.remedy() }
    }
}

/// Returns the PKCS#11 error code with this name or number, or `None` if Strongroom has no such code.
pub(crate) fn find_error_code(text: &str) -> Option<Code> {
    let number = match text.to_ascii_lowercase().strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16).ok(),
        None => text.parse().ok(),
    };
    let name = text.to_ascii_uppercase().replace('-', "_");
    let name = name.strip_prefix("CKR_").unwrap_or(&name);
    Code::ALL
        .iter()
        .find(|error| Some(error.rv()) == number || error.name().trim_start_matches("CKR_") == name)
        .copied()
}

/// Finds an error code within a program's error message, such as `rv = CKR_PIN_INCORRECT (0xa0)`, `PinIncorrect` or
/// `C_Login: 160`.
fn find_error_code_in_text(text: &str) -> Option<Code> {
    let words: Vec<&str> = text
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .filter(|word| !word.is_empty())
        .collect();
    let plain = |name: &str| name.trim_start_matches("CKR_").replace('_', "");
    let normalized = format!("_{}_", words.join("_").to_ascii_uppercase());
    let is_named = |error: &&Code| {
        let name = error.name().trim_start_matches("CKR_");
        // Match the error name in any of three spellings: `PinIncorrect`, `PIN incorrect` or `PIN_INCORRECT`.
        let is_word = words.iter().any(|word| plain(&word.to_ascii_uppercase()) == plain(name));
        is_word || name.contains('_') && normalized.contains(&format!("_{name}_"))
    };
    // The longest name wins: CKR_WRAPPING_KEY_HANDLE_INVALID contains the name of another code.
    let named = Code::ALL.iter().filter(is_named).max_by_key(|error| error.name().len()).copied();
    named.or_else(|| words.iter().rev().find_map(|word| find_error_code(word)))
}

/// The key protection rules, grouped by the error code that they return.
const RULES_BY_ERROR: [(Code, &[Rule]); 5] = [
    (
        Code::KeyFunctionNotPermitted,
        &[Rule::ManagesOrWorks, Rule::RootOnlyDerives, Rule::NoData, Rule::NoCopyByCut],
    ),
    (Code::KeyNotWrappable, &[Rule::MadeHere, Rule::NeedsLogin, Rule::GuardsStay, Rule::GuardsStayLater]),
    (Code::WrappingKeySizeRange, &[Rule::AsStrong]),
    (Code::AttributeReadOnly, &[Rule::NoNewUse, Rule::StaysMixed, Rule::RootStaysTold]),
    (Code::TemplateInconsistent, &[Rule::UnwrapsOnce]),
];

#[derive(Serialize)]
struct RuleRow {
    rule: &'static str,
    /// The `[slot.allow]` setting that relaxes the rule.
    loosened_by: &'static str,
    /// What that setting exposes.
    price: &'static str,
}

/// Describes a PKCS#11 error code, and lists the key protection rules that can cause it.
fn explain_code(error: Code) -> Output {
    let rules = RULES_BY_ERROR.iter().find(|(code, _)| *code == error).map_or(&[][..], |(_, rules)| rules);
    let describe = |rule: &Rule| RuleRow {
        rule: rule.description(),
        loosened_by: rule.switch().name(),
        price: rule.switch().attack(),
    };
    let broken: Vec<RuleRow> = rules.iter().map(describe).collect();
    let row = Output::record(ErrorCodeRow::from(error));
    if broken.is_empty() {
        return row;
    }
    let mut shown = row.render_text();
    shown.extend(b"\nOften one of these rules is the cause; STRONGROOM_TRACE=stderr says which one:\n");
    let data = ExplanationWithRules { row: error.into(), rules: broken };
    let table = data.rules.iter().map(|row| json!({ "rule": row.rule, "loosened_by": row.loosened_by }));
    shown.extend(Output::rows("rules", table.collect()).render_text());
    let prices: BTreeMap<_, _> = data.rules.iter().map(|row| (row.loosened_by, row.price)).collect();
    shown.push(b'\n');
    for (switch, price) in prices {
        shown.extend(format!("With {switch}, {price}.\n").bytes());
    }
    Output::bytes(shown, data)
}

#[derive(Serialize)]
struct ExplanationWithRules {
    #[serde(flatten)]
    row: ErrorCodeRow,
    rules: Vec<RuleRow>,
}

/// A row in the table of all error codes. It omits the remedy, so that the table fits a terminal.
#[derive(Serialize)]
struct SummaryRow {
    name: &'static str,
    number: String,
    meaning: &'static str,
}

fn list_codes(errors: &[Code]) -> Output {
    let line = |error: &Code| {
        let ErrorCodeRow { name, number, meaning, .. } = ErrorCodeRow::from(*error);
        SummaryRow { name, number, meaning }
    };
    let rows = errors.iter().copied().map(ErrorCodeRow::from).collect();
    Output::rows_with_table("codes", rows, errors.iter().map(line).collect())
}

impl Run for Explain {
    fn run(&self, _: &mut Context) -> CommandResult {
        if self.words.is_empty() {
            return Ok(list_codes(Code::ALL));
        }
        let code = &self.words.join(" ");
        let part = code.to_ascii_uppercase().replace('-', "_");
        let named: Vec<Code> =
            Code::ALL.iter().filter(|error| error.name().contains(&part)).copied().collect();
        match (find_error_code(code), find_error_code_in_text(code)) {
            (Some(error), _) => Ok(explain_code(error)),
            (None, _) if !named.is_empty() => Ok(list_codes(&named)),
            (None, Some(error)) => Ok(explain_code(error)),
            (None, None) => Err(failure!("Strongroom never returns the error code {code}.")
                .hint("`strongroom explain` lists all codes that it returns; this code may come from another module.")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_code_is_found_in_program_output() {
        for (text, error) in [
            ("error: PKCS11 function C_Login failed: rv = CKR_PIN_INCORRECT (0xa0)", Code::PinIncorrect),
            ("pkcs11.exceptions.PinIncorrect", Code::PinIncorrect),
            ("pkcs11: 0xA0: CKR_PIN_INCORRECT", Code::PinIncorrect),
            ("Error: CKR_WRAPPING_KEY_HANDLE_INVALID:275", Code::WrappingKeyHandleInvalid),
            ("PIN incorrect", Code::PinIncorrect),
            ("C_Login returned 0x000000a4", Code::PinLocked),
            ("C_Login: error 164", Code::PinLocked),
        ] {
            assert_eq!(find_error_code_in_text(text), Some(error), "{text}");
        }
        assert_eq!(find_error_code_in_text("CKR_VENDOR_DEFINED"), None);
        assert_eq!(find_error_code_in_text("nothing is wrong"), None);
    }
}
