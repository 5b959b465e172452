//! Compares the names and addresses of hosts as people type them.

/// Whether two names, member ids or `HOST:PORT` addresses are the same. As in DNS, case and a final dot do not count.
pub fn is_same_host(one: &str, other: &str) -> bool {
    let normalize = |name: &str| name.trim().trim_end_matches('.').replace(".:", ":").to_ascii_lowercase();
    normalize(one) == normalize(other)
}

/// Returns the known name that `typed` stands for. Members' names may differ only in case, so this is `typed` itself
/// unless exactly one spelling fits.
pub fn resolve_host_name(typed: &str, known: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut fitting = known.into_iter().filter(|name| is_same_host(name.as_ref(), typed));
    match fitting.next() {
        Some(first) if fitting.all(|other| other.as_ref() == first.as_ref()) => first.as_ref().to_owned(),
        _ => typed.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_resolved_only_if_it_is_unambiguous() {
        for (typed, meant) in
            [("HSM-A.\r", "hsm-a"), ("B", "B"), ("b", "b"), ("b.", "b."), ("hsm", "hsm"), ("C.:1", "c:1")]
        {
            assert_eq!(resolve_host_name(typed, ["hsm-a", "hsm-a", "b", "B", "c:1"]), meant);
        }
    }
}
