//! This host as a process synchronises it. `receive` applies what other members wrote, `send` sends what this host
//! wrote, and `catch_up` reads what it missed.

use super::etcd_view::EtcdView;
use super::membership::Membership;
use super::report::Report;
use super::stop::Stop;
use strongroom_base::error::Result;
use strongroom_token::Token;
use strongroom_token::store::{Position, ReadRecords};

/// A row of the token file: whether a value was skipped that a later process may accept.
const LEFT_OUT: &str = "left-out";

pub struct ThisHost<'a> {
    pub member: Membership<'a>,
    pub etcd: EtcdView,
    pub report: Report,
}

impl<'a> ThisHost<'a> {
    /// `ActionProhibited`: the token is no member of a cluster, or this host was removed from it.
    pub fn new(token: &'a Token, prefix: &str) -> Result<ThisHost<'a>> {
        let member = Membership::new(token, prefix)?;
        Ok(ThisHost { etcd: EtcdView::new(&member.store)?, member, report: Report::default() })
    }

    /// Reads everything again if an earlier process of this host skipped something. That process may have been an
    /// earlier version, or killed before it could accept the value.
    pub fn resume(&mut self) -> Result<()> {
        // The first login makes it, and perhaps nobody ever logged in on this host.
        self.member.store.renew_reserve();
        self.etcd.left_out = self.member.store.local(LEFT_OUT)?.is_some_and(|row| row == [1]);
        if self.etcd.left_out {
            self.read_again_because("something was left out that may be good by now");
        }
        Ok(())
    }

    /// Has everything read again soon. The log then names the reason.
    pub fn read_again_because(&mut self, why: impl Into<String>) {
        self.report.read_again_because(why);
        self.etcd.read_again = true;
    }

    /// Stores how far everything was read.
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
