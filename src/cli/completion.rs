//! Shell completion for commands, options, key types, and the names of keys, certificates and users.
//!
//! Completion never prompts for a password, and waits at most [`LOOKUP_TIMEOUT`]. Without a login it offers only public
//! names. To avoid locking an account, a login is attempted in only two cases: the terminal has a stored login, or the
//! environment has a password whose user has no failed logins.

use crate::context::{Context, Options};
use crate::output::{Failure, failure};
use crate::{command_tree, identity};
use clap::builder::ValueParser;
use clap::{Arg, Command};
use clap_complete::Shell;
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use clap_complete::env::{CompleteEnv, Shells};
use cryptoki_sys::*;
use std::path::PathBuf;
use std::sync::mpsc::channel;
use std::time::Duration;
use strongroom_model::object::Value;
use strongroom_operations::key::find::KEY_CLASSES;

/// The environment variable that the shell script sets to request completions.
const COMPLETION_VARIABLE: &str = "STRONGROOM_COMPLETE";

/// The timeout for looking up names.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Prints completions and exits, if the shell requested them.
pub(crate) fn complete_if_requested() {
    CompleteEnv::with_factory(|| add_name_completion(command_tree::with_current_names(), ""))
        .var(COMPLETION_VARIABLE)
        .complete();
}

/// Returns the script that registers completion with a shell.
pub(crate) fn script(shell: Shell) -> Result<String, Failure> {
    let (mut script, name) = (Vec::new(), shell.to_string());
    let failed = || failure!("There are no completions for {name}.");
    let writer = Shells::builtins();
    let writer = writer.completer(&name).ok_or_else(failed)?;
    writer
        .write_registration(COMPLETION_VARIABLE, "strongroom", "strongroom", "strongroom", &mut script)
        .map_err(|_| failed())?;
    let mut script = String::from_utf8_lossy(&script).trim_start().to_owned();
    if shell == Shell::Zsh {
        // zsh loads the installed script when Tab is first pressed, and expects completions immediately. Call the
        // completer at the end of the script to provide them.
        script += "[ \"$funcstack[1]\" = _strongroom ] && _clap_dynamic_completer_strongroom \"$@\"\n";
    }
    Ok(script)
}

/// The kind of name that shell completion offers for a command-line argument.
#[derive(Clone, Copy)]
enum NameKind {
    Key,
    Certificate,
    User,
    KeyType,
}

/// The key types offered as completions for `key create --type`.
const KEY_TYPES: [&str; 20] = [
    "AES-128",
    "AES-192",
    "AES-256",
    "Ed25519",
    "Ed448",
    "HMAC",
    "ML-DSA-44",
    "ML-DSA-65",
    "ML-DSA-87",
    "ML-KEM-512",
    "ML-KEM-768",
    "ML-KEM-1024",
    "P-256",
    "P-384",
    "P-521",
    "RSA-2048",
    "RSA-3072",
    "RSA-4096",
    "secp256k1",
    "X25519",
];

/// Returns the kind of name that an argument takes, or `None` if the argument needs no dynamic completion.
fn classify_argument(group: &str, argument: &Arg) -> Option<NameKind> {
    let is_text = argument.get_value_parser().type_id() == ValueParser::string().type_id();
    let value = argument.get_value_names().and_then(|names| names.first()).map(ToString::to_string);
    match (argument.get_id().as_str(), group, value.as_deref()) {
        ("user" | "share_with" | "names" | "with" | "about" | "to" | "only_user", ..) if is_text => {
            Some(NameKind::User)
        }
        ("name" | "who", "user" | "reset" | "login" | "serve", _) if is_text => Some(NameKind::User),
        (_, "key", Some("TYPE")) => Some(NameKind::KeyType),
        ("certificate", "certificate", _) => Some(NameKind::Certificate),
        (_, _, Some("KEY")) | ("key", ..) if is_text => Some(NameKind::Key),
        _ => None,
    }
}

/// Attaches dynamic name completion to a command's arguments, recursively.
fn add_name_completion(command: Command, group: &str) -> Command {
    let group = if group.is_empty() { command.get_name().to_owned() } else { group.to_owned() };
    let below = if group == "strongroom" { "" } else { &group };
    // Offer options only if the word being completed starts with a dash. Otherwise they would bury the key and user
    // names.
    let begins_option = std::env::args().next_back().is_some_and(|word| word.starts_with('-'));
    let command = command.disable_help_flag(!begins_option).mut_args(|argument| {
        let is_hidden = argument.is_hide_set() || !begins_option && !argument.is_positional();
        match classify_argument(&group, &argument) {
            Some(kind) => argument.add(ArgValueCandidates::new(move || list_completion_candidates(kind))),
            None => argument,
        }
        .hide(is_hidden)
    });
    command.mut_subcommands(|command| add_name_completion(command, below))
}

fn list_completion_candidates(kind: NameKind) -> Vec<CompletionCandidate> {
    if matches!(kind, NameKind::KeyType) {
        return KEY_TYPES.map(CompletionCandidate::new).into();
    }
    identity::disable_prompts();
    let (done, found) = channel();
    // Look up the names in a separate thread, so that the wait can time out. If the thread blocks on a locked file or
    // an unresponsive service, it is abandoned and ends when the process exits.
    std::thread::spawn(move || {
        let mut context = Context::new(options_from_command_line());
        let names = names(&mut context, kind).unwrap_or_default();
        context.close();
        let _ = done.send(names);
    });
    let mut names = found.recv_timeout(LOOKUP_TIMEOUT).unwrap_or_default();
    names.sort();
    names.dedup();
    names.into_iter().map(CompletionCandidate::new).collect()
}

/// Extracts `--config` and `--slot` from the partial command line.
fn options_from_command_line() -> Options {
    let words: Vec<_> = std::env::args().collect();
    let after = |option: &str| words.iter().position(|word| word == option).and_then(|at| words.get(at + 1));
    Options {
        config: after("--config").map(PathBuf::from),
        slot: after("--slot").and_then(|number| number.parse().ok()),
        ..Options::default()
    }
}

/// Returns whether a name needs no shell quoting. Only such names are offered, because a label can contain any text,
/// including shell commands.
fn is_shell_safe(name: &str) -> bool {
    !name.is_empty()
        && name.chars().all(|c| c.is_alphanumeric() || matches!(c, '.' | '_' | '-' | '@' | '+' | '/'))
}

fn names(context: &mut Context, kind: NameKind) -> Result<Vec<String>, Failure> {
    if matches!(kind, NameKind::User) {
        let users = context.require_ready_token()?.users()?;
        return Ok(users.into_iter().map(|user| user.name).filter(|name| is_shell_safe(name)).collect());
    }
    let session = context.session()?;
    if context.terminal().is_some() || can_try_password(context) {
        // Ignore a failed login: public objects can still be listed.
        let _ = context.log_in(None);
    }
    let classes = match kind {
        NameKind::Certificate => vec![CKO_CERTIFICATE],
        _ => KEY_CLASSES.iter().map(|(_, class)| *class).collect(),
    };
    let mut names = Vec::new();
    for class in classes {
        let of_class = vec![(CKA_CLASS, Value::Ulong(class))];
        for values in session.list(of_class, [CKA_LABEL, CKA_UNIQUE_ID], 1000)?.0 {
            let texts = values.iter().flatten().filter_map(Value::bytes).map(String::from_utf8_lossy);
            names.extend(texts.map(String::from).find(|text| is_shell_safe(text)));
        }
    }
    Ok(names)
}

/// Returns whether completion can log in without risking a lockout: the environment supplies a password, and its user
/// has had no failed attempt since the last login.
fn can_try_password(context: &mut Context) -> bool {
    let identity = context.options.identity.clone();
    if !identity.has_credentials() || context.remote_slot().is_ok_and(|slot| slot.is_some()) {
        return false;
    }
    let Ok(slot) = context.slot() else { return false };
    let name = identity.explicit_user_name().unwrap_or(slot.default_user);
    let user = context.require_ready_token().ok().and_then(|token| token.user(&name).ok().flatten());
    user.is_some_and(|user| user.failures == 0 && !user.locked)
}
