//! Keeps a command's output from overwriting its own input, the configuration, a token or a key.

use crate::context::Context;
use crate::output::{Failure, failure};
use std::path::{Path, PathBuf};
use strongroom_base::path::is_standard_stream;
use strongroom_files::output::{
    FileSensitivity, PendingFile, build_write_error, is_among, is_same_file, is_standard_output,
};
use strongroom_files::system::real_path;
use strongroom_model::config::Config;
use strongroom_model::secret_file;

/// The arguments of `crypto` whose file a result may replace, if that file can be made from the result again.
const DATA_ARGUMENTS: [&str; 4] = ["file", "--data-path", "--digests", "--files-from"];

/// Rejects an output path that is an input of the command, the configuration file, or a token, seal key or client key
/// file of any slot. With `replaces_data`, it may be the input that the result can restore. Otherwise public
/// `contents` replace no secret in one of Strongroom's formats either.
pub(crate) fn reject_protected_output_path(
    context: &mut Context,
    path: &Path,
    contents: FileSensitivity,
    replaces_data: bool,
) -> Result<(), Failure> {
    reject_protected_file(context, path)?;
    if matches!(contents, FileSensitivity::Public)
        && !replaces_data
        && let Some(what) = secret_file::recognize(path)
    {
        return Err(build_protected_file_error(path, what));
    }
    let named = context.line.input_files(if replaces_data { &DATA_ARGUMENTS } else { &[] });
    let inputs = named.chain((!replaces_data).then_some(Path::new("/dev/stdin")));
    if is_among(path, inputs) { Err(build_lost_input_error(path)) } else { Ok(()) }
}

/// Like [`reject_protected_output_path`], but an input of the command may be replaced.
pub(crate) fn reject_protected_file(context: &mut Context, path: &Path) -> Result<(), Failure> {
    match list_protected_files(context, path)?.into_iter().find(|(file, _)| is_same_file(path, file)) {
        Some((_, what)) => Err(build_protected_file_error(path, &what)),
        None => Ok(()),
    }
}

pub(crate) fn build_protected_file_error(path: &Path, what: &str) -> Failure {
    failure!("{} is {what}, and was not overwritten.", path.display()).hint("specify another file.")
}

pub(crate) fn build_lost_input_error(path: &Path) -> Failure {
    failure!("{} is also an input, and was not overwritten: the result cannot restore it.", path.display())
        .hint("specify another file with --out.")
}

/// Returns the files that must not be overwritten, each with a description: the configuration file and the files of all
/// its slots, and those of any token beside `output`.
fn list_protected_files(context: &mut Context, output: &Path) -> Result<Vec<(PathBuf, String)>, Failure> {
    let mut files = Vec::new();
    let mut add = |path: Option<&Path>, what: String| files.extend(path.map(|path| (path.to_owned(), what)));
    add(context.options.config.clone().or_else(Config::default_path).as_deref(), "the configuration".into());
    add(std::env::var_os("STRONGROOM_APPROVER_KEY").as_deref().map(Path::new), "an approver's key".into());
    #[cfg(unix)]
    if context.options.softhsm2_token.is_some() {
        for file in crate::softhsm2::list_drop_in_files() {
            add(Some(&file), "a file of the drop-in".into());
        }
    }
    let config = context.config()?;
    for slot in &config.slots {
        let id = slot.id;
        // SQLite keeps its files beside the target of a symbolic link.
        let token = real_path(&slot.path).unwrap_or_else(|_| slot.path.clone());
        for suffix in ["", "-wal", "-shm"] {
            let mut name = token.clone().into_os_string();
            name.push(suffix);
            add(Some(Path::new(&name)), format!("a file of the token in slot {id}"));
        }
        add(slot.seal.file(), format!("the seal key or passphrase file of slot {id}"));
        let cluster_key = slot.cluster.as_ref().and_then(|cluster| Some(cluster.external()?.key.as_path()));
        add(cluster_key, format!("the etcd client key of slot {id}"));
    }
    for slot in &config.remote {
        add(slot.identity.as_deref(), format!("this client's identity file for slot {}", slot.id));
    }
    let output = real_path(output).unwrap_or_else(|_| output.to_owned());
    if output.with_file_name("token.db").exists() {
        for name in ["token.db", "token.db-wal", "token.db-shm", "token.seal"] {
            add(Some(&output.with_file_name(name)), "a file of another token".into());
        }
    }
    Ok(files)
}

/// Returns whether standard output leads to one of the command's input files.
pub(crate) fn prints_into_input(context: &Context) -> bool {
    is_among(Path::new("/dev/stdout"), context.line.input_files(&[]))
}

/// Starts writing the `--out` file, unless [`reject_protected_output_path`] rejects it.
pub(crate) fn open_output(
    context: &mut Context,
    path: &Path,
    contents: FileSensitivity,
    replaces_data: bool,
) -> Result<PendingFile, Failure> {
    if is_standard_stream(path) {
        reject_protected_output_path(context, Path::new("/dev/stdout"), contents, false)?;
        context.omits_report = true;
        return PendingFile::standard_output().map_err(|error| build_write_error(path, &error));
    }
    reject_protected_output_path(context, path, contents, replaces_data)?;
    // In a pipe, `--json` still prints its object, after the result.
    context.omits_report = is_standard_output(path) && (path.is_file() || !context.options.json);
    PendingFile::with_contents(path, contents, replaces_data).map_err(|error| build_write_error(path, &error))
}
