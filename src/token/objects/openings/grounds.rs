//! The rights on which an opening rests, besides its key. It ends when any of them is taken away.

use super::OpeningClient;
use crate::approvals::{Approved, Registry};
use crate::records::client::{Client, logout_count};
use crate::records::user::ReadUsers;
use strongroom_base::error::Result;
use strongroom_model::Id;
use strongroom_model::approval::ApproverKey;
use strongroom_store::{ReadRecords, WriteTransaction};

pub(super) struct OpeningGrounds {
    /// The signers who were registered. A removed approver whom the key could not spare is not among them.
    approvers: Vec<ApproverKey>,
    client: OpeningClient,
    requester: Option<(Id, Option<UserStanding>)>,
    key: Id,
    last_closing: Option<Vec<u8>>,
}

/// The time of a user's last lock, and their logout counter. Both still differ after an unlock.
pub(super) type UserStanding = (Option<u64>, u64);

pub(super) fn read_standing(records: &impl ReadRecords, id: Id) -> Result<Option<UserStanding>> {
    let user = records.user(id)?.filter(|user| !user.is_locked_by_officer());
    user.map(|user| Ok((user.last_lock, logout_count(records, id)?))).transpose()
}

fn name_closing_row(key: Id) -> String {
    format!("closed-{key}")
}

/// Ends the key's openings in the other processes that use this file.
pub(super) fn record_closing(change: &mut WriteTransaction<'_>, key: Id) -> Result<()> {
    change.set_local_value(&name_closing_row(key), &Id::random()?.0)
}

impl OpeningGrounds {
    pub(super) fn read(
        records: &impl ReadRecords,
        approved: &Approved,
        client: OpeningClient,
        key: Id,
    ) -> Result<Self> {
        let registry = Registry::load(records)?;
        let signers = approved.approvals.iter().map(|given| given.key.clone());
        let requester = approved.statement.requester.as_ref().map(|requester| requester.id);
        Ok(OpeningGrounds {
            approvers: signers.filter(|key| registry.with_key(key).is_some()).collect(),
            client,
            key,
            last_closing: records.local_value(&name_closing_row(key))?,
            requester: requester
                .map(|id| read_standing(records, id).map(|standing| (id, standing)))
                .transpose()?,
        })
    }

    pub(super) fn still_hold(&self, records: &impl ReadRecords) -> Result<bool> {
        let registry = Registry::load(records)?;
        let has_client = match self.client {
            OpeningClient::Enrolled(id) => Client::load(records, id)?.is_some(),
            OpeningClient::Account(_) => true,
        };
        let has_requester = match self.requester {
            Some((id, standing)) => read_standing(records, id)? == standing,
            None => true,
        };
        Ok(records.local_value(&name_closing_row(self.key))? == self.last_closing
            && has_client
            && has_requester
            && self.approvers.iter().all(|key| registry.with_key(key).is_some()))
    }
}
