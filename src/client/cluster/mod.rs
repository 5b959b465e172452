//! How a client follows its cluster: which hosts are members, where they are, and which of them are up to date.
//! docs/protocol.md specifies the messages, and docs/cluster-design.md explains the design.
//!
//! | module | purpose |
//! |---|---|
//! | `directory` | the signed member lists and addresses that hosts publish |
//! | `trust` | the hosts that a client trusts, and the rule by which it accepts a newer member list |
//! | `notice` | what a host tells a client about its own state |

pub mod directory;
pub mod notice;
pub mod trust;

/// The ALPN protocol name (RFC 7301) by which a client and a host agree to use the messages of this module. Older
/// clients do not offer it, and older hosts do not select it.
pub const ALPN_PROTOCOL: &[u8] = b"strongroom/2";
