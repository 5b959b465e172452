//! Compares what a command printed in a released build's transcript with what it prints today.
//!
//! | output | must stay | may change |
//! |---|---|---|
//! | exit code, names of PKCS#11 errors | all | |
//! | JSON, also fragments that `grep -o` cut out | each field and its value | added fields, sentences |
//! | tables and records, which show the effects of earlier commands | each row's values; a table's number of rows | added columns and fields, order of rows, sentences |
//! | sentences, `--help` | | all |
//! | anything else, such as a digest or OpenSSL's output | each line | added lines |

use regex::Regex;
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::LazyLock;

/// Text with more words than this counts as a sentence, whose wording may change between releases.
const MAX_WORDS_OF_VALUE: usize = 4;

/// The prefix of the remedy line that ends each CLI error message.
const ADVICE_PREFIX: &str = "What to do: ";

static PKCS11_ERROR: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\bCKR_[A-Z_]+").expect("a pattern"));

/// Compares a command's output in an earlier release with its current output, and describes each change that would
/// break a script. The descriptions quote only the old output, so they stay stable when messages are reworded.
pub fn find_breaking_differences(command: &str, released: &str, today: &str) -> Vec<String> {
    let ((released, old_code), (today, new_code)) = (split_exit_code(released), split_exit_code(today));
    if old_code != new_code {
        return vec![format!("exit code {old_code} is now {new_code}")];
    }
    // In a pipeline, the exit code belongs to the last program, so a failure of `strongroom` shows only as an error
    // message.
    if old_code == "0" && today.contains(ADVICE_PREFIX) && !released.contains(ADVICE_PREFIX) {
        return vec!["fails now".to_owned()];
    }
    if command.contains("--help") {
        return Vec::new();
    }
    let errors = |text| PKCS11_ERROR.find_iter(text).map(|name| name.as_str()).collect::<BTreeSet<_>>();
    let mut found: Vec<_> =
        errors(released).difference(&errors(today)).map(|name| format!("no {name}")).collect();
    let mut unmatched: Vec<_> = today.lines().filter(|line| !is_message(line)).collect();
    let mut missing_lines = 0;
    for line in released.lines().filter(|line| !is_message(line)) {
        match unmatched.iter().position(|candidate| is_line_compatible(line, candidate)) {
            Some(position) => drop(unmatched.remove(position)),
            None => {
                missing_lines += 1;
                found.push(format!("no line: {}", extract_values(line).join(" | ")));
            }
        }
    }
    // Extra rows are allowed for `doctor`, because releases add checks. A failing check would change the exit code
    // anyway.
    let lists_objects = released.lines().any(is_table_header) && !command.contains("doctor");
    if lists_objects && unmatched.len() > missing_lines {
        found.push("more rows".to_owned());
    }
    found
}

fn split_exit_code(output: &str) -> (&str, &str) {
    let last = output.lines().next_back().unwrap_or_default();
    match last.strip_prefix("? ") {
        Some(code) => (&output[..output.trim_end().len() - last.len()], code),
        None => (output, "0"),
    }
}

fn is_sentence(text: &str) -> bool {
    text.contains(' ') && (text.ends_with('.') || text.split(' ').count() > MAX_WORDS_OF_VALUE)
}

/// Returns whether a line is a human-readable message rather than data.
fn is_message(line: &str) -> bool {
    // A line `  CKR_…: reason` continues an error message. The error's name is compared separately.
    let is_error =
        ["strongroom: ", "error: ", "  CKR_", ADVICE_PREFIX].iter().any(|start| line.starts_with(start));
    is_error || parse_json_line(line).is_none() && extract_values(line).is_empty()
}

fn is_table_header(line: &str) -> bool {
    line.contains("  ") && line.chars().all(|letter| letter.is_ascii_uppercase() || letter == ' ')
}

/// Splits an output line into its table cells, omitting cells that are prose. Also omits an audit entry's sequence
/// number, which changes whenever a release logs more events.
fn extract_values(line: &str) -> Vec<&str> {
    if parse_json_line(line).is_some() {
        return vec![line];
    }
    let mut cells: Vec<_> = line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect();
    if line.starts_with(' ') && cells.get(1) == Some(&"[TIME]") {
        cells.remove(0);
    }
    cells.retain(|cell| !is_sentence(cell));
    cells
}

/// Parses a line as a JSON object, or as members of one without the braces.
fn parse_json_line(line: &str) -> Option<Value> {
    let whole = serde_json::from_str(line).ok().filter(Value::is_object);
    whole.or_else(|| serde_json::from_str(&format!("{{{line}}}")).ok().filter(|_| line.starts_with('"')))
}

fn is_line_compatible(released: &str, today: &str) -> bool {
    if let Some(released) = parse_json_line(released) {
        return parse_json_line(today).is_some_and(|today| is_json_compatible(&released, &today));
    }
    let mut today = extract_values(today).into_iter();
    extract_values(released).iter().all(|value| today.any(|candidate| candidate == *value))
}

fn is_json_compatible(released: &Value, today: &Value) -> bool {
    match (released, today) {
        (Value::Object(released), Value::Object(today)) => released
            .iter()
            .all(|(name, value)| today.get(name).is_some_and(|now| is_json_compatible(value, now))),
        (Value::Array(released), Value::Array(today)) => {
            released.len() == today.len()
                && released.iter().zip(today).all(|(old, new)| is_json_compatible(old, new))
        }
        (Value::String(released), Value::String(_)) if is_sentence(released) => true,
        _ => released == today,
    }
}

/// Parses `differences.txt`, the accepted incompatibilities with earlier releases. Each paragraph has `#` lines that
/// give a reason, then one difference per line.
pub fn parse_known_differences(text: &str) -> BTreeSet<String> {
    let mut listed = BTreeSet::new();
    for paragraph in text.split("\n\n") {
        assert!(paragraph.starts_with("# "), "differences without a reason:\n{paragraph}");
        listed.extend(paragraph.lines().filter(|line| !line.starts_with('#')).map(str::to_owned));
    }
    listed
}

#[test]
fn only_script_breaking_changes_are_reported() {
    let table = "LABEL  STATE\nweb    in use\n";
    let cases = [
        ("web is made.\n", "Created the key web.\nstrongroom: a warning\n", None),
        ("web is made.\n", "strongroom: No.\n? 1\n", Some("exit code 0 is now 1")),
        ("strongroom: No. (CKR_PIN_LOCKED)\n? 1\n", "strongroom: No.\n? 1\n", Some("no CKR_PIN_LOCKED")),
        (r#"{"a":[{"b":1}]}"#, r#"{"a":[{"b":1,"c":2}],"d":3}"#, None),
        (r#"{"a":[{"b":1}]}"#, r#"{"a":[{"b":"1"}]}"#, Some(r#"no line: {"a":[{"b":1}]}"#)),
        (r#""a":{"b":1}"#, r#""a":{"c":1}"#, Some(r#"no line: "a":{"b":1}"#)),
        (table, "LABEL  TYPE  STATE\nweb    ec    in use\n", None),
        (table, "LABEL  STATE\nweb    suspended\n", Some("no line: web | in use")),
        (table, "LABEL  STATE\nweb    in use\nold    in use\n", Some("more rows")),
        ("web is made.\n", "strongroom: No.\nWhat to do: wait.\n", Some("fails now")),
        ("  CKR_PIN_LOCKED: no\n", "  CKR_PIN_LOCKED: locked\n", None),
        ("  CKR_PIN_LOCKED: no\n", "  CKR_PIN_EXPIRED: no\n", Some("no CKR_PIN_LOCKED")),
        ("ba7816bf\n", "ba7816be\n", Some("no line: ba7816bf")),
    ];
    for (released, today, expected) in cases {
        assert_eq!(
            find_breaking_differences("strongroom", released, today),
            Vec::from_iter(expected),
            "{today}"
        );
    }
}
