//! Finds keys by their label or id, for all commands that name one.

use super::names;
use super::namesakes::{NAMESAKE_ATTRIBUTES, are_undisputed, is_own, prefer_own, read_source, select_own};
use super::state::{AttributeReader, read_bytes_attribute, read_text_attribute};
use crate::parameters::{Bytes, hex};
use cryptoki_sys::*;
use std::cell::LazyCell;
use strongroom_base::format;
use strongroom_base::hint::hint;
use strongroom_base::notices::queue_notice;
use strongroom_client::admin::Session;
use strongroom_model::object::{AttributeType, Template, Value, text};
use strongroom_model::token::Handle;
use strongroom_protocol::admin::report::{Failure, failure};

pub const KEY_CLASSES: [(&str, u64); 3] =
    [("private", CKO_PRIVATE_KEY), ("secret", CKO_SECRET_KEY), ("public", CKO_PUBLIC_KEY)];

/// The minimum length of a `CKA_ID` that is accepted as a key name without a `0x` prefix. Shorter hex strings such as
/// `01` are common as labels too, and a script that deletes a key by label must not delete another key whose ID happens
/// to match.
const MIN_BARE_ID_BYTES: usize = 8;

/// The maximum number of key IDs listed in the error for an ambiguous key name.
const MAX_LISTED_IDS: usize = 5;

/// A label that more objects have counts as disputed.
const MAX_EXAMINED_NAMESAKES: usize = 16;

/// Formats a CKA_ID so that commands accept it as a key name.
pub fn format_id_as_name(id: &[u8]) -> String {
    let prefix = if (1..MIN_BARE_ID_BYTES).contains(&id.len()) { "0x" } else { "" };
    format!("{prefix}{}", format::hex(id))
}

/// Parses a key name as a `CKA_ID` in hex. This is the inverse of [`format_id_as_name`].
fn parse_name_as_id(name: &str) -> Option<Vec<u8>> {
    let (digits, min_bytes) = name.strip_prefix("0x").map_or((name, MIN_BARE_ID_BYTES), |digits| (digits, 1));
    hex(digits).ok().map(|Bytes(id)| id).filter(|id| id.len() >= min_bytes)
}

/// Finds the only private or secret key with this label or id.
pub fn find_private_or_secret(session: &Session, key: &str) -> Result<Handle, Failure> {
    find_unique_key(session, key, &[CKO_PRIVATE_KEY, CKO_SECRET_KEY])
}

/// Returns one search template for each class, with these further terms.
pub fn for_each_class(terms: &[(AttributeType, Value)], classes: &[u64]) -> Vec<Template> {
    classes.iter().map(|class| [terms, &[(CKA_CLASS, Value::Ulong(*class))]].concat()).collect()
}

/// The objects that a name may mean.
pub struct NameMatches {
    pub objects: Vec<Handle>,
    /// Whether the name is a unique ID, or a label that only the objects of one key and one user have.
    pub is_undisputed: bool,
}

/// Finds the objects of these classes with the unique ID `name`, or else with that label. Another user's label hides
/// no key that has the name in another way.
pub fn find_by_id_or_label(session: &Session, name: &str, classes: &[u64]) -> Result<NameMatches, Failure> {
    let templates = [CKA_UNIQUE_ID, CKA_LABEL].map(|kind| for_each_class(&[text(kind, name)], classes));
    let label = vec![text(CKA_LABEL, name)];
    let attributes = NAMESAKE_ATTRIBUTES.into();
    let (found, namesakes) =
        match session.find_each_and_list(templates.concat(), label, attributes, MAX_EXAMINED_NAMESAKES) {
            Ok((found, namesakes)) => (found, Some(namesakes)),
            // The damaged object may be of another class, such as the public half of an intact key.
            Err(error) if error.is_damage() => (session.find_each(templates.concat())?, None),
            Err(error) => return Err(error.into()),
        };
    let (with_id, with_label) = found.split_at(classes.len());
    if with_id.iter().any(|objects| !objects.is_empty()) {
        return Ok(NameMatches { objects: with_id.concat(), is_undisputed: true });
    }
    let mut objects = with_label.concat();
    let is_undisputed =
        !objects.is_empty() && namesakes.map_or(Ok(false), |all| are_undisputed(session, &all))?;
    if !objects.is_empty() && !is_undisputed && select_own(session, &objects)?.is_empty() {
        let mut others = find_by_other_name(session, name, classes)?;
        others.retain(|other| !objects.contains(other));
        objects.append(&mut others);
    }
    Ok(NameMatches { objects, is_undisputed })
}

/// Finds the unlabelled keys that `key list` shows as `name`, and those with `name` as their `CKA_ID` in hex.
fn find_by_other_name(session: &Session, name: &str, classes: &[u64]) -> Result<Vec<Handle>, Failure> {
    let mut found = names::find_unlabelled(session, name, classes)?;
    if let Some(id) = parse_name_as_id(name) {
        let mut with_id = session.find_each(for_each_class(&[(CKA_ID, Value::Bytes(id))], classes))?.concat();
        with_id.retain(|key| !found.contains(key));
        found.append(&mut with_id);
    }
    Ok(found)
}

/// Like [`find_by_id_or_label`]. If there is no such object, tries the other names that `key list` shows. Labels that
/// only print as `name` come last, because another user could hide a CKA_ID with one.
pub fn find_namesakes(session: &Session, name: &str, classes: &[u64]) -> Result<NameMatches, Failure> {
    let mut found = find_by_id_or_label(session, name, classes)?;
    if found.objects.is_empty() {
        found.objects = find_by_other_name(session, name, classes)?;
    }
    if found.objects.is_empty() {
        found.objects = names::find_by_printed_label(session, name, classes)?;
    }
    Ok(found)
}

/// Like [`find_namesakes`], but leaves out other users' objects if the caller has stored one.
pub fn find_by_name(session: &Session, name: &str, classes: &[u64]) -> Result<Vec<Handle>, Failure> {
    let NameMatches { objects, is_undisputed } = find_namesakes(session, name, classes)?;
    if is_undisputed { Ok(objects) } else { prefer_own(session, name, objects) }
}

/// Returns the key that verifies, encrypts or wraps for `name`. That is `key`, which has this name, unless it is another
/// user's and a different private key has the name too. `terms` is a search for the name.
///
/// Fails if its owner has given the name to another key's private half, which could not read or have made the data.
pub fn confirm_by_private_key(
    session: &Session,
    name: &str,
    terms: &Template,
    key: Handle,
) -> Result<Handle, Failure> {
    if session.current_user()?.is_none()
        || read_bytes_attribute(session, key, CKA_UNIQUE_ID)? == name.as_bytes()
    {
        return Ok(key);
    }
    let searches =
        [terms, &vec![text(CKA_UNIQUE_ID, name)]].map(|terms| for_each_class(terms, &[CKO_PRIVATE_KEY]));
    let mut private_keys = session.find_each(searches.concat())?.concat();
    let is_own_key = is_own(session, key)?;
    if private_keys.is_empty() || !is_own_key {
        private_keys.extend(find_by_other_name(session, name, &[CKO_PRIVATE_KEY])?);
    }
    let public_value = |key| AttributeReader { session, key }.bytes(CKA_PUBLIC_KEY_INFO);
    let expected = LazyCell::new(|| public_value(key));
    let mut candidates = vec![key];
    let mut has_private_half = false;
    let mut other_half = None;
    for private in private_keys {
        if public_value(private) == *expected {
            has_private_half = true;
        } else if read_source(session, key)?.belongs_with(&read_source(session, private)?) {
            other_half = Some(private);
        } else if !is_own_key && !candidates.contains(&private) {
            candidates.push(private);
        }
    }
    match prefer_own(session, name, candidates)?[..] {
        [only] if only == key => match other_half {
            Some(private) if !has_private_half && !expected.is_empty() => {
                Err(build_split_name_error(session, name, private, key)?)
            }
            _ => Ok(key),
        },
        [private] => find_paired_key(session, private, CKO_PUBLIC_KEY)?.ok_or_else(|| {
            failure!("Your key {name} has no public key in the token.")
                .hint("write it to a file with `strongroom key export`, and import that.")
        }),
        ref keys => Err(build_ambiguous_name_error(session, "keys", name, keys)),
    }
}

fn build_split_name_error(
    session: &Session,
    name: &str,
    private: Handle,
    public: Handle,
) -> Result<Failure, Failure> {
    let is_label = read_bytes_attribute(session, public, CKA_LABEL)? == name.as_bytes();
    let private = read_text_attribute(session, private, CKA_UNIQUE_ID)?;
    let public = read_text_attribute(session, public, CKA_UNIQUE_ID)?;
    Ok(failure!("{name} names two different keys: the private key {private}, and the public key {public}.").hint(hint!(
        "select one by its ID, or rename the latter: `strongroom key set-attribute {public} --class public --name \
         {attribute} --value NEW`.",
        public,
        attribute = if is_label { "label" } else { "id" }
    )))
}

/// Warns if a private key and another key's public half have this label, which nobody can see without a login.
pub fn warn_split_label(session: &Session, label: &str) {
    let found =
        session.find_each(for_each_class(&[text(CKA_LABEL, label)], &[CKO_PRIVATE_KEY, CKO_PUBLIC_KEY]));
    let public_value = |key| AttributeReader { session, key }.bytes(CKA_PUBLIC_KEY_INFO);
    if let Ok([private, public]) = found.as_deref()
        && let ([private], [public]) = (&private[..], &public[..])
        && public_value(*private) != public_value(*public)
    {
        queue_notice(format!(
            "Warning: {label} now names halves of two different keys. Programs will sign with one, and verify with the other."
        ));
    }
}

/// Builds the error for a name that matches several keys, with advice on resolving it. `what` is "keys" or "key pairs".
pub fn build_ambiguous_name_error(session: &Session, what: &str, name: &str, keys: &[Handle]) -> Failure {
    let mut failure = failure!("{} {what} are named {name}.", keys.len());
    let mut class = CKO_SECRET_KEY;
    for key in keys.iter().take(MAX_LISTED_IDS) {
        let values = session.attributes(*key, [CKA_UNIQUE_ID, CKA_CLASS]);
        if let Ok([Ok(Value::Bytes(id)), Ok(Value::Ulong(of_key))]) = values.as_deref() {
            let source = match (is_own(session, *key), read_source(session, *key)) {
                (Ok(false), Ok(source)) => format!(", {source}"),
                _ => String::new(),
            };
            failure = failure.because(format!("id {}{source}", String::from_utf8_lossy(id)));
            // The error's advice depends on the key class. Use the advice for private keys if any matching key is
            // private.
            class = if class == CKO_PRIVATE_KEY { class } else { *of_key };
        }
    }
    let (delete, rename, public_key_advice) = match class {
        CKO_PRIVATE_KEY => (" --with-public", "", ", and its public key likewise with --class public"),
        CKO_PUBLIC_KEY => (" --class public", " --class public", ""),
        _ => ("", "", ""),
    };
    failure.hint(hint!(
        "select one by its ID; `strongroom key list` shows all keys. To make the name unique, delete one with \
         `strongroom key delete ID{delete}`, or rename it with `strongroom key set-attribute ID{rename} --name \
         label --value NEW`{public_key_advice}.",
        delete,
        rename,
        public_key_advice
    ))
}

/// Finds the only key of these classes with this label or id.
pub fn find_unique_key(session: &Session, key: &str, classes: &[u64]) -> Result<Handle, Failure> {
    select_only_key(session, key, classes, &find_by_name(session, key, classes)?)
}

/// Like [`find_unique_key`], for a command that gives a key up. Another user's key of that name may be the one that is
/// meant, so the caller's own is not preferred.
pub fn find_key_to_give_up(session: &Session, key: &str, classes: &[u64]) -> Result<Handle, Failure> {
    select_only_key(session, key, classes, &find_namesakes(session, key, classes)?.objects)
}

fn select_only_key(
    session: &Session,
    key: &str,
    classes: &[u64],
    found: &[Handle],
) -> Result<Handle, Failure> {
    let words: Vec<_> =
        KEY_CLASSES.iter().filter(|(_, class)| classes.contains(class)).map(|(word, _)| *word).collect();
    match found[..] {
        [one] => Ok(one),
        [] => {
            let has_public_key = !classes.contains(&CKO_PUBLIC_KEY)
                && !find_by_name(session, key, &[CKO_PUBLIC_KEY])?.is_empty();
            let next = match has_public_key {
                true => {
                    "the public key with this name is a separate object: `key info` and `key delete` take --class \
                     public."
                }
                false => {
                    "run `strongroom key list` to see the keys that you own or that are shared with you."
                }
            };
            Err(failure!("There is no {} key {key} that you can see.", words.join(" or ")).hint(next))
        }
        _ => Err(build_ambiguous_name_error(session, "keys", key, found)),
    }
}

/// Warns if several keys have this label. PKCS#11 allows duplicates, so this is not an error, but a program that
/// searches by label may get any of them.
///
/// It follows a change, which it must not make look like a failure.
pub fn warn_duplicate_label(session: &Session, label: &str) {
    let classes = [CKO_PUBLIC_KEY, CKO_PRIVATE_KEY, CKO_SECRET_KEY];
    let found = match session.find_each(for_each_class(&[text(CKA_LABEL, label)], &classes)) {
        Ok(found) => found,
        Err(error) => {
            return queue_notice(format!(
                "Warning: another key may be named {label} too: {}.",
                error.to_line()
            ));
        }
    };
    for (count, word) in [(found[1].len() + found[2].len(), ""), (found[0].len(), "public ")] {
        if count > 1 {
            // Mention Java only for private and secret keys, because Java does not list public keys.
            let java = if word.is_empty() { ", and Java loses the alias" } else { "" };
            queue_notice(format!(
                "{count} {word}keys are now named {label}; programs that search by label may use any of \
                 them{java}. `strongroom key list` shows their IDs."
            ));
        }
    }
}

/// Like [`warn_duplicate_label`], for a CKA_ID.
pub fn warn_duplicate_id(session: &Session, id: &[u8]) {
    if id.is_empty() {
        return;
    }
    let terms = [(CKA_ID, Value::Bytes(id.to_vec()))];
    let id = strongroom_base::format::hex(id);
    match session
        .find_each(for_each_class(&terms, &[CKO_PRIVATE_KEY, CKO_SECRET_KEY]))
        .map(|found| found.concat().len())
    {
        Ok(0 | 1) => {}
        Ok(count) => queue_notice(format!(
            "{count} keys now have the CKA_ID {id}; programs that search by it, as `pkcs11-tool --id` does, may use any \
             of them."
        )),
        Err(error) => {
            queue_notice(format!("Warning: another key may have the CKA_ID {id} too: {}.", error.to_line()))
        }
    }
}

/// Returns the other key of `key`'s key pair, which has the object class `class`. Returns `None` if that key does not
/// exist or is not visible to the user.
pub fn find_paired_key(session: &Session, key: u64, class: u64) -> Result<Option<u64>, Failure> {
    let info = session.attributes(key, [CKA_PUBLIC_KEY_INFO])?.pop();
    let Some(Ok(info)) =
        info.filter(|info| info.as_ref().is_ok_and(|info| info.bytes().is_some_and(|b| !b.is_empty())))
    else {
        return Ok(None);
    };
    let same = vec![(CKA_CLASS, Value::Ulong(class)), (CKA_PUBLIC_KEY_INFO, info)];
    Ok(session.find(same)?.first().copied())
}
