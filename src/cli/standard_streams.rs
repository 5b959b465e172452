//! Decides where the argument `-` means standard input or output. Everywhere else it is refused, so it never names a file.

use crate::command_tree::{current_name, strip_command};
use crate::ignored::CommandLine;
use crate::output::{Failure, usage};
use std::path::Path;

/// The commands and groups that read standard input for `-`, each with those arguments.
const INPUTS: &[(&str, &[&str])] = &[
    ("certificate", &["files", "request", "--ca-certificate"]),
    ("crypto", &["file", "--data-path", "signature_file", "--signature-path", "--digests", "--files-from"]),
    ("key import", &["file", "files"]),
    ("key unwrap", &["--data-path"]),
    ("key wrap-for", &["transport", "key"]),
];

/// The commands and groups that write to standard output for `--out -`. The others write a secret that must stay in a
/// private file, or a directory.
const OUTPUTS: &[&str] = &[
    "audit export",
    "backup create",
    "certificate",
    "crypto",
    "key export",
    "key transport",
    "key wrap",
    "key wrap-for",
];

/// Fails if the command line has `-` where that cannot be a standard stream.
pub(crate) fn check(line: &CommandLine, is_json: bool) -> Result<(), Failure> {
    let command = current_name(&line.command);
    let is_running = |name: &str| strip_command(&command, name).is_some();
    // These arguments are text, which is looked for as a file too.
    let others: &[&str] = if is_running("audit reconcile") { &["key"] } else { &["--out", "--public-key"] };
    let (outputs, inputs): (Vec<_>, Vec<_>) =
        line.arguments_with_dash(others).into_iter().partition(|argument| *argument == "--out");
    if !outputs.is_empty() {
        if !OUTPUTS.iter().any(|name| is_running(name)) || line.has_argument("--all-members") {
            return Err(build_refusal(&command, "write this to standard output"));
        }
        // These would print their result and the JSON object together.
        if is_json && (is_running("crypto") || is_running("backup")) {
            return Err(Failure::usage("--out - and --json cannot both have standard output.")
                .hint("omit one of the two."));
        }
    }
    for argument in &inputs {
        let is_input = INPUTS.iter().any(|(name, inputs)| is_running(name) && inputs.contains(argument));
        if !is_input || line.has_argument("more_files") {
            let place = if argument.starts_with("--") { argument } else { "this argument" };
            return Err(build_refusal(&command, &format!("use a standard stream for {place}")));
        }
    }
    let has_data = ["file", "--data", "--data-path", "--digests", "--files-from"]
        .iter()
        .any(|name| line.has_argument(name));
    let is_default_input = is_running("crypto") && !has_data;
    let readers =
        line.input_files(&[]).filter(|path| ["/dev/stdin", "/dev/fd/0"].map(Path::new).contains(path));
    if !inputs.is_empty() && readers.count() + usize::from(is_default_input) > 1 {
        return Err(
            Failure::usage("Two inputs would come from standard input.").hint("name a file for one of them.")
        );
    }
    Ok(())
}

fn build_refusal(command: &str, action: &str) -> Failure {
    usage!("`{command}` cannot {action}, so - is refused; nothing was changed.")
        .hint("name a file or directory. Write ./- for one that is called -.")
}
