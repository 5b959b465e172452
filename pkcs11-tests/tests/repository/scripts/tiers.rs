//! Tests which checks `ci/test` and `ci/release` select, with stubs in place of the checks.

use super::{SCRIPTS, assert_prints, run_in_empty_directory};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// Copies the scripts that select checks, and replaces all others. Suites and clients write their names to `ran`.
const STUBS: &str = r#"
    for script in "$0"/*; do [ -d "$script" ] || stub "ci/${script##*/}" true; done
    cp "$0"/{test,black-box,clients,seed} ci
    export RAN=$PWD/ran
    for script in $(cd "$0/.." && echo examples/*/run pkcs11-tests/{operations/*/{run,rules},released/*/check}); do
        stub "$script" true
    done
    stub ci/packaging/test-etcd true
    stub pkcs11-tests/clients/kubernetes/api-server true
    stub pkcs11-tests/clients/newer-debian true
    for script in $(cd "$0/.." && echo pkcs11-tests/clients/*/run); do
        stub "$script" 'echo "client $(basename "${0%/run}")" >>"$RAN"'
    done
    cp -r "$0/../pkcs11-tests/tests" pkcs11-tests
    stub program '[ "$*" = --quiet ] && kind=suite || kind=$*; echo "$kind $(basename "$0" -0)::$TEST_MODULE" >>"$RAN"'
    stub ci/cargo 'for word; do
        [[ $word != --test=* ]] || { cp -n program "tmp/${word#*=}-0"; echo "Executable test ($PWD/tmp/${word#*=}-0)" >&2; }
    done'
    stub bin/sudo 'shift; exec "$@"'
    # Given a shim, ci/test would put the directory of the real Python before these stubs.
    stub bin/python3 false
"#;

/// Returns the names of a directory's entries, without their extensions, and whether each is a directory.
fn list_entries(directory: &Path) -> Vec<(String, bool)> {
    let paths = fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("an entry").path());
    let name_of = |path: &Path| path.file_stem().expect("a name").to_string_lossy().into_owned();
    paths.map(|path| (name_of(&path), path.is_dir())).collect()
}

/// Finds the suites by their files, and not by the `mod` lines that `ci/black-box` reads.
fn find_suites() -> Vec<String> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let mut suites = Vec::new();
    for (program, _) in list_entries(&tests) {
        let main = fs::read_to_string(tests.join(&program).join("main.rs")).unwrap_or_default();
        if !main.contains("isolate_modules!") {
            suites.push(format!("{program}::{program}"));
            continue;
        }
        for (module, _) in list_entries(&tests.join(&program)) {
            if module != "main" && module != "support" {
                suites.push(format!("{program}::{module}"));
            }
        }
    }
    suites
}

fn find_clients() -> Vec<String> {
    let entries = list_entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("clients"));
    let directories = entries.into_iter().filter(|(_, is_directory)| *is_directory);
    directories.map(|(name, _)| name).filter(|name| name != "__pycache__").collect()
}

/// Returns the rest of each line that begins with `prefix`.
fn lines_after<'a>(output: &'a str, prefix: &str) -> BTreeSet<&'a str> {
    output.lines().filter_map(|line| line.strip_prefix(prefix)).collect()
}

#[test]
fn the_full_tier_runs_each_suite_and_client() {
    let [output, log] = run_in_empty_directory(&format!("{STUBS} ci/test full >&2 && cat ran"));
    for (kind, expected) in [("suite ", find_suites()), ("client ", find_clients())] {
        assert!(expected.len() > 30, "only {expected:?} found: the scan is broken");
        let ran = lines_after(&output, kind);
        let missing: Vec<_> = expected.iter().filter(|name| !ran.contains(name.as_str())).collect();
        assert!(missing.is_empty(), "each {kind}needs a tier, but these have none: {missing:?}\n{log}");
    }
    let as_root = lines_after(&output, "--quiet --ignored as_root_ ");
    assert!(as_root.contains("cli::systemd_units") && as_root.contains("cli::terminal"), "{as_root:?}");
}

/// `ci/black-box root` finds its tests by their names, and runs only ignored ones.
#[test]
fn tests_that_need_root_are_named_so() {
    let script = r#"cd "$0/../pkcs11-tests" && grep -rh -A1 '^ *#\[ignore = "needs root' tests | grep fn
        echo --- && grep -rh '^ *fn as_root_' tests"#;
    let [output, log] = run_in_empty_directory(script);
    let (ignored, named) = output.split_once("---\n").expect(&log);
    assert!(!named.is_empty() && ignored == named, "{output}");
}

#[test]
fn each_stage_has_a_tier_and_runs_in_a_release() {
    let script = format!(
        r#"{STUBS}
        "$0/release-stages" | cut -f4 | grep '^ci/test' | xargs -P 8 -L 1 env | sed -n 's/^=== \(.*\): passed.*/passed \1/p'
        ci/test --list | awk '{{ print "stage " $1; print "tier " $2 }}'
        sed -n 's/^stage_\(.*\)() .*/function \1/p' ci/test"#
    );
    let [output, log] = run_in_empty_directory(&script);
    let mut stages = lines_after(&output, "stage ");
    assert_eq!(lines_after(&output, "function "), stages, "each stage needs a row in the table of ci/test");
    assert_eq!(lines_after(&output, "tier "), BTreeSet::from(["default", "full", "release"]));
    // A release tests the shipped build in its place.
    stages.remove("optimised");
    assert_eq!(lines_after(&output, "passed "), stages, "each stage needs a row in ci/release-stages\n{log}");
}

#[test]
fn a_release_runs_each_soak_part_and_fuzz_target_once() {
    let [output, log] =
        run_in_empty_directory(r#""$0/release-stages" | cut -f4; "$0/soak" --list | sed 's/^/part /'"#);
    let targets = list_entries(&Path::new(SCRIPTS).join("../pkcs11-tests/fuzz/fuzz_targets"));
    let mut expected: Vec<_> = targets.iter().map(|(target, _)| format!("ci/fuzz 10 {target}")).collect();
    expected.extend(lines_after(&output, "part ").iter().map(|part| format!("ci/soak 7 {part}")));
    assert!(expected.len() > 30, "{output}{log}");
    for command in expected {
        assert_eq!(output.lines().filter(|line| *line == command).count(), 1, "{command}");
    }
}

#[test]
fn the_default_tier_makes_one_build_and_says_what_did_not_run() {
    let script = format!(
        r#"{STUBS} stub ci/build 'echo "build $1" >>"$RAN"'
        ci/test | tail -n 3 && cat ran"#
    );
    let [output, log] = run_in_empty_directory(&script);
    assert_eq!(lines_after(&output, "build "), BTreeSet::from(["debug"]), "{log}");
    let clients = BTreeSet::from(["firefox", "java", "openssl-engine", "pkcs11-tool"]);
    assert_eq!(lines_after(&output, "client "), clients);
    let lines: Vec<_> = output.lines().collect();
    assert!(lines[0].contains("`ci/test full`") && lines[0].contains("clusters"), "{output}");
    assert!(lines[1].contains("`ci/release`") && lines[1].contains("packages"), "{output}");
    assert!(lines[2].ends_with(" passed, 0 failed"), "{output}");
}

#[test]
fn an_unknown_tier_or_stage_lists_the_known_ones() {
    for name in ["nightly", "release", "''", "--full", "unit 'a[0]'"] {
        let script = format!(r#"{STUBS} ci/test {name} 2>&1; echo "exit code $?""#);
        assert_prints(&script, &["`default` and `full`", "  first-clients ", "exit code 2\n"]);
    }
}

#[test]
fn a_package_that_cannot_be_installed_fails_its_own_stage() {
    let script = format!(
        r#"{STUBS} cp "$0/install" ci
        stub bin/id 'echo 1000' && stub bin/sudo false
        stub bin/dpkg-query 'for name; do [ "$name" = valgrind ] || printf "%s:installed " "$name"; done'
        ci/test instructions unit | sed -n '/instructions: started/,$p; /=== tools/p'
        echo "exit code $PIPESTATUS""#
    );
    let expected = ["tools: FAILED", "equivalents: valgrind\n", "instructions: FAILED", "exit code 1\n"];
    assert_prints(&script, &[&expected[..], &["unit                 0 tests  passed"]].concat());
}
