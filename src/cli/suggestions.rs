//! Suggests the right command for words that users guess or know from other tools.

use crate::Arguments;
use crate::command_tree::{current_name, released_name};
use clap::CommandFactory;
use clap::error::{ContextKind, ContextValue, Error, ErrorKind};

/// Maps mistyped or guessed subcommands to the real command to suggest. An entry such as `key rm` applies only below
/// the command `key`.
const SUGGESTIONS: &[(&str, &str)] = &[
    ("activate", "init"),
    ("add", "key create"),
    ("approve", "approval sign"),
    ("ca", "certificate self-sign"),
    ("change-password", "user change-password"),
    ("change-pin", "user change-password"),
    ("clients", "client list"),
    ("create", "key create"),
    ("csr", "certificate request"),
    ("decrypt", "crypto decrypt"),
    ("destroy", "key delete"),
    ("digest", "crypto hash"),
    ("delete", "key delete"),
    ("drain", "host drain"),
    ("encrypt", "crypto encrypt"),
    ("export", "key export"),
    ("generate", "key create"),
    ("genkey", "key create"),
    ("hash", "crypto hash"),
    ("hosts", "client status"),
    ("import", "key import"),
    ("info", "status"),
    ("initialize", "init"),
    ("invite", "cluster invite"),
    ("join", "cluster join"),
    ("keygen", "key create"),
    ("keys", "key list"),
    ("list", "key list"),
    ("lock", "user lock"),
    ("log", "audit list"),
    ("ls", "key list"),
    ("new", "key create"),
    ("passwd", "user change-password"),
    ("password", "user change-password"),
    ("pin", "user change-password"),
    ("remove", "key delete"),
    ("replicate", "key replicate"),
    ("request", "certificate request"),
    ("restore", "backup restore"),
    ("revoke", "client revoke"),
    ("rm", "key delete"),
    ("rotate", "key rotate"),
    ("self-sign", "certificate self-sign"),
    ("share", "key share"),
    ("show", "key info"),
    ("sign", "crypto sign"),
    ("start", "serve"),
    ("test", "doctor"),
    ("token", "status"),
    ("unlock", "user unlock"),
    ("unwrap", "key unwrap"),
    ("useradd", "user create"),
    ("users", "user list"),
    ("version", "--version"),
    ("wrap", "key wrap"),
    ("backup make", "backup create"),
    ("backup take", "backup create"),
    ("certificate add", "certificate import"),
    ("certificate create", "certificate self-sign"),
    ("certificate remove", "certificate delete"),
    ("certificate renew", "certificate request"),
    ("certificate info", "certificate show"),
    ("certificate issue", "certificate sign"),
    ("client add", "client invite"),
    ("client create", "client invite"),
    ("client delete", "client revoke"),
    ("client enroll", "client join"),
    ("client remove", "client revoke"),
    ("cluster add", "cluster invite"),
    ("cluster drain", "host drain"),
    ("host add", "cluster invite"),
    ("host host-key", "host key"),
    ("host invite", "cluster invite"),
    ("host list", "cluster list"),
    ("host remove", "cluster remove"),
    ("key add", "key create"),
    ("key decrypt", "crypto decrypt"),
    ("key encrypt", "crypto encrypt"),
    ("key new", "key create"),
    ("key remove", "key delete"),
    ("key rm", "key delete"),
    ("key show", "key info"),
    ("key sign", "crypto sign"),
    ("key verify", "crypto verify"),
    ("serve invite", "client invite"),
    ("serve list", "client list"),
    ("user add", "user create"),
    ("user new", "user create"),
    ("user passwd", "user change-password"),
    ("user password", "user change-password"),
    ("user remove", "user delete"),
    ("user reset-password", "user set-password"),
    ("user rm", "user delete"),
];

/// Replaces clap's spelling-based suggestion with the intended command, keeping the other arguments.
pub(crate) fn add_suggestion(error: &mut Error, line: &[String]) {
    // Find the parent command, such as `key`, in clap's usage line: `Usage: strongroom key [OPTIONS] <COMMAND>`.
    let usage = error.get(ContextKind::Usage).map(ToString::to_string).unwrap_or_default();
    let group = usage.split_whitespace().skip_while(|word| *word != "strongroom").nth(1);
    let group = group.filter(|word| word.chars().all(|c| c.is_ascii_lowercase()));
    let (typed, command) = match error.get(ContextKind::InvalidSubcommand) {
        Some(ContextValue::String(typed)) => {
            let whole = group.map_or_else(|| typed.clone(), |group| format!("{group} {typed}"));
            let known =
                SUGGESTIONS.iter().find(|(word, _)| *word == whole).map(|(_, command)| command.to_string());
            let Some(command) = known.or_else(|| rename_similar_command(error, group)) else { return };
            (typed.clone(), command)
        }
        // `strongroom verify` checks the token file and takes no arguments, so `crypto verify` was probably intended.
        _ if error.kind() == ErrorKind::UnknownArgument && group == Some("verify") => {
            ("verify".to_owned(), "crypto verify".into())
        }
        _ => return,
    };
    // Do not suggest a command that this platform lacks (Windows has only some of them).
    let description = Arguments::command();
    if !command
        .split(' ')
        .take(1)
        .all(|word| word.starts_with('-') || description.find_subcommand(word).is_some())
    {
        return;
    }
    let at = line.iter().position(|word| *word == typed).unwrap_or(line.len());
    let before = line[..at]
        .iter()
        .map(String::as_str)
        .filter(|word| Some(released_name(word)) != group.map(released_name));
    let merged = match (group, line.get(at + 1)) {
        (None, Some(next)) => merge_noun_and_verb(&description, &typed, next),
        _ => None,
    };
    let after = line.iter().skip(at + if merged.is_some() { 2 } else { 1 }).map(String::as_str);
    let command = merged.unwrap_or(command);
    let words = before.chain(command.split(' ')).chain(after);
    let Ok(whole) = shlex::try_join(words) else { return };
    error.remove(ContextKind::SuggestedSubcommand);
    // Two options of `enroll` have become commands.
    let whole =
        whole.replace("client join --update", "client update").replace("client join --trust", "client trust");
    let tip = format!("perhaps `strongroom {whole}`");
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
}

/// Returns the command that two words name together, such as `keys list` or `list users`.
fn merge_noun_and_verb(root: &clap::Command, first: &str, second: &str) -> Option<String> {
    [(first, second), (second, first)].into_iter().find_map(|(noun, verb)| {
        let group = root.find_subcommand(if noun == "log" { "audit" } else { noun.trim_end_matches('s') })?;
        let command = format!("{} {}", group.get_name(), if verb == "ls" { "list" } else { verb });
        match SUGGESTIONS.iter().find(|(typed, _)| *typed == command) {
            Some((_, suggested)) => Some(suggested.to_string()),
            None => group.find_subcommand(command.split_once(' ')?.1).map(|_| command),
        }
    })
}

/// Returns the current name of the command that clap finds most similar, if that is a former name.
fn rename_similar_command(error: &Error, group: Option<&str>) -> Option<String> {
    let ContextValue::Strings(similar) = error.get(ContextKind::SuggestedSubcommand)? else { return None };
    let group = group.map(|group| released_name(group) + " ").unwrap_or_default();
    let former = format!("{group}{}", similar.last()?);
    Some(current_name(&former)).filter(|current| *current != former)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    fn render_error_for_command_line(line: &str) -> String {
        let line: Vec<_> = line.split(' ').map(str::to_owned).collect();
        let words = ["strongroom".to_owned()].into_iter().chain(line.clone());
        let mut error = Arguments::try_parse_from(words).map(drop).expect_err(&line.join(" "));
        add_suggestion(&mut error, &line);
        error.to_string()
    }

    #[test]
    fn suggestions_map_unknown_commands_to_existing_ones() {
        for (typed, suggested) in SUGGESTIONS {
            let message = render_error_for_command_line(typed);
            assert!(message.contains(&format!("perhaps `strongroom {suggested}`")), "{typed}: {message}");
            let mut command = Arguments::command();
            for word in suggested.split(' ').filter(|word| !word.starts_with('-')) {
                command = command.find_subcommand(word).unwrap_or_else(|| panic!("{suggested}")).clone();
            }
        }
    }

    #[test]
    fn suggestion_keeps_other_arguments() {
        for (typed, suggested) in [
            ("sign web contract.pdf", "crypto sign web contract.pdf"),
            ("--slot 1 key sign web --out s", "--slot 1 crypto sign web --out s"),
            ("keys list", "key list"),
            ("keys create web", "key create web"),
            ("users add bob", "user create bob"),
            ("list users", "user list"),
            ("serve revok web1", "client revoke web1"),
            ("quorom list", "approval list"),
            ("approval aprove 1", "approval sign 1"),
            ("enrol --update", "client update"),
            ("enrol LINE", "client join LINE"),
            ("verify web contract.pdf s", "crypto verify web contract.pdf s"),
        ] {
            let message = render_error_for_command_line(typed);
            assert!(message.contains(&format!("perhaps `strongroom {suggested}`")), "{typed}: {message}");
        }
    }
}
