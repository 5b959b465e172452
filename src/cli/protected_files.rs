//! Keeps a command's output from overwriting the configuration, a token or a key.

use crate::context::Context;
use crate::output::{Failure, failure};
use std::path::{Path, PathBuf};
use strongroom_files::output::{FileSensitivity, PendingFile, build_write_error, is_same_file};
use strongroom_files::system::real_path;
use strongroom_model::config::Config;

/// Rejects an output path that is the configuration file, or a token, seal key or client key file of any slot.
/// Overwriting such a file would destroy keys or lock the user out.
pub(crate) fn reject_protected_output_path(context: &mut Context, path: &Path) -> Result<(), Failure> {
    match list_protected_files(context)?.into_iter().find(|(protected, _)| is_same_file(path, protected)) {
        Some((_, what)) => Err(failure!("{} is {what}, and was not overwritten.", path.display())
            .hint("specify another file with --out.")),
        None => Ok(()),
    }
}

/// Returns the files that must not be overwritten, each with a description: the configuration file and the files of all
/// its slots.
fn list_protected_files(context: &mut Context) -> Result<Vec<(PathBuf, String)>, Failure> {
    let mut files = Vec::new();
    let mut add = |path: Option<&Path>, what: String| files.extend(path.map(|path| (path.to_owned(), what)));
    add(context.options.config.clone().or_else(Config::default_path).as_deref(), "the configuration".into());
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
    Ok(files)
}

/// Starts writing the `--out` file, unless [`reject_protected_output_path`] rejects it. `is_input` says
/// whether the command reads that file too.
pub(crate) fn open_output(
    context: &mut Context,
    path: &Path,
    contents: FileSensitivity,
    is_input: bool,
) -> Result<PendingFile, Failure> {
    reject_protected_output_path(context, path)?;
    PendingFile::with_contents(path, contents, is_input).map_err(|error| build_write_error(path, &error))
}
