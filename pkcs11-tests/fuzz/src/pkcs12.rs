//! PKCS#12 files, BER, and the other key files that `strongroom key import` detects.
//!
//! An input is a whole file if its first byte is even, and otherwise an AuthenticatedSafe, which gets a valid MAC.
//! Converting BER to DER must be idempotent.

use crate::fixture::{PASSWORD, scratch_directory};
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;
use strongroom_crypto::der::{DerReader, OCTET_STRING, SEQUENCE, element, integer};
use strongroom_crypto::hash::Hmac;
use strongroom_crypto::{Hash, derive};
use strongroom_keyfile::read::{self, PasswordSource};
use strongroom_model::ber;

/// The tag `[0]`, around the content of a ContentInfo.
const CONTENT: u8 = 0xa0;
const DATA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x01";
const PBMAC1: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x05\x0e";
const PBKDF2: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x05\x0c";
const HMAC_SHA256: &[u8] = b"\x06\x08\x2a\x86\x48\x86\xf7\x0d\x02\x09";

static FILE: LazyLock<PathBuf> = LazyLock::new(|| scratch_directory().join("key"));

pub fn run(input: &[u8]) {
    let Some((&mode, input)) = input.split_first() else { return };
    let der = ber::to_der(input);
    assert_eq!(ber::to_der(&der)[..], der[..]);
    let _ = ber::is_well_formed(input);
    let _ = count_items(&if mode % 2 == 0 { input.to_vec() } else { with_mac(input) });
}

fn count_items(file: &[u8]) -> Option<usize> {
    std::fs::write(&*FILE, file).unwrap();
    read::keys(&FILE, &mut PasswordSource::new(|_| Ok(PASSWORD.into()))).ok().map(|items| items.len())
}

/// Wraps an AuthenticatedSafe into a file with a PBMAC1 of one iteration (RFC 9579).
fn with_mac(safes: &[u8]) -> Vec<u8> {
    let sequence = |parts: &[&[u8]]| element(SEQUENCE, parts);
    let (salt, hmac) = (element(OCTET_STRING, &[b"saltsalt"]), sequence(&[HMAC_SHA256]));
    let derivation = sequence(&[PBKDF2, &sequence(&[&salt, &integer(&[1]), &integer(&[32]), &hmac])]);
    let key = derive::pbkdf2(Hash::Sha256, PASSWORD, b"saltsalt", 1, 32).unwrap();
    let mac = element(OCTET_STRING, &[&Hmac::sha256(&key, &[safes])[..]]);
    let mac = sequence(&[&sequence(&[PBMAC1, &sequence(&[&derivation, &hmac])]), &mac]);
    let content = sequence(&[DATA, &element(CONTENT, &[&element(OCTET_STRING, &[safes])])]);
    sequence(&[&integer(&[3]), &content, &sequence(&[&mac, &salt])])
}

fn authenticated_safe(file: &[u8]) -> Option<&[u8]> {
    let mut file = DerReader::new(file).sequence()?;
    file.unsigned()?;
    let mut content = file.sequence()?;
    content.take_tlv(DATA[0])?;
    DerReader::new(content.take(CONTENT)?).take(OCTET_STRING)
}

/// Rewrites DER with indefinite lengths and constructed strings, as NSS writes it.
fn to_ber(der: &[u8]) -> Vec<u8> {
    let convert = |one: &ber::Element<'_>| match one.tag {
        SEQUENCE | CONTENT => [&[one.tag, 0x80][..], &to_ber(one.contents), &[0, 0]].concat(),
        OCTET_STRING if one.contents.len() > 100 => [&[0x24, 0x80], one.whole, &[0, 0]].concat(),
        _ => one.whole.to_vec(),
    };
    ber::parse_all_elements(der).unwrap().iter().flat_map(convert).collect()
}

fn openssl(arguments: &str) -> Vec<u8> {
    let output =
        Command::new("openssl").args(arguments.split(' ')).current_dir(scratch_directory()).output().unwrap();
    assert!(output.status.success(), "openssl {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for algorithm in ["ec -pkeyopt ec_paramgen_curve:P-256", "ed25519", "rsa:2048"] {
        openssl(&format!("req -x509 -subj /CN=fuzz -nodes -keyout key.pem -out crt.pem -newkey {algorithm}"));
        let export = "pkcs12 -export -inkey key.pem -in crt.pem -name fuzz -passout pass:password -iter 1";
        for protection in ["-keypbe NONE -certpbe NONE", "-macalg sha512", "-legacy"] {
            let file = openssl(&format!("{export} {protection}"));
            let safes = authenticated_safe(&file).unwrap();
            assert_eq!(count_items(&with_mac(&to_ber(safes))), Some(2), "{protection}");
            seeds.extend([file.clone(), to_ber(&file), with_mac(safes)].map(|file| [vec![0], file].concat()));
            seeds.extend([safes.to_vec(), to_ber(safes)].map(|safes| [vec![1], safes].concat()));
        }
        for command in [
            "pkcs8 -topk8 -in key.pem -nocrypt",
            "pkcs8 -topk8 -in key.pem -passout pass:password -iter 1",
            "pkey -in key.pem -pubout",
            "x509 -in crt.pem",
            "crl2pkcs7 -nocrl -certfile crt.pem",
        ] {
            let der = openssl(&format!("{command} -outform DER"));
            seeds.extend([to_ber(&der), der, openssl(command)].map(|file| [vec![0], file].concat()));
        }
    }
    seeds
}
