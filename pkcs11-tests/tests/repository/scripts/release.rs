//! Tests how `ci/release` runs its batches and keeps their results, with small stages in place of the real ones.

use super::{assert_prints, run_in_empty_directory};

/// Each stage writes its name to `ran`, and then runs the script of that name in `tmp/does`, if there is one.
const REPOSITORY: &str = r#"
    git init --quiet . && printf '%s\n' /target /tmp >.gitignore
    cp "$0"/{release,contain,seed} ci && stub ci/install true
    mkdir src checks tmp/does && touch src/lib.rs checks/{a,b,c,d}
    printf '## Title\nText.\n```sh\ntrue\n```\n| cell |\n' | tee checks/page.md >README.md
    RAN=$PWD/tmp/ran DOES=$PWD/tmp/does
    wait_for() { for _ in {1..600}; do "$@" && return; sleep 0.1; done; exit 1; }
    stub ci/stage "$(declare -p RAN DOES; declare -f wait_for commit)"'
        printf "$1 " >>"$RAN"; [ ! -e "$DOES/$1" ] || . "$DOES/$1"'
    stub ci/release-stages 'printf "%s\t%s\t%s\t%s\t%s\n" one 1 a "ci/stage a" checks/a one 1 b "ci/stage b" "checks/b checks/*.md" \
        two 2 c "ci/stage c" checks/c two 2 d "ci/stage d" "checks/d tables:README.md"'
    release() { : >"$RAN"; ci/release "$@" >&2; echo "$? $(xargs -n 1 <"$RAN" | sort | xargs)"; }
    results() { tail -n +2 ci/release-results.tsv | cut -f1,2 | xargs; }
    commit
"#;

/// Runs the steps in one repository. Each prints one line, which must be the text beside it.
fn assert_steps(steps: &[(&str, &str)]) {
    let script: Vec<_> = steps.iter().map(|(step, _)| *step).collect();
    let [output, log] = run_in_empty_directory(&format!("{REPOSITORY}{}", script.join("\n")));
    let printed: Vec<_> = script.into_iter().zip(output.lines().map(str::trim)).collect();
    assert_eq!(printed, steps, "{log}");
}

#[test]
fn a_result_holds_until_the_product_or_the_stages_own_files_change() {
    assert_steps(&[
        ("release", "0 a b c d"),
        ("commit; release", "0"),
        ("echo More. | tee -a README.md >>checks/page.md; echo New. >checks/new.md; commit; release", "0"),
        ("sed -i s/true/false/ README.md checks/page.md; commit; release", "0 b"),
        ("sed -i s/Title/Heading/ README.md checks/page.md; commit; release", "0 b"),
        ("sed -i s/cell/row/ README.md checks/page.md; commit; release", "0 d"),
        ("echo >>checks/c; release", "0"),
        ("commit; release", "0 c"),
        ("sed -i 's/stage d/& more/' ci/release-stages; release", "2"),
        ("commit; release", "0 d"),
        ("echo >>src/lib.rs; commit; ci/release --list | grep -c 'not run'", "4"),
        ("release a", "0 a"),
        ("results", "a passed"),
        ("commit; git clone --quiet . tmp/clone; (cd tmp/clone && release)", "0 b c d"),
    ]);
}

#[test]
fn a_release_continues_after_a_failure_and_repeats_only_what_has_not_passed() {
    assert_steps(&[
        ("echo false >$DOES/a; echo 'exit 77' >$DOES/c; release", "1 a b c d"),
        ("results", "a FAILED b passed c not run d passed"),
        ("git worktree list | wc -l", "2"),
        ("rm $DOES/a; release", "77 a c"),
        ("rm $DOES/c; release", "0 c"),
        ("git worktree list | wc -l", "1"),
    ]);
}

#[test]
fn each_batch_tests_the_commit_from_an_empty_target() {
    assert_steps(&[
        (
            r#"mkdir target && echo uncommitted >src/lib.rs
            echo '[ ! -e target ] && mkdir target && [ ! -s src/lib.rs ] && [ -z "$CARGO_TARGET_DIR" ]' | tee $DOES/a >$DOES/c
            echo '[ -e target ]' >$DOES/b
            CARGO_TARGET_DIR=$PWD/target release"#,
            "0 a b c d",
        ),
        ("cat src/lib.rs", "uncommitted"),
    ]);
}

#[test]
fn only_a_clear_pass_of_the_current_commit_counts() {
    assert_steps(&[
        (r#"echo "cd '$PWD'; echo >>src/lib.rs; commit" >$DOES/b; release one"#, "77 a b"),
        ("rm $DOES/b; release", "0 a b c d"),
        (
            "sed -i '/^a/ { h; s/passed/FAILED/; G }; /^b/ s/passed/Passed/' ci/release-results.tsv; release",
            "0 a b",
        ),
    ]);
}

#[test]
fn a_stage_does_not_inherit_the_variables_that_change_tests() {
    let script = r#"echo '[ -z "$ONLY$SNAPSHOTS$CARGO_INCREMENTAL" ] && [ "$https_proxy $TEST_SEED $ADVISORY_DB" = "x 7 /db" ]' >$DOES/a
        ONLY=x SNAPSHOTS=overwrite CARGO_INCREMENTAL=1 https_proxy=x TEST_SEED=7 ADVISORY_DB=/db release a"#;
    assert_steps(&[(script, "0 a")]);
}

#[test]
fn a_fuzzers_finding_outlives_its_worktree() {
    assert_steps(&[
        (
            "echo 'mkdir -p target/fuzz/findings; echo input >target/fuzz/findings/crash; false' >$DOES/c; release c",
            "1 c",
        ),
        ("rm $DOES/c; release c", "0 c"),
        ("cat target/release-checks/*/findings/crash", "input"),
    ]);
}

#[test]
fn the_lanes_of_a_batch_run_side_by_side() {
    let script = r#"echo 'touch c; wait_for test -e d' >$DOES/c; echo 'touch d; wait_for test -e c' >$DOES/d
        release two"#;
    assert_steps(&[(script, "0 c d")]);
}

#[test]
fn an_interrupted_batch_continues_where_it_stopped() {
    for signal in ["TERM", "KILL"] {
        let interrupt = r#"echo 'echo $$ >$DOES/pid; exec sleep 600' >$DOES/b
            ci/release one >&2 & wait_for test -s $DOES/pid
            release two"#;
        let stop = format!("kill -{signal} $!; wait; wait_for test ! -e /proc/$(<$DOES/pid); results");
        assert_steps(&[
            (interrupt, "2"),
            (&stop, "a passed"),
            ("rm $DOES/b; release one", "0 b"),
            ("git worktree list | wc -l", "1"),
        ]);
    }
}

#[test]
fn a_batch_stops_at_its_time_limit() {
    assert_steps(&[
        ("echo 'exec sleep 600' >$DOES/a; BATCH_MINUTES=0.02 release one | cut -d' ' -f1", "77"),
        ("results", ""),
        ("rm $DOES/a; release one", "0 a b"),
    ]);
}

#[test]
fn an_unknown_batch_or_stage_lists_the_known_ones() {
    let script = format!(r#"{REPOSITORY} ci/release a three 2>&1; echo "exit code $?""#);
    assert_prints(&script, &["\"three\"", "one: a b\n", "two: c d\n", "exit code 2\n"]);
}

/// A misspelt name would leave a stage's result in place when its file changes.
#[test]
fn the_files_of_each_real_stage_exist() {
    let script = r#"cd "$0/.."
        for pattern in $(set -f; ci/release-stages | cut -f5 | xargs -n 1 | sed s/^tables:// | sort -u); do
            [ -e "$pattern" ] && echo found || echo "missing: $pattern"
        done | sort -u"#;
    let [output, log] = run_in_empty_directory(script);
    assert_eq!(output, "found\n", "{log}");
}
