//! The English words by which released builds tell each other a cause. Messages must keep them, because those builds
//! look for them. Recognise a cause in a message only here.

/// A cause that a message of another process may state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause<'a> {
    ClosedKey,
    ApprovalNeeded,
    NoApprovalNeeded,
    DiskFull,
    WeakRsaKey,
    /// A file cannot be opened, which says nothing about its contents.
    UnopenedFile,
    /// A host does not know the member with this ID.
    UnknownSigner(&'a str),
}

impl Cause<'_> {
    pub const fn words(self) -> &'static str {
        match self {
            Cause::ClosedKey => "the key is closed",
            Cause::ApprovalNeeded => "this needs approval",
            Cause::NoApprovalNeeded => "this needs no approval, so it cannot be requested",
            Cause::DiskFull => "the disk is full",
            Cause::UnopenedFile => "unable to open database file",
            Cause::WeakRsaKey => "weak_rsa_keys",
            Cause::UnknownSigner(_) => "who is not a member of this cluster",
        }
    }

    pub fn is_stated_by(self, message: &str) -> bool {
        let words = self.words();
        match self {
            Cause::ClosedKey | Cause::DiskFull => message.starts_with(words),
            Cause::ApprovalNeeded | Cause::NoApprovalNeeded => message
                .strip_prefix("CKR_ACTION_PROHIBITED: ")
                .is_some_and(|reason| reason.starts_with(words)),
            Cause::UnopenedFile => [words, "Too many open files", "File name too long"]
                .iter()
                .any(|words| message.contains(words)),
            Cause::WeakRsaKey => message.contains(words),
            Cause::UnknownSigner(id) => message.contains(&format!("signed by {id}, {words}")),
        }
    }
}
