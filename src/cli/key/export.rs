//! `key export`: writes a key pair's public key.

use super::describe::find_public_key_info;
use super::result::write_public_data;
use crate::context::Context;
use crate::output::{CommandResult, failure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use std::path::Path;
use strongroom_keyfile::{pem, public_key};

#[derive(Clone, Copy, clap::ValueEnum)]
pub(crate) enum FileEncoding {
    /// A SubjectPublicKeyInfo in PEM.
    Pem,
    /// A SubjectPublicKeyInfo in DER.
    Der,
    /// A line for OpenSSH's authorized_keys.
    Ssh,
    /// A JSON Web Key, with its thumbprint as kid.
    Jwk,
}

pub(crate) fn export_public_key(
    context: &mut Context,
    name: &str,
    encoding: FileEncoding,
    path: Option<&Path>,
) -> CommandResult {
    let (_, info) = context.find(|session| find_public_key_info(session, name))?;
    let refuse = |format: &str, types: &str| {
        failure!("{name} cannot be written as {format}, which takes only {types}.")
            .hint("use --encoding pem or der.")
    };
    let (bytes, data) = match encoding {
        FileEncoding::Pem => {
            let text = pem::encode("PUBLIC KEY", info);
            (text.clone().into_bytes(), json!({ "key": name, "pem": text }))
        }
        FileEncoding::Der => (info.clone(), json!({ "key": name, "der": STANDARD.encode(info) })),
        FileEncoding::Ssh => {
            let line = public_key::format_ssh_line(&info, name)
                .ok_or_else(|| refuse("an SSH key", "RSA, P-256, P-384, P-521 and Ed25519"))?;
            (format!("{line}\n").into_bytes(), json!({ "key": name, "ssh": line }))
        }
        FileEncoding::Jwk => {
            let jwk = public_key::build_jwk(&info).ok_or_else(|| {
                refuse("a JWK", "RSA, P-256, P-384, P-521, secp256k1, Ed25519, Ed448, X25519 and X448")
            })?;
            (format!("{jwk}\n").into_bytes(), json!({ "key": name, "jwk": jwk }))
        }
    };
    write_public_data("public key", path, bytes, data)
}
