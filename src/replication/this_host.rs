//! The local replica: this host's replication state. `receive` applies other members' changes to it, `send` sends its
//! changes, and `catch_up` reads what it has missed.

use super::etcd_view::EtcdView;
use super::membership::Membership;
use super::report::Report;
use super::stop::Stop;
use strongroom_base::error::Result;
use strongroom_token::Token;
use strongroom_token::store::{Position, ReadRecords};

/// The row of the token file that records whether a value was skipped that a later process may be able to accept.
const LEFT_OUT: &str = "left-out";

pub struct ThisHost<'a> {
    pub member: Membership<'a>,
    pub etcd: EtcdView,
    pub report: Report,
}

impl<'a> ThisHost<'a> {
    /// Returns `ActionProhibited` if the token is not a member of a cluster, or this host was removed from it.
    pub fn new(token: &'a Token, prefix: &str) -> Result<ThisHost<'a>> {
        let member = Membership::new(token, prefix)?;
        Ok(ThisHost { etcd: EtcdView::new(&member.store)?, member, report: Report::default() })
    }

    /// Requests a full resync if an earlier process on this host skipped a value. That process may have been an older
    /// version, or was killed before it could accept the value.
    pub fn resume(&mut self) -> Result<()> {
        // The disk space reserve is normally created by the first login, which may never have happened on this host.
        self.member.store.renew_reserve();
        self.etcd.left_out = self.member.store.local(LEFT_OUT)?.is_some_and(|row| row == [1]);
        if self.etcd.left_out {
            self.read_again_because("records were skipped that may be valid now");
        }
        Ok(())
    }

    /// Requests a full resync, which will be logged with this reason.
    pub fn read_again_because(&mut self, why: impl Into<String>) {
        self.report.read_again_because(why);
        self.etcd.read_again = true;
    }

    /// Stores the position up to which etcd has been read.
    pub fn save(&mut self, position: Position) -> Result<()> {
        if self.member.store.position()? != position {
            self.member.write(|change| {
                self.etcd.newest.as_ref().map_or(Ok(()), |newest| newest.save(change))?;
                change.set_local(LEFT_OUT, &[u8::from(self.etcd.left_out)])?;
                change.set_position(position)
            })?;
        }
        self.etcd.position = position;
        Ok(())
    }

    /// Fails if this host was removed, or lacks the secret of the present epoch.
    pub fn check_epoch(&self) -> std::result::Result<(), Stop> {
        match self.etcd.missing_epoch {
            _ if self.etcd.removed => Err(Stop::Removed),
            Some(number) => Err(Stop::WrongEpoch(number, self.member.store.ring().present())),
            None => Ok(()),
        }
    }
}
