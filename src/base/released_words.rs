//! The English words by which released builds tell each other a cause. Messages must keep them, because those builds
//! look for them. No other wording steers the program.

/// A cause that a message of another process may state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    ClosedKey,
    ApprovalNeeded,
    NoApprovalNeeded,
    DiskFull,
}

impl Cause {
    /// The words with which a message that states this cause begins.
    pub const fn words(self) -> &'static str {
        match self {
            Cause::ClosedKey => "the key is closed",
            Cause::ApprovalNeeded => "this needs approval",
            Cause::NoApprovalNeeded => "this needs no approval, so it cannot be requested",
            Cause::DiskFull => "the disk is full",
        }
    }

    pub fn is_stated_by(self, message: &str) -> bool {
        message.starts_with(self.words())
    }
}
