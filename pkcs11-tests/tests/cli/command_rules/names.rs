//! A name means one key, a command names what it leaves of a key, and messages repeat a name as it is.

use super::{Sandbox, cases_with, fixture, load_cases, seeded_rng};
use crate::options::sandbox::shell_quote;
use pkcs11_tests::cli::assert_contains;
use serde_json::Value;

#[test]
fn a_name_verifies_what_it_signs_or_is_refused() {
    let mut rng = seeded_rng();
    let mut verified = 0;
    for _ in 0..4 {
        let sandbox = fixture().copy();
        sandbox.output("for name in x y; do strongroom key create $name; done");
        let mut history = String::new();
        let (mut signing, mut free) = (vec!["x", "y"], vec!["z"]);
        for _ in 0..10 {
            // People rename a key that signs to a name that does not.
            let [name, other] = [&signing, &free]
                .map(|names| names.get(rng.next_below(names.len().max(1))).copied().unwrap_or("z"));
            let step = match rng.next_below(8) {
                0..4 => format!("set-attribute {name} --name label --value {other}"),
                4 => format!("set-attribute {name} --class public --name label --value {other}"),
                5 => format!("rotate {name} --retire-now"),
                6 => format!("delete {name} --yes"),
                _ => format!("create {other} --skip-existing"),
            };
            history += &format!("{step}\n");
            if !sandbox.run(&format!("strongroom key {step}")).succeeded {
                continue;
            }
            (signing, free) = (Vec::new(), Vec::new());
            for name in ["x", "y", "z"] {
                if !sandbox
                    .run(&format!("strongroom crypto sign {name} data --signature-format der --out sig"))
                    .succeeded
                {
                    free.push(name);
                    continue;
                }
                signing.push(name);
                let run = sandbox.run(&format!("strongroom crypto verify {name} data sig"));
                let is_refused =
                    ["are named", "two different keys"].iter().any(|words| run.stderr.contains(words));
                assert!(run.succeeded || is_refused, "{history}{name}: {}", run.text());
                if run.succeeded {
                    verified += 1;
                    sandbox.output(&format!(
                        "openssl dgst -sha256 -verify <(strongroom key export {name}) -signature sig data"
                    ));
                }
            }
        }
    }
    assert!(verified > 0);
}

#[test]
fn nothing_is_encrypted_for_a_key_that_was_put_aside() {
    let sandbox = fixture().copy();
    sandbox.output("strongroom key set-attribute rsa --name label --value old; strongroom key set-attribute site --name label --value rsa");
    for line in [
        "crypto encrypt rsa data",
        "crypto encrypt --key-label rsa --data x",
        "key wrap rsa-aes --payload payload --wrapping rsa",
    ] {
        let run = sandbox.run(&format!("strongroom {line}"));
        assert!(!run.succeeded, "{line}");
        assert_contains(&run.stderr, "two different keys");
    }
    sandbox.output("strongroom crypto encrypt old data | strongroom crypto decrypt old | cmp - data");
}

/// Returns the row of each half of each version of the key `versioned`, with all that its owner can see of it.
fn describe_parts(sandbox: &Sandbox) -> Vec<Value> {
    let list = sandbox.json("key list versioned");
    let describe = |row: &Value| sandbox.json(&format!("key info {} --class {}", row["id"], row["class"]));
    list["keys"].as_array().expect("rows").iter().map(describe).collect()
}

#[test]
fn a_command_names_the_versions_and_halves_that_it_leaves() {
    let mut named = 0;
    for (case, start) in cases_with("--only") {
        let before = describe_parts(&start);
        for only in ["", "--only"] {
            let sandbox = start.copy();
            let line = format!("strongroom {} {only}", case.line.replace(" site", " versioned"));
            let text = sandbox.run(&line).text();
            let after = describe_parts(&sandbox);
            // Everybody may use a public key already.
            let concerns_public = !["share", "resume", "--name sign"].iter().any(|word| line.contains(word));
            for left in before.iter().filter(|part| after != before && after.contains(part)) {
                let field = match (left["label"] == "versioned", left["class"] == "public") {
                    (false, false) => "label",
                    (true, true) if concerns_public => "id",
                    _ => continue,
                };
                assert!(text.contains(left[field].as_str().expect("text")), "{line} leaves {left}:\n{text}");
                named += 1;
            }
        }
    }
    assert!(named > 15, "{named}");
}

#[test]
fn a_label_that_looks_like_a_command_stays_as_it_is() {
    let label = " a `serve status` `strongroom quorum list` b ";
    let quoted = shell_quote(label);
    let start = fixture().copy();
    assert_contains(&start.output(&format!("strongroom key create {quoted} --id 77")), label);
    start.output("strongroom key rotate 0x77 --retire-now");
    let mut repeated = 0;
    let lines = load_cases().into_iter().filter(|case| case.before.is_none()).map(|case| case.line + " ");
    for line in std::collections::BTreeSet::from_iter(lines) {
        let Some(key) = [" site ", " versioned ", " aes "].into_iter().find(|key| line.contains(key)) else {
            continue;
        };
        for name in [&quoted, "0x77"] {
            let text = start
                .copy()
                .run(&format!("strongroom --slot 0 {}", line.replace(key, &format!(" {name} "))))
                .text();
            assert!(
                !["host status", "approval list", "0 quorum"].iter().any(|edit| text.contains(edit)),
                "{line}: {text}"
            );
            repeated += usize::from(text.contains(label));
        }
    }
    assert!(repeated > 20, "{repeated}");
}

#[test]
fn a_certificate_that_has_the_name_of_another_key_causes_a_warning() {
    let text = fixture().copy().output(
        "for class in private public; do strongroom key set-attribute ca --class $class --name label --value old; done
        strongroom key create ca; strongroom certificate export ca 2>&1",
    );
    assert_contains(&text, "not for the key ca");
}
