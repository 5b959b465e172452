//! The drafts of the last templates. Programs make many secret keys with few templates, and each draft follows from its
//! template alone.

use super::{Asker, Draft, Origin};
use crate::object::{Object, Template, Value};
use cryptoki_sys::CKO_SECRET_KEY;
use std::sync::Mutex;

/// The origin, the class and the key type of the mechanism, and who asks.
pub type Made = (Origin, Option<u64>, Option<u64>, Asker);

/// What a draft depends on.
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

/// Only tried, never waited for: in a forked child it may be locked for ever.
static RECENT: Mutex<Recent> = Mutex::new(Recent { drafts: [const { None }; KEPT], next: 0 });

/// The draft for this, if it was wanted lately. It takes over the template's memory. Otherwise gives back what was
/// wanted.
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
