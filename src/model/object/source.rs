//! Who has put an object into the token.
//!
//! Any crypto user can store a public object with any label, CKA_ID and public key, and can share or transfer a key to
//! anybody. So neither a name nor ownership shows that a user has chosen an object. A lookup whose result feeds a
//! decision compares sources.

use super::attribute::{AttributeType, CKA_STRONGROOM_GIVEN_BY, CKA_STRONGROOM_OWNER, Value};
use strongroom_base::error::Result;

/// An object's owner, and the user who has transferred it to them. `U` is a user's id in the token, and a name elsewhere.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObjectSource<U = String> {
    owner: U,
    giver: Option<U>,
}

impl<U: PartialEq> ObjectSource<U> {
    /// An owner adopts an object by transferring it to themselves.
    pub fn new(owner: U, giver: Option<U>) -> Self {
        ObjectSource { giver: giver.filter(|giver| *giver != owner), owner }
    }

    pub fn owner(&self) -> &U {
        &self.owner
    }

    pub fn is_stored_by(&self, user: &U) -> bool {
        self.owner == *user && self.giver.is_none()
    }

    /// Returns whether the owner of `other` has stored this object, or has received both from the same user.
    pub fn belongs_with(&self, other: &Self) -> bool {
        self == other || self.is_stored_by(&other.owner)
    }
}

impl ObjectSource {
    pub const ATTRIBUTES: [AttributeType; 2] = [CKA_STRONGROOM_OWNER, CKA_STRONGROOM_GIVEN_BY];

    /// Reads a row that ends with the values of [`Self::ATTRIBUTES`].
    pub fn from_row(row: &[Result<Value>]) -> Self {
        let name = |value: &Result<Value>| {
            let name = value.as_ref().ok()?.bytes().filter(|name| !name.is_empty())?;
            Some(String::from_utf8_lossy(name).into_owned())
        };
        match row {
            [.., owner, giver] => ObjectSource::new(name(owner).unwrap_or_default(), name(giver)),
            _ => ObjectSource::default(),
        }
    }
}

impl std::fmt::Display for ObjectSource {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let owner = if self.owner.is_empty() { "a deleted user, or without a login" } else { &self.owner };
        match &self.giver {
            Some(giver) => write!(to, "transferred to {owner} by {giver}"),
            None => write!(to, "stored by {owner}"),
        }
    }
}
