//! A small cache of validated templates. Programs create many secret keys from few templates, and the result of
//! validation depends only on its inputs.

use super::{Asker, Draft, Origin};
use crate::object::{Object, Template, Value};
use cryptoki_sys::CKO_SECRET_KEY;
use std::sync::Mutex;

/// The origin, the mechanism's class and key type, and the caller's role.
pub type Made = (Origin, Option<u64>, Option<u64>, Asker);

/// Everything that the validation of a template depends on.
#[derive(PartialEq)]
pub struct Wanted {
    pub made: Made,
    pub template: Template,
}

const KEPT: usize = 4;

struct Recent {
    drafts: [Option<(Wanted, Object)>; KEPT],
    next: usize,
}

/// Only ever accessed with `try_lock`, because a forked child may inherit it locked forever.
static RECENT: Mutex<Recent> = Mutex::new(Recent { drafts: [const { None }; KEPT], next: 0 });

/// Returns the cached builder for this key, reusing the template's allocation. On a miss, returns the key.
pub fn again(wanted: Wanted) -> Result<Draft, Wanted> {
    let Ok(recent) = RECENT.try_lock() else { return Err(wanted) };
    match recent.drafts.iter().flatten().find(|(before, _)| *before == wanted) {
        Some((_, object)) => Ok(Draft { object: object.copied_to(wanted.template), origin: wanted.made.0 }),
        None => Err(wanted),
    }
}

/// Whether a template has only flags and numbers, and so no secret.
pub fn is_plain(template: &Template) -> bool {
    template.iter().all(|(_, value)| matches!(value, Value::Bool(_) | Value::Ulong(_)))
}

pub fn keep(wanted: Wanted, draft: &Draft) {
    if draft.object.class() == CKO_SECRET_KEY
        && let Ok(mut recent) = RECENT.try_lock()
    {
        let place = recent.next;
        recent.drafts[place] = Some((wanted, draft.object.clone()));
        recent.next = (place + 1) % KEPT;
    }
}
