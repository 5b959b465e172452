//! A small cache of validated templates. Programs create many secret keys from few templates, and the result of
//! validation depends only on its inputs.

use super::{CallerRole, ObjectBuilder, Origin};
use crate::object::{Object, Template, Value};
use cryptoki_sys::CKO_SECRET_KEY;
use std::sync::Mutex;

/// The origin, the mechanism's class and key type, and the caller's role.
pub(crate) type CreationContext = (Origin, Option<u64>, Option<u64>, CallerRole);

/// Everything that the validation of a template depends on.
#[derive(PartialEq)]
pub(crate) struct CacheKey {
    pub context: CreationContext,
    pub template: Template,
}

const TEMPLATE_CACHE_SIZE: usize = 4;

struct TemplateCache {
    validated_templates: [Option<(CacheKey, Object)>; TEMPLATE_CACHE_SIZE],
    next_eviction_index: usize,
}

/// Only ever accessed with `try_lock`, because a forked child may inherit it locked forever.
static TEMPLATE_CACHE: Mutex<TemplateCache> = Mutex::new(TemplateCache {
    validated_templates: [const { None }; TEMPLATE_CACHE_SIZE],
    next_eviction_index: 0,
});

/// Returns the cached builder for this key, reusing the template's allocation. On a miss, returns the key.
pub(crate) fn lookup(cache_key: CacheKey) -> Result<ObjectBuilder, CacheKey> {
    let Ok(recent) = TEMPLATE_CACHE.try_lock() else { return Err(cache_key) };
    match recent.validated_templates.iter().flatten().find(|(before, _)| *before == cache_key) {
        Some((_, object)) => Ok(ObjectBuilder {
            object: object.clone_into_buffer(cache_key.template),
            origin: cache_key.context.0,
        }),
        None => Err(cache_key),
    }
}

/// Whether a template has only flags and numbers, and so no secret.
pub(crate) fn is_cacheable(template: &Template) -> bool {
    template.iter().all(|(_, value)| matches!(value, Value::Bool(_) | Value::Ulong(_)))
}

pub(crate) fn insert(cache_key: CacheKey, builder: &ObjectBuilder) {
    if builder.object.class() == CKO_SECRET_KEY
        && let Ok(mut recent) = TEMPLATE_CACHE.try_lock()
    {
        let index = recent.next_eviction_index;
        recent.validated_templates[index] = Some((cache_key, builder.object.clone()));
        recent.next_eviction_index = (index + 1) % TEMPLATE_CACHE_SIZE;
    }
}
