//! No output replaces an input that cannot be made from it again, and a replaced file gains no reader.

use super::{Case, cases_with, fixture, tree};
use pkcs11_tests::cli::assert_contains;
use regex::Regex;
use std::collections::BTreeSet;

/// Returns the case's command, which writes to `file` and overwrites it if it can.
fn writing_to(case: &Case, file: &str) -> String {
    let line = Regex::new(r" --out \S+").expect("pattern").replace(&case.line, "");
    let force = if tree().runnable[&case.command()].contains("--force") { "--force" } else { "" };
    format!("{} strongroom {line} --out {file} {force}", case.prefix)
}

#[test]
fn no_command_destroys_a_file_that_it_reads() {
    let mut tried = BTreeSet::new();
    for (case, sandbox) in cases_with("--out") {
        let command = writing_to(&case, "link") + " --password-file user.pw";
        let words =
            command.split(' ').filter(|word| word.chars().all(|c| c.is_ascii_alphanumeric() || c == '.'));
        let files = sandbox.output(&format!(
            "for word in {}; do [ ! -f $word ] || echo $word; done",
            Vec::from_iter(words).join(" ")
        ));
        for file in files.lines().filter(|file| tried.insert((case.command(), file.to_string()))) {
            let run = sandbox
                .copy()
                .run(&format!("cp {file} before; ln -s {file} link; {command}; cmp {file} before"));
            let works_in_place =
                ["crypto encrypt", "crypto decrypt"].contains(&&*case.command()) && file != "user.pw";
            assert_eq!(run.succeeded, !works_in_place, "{command}, over {file}: {}", run.text());
        }
    }
    assert!(tried.len() > 20, "{tried:?}");
}

#[test]
fn a_document_survives_however_it_is_named() {
    for line in [
        "--out data <data",
        "ca.pem ./data --out data",
        "--files-from <(ls ca.pem data) --out data",
        "--digests <(sha256sum data) --out data",
    ] {
        let sandbox = fixture().copy();
        let run = sandbox.run(&format!("strongroom crypto sign site {line}"));
        assert!(!run.succeeded && sandbox.output("cat data") == "data", "{line}");
        assert_contains(&run.stderr, "input");
    }
}

#[test]
fn only_a_complete_result_replaces_its_list() {
    fixture().copy().output(
        "printf 'data\nabsent\n' | tee list >before
        strongroom crypto sign site --files-from list --out list && exit 1
        cmp list before; touch absent
        strongroom crypto sign site --files-from list --out list; strongroom crypto verify site --files-from list",
    );
}

#[test]
fn a_replaced_file_keeps_its_access_control_list() {
    let mut replaced = BTreeSet::new();
    let others = [(
        "cp ann.key d/out".to_owned(),
        "strongroom approver change-passphrase d/out --approver-passphrase-file passphrase --new-passphrase-file passphrase".to_owned(),
        fixture().copy(),
    )];
    let cases = cases_with("--out")
        .map(|(case, sandbox)| ("echo old >d/out".to_owned(), writing_to(&case, "d/out"), sandbox));
    for (create, command, sandbox) in cases.chain(others) {
        for grant in ["chmod 600 d/out; setfacl -m u:1001:r d/out", "chmod 640 d/out; setfacl -dm u:1002:r d"]
        {
            let before = sandbox
                .output(&format!("rm -rf d; mkdir d; {create}; {grant}; cp d/out before; getfacl -n d/out"));
            if !sandbox.run(&format!("{command}; cmp d/out before")).succeeded {
                replaced.insert(command.clone());
            }
            assert_eq!(sandbox.output("getfacl -n d/out"), before, "{command}");
        }
    }
    assert!(replaced.len() > 10, "{replaced:?}");
}

#[test]
fn appending_loses_nothing_and_an_emptied_input_fails() {
    fixture().copy().output(
        "strongroom crypto sign site data >>data; strongroom crypto sign site ca.pem site.pem --out /dev/stdout >>data
        test $(head -c 4 data)$(wc -l <data) = data3; ! strongroom crypto encrypt aes data >data",
    );
}

#[test]
fn standard_output_does_not_write_into_the_input() {
    for redirection in ["1<>", ">>", "--json 1<>"] {
        fixture().copy().output(&format!(
            "cp data before; if strongroom crypto encrypt aes data --out /dev/stdout {redirection}data 2>error; then exit 1; fi
            cmp before data; grep 'leads to the input' error"
        ));
    }
}

#[test]
fn a_result_in_the_file_behind_standard_output_is_whole_and_private() {
    for format in ["", "--json"] {
        fixture().copy().output(&format!(
            "umask 022; strongroom crypto encrypt aes data --out /dev/stdout {format} >sealed
            for _ in 1 2; do strongroom crypto decrypt aes sealed --out /dev/stdout {format}; cat ca.pem; done >plain
            cat data ca.pem data ca.pem | cmp - plain; test $(stat -c %a plain) = 600"
        ));
    }
}

#[test]
fn a_json_batch_on_standard_output_ends_with_its_report() {
    fixture().copy().output(
        "strongroom --json crypto sign site data ca.pem --out /dev/stdout | grep '.signatures.:2'
        if strongroom --json crypto sign site no such --out /dev/stdout >>data; then exit 1; fi
        grep -a '2 of 2 files' data",
    );
}
