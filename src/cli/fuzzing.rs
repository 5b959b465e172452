//! The entry points of the fuzz target for what the command reads. A panic is a finding.

use crate::output::{self, Failure, FailureText, Output};
use strongroom_base::notices::QueuedNotice;

/// Checks the parsers of a batch's list, and returns the lines that signing it would print.
pub fn check_list(list: &[u8]) -> Vec<String> {
    crate::crypto::fuzzing::check_list(list)
}

/// Returns the text that the command prints for an output from a host.
pub fn render_output(output: &Output) -> Vec<u8> {
    output::set_slot_is_remote(true);
    output::render_for_terminal(output)
}

/// Returns the text that the command prints for a failure from a host. Also renders its JSON.
pub fn render_failure(failure: &Failure, notices: &[String]) -> String {
    output::set_slot_is_remote(true);
    let to_notice = |text: &String| QueuedNotice { text: text.clone(), is_from_token: true, code: None };
    let notices: Vec<_> = notices.iter().map(to_notice).collect();
    assert_eq!(failure.render_json(&notices)["error_code"], 1);
    output::render_failure(failure, &notices)
}
