//! `slot convert-softhsm2`: replaces the tokens in SoftHSM2's directory by tokens for the drop-in.

use super::{SourceOptions, note_changes};
use crate::context::{Context, Run};
use crate::identity::read_source_pin;
use crate::ignored;
use crate::output::{CommandResult, Failure, Output, failure};
use crate::progress::Progress;
use serde_json::json;
use std::path::{Path, PathBuf};
use strongroom_base::directory::locate;
use strongroom_base::notices::queue_notice;
use strongroom_model::token::Role;
use strongroom_softhsm2::configuration::DropInConfig;
use strongroom_softhsm2::conversion::{TokenConversion, TokenPins};
use strongroom_softhsm2::directory::{self, slot_number};
use strongroom_softhsm2::draft::list_drafts;
use strongroom_softhsm2::reader::{self, ObjectFile};

/// Convert SoftHSM2's tokens for the drop-in, with their PINs, labels and slot numbers.
///
/// Stop the programs that use them first. The PINs are read from STRONGROOM_FROM_PIN and STRONGROOM_FROM_SO_PIN, or
/// prompted for. If an object cannot be taken, nothing is changed. The old files are moved out of the directory.
#[derive(clap::Args)]
pub(crate) struct ConvertTokens {
    /// The directory of tokens, or one token's [default: directories.tokendir in softhsm2.conf].
    directory: Option<PathBuf>,
    #[command(flatten)]
    source: SourceOptions,
    /// Convert without the object in this file.
    #[arg(long, value_name = "OBJECT")]
    leave_out: Vec<String>,
    /// Where the old files go [default: the directory's name with .softhsm2].
    #[arg(long, value_name = "DIRECTORY")]
    keep_in: Option<PathBuf>,
}

impl Run for ConvertTokens {
    fn run(&self, context: &mut Context) -> CommandResult {
        if context.interactive || context.options.softhsm2_token.is_some() {
            return Err(Failure::usage(
                "This command runs neither in interactive mode nor with --softhsm2-token.",
            ));
        }
        strongroom_model::config::become_drop_in();
        // Each token holds three descriptors until all are converted.
        strongroom_daemon::serve::raise_open_file_limit();
        let config =
            if self.directory.is_some() { DropInConfig::load_or_default()? } else { DropInConfig::load()? };
        let directory = resolve(self.directory.as_ref().unwrap_or(&config.token_directory))?;
        let keep_in = self.keep_in.as_deref().map(resolve).transpose()?;
        let tokens = reader::find_tokens(&directory, self.source.from_token.as_deref())?;
        if tokens.is_empty() {
            return report_nothing_to_convert(&directory);
        }
        // Neither product can use a directory that is half converted, so all tokens are built before one is replaced.
        let mut conversions = Vec::new();
        for token in &tokens {
            if tokens.iter().filter(|other| other.serial == token.serial).count() > 1 {
                return Err(failure!("Several directories hold the token {}.", token.describe())
                    .hint("move the copies elsewhere."));
            }
            let conversion = TokenConversion::begin(token, keep_in.as_deref())?;
            conversions.push((self.fill(&conversion, &config)?, conversion));
        }
        conversions.iter().try_for_each(|(_, conversion)| conversion.prepare_commit())?;
        let mut rows = Vec::new();
        for (files, conversion) in &conversions {
            let new = conversion.commit().map_err(|failure| match rows.is_empty() {
                true => failure,
                false => failure
                    .because("the listed tokens are converted, and the drop-in does not start until all are")
                    .with_output(Output::rows("tokens", rows.clone())),
            })?;
            rows.push(json!({
                "label": conversion.old.label, "slot": slot_number(&conversion.old.serial), "objects": files.len(),
                "directory": new.to_string_lossy(), "old_files": conversion.kept_as.to_string_lossy(),
            }));
        }
        note_changes(&Vec::from_iter(conversions.iter().flat_map(|(files, _)| files)), config.slot.allow);
        queue_notice(
            "SoftHSM2 no longer finds these tokens. Install the drop-in before you start their programs."
                .into(),
        );
        for other in directory::scan(tokens[0].parent.path()).unwrap_or_default().unconverted {
            queue_notice(format!(
                "Warning: the drop-in does not start until {} is converted too.",
                other.display()
            ));
        }
        for (draft, _) in list_drafts(&tokens[0].parent).unwrap_or_default() {
            queue_notice(format!(
                "Warning: {} is an unfinished token, and may have keys. Delete it, unless a conversion is running.",
                draft.display()
            ));
        }
        Ok(Output::rows("tokens", rows))
    }
}

impl ConvertTokens {
    /// Builds the new token, and returns the objects that it has.
    fn fill(
        &self,
        conversion: &TokenConversion<'_>,
        config: &DropInConfig,
    ) -> Result<Vec<ObjectFile>, Failure> {
        let token = conversion.old;
        let officer = read_source_pin(Role::Officer, &token.label)?;
        let master_key = token.unlock(Role::Officer, &officer)?;
        let user = token.has_user_pin().then(|| read_source_pin(Role::User, &token.label)).transpose()?;
        if let Some(pin) = &user
            && token.unlock(Role::User, pin)? != master_key
        {
            return Err(failure!(
                "The two PINs of the token {} open different keys: its file token.object was altered.",
                token.label
            ));
        }
        let mut files = self.source.read_objects(token, &master_key)?;
        let left_out: Vec<_> = files.extract_if(.., |file| file.is_among(&self.leave_out)).collect();
        ignored::warn_unless_used(!left_out.is_empty(), "--leave-out", "no file has that name");
        let mut progress = Progress::new("objects");
        conversion.fill(config, &TokenPins { officer, user }, &mut files, &mut |done, total| {
            progress.update(done, total)
        })?;
        progress.finish();
        let describe = |file: &ObjectFile| {
            Some(format!("{} ({}): {}", file.name, file.description, file.object.as_ref().err()?))
        };
        let refusals: Vec<_> = files.iter().filter_map(describe).collect();
        if !refusals.is_empty() {
            let failure = failure!("Nothing was converted: the token {} has objects that cannot be taken.", token.label)
                .hint("to convert without one, add --leave-out and the name at the start of its line. It stays in the old files.");
            return Err(refusals.iter().fold(failure, Failure::because));
        }
        left_out
            .iter()
            .for_each(|file| queue_notice(format!("Left out: {} ({}).", file.name, file.description)));
        Ok(files)
    }
}

/// A second run succeeds, so that a container can convert at each start.
fn report_nothing_to_convert(path: &Path) -> CommandResult {
    let message = format!("{} has no token of SoftHSM2 to convert", path.display());
    if !directory::scan(path)?.unreadable.is_empty() {
        return Err(failure!("{message} that this account can read.")
            .hint("run this as the tokens' owner, or as root."));
    }
    Ok(Output::message(format!("{message}."), json!({ "tokens": [] })))
}

/// Resolves the links in a path whose last part may not exist.
fn resolve(path: &Path) -> Result<PathBuf, Failure> {
    locate(path).map(|location| location.path()).map_err(|error| failure!("{}: {error}.", path.display()))
}
