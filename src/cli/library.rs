//! `strongroom install-library`: installs the PKCS#11 library. Cargo installs only executables, so a binary from `cargo
//! install` embeds the library.

use crate::context::Context;
use crate::output::{CommandResult, Failure, Output};
use crate::output_file::PendingFile;
use crate::{BUILD_INFO, Run};
use rustix::process::geteuid;
use serde_json::json;
use std::fs::Permissions;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use strongroom_model::config::base_directory;

/// Install the PKCS#11 library where programs find it. Needed after `cargo install`.
#[derive(clap::Args)]
pub(crate) struct InstallLibrary {
    /// Install below this directory. Default: /usr/local for root, ~/.local for others.
    #[arg(long, value_name = "FOLDER")]
    prefix: Option<PathBuf>,
}

impl Run for InstallLibrary {
    fn run(&self, _: &mut Context) -> CommandResult {
        let library = BUILD_INFO.get().and_then(|build| build.library).ok_or_else(|| {
            Failure::new("This build does not embed the library: it lacks the Cargo feature `embed-library`.")
                .next("Packages install the library as a separate file, and `strongroom doctor` shows its path.")
        })?;
        let default_prefix = match geteuid().is_root() {
            true => PathBuf::from("/usr/local"),
            false => std::env::home_dir().unwrap_or_default().join(".local"),
        };
        let prefix =
            std::path::absolute(self.prefix.as_ref().unwrap_or(&default_prefix)).unwrap_or(default_prefix);
        let path = prefix.join("lib/pkcs11/libstrongroom.so");
        // p11-kit looks for modules in only two directories: a system-wide one, and one per user.
        let modules = match prefix.starts_with("/usr") {
            true => PathBuf::from("/etc/pkcs11/modules"),
            false => base_directory("XDG_CONFIG_HOME", ".config").unwrap_or_default().join("pkcs11/modules"),
        };
        write(&path, library)?;
        write(&modules.join("strongroom.module"), format!("module: {}\n", path.display()).as_bytes())?;
        let path = path.display().to_string();
        Ok(Output::message(format!("The PKCS#11 library is installed: {path}"), json!({ "library": path })))
    }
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
        Failure::new(format!("{}: {error}.", path.display())).next("select another directory with --prefix.")
    })
}
