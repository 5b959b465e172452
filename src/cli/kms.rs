//! `strongroom kms`: lets AWS KMS use the token's keys, through an external key store (XKS) proxy, API version 1.
//!
//! A key store is a URI path prefix with its own credentials and keys. All of it is stored in the token (see
//! `strongroom_xks::store`), so every host of a cluster serves the same key stores. [`serve`] handles the requests from
//! KMS.

mod serve;

use crate::context::{Context, LocalLogin, Run};
use crate::output::{CommandResult, Failure, Output, failure};
use cryptoki_sys::*;
use serde::Serialize;
use serde_json::json;
use std::path::PathBuf;
use strongroom_base::error::Error;
use strongroom_base::hint::{Hint, hint};
use strongroom_files::output::{FileSensitivity, write_new};
use strongroom_model::key_store::KeyStoreSettings;
use strongroom_model::object::attribute::CKA_STRONGROOM_APPROVERS;
use strongroom_model::object::{Value, text};
use strongroom_model::token::Handle;
use strongroom_operations::key::names;
use strongroom_operations::key::state::{self, KeyState};
use strongroom_xks::store::{LoggedInUserSession, XksKeyStore};
use strongroom_xks::{credentials, operations};

#[derive(clap::Subcommand)]
pub(crate) enum KmsCommand {
    /// Serve requests from KMS over HTTPS, until SIGTERM.
    Serve(serve::KmsServe),
    /// Create a key store, and write the file to upload in the KMS console.
    CreateStore {
        /// The key store's name: letters, digits, - and _.
        #[arg(value_parser = parse_store_name)]
        name: String,
        /// The AWS region of the KMS that uses it, such as eu-central-1.
        #[arg(long, value_parser = parse_region)]
        region: String,
        /// The prefix of the URI path that KMS requests [default: the store's name].
        #[arg(long, value_parser = parse_uri_prefix)]
        prefix: Option<String>,
        /// The file to write [default: NAME.json].
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// Also decrypt what AWS's sample proxy encrypted with these keys.
        #[arg(long)]
        opens_sample_proxy: bool,
    },
    /// Create new credentials for a key store. The current ones stay valid until the next rotation.
    RotateCredentials {
        /// The key store's name.
        store: String,
        /// The file to write [default: STORE-ACCESSKEYID.json].
        #[arg(long, value_name = "FILE", conflicts_with = "end_old")]
        out: Option<PathBuf>,
        /// Do not create credentials; revoke all but the newest now.
        #[arg(long)]
        end_old: bool,
    },
    /// Generate an AES-256 key for a key store, or add an existing one.
    AddKey {
        /// The key store's name.
        store: String,
        /// The external key id that KMS asks for: letters, digits, - . and _.
        #[arg(value_parser = parse_external_key_id)]
        key_id: String,
        /// Use this existing key, named by its label or id, instead of generating one.
        #[arg(long, value_name = "KEY")]
        key: Option<String>,
    },
    /// Take a key out of a key store. It stays in the token.
    RemoveKey {
        /// The key store's name.
        store: String,
        /// The external key id, as `kms list` shows it.
        key_id: String,
    },
    /// List the key stores and their keys.
    List,
    /// Delete a key store and its credentials. Its keys stay in the token.
    DeleteStore {
        /// The key store's name.
        store: String,
    },
}

/// Checks that `text` has 1 to `max_length` characters, each a letter, a digit or one of `others`.
fn parse_identifier(text: &str, max_length: usize, others: &str) -> Result<String, String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || others.contains(c);
    match (1..=max_length).contains(&text.len()) && text.chars().all(allowed) {
        true => Ok(text.to_owned()),
        false => Err(format!("expected 1 to {max_length} characters from letters, digits and {others}")),
    }
}

fn parse_store_name(text: &str) -> Result<String, String> {
    parse_identifier(text, 64, "-_")
}

/// Parses an XKS external key ID. Rejects `.` and `..`: AWS KMS signs the normalised URI path (RFC 3986 §5.2.4) but
/// sends the original, so the request signature would never verify.
fn parse_external_key_id(text: &str) -> Result<String, String> {
    match text {
        "." | ".." => Err("AWS treats . and .. as directory names; choose another key ID".into()),
        _ => parse_identifier(text, 128, "-._"),
    }
}

fn parse_uri_prefix(text: &str) -> Result<String, String> {
    let text = text.trim_matches('/');
    if text.contains("//") {
        return Err("AWS treats // as /; remove one slash".into());
    }
    // The whole URI path, up to `v1`, may have at most 128 characters, which leaves 116 for the prefix.
    parse_identifier(text, 116, "/-_")
}

fn parse_region(text: &str) -> Result<String, String> {
    let is_one = text.contains('-') && text.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'));
    if is_one { Ok(text.into()) } else { Err("expected a region such as eu-central-1".into()) }
}

fn open_user_view(context: &mut Context) -> Result<LoggedInUserSession, Failure> {
    let LocalLogin { login, session, .. } = context.log_in_crypto_user()?;
    Ok(LoggedInUserSession {
        library: context.library()?,
        token: context.require_ready_token()?,
        login,
        session,
    })
}

fn find_store(view: &LoggedInUserSession, name: &str) -> Result<XksKeyStore, Failure> {
    view.stores()?.into_iter().find(|store| store.name == name).ok_or_else(|| {
        failure!("You have no key store named {name}.")
            .hint("list your key stores with `strongroom kms list`, or create one with `strongroom kms create-store`.")
    })
}

/// Generates SigV4 credentials for a key store, stores them in the token, and writes the JSON file to upload in the AWS
/// KMS console. Returns the file's path.
fn generate_credentials(
    view: &LoggedInUserSession,
    store: &mut XksKeyStore,
    out: Option<PathBuf>,
) -> Result<PathBuf, Failure> {
    let generated = credentials::SigV4Credentials::new()?;
    let first = store.settings.credentials.is_empty();
    let default_name = match first {
        true => format!("{}.json", store.name),
        false => format!("{}-{}.json", store.name, generated.access_key_id),
    };
    let path = out.unwrap_or_else(|| default_name.into());
    // Write the file before changing the token: this fails if the file exists.
    write_new(
        &path,
        FileSensitivity::Secret,
        generated.to_console_config_json(&store.settings.uri_path()).as_bytes(),
    )?;
    let stored = view.add_credentials(store, &generated);
    if stored.is_err() {
        let _ = std::fs::remove_file(&path);
    }
    stored.map(|()| path).map_err(Failure::from)
}

fn create_key_store(
    context: &mut Context,
    name: &str,
    settings: KeyStoreSettings,
    out: &Option<PathBuf>,
) -> CommandResult {
    let view = open_user_view(context)?;
    let path = settings.uri_path();
    for other in view.stores()? {
        if other.name == name || other.settings.prefix == settings.prefix {
            let other = other.name;
            return Err(failure!("The key store {other} already uses this name or prefix.")
                .hint(hint!("choose another name or prefix, or delete that store with `strongroom kms delete-store {other}`.", other)));
        }
    }
    let region = settings.region.clone();
    let mut store = XksKeyStore { name: name.to_owned(), settings, object: 0 };
    let file = generate_credentials(&view, &mut store, out.clone())?;
    let display_path = file.display();
    Ok(Output::message(
        hint!(
            "Created the key store {name}. Its credentials are in {display_path}: upload that file in the KMS console, \
             then delete it.\nNext: `strongroom kms add-key {name} KEY_ID`, and `strongroom kms serve`.",
            name,
            display_path
        ),
        json!({
            "store": name,
            "prefix": store.settings.prefix,
            "region": region,
            "uri_path": path,
            "access_key_id": store.settings.credentials[0],
            "file": file,
        }),
    ))
}

fn rotate_credentials(
    context: &mut Context,
    name: &str,
    out: &Option<PathBuf>,
    end_old: bool,
) -> CommandResult {
    let view = open_user_view(context)?;
    let mut store = find_store(&view, name)?;
    if end_old {
        view.retain_newest_credentials(&mut store, 1)?;
        let newest = &store.settings.credentials[0];
        let sentence = format!("Only the credentials {newest} are valid now.");
        return Ok(Output::message(sentence, json!({ "store": name, "access_key_id": newest })));
    }
    let file = generate_credentials(&view, &mut store, out.clone())?;
    let (newest, display_path) = (&store.settings.credentials[0], file.display());
    Ok(Output::message(
        hint!(
            "{display_path} has new credentials for KMS (update-custom-key-store). The previous ones stay valid.\nWhen \
             KMS has the new ones: `strongroom kms rotate-credentials {name} --end-old`.",
            display_path,
            name
        ),
        json!({ "store": name, "access_key_id": newest, "file": file }),
    ))
}

/// Checks whether AWS KMS can use a key. Returns `None` if so, and otherwise the reason and a remedy. Extractable keys
/// are rejected too.
fn check_key_suitability(
    view: &LoggedInUserSession,
    key: Handle,
    name: &str,
) -> Result<Option<(&'static str, Hint)>, Failure> {
    let versions = view.token.key_version_handles(view.access(), key)?;
    let Some(active) = view.select_encryption_version(versions.into_iter().rev())? else {
        let next = "ask its owner to share the active version, or to finish the rotation.";
        return Ok(Some(("it is a pending version", next.into())));
    };
    let attributes = |kinds: &[u64]| view.token.attributes(view.access(), active, kinds);
    let kinds = [
        CKA_KEY_TYPE,
        CKA_VALUE_LEN,
        CKA_ENCRYPT,
        CKA_DECRYPT,
        CKA_EXTRACTABLE,
        CKA_SENSITIVE,
        CKA_ALWAYS_AUTHENTICATE,
        CKA_STRONGROOM_APPROVERS,
        CKA_ALLOWED_MECHANISMS,
    ];
    let values = attributes(&kinds)?;
    let is = |at: usize, value: Value| values.get(at).is_some_and(|known| *known == Ok(value));
    let reason = if !is(0, Value::Ulong(CKK_AES)) || !is(1, Value::Ulong(32)) {
        Some("it is not an AES-256 key")
    } else if !is(2, Value::Bool(true)) || !is(3, Value::Bool(true)) {
        Some("it does not allow both encryption and decryption")
    } else if !is(4, Value::Bool(false)) || !is(5, Value::Bool(true)) {
        Some("it can be exported from the token (CKA_EXTRACTABLE)")
    } else if is(6, Value::Bool(true)) {
        Some("it asks for the password at each use (CKA_ALWAYS_AUTHENTICATE)")
    } else if values.get(7).is_some_and(|lines| {
        lines.as_ref().is_ok_and(|lines| lines.bytes().is_some_and(|lines| !lines.is_empty()))
    }) {
        Some("it is a closed key, which the proxy can never open")
    } else if !operations::allows_gcm(values.last()) {
        Some("its CKA_ALLOWED_MECHANISMS lack CKM_AES_GCM")
    } else {
        None
    };
    if let Some(reason) = reason {
        return Ok(Some((reason, "omit --key to generate a new one.".into())));
    }
    let dates = || {
        hint!(
            "change the key's dates with `strongroom key set-validity {name} --from DATE --until DATE`.",
            name = names::argument(name)
        )
    };
    Ok(match state::compute_key_state(&attributes(&state::STATE_ATTRIBUTES)?, state::date_days_from_now(0)) {
        KeyState::Suspended => Some(("it is suspended", state::format_suspension_advice(name))),
        KeyState::NotYetValid => Some(("it is not valid yet", dates())),
        KeyState::Expired => Some(("it has expired", dates())),
        _ => None,
    })
}

fn add_key(context: &mut Context, store: &str, key_id: &str, existing: Option<&str>) -> CommandResult {
    let view = open_user_view(context)?;
    let store = find_store(&view, store)?;
    if view.find_listed_key(&store, key_id)?.is_some() {
        return Err(failure!("The key store {} already has a key {key_id}.", store.name));
    }
    let key = match existing {
        Some(name) => {
            let key = view.find_secret_key(name)?;
            if let Some((reason, next)) = check_key_suitability(&view, key, name)? {
                return Err(failure!("{name} cannot be used as a KMS key: {reason}.").hint(next));
            }
            key
        }
        None => {
            let mut template = vec![text(CKA_LABEL, key_id), (CKA_VALUE_LEN, Value::Ulong(32))];
            let flags = [
                (CKA_TOKEN, true),
                (CKA_PRIVATE, true),
                (CKA_SENSITIVE, true),
                (CKA_EXTRACTABLE, false),
                (CKA_ENCRYPT, true),
                (CKA_DECRYPT, true),
                (CKA_WRAP, false),
                (CKA_UNWRAP, false),
                (CKA_SIGN, false),
                (CKA_VERIFY, false),
                (CKA_DERIVE, false),
            ];
            template.extend(flags.map(|(kind, value)| (kind, Value::Bool(value))));
            view.generate_key(template)?
        }
    };
    let id = view.add_key(&store, key_id, key)?;
    let name = &store.name;
    Ok(Output::message(
        format!("KMS can use the key {key_id} of the key store {name}."),
        json!({ "store": name, "key_id": key_id, "id": id }),
    ))
}

#[derive(Serialize)]
struct KeyStoreRow {
    store: String,
    prefix: String,
    region: String,
    keys: Vec<String>,
    credentials: Vec<String>,
}

fn list_key_stores(view: &LoggedInUserSession) -> CommandResult {
    let row = |store: XksKeyStore| {
        let keys = view.list_key_ids(&store)?;
        let KeyStoreSettings { prefix, region, credentials, .. } = store.settings;
        Ok(KeyStoreRow { store: store.name, prefix, region, keys, credentials })
    };
    let rows = view.stores()?.into_iter().map(row).collect::<Result<Vec<_>, Error>>()?;
    Ok(Output::rows("key_stores", rows))
}

impl Run for KmsCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            KmsCommand::Serve(serve) => serve.run(context),
            KmsCommand::CreateStore { name, region, prefix, out, opens_sample_proxy } => {
                let settings = KeyStoreSettings {
                    prefix: prefix.as_ref().unwrap_or(name).clone(),
                    region: region.clone(),
                    opens_sample_proxy: *opens_sample_proxy,
                    credentials: Vec::new(),
                };
                create_key_store(context, name, settings, out)
            }
            KmsCommand::RotateCredentials { store, out, end_old } => {
                rotate_credentials(context, store, out, *end_old)
            }
            KmsCommand::AddKey { store, key_id, key } => add_key(context, store, key_id, key.as_deref()),
            KmsCommand::RemoveKey { store, key_id } => {
                let view = open_user_view(context)?;
                let store = find_store(&view, store)?;
                if !view.remove_key(&store, key_id)? {
                    let name = &store.name;
                    return Err(failure!("The key store {name} has no key {key_id}.")
                        .hint("run `strongroom kms list` to see the key store's keys."));
                }
                let sentence = format!("KMS cannot use {key_id} any more. The key is still in the token.");
                Ok(Output::message(sentence, json!({ "store": store.name, "key_id": key_id })))
            }
            KmsCommand::List => list_key_stores(&open_user_view(context)?),
            KmsCommand::DeleteStore { store } => {
                let view = open_user_view(context)?;
                let store = find_store(&view, store)?;
                view.delete_store(&store)?;
                let sentence =
                    format!("The key store {} is deleted. Its keys are still in the token.", store.name);
                Ok(Output::message(sentence, json!({ "store": store.name })))
            }
        }
    }
}
