//! Imports a wrapped key, for `key unwrap` and `key import wrapped`.

use crate::key::import::options::ImportOptions;
use crate::key::method::{OaepHashes, WrapMethod, build_not_allowed_error};
use crate::key::warnings::{warn_of_second_import, warn_of_unsuitable_parent};
use crate::output::{CommandResult, Failure, Output};
use cryptoki_sys::*;
use serde_json::json;
use strongroom_base::error::{Code, Error};
use strongroom_base::format::hex;
use strongroom_client::admin::Session;
use strongroom_model::object::{Template, Value, text};
use strongroom_model::token::Handle;
use strongroom_operations::import::plan_unwrap;
use strongroom_operations::key::find::warn_duplicate_id;
use strongroom_operations::key::find::warn_duplicate_label;

/// The type and class of a wrapped key, named as in the CloudHSM CLI.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum KeyTypeClass {
    Aes,
    GenericSecret,
    RsaPrivate,
    EcPrivate,
    Ed25519Private,
}

impl KeyTypeClass {
    /// Returns the `CKA_CLASS` and `CKA_KEY_TYPE` attributes for this kind of key.
    fn class_and_type_attributes(self) -> [(u64, Value); 2] {
        let (class, key_type) = match self {
            KeyTypeClass::Aes => (CKO_SECRET_KEY, CKK_AES),
            KeyTypeClass::GenericSecret => (CKO_SECRET_KEY, CKK_GENERIC_SECRET),
            KeyTypeClass::RsaPrivate => (CKO_PRIVATE_KEY, CKK_RSA),
            KeyTypeClass::EcPrivate => (CKO_PRIVATE_KEY, CKK_EC),
            KeyTypeClass::Ed25519Private => (CKO_PRIVATE_KEY, CKK_EC_EDWARDS),
        };
        [(CKA_CLASS, Value::Ulong(class)), (CKA_KEY_TYPE, Value::Ulong(key_type))]
    }
}

/// A wrapped key to import into the token.
pub(crate) struct WrappedKeyImport<'a> {
    pub(crate) method: WrapMethod,
    pub(crate) kind: KeyTypeClass,
    pub(crate) hashes: &'a OaepHashes,
    pub(crate) unwrapping: Handle,
    /// The name of the unwrapping key, as the user typed it.
    pub(crate) name: &'a str,
    pub(crate) blob: &'a [u8],
    pub(crate) placing: &'a ImportOptions,
}

fn build_unwrap_error(error: Error) -> Failure {
    error.explain(|code| match code {
        Code::WrappedKeyInvalid | Code::WrappedKeyLenRange => {
            Failure::new("Unwrapping failed, or the result is not a key of the specified type; nothing was imported.")
                .because("the key was wrapped with another key or hash, the file was modified or truncated, or the wrapped \
                 private key is not PKCS#8")
                .hint("check the unwrapping key, --key-type-class, and for RSA --hash and --mgf; `openssl pkcs8 -topk8 -nocrypt -outform DER` writes PKCS#8.")
        }
        _ => code.into(),
    })
}

impl WrappedKeyImport<'_> {
    /// Unwraps the key. Returns `None` without creating it if an object in the token matches one of the search
    /// templates in `absent`.
    fn unwrap_unless_present(
        &self,
        session: &Session,
        template: Template,
        absent: &[Template],
    ) -> Result<Option<Handle>, Failure> {
        let params = self.method.params(self.hashes.hash, self.hashes.mgf);
        let key = session.unwrap_key(
            self.method.mechanism()?,
            params,
            self.unwrapping,
            self.blob,
            template,
            absent,
        );
        key.map_err(|error| match error.code() {
            Code::KeyFunctionNotPermitted => build_not_allowed_error(error, self.name, "", "unwrap"),
            _ => build_unwrap_error(error),
        })
    }

    fn template(&self, session: &Session, base: Vec<(u64, Value)>) -> Result<Template, Failure> {
        let mut template = self.placing.settings().key_template(session, base)?;
        template.extend(self.kind.class_and_type_attributes());
        Ok(template)
    }

    /// Unwraps the key into a persistent token object. The key is first unwrapped into a temporary session object,
    /// because its default `CKA_ID` is computed from the key itself.
    pub(crate) fn import(&self, session: &Session, label: &str) -> CommandResult {
        let session_key = self
            .unwrap_unless_present(session, self.kind.class_and_type_attributes().to_vec(), &[])?
            .ok_or(Error::GeneralError)?;
        let found = plan_unwrap(session, &self.placing.settings(), session_key, label);
        session.destroy([session_key])?;
        let found = found?;
        let mut base = vec![text(CKA_LABEL, &found.label)];
        base.extend(found.id.clone().map(|id| (CKA_ID, Value::Bytes(id))));
        let outcome = match found.present {
            true => "is there already",
            false => {
                // A concurrent import may have created the same key. Start again, so that it counts as existing.
                if self
                    .unwrap_unless_present(session, self.template(session, base)?, &found.absent)?
                    .is_none()
                {
                    return self.import(session, label);
                }
                "is imported"
            }
        };
        if let Some(public) = found.public {
            session.create([public], [])?;
        }
        if !found.present {
            warn_duplicate_label(session, &found.label);
            found.id.iter().for_each(|id| warn_duplicate_id(session, id));
        }
        warn_of_unsuitable_parent(session, self.unwrapping, self.name);
        let id = hex(&found.id.unwrap_or_default());
        let output = Output::message(
            format!("{} {outcome} ({}).", found.label, found.description),
            json!({ "label": found.label, "key_id": id, "imported": !found.present, "kind": found.description }),
        );
        self.placing.closing.choice().add_to_output(session, output)
    }

    /// Call this after the import, if the unwrapping key stays.
    pub(crate) fn warn_of_second_import(&self, session: &Session) -> Result<(), Failure> {
        let has_approvers = !self.placing.closing.choice().approvers.is_empty();
        warn_of_second_import(session, self.unwrapping, self.name, has_approvers)
    }
}
