//! `strongroom install-library`: installs the PKCS#11 library. Cargo installs only executables, so a binary from `cargo
//! install` embeds the library. Any other binary copies the file that was installed with it.

use crate::BUILD_INFO;
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output, failure};
use rustix::process::geteuid;
use serde_json::json;
use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use strongroom_files::output::PendingFile;
use strongroom_files::system::real_path;
use strongroom_model::config::base_directory;

pub(crate) const MODULE_FILE_NAME: &str = "libstrongroom.so";

/// Install the PKCS#11 library where programs find it. Needed after `cargo install`.
///
/// The command from a package or the container image needs --prefix, and copies the library that was installed with it.
/// An init container can thus hand the library to an application.
#[derive(clap::Args)]
pub(crate) struct InstallLibrary {
    /// Install below this directory. Default: /usr/local for root, ~/.local for others.
    #[arg(long, value_name = "FOLDER")]
    prefix: Option<PathBuf>,
}

impl Run for InstallLibrary {
    fn run(&self, _: &mut Context) -> CommandResult {
        let default_prefix = match geteuid().is_root() {
            true => PathBuf::from("/usr/local"),
            false => std::env::home_dir().unwrap_or_default().join(".local"),
        };
        let prefix =
            std::path::absolute(self.prefix.as_ref().unwrap_or(&default_prefix)).unwrap_or(default_prefix);
        let path = prefix.join("lib/pkcs11").join(MODULE_FILE_NAME);
        match BUILD_INFO.get().and_then(|build| build.library) {
            Some(library) => write(&path, library).and_then(|()| register_with_p11_kit(&prefix, &path))?,
            // p11-kit keeps the original, which the package updates.
            None => write(&path, &self.read_installed_library()?)?,
        }
        let path = path.display().to_string();
        Ok(Output::message(format!("The PKCS#11 library is installed: {path}"), json!({ "library": path })))
    }
}

impl InstallLibrary {
    fn read_installed_library(&self) -> Result<Vec<u8>, Failure> {
        let source = find_installed_library().ok_or_else(|| {
            failure!("This command does not embed the library, and no {MODULE_FILE_NAME} is installed.")
                .hint("install a package, or build the command with the Cargo feature `embed-library`.")
        })?;
        if self.prefix.is_none() {
            return Err(failure!("The library is installed already: {}", source.display())
                .hint("to make a copy of it, name a directory with --prefix."));
        }
        std::fs::read(&source).map_err(|error| {
            failure!("{} cannot be read: {error}.", source.display())
                .hint("run this command as an account that can read it.")
        })
    }
}

/// Returns the path of the PKCS#11 module that belongs to this command.
pub(crate) fn find_installed_library() -> Option<PathBuf> {
    let path = module_search_paths().into_iter().find(|path| path.is_file())?;
    Some(real_path(&path).unwrap_or(path))
}

/// Returns the paths where the PKCS#11 module `libstrongroom.so` may be installed, most likely first.
fn module_search_paths() -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = std::env::var_os("STRONGROOM").map(PathBuf::from).into_iter().collect();
    if let Some(folder) = std::env::current_exe().ok().as_deref().and_then(Path::parent) {
        paths.push(folder.join(MODULE_FILE_NAME));
        paths.extend([
            folder.join("../lib/pkcs11").join(MODULE_FILE_NAME),
            folder.join("../lib").join(MODULE_FILE_NAME),
        ]);
    }
    for folder in [
        "/usr/local/lib",
        "/usr/lib",
        "/usr/lib/x86_64-linux-gnu",
        "/usr/lib/aarch64-linux-gnu",
        "/usr/lib64",
    ] {
        paths.extend([
            Path::new(folder).join("pkcs11").join(MODULE_FILE_NAME),
            Path::new(folder).join(MODULE_FILE_NAME),
        ]);
    }
    paths
}

fn register_with_p11_kit(prefix: &Path, library: &Path) -> Result<(), Failure> {
    // p11-kit looks for modules in only two directories: a system-wide one, and one per user.
    let modules = match prefix.starts_with("/usr") {
        true => PathBuf::from("/etc/pkcs11/modules"),
        false => base_directory("XDG_CONFIG_HOME", ".config").unwrap_or_default().join("pkcs11/modules"),
    };
    write(&modules.join("strongroom.module"), format!("module: {}\n", library.display()).as_bytes())
}

fn write(path: &Path, contents: &[u8]) -> Result<(), Failure> {
    let written = || -> std::io::Result<()> {
        std::fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
        let mut file = PendingFile::new(path)?;
        file.write_all(contents)?;
        file.commit()?;
        std::fs::set_permissions(path, Permissions::from_mode(0o644))
    };
    written().map_err(|error| {
        failure!("{}: {error}.", path.display()).hint("select another directory with --prefix.")
    })
}
