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
use strongroom_base::notices::queue_notice;
use strongroom_files::output::{PendingFile, is_same_file};
use strongroom_files::system::real_path;
use strongroom_model::config::base_directory;
use strongroom_softhsm2::mark::{self, Edition};
use strongroom_softhsm2::tool;

pub(crate) const MODULE_FILE_NAME: &str = "libstrongroom.so";
/// The path of the drop-in for SoftHSM2 below a prefix.
pub(crate) const DROP_IN_LIBRARY: &str = "lib/softhsm/libsofthsm2.so";

/// Install the PKCS#11 library where programs find it. Needed after `cargo install`.
///
/// The command from a package or the container image needs --prefix, and copies the library that was installed with it.
/// An init container can thus hand the library to an application.
#[derive(clap::Args)]
pub(crate) struct InstallLibrary {
    /// Install below this directory. Default: /usr/local for root, ~/.local for others.
    #[arg(long, value_name = "FOLDER")]
    prefix: Option<PathBuf>,
    /// Install the drop-in for SoftHSM2 instead: lib/softhsm/libsofthsm2.so and bin/softhsm2-util.
    #[arg(long)]
    softhsm2: bool,
    /// Install the drop-in for test suites: it takes weak keys, does not protect keys, and opens no real token.
    #[arg(long, requires = "softhsm2", requires = "prefix")]
    for_tests: bool,
}

impl Run for InstallLibrary {
    fn run(&self, _: &mut Context) -> CommandResult {
        let default_prefix = match geteuid().is_root() {
            true => PathBuf::from("/usr/local"),
            false => std::env::home_dir().unwrap_or_default().join(".local"),
        };
        let prefix =
            std::path::absolute(self.prefix.as_ref().unwrap_or(&default_prefix)).unwrap_or(default_prefix);
        if self.softhsm2 {
            return self.install_drop_in(&prefix);
        }
        let path = prefix.join("lib/pkcs11").join(MODULE_FILE_NAME);
        match BUILD_INFO.get().and_then(|build| build.library) {
            Some(library) => write(&path, library).and_then(|()| register_with_p11_kit(&prefix, &path))?,
            // p11-kit keeps the original, which the package updates.
            None => write(&path, &mark::make_ordinary(self.read_installed_library()?))?,
        }
        let path = path.display().to_string();
        Ok(Output::message(format!("The PKCS#11 library is installed: {path}"), json!({ "library": path })))
    }
}

impl InstallLibrary {
    fn install_drop_in(&self, prefix: &Path) -> CommandResult {
        let library_path = prefix.join(DROP_IN_LIBRARY);
        let tool_path = prefix.join("bin").join(tool::NAME);
        let edition = if self.for_tests { Edition::ForTests } else { Edition::DropIn };
        check_replaceable(&library_path, edition, |library| mark::read_edition(library, &mark::OF_LIBRARY))?;
        check_replaceable(&tool_path, edition, read_tool_edition)?;
        let embedded = BUILD_INFO.get().and_then(|build| build.library);
        let library =
            embedded.map_or_else(|| self.read_installed_library(), |library| Ok(library.to_vec()))?;
        let library = mark::set_edition(library, &mark::OF_LIBRARY, edition).ok_or_else(|| {
            failure!("The installed {MODULE_FILE_NAME} is from a release without {}.", describe(edition))
                .hint("upgrade it, or set STRONGROOM to the path of this release's.")
        })?;
        let program = self.read_own_file_as_tool()?;
        write(&library_path, &library)?;
        if !is_same_file(&tool_path, &std::env::current_exe().unwrap_or_default()) {
            write_with_mode(&tool_path, &program, 0o755)?;
        }
        warn_of_other_tool(edition);
        if self.for_tests {
            queue_notice(
                "Use it only for throw-away keys. It does not protect them, and nothing else opens its tokens.".into(),
            );
        }
        let [library, tool] = [library_path, tool_path].map(|path| path.display().to_string());
        let message = format!("Installed {}: {library} and {tool}", describe(edition));
        Ok(Output::message(message, json!({ "library": library, "tool": tool })))
    }

    fn read_own_file_as_tool(&self) -> Result<Vec<u8>, Failure> {
        let program = std::env::current_exe()
            .and_then(std::fs::read)
            .map_err(|error| failure!("This command cannot read its own file: {error}."))?;
        if !self.for_tests {
            return Ok(program);
        }
        BUILD_INFO
            .get()
            .and_then(|build| mark::set_edition(program, &build.mark, Edition::ForTests))
            .ok_or_else(|| {
                Failure::new(
                    "This command's file has been altered, so no tool for tests can be made from it.",
                )
                .hint("install Strongroom again.")
            })
    }

    fn read_installed_library(&self) -> Result<Vec<u8>, Failure> {
        let source = find_installed_library().ok_or_else(|| {
            failure!("This command does not embed the library, and no {MODULE_FILE_NAME} is installed.")
                .hint("install a package, or build the command with the Cargo feature `embed-library`.")
        })?;
        if self.prefix.is_none() && !self.softhsm2 {
            return Err(failure!("The library is installed already: {}", source.display())
                .hint("to make a copy of it, name a directory with --prefix."));
        }
        std::fs::read(&source).map_err(|error| {
            failure!("{} cannot be read: {error}.", source.display())
                .hint("run this command as an account that can read it.")
        })
    }
}

fn describe(edition: Edition) -> &'static str {
    match edition {
        Edition::Ordinary => "Strongroom's ordinary library",
        Edition::DropIn => "the drop-in for SoftHSM2",
        Edition::ForTests => "the drop-in for tests",
    }
}

/// Returns which drop-in a `softhsm2-util` belongs to, unless it is another product's.
fn read_tool_edition(program: &[u8]) -> Option<Edition> {
    match BUILD_INFO.get().and_then(|build| mark::read_edition(program, &build.mark)) {
        Some(Edition::ForTests) => Some(Edition::ForTests),
        _ => mark::is_our_tool(program).then_some(Edition::DropIn),
    }
}

/// Programs that use another product or edition would lose their tokens if its file were replaced.
fn check_replaceable(
    path: &Path,
    edition: Edition,
    read: fn(&[u8]) -> Option<Edition>,
) -> Result<(), Failure> {
    let present = std::fs::read(path).ok().and_then(|bytes| read(&bytes));
    if present == Some(edition) || path.symlink_metadata().is_err() {
        return Ok(());
    }
    let what = present.map_or_else(
        || "is not Strongroom's drop-in".into(),
        |other| format!("belongs to {}", describe(other)),
    );
    let failure = failure!("{} {what}, and was not replaced.", path.display());
    Err(match edition {
        Edition::ForTests => failure.hint("select another directory with --prefix."),
        _ => failure
            .hint("select another directory with --prefix, or install the package strongroom-softhsm2."),
    })
}

fn warn_of_other_tool(edition: Edition) {
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let other =
        std::env::split_paths(&search_path).map(|directory| directory.join(tool::NAME)).find_map(|path| {
            let found = read_tool_edition(&std::fs::read(&path).ok()?);
            (found != Some(edition)).then_some((path, found))
        });
    if let Some((path, found)) = other {
        let what = found
            .map_or_else(|| "is still SoftHSM2's".into(), |other| format!("belongs to {}", describe(other)));
        queue_notice(format!(
            "{} {what}. A script must use the tool and the library of the same installation.",
            path.display()
        ));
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
    write_with_mode(path, contents, 0o644)
}

fn write_with_mode(path: &Path, contents: &[u8], mode: u32) -> Result<(), Failure> {
    let written = || -> std::io::Result<()> {
        std::fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
        let mut file = PendingFile::new(path)?;
        file.write_all(contents)?;
        file.commit()?;
        std::fs::set_permissions(path, Permissions::from_mode(mode))
    };
    written().map_err(|error| {
        failure!("{}: {error}.", path.display()).hint("select another directory with --prefix.")
    })
}
