//! Recognises file formats that `key import` does not support, so that the error can name the format and a command that
//! converts it. To add a format, add a row to `FORMATS`.

use crate::diagnosis::truncated;
use crate::pem;
use crate::read::{IMPORTABLE, damaged, is_text};
use std::path::Path;
use strongroom_base::path::quoted;
use strongroom_base::problem::Problem;

/// How a file format is detected.
enum Sign {
    /// The file starts with these bytes.
    Start(&'static [u8]),
    /// A predicate on the file's bytes, for formats without one fixed prefix.
    Like(fn(&[u8]) -> bool),
    /// The file's text contains this string.
    Words(&'static str),
    /// The label of a PEM block starts with this string.
    Block(&'static str),
}

use Sign::{Block, Like, Start, Words};

struct Form {
    sign: Sign,
    what: &'static str,
    /// Advice for the user. `FILE` is replaced by the file's path.
    next: &'static str,
}

const fn form(sign: Sign, what: &'static str, next: &'static str) -> Form {
    Form { sign, what, next }
}

pub const REQUEST: &str = "CERTIFICATE REQUEST";
pub const REVOCATIONS: &str = "X509 CRL";
pub const DSA: &str = "DSA PRIVATE KEY";
pub const DH_PARAMETERS: &str = "DH PARAMETERS";
pub const DSA_PARAMETERS: &str = "DSA PARAMETERS";
pub const EC_PARAMETERS: &str = "EC PARAMETERS";

const A_REQUEST: &str = "a certificate request, not a key";
const CERTIFIED: &str = "import the certificate that the CA issues for it.";
const DH_GROUP: &str = "Diffie-Hellman parameters, not a key";
const THE_KEY: &str = "import the key itself.";
const OPENPGP: &str = "a key of OpenPGP";
const GNUPG: &str = "leave it in GnuPG; generate a new key in Strongroom.";
const NEBULA: &str = "a Nebula key or certificate";
const COSIGN: &str = "a key of cosign";
const COSIGNED: &str = "generate a new key in Strongroom; cosign can sign with it through PKCS#11.";
const AGE: &str = "encrypted by age";
const AGE_OPENS: &str = "`age --decrypt --output new.pem FILE` decrypts it.";
const STAYS: &str = "it cannot be exported; generate a new key in Strongroom.";

const FORMS: &[Form] = &[
    form(
        Start(b"\xfe\xed\xfe\xed"),
        "a Java key store (JKS)",
        "`keytool -importkeystore -srckeystore FILE -destkeystore new.p12 -deststoretype PKCS12` converts it.",
    ),
    form(
        Start(b"\xce\xce\xce\xce"),
        "a Java key store (JCEKS)",
        "`keytool -importkeystore -srckeystore FILE -srcstoretype JCEKS -destkeystore new.p12 -deststoretype PKCS12` \
         converts it.",
    ),
    form(
        // The format version, followed by the salt length.
        Like(|bytes| matches!(bytes, [0, 0, 0, 1 | 2, 0, 0, 0, 20, ..])),
        "a Bouncy Castle key store (BKS)",
        "`keytool -importkeystore -srckeystore FILE -srcstoretype BKS -destkeystore new.p12 -deststoretype PKCS12 \
         -provider org.bouncycastle.jce.provider.BouncyCastleProvider -providerpath bcprov.jar` converts it.",
    ),
    form(
        Start(b"SQLite format 3\0"),
        "a database, perhaps another token's",
        "`strongroom key import pkcs11 MODULE` imports a token's keys through its PKCS#11 library.",
    ),
    form(
        Start(b"\x1e\xf1\xb5\xb0"),
        "a Windows private key (PVK)",
        "`openssl rsa -provider legacy -provider default -inform PVK -in FILE -out new.pem` converts it.",
    ),
    form(
        Start(b"\x07\x02\0\0"),
        "a Windows private key (a key blob)",
        "`openssl rsa -inform MSBLOB -in FILE -out new.pem` converts it.",
    ),
    form(
        Start(b"\x06\x02\0\0"),
        "a Windows public key (a key blob)",
        "`openssl rsa -pubin -inform MSBLOB -in FILE -out new.pem` converts it.",
    ),
    form(
        Like(|bytes| matches!(bytes, [0, 0, 0, 7 | 11 | 19, b's' | b'e', b's' | b'c', b'h' | b'd', ..])),
        "a key of Dropbear",
        "`dropbearconvert dropbear openssh FILE new` converts it.",
    ),
    // An old-format, version 4 secret-key or public-key packet, with a length field of one or two bytes.
    form(Like(|bytes| matches!(bytes, [0x94 | 0x98, _, 4, ..] | [0x95 | 0x99, _, _, 4, ..])), OPENPGP, GNUPG),
    // The MAC also covers the comment, whose encoding depends on the Windows system that wrote the file.
    form(
        Like(|bytes| bytes.starts_with(b"PuTTY-User-Key-File-") && std::str::from_utf8(bytes).is_err()),
        "a PuTTY key whose comment is not in UTF-8",
        "`puttygen FILE -O private-openssh -o new` converts it.",
    ),
    form(Start(b"== ed25519v1-secret"), "a key of Tor", STAYS),
    form(
        Start(b"$ANSIBLE_VAULT;"),
        "encrypted by Ansible",
        "`ansible-vault decrypt --output new.pem FILE` decrypts it.",
    ),
    form(Start(b"age-encryption.org/"), AGE, AGE_OPENS),
    form(Words("AGE-SECRET-KEY-"), "a key of age", STAYS),
    form(Words("untrusted comment: minisign"), "a key of minisign", STAYS),
    form(Words("untrusted comment: signify"), "a key of signify", STAYS),
    form(Words("[Interface]"), "a configuration of WireGuard", STAYS),
    form(
        Words("<RSAKeyValue>"),
        "a .NET key (RSAKeyValue)",
        "in PowerShell, `$key = [Security.Cryptography.RSA]::Create(); $key.FromXmlString((Get-Content -Raw FILE)); \
         $key.ExportPkcs8PrivateKeyPem() > new.pem` converts it.",
    ),
    form(
        Words("Private-key-format: v1"),
        "a BIND DNSSEC key",
        "generate a new key in Strongroom; BIND can sign with it through PKCS#11.",
    ),
    form(Words("-cert-v01@openssh.com "), "an OpenSSH certificate, not a key", THE_KEY),
    form(
        Words("\"encrypted_key\""),
        "an encrypted JSON Web Key",
        "`step crypto jwe decrypt < FILE > new.json` decrypts it.",
    ),
    form(Start(b"{"), "JSON without a valid JSON Web Key", "export the key as PEM from its source."),
    form(
        Words("pkcs7-signature"),
        "a signed S/MIME message",
        "`openssl smime -pk7out -in FILE -out new.pem` extracts the signature with its certificates.",
    ),
    form(
        Words("pkcs7-mime"),
        "an S/MIME message",
        "if it is signed, `openssl smime -pk7out -in FILE -out new.pem` extracts the signature with its \
         certificates.",
    ),
    form(
        Words("---- BEGIN SSH2 ENCRYPTED PRIVATE KEY"),
        "an SSH.com private key",
        "`puttygen FILE -O private-openssh -o new` converts it.",
    ),
    form(Start(b"SSH PRIVATE KEY FILE FORMAT 1"), "an SSH version 1 key", "generate a new key in Strongroom."),
    form(Block(REQUEST), A_REQUEST, CERTIFIED),
    form(Block("NEW CERTIFICATE REQUEST"), A_REQUEST, CERTIFIED),
    form(
        Block(REVOCATIONS),
        "a certificate revocation list, not a key",
        "leave it where programs read it.",
    ),
    form(Block(DH_PARAMETERS), DH_GROUP, THE_KEY),
    form(Block("X9.42 DH PARAMETERS"), DH_GROUP, THE_KEY),
    form(Block(DSA_PARAMETERS), "DSA parameters, not a key", THE_KEY),
    form(Block(EC_PARAMETERS), "EC parameters (a curve), not a key", THE_KEY),
    form(Block(DSA), "a DSA key, which is not supported", IMPORTABLE),
    form(Block("DSA PUBLIC KEY"), "a DSA key, which is not supported", IMPORTABLE),
    form(Block("PGP SIGN"), "an OpenPGP signature, not a key", "`gpg --verify FILE` checks it."),
    form(Block("SSH SIGNATURE"), "an OpenSSH signature, not a key", "`ssh-keygen -Y verify` checks it."),
    form(Block("OpenVPN"), "an OpenVPN static key", STAYS),
    form(Block("TSS2"), "a key that is bound to a TPM", STAYS),
    form(Block("PGP PRIVATE KEY"), OPENPGP, GNUPG),
    form(Block("PGP PUBLIC KEY"), OPENPGP, "GnuPG keeps it."),
    form(Block("PGP MESSAGE"), "encrypted by OpenPGP", "`gpg --output new.pem --decrypt FILE` decrypts it."),
    form(Block("AGE ENCRYPTED FILE"), AGE, AGE_OPENS),
    form(Block("ENCRYPTED COSIGN"), COSIGN, COSIGNED),
    form(Block("ENCRYPTED SIGSTORE"), COSIGN, COSIGNED),
    form(Block("NEBULA"), NEBULA, STAYS),
];

fn refused(path: &Path, form: &Form) -> Problem {
    damaged(path, &format!("it is {}", form.what)).next(form.next.replace("FILE", &quoted(path)))
}

fn known(path: &Path, fits: impl Fn(&Sign) -> bool) -> Option<Problem> {
    FORMS.iter().find(|form| fits(&form.sign)).map(|form| refused(path, form))
}

/// Returns the error for a file in a known but unsupported format, or `None` if the format is not recognised. `text` is
/// the file's content if it is a text file.
pub fn file(path: &Path, bytes: &[u8], text: &str) -> Option<Problem> {
    let is_incomplete =
        || serde_json::from_str::<serde::de::IgnoredAny>(text).is_err_and(|error| error.is_eof());
    if text.starts_with(['{', '[']) && is_incomplete() {
        return Some(truncated(path, "its JSON is incomplete"));
    }
    known(path, |sign| match sign {
        Start(start) => bytes.starts_with(start),
        Like(is_like) => is_like(bytes),
        Words(words) => text.contains(words),
        Block(_) => false,
    })
}

/// Returns the error for a file whose format is not recognised at all.
pub fn unknown(path: &Path, bytes: &[u8]) -> Problem {
    if !bytes.trim_ascii().is_empty() && pem::BEGIN.as_bytes().starts_with(bytes.trim_ascii()) {
        return truncated(path, "it ends within its first line");
    } else if bytes.windows(pem::END.len()).any(|window| window == pem::END.as_bytes()) {
        return truncated(path, "its PEM has no BEGIN line");
    }
    let failure = damaged(path, "this is neither PEM nor DER");
    match matches!(bytes.len(), 16 | 24 | 32) || is_text(bytes) {
        true => failure.next(format!(
            "if it is a secret key: `strongroom key import secret {} --key-type aes`.",
            quoted(path)
        )),
        false => failure,
    }
}

/// Returns the error for a PEM block that cannot be imported.
pub fn block(path: &Path, tag: &str) -> Problem {
    let known = known(path, |sign| matches!(sign, Block(block) if tag.starts_with(block)));
    known.unwrap_or_else(|| damaged(path, &format!("it holds a PEM block {tag:?}, which is not supported")))
}

/// Returns the error for a text whose blocks do not parse as PEM, such as OpenPGP's ASCII armour.
pub fn blocks(path: &Path, text: &[u8]) -> Problem {
    let text = pem::text(text).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    if pem::is_truncated(&text) {
        return truncated(path, "a PEM block has no END line");
    }
    let known =
        known(path, |sign| matches!(sign, Block(block) if text.contains(&format!("-----BEGIN {block}"))));
    known.unwrap_or_else(|| {
        damaged(path, "its PEM is damaged: a line is missing, or has characters that are not base64")
    })
}

/// Returns the error for a private key that is encrypted with an unsupported scheme, such as PBES1.
pub fn old_encryption(path: &Path, what: &str) -> Problem {
    let command = "openssl pkcs8 -topk8 -provider legacy -provider default -in";
    damaged(path, what).next(format!("`{command} {} -out new.pem` re-encrypts it.", quoted(path)))
}
