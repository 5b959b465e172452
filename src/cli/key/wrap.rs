//! `key wrap` and `key unwrap`, with the same wrapping methods as the CloudHSM CLI.

use super::import::require_unexpired;
use super::import::wrapped::{KeyTypeClass, WrappedKeyImport};
use super::method::{OaepHashes, WrapMethod, build_not_allowed_error};
use super::result::write_wrapped_key;
use crate::context::{Context, Run};
use crate::key::import::options::ImportOptions;
use crate::output::{CommandResult, failure};
use cryptoki_sys::*;
use serde_json::json;
use std::path::PathBuf;
use strongroom_base::format::hex;
use strongroom_keyfile::read;
use strongroom_model::object::attribute::{CKA_STRONGROOM_SUSPENDED, Value};
use strongroom_model::object::text;
use strongroom_operations::key::find::{confirm_by_private_key, find_unique_key};
use strongroom_operations::key::state::read_attribute;
use strongroom_operations::key::transport::{TransportKeyMatch, recognize_transport_key};

#[derive(clap::Args)]
pub(crate) struct Wrap {
    /// How the key is wrapped.
    #[arg(value_enum)]
    method: WrapMethod,
    /// The key to be wrapped, by its label or id; it must be yours and extractable.
    #[arg(long, value_name = "KEY")]
    payload: String,
    /// The wrapping key. Its wrap attribute must be true.
    #[arg(long, value_name = "KEY")]
    wrapping: String,
    #[command(flatten)]
    hashes: OaepHashes,
    /// Where the wrapped key goes [default: standard output].
    #[arg(long = "out", alias = "path", value_name = "FILE")]
    path: Option<PathBuf>,
}

#[derive(clap::Args)]
pub(crate) struct Unwrap {
    /// How the key is wrapped.
    #[arg(value_enum)]
    method: WrapMethod,
    /// The unwrapping key. Its unwrap attribute must be true.
    #[arg(long, value_name = "KEY")]
    unwrapping: String,
    /// A file with the wrapped key.
    #[arg(long = "data-path", alias = "path", value_name = "FILE")]
    path: PathBuf,
    /// The type and class of the wrapped key.
    #[arg(long, value_enum, value_name = "CLASS")]
    key_type_class: KeyTypeClass,
    #[command(flatten)]
    hashes: OaepHashes,
    #[command(flatten)]
    placing: ImportOptions,
}

impl Run for Wrap {
    fn run(&self, context: &mut Context) -> CommandResult {
        // Check the output path first, so that the command fails before the key is exported and the export is audited.
        if let Some(path) = self.path.as_deref().filter(|path| path.exists()) {
            return Err(strongroom_files::output::build_write_error(
                path,
                &std::io::ErrorKind::AlreadyExists.into(),
            ));
        }
        let session = context.user_session()?;
        let key = find_unique_key(&session, &self.payload, &[CKO_PRIVATE_KEY, CKO_SECRET_KEY])?;
        let wrapping = find_unique_key(&session, &self.wrapping, &[CKO_PUBLIC_KEY, CKO_SECRET_KEY])?;
        let wrapping = confirm_by_private_key(
            &session,
            &self.wrapping,
            &vec![text(CKA_LABEL, &self.wrapping)],
            wrapping,
        )?;
        for (key, name) in [(key, &self.payload), (wrapping, &self.wrapping)] {
            if read_attribute(&session, key, CKA_STRONGROOM_SUSPENDED)
                .is_ok_and(|value| value == Value::Bool(true))
            {
                return Err(failure!("{name} is suspended; nothing was wrapped.")
                    .hint(strongroom_operations::key::state::format_suspension_advice(name)));
            }
        }
        if matches!(self.method, WrapMethod::AesNoPad)
            && matches!(read_attribute(&session, key, CKA_VALUE_LEN), Ok(Value::Ulong(length)) if length % 8 != 0)
        {
            return Err(failure!(
                "The length of {} is not a multiple of 8 bytes; nothing was wrapped.",
                self.payload
            )
            .hint("use the method aes-zero-pad."));
        }
        let params = self.method.params(self.hashes.hash, self.hashes.mgf);
        let wrapped = session
            .wrap_key(self.method.mechanism()?, params, wrapping, key)
            .map_err(|error| build_not_allowed_error(error, &self.wrapping, &self.payload, "wrap"))?;
        write_wrapped_key(self.path.as_deref(), wrapped, |wrapped| {
            let wrapped = hex(wrapped);
            json!({ "payload": self.payload, "wrapping": self.wrapping, "wrapped": wrapped })
        })
    }
}

impl Run for Unwrap {
    fn run(&self, context: &mut Context) -> CommandResult {
        let blob = read::file(&self.path)?;
        let session = context.user_session()?;
        let unwrapping = find_unique_key(&session, &self.unwrapping, &[CKO_PRIVATE_KEY, CKO_SECRET_KEY])?;
        if recognize_transport_key(&session, unwrapping)? == TransportKeyMatch::Marked {
            require_unexpired(&session, unwrapping, &self.unwrapping)?;
        }
        let label = read::default_label_from_path(&self.path);
        let (method, kind, hashes, placing) = (self.method, self.key_type_class, &self.hashes, &self.placing);
        let name = &self.unwrapping;
        let wrapped = WrappedKeyImport { method, kind, hashes, unwrapping, name, blob: &blob, placing };
        let output = wrapped.import(&session, &label)?;
        wrapped.warn_of_second_import(&session)?;
        Ok(output)
    }
}
