//! Build script that generates Rust constants and integer type aliases from `include/pkcs11.h`.

use std::io::{Error, Result};
use std::path::PathBuf;

const HEADER: &str = "../../include/pkcs11.h";

fn main() -> Result<()> {
    println!("cargo::rerun-if-changed={HEADER}");
    let to_rust = |line: &str| match line.split(' ').collect::<Vec<_>>()[..] {
        ["#define", name @ ("CK_TRUE" | "CK_FALSE"), value] => {
            Some(format!("pub const {name}: u8 = {};\n", value.trim_end_matches("UL")))
        }
        ["#define", name, value] => Some(format!("pub const {name}: u64 = {};\n", value.strip_suffix("UL")?)),
        ["typedef", "unsigned", "long", name] | ["typedef", "CK_ULONG", name] if !name.starts_with('*') => {
            Some(format!("pub type {} = u64;\n", name.strip_suffix(';')?))
        }
        _ => None,
    };
    let definitions: String = std::fs::read_to_string(HEADER)?.lines().filter_map(to_rust).collect();
    let out_dir = std::env::var_os("OUT_DIR").ok_or_else(|| Error::other("Cargo runs this"))?;
    std::fs::write(PathBuf::from(out_dir).join("numbers.rs"), definitions)
}
