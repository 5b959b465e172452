//! The drop-in's slots: one for each token that C_Initialize finds, and a spare one in which C_InitToken makes another.

use crate::configuration::{self, DropInConfig, place_slot};
use crate::directory::{self, DRAFT_PREFIX, DraftDirectory, read_serial, serial_of, slot_number};
use std::path::{Path, PathBuf};
use strongroom_base::error::{Error, Result};
use strongroom_base::failure::{Failure, failure};
use strongroom_base::path::parent_directory;
use strongroom_model::Id;
use strongroom_model::config::{Config, SlotConfig};
use strongroom_session::Library;
use strongroom_store::report_setup_error;
use strongroom_token::{MAX_PIN_LENGTH, Token};

pub const PIN_LENGTHS: std::ops::RangeInclusive<usize> = 4..=MAX_PIN_LENGTH;

/// Implements C_Initialize. A forked child keeps its parent's slots only if it can read no configuration.
pub fn initialize() -> Result<()> {
    let load = || {
        let config = DropInConfig::load()?;
        Library::start_logging(&config.library);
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
    for directory in &found.unreadable {
        log::warn!("{} is skipped: this account cannot read it", directory.display());
    }
    let place = |directory: &PathBuf| {
        let serial = read_serial(directory);
        place_slot(&config.slot, slot_number(&serial), directory, Some(serial))
    };
    let mut slots: Vec<_> = found.ours.iter().map(place).collect();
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

pub fn build_unconverted_error(token: &Path) -> Failure {
    failure!("{} is a token in SoftHSM2's format, which Strongroom does not use.", token.display())
        .hint("stop the programs that use it, and run `strongroom slot convert-softhsm2`.")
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
    let directory = create_token(slot, name, pin, label)?;
    let taken = place_slot(slot, id, &directory, Some(serial_of(name)));
    if library.add_slot(|slots| slots.contains(&slot).then_some(taken)) {
        return Ok(());
    }
    let _ = std::fs::remove_dir_all(directory);
    Err(Error::FunctionFailed.because("another thread has taken the spare slot: list the slots again"))
}

fn create_token(spare: &SlotConfig, name: Id, pin: &[u8], label: &str) -> Result<PathBuf> {
    let parent = token_directory_of(spare);
    let failed = |error| {
        report_setup_error(
            Error::DeviceError,
            format!("no token can be created in {}: {error}", parent.display()),
        )
    };
    let draft = DraftDirectory::create(parent, name).map_err(failed)?;
    Token::new(place_slot(spare, spare.id, &draft.path, None)).initialize(pin, label)?;
    spare.drop_in.iter().try_for_each(|slot| draft.apply_umask(slot.umask)).map_err(failed)?;
    draft.publish().map_err(failed)
}

/// Returns the directories of the tokens that have this label and this serial number, as far as those are given.
pub fn find_tokens(
    config: &DropInConfig,
    label: Option<&str>,
    serial: Option<&str>,
) -> std::result::Result<Vec<PathBuf>, Failure> {
    let mut found = directory::scan(&config.token_directory)?;
    found.ours.retain(|directory| {
        let info = || Token::new(place_slot(&config.slot, 0, directory, None)).info();
        serial.is_none_or(|serial| serial == read_serial(directory))
            && label.is_none_or(|label| info().is_ok_and(|info| info.label == label))
    });
    match found.unconverted.first() {
        Some(old) if found.ours.is_empty() => Err(build_unconverted_error(old)),
        _ => Ok(found.ours),
    }
}
