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

/// Returns the path of libfaketime, for `LD_PRELOAD`.
pub fn faketime_library() -> String {
    let folders = std::fs::read_dir("/usr/lib").expect("libraries").flatten();
    let library = folders.map(|directory| directory.path().join("faketime/libfaketime.so.1"));
    let library =
        library.into_iter().find(|path| path.exists()).expect("libfaketime; ci/install libfaketime");
    library.to_str().expect("path").to_owned()
}
