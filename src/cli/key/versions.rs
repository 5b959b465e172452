//! Which versions of a key a command means, and how its answer names them.
//!
//! A command for the version in place means all versions. With `--only`, or when it names another version, it means that
//! one alone.

use super::state::text;
use crate::output::{Answer, Failure};
use cryptoki_sys::CKA_LABEL;
use serde_json::Value;
use strongroom_base::error::Error;
use strongroom_client::admin::Session;
use strongroom_model::token::Handle;

#[derive(Clone, Copy, clap::Args)]
pub struct Only {
    /// Only this version of the key, and none of the others.
    #[arg(long)]
    only: bool,
}

/// The versions that a command means, the one that it names included.
pub struct Meant {
    pub keys: Vec<Handle>,
    labels: Vec<String>,
    /// Those that it does not mean.
    left: Vec<String>,
}

/// A service of before means one version, whatever it is asked.
fn unless_older<T>(answer: Result<T, Error>, otherwise: T) -> Result<T, Error> {
    match answer {
        Err(Error::FunctionNotSupported) => Ok(otherwise),
        other => other,
    }
}

impl Only {
    pub fn of(self, session: &Session, key: Handle) -> Result<Meant, Failure> {
        if self.only {
            unless_older(session.change_one_version(), ())?;
        }
        let keys = unless_older(session.meant_versions(key), vec![key])?;
        let (mut labels, mut left) = (vec![text(session, key, CKA_LABEL)?], Vec::new());
        for version in session.versions(key)? {
            if version != key {
                let label = text(session, version, CKA_LABEL)?;
                if keys.contains(&version) { &mut labels } else { &mut left }.push(label);
            }
        }
        Ok(Meant { keys, labels, left })
    }
}

impl Meant {
    /// The key as somebody named it, with its other versions.
    pub fn named(&self, key: &str) -> String {
        [&[key.to_owned()], &self.labels[1..]].concat().join(", ")
    }

    /// Adds the labels of the meant versions to an answer's JSON.
    pub fn with_labels(&self, answer: Answer) -> Answer {
        answer.with("versions", self.labels.iter().cloned().map(Value::String).collect())
    }

    /// Adds to an answer what it means for the other versions.
    pub fn with_versions(&self, answer: Answer) -> Answer {
        let answer = self.with_labels(answer);
        match (&self.labels[1..], &self.left[..]) {
            ([], []) => answer,
            ([], left) => answer.and(format!("Its other versions stay as they are: {}.", left.join(", "))),
            (others, _) => answer.and(format!("The same holds for {}.", others.join(", "))),
        }
    }
}
