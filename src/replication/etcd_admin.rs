//! The calls that administer a managed etcd: its members, its leader, its alarms and defragmentation. The field tags are
//! those of etcd's `rpc.proto`.

use super::etcd_client::{EtcdClient, EtcdError, Result};
use super::etcd_layout::{member_of_peer_url, peer_url};
use super::etcd_messages::{AckResponse, EmptyRequest, STATUS_PATH, StatusResponse};
use prost::Message;
use std::time::Duration;
use strongroom_model::Id;

/// How long etcd may take to rewrite its database. It sends nothing in the meantime.
const DEFRAGMENT_TIMEOUT: Duration = Duration::from_secs(300);
/// How long etcd may take to read its whole database.
const HASH_TIMEOUT: Duration = Duration::from_secs(30);
const ALARM_GET: i32 = 0;
const ALARM_DEACTIVATE: i32 = 2;
const ALARM_NO_SPACE: i32 = 1;

/// A member of etcd.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct EtcdMember {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Empty until the member has started for the first time.
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, repeated, tag = "3")]
    pub peer_urls: Vec<String>,
    #[prost(bool, tag = "5")]
    pub is_learner: bool,
}

impl EtcdMember {
    /// Returns the member ID of the host that this etcd member runs on, according to its peer URL.
    pub fn host(&self) -> Option<Id> {
        match &self.peer_urls[..] {
            [url] => member_of_peer_url(url),
            _ => None,
        }
    }
}

/// An alarm that a member of etcd has raised.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct EtcdAlarm {
    #[prost(uint64, tag = "1")]
    pub member: u64,
    #[prost(int32, tag = "2")]
    kind: i32,
}

impl EtcdAlarm {
    /// Whether this is the NOSPACE alarm, during which etcd refuses writes.
    pub fn is_no_space(&self) -> bool {
        self.kind == ALARM_NO_SPACE
    }
}

/// A checksum of a member's keys and values, with their history. Two can be compared only if they begin at the same
/// compaction.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct KeyValueHash {
    #[prost(uint32, tag = "2")]
    pub hash: u32,
    #[prost(int64, tag = "3")]
    pub compact_revision: i64,
}

impl EtcdClient {
    /// Returns the state of the connected member. It needs no quorum, and a learner responds too.
    pub async fn member_status(&mut self) -> Result<StatusResponse> {
        self.call(STATUS_PATH, EmptyRequest {}).await
    }

    /// Returns etcd's members as the connected voter knows them. It needs no quorum, so the list may be outdated.
    pub async fn member_list(&mut self) -> Result<Vec<EtcdMember>> {
        let response: MemberListResponse =
            self.call("/etcdserverpb.Cluster/MemberList", EmptyRequest {}).await?;
        Ok(response.members)
    }

    /// Adds a learner for the host with this member ID.
    pub async fn add_learner(&mut self, host: Id) -> Result<()> {
        let request = MemberAddRequest { peer_urls: vec![peer_url(host)], is_learner: true };
        self.call::<_, AckResponse>("/etcdserverpb.Cluster/MemberAdd", request).await.map(drop)
    }

    /// Makes a learner a voter. etcd refuses until the learner has caught up.
    pub async fn promote_member(&mut self, id: u64) -> Result<()> {
        self.call_for_member("/etcdserverpb.Cluster/MemberPromote", id).await
    }

    pub async fn remove_member(&mut self, id: u64) -> Result<()> {
        self.call_for_member("/etcdserverpb.Cluster/MemberRemove", id).await
    }

    /// Transfers the leadership to another voter. The connected member must be the leader.
    pub async fn move_leader(&mut self, id: u64) -> Result<()> {
        self.call_for_member("/etcdserverpb.Maintenance/MoveLeader", id).await
    }

    /// Returns the free space in the connected member's database to the file system. The member serves no other
    /// requests in the meantime.
    pub async fn defragment(&mut self) -> Result<()> {
        let method = "/etcdserverpb.Maintenance/Defragment";
        self.call_slow_method::<_, AckResponse>(method, EmptyRequest {}, DEFRAGMENT_TIMEOUT).await.map(drop)
    }

    /// Discards the history before a revision, and waits until the connected member has deleted it from its database.
    pub async fn compact_physically(&mut self, revision: i64) -> Result<()> {
        let request = PhysicalCompactionRequest { revision, is_physical: true };
        match self
            .call_slow_method::<_, AckResponse>("/etcdserverpb.KV/Compact", request, DEFRAGMENT_TIMEOUT)
            .await
        {
            Ok(_) | Err(EtcdError::Compacted) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the connected voter's checksum up to a revision.
    pub async fn hash_at(&mut self, revision: i64) -> Result<KeyValueHash> {
        self.call_slow_method("/etcdserverpb.Maintenance/HashKV", HashRequest { revision }, HASH_TIMEOUT)
            .await
    }

    pub async fn alarms(&mut self) -> Result<Vec<EtcdAlarm>> {
        self.call_alarm(AlarmRequest { action: ALARM_GET, member: 0, kind: 0 }).await
    }

    pub async fn disarm_alarm(&mut self, alarm: EtcdAlarm) -> Result<()> {
        let request = AlarmRequest { action: ALARM_DEACTIVATE, member: alarm.member, kind: alarm.kind };
        self.call_alarm(request).await.map(drop)
    }

    async fn call_for_member(&mut self, path: &'static str, id: u64) -> Result<()> {
        self.call::<_, AckResponse>(path, MemberRequest { id }).await.map(drop)
    }

    async fn call_slow_method<Request, Response>(
        &mut self,
        method: &'static str,
        request: Request,
        limit: Duration,
    ) -> Result<Response>
    where
        Request: prost::Message + 'static,
        Response: prost::Message + Default + 'static,
    {
        let response = tokio::time::timeout(limit, self.unary(method, request)).await;
        let response = response.map_err(|_| EtcdError::Unavailable(format!("{method} timed out")))??;
        response.map_err(|status| super::etcd_errors::to_etcd_error(&status))
    }

    async fn call_alarm(&mut self, request: AlarmRequest) -> Result<Vec<EtcdAlarm>> {
        let response: AlarmResponse = self.call("/etcdserverpb.Maintenance/Alarm", request).await?;
        Ok(response.alarms)
    }
}

#[derive(Clone, PartialEq, Message)]
struct MemberListResponse {
    #[prost(message, repeated, tag = "2")]
    members: Vec<EtcdMember>,
}

#[derive(Clone, PartialEq, Message)]
struct MemberAddRequest {
    #[prost(string, repeated, tag = "1")]
    peer_urls: Vec<String>,
    #[prost(bool, tag = "2")]
    is_learner: bool,
}

/// The request to promote or remove a member, or to make it the leader.
#[derive(Clone, Copy, PartialEq, Message)]
struct MemberRequest {
    #[prost(uint64, tag = "1")]
    id: u64,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct PhysicalCompactionRequest {
    #[prost(int64, tag = "1")]
    revision: i64,
    #[prost(bool, tag = "2")]
    is_physical: bool,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct AlarmRequest {
    #[prost(int32, tag = "1")]
    action: i32,
    #[prost(uint64, tag = "2")]
    member: u64,
    #[prost(int32, tag = "3")]
    kind: i32,
}

#[derive(Clone, PartialEq, Message)]
struct AlarmResponse {
    #[prost(message, repeated, tag = "2")]
    alarms: Vec<EtcdAlarm>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct HashRequest {
    #[prost(int64, tag = "1")]
    revision: i64,
}
