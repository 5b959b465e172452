//! `softhsm2-util --import`: stores a key with the attributes that SoftHSM2's tool gives it.

use super::tool::{read_pin, say};
use crate::identity::prompt_password;
use crate::module::Module;
use crate::output::{Failure, failure};
use cryptoki_sys::*;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use strongroom_base::format::from_hex;
use strongroom_base::test_mode;
use strongroom_crypto::der::{DerReader, OCTET_STRING, OID};
use strongroom_crypto::power;
use strongroom_keyfile::pem;
use strongroom_keyfile::read::{self, KeyFileContent, PasswordSource};
use strongroom_keyfile::validation::{extract_public_key_info, validate_private_key, validate_public_key};
use strongroom_model::object::{Template, Value};
use strongroom_model::x509::Certificate;
use strongroom_softhsm2::tool::ToolOptions;

const PROTECTION: [(u64, bool); 3] = [(CKA_PRIVATE, true), (CKA_SENSITIVE, true), (CKA_EXTRACTABLE, false)];

/// The contents of the OID id-dsa.
const DSA_OID: [u8; 7] = [0x2a, 0x86, 0x48, 0xce, 0x38, 0x04, 0x01];

/// The attributes that hold the numbers of a key pair.
struct KeyPairValues {
    key_type: u64,
    private: Template,
    public: Template,
}

pub(super) fn import(module: &Module, slot: u64, options: &ToolOptions) -> Result<(), Failure> {
    let path = Path::new(options.require("import")?);
    let label = options.require("label")?.as_bytes();
    let id = options.require("id")?.to_str().and_then(from_hex).filter(|id| !id.is_empty());
    let id = id.ok_or_else(|| Failure::new("--id takes pairs of hexadecimal digits."))?;
    let session = module.log_in_as(slot, CKF_RW_SESSION, CKU_USER, &read_pin(options, "pin", false)?)?;
    let default_type = if options.has("aes") { "aes" } else { "keypair" };
    let (mut templates, reported) = match options.unpadded("import-type").as_deref().unwrap_or(default_type) {
        "keypair" => (read_key_pair(path, options)?, Some((CKO_PRIVATE_KEY, "key pair"))),
        "cert" => (vec![read_certificate(path)?], Some((CKO_CERTIFICATE, "certificate"))),
        "aes" => (vec![read_aes_key(path)?], None),
        _ => return Err(Failure::new("--import-type takes keypair, aes or cert.")),
    };
    if let Some((class, noun)) = reported
        && !options.has("force")
        && session.has_id(class, &id)?
    {
        return Err(
            failure!("The ID is already assigned to another {noun}.").hint("add --force to have both.")
        );
    }
    for template in &mut templates {
        template.extend([
            (CKA_TOKEN, Value::Bool(true)),
            (CKA_LABEL, Value::Bytes(label.into())),
            (CKA_ID, Value::Bytes(id.clone())),
        ]);
    }
    session.create(&templates)?;
    reported.inspect(|(_, noun)| say(format_args!("The {noun} has been imported.")));
    Ok(())
}

fn build_key(class: u64, key_type: u64, mut values: Template, flags: &[(u64, bool)]) -> Template {
    values.extend([(CKA_CLASS, Value::Ulong(class)), (CKA_KEY_TYPE, Value::Ulong(key_type))]);
    values.extend(flags.iter().map(|&(kind, flag)| (kind, Value::Bool(flag))));
    values
}

fn read_key_pair(path: &Path, options: &ToolOptions) -> Result<Vec<Template>, Failure> {
    let not_pkcs8 = || {
        failure!("{} has no private key in PKCS#8 PEM.", path.display())
            .hint("convert it with openssl pkcs8 -topk8.")
    };
    let blocks = pem::blocks(&read::file(path)?).unwrap_or_default();
    let block = blocks
        .iter()
        .find(|block| ["PRIVATE KEY", "ENCRYPTED PRIVATE KEY"].contains(&block.tag()))
        .ok_or_else(not_pkcs8)?;
    let mut passwords = PasswordSource::new(|_| match options.get("file-pin") {
        Some(password) => Ok(password.as_bytes().into()),
        None => prompt_password("Password of the file", "--file-pin"),
    });
    let der = block.contents();
    let pair = match block.tag() {
        "ENCRYPTED PRIVATE KEY" => read::decrypt_pkcs8(path, der, &mut passwords, parse_key_pair)?,
        _ => match parse_key_pair(der) {
            Some(pair) => pair,
            None => convert_key_pair(
                read::parse_der(path, der, &mut passwords)?.pop().ok_or_else(not_pkcs8)?.kind,
            ),
        },
    }?;
    let is_rsa = pair.key_type == CKK_RSA;
    let usages = [(CKA_SIGN, true), (CKA_DECRYPT, is_rsa), (CKA_UNWRAP, is_rsa)];
    let mut templates =
        vec![build_key(CKO_PRIVATE_KEY, pair.key_type, pair.private, &[PROTECTION, usages].concat())];
    if !options.has("no-public-key") {
        let flags = [(CKA_PRIVATE, false), (CKA_VERIFY, true), (CKA_ENCRYPT, is_rsa), (CKA_WRAP, is_rsa)];
        templates.push(build_key(CKO_PUBLIC_KEY, pair.key_type, pair.public, &flags));
    }
    Ok(templates)
}

/// Returns `None` unless the PrivateKeyInfo has an algorithm that this process can store.
fn parse_key_pair(der: &[u8]) -> Option<Result<KeyPairValues, Failure>> {
    let dsa = || parse_dsa_key_pair(der).filter(|_| test_mode::is_on()).map(Ok);
    read::parse_pkcs8_private_key(der).map(convert_key_pair).or_else(dsa)
}

fn convert_key_pair(content: KeyFileContent) -> Result<KeyPairValues, Failure> {
    let (key, mechanisms) = match content {
        KeyFileContent::Private(key) => (key, None),
        KeyFileContent::PssPrivate(key) => (key, Some(strongroom_operations::import::pss_only_mechanisms())),
        _ => return Err(Failure::new("The file's block PRIVATE KEY holds no private key.")),
    };
    let mut private = validate_private_key(&key)?;
    let public = validate_public_key(&extract_public_key_info(&private))?;
    // Another --module may not know these.
    private.retain(|(kind, _)| ![CKA_PUBLIC_KEY_INFO, CKA_EC_POINT].contains(kind));
    private.extend(mechanisms.map(|mechanisms| (CKA_ALLOWED_MECHANISMS, mechanisms)));
    Ok(KeyPairValues { key_type: public.key_type, private, public: public.attributes })
}

/// The mode for tests stores a DSA key (RFC 3279 §2.3.2), although it cannot use it.
fn parse_dsa_key_pair(der: &[u8]) -> Option<KeyPairValues> {
    let mut info = DerReader::new(der).sequence()?;
    info.unsigned()?;
    let mut algorithm = info.sequence()?;
    algorithm.take(OID).filter(|oid| *oid == DSA_OID)?;
    let mut numbers = algorithm.sequence()?;
    let [prime, subprime, base] = [numbers.unsigned()?, numbers.unsigned()?, numbers.unsigned()?];
    let secret = DerReader::new(info.take(OCTET_STRING)?).unsigned()?;
    let power = power::power(&base, &secret, &prime).ok()?;
    let public = power.iter().copied().skip_while(|byte| *byte == 0).collect();
    let with_value = |value| {
        let domain = [(CKA_PRIME, &prime), (CKA_SUBPRIME, &subprime), (CKA_BASE, &base)];
        let domain = domain.map(|(kind, number)| (kind, Value::Bytes(number.to_vec())));
        domain.into_iter().chain([(CKA_VALUE, value)]).collect()
    };
    Some(KeyPairValues {
        key_type: CKK_DSA,
        private: with_value(Value::Secret(secret)),
        public: with_value(Value::Bytes(public)),
    })
}

/// Takes the whole file, as SoftHSM2 2.7 does. Earlier releases stop at a zero byte or after a newline.
fn read_aes_key(path: &Path) -> Result<Template, Failure> {
    let usages =
        [CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY, CKA_WRAP, CKA_UNWRAP].map(|usage| (usage, true));
    let value = vec![(CKA_VALUE, Value::Secret(read::file(path)?))];
    Ok(build_key(CKO_SECRET_KEY, CKK_AES, value, &[&PROTECTION[..], &usages].concat()))
}

fn read_certificate(path: &Path) -> Result<Template, Failure> {
    let der = pem::read_der(path, "CERTIFICATE")?;
    let certificate =
        Certificate::parse(&der).ok_or_else(|| failure!("{} has no valid certificate.", path.display()))?;
    Ok(vec![
        (CKA_CLASS, Value::Ulong(CKO_CERTIFICATE)),
        (CKA_CERTIFICATE_TYPE, Value::Ulong(CKC_X_509)),
        (CKA_PRIVATE, Value::Bool(false)),
        (CKA_SUBJECT, Value::Bytes(certificate.subject)),
        (CKA_VALUE, Value::Bytes(der)),
    ])
}
