//! Runs processes with a shifted wall clock, using Debian's libfaketime.

/// Returns the environment variables that shift a process's wall clock, for example by `-1h` or `+2d`. Timers are
/// unaffected, because they use the monotonic clock.
pub fn shifted_clock_env(shift: &str) -> Vec<(String, String)> {
    let value = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    vec![
        value("LD_PRELOAD", &faketime_library()),
        value("FAKETIME", shift),
        value("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ]
}

/// Returns the path of libfaketime, for `LD_PRELOAD`. It is the thread-safe variant, because `libfaketime.so.1` gives
/// a thread the real time while another thread reads the offset again.
pub fn faketime_library() -> String {
    let directories = std::fs::read_dir("/usr/lib").expect("libraries").flatten();
    let library = directories.map(|directory| directory.path().join("faketime/libfaketimeMT.so.1"));
    let library =
        library.into_iter().find(|path| path.exists()).expect("libfaketime; ci/install libfaketime");
    library.to_str().expect("path").to_owned()
}

/// Defines the shell function `shifted OFFSET COMMAND…`, which runs a command with a shifted clock. It preloads the library itself,
/// because the `faketime` wrapper fails if a killed process with the same ID has left its semaphore behind.
pub const SHIFTED_CLOCK_SHELL_FUNCTION: &str = r#"shifted() { env LD_PRELOAD="$(echo /usr/lib/*/faketime/libfaketimeMT.so.1)" FAKETIME="$1" "${@:2}"; }"#;
