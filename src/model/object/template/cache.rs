//! A small cache of validated templates. Programs create many secret keys from few templates, and the result of
//! validation depends only on its inputs.

use super::{CallerRole, ObjectBuilder, Origin};
use crate::object::{Object, Template, Value};
use cryptoki_sys::CKO_SECRET_KEY;
use std::sync::Mutex;

/// How an object is being created: its origin (imported, generated and so on), the class and key type that the
/// mechanism produces, and the caller's role.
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

/// The process-wide cache of validated templates. It is accessed only with `try_lock`, because a forked child may
/// inherit the mutex in a locked state.
static TEMPLATE_CACHE: Mutex<TemplateCache> = Mutex::new(TemplateCache {
    validated_templates: [const { None }; TEMPLATE_CACHE_SIZE],
    next_eviction_index: 0,
});

/// Returns `Ok` with a builder if this template's validation result is cached. On a cache miss, returns `Err` with the
/// unchanged `cache_key`.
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

/// Returns whether a template may be cached. It must contain only booleans and numbers, so that no secret enters the
/// cache.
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
