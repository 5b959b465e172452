//! Selects the key versions to which a command applies, and lists them in its output.
//!
//! A command that names the active version applies to all versions. With `--only`, or if it names another version, it
//! applies to that version alone. Whatever a command leaves of the key, it names.

use super::refusal::build_rotated_key_error;
use crate::output::{Failure, Output};
use cryptoki_sys::{CKA_CLASS, CKA_LABEL, CKA_UNIQUE_ID, CKO_PRIVATE_KEY, CKO_PUBLIC_KEY};
use serde_json::json;
use strongroom_base::error::{Code, Error, printable};
use strongroom_base::notices::queue_notice;
use strongroom_client::admin::Session;
use strongroom_model::key_change::{CHANGED_BY_ROTATION, KeyChange};
use strongroom_model::object::attribute::CKA_STRONGROOM_OWNER;
use strongroom_model::object::{Template, Value};
use strongroom_model::token::Handle;
use strongroom_operations::crypto::versions::version_label_or_id;
use strongroom_operations::key::find::{find_namesakes, find_paired_key};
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
    named: Handle,
    /// The attributes of the named version that a rotation changes.
    expected: Template,
    scope: VersionScope,
    pub(super) class: Value,
    pub(crate) owner: String,
    labels: Vec<String>,
    /// The labels of the versions that are not selected.
    unselected: Vec<String>,
}

/// Returns `otherwise` if the call failed because the server is too old to support it. Such a server applies every
/// change to a single key version.
fn or_if_unsupported<T>(result: Result<T, Error>, otherwise: T) -> Result<T, Error> {
    match result {
        Err(error) if error == Error::FunctionNotSupported => Ok(otherwise),
        other => other,
    }
}

fn next_text(values: &mut impl Iterator<Item = Result<Value, Error>>) -> Result<String, Error> {
    let value = values.next().unwrap_or(Err(Error::GeneralError))?;
    Ok(String::from_utf8_lossy(value.bytes().unwrap_or_default()).into_owned())
}

impl VersionScope {
    pub(crate) fn apply_to(self, session: &Session) -> Result<(), Error> {
        if self.only { or_if_unsupported(session.change_one_version(), ()) } else { Ok(()) }
    }

    /// `key` is the object that was found under `name`.
    pub(crate) fn select(
        self,
        session: &Session,
        name: &str,
        key: Handle,
    ) -> Result<SelectedVersions, Failure> {
        self.apply_to(session)?;
        let overview = session.overview(
            key,
            [[CKA_CLASS, CKA_UNIQUE_ID, CKA_STRONGROOM_OWNER], CHANGED_BY_ROTATION].concat(),
        )?;
        let keys = or_if_unsupported(overview.affected, vec![key])?;
        let mut values = overview.attributes.into_iter();
        let class = values.next().unwrap_or(Err(Error::GeneralError))?;
        let (id, owner) = (next_text(&mut values)?, next_text(&mut values)?);
        let label = next_text(&mut values.clone())?;
        let expected = CHANGED_BY_ROTATION
            .into_iter()
            .zip(values)
            .filter_map(|(kind, value)| Some((kind, value.ok()?)))
            .collect();
        // The name may have passed to another version since the search.
        if name != label
            && name != id
            && let Value::Ulong(class) = class
            && !find_namesakes(session, name, &[class])?.objects.contains(&key)
        {
            return Err(build_rotated_key_error(name));
        }
        let (mut labels, mut unselected) = (vec![label], Vec::new());
        for version in overview.versions {
            if version != key {
                match keys.contains(&version) {
                    true => labels.push(read_text_attribute(session, version, CKA_LABEL)?),
                    false => unselected.push(version_label_or_id(session, version)?),
                }
            }
        }
        Ok(SelectedVersions { keys, named: key, expected, scope: self, class, owner, labels, unselected })
    }
}

impl SelectedVersions {
    /// Fails if the key was rotated since the selection, because the change would reach other versions.
    pub(crate) fn change(&self, session: &Session, change: KeyChange) -> Result<(), Error> {
        session.change_key(self.named, self.expected.clone(), change)
    }

    /// Makes a change that takes a key out of use. A host that has just lost etcd cannot pass it on, and clients are about to
    /// leave that host, so a remote session repeats a pending change at another one.
    pub(crate) fn revoke(&self, session: &Session, change: KeyChange) -> Result<(), Error> {
        let has_moved = || session.connection().is_some_and(|host| host.restart_task_elsewhere() == Ok(true));
        match self.change(session, change.clone()) {
            Err(error) if error == Error::Pending && has_moved() => {
                // The scope stayed with the first host's session.
                self.scope
                    .apply_to(session)
                    .and_then(|()| self.change(session, change))
                    .map_err(|again| again.after(error).recode(Code::Pending))
            }
            changed => changed,
        }
    }

    /// Joins the name that the user typed and the labels of the other selected versions.
    pub(crate) fn display_names(&self, key: &str) -> String {
        [&[key.to_owned()], &self.labels[1..]].concat().join(", ")
    }

    /// Adds the labels of the selected versions to the JSON output.
    pub(crate) fn add_labels_to_output(&self, output: Output) -> Output {
        let output = match self.unselected.is_empty() {
            true => output,
            false => output.with("unchanged_versions", json!(self.unselected)),
        };
        output.with("versions", json!(self.labels))
    }

    /// Adds the selected versions to the JSON output, and a line that says whether the command also changed the key's
    /// other versions.
    pub(crate) fn add_versions_to_output(&self, output: Output) -> Output {
        let mut output = self.add_labels_to_output(output);
        if self.labels.len() > 1 {
            output = output
                .append_line(format!("The same applies to {}.", printable(&self.labels[1..].join(", "))));
        }
        describe_unchanged_versions(&self.unselected).into_iter().fold(output, Output::append_line)
    }
}

fn describe_unchanged_versions(names: &[String]) -> Option<String> {
    (!names.is_empty())
        .then(|| format!("These other versions are unchanged: {}.", printable(&names.join(", "))))
}

/// Names the other versions, after a change that reaches only one.
pub(super) fn name_other_versions(session: &Session, key: Handle) {
    let others = session.versions(key).unwrap_or_default().into_iter().filter(|version| *version != key);
    let names: Vec<_> = others.filter_map(|version| version_label_or_id(session, version).ok()).collect();
    describe_unchanged_versions(&names).into_iter().for_each(queue_notice);
}

/// The other halves of the key pairs that a command changes. Failing to find them fails no command.
pub(super) struct OtherHalves(Vec<String>);

impl OtherHalves {
    /// Finds the halves that `is_left` accepts. All `keys` have the given class.
    pub(super) fn find(
        session: &Session,
        keys: &[Handle],
        class: &Value,
        is_left: impl Fn(Handle) -> bool,
    ) -> OtherHalves {
        let describe = |key: Handle| -> Result<Vec<String>, Failure> {
            let (class, halves) = match class {
                Value::Ulong(CKO_PRIVATE_KEY) => ("public", session.public_keys_of(key)?),
                Value::Ulong(CKO_PUBLIC_KEY) => {
                    ("private", Vec::from_iter(find_paired_key(session, key, CKO_PRIVATE_KEY)?))
                }
                _ => return Ok(Vec::new()),
            };
            let name = |half| {
                let mut values = session.attributes(half, [CKA_LABEL, CKA_UNIQUE_ID])?.into_iter();
                let (label, id) = (next_text(&mut values)?, next_text(&mut values)?);
                Ok(format!("the {class} key {} ({id})", printable(&label)))
            };
            halves.into_iter().filter(|half| is_left(*half)).map(name).collect()
        };
        OtherHalves(keys.iter().flat_map(|key| describe(*key).unwrap_or_default()).collect())
    }

    /// `remark` is empty, or further sentences with a space before them.
    pub(super) fn report(self, remark: &str) {
        if !self.0.is_empty() {
            queue_notice(format!("Unchanged: {}.{remark}", self.0.join(", ")));
        }
    }
}
