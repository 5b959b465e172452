//! `softhsm2-util`: what this executable is under that name. Scripts parse its standard output, so that is SoftHSM2's.

use super::tool_import;
use crate::identity::prompt_password;
use crate::install_library::DROP_IN_LIBRARY;
use crate::module::{Module, ModuleToken};
use crate::output::{Failure, failure};
use std::fmt::Display;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::ExitCode;
use strongroom_base::error::{Error, Reason, printable};
use strongroom_base::test_mode;
use strongroom_base::warning::print_stderr;
use strongroom_crypto::Secret;
use strongroom_softhsm2::configuration::DropInConfig;
use strongroom_softhsm2::mark::{self, Edition};
use strongroom_softhsm2::slots;
use strongroom_softhsm2::tool::{NAME, ToolAction, ToolOptions, USAGE, VERSION};

/// The tool for tests is the tool under any name, so that no other command works on a test token.
pub(crate) fn is_invoked() -> bool {
    let program = std::env::args_os().next().unwrap_or_default();
    test_mode::is_on()
        || Path::new(&program).file_name().is_some_and(|name| name.as_bytes().starts_with(NAME.as_bytes()))
}

pub(crate) fn run() -> ExitCode {
    strongroom_model::config::become_drop_in();
    let mut options = ToolOptions::default();
    let action = options.read(std::env::args_os().skip(1));
    if explain_failure(|| carry_out(action, &options)) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns whether `step` succeeds, and otherwise prints its failure with the library's reason.
fn explain_failure(step: impl FnOnce() -> Result<(), Failure>) -> bool {
    let Err(mut failure) = step() else { return true };
    let errors = std::mem::take(&mut failure.errors);
    let reason = errors.iter().flat_map(Error::reasons).last().map(Reason::text);
    let reason = reason.filter(|reason| !strongroom_store::is_reported(reason)).map(printable);
    print_stderr(format_args!("ERROR: {}\n", reason.into_iter().fold(failure, Failure::because).to_line()));
    false
}

fn carry_out(action: ToolAction, options: &ToolOptions) -> Result<(), Failure> {
    let module =
        || options.get("module").map_or_else(|| Ok(Module::own()?), |path| Module::load(Path::new(path)));
    match action {
        ToolAction::ShowSlots => {
            if !show_slots(&module()?)? && !options.has("module") {
                check_own_tokens_open()?;
            }
        }
        ToolAction::InitToken => init_token(&module()?, options)?,
        ToolAction::Import => {
            let module = module()?;
            tool_import::import(&module, select_token(&module, options, false)?.slot, options)?;
        }
        ToolAction::DeleteToken => delete_token(options)?,
        ToolAction::ShowConfig => show_config(options)?,
        ToolAction::Version => say(VERSION),
        ToolAction::Help => say_usage(),
        ToolAction::UnknownOption(word) => {
            // What follows the name may be a PIN.
            let word = word.to_string_lossy();
            print_stderr(format_args!(
                "{NAME}: unknown, ambiguous or incomplete option {}\n",
                word.split('=').next().unwrap_or_default()
            ));
            say_usage();
        }
        ToolAction::Unclear => {
            say_usage();
            return Err(Failure::new("Give exactly one action."));
        }
    }
    Ok(())
}

/// A reader that has gone, such as `grep -q`, does not stop the action.
pub(super) fn say(line: impl Display) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

fn say_usage() {
    say(USAGE.trim_end());
    if test_mode::is_on() {
        say("This copy is only for tests. It does not protect keys, and opens no real token.");
    }
}

/// Returns whether every slot could be described.
fn show_slots(module: &Module) -> Result<bool, Failure> {
    say("Available slots:");
    let mut is_complete = true;
    for slot in module.slots()? {
        say(format_args!("Slot {slot}"));
        is_complete &= explain_failure(|| {
            say(module.describe_slot(slot)?.trim_end_matches('\n'));
            Ok(())
        });
    }
    Ok(is_complete)
}

/// A neighbour's damaged token is no reason to fail, because it would stop everybody's scripts.
fn check_own_tokens_open() -> Result<(), Failure> {
    let is_own =
        |path: &Path| path.metadata().is_ok_and(|found| found.uid() == rustix::process::geteuid().as_raw());
    match slots::list_unopened(&DropInConfig::load()?).into_iter().find(|(path, _)| is_own(path)) {
        Some((path, _)) => {
            Err(failure!("The token in {} cannot be opened, so its label is not listed.", path.display()))
        }
        None => Ok(()),
    }
}

fn show_config(options: &ToolOptions) -> Result<(), Failure> {
    if options.require("show-config")? != "default-pkcs11-lib" {
        return Err(Failure::new("--show-config knows only default-pkcs11-lib."));
    }
    let program = std::env::current_exe().unwrap_or_default();
    let library = program.ancestors().nth(2).map(|prefix| prefix.join(DROP_IN_LIBRARY));
    say(library
        .filter(|path| path.is_file())
        .ok_or_else(|| failure!("There is no ../{DROP_IN_LIBRARY} beside this tool."))?
        .display());
    Ok(())
}

fn select_token(module: &Module, options: &ToolOptions, takes_free: bool) -> Result<ModuleToken, Failure> {
    if let Some(slot) = options.slot() {
        return module.token(slot).map_err(|error| match error.code {
            cryptoki_sys::CKR_SLOT_ID_INVALID => failure!("CKR_SLOT_ID_INVALID: Slot {slot} does not exist."),
            _ => error.into(),
        });
    }
    if takes_free && options.has("free") {
        let mut slots = module.slots()?;
        if !options.has("module") {
            // The spare slot is the last, so no token is opened.
            slots.reverse();
        }
        let free = slots
            .into_iter()
            .filter_map(|slot| module.token(slot).ok())
            .find(|token| !token.is_initialized)
            .ok_or_else(|| Failure::new("No slot is free."))?;
        say(format_args!("Slot {} has a free/uninitialized token.", free.slot));
        return Ok(free);
    }
    let selection = options.describe_selection().ok_or_else(|| {
        Failure::new("Choose a token with --slot, --token or --serial, or a new one with --free.")
    })?;
    let matches = |name, value: &String| options.unpadded(name).is_none_or(|wanted| wanted == *value);
    let mut tokens = module.all_tokens()?;
    tokens.retain(|token| matches("token", &token.label) && matches("serial", &token.serial));
    tokens.iter().for_each(|token| say(format_args!("Found slot {} with matching {selection}.", token.slot)));
    take_only(tokens, selection)
}

fn take_only<T>(mut found: Vec<T>, selection: &str) -> Result<T, Failure> {
    if found.len() > 1 {
        return Err(
            failure!("Found multiple tokens with that {selection}.").hint("choose one with --serial.")
        );
    }
    found.pop().ok_or_else(|| failure!("Could not find a token with that {selection}."))
}

/// Prompts for a PIN that is missing or has a wrong length; twice, if it is a new one.
pub(super) fn read_pin(options: &ToolOptions, option: &str, is_new: bool) -> Result<Secret, Failure> {
    let fits = |pin: &Secret| slots::PIN_LENGTHS.contains(&pin.len());
    if let Some(pin) = options.get(option).map(|pin| Secret::from(pin.as_bytes())).filter(fits) {
        return Ok(pin);
    }
    let role = if option == "pin" { "user" } else { "SO" };
    let ask = |verb| {
        prompt_password(&format!("Please {verb} {role} PIN"), &format!("--{option} to 4 to 255 bytes"))
    };
    loop {
        let pin = ask("enter")?;
        if !fits(&pin) {
            print_stderr("ERROR: A PIN has 4 to 255 bytes.\n");
        } else if is_new && ask("reenter")? != pin {
            print_stderr("ERROR: The PINs differ.\n");
        } else {
            return Ok(pin);
        }
    }
}

fn init_token(module: &Module, options: &ToolOptions) -> Result<(), Failure> {
    let slot = select_token(module, options, true)?.slot;
    let label = options.require("label")?.as_bytes();
    let mut padded = [b' '; 32];
    padded
        .get_mut(..label.len())
        .ok_or_else(|| Failure::new("A token's label has at most 32 bytes."))?
        .copy_from_slice(label);
    module.init_token(slot, padded, &read_pin(options, "so-pin", true)?, &read_pin(options, "pin", true)?)?;
    let serial = module.token(slot)?.serial;
    module.restart()?;
    // The likely slot comes first, so that no other token is opened.
    let mut candidates =
        std::iter::once(strongroom_softhsm2::directory::slot_number(&serial)).chain(module.slots()?);
    match candidates.find(|slot| module.token(*slot).is_ok_and(|token| token.serial == serial)) {
        Some(new) if new != slot => {
            say(format_args!("The token has been initialized and is reassigned to slot {new}"))
        }
        _ => say(format_args!("The token has been initialized on slot {slot}")),
    }
    Ok(())
}

fn delete_token(options: &ToolOptions) -> Result<(), Failure> {
    // SoftHSM2 ignores the option, and deletes its own token of that name.
    if let Some(path) = options.get("module") {
        let library = std::fs::read(path).map_err(|error| {
            failure!("--module {} cannot be read: {error}.", path.display())
                .hint("give its path, or leave the option out.")
        })?;
        if mark::read_edition(&library, &mark::OF_LIBRARY) != Some(Edition::of_running_drop_in()) {
            return Err(Failure::new("--delete-token cannot delete the token of another --module."));
        }
    }
    let selection = options
        .describe_selection()
        .ok_or_else(|| Failure::new("Choose a token with --token or --serial."))?;
    let config = DropInConfig::load()?;
    let label = options.unpadded("token");
    let serial = options.unpadded("serial");
    let wanted = slots::TokenSelection { label: label.as_deref(), serial: serial.as_deref() };
    let found = slots::find_tokens(&config, wanted)?;
    for name in found.iter().filter_map(|path| path.file_name()) {
        say(format_args!("Found token ({}) with matching {selection}.", name.display()));
    }
    let path = take_only(found, selection)?;
    let is_erased = strongroom_softhsm2::directory::remove_token(&config, &path, |held, serial| {
        wanted.matches(&config, held, serial)
    })
    .map_err(|error| failure!("{} cannot be deleted: {error}.", path.display()))?;
    if !is_erased {
        print_stderr(format_args!(
            "{NAME}: the token is damaged or has another link, so programs that are logged in keep its keys.\n"
        ));
    }
    if path.exists() {
        print_stderr(format_args!("{NAME}: the token's backups and other files are kept.\n"));
    }
    say(format_args!("The token ({}) has been deleted.", path.display()));
    Ok(())
}
