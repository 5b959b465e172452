//! The build script of the executable. It sets the linker's options, and tells `main.rs` the Git commit and where to find
//! the shared library.

#[path = "../embed/dependency_file.rs"]
mod dependency_file;

use std::path::Path;
use std::process::Command;

/// The number of hexadecimal digits of the commit. It is fixed, so that every clone builds the same executable.
const COMMIT_DIGITS: usize = 12;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    if let Some(commit) = find_commit() {
        println!("cargo:rustc-env=BUILD_COMMIT={commit}");
    }
    if std::env::var_os("CARGO_CFG_WINDOWS").is_some() {
        // The main thread gets as much stack as on Linux.
        println!("cargo:rustc-link-arg-bins=-Wl,--stack,{}", 8 << 20);
        return;
    }
    // Remove AWS-LC's exit-time destructors, as the shared library's build does.
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../module/no-destructors.ld");
    println!("cargo:rerun-if-changed={script}");
    println!("cargo:rustc-link-arg-bins=-Wl,-T,{script}");
    println!("cargo:rustc-env=LIBRARY_DEPENDENCY_FILE={}", dependency_file::path().display());
}

/// Returns the commit that is being built: `STRONGROOM_COMMIT` if it is set, as for a source archive, or else the one
/// that is checked out.
fn find_commit() -> Option<String> {
    println!("cargo:rerun-if-env-changed=STRONGROOM_COMMIT");
    let commit = std::env::var("STRONGROOM_COMMIT").ok().or_else(find_checked_out_commit)?;
    (!commit.is_empty()).then(|| commit.chars().take(COMMIT_DIGITS).collect())
}

fn find_checked_out_commit() -> Option<String> {
    // A source archive that was unpacked inside another repository must not report that repository's commit.
    if run_git(&["rev-parse", "--show-prefix"])? != "src/command/" {
        return None;
    }
    // A checkout changes HEAD, and a commit changes its reflog.
    for name in ["HEAD", "logs/HEAD"] {
        let path = run_git(&["rev-parse", "--git-path", name])?;
        if Path::new(&path).exists() {
            println!("cargo:rerun-if-changed={path}");
        }
    }
    run_git(&["rev-parse", "HEAD"])
}

fn run_git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
