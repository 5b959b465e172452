//! Selects the key versions to which a command applies, and lists them in its output.
//!
//! A command that names the active version applies to all versions. With `--only`, or if it names another version, it
//! applies to that version alone.

use crate::output::{Failure, Output};
use cryptoki_sys::CKA_LABEL;
use serde_json::Value;
use strongroom_base::error::Error;
use strongroom_client::admin::Session;
use strongroom_model::object::attribute::CKA_STRONGROOM_OWNER;
use strongroom_model::token::Handle;
use strongroom_operations::key::state::read_text_attribute;

#[derive(Clone, Copy, clap::Args)]
pub(crate) struct VersionScope {
    /// Apply the command only to this version of the key.
    #[arg(long)]
    only: bool,
}

/// The versions of a rotated key that a command applies to, including the version that the user named.
pub(crate) struct SelectedVersions {
    pub(crate) keys: Vec<Handle>,
    pub(crate) owner: String,
    labels: Vec<String>,
    /// The labels of the versions that are not selected.
    unselected: Vec<String>,
}

/// Returns `otherwise` if the call failed because the server is too old to support it. Such a server applies every
/// change to a single key version.
fn or_if_unsupported<T>(result: Result<T, Error>, otherwise: T) -> Result<T, Error> {
    match result {
        Err(Error::FunctionNotSupported) => Ok(otherwise),
        other => other,
    }
}

impl VersionScope {
    pub(crate) fn select(self, session: &Session, key: Handle) -> Result<SelectedVersions, Failure> {
        if self.only {
            or_if_unsupported(session.change_one_version(), ())?;
        }
        let keys = or_if_unsupported(session.affected_versions(key), vec![key])?;
        let mut values = session.attributes(key, [CKA_LABEL, CKA_STRONGROOM_OWNER])?.into_iter();
        let mut next_text = || {
            let value = values.next().unwrap_or(Err(Error::GeneralError));
            value.map(|value| String::from_utf8_lossy(value.bytes().unwrap_or_default()).into_owned())
        };
        let (label, owner) = (next_text()?, next_text()?);
        let (mut labels, mut unselected) = (vec![label], Vec::new());
        for version in session.versions(key)? {
            if version != key {
                let label = read_text_attribute(session, version, CKA_LABEL)?;
                if keys.contains(&version) { &mut labels } else { &mut unselected }.push(label);
            }
        }
        Ok(SelectedVersions { keys, owner, labels, unselected })
    }
}

impl SelectedVersions {
    /// Joins the name that the user typed and the labels of the other selected versions.
    pub(crate) fn display_names(&self, key: &str) -> String {
        [&[key.to_owned()], &self.labels[1..]].concat().join(", ")
    }

    /// Adds the labels of the selected versions to the JSON output.
    pub(crate) fn add_labels_to_output(&self, output: Output) -> Output {
        output.with("versions", self.labels.iter().cloned().map(Value::String).collect())
    }

    /// Adds the selected versions to the JSON output, and a line that says whether the command also changed the key's
    /// other versions.
    pub(crate) fn add_versions_to_output(&self, output: Output) -> Output {
        let output = self.add_labels_to_output(output);
        match (&self.labels[1..], &self.unselected[..]) {
            ([], []) => output,
            ([], unselected) => {
                output.append_line(format!("These other versions are unchanged: {}.", unselected.join(", ")))
            }
            (others, _) => output.append_line(format!("The same applies to {}.", others.join(", "))),
        }
    }
}
