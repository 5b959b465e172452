//! Finds keys by their label or id, for all commands that name one.

use super::names;
use crate::output::{Failure, notice};
use cryptoki_sys::*;
use strongroom::object::Value;
use strongroom::object::attribute::AttributeType;
use strongroom::service::command::Session;
use strongroom::token::Handle;

pub const CLASSES: [(&str, u64); 3] =
    [("private", CKO_PRIVATE_KEY), ("secret", CKO_SECRET_KEY), ("public", CKO_PUBLIC_KEY)];

/// The one private or secret key with this label or id.
pub fn the_one(session: &Session, key: &str) -> Result<Handle, Failure> {
    find_one(session, key, &[CKO_PRIVATE_KEY, CKO_SECRET_KEY])
}

/// The keys of these classes with this label or id. If there are none: those that go by this name (`key/names.rs`).
pub fn called(session: &Session, name: &str, classes: &[u64]) -> Result<Vec<Handle>, Failure> {
    let mut found = Vec::new();
    for kind in [CKA_UNIQUE_ID, CKA_LABEL] {
        for class in classes {
            let terms = vec![text(kind, name), (CKA_CLASS, Value::Ulong(*class))];
            found.extend(session.find(terms)?);
        }
    }
    if found.is_empty() {
        found = names::unlabelled(session, name, classes)?;
    }
    if found.is_empty() { names::padded(session, name, classes) } else { Ok(found) }
}

/// The one key of these classes with this label or id.
pub fn find_one(session: &Session, key: &str, classes: &[u64]) -> Result<Handle, Failure> {
    let found = called(session, key, classes)?;
    let words: Vec<_> =
        CLASSES.iter().filter(|(_, class)| classes.contains(class)).map(|(word, _)| *word).collect();
    match found[..] {
        [one] => Ok(one),
        [] => {
            let half =
                !classes.contains(&CKO_PUBLIC_KEY) && !called(session, key, &[CKO_PUBLIC_KEY])?.is_empty();
            let next = match half {
                true => {
                    "the public key of this name is another object: `key info` and `key delete` take --class public."
                }
                false => "`strongroom key list` shows what is yours and what is shared with you.",
            };
            Err(Failure::new(format!("There is no {} key {key} that you can see.", words.join(" or ")))
                .next(next))
        }
        _ => Err(Failure::new(format!("{} keys are called {key}.", found.len()))
            .next("name one by its id: `strongroom key list`.")),
    }
}

/// Warns when several keys have this label. PKCS#11 allows that, so nothing is refused; but a program that searches
/// by label may take any of them.
pub fn tell_namesakes(session: &Session, label: &str) -> Result<(), Failure> {
    for (classes, word) in [(&[CKO_PRIVATE_KEY, CKO_SECRET_KEY][..], ""), (&[CKO_PUBLIC_KEY], "public ")] {
        let mut many = 0;
        for class in classes {
            let terms = vec![text(CKA_LABEL, label), (CKA_CLASS, Value::Ulong(*class))];
            many += session.find(terms)?.len();
        }
        if many > 1 {
            // Java shows no public keys.
            let java = if word.is_empty() { ", and Java loses the alias" } else { "" };
            notice(format!(
                "{many} {word}keys are called {label} now; programs that search by label take any of them{java}. \
                 `strongroom key list` shows their ids."
            ));
        }
    }
    Ok(())
}

/// An attribute whose value is a text.
pub fn text(kind: AttributeType, text: &str) -> (AttributeType, Value) {
    (kind, Value::Bytes(text.as_bytes().to_vec()))
}
