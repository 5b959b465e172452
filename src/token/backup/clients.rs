//! Keeps a backup's clients in a restore that starts a new cluster (`--with-clients`).

use crate::records::client::{Client, is_marked_as_revoked};
use crate::records::marks::Mark;
use strongroom_base::error::Result;
use strongroom_crypto::Secret;
use strongroom_store::{RecordKind, WriteTransaction};

/// Returns the enrolled clients of the backup that `change` has just restored, if they are to be kept. Invitations are
/// left out, because only the host that made them could accept them.
pub(super) fn read_clients_to_keep(change: &WriteTransaction<'_>, with_clients: bool) -> Result<Vec<Client>> {
    let all = if with_clients { Client::all(change)? } else { Vec::new() };
    Ok(all.into_iter().filter(|client| client.invited_until.is_none()).collect())
}

/// Stores these clients again after the token has left its cluster. Each gets a new ticket secret: the backup does not
/// know which logins were ended after it was made, and the lost hosts have the old secrets.
pub(super) fn keep_clients(change: &mut WriteTransaction<'_>, clients: Vec<Client>) -> Result<()> {
    for client in clients {
        Client { ticket_secret: Secret::random(32)?.to_vec(), ..client }.save(change)?;
    }
    Ok(())
}

/// Removes the clients that either the backup or the overwritten token has marked as revoked.
pub(super) fn remove_revoked_clients(change: &mut WriteTransaction<'_>) -> Result<()> {
    for id in Client::ids(change)? {
        // A damaged record must not prevent the restore.
        if let Ok(Some(client)) = Client::load(change, id)
            && (is_marked_as_revoked(change, &client.credential_digest)?
                || Mark::RevokedClient(id).is_on(change)?)
        {
            change.remove(RecordKind::Object, id)?;
        }
    }
    Ok(())
}
