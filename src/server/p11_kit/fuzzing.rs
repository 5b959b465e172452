//! What the fuzz target needs to build requests of the p11-kit protocol.

/// Returns the name and the request signature of each call, in the order of their numbers.
pub fn calls() -> impl Iterator<Item = (&'static str, &'static str)> {
    super::calls::CALLS.iter().map(|call| (call.name, call.request))
}
