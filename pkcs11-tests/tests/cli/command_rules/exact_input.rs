//! Data and file names are used byte for byte, and whatever is skipped in an input is named.

use super::{fixture, load_cases, seeded_rng, tree};
use crate::options::sandbox::shell_quote;
use pkcs11_tests::cli::assert_contains;
use std::collections::BTreeSet;

#[test]
fn odd_names_and_data_mean_themselves() {
    let mut rng = seeded_rng();
    let sandbox = fixture().copy();
    sandbox.output("strongroom key export site --out public.pem");
    let ends = [" ", "  ", "\t", "\n", "`", "\"", "*", "\\", "#", "\u{a0}"];
    let random = (0..6).map(|_| [rng.choose(&ends), rng.choose(&ends)]);
    for [before, after] in [[" ", ""], ["", " "], ["\"", "\""]].into_iter().chain(random) {
        // The file `data` has other contents.
        let name = shell_quote(&format!("{before}data{after}"));
        sandbox.output(&format!(
            "name={name}; printf %s \"$name\" >\"$name\"
            strongroom crypto sign site --data \"$name\" --signature-format der --out sig
            openssl dgst -sha256 -verify public.pem -signature sig \"$name\"
            strongroom crypto verify site \"$name\" sig
            {{ strongroom crypto sign site \"$name\" data
               sha256sum \"$name\" | strongroom crypto sign site --digests -
               sha256sum --tag \"$name\" | strongroom crypto sign site --digests -
            }} | strongroom crypto verify site --files-from -"
        ));
    }
}

#[test]
fn every_import_names_what_it_leaves_in_a_directory() {
    let importers: Vec<_> =
        tree().help.iter().filter(|(_, help)| help.contains("Files, or directories")).collect();
    assert!(importers.len() >= 5);
    for (command, _) in importers {
        let (file, options) = match command.rsplit(' ').next() {
            Some("secret") => ("secret.bin", "--key-type aes"),
            Some("pkcs12") => ("locked.p12", "--key-password-file other.pw"),
            _ => ("plain.crt", ""),
        };
        let run = fixture().copy().run(&format!(
            "mkdir -p d/below; for name in {file} id_ecdsa b.pk8; do cp {file} d/$name; done; strongroom {command} d {options}"
        ));
        assert!(run.succeeded, "{}", run.text());
        ["d/below", "d/id_ecdsa", "d/b.pk8"].iter().for_each(|name| assert_contains(&run.stderr, name));
    }
}

#[test]
fn a_further_pem_block_is_used_refused_or_named() {
    let cases = load_cases().into_iter().filter(|case| case.before.is_none() && case.prefix.is_empty());
    let more = [
        "certificate show site.pem",
        "certificate sign ca site.csr --ca-certificate ca.pem",
        "key wrap-for transport.pem plain.key --out new",
    ];
    let mut tried = 0;
    for line in BTreeSet::from_iter(cases.map(|case| case.line).chain(more.map(String::from))) {
        let is_pem =
            |word: &&str| [".pem", ".csr", ".crt", "plain.key"].iter().any(|end| word.ends_with(end));
        for file in line.split(' ').filter(is_pem).filter(|_| !line.contains("--print-unit")) {
            let plain = fixture().copy().run(&format!("strongroom {line}"));
            let longer = fixture().copy().run(&format!(
                "openssl req -x509 -newkey ed25519 -nodes -keyout /dev/null -subj /CN=more 2>/dev/null >>{file}; strongroom {line}"
            ));
            assert!(!plain.succeeded || plain.normalized() != longer.normalized(), "{line}: {file}");
            tried += usize::from(plain.succeeded);
        }
    }
    assert!(tried > 8, "{tried}");
}

#[test]
fn damaged_blocks_comments_and_requested_extensions_are_named() {
    for (script, skipped) in [
        ("{ cat plain.key; sed 1d plain.crt; } | strongroom key import /dev/stdin", "BEGIN line"),
        (
            "strongroom crypto sign site data ca.pem | sed '2s/^/#/' | strongroom crypto verify site --files-from -",
            "line 2",
        ),
        (
            "openssl req -new -key plain.key -subj /CN=a -addext basicConstraints=CA:true | strongroom certificate sign ca /dev/stdin",
            "basicConstraints",
        ),
    ] {
        let run = fixture().copy().run(script);
        assert!(run.succeeded && run.stderr.contains(skipped), "{}", run.text());
    }
}

#[test]
fn a_second_key_in_a_file_of_one_key_is_named() {
    let ssh_keys = "for name in a b; do ssh-keygen -q -t ed25519 -N '' -f $name; done";
    for (script, skipped) in [
        (
            "strongroom backup recovery-key generate --out new >/dev/null; cat recovery.key new >two
            strongroom backup verify backup --recovery-key two"
                .to_owned(),
            "all keys in the file but the first",
        ),
        (format!("{ssh_keys}; cat a b >two; strongroom approver show two"), "PEM block 2 of 2"),
        (
            format!("{ssh_keys}; cat a.pub ca.pem >two; strongroom approver add cy --public-key two"),
            "CERTIFICATE",
        ),
        (
            "cat plain.key plain.key >two
            first_line strongroom kms serve --address 127.0.0.1:0 --certificate plain.crt --private-key two"
                .to_owned(),
            "several private keys",
        ),
    ] {
        assert_contains(&fixture().copy().run(&script).text(), skipped);
    }
}
