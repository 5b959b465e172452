//! The requests of `strongroom key open` and `key close`, and the encryption of shares on their way to a host.

use super::approvals::RequestView;
use std::time::Duration;
use strongroom_base::error::Result;
use strongroom_crypto::{Secret, hpke};
use strongroom_model::Id;
use strongroom_model::approval::Statement;
use strongroom_model::object::closed::Share;
use strongroom_model::token::Handle;

/// The longest time for which a key can be opened.
pub const MAX_OPENING_TIME: Duration = Duration::from_secs(366 * 24 * 60 * 60);

const SHARE_HPKE_INFO: &[u8] = b"strongroom share for a host";

requests! {
    /// Asks the approvers of a closed key to open it at this host. Only a service executes it. Without `client` and
    /// `account`, the key is opened for the caller.
    RequestOpening as "request_opening" {
        /// The request's ID, which is the same at all hosts.
        id as "id": Id,
        key as "key": Handle,
        client as "client": Option<String>,
        /// A Unix account of the host, by name or UID.
        account as "account": Option<String>,
        seconds as "seconds": u64,
        uses as "uses": Option<u32>,
        digest as "digest": Option<Vec<u8>>,
        /// The program for which the key is opened. The opening then ends with this connection, and audits each use.
        command as "command": Option<String>,
    } -> RequestView, "key open", OwnAccount, Changes;

    /// Ends a key's openings at this host, and withdraws the requests for them. Only a service executes it.
    CloseKey as "close_key" {
        key as "key": Handle,
        /// The ID of the only opening or request to end.
        opening as "opening": Option<Id>,
    } -> ClosedOpenings, "key close", OwnAccount, Changes;

    /// Lists a key's openings at this host. Only a service executes it.
    ListOpenings as "list_openings" { key as "key": Handle } -> Vec<OpeningView>, "key info", OwnAccount, Reads;

    /// Returns the ids of the hosts that the token had when the closed key with this id was made.
    ListOriginalHosts as "list_original_hosts" { key as "key": Id } -> Vec<Id>, "quorum approve", Anybody, Reads, NoLoginOnHost;
}

strongroom_base::records! {
    /// What `key close` has ended at one host.
    #[derive(Default)]
    ClosedOpenings {
        openings as "openings": usize,
        requests as "requests": usize,
    }

    /// An opening at one host.
    OpeningView {
        id as "id": Id,
        host as "host": String,
        /// The client or account, as the statement names it.
        client as "client": String,
        /// When the opening ends, in seconds since 1970.
        until as "until": u64,
        uses as "uses": u64,
        remaining_uses as "remaining_uses": Option<u64>,
        command as "command": Option<String>,
    }
}

/// Encrypts a share for the host that has recorded `statement`. It serves no other request.
pub fn encrypt_share(recipient: &[u8; 32], statement: &Statement, share: &Share) -> Result<Vec<u8>> {
    hpke::seal(recipient, SHARE_HPKE_INFO, &statement.digest(), &share.encode())
}

/// Reverses [`encrypt_share`], or fails with `EncryptedDataInvalid`.
pub fn decrypt_share(recipient: &Secret, statement: &Statement, encrypted: &[u8]) -> Result<Share> {
    Share::decode(&hpke::open(recipient, SHARE_HPKE_INFO, &statement.digest(), encrypted)?)
}
