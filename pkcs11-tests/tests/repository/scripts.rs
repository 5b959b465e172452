//! Tests of the scripts that run the other tests.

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

#[test]
fn a_release_continues_after_a_failure_and_repeats_only_what_its_commit_has_not_passed() {
    let script = r#"
        git init --quiet . && mkdir ci target && echo target >.gitignore
        commit() { git add . && git -c user.name=test -c user.email=test@example.org commit --quiet --allow-empty -m test; }
        cp "$0"/{release,contain,seed} ci
        echo true >ci/install
        echo '[ "$1" = --list ] || { printf "test " >>target/ran; [ -e target/fixed ]; }' >ci/test
        echo '[ "$1" = --list ] && echo part || printf "soak " >>target/ran' >ci/soak
        chmod +x ci/*
        release() { ci/release test soak-part >&2; printf '%s, ' $? >>target/ran; }
        commit && release
        touch target/fixed && release && release
        touch edited && release
        commit && release
        cat target/ran"#;
    let [ran, log] = run_in_empty_directory(script);
    assert_eq!(ran, "test soak 1, test 0, 0, 2, test soak 0, ", "{log}");
}

#[test]
fn a_package_that_cannot_be_installed_is_named_and_the_other_stages_run() {
    let script = r#"
        mkdir ci bin && cp "$0"/{test,install,seed} ci
        stub() { printf '#!/bin/sh\n%s\n' "$2" >"$1" && chmod +x "$1"; }
        stub bin/id 'echo 1000' && stub bin/sudo false
        # Given a shim, ci/test would put the directory of the real Python before these stubs.
        stub bin/python3 false
        stub bin/dpkg-query "printf '%s:installed ' gcc g++ libc6-dev"
        stub ci/check 'ci/install gcc rare-tool' && stub ci/windows true
        PATH=$PWD/bin:$PATH TMPDIR=$PWD TEST_CONTAINED=yes ci/test cross-build
        echo "exit code $?""#;
    let [output, log] = run_in_empty_directory(script);
    for expected in ["equivalents: rare-tool\n", "tools: FAILED", "cross-build: passed", "exit code 1\n"] {
        assert!(output.contains(expected), "no {expected:?} in: {output}{log}");
    }
}

/// Runs a script whose `$0` is the directory `ci`. Returns its standard output and standard error.
fn run_in_empty_directory(script: &str) -> [String; 2] {
    let directory = tempfile::tempdir().expect("a directory");
    let mut shell = Command::new("bash");
    shell.args(["-c", script, SCRIPTS]).current_dir(&directory).env("GIT_CONFIG_GLOBAL", "/dev/null");
    let output = shell.env_remove("CARGO_TARGET_DIR").output().expect("bash");
    [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}
