//! Recognises file formats that `key import` does not support, so that the error can name the format and a command that
//! converts it. To add a format, add a row to `UNSUPPORTED_FORMATS`.

use crate::diagnosis::truncated_file_error;
use crate::pem;
use crate::read::{SUPPORTED_KEYS_ADVICE, import_error, looks_like_hex_or_base64};
use std::path::Path;
use strongroom_base::failure::Failure;
use strongroom_base::hint::{Hint, hint};
use strongroom_base::path::quoted;

/// How a file format is detected.
enum FormatDetector {
    /// The file starts with these bytes.
    Prefix(&'static [u8]),
    /// A predicate on the file's bytes, for formats without one fixed prefix.
    Predicate(fn(&[u8]) -> bool),
    /// The file's text contains this string.
    Substring(&'static str),
    /// The label of a PEM block starts with this string.
    PemLabel(&'static str),
}

use FormatDetector::{PemLabel, Predicate, Prefix, Substring};

struct UnsupportedFormat {
    detector: FormatDetector,
    description: &'static str,
    /// Advice for the user. `FILE` is replaced by the file's path.
    advice: &'static str,
}

const fn unsupported_format_entry(
    detector: FormatDetector,
    what: &'static str,
    next: &'static str,
) -> UnsupportedFormat {
    UnsupportedFormat { detector, description: what, advice: next }
}

pub(crate) const CSR_LABEL: &str = "CERTIFICATE REQUEST";
pub(crate) const CRL_LABEL: &str = "X509 CRL";
pub(crate) const DSA_PRIVATE_KEY_LABEL: &str = "DSA PRIVATE KEY";
pub(crate) const DH_PARAMETERS_LABEL: &str = "DH PARAMETERS";
pub(crate) const DSA_PARAMETERS_LABEL: &str = "DSA PARAMETERS";
pub(crate) const EC_PARAMETERS_LABEL: &str = "EC PARAMETERS";

const CSR_DESCRIPTION: &str = "a certificate request, not a key";
const CSR_ADVICE: &str = "send the request to a CA, and import the certificate that the CA issues.";
const DH_PARAMETERS_DESCRIPTION: &str = "Diffie-Hellman parameters, not a key";
const IMPORT_KEY_ADVICE: &str = "import the file that contains the key instead.";
const OPENPGP_DESCRIPTION: &str = "an OpenPGP key";
const GNUPG_ADVICE: &str = "keep the key in GnuPG, and generate a new key in Strongroom.";
const NEBULA_DESCRIPTION: &str = "a Nebula key or certificate";
const COSIGN_DESCRIPTION: &str = "a cosign key";
const COSIGN_ADVICE: &str = "generate a new key in Strongroom; cosign can sign with it through PKCS#11.";
const AGE_DESCRIPTION: &str = "encrypted by age";
const AGE_ADVICE: &str =
    "run `age --decrypt --output new.pem FILE`, which decrypts the file, and import new.pem.";
const GENERATE_NEW_KEY_ADVICE: &str =
    "this kind of key cannot be exported; generate a new key in Strongroom.";

const UNSUPPORTED_FORMATS: &[UnsupportedFormat] = &[
    unsupported_format_entry(
        Prefix(b"\xfe\xed\xfe\xed"),
        "a Java key store (JKS)",
        "convert the key store with `keytool -importkeystore -srckeystore FILE -destkeystore new.p12 \
         -deststoretype PKCS12`.",
    ),
    unsupported_format_entry(
        Prefix(b"\xce\xce\xce\xce"),
        "a Java key store (JCEKS)",
        "convert the key store with `keytool -importkeystore -srckeystore FILE -srcstoretype JCEKS -destkeystore \
         new.p12 -deststoretype PKCS12`.",
    ),
    unsupported_format_entry(
        // A BKS file starts with the format version, followed by the salt length.
        Predicate(|bytes| matches!(bytes, [0, 0, 0, 1 | 2, 0, 0, 0, 20, ..])),
        "a Bouncy Castle key store (BKS)",
        "convert the key store with `keytool -importkeystore -srckeystore FILE -srcstoretype BKS -destkeystore \
         new.p12 -deststoretype PKCS12 -provider org.bouncycastle.jce.provider.BouncyCastleProvider -providerpath \
         bcprov.jar`.",
    ),
    unsupported_format_entry(
        Prefix(b"SQLite format 3\0"),
        "an SQLite database, possibly from another token",
        "`strongroom key import pkcs11 MODULE` imports a token's keys through its PKCS#11 library.",
    ),
    unsupported_format_entry(
        Prefix(b"\x1e\xf1\xb5\xb0"),
        "a Windows private key (PVK)",
        "convert the key with `openssl rsa -provider legacy -provider default -inform PVK -in FILE -out new.pem`.",
    ),
    unsupported_format_entry(
        Prefix(b"\x07\x02\0\0"),
        "a Windows private key (a key blob)",
        "convert the key with `openssl rsa -inform MSBLOB -in FILE -out new.pem`.",
    ),
    unsupported_format_entry(
        Prefix(b"\x06\x02\0\0"),
        "a Windows public key (a key blob)",
        "convert the key with `openssl rsa -pubin -inform MSBLOB -in FILE -out new.pem`.",
    ),
    unsupported_format_entry(
        Predicate(|bytes| matches!(bytes, [0, 0, 0, 7 | 11 | 19, b's' | b'e', b's' | b'c', b'h' | b'd', ..])),
        "a Dropbear key",
        "convert the key with `dropbearconvert dropbear openssh FILE new`.",
    ),
    // Detects a binary OpenPGP key by its first packet: an old-format, version 4 secret-key or public-key packet, with
    // a one-byte or two-byte length.
    unsupported_format_entry(
        Predicate(|bytes| matches!(bytes, [0x94 | 0x98, _, 4, ..] | [0x95 | 0x99, _, _, 4, ..])),
        OPENPGP_DESCRIPTION,
        GNUPG_ADVICE,
    ),
    // A PuTTY key with a comment that is not UTF-8. Transcoding it here would not work: the file's MAC covers the
    // comment's bytes, whose encoding depends on the Windows system that wrote it.
    unsupported_format_entry(
        Predicate(|bytes| bytes.starts_with(b"PuTTY-User-Key-File-") && std::str::from_utf8(bytes).is_err()),
        "a PuTTY key whose comment is not in UTF-8",
        "convert the key with `puttygen FILE -O private-openssh -o new`.",
    ),
    unsupported_format_entry(Prefix(b"== ed25519v1-secret"), "a Tor key", GENERATE_NEW_KEY_ADVICE),
    unsupported_format_entry(
        Prefix(b"$ANSIBLE_VAULT;"),
        "encrypted by Ansible",
        "run `ansible-vault decrypt --output new.pem FILE`, which decrypts the file, and import new.pem.",
    ),
    unsupported_format_entry(Prefix(b"age-encryption.org/"), AGE_DESCRIPTION, AGE_ADVICE),
    unsupported_format_entry(Substring("AGE-SECRET-KEY-"), "an age key", GENERATE_NEW_KEY_ADVICE),
    unsupported_format_entry(
        Substring("untrusted comment: minisign"),
        "a minisign key",
        GENERATE_NEW_KEY_ADVICE,
    ),
    unsupported_format_entry(
        Substring("untrusted comment: signify"),
        "a signify key",
        GENERATE_NEW_KEY_ADVICE,
    ),
    unsupported_format_entry(
        Substring("[Interface]"),
        "a WireGuard configuration file",
        GENERATE_NEW_KEY_ADVICE,
    ),
    unsupported_format_entry(
        Substring("<RSAKeyValue>"),
        "a .NET key (RSAKeyValue)",
        "convert the key in PowerShell with `$key = [Security.Cryptography.RSA]::Create(); \
         $key.FromXmlString((Get-Content -Raw FILE)); $key.ExportPkcs8PrivateKeyPem() > new.pem`.",
    ),
    unsupported_format_entry(
        Substring("Private-key-format: v1"),
        "a BIND DNSSEC key",
        "generate a new key in Strongroom; BIND can sign with it through PKCS#11.",
    ),
    unsupported_format_entry(
        Substring("-cert-v01@openssh.com "),
        "an OpenSSH certificate, not a key",
        IMPORT_KEY_ADVICE,
    ),
    unsupported_format_entry(
        Substring("\"encrypted_key\""),
        "an encrypted JSON Web Key",
        "run `step crypto jwe decrypt < FILE > new.json`, which decrypts the key, and import new.json.",
    ),
    unsupported_format_entry(
        Prefix(b"{"),
        "JSON without a valid JSON Web Key",
        "export the key as PEM from its source.",
    ),
    unsupported_format_entry(
        Substring("pkcs7-signature"),
        "a signed S/MIME message",
        "extract the signature and its certificates with `openssl smime -pk7out -in FILE -out new.pem`.",
    ),
    unsupported_format_entry(
        Substring("pkcs7-mime"),
        "an S/MIME message",
        "if the message is signed, extract the signature and its certificates with `openssl smime -pk7out -in \
         FILE -out new.pem`.",
    ),
    unsupported_format_entry(
        Substring("---- BEGIN SSH2 ENCRYPTED PRIVATE KEY"),
        "an SSH.com private key",
        "convert the key with `puttygen FILE -O private-openssh -o new`.",
    ),
    unsupported_format_entry(
        Prefix(b"SSH PRIVATE KEY FILE FORMAT 1"),
        "an SSH version 1 key",
        "generate a new key in Strongroom.",
    ),
    unsupported_format_entry(PemLabel(CSR_LABEL), CSR_DESCRIPTION, CSR_ADVICE),
    unsupported_format_entry(PemLabel("NEW CERTIFICATE REQUEST"), CSR_DESCRIPTION, CSR_ADVICE),
    unsupported_format_entry(
        PemLabel(CRL_LABEL),
        "a certificate revocation list, not a key",
        "a CRL is not stored in the token; keep it as a file for the programs that read it.",
    ),
    unsupported_format_entry(PemLabel(DH_PARAMETERS_LABEL), DH_PARAMETERS_DESCRIPTION, IMPORT_KEY_ADVICE),
    unsupported_format_entry(PemLabel("X9.42 DH PARAMETERS"), DH_PARAMETERS_DESCRIPTION, IMPORT_KEY_ADVICE),
    unsupported_format_entry(PemLabel(DSA_PARAMETERS_LABEL), "DSA parameters, not a key", IMPORT_KEY_ADVICE),
    unsupported_format_entry(
        PemLabel(EC_PARAMETERS_LABEL),
        "EC parameters (a curve), not a key",
        IMPORT_KEY_ADVICE,
    ),
    unsupported_format_entry(
        PemLabel(DSA_PRIVATE_KEY_LABEL),
        "a DSA key, which is not supported",
        SUPPORTED_KEYS_ADVICE,
    ),
    unsupported_format_entry(
        PemLabel("DSA PUBLIC KEY"),
        "a DSA key, which is not supported",
        SUPPORTED_KEYS_ADVICE,
    ),
    unsupported_format_entry(
        PemLabel("PGP SIGN"),
        "an OpenPGP signature, not a key",
        "`gpg --verify FILE` checks it.",
    ),
    unsupported_format_entry(
        PemLabel("SSH SIGNATURE"),
        "an OpenSSH signature, not a key",
        "`ssh-keygen -Y verify` checks it.",
    ),
    unsupported_format_entry(PemLabel("OpenVPN"), "an OpenVPN static key", GENERATE_NEW_KEY_ADVICE),
    unsupported_format_entry(PemLabel("TSS2"), "a key that is bound to a TPM", GENERATE_NEW_KEY_ADVICE),
    unsupported_format_entry(PemLabel("PGP PRIVATE KEY"), OPENPGP_DESCRIPTION, GNUPG_ADVICE),
    unsupported_format_entry(
        PemLabel("PGP PUBLIC KEY"),
        OPENPGP_DESCRIPTION,
        "keep the public key in your GnuPG keyring.",
    ),
    unsupported_format_entry(
        PemLabel("PGP MESSAGE"),
        "encrypted by OpenPGP",
        "run `gpg --output new.pem --decrypt FILE`, which decrypts the file, and import new.pem.",
    ),
    unsupported_format_entry(PemLabel("AGE ENCRYPTED FILE"), AGE_DESCRIPTION, AGE_ADVICE),
    unsupported_format_entry(PemLabel("ENCRYPTED COSIGN"), COSIGN_DESCRIPTION, COSIGN_ADVICE),
    unsupported_format_entry(PemLabel("ENCRYPTED SIGSTORE"), COSIGN_DESCRIPTION, COSIGN_ADVICE),
    unsupported_format_entry(PemLabel("NEBULA"), NEBULA_DESCRIPTION, GENERATE_NEW_KEY_ADVICE),
];

fn unsupported_format_error(path: &Path, form: &UnsupportedFormat) -> Failure {
    import_error(path, &format!("it is {}", form.description)).hint(match form.advice.contains("FILE") {
        true => Hint::from(form.advice.replace("FILE", &quoted(path))),
        false => form.advice.into(),
    })
}

fn find_format_error(path: &Path, is_match: impl Fn(&FormatDetector) -> bool) -> Option<Failure> {
    UNSUPPORTED_FORMATS
        .iter()
        .find(|form| is_match(&form.detector))
        .map(|form| unsupported_format_error(path, form))
}

/// Returns the error for a file in a known but unsupported format, or `None` if the format is not recognised. `text` is
/// the file's content if it is a text file.
pub(crate) fn detect_format(path: &Path, bytes: &[u8], text: &str) -> Option<Failure> {
    let is_incomplete =
        || serde_json::from_str::<serde::de::IgnoredAny>(text).is_err_and(|error| error.is_eof());
    if text.starts_with(['{', '[']) && is_incomplete() {
        return Some(truncated_file_error(path, "its JSON is incomplete"));
    }
    find_format_error(path, |detector| match detector {
        Prefix(start) => bytes.starts_with(start),
        Predicate(is_like) => is_like(bytes),
        Substring(needle) => text.contains(needle),
        PemLabel(_) => false,
    })
}

/// Returns the error for a file whose format is not recognised at all.
pub(crate) fn unknown_format_error(path: &Path, bytes: &[u8]) -> Failure {
    if !bytes.trim_ascii().is_empty() && pem::BEGIN_MARKER.as_bytes().starts_with(bytes.trim_ascii()) {
        return truncated_file_error(path, "it ends in the middle of its first line");
    } else if bytes.windows(pem::END_MARKER.len()).any(|window| window == pem::END_MARKER.as_bytes()) {
        return truncated_file_error(path, "its PEM has no BEGIN line");
    }
    let failure = import_error(path, "this is neither PEM nor DER");
    match matches!(bytes.len(), 16 | 24 | 32) || looks_like_hex_or_base64(bytes) {
        true => failure.hint(hint!(
            "if the file holds a secret key, run `strongroom key import secret {path} --key-type aes`.",
            path = quoted(path)
        )),
        false => failure,
    }
}

/// Returns the error for a PEM block that cannot be imported.
pub(crate) fn unsupported_pem_block_error(path: &Path, tag: &str) -> Failure {
    let known = find_format_error(
        path,
        |detector| matches!(detector, PemLabel(unsupported_pem_block_error) if tag.starts_with(unsupported_pem_block_error)),
    );
    known.unwrap_or_else(|| {
        import_error(path, &format!("it holds a PEM block {tag:?}, which is not supported"))
    })
}

/// Returns the error for a text whose blocks do not parse as PEM, such as OpenPGP's ASCII armour.
pub(crate) fn invalid_pem_error(path: &Path, text: &[u8]) -> Failure {
    let text = pem::text(text).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    if pem::is_truncated(&text) {
        return truncated_file_error(path, "a PEM block has no END line");
    }
    let known = find_format_error(
        path,
        |detector| matches!(detector, PemLabel(block) if text.contains(&format!("-----BEGIN {block}"))),
    );
    known.unwrap_or_else(|| {
        import_error(path, "its PEM is damaged: a line is missing, or has characters that are not base64")
    })
}

/// Returns the error for a private key that is encrypted with an unsupported scheme, such as PBES1.
pub(crate) fn unsupported_encryption_error(path: &Path, what: &str) -> Failure {
    let command = "openssl pkcs8 -topk8 -provider legacy -provider default -in";
    import_error(path, what).hint(hint!(
        "run `{command} {path} -out new.pem`, which re-encrypts the key, and import new.pem.",
        command,
        path = quoted(path)
    ))
}
