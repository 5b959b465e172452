//! `audit reconcile` on files that are hard or impossible to search.

use super::reconcile::{reconcile, start_pipeline, summarize};
use super::serial_guard;
use pkcs11_tests::cli::{assert_contains, words};

/// Defines `pack OUTPUT COUNT`, which puts standard input into that many zip files within each other.
const PACK: &str = r#"pack() { python3 -c 'import io, sys, zipfile
data = sys.stdin.buffer.read()
for _ in range(int(sys.argv[2])):
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("inner", data + (b"" if data.startswith(b"PK") else bytes(1000)))
    data = packed.getvalue()
open(sys.argv[1], "wb").write(data)' "$@"; }"#;

#[test]
fn what_is_skipped_is_named_and_not_counted_as_searched() {
    let _guard = serial_guard();
    let vault = start_pipeline("");
    vault.run_shell(&format!(
        "{PACK}; mkdir odd; base64 dist/published.sig | pack four.zip 4; base64 dist/published.sig | pack odd/five.zip 5
         head -c 60 four.zip >odd/cut.zip; mkfifo odd/pipe; ln -s loop odd/loop; ln -s . odd/here
         ln -s /dev/zero odd/device; touch odd/empty; head -c 1000 /dev/urandom >odd/$'new\\nline'"
    ));
    let report = reconcile(&vault, "release.pem four.zip");
    assert_eq!((summarize(&report), &report["files"][0]["signatures"]), ("accounted-for".into(), &1.into()));

    vault.run_shell("{ echo '#!/bin/sh'; cat four.zip; } >executable.jar");
    assert_eq!(summarize(&reconcile(&vault, "release.pem executable.jar")), "accounted-for");
    assert_contains(
        &vault.expect_failure(1, &words("audit reconcile release.pem dist dsit")),
        "dsit does not exist",
    );

    let report = reconcile(&vault, "release.pem odd odd/empty");
    assert_eq!(
        (summarize(&report), &report["searched_files"]),
        ("cannot-tell unaccounted".into(), &3.into())
    );
    let mut skipped: Vec<_> = report["skipped"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|one| one["path"].as_str().expect("text"))
        .collect();
    skipped.sort_unstable();
    assert_eq!(skipped, ["odd/cut.zip", "odd/device", "odd/five.zip", "odd/loop", "odd/pipe"]);
    assert_contains(
        &vault.checked_output(&words("audit reconcile release.pem odd dist")),
        "odd/pipe: it is not a regular",
    );
}

#[test]
fn a_zip_bomb_ends_at_its_limit() {
    let _guard = serial_guard();
    let vault = start_pipeline("");
    vault.run_shell(
        r#"python3 -c 'import zipfile
with zipfile.ZipFile("bomb.zip", "w", zipfile.ZIP_DEFLATED) as archive:
    archive.writestr("empty", b"")
    archive.filelist *= 300_000
with zipfile.ZipFile("outer.zip", "w", zipfile.ZIP_DEFLATED) as archive:
    archive.write("bomb.zip")
    archive.writestr("late", open("dist/published.sig", "rb").read().hex() * 9)'"#,
    );
    let report = reconcile(&vault, "release.pem outer.zip");
    assert_eq!(summarize(&report), "cannot-tell unaccounted");
    assert_contains(report["skipped"][0]["reason"].as_str().expect("a reason"), "100 times the size");
}
