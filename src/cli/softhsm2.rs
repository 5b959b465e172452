//! The command's part of the drop-in for SoftHSM2: the tool, the conversion, and the option `--softhsm2-token`.

pub(crate) mod convert;
pub(crate) mod tool;
mod tool_import;

use crate::command_tree::strip_command;
use crate::context::Context;
use crate::ignored;
use crate::output::{Failure, failure};
use crate::progress::Progress;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use strongroom_admin::wording::SET_ASIDE_DIRECTORY;
use strongroom_base::format::format_names;
use strongroom_base::notices::queue_notice;
use strongroom_base::text::printable;
use strongroom_crypto::Secret;
use strongroom_files::system::real_path;
use strongroom_model::config::{AllowedSwitches, Config};
use strongroom_softhsm2::configuration::DropInConfig;
use strongroom_softhsm2::directory;
use strongroom_softhsm2::reader::{self, ObjectFile, OldToken};
use strongroom_softhsm2::slots::{self, TokenSelection};

/// These serve a token to others, or write a configuration or a unit. They need a seal key that only its owner can read.
const COMMANDS_FOR_CONFIGURED_SLOTS: [&str; 7] =
    ["agent", "backup schedule", "cluster", "enroll", "kms", "serve", "slot share"];

/// The options of the commands that read SoftHSM2's files.
#[derive(clap::Args)]
pub(crate) struct SourceOptions {
    /// Take only the token with this label or serial number.
    #[arg(long, value_name = "LABEL")]
    pub(crate) from_token: Option<String>,
    /// Take the object in this file, although it does not match its check value or its other half, or is from 2.3.0.
    #[arg(long, value_name = "OBJECT")]
    unchecked: Vec<String>,
}

impl SourceOptions {
    pub(crate) fn read_objects(
        &self,
        token: &OldToken,
        master_key: &Secret,
    ) -> Result<Vec<ObjectFile>, Failure> {
        let mut progress = Progress::new("files");
        let files = token
            .read_objects(master_key, &self.unchecked, &mut |done, total| progress.update(done, total))?;
        progress.finish();
        ignored::warn_unless_used(
            files.iter().any(|file| file.is_among(&self.unchecked)),
            "--unchecked",
            "no file has that name",
        );
        Ok(files)
    }
}

/// Says what is different for the objects that have arrived, and which switches their usages need.
pub(crate) fn note_changes(files: &[&ObjectFile], allowed: AllowedSwitches) {
    let mut by_remark: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for file in files {
        let Ok(object) = &file.object else { continue };
        let switches = object.needed_switches().filter(|(switch, _)| !allowed.has(*switch));
        let switches =
            switches.map(|(switch, usage)| format!("can {usage} only with {}", switch.setting_with_price()));
        for remark in object.remarks.iter().map(ToString::to_string).chain(switches) {
            by_remark.entry(remark).or_default().push(&file.description);
        }
    }
    for (remark, names) in by_remark {
        queue_notice(format!(
            "{} {} {remark}.",
            if names.len() == 1 { "The" } else { "Each of" },
            format_names(&names)
        ));
    }
    if !files.is_empty() {
        queue_notice("SoftHSM2's files let PINs be guessed quickly. Destroy them, and their copies, once the keys work here and are backed up.".into());
    }
}

pub(crate) fn check_token_option(context: &Context) -> Result<(), Failure> {
    // clap misses the conflict if a subcommand stands between the two.
    if context.options.softhsm2_token.is_some() && context.options.config.is_some() {
        return Err(Failure::usage("--softhsm2-token cannot be used with --config."));
    }
    let is_running = |name: &&str| strip_command(&context.line.command, name).is_some();
    if context.options.softhsm2_token.is_some() && COMMANDS_FOR_CONFIGURED_SLOTS.iter().any(is_running) {
        return Err(Failure::usage("This command does not take --softhsm2-token.").hint(
            "give the token's file token.db a [[slot]] in a configuration, and name that with --config.",
        ));
    }
    Ok(())
}

/// Returns the configuration for `--softhsm2-token`. A directory need not exist, so that a backup can be restored to it.
pub(crate) fn configure_token(name: &Path) -> Result<Config, Failure> {
    strongroom_model::config::advise_softhsm2_conf();
    let text = name.to_string_lossy();
    let is_directory = text.contains('/') || name.join(directory::TOKEN_FILE).exists();
    let config = if is_directory { DropInConfig::load_or_default()? } else { DropInConfig::load()? };
    let path = if is_directory { name.to_owned() } else { find_token(&config, &text)? };
    if is_directory
        && !text.contains('/')
        && config.token_directory.is_dir()
        && list_named_tokens(&config, &text).map_or_else(
            |_| reader::find_tokens(&config.token_directory, Some(&text)).is_ok(),
            |named| named.iter().any(|other| !is_same_directory(other, name)),
        )
    {
        return Err(failure!(
            "{text} names both a directory here and a token in {}.",
            config.token_directory.display()
        )
        .hint("put ./ in front for the directory, or run this elsewhere for the token."));
    }
    if directory::is_unconverted(&path) {
        return Err(slots::build_unconverted_error(&path));
    }
    // The advice for a damaged token moves it into such a subdirectory.
    let is_set_aside = |token: &PathBuf| {
        token.file_name().is_some_and(|name| name.to_string_lossy().starts_with(SET_ASIDE_DIRECTORY))
    };
    if is_same_directory(&path, &config.token_directory)
        || directory::scan(&path).is_ok_and(|found| !found.ours.iter().all(is_set_aside))
    {
        return Err(failure!("{text} is a directory of tokens.")
            .hint("name one of its subdirectories, or a token's label."));
    }
    if !path.exists() {
        let slot = directory::slot_number(&directory::read_serial(&path));
        queue_notice(format!(
            "A token in {text} gets slot {slot}. For its former numbers, use its directory's former name, or write the serial number to {text}/serial."
        ));
    }
    Ok(config.for_one_token(&path))
}

fn is_same_directory(one: &Path, other: &Path) -> bool {
    let resolve = |path| real_path(path).or_else(|_| std::path::absolute(path));
    matches!((resolve(one), resolve(other)), (Ok(one), Ok(other)) if one == other)
}

/// Returns the drop-in's configuration file, and the files of all its tokens.
pub(crate) fn list_drop_in_files() -> Vec<PathBuf> {
    let found = DropInConfig::load_or_default().and_then(|config| directory::scan(&config.token_directory));
    let tokens = found.unwrap_or_default().ours;
    tokens
        .iter()
        .flat_map(|token| directory::list_token_files(token))
        .chain(strongroom_softhsm2::configuration::find())
        .collect()
}

/// Names the drop-in's tokens, which no configuration of ours lists, and says how a command reaches them. Returns `None`
/// if there are none, or if the user has chosen a token or a configuration.
pub(crate) fn point_to_drop_in_tokens(context: &Context) -> Option<String> {
    if context.options.softhsm2_token.is_some() || context.options.config.is_some() {
        return None;
    }
    let config = DropInConfig::load().ok()?;
    let labels = slots::list_labels(&config);
    (!labels.is_empty()).then(|| {
        printable(&format!(
            "The drop-in for SoftHSM2 has these tokens in {}: {}. To work on one, add --softhsm2-token LABEL.",
            config.token_directory.display(),
            format_names(&labels)
        ))
    })
}

fn list_named_tokens(config: &DropInConfig, name: &str) -> Result<Vec<PathBuf>, Failure> {
    let by_serial =
        slots::find_tokens(config, TokenSelection { label: None, serial: Some(name) }).unwrap_or_default();
    if by_serial.is_empty() {
        slots::find_tokens(config, TokenSelection { label: Some(name), serial: None })
    } else {
        Ok(by_serial)
    }
}

fn find_token(config: &DropInConfig, name: &str) -> Result<PathBuf, Failure> {
    let mut found = list_named_tokens(config, name)?;
    let count = found.len();
    found.pop().filter(|_| count == 1).ok_or_else(|| {
        let failure =
            failure!("{count} readable tokens in {} are named {name}.", config.token_directory.display());
        let unopened = if count == 0 { slots::list_unopened(config) } else { Vec::new() };
        let add = |failure: Failure, (path, reason): (PathBuf, String)| {
            failure.because(format!("{} cannot be opened: {reason}", path.display()))
        };
        unopened.into_iter().fold(failure, add).hint(
            "give a serial number from softhsm2-util --show-slots, or the path of the token's directory.",
        )
    })
}
