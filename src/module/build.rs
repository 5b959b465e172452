//! Sets the linker flags of the shared library, so that it binds to its own symbols, stays mapped after dlclose, and
//! runs no destructors at exit.

#[path = "../embed/dependency_file.rs"]
mod dependency_file;

fn main() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/no-destructors.ld");
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-changed={script}");
    for flag in ["-Wl,-Bsymbolic", "-Wl,-z,nodelete", "-Wl,-z,now", "-Wl,-z,relro"] {
        println!("cargo:rustc-cdylib-link-arg={flag}");
    }
    println!("cargo:rustc-cdylib-link-arg=-Wl,-T,{script}");
    // The command finds the library through this file: see `embed/lib.rs`.
    println!("cargo:rustc-cdylib-link-arg=-Xlinker");
    println!("cargo:rustc-cdylib-link-arg=--dependency-file={}", dependency_file::path().display());
}
