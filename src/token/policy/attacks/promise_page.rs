//! Generates the table of `docs/specification/promise.md` from the comments of the modules in `model/flows.rs`.
//!
//! Part of a test (`#[cfg(test)]`).

use crate::policy::page::check_sections;

/// Renders one flow from its source, which begins after "/// Flow ".
fn render_row(source: &str) -> String {
    let (comment, code) = source.split_once("\npub").expect("a module");
    let comment = comment.replace("\n///\n/// ", "\t").replace("\n/// ", " ");
    let cells: Vec<_> = comment.split('\t').filter_map(|paragraph| paragraph.split_once(": ")).collect();
    let [(number, role), ("Condition", condition), ("Assumption", assumption)] = cells[..] else {
        panic!("a flow needs a role, a condition and an assumption: {comment}");
    };
    let module = code.split_whitespace().skip_while(|word| *word != "mod").nth(1).expect("its name");
    format!("| {number} | {} | {condition} | {assumption} | `{module}` |\n", role.trim_end_matches('.'))
}

#[test]
fn the_promise_lists_the_flows() {
    let source = include_str!("../../../model/flows.rs");
    let rows: Vec<_> = source.split("\n/// Flow ").skip(1).map(render_row).collect();
    let modules = source.lines().filter(|line| line.contains("mod ") && line.ends_with('{'));
    assert_eq!(rows.len(), modules.count(), "each module is a flow");
    let table = "| flow | a hidden key may be | condition | assumption | module |\n|---|---|---|---|---|\n";
    check_sections("docs/specification/promise.md", &[("flows", table.to_owned() + &rows.concat())]);
}
