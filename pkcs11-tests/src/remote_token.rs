//! A fixture for measuring round trips: a token on a TLS host, and an enrolled client behind a [`Relay`].

use crate::keys::{Attribute, KeyPairHandles, P256, bytes, number, yes};
use crate::network::{Host, create_enrolment_string, load_client_module};
use crate::params::mechanism;
use crate::relay::Relay;
use crate::{Module, call, cheap_config, check, cli};
use cryptoki_sys::*;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// The number of key pairs in [`RemoteToken::with_key_pairs`].
pub const KEY_PAIR_COUNT: usize = 200;

/// A token of its own with a cheap password cost, its host, and a client. The default user has the password
/// [`PIN`](crate::PIN).
pub struct RemoteToken {
    pub host: Host,
    pub relay: Relay,
    /// The configuration of the client, which reaches the host only through the relay.
    pub client: PathBuf,
    directory: tempfile::TempDir,
}

/// The names and contents of a closed token's files.
type TokenFiles = Vec<(OsString, Vec<u8>)>;

impl RemoteToken {
    /// Starts a host whose token has one key pair, `key-0`. See [`create_certified_key_pair`].
    pub fn with_one_key_pair() -> RemoteToken {
        static FILES: OnceLock<TokenFiles> = OnceLock::new();
        RemoteToken::start(FILES.get_or_init(|| create_token_files(1)))
    }

    /// Starts a host whose token has the key pairs `key-0` to `key-199`. They are generated once for each process.
    /// An intermediate CA has issued their certificates. The token also has its certificate, and that of the root.
    pub fn with_key_pairs() -> RemoteToken {
        static FILES: OnceLock<TokenFiles> = OnceLock::new();
        RemoteToken::start(FILES.get_or_init(|| create_token_files(KEY_PAIR_COUNT)))
    }

    /// Like [`RemoteToken::with_key_pairs`], with this many.
    pub fn with_many_key_pairs(count: usize) -> RemoteToken {
        RemoteToken::start(&create_token_files(count))
    }

    fn start(files: &TokenFiles) -> RemoteToken {
        let (directory, config) = cheap_config();
        for (name, contents) in files {
            write_private_file(&directory.path().join(name), contents);
        }
        let host = Host::start(&config);
        let relay = Relay::tcp(&host.address);
        let client = enroll_behind(&config, "client", &[&relay]);
        RemoteToken { host, relay, client, directory }
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Loads and initialises a private copy of the library as the client.
    pub fn load_module(&self) -> Module {
        load_client_module(&self.client)
    }

    /// Builds a `strongroom` command that runs as the client, with the passwords in its environment.
    pub fn strongroom(&self, arguments: &[&str]) -> Command {
        cli::strongroom(&self.client, arguments)
    }

    /// Builds a command for a program that loads the library, and gives it the client's configuration.
    pub fn program(&self, name: &str) -> Command {
        let mut command = Command::new(name);
        command.env("STRONGROOM_CONFIG", &self.client).current_dir(self.directory());
        command
    }
}

/// Enrols a client of the token in `config` that reaches its hosts through these relays. Returns its configuration.
pub fn enroll_behind(config: &Path, name: &str, relays: &[&Relay]) -> PathBuf {
    let addresses: Vec<&str> = relays.iter().map(|relay| &*relay.address).collect();
    let client = config.with_file_name(name).join("config.toml");
    cli::run_for_json(&client, &["enroll", &create_enrolment_string(config, name, &addresses, &[])]);
    client
}

fn write_private_file(path: &Path, contents: &[u8]) {
    use std::os::unix::fs::PermissionsExt;
    std::fs::write(path, contents).expect("write the token's file");
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).expect("set its mode");
}

fn create_token_files(key_pairs: usize) -> TokenFiles {
    let (directory, config) = cheap_config();
    let module = load_client_module(&config);
    module.create_token();
    let session = module.user();
    let create_ca = |label, serial, issuer: Option<&Party>| {
        // The keys of the authorities do not stay on the token.
        let ca = Party { label: String::from(label), serial, keys: module.generate_ec_pair(session, P256) };
        store_certificate(&module, session, &ca, issuer.unwrap_or(&ca));
        ca
    };
    let root = (key_pairs > 1).then(|| create_ca("Root CA", u16::MAX, None));
    let issuer = root.map(|root| create_ca("Issuing CA", u16::MAX - 1, Some(&root)));
    for index in 0..key_pairs {
        let leaf = create_leaf(&module, session, index);
        store_certificate(&module, session, &leaf, issuer.as_ref().unwrap_or(&leaf));
    }
    check(call!(module, C_Finalize, std::ptr::null_mut())).expect("C_Finalize");
    let files = std::fs::read_dir(directory.path()).expect("list the token's directory").flatten();
    files
        .filter(|file| file.file_name().to_string_lossy().starts_with("token.") && file.path().is_file())
        .map(|file| (file.file_name(), std::fs::read(file.path()).expect("read the token's file")))
        .collect()
}

/// Stores a P-256 key pair and its self-signed certificate. All three objects have the label `key-INDEX`, and the index
/// as a two-byte big-endian CKA_ID.
pub fn create_certified_key_pair(module: &Module, session: CK_SESSION_HANDLE, index: usize) {
    let leaf = create_leaf(module, session, index);
    store_certificate(module, session, &leaf, &leaf);
}

/// The subject or issuer of a certificate.
struct Party {
    label: String,
    serial: u16,
    keys: KeyPairHandles,
}

impl Party {
    fn name(&self) -> Vec<u8> {
        sequence(&[&der(0x31, &sequence(&[b"\x06\x03\x55\x04\x03", &der(0x0c, self.label.as_bytes())]))])
    }
}

fn common_attributes(label: &str, serial: u16) -> [Attribute; 3] {
    [yes(CKA_TOKEN), bytes(CKA_LABEL, label.as_bytes()), bytes(CKA_ID, &serial.to_be_bytes())]
}

fn create_leaf(module: &Module, session: CK_SESSION_HANDLE, index: usize) -> Party {
    let (label, serial) = (format!("key-{index}"), index as u16);
    let common = common_attributes(&label, serial);
    let public = [&common[..], &[bytes(CKA_EC_PARAMS, P256), yes(CKA_VERIFY)]].concat();
    let private = [&common[..], &[yes(CKA_SIGN)]].concat();
    let keys = module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &private).expect("a key pair");
    Party { label, serial, keys }
}

/// Stores a certificate of version 1 (RFC 5280 §4.1).
fn store_certificate(module: &Module, session: CK_SESSION_HANDLE, subject: &Party, issuer: &Party) {
    let common = common_attributes(&subject.label, subject.serial);
    let serial = der(0x02, &[&[1][..], &subject.serial.to_be_bytes()].concat());
    let algorithm = sequence(&[b"\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x02"]);
    let validity = sequence(&[&der(0x17, b"200101000000Z"), &der(0x18, b"99991231235959Z")]);
    let public_key =
        module.attribute(session, subject.keys.public, CKA_PUBLIC_KEY_INFO).expect("the public key");
    let mut body = sequence(&[&serial, &algorithm, &issuer.name(), &validity, &subject.name(), &public_key]);

    let (mut raw, mut length) = ([0; 64], 64);
    check(call!(module, C_SignInit, session, &mut mechanism(CKM_ECDSA_SHA256), issuer.keys.private))
        .expect("C_SignInit");
    check(call!(
        module,
        C_Sign,
        session,
        body.as_mut_ptr(),
        body.len() as CK_ULONG,
        raw.as_mut_ptr(),
        &mut length
    ))
    .expect("C_Sign");
    let signature = sequence(&[&unsigned_integer(&raw[..32]), &unsigned_integer(&raw[32..])]);
    let certificate = [
        number(CKA_CLASS, CKO_CERTIFICATE),
        number(CKA_CERTIFICATE_TYPE, CKC_X_509),
        bytes(CKA_SUBJECT, &subject.name()),
        bytes(CKA_ISSUER, &issuer.name()),
        bytes(CKA_SERIAL_NUMBER, &serial),
        bytes(CKA_VALUE, &sequence(&[&body, &algorithm, &der(0x03, &[&[0], &signature[..]].concat())])),
    ];
    module.create(session, &[&common[..], &certificate].concat()).expect("a certificate");
}

fn der(tag: u8, contents: &[u8]) -> Vec<u8> {
    let header = match u16::try_from(contents.len()).expect("a short value").to_be_bytes() {
        [0, low @ ..128] => vec![tag, low],
        [0, low] => vec![tag, 0x81, low],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [&header, contents].concat()
}

fn sequence(elements: &[&[u8]]) -> Vec<u8> {
    der(0x30, &elements.concat())
}

fn unsigned_integer(big_endian: &[u8]) -> Vec<u8> {
    let digits = &big_endian[big_endian.iter().position(|byte| *byte != 0).expect("a non-zero number")..];
    der(0x02, &[if digits[0] < 0x80 { &[][..] } else { &[0] }, digits].concat())
}
