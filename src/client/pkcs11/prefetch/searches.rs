//! The results of recent searches for an issuer's certificate. Java repeats such a search for every chain that it builds.

use super::CACHE_LIFETIME;
use crate::pkcs11::accepted_calls::push_bounded;
use cryptoki_sys::*;
use std::collections::VecDeque;
use std::time::{Duration, Instant};
use strongroom_model::object::{Template, Value, is_search_by_name};

const MAX_SEARCHES: usize = 64;
const MAX_RESULTS: usize = 16;
/// A result expires just before the attributes that came with it, so that one round trip renews both.
const LIFETIME: Duration = CACHE_LIFETIME.saturating_sub(Duration::from_millis(2));

/// Returns whether a search may be cached. One by label or ID must notice a rotation, or another program's new object.
pub fn is_search_for_issuer(template: &Template) -> bool {
    template.contains(&(CKA_CLASS, Value::Ulong(CKO_CERTIFICATE)))
        && template.iter().any(|(kind, _)| *kind == CKA_SUBJECT)
        && !is_search_by_name(template)
}

#[derive(Default)]
pub(super) struct SearchCache(VecDeque<(Template, Vec<u64>, Instant)>);

impl SearchCache {
    pub(super) fn get(&self, template: &Template, now: Instant) -> Option<Vec<u64>> {
        let is_usable =
            |(known, _, received): &&(_, _, Instant)| now < *received + LIFETIME && known == template;
        self.0.iter().rfind(is_usable).map(|(_, found, _)| found.clone())
    }

    pub(super) fn insert(&mut self, template: Template, found: &[u64], received: Instant) {
        if found.len() <= MAX_RESULTS {
            push_bounded(&mut self.0, MAX_SEARCHES, (template, found.to_vec(), received));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_is_bounded_in_time_and_size() {
        let (mut cache, now) = (SearchCache::default(), Instant::now());
        let subject = |number| vec![(CKA_SUBJECT, Value::Bytes(vec![number]))];
        cache.insert(subject(0), &[7; MAX_RESULTS + 1], now);
        assert_eq!(cache.get(&subject(0), now), None);
        (0..200).for_each(|number| cache.insert(subject(number), &[number.into()], now));
        assert_eq!((cache.0.len(), cache.get(&subject(199), now)), (MAX_SEARCHES, Some(vec![199])));
        assert_eq!(cache.get(&subject(199), now + CACHE_LIFETIME), None);
    }
}
