//! Client enrolment. An officer's command prints a one-line invitation, which the new client machine exchanges for its
//! identity (key and certificate).
//!
//! The invitation contains a one-time code and the public key of the host that issued it. Only that host accepts the
//! code, so it cannot be redeemed at two hosts.

pub mod checksum;
pub mod join_line;
pub mod line_parser;
pub mod trust_line;

use crate::directory::IdentityKey;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use std::fmt;
use strongroom_model::config::{Address, MAX_HOSTS};

/// The one-time secret of an invitation.
pub type EnrolmentCode = [u8; 16];

/// The name of the enrolment request, which a client sends without a certificate. Its fields are `code` (the one-time
/// secret) and `key` (the client's public key). The response contains the client's certificate, the TLS public keys of all
/// hosts, the number of their member list, their addresses, and the token's ID.
pub const ENROLL_REQUEST_NAME: &str = "enroll";

/// The name of the only other request that needs no certificate. The response is the token's ID.
pub const IDENTIFY_REQUEST_NAME: &str = "identify";

/// An invitation to enrol. Its text form is `HOST:PORT,HOST:PORT/SLOT/SECRET`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invitation {
    pub hosts: Vec<Address>,
    pub slot: u64,
    pub code: EnrolmentCode,
    /// The TLS public key of the host that issued this invitation. Only that host accepts the invitation's code.
    pub host: IdentityKey,
}

impl fmt::Display for Invitation {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts: Vec<String> = self.hosts.iter().map(Address::to_string).collect();
        let secret = BASE64_URL_SAFE_NO_PAD.encode([&self.code[..], &self.host].concat());
        write!(to, "{}/{}/{secret}", hosts.join(","), self.slot)
    }
}

impl Invitation {
    /// Parses the text form. Returns `None` if it is malformed or truncated.
    pub fn parse(line: &str) -> Option<Invitation> {
        let [hosts, slot, secret] = line.split('/').collect::<Vec<_>>()[..] else { return None };
        let hosts: Vec<Address> = hosts.split(',').map(Address::tls).collect::<Option<_>>()?;
        let secret = BASE64_URL_SAFE_NO_PAD.decode(secret).ok()?;
        let (code, host) = secret.split_first_chunk()?;
        let slot = slot.parse::<i32>().ok()?.try_into().ok()?;
        (hosts.len() <= MAX_HOSTS).then_some(Invitation {
            hosts,
            slot,
            code: *code,
            host: host.try_into().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invitation_round_trips_and_truncation_is_rejected() {
        let hosts = ["hsm-a:9466", "[::1]:7"].map(|host| Address::tls(host).unwrap()).to_vec();
        let invitation = Invitation { hosts, slot: 3, code: [0xff; 16], host: [0xfb; 32] };
        let line = invitation.to_string();
        assert_eq!(Invitation::parse(&line), Some(invitation));
        for length in 0..line.len() {
            assert_eq!(Invitation::parse(&line[..length]), None, "{length} characters");
        }
    }
}
