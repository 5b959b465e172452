//! Tests of statements, keys, key files and audit details. `cli::approver_keys` tests signatures of a real `ssh-keygen`.

use super::*;
use crate::Id;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use proptest::prelude::*;
use std::collections::BTreeMap;
use strongroom_base::error::Error;
use strongroom_base::format::hex;
use strongroom_crypto::{Secret, hpke};

const CHEAP: PassphraseCost = PassphraseCost { memory_kib: 8, passes: 1 };

fn approver(seed: u8) -> ApproverSecret {
    ApproverSecret::from_seed(Secret::from(&[seed; 32][..])).unwrap()
}

fn statement_for(act: Act) -> Statement {
    Statement {
        act,
        token: Named::new("production", Id([1; 16])),
        host: Named::new("hsm-a", Id([2; 16])),
        requester: Some(Named::new("admin", Id([3; 16]))),
        expires: 1_800_000_000,
        nonce: Id([4; 16]),
        authority: [5; 32],
    }
}

fn rename_to(name: &str) -> Statement {
    let user = Named::new("bob", Id([6; 16]));
    statement_for(Act::new(&acts::USER_RENAME).with("new name", name).with_named("user", &user))
}

fn ssh_line(strings: &[&[u8]]) -> String {
    let blob: Vec<u8> =
        strings.iter().flat_map(|one| [&(one.len() as u32).to_be_bytes(), *one].concat()).collect();
    format!("{} {}", String::from_utf8_lossy(strings[0]), STANDARD.encode(blob))
}

/// The signing key of a key file, as an SSH key.
fn as_ssh_key(secret: &ApproverSecret) -> ApproverKey {
    ssh_line(&[b"ssh-ed25519", &secret.public().to_bytes()[1..33]]).parse().unwrap()
}

#[test]
fn statement_has_its_specified_text() {
    let expected = "strongroom approval 1\n\
        Rename a user\n\
        act: user-rename\n    \
            user: bob (06060606-0606-0606-0606-060606060606)\n    \
            new name: robert\n\
        token: production (01010101-0101-0101-0101-010101010101)\n\
        host: hsm-a (02020202-0202-0202-0202-020202020202)\n\
        requested by: admin (03030303-0303-0303-0303-030303030303)\n\
        expires: 2027-01-15T08:00:00Z\n\
        request: 04040404-0404-0404-0404-040404040404\n\
        authority: 0505050505050505050505050505050505050505050505050505050505050505\n";
    assert_eq!(rename_to("robert").text(), expected);
    assert_eq!(Statement::parse(expected), Ok(rename_to("robert")));
}

#[test]
fn every_row_of_the_table_gives_a_valid_statement() {
    for kind in acts::all() {
        let act = kind.arguments.iter().fold(Act::new(kind), |act, name| act.with_each(name, ["", "a: b"]));
        let statement = Statement { requester: None, ..statement_for(act) };
        assert_eq!(statement.validate(), Ok(()), "{}", kind.name);
    }
    assert!(Statement { expires: u64::MAX, ..rename_to("robert") }.validate().is_err());
}

#[test]
fn host_cannot_choose_the_words() {
    let text = rename_to("robert").text();
    for (original, altered) in [
        ("Rename a user", "Do nothing"),
        ("user-rename", "user-promote"),
        ("new name:", "nickname:"),
        ("robert", "robert\u{1b}[2K"),
        ("robert", "rob\u{202e}ert"),
        ("robert", "robert      host: other"),
        ("robert", &"r".repeat(600)),
        ("robert\n", "robert\r\n"),
        ("host:", "host: other (02020202-0202-0202-0202-020202020202)\nhost:"),
        ("    user:", "    new name: first\n    user:"),
        ("approval 1", "approval 2"),
    ] {
        assert!(Statement::parse(&text.replacen(original, altered, 1)).is_err(), "{altered:?}");
    }
}

#[test]
fn values_that_look_alike_stay_different() {
    let long = |middle: &str| format!("{0}{middle}{0}", "x".repeat(400));
    let abbreviated = rename_to(&long("1")).act.value("new name").unwrap().to_owned();
    let values =
        ["a\nb", r"a\u{a}b", "a b", "a  b", "a\u{a0}b", "a b ", &long("1"), &long("2"), &abbreviated];
    let texts: std::collections::BTreeSet<String> =
        values.iter().map(|value| rename_to(value).text()).collect();
    assert_eq!(texts.len(), values.len());
    values.iter().for_each(|value| rename_to(value).validate().unwrap());
}

#[test]
fn approval_holds_for_one_statement_only() {
    let (statement, other) = (rename_to("robert"), Named::new("other", Id([9; 16])));
    let approval = approver(1).sign(&statement).unwrap();
    assert_eq!(approval.verify(&statement), Ok(()));
    for altered in [
        rename_to("roberta"),
        Statement { token: other.clone(), ..statement.clone() },
        Statement { host: other, ..statement.clone() },
        Statement { requester: None, ..statement.clone() },
        Statement { expires: statement.expires + 1, ..statement.clone() },
        Statement { nonce: Id([9; 16]), ..statement.clone() },
        Statement { authority: [9; 32], ..statement.clone() },
    ] {
        assert_eq!(approval.verify(&altered), Err(Error::SignatureInvalid), "{}", altered.text());
    }
    for key in [approver(2).public().clone(), as_ssh_key(&approver(1))] {
        assert!(Approval { key, ..approval.clone() }.verify(&statement).is_err());
    }
}

/// The values were computed from docs/specification/file-format.md, with Python's `hmac` and OpenSSL.
#[test]
fn seed_gives_the_specified_keys() {
    let line = "strongroom-approver-251119380d16e9e081e1d7e38a1de4789e2c4482278c5757c49f5cd02ea1f8b7\
        c6661db365ce11be8d577ee433e0c9d23543dd1884e162ee8d435e03051a2a119f2a308b";
    assert_eq!(approver(1).public().to_string(), line);
    let factor = "2c582457fdf5fe84190be51830382e196329e5847ddd71f0e886ca82131bc31e";
    assert_eq!(hex(&approver(1).second_factor(&[2; 16])), factor);
}

#[test]
fn mistyped_public_line_is_refused() {
    let key = approver(1).public().clone();
    let line = key.to_string();
    assert_eq!((line.parse(), ApproverKey::from_bytes(&key.to_bytes())), (Ok(key.clone()), Ok(key)));
    for position in 0..line.len() {
        let mut wrong = line.clone().into_bytes();
        wrong[position] = if wrong[position] == b'0' { b'1' } else { b'0' };
        assert!(String::from_utf8(wrong).unwrap().parse::<ApproverKey>().is_err(), "{position}");
    }
}

#[test]
fn keys_that_anybody_could_use_are_refused() {
    let bytes = approver(1).public().to_bytes();
    for half in [1..33, 33..65] {
        let mut weak = bytes.clone();
        weak[half].fill(0);
        assert!(ApproverKey::from_bytes(&weak).is_err());
    }
    let rsa = |exponent: &[u8], length: usize| {
        ssh_line(&[b"ssh-rsa", exponent, &[&[0][..], &vec![0xc1; length]].concat()]).parse::<ApproverKey>()
    };
    assert!(rsa(&[1, 0, 1], 256).is_ok());
    assert!(rsa(&[1, 0, 1], 255).unwrap_err().contains("2048"));
    assert!(rsa(&[1], 256).is_err());
    assert!(rsa(&[0, 1, 0, 1], 256).is_err(), "a second encoding of the same key");
    assert!(rsa(&[3], 256).unwrap().overlaps(&rsa(&[1, 0, 1], 256).unwrap()));
    assert!("sk-ssh-ed25519@openssh.com AAAA".parse::<ApproverKey>().unwrap_err().contains("FIDO2"));
}

#[test]
fn keys_with_a_common_half_overlap() {
    let (alice, bob) = (approver(1), approver(2));
    let mixed = [&alice.public().to_bytes()[..33], &bob.public().to_bytes()[33..]].concat();
    let mixed = ApproverKey::from_bytes(&mixed).unwrap();
    assert!(mixed.overlaps(alice.public()) && mixed.overlaps(bob.public()));
    assert!(as_ssh_key(&alice).overlaps(alice.public()));
    assert!(!alice.public().overlaps(bob.public()) && !as_ssh_key(&alice).overlaps(&as_ssh_key(&bob)));
}

/// Threat model, "Two-person control": a host at which the user logs in
#[test]
fn secrets_belong_to_one_approver() {
    let (alice, bob) = (approver(1), approver(2));
    let sealed = hpke::seal(alice.public().encryption_key().unwrap(), b"info", b"aad", b"share").unwrap();
    assert_eq!(alice.decrypt(b"info", b"aad", &sealed).unwrap()[..], b"share"[..]);
    assert!(bob.decrypt(b"info", b"aad", &sealed).is_err());
    assert_ne!(alice.second_factor(b"one"), alice.second_factor(b"two"));
    assert_ne!(alice.second_factor(b"one"), bob.second_factor(b"one"));
}

#[test]
fn key_file_opens_only_unaltered_and_with_its_passphrase() {
    let text = ApproverKeyFile::encrypt(&approver(1), b"passphrase", CHEAP).unwrap().to_string();
    let open = |text: &str, passphrase: &[u8]| ApproverKeyFile::parse(text).ok()?.decrypt(passphrase).ok();
    assert_eq!(open(&text.replace('\n', "\r\n"), b"passphrase").unwrap().public(), approver(1).public());
    assert!(open(&text, b"passphrasf").is_none());
    let foreign = text.replace(&approver(1).public().to_string(), &approver(2).public().to_string());
    for altered in [foreign, text.replace("m=8 ", "m=9 "), text[..text.len() - 3].to_owned()] {
        assert!(open(&altered, b"passphrase").is_none(), "{altered}");
    }
    assert!(ApproverKeyFile::parse(&text.replace("m=8 ", "m=4194305 ")).is_err());
    assert!(ApproverKeyFile::parse(&text.replace("key 1", "key 2")).unwrap_err().contains("newer"));
}

fn details_signed_by(seeds: &[u8]) -> BTreeMap<String, String> {
    let statement = rename_to("robert");
    let approvals: Vec<Approval> =
        seeds.iter().map(|seed| approver(*seed).sign(&statement).unwrap()).collect();
    let details = audit_details(&statement, ["alice", "bob"].into_iter().zip(&approvals));
    details.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

#[test]
fn audit_details_prove_who_signed_what() {
    let mut details = details_signed_by(&[1, 2]);
    assert_eq!(verify_audit_details(&details), Ok(2));
    assert!(verify_audit_details(&details_signed_by(&[1, 1])).unwrap_err().contains("twice"));
    assert!(verify_audit_details(&details_signed_by(&[])).unwrap_err().contains("no approvals"));
    details.insert(STATEMENT_DETAIL.to_owned(), rename_to("mallory").text());
    assert!(verify_audit_details(&details).unwrap_err().contains("the signature of alice"));
    details.remove(STATEMENT_DETAIL);
    assert!(verify_audit_details(&details).unwrap_err().contains("missing"));
}

#[test]
fn an_audit_log_shows_approvals_that_were_used_twice() {
    use crate::audit::chain::ChainVerifier;
    use crate::audit::{AuditEntry, AuditTip, Event};
    let mut chain = ChainVerifier::for_complete_log(String::new(), None);
    let mut tip = AuditTip::default();
    for sequence in 1..=2 {
        let previous = strongroom_base::format::hex(&tip.hash);
        let event = Event::ApprovalUsed.name().into();
        let entry = AuditEntry {
            sequence,
            previous,
            event,
            details: details_signed_by(&[1, 2]),
            ..AuditEntry::default()
        };
        let line = entry.to_json_line().unwrap();
        tip = tip.advance(&line);
        chain.verify_line(&line);
    }
    let report = chain.finish(Some(tip));
    assert_eq!((report.approved_acts, report.faults.len()), (1, 0));
    assert_eq!(report.reused_approvals, ["entry 2 uses the approvals that entry 1 has spent"]);
}

/// Overwrites, inserts or removes one byte.
fn mutate(original: &[u8], (at, byte, how): (prop::sample::Index, u8, u8)) -> Vec<u8> {
    let (mut bytes, at) = (original.to_vec(), at.index(original.len()));
    match how % 3 {
        0 => bytes[at] = byte,
        1 => bytes.insert(at, byte),
        _ => drop(bytes.remove(at)),
    }
    bytes
}

#[test]
fn any_value_gives_a_statement_that_parses() {
    proptest!(|(value in "(?s).{0,20}|[ \\\\\n():a]{0,700}")| {
        let statement = Statement { token: Named::new(&value, Id::NONE), ..rename_to(&value) };
        prop_assert_eq!(statement.validate(), Ok(()));
    });
}

#[test]
fn parsers_accept_only_canonical_input() {
    let statement = rename_to("robert").text();
    let keys = [approver(1).public().to_bytes(), as_ssh_key(&approver(1)).to_bytes()];
    let file = ApproverKeyFile::encrypt(&approver(1), b"passphrase", CHEAP).unwrap().to_string();
    let details = details_signed_by(&[1]);
    proptest!(|(mutation: (prop::sample::Index, u8, u8))| {
        let mutate_text = |text: &str| String::from_utf8_lossy(&mutate(text.as_bytes(), mutation)).into_owned();
        if let Ok(parsed) = Statement::parse(&mutate_text(&statement)) {
            prop_assert_eq!(parsed.text(), mutate_text(&statement));
        }
        for bytes in keys.iter().map(|key| mutate(key, mutation)) {
            if let Ok(key) = ApproverKey::from_bytes(&bytes) {
                prop_assert_eq!(key.to_string().parse::<ApproverKey>().map(|key| key.to_bytes()), Ok(bytes));
            }
        }
        if let Ok(parsed) = ApproverKeyFile::parse(&mutate_text(&file)) {
            prop_assert_eq!(parsed.public().to_bytes(), &keys[0][..]);
        }
        let mut altered = details.clone();
        altered.insert(STATEMENT_DETAIL.to_owned(), mutate_text(&statement));
        prop_assert_eq!(verify_audit_details(&altered).is_ok(), altered == details);
    });
}
