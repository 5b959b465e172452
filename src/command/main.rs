//! The `strongroom` executable. All commands are in `strongroom_cli`; this crate adds only what differs between builds.

use std::process::ExitCode;
use strongroom_cli::BuildInfo;

fn main() -> ExitCode {
    strongroom_cli::run(BuildInfo {
        commit: option_env!("BUILD_COMMIT"),
        library: embedded_library(),
        #[cfg(unix)]
        mark: read_mark(),
    })
}

/// `strongroom install-library --softhsm2 --for-tests` changes these bytes in a copy of the file.
#[cfg(unix)]
#[allow(unsafe_code)]
fn read_mark() -> strongroom_cli::mark::FileMark {
    static MARK: strongroom_cli::mark::FileMark = strongroom_cli::mark::OF_COMMAND;
    // SAFETY: the pointer is to a static. The read is volatile, because the compiler must not assume its value.
    unsafe { (&raw const MARK).read_volatile() }
}

/// Returns the contents of `libstrongroom.so`.
#[cfg(all(unix, feature = "embed-library"))]
#[allow(unsafe_code)]
fn embedded_library() -> Option<&'static [u8]> {
    // The assembler reads the file. `include_bytes!` would break `cargo check`, which does not build the library.
    mod embedded {
        std::arch::global_asm!(
            ".pushsection .rodata.library, \"a\"",
            ".globl LIBRARY_START, LIBRARY_END",
            ".hidden LIBRARY_START, LIBRARY_END",
            "LIBRARY_START:",
            strongroom_embed::include_directive!(),
            "LIBRARY_END:",
            ".popsection",
            options(raw),
        );
    }
    unsafe extern "C" {
        static LIBRARY_START: [u8; 0];
        static LIBRARY_END: [u8; 0];
    }
    let (start, end) = ((&raw const LIBRARY_START).cast::<u8>(), &raw const LIBRARY_END);
    // SAFETY: the two symbols enclose the bytes above, which are read-only and last as long as the process.
    Some(unsafe { std::slice::from_raw_parts(start, end.addr() - start.addr()) })
}

#[cfg(not(all(unix, feature = "embed-library")))]
fn embedded_library() -> Option<&'static [u8]> {
    None
}
