//! Tests that the scripts compile nothing twice, with real cargo and a workspace of two small crates.

use super::{SCRIPTS, assert_prints, run_in_empty_directory};
use regex::Regex;
use std::fs;

/// The workspace has the real build script of the command. Cargo's compiler writes the crates' names to `compiled`.
const WORKSPACE: &str = r#"
    git init --quiet . && printf '%s\n' /target /tmp /compiled >.gitignore
    cp "$0"/{test,build,cargo,clippy,deny-warnings,seed} ci && stub ci/install true
    stub ci/rustc "[ -z \"\$CARGO_CRATE_NAME\" ] || echo \$CARGO_CRATE_NAME >>'$PWD/compiled'; exec \"\$@\""
    cp -r "$0/../.cargo" .
    mkdir -p src/{command/tests,module}
    cp "$0/../src/command/build.rs" src/command && cp "$0/../src/module/no-destructors.ld" src/module
    mkdir src/embed && cp "$0/../src/embed/dependency_file.rs" src/embed
    package() { printf '%s\n[package]\nname = "%s"\nedition = "2024"\n[features]\naws-lc = []\n' "$2" "$1" >"src/$1/Cargo.toml"; }
    package command 'bin = [{ name = "strongroom", path = "main.rs" }]'
    package module 'lib = { name = "strongroom", path = "lib.rs", crate-type = ["cdylib"] }'
    echo 'fn main() { println!("{:?}", option_env!("BUILD_COMMIT")); }' >src/command/main.rs
    touch src/module/lib.rs src/command/tests/{cli,conformance,repository,security,service,vectors}.rs
    printf '[workspace]\nresolver = "3"\nmembers = ["src/command", "src/module"]\n[profile.optimised]\ninherits = "release"\n' >Cargo.toml
    cargo generate-lockfile --offline --quiet && commit
"#;

#[test]
fn a_second_run_compiles_nothing_even_after_a_commit_to_a_page() {
    let script = format!(
        r#"{WORKSPACE}
        count() {{ ci/test build unit optimised shipped >&2 && wc -l <compiled && : >compiled; }}
        count && count
        echo text >README.md && commit && ci/build debug >&2 && ci/cargo test --workspace --quiet --lib >&2 && count
        echo >>src/module/lib.rs && count"#
    );
    let [output, log] = run_in_empty_directory(&script);
    let compiled: Vec<_> = output.lines().map(|count| count != "0").collect();
    assert_eq!(compiled, [true, false, false, true], "{output}{log}");
}

#[test]
fn a_warning_fails_the_lint_stage_each_time_and_no_other_stage() {
    let script = format!(
        r#"{WORKSPACE}
        ci/test clippy | grep '^=== clippy: [pF]' | sed 's/^/clean /'
        echo 'pub fn same(value: u8) -> bool {{ value == value }}' >src/module/lib.rs
        for run in first second; do ci/test clippy unit | sed "s/^/$run /"; done"#
    );
    let expected = [
        "clean === clippy: passed",
        "first === clippy: FAILED",
        "first === unit: passed",
        "second === clippy: FAILED",
        "second warning: equal expressions",
    ];
    assert_prints(&script, &expected);
}

#[test]
fn without_clippy_only_the_lint_stage_fails() {
    let script = format!("{WORKSPACE} stub bin/clippy-driver false; ci/test clippy unit");
    assert_prints(&script, &["rustup component add clippy", "=== clippy: FAILED", "=== unit: passed"]);
}

/// The scripts that make the shared builds, or one with a target directory of its own.
const CALLERS_OF_CARGO: [&str; 8] = [
    "build",
    "earlier-releases",
    "fips",
    "install-from-git",
    "kryoptic",
    "rebuild",
    "release-stages",
    "sysroot",
];

#[test]
fn the_other_scripts_compile_only_through_ci_cargo() {
    let direct_call =
        Regex::new(r#"(?m)^[^#]*[^/`\w-]cargo"?,? "?(bench|build|run|rustc|test|install --locked)\b"#);
    let direct_call = direct_call.expect("a pattern");
    let mut callers = Vec::new();
    for entry in fs::read_dir(SCRIPTS).expect("the scripts") {
        let entry = entry.expect("an entry");
        let text = fs::read_to_string(entry.path()).unwrap_or_default();
        if text.lines().any(|line| direct_call.is_match(&format!(" {line}"))) {
            callers.push(entry.file_name());
        }
    }
    callers.sort();
    assert_eq!(callers, CALLERS_OF_CARGO);
}
