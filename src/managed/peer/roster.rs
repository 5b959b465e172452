//! What the token says about the members, copied into memory so that no connection has to wait for the token file.

use super::tls::Identity;
use std::collections::BTreeMap;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_protocol::directory::{Directory, SignedMemberList};
use strongroom_protocol::trust::TrustedHosts;
use strongroom_server::host_connections::{load_certified_host_key, peer_server_name};
use strongroom_token::cluster::directory::DirectoryStamp;
use strongroom_token::{Member, Token};

pub(super) struct Roster {
    pub stamp: DirectoryStamp,
    /// This host's member ID.
    pub own: Id,
    /// `None` once this host has left the cluster, and has erased its key.
    pub identity: Option<Identity>,
    /// The present members. They include this host, unless it was removed.
    pub members: BTreeMap<Id, Member>,
    pub list: TrustedHosts,
    pub directory: Directory,
    /// While this host is leaving: its signature of the list of the remaining members.
    pub leaving: Option<SignedMemberList>,
}

impl Roster {
    /// Fails with `ActionProhibited` if the token has never been a member of a cluster.
    pub(super) fn load(token: &Token) -> Result<Roster> {
        // The stamp is read first, so that a change during the other reads causes another load.
        let stamp = token.directory_stamp()?;
        let not_a_member = || Error::ActionProhibited.because("this token is not a member of a cluster");
        let own = token.member_id()?.ok_or_else(not_a_member)?;
        let has_member_key = token.host_identity()?.is_some_and(|identity| identity.id == own);
        let (members, list) = (token.members()?, token.member_list()?);
        Ok(Roster {
            stamp,
            own,
            identity: has_member_key.then(|| load_certified_host_key(token).map(Arc::new)).transpose()?,
            members: members.into_iter().map(|member| (member.id, member)).collect(),
            list: TrustedHosts { number: list.number, keys: list.hosts },
            directory: token.directory()?,
            leaving: token.sign_list_of_remaining_members()?,
        })
    }

    /// Returns the roster of a token that no longer belongs to any cluster.
    pub(super) fn after_leaving(&self) -> Roster {
        Roster {
            stamp: self.stamp.clone(),
            own: self.own,
            identity: None,
            members: BTreeMap::new(),
            list: self.list.clone(),
            directory: self.directory.clone(),
            leaving: None,
        }
    }

    pub(super) fn is_removed(&self) -> bool {
        !self.members.contains_key(&self.own)
    }

    /// Returns the server name (SNI) with which this host asks for a member.
    pub(super) fn server_name(&self, member: Id) -> String {
        peer_server_name(self.directory.token, member)
    }

    /// Returns whether a server name asks for this token, and if so, whether it also asks for this member.
    pub(super) fn match_server_name(&self, name: &str) -> Option<bool> {
        let (_, token) = name.split_once(".t")?;
        (token == self.directory.token.to_string()).then(|| name == self.server_name(self.own))
    }
}
