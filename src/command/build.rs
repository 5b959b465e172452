//! The build script of the CLI. It removes AWS-LC's exit-time destructors, as the shared library's build does. It also
//! sets `LIBRARY` to the shared library's path, for builds that embed the library.

fn main() {
    if std::env::var_os("CARGO_CFG_WINDOWS").is_some() {
        // The main thread gets as much stack as on Linux.
        println!("cargo:rustc-link-arg-bins=-Wl,--stack,{}", 8 << 20);
        return;
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../module/no-destructors.ld");
    println!("cargo:rerun-if-changed={script}");
    println!("cargo:rustc-link-arg-bins=-Wl,-T,{script}");
    // Cargo builds dependencies first, into this directory.
    let out = std::env::var("OUT_DIR").unwrap_or_default();
    println!("cargo:rustc-env=LIBRARY={out}/../../../deps/libstrongroom.so");
}
