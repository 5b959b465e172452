//! The English words by which released builds tell each other a cause. Messages must keep them, because those builds
//! look for them. Recognise a cause in a message only here.

/// A cause that a message of another process may state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleasedPhrase<'a> {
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

impl ReleasedPhrase<'_> {
    pub const fn words(self) -> &'static str {
        match self {
            ReleasedPhrase::ClosedKey => "the key is closed",
            ReleasedPhrase::ApprovalNeeded => "this needs approval",
            ReleasedPhrase::NoApprovalNeeded => "this needs no approval, so it cannot be requested",
            ReleasedPhrase::DiskFull => "the disk is full",
            ReleasedPhrase::UnopenedFile => "unable to open database file",
            ReleasedPhrase::WeakRsaKey => "weak_rsa_keys",
            ReleasedPhrase::UnknownSigner(_) => "who is not a member of this cluster",
        }
    }

    pub fn is_stated_by(self, message: &str) -> bool {
        let words = self.words();
        match self {
            ReleasedPhrase::ClosedKey
            | ReleasedPhrase::DiskFull
            | ReleasedPhrase::ApprovalNeeded
            | ReleasedPhrase::NoApprovalNeeded => message.starts_with(words),
            ReleasedPhrase::UnopenedFile => [words, "Too many open files", "File name too long"]
                .iter()
                .any(|words| message.contains(words)),
            ReleasedPhrase::WeakRsaKey => message.contains(words),
            ReleasedPhrase::UnknownSigner(id) => message.contains(&format!("signed by {id}, {words}")),
        }
    }
}
