//! Two-person control: statements, approvers' keys and key files, OpenSSH's files, approvals in the audit log, dealings
//! and shares.
//!
//! What is accepted must survive a round trip, and nothing that was altered may verify, decrypt or open a key.

use crate::fixture::{APPROVERS, PASSWORD, key_approvers, scratch_directory};
use crate::{assert_printable, join_messages, split_messages};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use cryptoki_sys::*;
use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use strongroom_keyfile::ssh_signature::{public_line_of_private_key, unpack_signature};
use strongroom_model::Id;
use strongroom_model::approval::{
    APPROVALS_DETAIL, Act, Approval, ApproverKey, ApproverKeyFile, Named, PassphraseCost, SSH_NAMESPACE,
    STATEMENT_DETAIL, Statement, abridge_audit_detail, acts, audit_details, verify_audit_details,
};
use strongroom_model::object::closed::{self, Dealing, KeyApprovers, Share};
use strongroom_model::object::{Object, Value, text};

const STATEMENT: u8 = 0;
/// Two values of an act's argument.
const VALUES: u8 = 1;
/// A public line, a key file, or a file of OpenSSH.
const KEY_TEXT: u8 = 2;
/// A public key in its stored form, and the contents of an `SSH SIGNATURE` block.
const KEY_AND_SIGNATURE: u8 = 3;
/// The contents of an `OPENSSH PRIVATE KEY` block.
const SSH_PRIVATE_KEY: u8 = 4;
/// The two details of an audit entry.
const AUDIT_DETAILS: u8 = 5;
const DEALING: u8 = 6;
const SHARE: u8 = 7;
/// The stored form of a closed key.
const CLOSED_KEY: u8 = 8;

const CHEAP: PassphraseCost = PassphraseCost { memory_kib: 8, passes: 1 };
const KEY_VALUE: [u8; 32] = [0x5a; 32];

pub fn run(input: &[u8]) {
    let Some((&layer, input)) = input.split_first() else { return };
    let lossy = String::from_utf8_lossy;
    match (layer, &split_messages(input)[..]) {
        (STATEMENT, _) => check_statement(&lossy(input)),
        (VALUES, [one, other]) => check_values(&lossy(one), &lossy(other)),
        (KEY_TEXT, _) => check_key_text(input),
        (KEY_AND_SIGNATURE, [key, signature]) => _ = check_signature(key, signature),
        (SSH_PRIVATE_KEY, _) => check_key_text(&armor("OPENSSH PRIVATE KEY", input)),
        (AUDIT_DETAILS, [statement, approvals]) => check_audit_details(&lossy(statement), &lossy(approvals)),
        (DEALING, _) => _ = Dealing::decode(input).map(|dealing| decrypt_shares(&dealing)),
        (SHARE, _) => _ = Share::decode(input).map(|share| check_share(&share)),
        (CLOSED_KEY, _) => _ = Object::decode(input).map(|key| open_key(&key)),
        _ => {}
    }
}

pub(crate) fn sample_statement(act: Act) -> Statement {
    Statement {
        act,
        token: Named::new("fuzz", Id([1; 16])),
        host: Named::new("hsm-a", Id([2; 16])),
        requester: Some(Named::new("so", Id([3; 16]))),
        expires: 1_800_000_000,
        nonce: Id([4; 16]),
        authority: [5; 32],
    }
}

/// The only statement that the approvers of the seeds have signed.
fn signed_statement() -> Statement {
    sample_statement(Act::new(&acts::USER_RENAME).with("user", "bob").with("new name", "robert"))
}

fn check_statement(text: &str) {
    if let Ok(statement) = Statement::parse(text) {
        assert_eq!((statement.text().as_str(), statement.validate()), (text, Ok(())));
        assert_printable(text);
    }
}

/// Any value must give a valid statement, and different values different ones.
fn check_values(one: &str, other: &str) {
    let text = |value: &str| {
        let named = Named::new(value, Id([6; 16]));
        let act = Act::new(&acts::USER_RENAME).with_named("user", &named).with("new name", value);
        let statement = Statement { requester: Some(named), ..sample_statement(act) };
        assert_eq!(statement.validate(), Ok(()), "{value:?}");
        statement.text()
    };
    assert_eq!(text(one) == text(other), one == other);
}

fn check_key(key: &ApproverKey) {
    assert_eq!(key.to_string().parse().as_ref(), Ok(key));
    assert_eq!(ApproverKey::from_bytes(&key.to_bytes()).as_ref(), Ok(key));
    assert_printable(&key.to_string());
}

fn check_key_text(bytes: &[u8]) {
    let text = strongroom_base::text::text(bytes).unwrap_or_default();
    let lines = [Some(text.clone()), public_line_of_private_key(bytes)];
    lines.iter().flatten().filter_map(|line| line.parse().ok()).for_each(|key| check_key(&key));
    let _ = unpack_signature(bytes);
    let Ok(file) = ApproverKeyFile::parse(&text) else { return };
    assert!(ApproverKeyFile::is_key_file(&text));
    assert_eq!(ApproverKeyFile::parse(&file.to_string()).as_ref(), Ok(&file));
    // A file may ask for gigabytes, which the approver who unlocks it is meant to wait for.
    if file.to_string().contains(&format!(" m={} t={} ", CHEAP.memory_kib, CHEAP.passes))
        && file.decrypt(PASSWORD).is_ok()
    {
        assert_eq!(file.public(), APPROVERS[0].public(), "an altered key file was decrypted");
    }
}

/// Returns whether the signature is valid.
fn check_signature(stored_key: &[u8], envelope: &[u8]) -> bool {
    let signature = unpack_signature(&armor("SSH SIGNATURE", envelope)).unwrap_or(envelope.to_vec());
    let Ok(key) = ApproverKey::from_bytes(stored_key) else { return false };
    assert_eq!(key.to_bytes(), stored_key, "a key has two stored forms, and so two fingerprints");
    check_key(&key);
    let (approval, statement) = (Approval { key, signature }, signed_statement());
    let is_valid = approval.verify(&statement).is_ok();
    let holds_for_another = || approval.verify(&Statement { nonce: Id([9; 16]), ..statement }).is_ok();
    assert!(!(is_valid && holds_for_another()), "a signature approves two statements");
    is_valid
}

fn check_audit_details(statement: &str, approvals: &str) {
    let details = [(STATEMENT_DETAIL, statement), (APPROVALS_DETAIL, approvals)];
    details.iter().for_each(|(name, value)| drop(abridge_audit_detail(name, value)));
    match verify_audit_details(&BTreeMap::from(details.map(|(name, value)| (name.into(), value.into())))) {
        Ok(count) => assert!(statement == signed_statement().text() && count <= 2, "a forged approval"),
        Err(fault) => assert_printable(&fault),
    }
}

fn check_share(share: &Share) {
    assert_eq!(Share::decode(&share.encode()).unwrap().encode(), share.encode());
}

fn decrypt_shares(dealing: &Dealing) -> Vec<Share> {
    assert_eq!(Dealing::decode(&dealing.encode()).as_ref(), Ok(dealing));
    let shares: Vec<_> = APPROVERS[..2].iter().filter_map(|one| dealing.decrypt_share(one).ok()).collect();
    let is_genuine = dealing.summary.label == "closed" && dealing.approvers == key_approvers();
    assert!(shares.is_empty() || is_genuine, "a share was passed off as that of another key");
    shares
}

/// Returns whether the key opens. If it does, it must have its value and no new use.
fn open_key(key: &Object) -> bool {
    let _ = KeyApprovers::of(key);
    let shares = Dealing::of(key).map(|dealing| decrypt_shares(&dealing)).unwrap_or_default();
    let Ok(open) = closed::reconstruct(key, &shares) else { return false };
    assert_eq!((open.material_for_test(CKA_VALUE), open.key_type()), (&KEY_VALUE[..], Some(CKK_AES)));
    let forbidden = [CKA_DECRYPT, CKA_WRAP, CKA_DERIVE, CKA_EXTRACTABLE];
    assert!(open.flag(CKA_SENSITIVE) && !forbidden.iter().any(|kind| open.flag(*kind)));
    true
}

fn armor(label: &str, contents: &[u8]) -> Vec<u8> {
    let base64 = STANDARD.encode(contents);
    let lines = base64.as_bytes().chunks(70).collect::<Vec<_>>().join(&b'\n');
    [format!("-----BEGIN {label}-----\n").into(), lines, format!("\n-----END {label}-----\n").into()].concat()
}

fn unarmor(file: &[u8]) -> Vec<u8> {
    let lines = str::from_utf8(file).unwrap().lines().filter(|line| !line.starts_with('-'));
    STANDARD.decode(lines.collect::<String>()).unwrap()
}

pub fn seeds() -> Vec<Vec<u8>> {
    let statement = signed_statement();
    let approvals = [0, 1].map(|index| APPROVERS[index].sign(&statement).unwrap());
    let details = audit_details(&statement, approvals.iter().map(|approval| ("anna", approval)));
    let file = ApproverKeyFile::encrypt(&APPROVERS[0], PASSWORD, CHEAP).unwrap();
    let mut seeds = vec![
        join_messages(VALUES, &[b"a\\u{a}b ".to_vec(), "a\nb\u{202e}".repeat(60).into()]),
        join_messages(KEY_TEXT, &[file.to_string().into()]),
        join_messages(KEY_TEXT, &[file.public().to_string().into()]),
        join_messages(KEY_AND_SIGNATURE, &[approvals[0].key.to_bytes(), approvals[0].signature.clone()]),
        join_messages(AUDIT_DETAILS, &details.map(|(_, value)| value.into())),
    ];
    for kind in acts::all() {
        let act = kind.arguments.iter().fold(Act::new(kind), |act, name| act.with(name, "a value"));
        seeds.push(join_messages(STATEMENT, &[sample_statement(act).text().into()]));
    }
    [seeds, closed_key_seeds(), ssh_seeds()].concat()
}

fn closed_key_seeds() -> Vec<Vec<u8>> {
    let open = Object::new(vec![
        (CKA_CLASS, Value::Ulong(CKO_SECRET_KEY)),
        (CKA_KEY_TYPE, Value::Ulong(CKK_AES)),
        (CKA_ENCRYPT, Value::Bool(true)),
        (CKA_DECRYPT, Value::Bool(false)),
        (CKA_VALUE, Value::Secret(KEY_VALUE[..].into())),
        text(CKA_LABEL, "closed"),
    ]);
    // Decoding moves the value among the key material.
    let open = Object::decode(&open.encode()).unwrap();
    let key = closed::close(&open, key_approvers()).unwrap();
    assert!(open_key(&key));
    let dealing = Dealing::of(&key).unwrap();
    vec![
        join_messages(CLOSED_KEY, &[key.encode().to_vec()]),
        join_messages(DEALING, &[dealing.encode()]),
        join_messages(SHARE, &[decrypt_shares(&dealing)[0].encode().to_vec()]),
    ]
}

/// Has `ssh-keygen` make a key of each kind, and sign the statement with it.
fn ssh_seeds() -> Vec<Vec<u8>> {
    let directory = scratch_directory();
    let ssh_keygen = |arguments: &[&str]| {
        let mut command = Command::new("ssh-keygen");
        let output =
            command.args(arguments).current_dir(&directory).env_remove("SSH_AUTH_SOCK").output().unwrap();
        assert!(output.status.success(), "ssh-keygen: {}", String::from_utf8_lossy(&output.stderr));
    };
    let mut seeds = Vec::new();
    for (kind, bits) in
        [("ed25519", "256"), ("ecdsa", "256"), ("ecdsa", "384"), ("ecdsa", "521"), ("rsa", "2048")]
    {
        let name = format!("{kind}-{bits}");
        let statement = format!("{name}.txt");
        fs::write(directory.join(&statement), signed_statement().text()).unwrap();
        ssh_keygen(&["-t", kind, "-b", bits, "-N", "", "-C", "fuzz", "-f", &name]);
        ssh_keygen(&["-Y", "sign", "-n", SSH_NAMESPACE, "-f", &name, &statement]);
        let [private, public, signature] = ["", ".pub", ".txt.sig"]
            .map(|suffix| fs::read(directory.join(format!("{name}{suffix}"))).unwrap());
        let key = str::from_utf8(&public).unwrap().parse::<ApproverKey>().unwrap().to_bytes();
        assert!(check_signature(&key, &unarmor(&signature)));
        seeds.push(join_messages(KEY_AND_SIGNATURE, &[key, unarmor(&signature)]));
        seeds.push(join_messages(SSH_PRIVATE_KEY, &[unarmor(&private)]));
        seeds.extend([private, public, signature].map(|file| join_messages(KEY_TEXT, &[file])));
    }
    seeds
}
