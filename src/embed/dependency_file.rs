//! Part of the build scripts of `module` and `command`, between which Cargo passes no values.

use std::path::PathBuf;

/// Returns the path of the linker's dependency file for the library. It is in a directory that all packages of one profile
/// share, and each cryptographic back end has its own.
pub(crate) fn path() -> PathBuf {
    let out_dir = PathBuf::from(std::env::var_os("OUT_DIR").unwrap_or_default());
    let shared = out_dir.ancestors().find(|directory| directory.ends_with("build")).unwrap_or(&out_dir);
    let is_on = |feature: &&str| std::env::var_os(format!("CARGO_FEATURE_{feature}")).is_some();
    let back_end = ["FIPS", "AWS_LC"].into_iter().find(is_on).unwrap_or("PORTABLE");
    shared.join(format!("libstrongroom-{back_end}.d"))
}
