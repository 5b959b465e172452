//! Tests of the scripts that run the other tests.

mod builds;
mod release;
mod tiers;

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../ci");

#[test]
fn no_process_outlives_a_run_that_ends_or_is_interrupted() {
    for (end, expected) in [("exit 7", 7), ("kill $PPID; exec sleep 600", 143)] {
        let script = format!("(setsid env -i sleep 600 & echo $!); {end}");
        let mut run = Command::new(Path::new(SCRIPTS).join("contain"));
        let mut run = run.args(["sh", "-c", &script]).stdout(Stdio::piped()).spawn().expect("ci/contain");
        let orphan = BufReader::new(run.stdout.take().expect("a pipe")).lines().next().expect("a line");
        assert_eq!(run.wait().expect("its end").code(), Some(expected));
        assert!(!Path::new("/proc").join(orphan.expect("a process ID")).exists(), "{end}");
    }
}

/// Shell functions for the scripts of these tests.
const FUNCTIONS: &str = r#"
    stub() { mkdir -p "$(dirname "$1")" && printf '#!/bin/bash\n%s\n' "$2" >"$1" && chmod +x "$1"; }
    commit() { git add . && git -c user.name=test -c user.email=test@example.org commit --quiet --allow-empty -m test; }
    mkdir bin ci tmp
    export PATH=$PWD/bin:$PATH TMPDIR=$PWD/tmp
"#;

/// Runs a script whose `$0` is the directory `ci`. Returns its standard output and standard error.
fn run_in_empty_directory(script: &str) -> [String; 2] {
    let directory = tempfile::tempdir().expect("a directory");
    let mut shell = Command::new("bash");
    shell.args(["-c", &format!("{FUNCTIONS}{script}"), SCRIPTS]);
    shell.current_dir(&directory).env("GIT_CONFIG_GLOBAL", "/dev/null");
    // The run that has started this test may have set these.
    for name in ["CARGO_TARGET_DIR", "RUSTC_WORKSPACE_WRAPPER", "STRONGROOM_COMMIT", "STRONGROOM_MODULE"] {
        shell.env_remove(name);
    }
    let output = shell.env_remove("BATCH_MINUTES").env("TEST_CONTAINED", "yes").output().expect("bash");
    [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

/// Runs a script, and asserts that its standard output has each of these texts.
fn assert_prints(script: &str, expected: &[&str]) {
    let [output, log] = run_in_empty_directory(script);
    for text in expected {
        assert!(output.contains(text), "no {text:?} in: {output}{log}");
    }
}
