//! The drop-in's slots: one for each token that C_Initialize finds, and a spare one in which C_InitToken makes another.

use crate::configuration::{self, DropInConfig, place_slot};
use crate::directory::{self, read_serial, serial_of, slot_number};
use crate::draft::{DRAFT_PREFIX, DraftDirectory};
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use strongroom_base::directory::HeldDirectory;
use strongroom_base::error::{Error, Result};
use strongroom_base::failure::{Failure, failure};
use strongroom_base::format::format_names;
use strongroom_base::path::parent_directory;
use strongroom_base::test_mode;
use strongroom_model::Id;
use strongroom_model::config::{Config, SlotConfig};
use strongroom_session::Library;
use strongroom_store::{report_setup_error, set_printing_despite_log, warn_once};
use strongroom_token::{MAX_PIN_LENGTH, Token};

pub const PIN_LENGTHS: std::ops::RangeInclusive<usize> = 4..=MAX_PIN_LENGTH;

/// Implements C_Initialize. A forked child keeps its parent's slots only if it can read no configuration.
pub fn initialize() -> Result<()> {
    let load = || {
        let config = DropInConfig::load()?;
        Library::start_logging(&config.library);
        // Nobody who misses a token looks into a log file first.
        set_printing_despite_log(config.library.log.as_deref().is_some_and(|log| log != "stderr"));
        Ok(Config { slots: find_slots(&config)?, ..config.library })
    };
    let report = |failure: Failure| report_setup_error(Error::GeneralError, failure.to_line());
    Library::initialize_from(!configuration::is_readable(), false, || load().map_err(report))
}

fn find_slots(config: &DropInConfig) -> std::result::Result<Vec<SlotConfig>, Failure> {
    let found = directory::scan(&config.token_directory)?;
    // If such a token were hidden, a CA would generate a new key in silence.
    if let Some(old) = found.unconverted.first() {
        return Err(build_unconverted_error(old));
    }
    // A token that is hidden in silence would be taken for absent, and made again.
    if !found.unreadable.is_empty() {
        let names: Vec<_> = found.unreadable.iter().map(|path| path.display().to_string()).collect();
        warn_once(format!("skipping what this account cannot read: {}", format_names(&names)));
    }
    found
        .unusable
        .iter()
        .for_each(|(path, reason)| warn_once(format!("skipping {}: {reason}", path.display())));
    let place = |directory: &PathBuf| {
        let serial = read_serial(directory);
        place_slot(&config.slot, slot_number(&serial), directory, Some(serial))
    };
    let mut slots: Vec<_> = found.ours.iter().map(place).collect();
    skip_broken_duplicates(&mut slots);
    slots.push(build_spare(&config.slot, &config.token_directory, &Vec::from_iter(&slots)));
    slots.sort_by_key(|slot| slot.id);
    if let Some([one, other]) = slots.array_windows().find(|[one, other]| one.id == other.id) {
        let [one, other] = [one, other].map(|slot| parent_directory(&slot.path).display());
        return Err(failure!("The tokens {one} and {other} have the same slot number.").hint(
            "move one of them out of the directory, or change the last digits in its file \"serial\".",
        ));
    }
    Ok(slots)
}

/// Of the tokens that share a slot number, leaves out those that cannot be opened. Others are never opened here.
fn skip_broken_duplicates(slots: &mut Vec<SlotConfig>) {
    let mut numbers: Vec<_> = slots.iter().map(|slot| slot.id).collect();
    numbers.sort_unstable();
    let shared: Vec<_> =
        numbers.array_windows().filter(|[one, other]| one == other).map(|[one, _]| *one).collect();
    slots.retain(|slot| {
        let warn = |reason: &String| {
            warn_once(format!("skipping {}: {reason}", parent_directory(&slot.path).display()))
        };
        !shared.contains(&slot.id) || read_label(slot.clone()).inspect_err(warn).is_ok()
    });
}

/// The error is the reason why the token cannot be opened.
fn read_label(slot: SlotConfig) -> std::result::Result<String, String> {
    let info = Token::new(slot).info().map_err(|error| error.to_line())?;
    Ok(info.label.trim_end_matches([' ', '\0']).to_owned())
}

pub fn build_unconverted_error(token: &Path) -> Failure {
    let advice = if test_mode::is_on() {
        "give the tests an empty directory, and make their token with `softhsm2-util --init-token`."
    } else {
        "stop the programs that use it, and run `strongroom slot convert-softhsm2`."
    };
    failure!("{} is a token in SoftHSM2's format, which Strongroom does not use.", token.display())
        .hint(advice)
}

/// The spare slot's number is the number of tokens. Its own directory is never created.
fn build_spare(model: &SlotConfig, token_directory: &Path, tokens: &[&SlotConfig]) -> SlotConfig {
    let mut id = tokens.len() as u64;
    while tokens.iter().any(|slot| slot.id == id) {
        id += 1;
    }
    place_slot(model, id, &token_directory.join(format!("{DRAFT_PREFIX}spare")), None)
}

fn is_spare(slot: &SlotConfig) -> bool {
    slot.drop_in.as_ref().is_some_and(|slot| slot.serial.is_none())
}

fn token_directory_of(slot: &SlotConfig) -> &Path {
    parent_directory(parent_directory(&slot.path))
}

/// Implements C_GetSlotList. Only a query for the list's length replaces a spare slot that was taken.
pub fn list(library: &Library, is_length_query: bool) -> Vec<u64> {
    if is_length_query {
        library.add_slot(|slots| {
            let model = slots.first().filter(|_| !slots.iter().copied().any(is_spare))?;
            Some(build_spare(model, token_directory_of(model), slots))
        });
    }
    let mut slots = library.slots();
    slots.sort_by_cached_key(|id| library.token(*id).is_ok_and(|token| is_spare(token.config())));
    slots
}

/// Implements C_InitToken. Each process that takes the spare slot gets a token of its own, which keeps that slot's
/// number until C_Finalize.
pub fn init_token(library: &Library, id: u64, pin: &[u8], label: &str) -> Result<()> {
    let slot = library.token(id)?.config();
    if !PIN_LENGTHS.contains(&pin.len()) && library.token_info(id)?.1.all == 0 {
        return Err(Error::PinIncorrect.because("a PIN has 4 to 255 bytes"));
    }
    if !is_spare(slot) {
        return library.init_token(id, pin, label);
    }
    let mut name = Id::random()?;
    while library.token(slot_number(&serial_of(name))).is_ok() {
        name = Id::random()?;
    }
    take_spare_slot(library, slot, name, pin, label)
}

fn take_spare_slot(library: &Library, spare: &SlotConfig, name: Id, pin: &[u8], label: &str) -> Result<()> {
    let parent = token_directory_of(spare);
    let failed = |error| {
        report_setup_error(
            Error::DeviceError,
            format!("no token can be created in {}: {error}", parent.display()),
        )
    };
    if directory::is_created_on_first_use(parent) {
        DirBuilder::new().recursive(true).mode(0o755).create(parent).map_err(failed)?;
    }
    let held_parent = HeldDirectory::open(parent).map_err(failed)?;
    let draft = DraftDirectory::create(&held_parent, name).map_err(failed)?;
    Token::new(place_slot(spare, spare.id, &draft.directory.pinned_path(), None)).initialize(pin, label)?;
    spare.drop_in.iter().try_for_each(|slot| draft.apply_umask(slot.umask)).map_err(failed)?;
    draft.publish().map_err(failed)?;
    let taken = place_slot(spare, spare.id, &parent.join(name.to_string()), Some(serial_of(name)));
    if library.add_slot(|slots| slots.contains(&spare).then_some(taken)) {
        return Ok(());
    }
    draft.withdraw();
    Err(Error::FunctionFailed.because("another thread has taken the spare slot: list the slots again"))
}

/// Selects tokens by their label and their serial number, as far as those are given.
#[derive(Clone, Copy)]
pub struct TokenSelection<'a> {
    pub label: Option<&'a str>,
    pub serial: Option<&'a str>,
}

impl TokenSelection<'_> {
    /// `serial` is that of the token in `directory`.
    pub fn matches(self, config: &DropInConfig, directory: &Path, serial: &str) -> bool {
        let has_label =
            |label| read_label(place_slot(&config.slot, 0, directory, None)).is_ok_and(|own| own == label);
        self.serial.is_none_or(|wanted| wanted == serial) && self.label.is_none_or(has_label)
    }
}

/// Returns the directories of the selected tokens.
pub fn find_tokens(
    config: &DropInConfig,
    selection: TokenSelection<'_>,
) -> std::result::Result<Vec<PathBuf>, Failure> {
    let mut found = directory::scan(&config.token_directory)?;
    found.ours.retain(|directory| selection.matches(config, directory, &read_serial(directory)));
    match found.unconverted.first() {
        Some(old) if found.ours.is_empty() => Err(build_unconverted_error(old)),
        _ => Ok(found.ours),
    }
}

/// Returns the label of each token that can be opened.
pub fn list_labels(config: &DropInConfig) -> Vec<String> {
    let found = directory::scan(&config.token_directory).unwrap_or_default();
    found.ours.iter().filter_map(|path| read_label(place_slot(&config.slot, 0, path, None)).ok()).collect()
}

/// Returns the directories that may hold a token whose label cannot be read, each with the reason.
pub fn list_unopened(config: &DropInConfig) -> Vec<(PathBuf, String)> {
    let found = directory::scan(&config.token_directory).unwrap_or_default();
    let try_open =
        |path: PathBuf| Some((path.clone(), read_label(place_slot(&config.slot, 0, &path, None)).err()?));
    let unreadable =
        found.unreadable.into_iter().map(|path| (path, "this account cannot read it".to_owned()));
    found.ours.into_iter().filter_map(try_open).chain(found.unusable).chain(unreadable).collect()
}
