//! The public line for `strongroom enroll --trust`, which tells a client the current hosts of its token:
//!
//! ```text
//! token:TOKEN/NUMBER/HOST:PORT,HOST:PORT/CHECKSUM/keys:CHECKSUM:KEY,KEY
//! ```
//!
//! The part from `keys:` on is also valid alone. It comes last, so that a truncated line is never valid.

use super::checksum::{format_keys, trust_prefix_checksum};
use crate::trust::TrustedHosts;
use std::fmt;
use strongroom_model::Id;
use strongroom_model::config::Address;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrustLine {
    pub hosts: TrustedHosts,
    /// If this is `None`, the line has only the hosts' keys.
    pub token: Option<Id>,
    /// The hosts' addresses, as far as they are known.
    pub addresses: Vec<Address>,
}

impl fmt::Display for TrustLine {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(token) = self.token {
            let addresses: Vec<String> = self.addresses.iter().map(Address::to_string).collect();
            let prefix = format!("token:{token}/{}/{}", self.hosts.number, addresses.join(","));
            write!(to, "{prefix}/{}/", trust_prefix_checksum(&prefix, &self.hosts.keys))?;
        }
        to.write_str(&format_keys(&self.hosts.keys))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::enrolment::line_parser::parse_trust_line;

    fn line(addresses: &[&str]) -> TrustLine {
        TrustLine {
            hosts: TrustedHosts { number: 12, keys: vec![[1; 32], [0xfe; 32]] },
            token: Some(Id([0xab; 16])),
            addresses: addresses.iter().map(|address| Address::tls(address).unwrap()).collect(),
        }
    }

    #[test]
    fn line_survives_wrapping_and_splitting_at_commas() {
        for line in [line(&[]), line(&["hsm-a:9466", "192.0.2.1:9466", "[2001:db8::1]:7", "keys:1"])] {
            let text = format!("For the token: strongroom enroll --trust {line}. Regards");
            let wrapped = text.chars().flat_map(|c| [c, '\n']).collect();
            for text in [text.replace(',', " "), wrapped, text] {
                assert_eq!(parse_trust_line(&text).ok().as_ref(), Some(&line), "{text}");
            }
        }
    }

    #[test]
    fn every_typo_and_truncation_is_rejected() {
        let text = line(&["hsm-a:9466", "hsm-b:9466"]).to_string();
        for at in 0..text.len() {
            let other = if text.as_bytes()[at] == b'1' { "2" } else { "1" };
            for damaged in [text[..at].to_owned(), format!("{}{other}{}", &text[..at], &text[at + 1..])] {
                assert!(parse_trust_line(&damaged).is_err(), "{damaged}");
            }
        }
    }

    #[test]
    fn keys_alone_are_a_line() {
        let keys = line(&[]).hosts.keys;
        let expected =
            TrustLine { hosts: TrustedHosts { number: 0, keys }, token: None, addresses: Vec::new() };
        assert_eq!(parse_trust_line(&format!("The keys of the token: {expected}")).ok(), Some(expected));
    }
}
