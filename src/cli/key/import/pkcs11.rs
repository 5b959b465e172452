//! `key import pkcs11`: copies keys and certificates from another token, through that token's PKCS#11 library. A secret
//! key is read directly if its value is readable. All other keys are exported wrapped under a temporary key.

use super::import_each;
use crate::context::Context;
use crate::identity::{SOURCE_PIN_VARIABLE, read_source_pin};
use crate::key::import::options::ImportOptions;
use crate::module::{Module, ModuleError, ModuleSession};
use crate::output::{CommandResult, Failure, failure, quoted};
use cryptoki_sys::*;
use std::path::{Path, PathBuf};
use strongroom_base::format::hex;
use strongroom_base::hint::hint;
use strongroom_base::notices::note_skipped;
use strongroom_client::admin::Session as OwnSession;
use strongroom_crypto::{Secret, aes, pkcs8};
use strongroom_keyfile::diagnosis;
use strongroom_keyfile::read::{KeyFileContent, KeyFileItem};
use strongroom_model::object::Value;
use strongroom_model::token::Role;
use strongroom_operations::import::{self, ImportError, ImportResult};
use strongroom_operations::key::state::AttributeReader;
use strongroom_operations::parameters::Bytes;
use strongroom_pkcs11::MANUFACTURER;
use strongroom_softhsm2::mark::{self, Edition};

/// The attributes that restrict a key's use in the source token, with their names for `--attributes`.
const RESTRICTIONS: [(u64, &str); 3] = [
    (CKA_ALWAYS_AUTHENTICATE, "always-authenticate"),
    (CKA_ALLOWED_MECHANISMS, "allowed-mechanisms"),
    (CKA_WRAP_WITH_TRUSTED, "wrap-with-trusted"),
];

const IMPORTABLE_CLASSES: [(CK_OBJECT_CLASS, &str); 3] =
    [(CKO_PRIVATE_KEY, "private key"), (CKO_SECRET_KEY, "secret key"), (CKO_CERTIFICATE, "certificate")];

#[derive(clap::Args)]
pub(crate) struct Pkcs11 {
    /// The source token's PKCS#11 library, such as /usr/lib/softhsm/libsofthsm2.so. The PIN is read from
    /// STRONGROOM_FROM_PIN, or prompted for.
    module: PathBuf,
    /// The other token's label [default: the only token there].
    #[arg(long, value_name = "LABEL")]
    from_token: Option<String>,
    /// Show what would be imported, and store nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    placing: ImportOptions,
}

/// A key or certificate in the third-party token that is being imported from.
struct SourceObject {
    class: CK_OBJECT_CLASS,
    handle: CK_OBJECT_HANDLE,
    label: String,
    id: Vec<u8>,
}

impl From<ModuleError> for ImportError {
    fn from(module_error: ModuleError) -> ImportError {
        ImportError::Source(module_error.into())
    }
}

/// Selects the token to import from, and returns its slot ID and label.
fn token(module: &Module, label: Option<&str>) -> Result<(CK_SLOT_ID, String), Failure> {
    let mut tokens = module.tokens()?;
    let labels = tokens.iter().map(|(_, label)| label.as_str()).collect::<Vec<_>>().join(", ");
    tokens.retain(|(_, own)| label.is_none_or(|label| label == own));
    match (tokens.pop(), tokens.is_empty()) {
        (Some(token), true) => Ok(token),
        (Some(_), false) => Err(failure!("There are several tokens: {labels}.")
            .hint("select one with --from-token; if labels are identical, rename the source tokens first.")),
        (None, _) if labels.is_empty() => {
            Err(Failure::new("The source PKCS#11 library reports no initialised token.")
                .hint("run this as a user who may read that token (SoftHSM2: `softhsm2-util --show-slots`)."))
        }
        (None, _) => {
            Err(failure!("The source PKCS#11 library has no token with that label; it has: {labels}.")
                .hint("select one of these tokens with --from-token."))
        }
    }
}

fn log_in<'a>(
    module: &'a Module,
    (slot, label): &(CK_SLOT_ID, String),
) -> Result<ModuleSession<'a>, Failure> {
    let pin = read_source_pin(Role::User, label)?;
    module.log_in(*slot, &pin).map_err(|module_error| match module_error.code {
        CKR_PIN_INCORRECT | CKR_PIN_LEN_RANGE | CKR_PIN_INVALID => failure!(
            "The PIN of the token {label} is wrong; that token counts this as a failed login."
        )
        .hint(hint!(
            "try again with that token's user PIN ({SOURCE_PIN_VARIABLE}): too many wrong ones may lock it.",
            SOURCE_PIN_VARIABLE
        )),
        CKR_PIN_LOCKED => failure!("The PIN of the token {label} is locked.")
            .hint("ask its security officer to set a new PIN with that token's own tools."),
        _ => module_error.into(),
    })
}

/// Lists the source token's keys and certificates, each with a display name. Keys come first, so that the import can
/// match certificates to them.
fn list_source_objects(session: &ModuleSession<'_>) -> Result<Vec<(String, SourceObject)>, Failure> {
    let mut originals = Vec::new();
    for (class, _) in IMPORTABLE_CLASSES {
        for handle in session.find(class)? {
            let bytes =
                |kind| Ok::<_, Failure>(session.attribute(handle, kind)?.unwrap_or_default().to_vec());
            let (mut label, id) = (String::from_utf8_lossy(&bytes(CKA_LABEL)?).into_owned(), bytes(CKA_ID)?);
            if label.is_empty() {
                label = hex(&id);
            }
            let original = SourceObject { class, handle, label, id };
            originals.push((original.name(), original));
        }
    }
    note_other_objects(session, &originals);
    Ok(originals)
}

/// Names the data objects, and the public keys that do not come along with a private key.
fn note_other_objects(session: &ModuleSession<'_>, imported: &[(String, SourceObject)]) {
    for (class, noun) in [(CKO_PUBLIC_KEY, "public key"), (CKO_DATA, "data object")] {
        for handle in session.find(class).unwrap_or_default() {
            let bytes = |kind| session.attribute(handle, kind).ok().flatten().unwrap_or_default();
            let id = bytes(CKA_ID);
            let label = String::from_utf8_lossy(&bytes(CKA_LABEL)).into_owned();
            let is_its_half = |key: &SourceObject| {
                key.class == CKO_PRIVATE_KEY && key.id == id[..] && (!id.is_empty() || key.label == label)
            };
            if class == CKO_DATA || !imported.iter().any(|(_, key)| is_its_half(key)) {
                note_skipped(
                    "The source token",
                    format_args!("the {noun} {}", if label.is_empty() { hex(&id) } else { label }),
                );
            }
        }
    }
}

impl SourceObject {
    fn name(&self) -> String {
        let word =
            IMPORTABLE_CLASSES.iter().find(|(class, _)| *class == self.class).map_or("", |(_, word)| word);
        format!("{word} {}", self.label)
    }

    /// Builds the error for a key that the source token will not export. If the key was imported into that token, the
    /// error advises importing the key's original file instead.
    fn build_not_extractable_error(&self, session: &ModuleSession<'_>, reason: &str) -> ImportError {
        let value = |kind| session.attribute(self.handle, kind).ok().flatten();
        if value(CKA_LOCAL).is_none_or(|local| local[..] != [CK_FALSE]) {
            return ImportError::NotExtractable(
                Failure::new(reason).hint("generate a new key in Strongroom to replace it."),
            );
        }
        let source = match self.class {
            CKO_PRIVATE_KEY => "FILE",
            _ if value(CKA_KEY_TYPE).is_some_and(|kind| kind[..] == CKK_AES.to_ne_bytes()) => {
                "secret FILE --key-type aes"
            }
            _ => "secret FILE --key-type generic-secret",
        };
        let label = quoted(Path::new(&self.label));
        let id = if self.id.is_empty() { String::new() } else { format!(" --id {}", hex(&self.id)) };
        ImportError::NotExtractable(Failure::new(reason).hint(hint!(
            "this key was imported into the source token, so import its original file: `strongroom key import \
             {source} --label {label}{id}`.",
            source,
            label,
            id
        )))
    }

    /// Returns a public attribute that identifies this private key: its RSA modulus, or the EC point of the public key
    /// with the same `CKA_ID`, if there is exactly one.
    fn find_identifying_attribute(&self, session: &ModuleSession<'_>) -> Option<(CK_ATTRIBUTE_TYPE, Value)> {
        let value = |object, kind| session.attribute(object, kind).ok().flatten().map(|value| value.to_vec());
        if let Some(modulus) = value(self.handle, CKA_MODULUS).filter(|modulus| !modulus.is_empty()) {
            return Some((CKA_MODULUS, Value::Bytes(modulus)));
        }
        let mut public_keys = session.find(CKO_PUBLIC_KEY).ok()?;
        public_keys.retain(|public_key| {
            !self.id.is_empty() && value(*public_key, CKA_ID).as_ref() == Some(&self.id)
        });
        let [public_key] = public_keys[..] else { return None };
        Some((CKA_EC_POINT, Value::Bytes(value(public_key, CKA_EC_POINT).filter(|point| !point.is_empty())?)))
    }

    /// Checks whether Strongroom's token already has this non-extractable private key, imported from its original file.
    /// If so, returns an "already present" result; otherwise `None`.
    fn find_existing_import(&self, session: &ModuleSession<'_>, own: &OwnSession) -> Option<ImportResult> {
        if self.class != CKO_PRIVATE_KEY {
            return None;
        }
        let terms = [(CKA_CLASS, Value::Ulong(CKO_PRIVATE_KEY)), self.find_identifying_attribute(session)?];
        let key = AttributeReader { session: own, key: own.find(terms).ok()?.pop()? };
        let label = String::from_utf8_lossy(&key.bytes(CKA_LABEL)).into_owned();
        Some(ImportResult { label, id: key.bytes(CKA_ID), present: true, ..ImportResult::default() })
    }

    /// Exports a key whose value cannot be read. The source token wraps the key under a temporary AES key, and this
    /// process unwraps it.
    fn export_by_wrapping(&self, session: &ModuleSession<'_>) -> Result<Secret, ImportError> {
        let extractable = session.attribute(self.handle, CKA_EXTRACTABLE)?;
        if extractable.is_some_and(|value| value[..] == [CK_FALSE]) {
            return Err(self.build_not_extractable_error(
                session,
                "The key is not extractable, so it cannot be exported from the source token.",
            ));
        }
        let wrapping_key = Secret::random(32)?;
        let wrapped = session.wrap(self.handle, &wrapping_key).map_err(|module_error| match module_error.code {
            CKR_KEY_NOT_WRAPPABLE | CKR_KEY_UNEXTRACTABLE => {
                self.build_not_extractable_error(session, "The source token refuses to wrap the key: it cannot wrap this key type, or requires a trusted \
                 wrapping key.")
            }
            _ => module_error.into(),
        })?;
        let opened = aes::key_wrap::unwrap(&wrapping_key, true, &wrapped);
        Ok(opened.map_err(|_| {
            Failure::new("The wrapped key from that token is not in the format of AES key wrap with padding (RFC 5649).")
        })?)
    }

    fn kind(&self, session: &ModuleSession<'_>) -> Result<KeyFileContent, ImportError> {
        let value = |kind| session.attribute(self.handle, kind);
        Ok(match self.class {
            CKO_CERTIFICATE => KeyFileContent::Certificate(value(CKA_VALUE)?.unwrap_or_default().to_vec()),
            CKO_SECRET_KEY => {
                let number = |kind| {
                    let bytes = value(kind)?.and_then(|value| value[..].try_into().ok());
                    Ok::<_, ImportError>(bytes.map(CK_ULONG::from_ne_bytes))
                };
                let mut key = value(CKA_VALUE)?.map_or_else(|| self.export_by_wrapping(session), Ok)?;
                // SoftHSM2 pads the key with zeros to a whole block before it wraps it. A key that it has unwrapped has
                // the length 0.
                key.truncate(
                    number(CKA_VALUE_LEN)?
                        .filter(|length| *length > 0)
                        .map_or(key.len(), |length| length as usize),
                );
                KeyFileContent::Secret(number(CKA_KEY_TYPE)?.unwrap_or(CKK_GENERIC_SECRET), key)
            }
            _ => {
                let bytes = self.export_by_wrapping(session)?;
                KeyFileContent::Private(pkcs8::decode_wrapped(&bytes).map_err(|_| {
                    let unpadded = strongroom_model::ber::split_first_element(&bytes)
                        .map_or(&bytes[..], |(key, _)| key.whole);
                    diagnosis::diagnose_rejected_der(Path::new(&self.name()), unpadded, Some("key"))
                })?)
            }
        })
    }
}

impl Pkcs11 {
    pub(crate) fn run(&self, context: &mut Context) -> CommandResult {
        // Open the destination token before loading the third-party PKCS#11 module. That module may load a second copy
        // of Strongroom, for example through p11-kit's proxy, and the second copy must not open the token's file first.
        context.session()?;
        let library = std::fs::read(&self.module).unwrap_or_default();
        if mark::read_edition(&library, &mark::OF_LIBRARY) == Some(Edition::ForTests) {
            return Err(Failure::new("That is the drop-in for tests, whose keys were never protected.")
                .hint("create new keys in this token."));
        }
        let module = Module::load(&self.module)?;
        if module.manufacturer()? == MANUFACTURER {
            return Err(Failure::new("That is Strongroom's own library, not another token's.")
                .hint("to copy a key between Strongroom tokens, use `strongroom key wrap` and `key import wrapped`."));
        }
        let token = token(&module, self.from_token.as_deref())?;
        let session = log_in(&module, &token)?;
        let is_softhsm2 = module.manufacturer()? == "SoftHSM";
        let source_objects = list_source_objects(&session)?;
        if source_objects.is_empty() {
            return Err(failure!("The token {} has no keys or certificates.", token.1)
                .hint("select another token with --from-token, if there is one."));
        }
        // Always skip objects that already exist, because migrating from another token may take several runs of this
        // command.
        let placing = ImportOptions { skip_existing: true, ..self.placing.clone() };
        let import = if self.dry_run { import::preview_import } else { import::import_items };
        let outcome =
            import_each(context, "object", &source_objects, &placing, self.dry_run, |original, own| {
                let id = Some(Bytes(original.id.clone())).filter(|Bytes(id)| !id.is_empty());
                let placing = ImportOptions { id: placing.id.clone().or(id), ..placing.clone() };
                match original.kind(&session) {
                    Ok(kind) => {
                        let items = [KeyFileItem { kind, name: Some(original.label.clone()) }];
                        let mut result = import(own, &placing.settings(), &items, &token.1)?;
                        for &(kind, name) in RESTRICTIONS.iter().filter(|_| result.has_new_key) {
                            let value = session.attribute(original.handle, kind).ok().flatten();
                            let is_set = value.is_some_and(|value| value.iter().any(|byte| *byte != 0));
                            if is_set && placing.attributes.iter().all(|(given, _)| *given != kind) {
                                let key = original.name();
                                result.notes.push(format!("Warning: {key} loses its restriction {name}."));
                            }
                        }
                        Ok(result)
                    }
                    Err(refused @ ImportError::NotExtractable(_)) => {
                        original.find_existing_import(&session, own).ok_or(refused)
                    }
                    Err(refused) => Err(refused),
                }
            });
        outcome.map_err(|failure| match is_softhsm2 {
            true => failure.because("`strongroom key import softhsm2 DIRECTORY` reads SoftHSM2's files, and takes non-extractable keys too"),
            false => failure,
        })
    }
}
