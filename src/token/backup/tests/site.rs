//! One of two clones, as a key's owner uses it.

use super::*;
use crate::KeyUse;
use crate::cluster::replicate::Replication;
use cryptoki_sys::*;
use strongroom_model::mechanism::{self, Params};
use strongroom_model::object::{AttributeType, Object, Template, Value};
use strongroom_model::token::Handle;

/// A token on which a user is logged in: alice, unless a test says otherwise.
pub(super) struct Site {
    pub token: Token,
    pub login: Arc<Login>,
}

impl Site {
    pub(super) fn of(token: Token) -> Site {
        Site { login: log_in_user(&token, "alice"), token }
    }

    pub(super) fn with_key(fixture: &BackupFixture, key: Object) -> Site {
        let site = Site::of(fixture.token_fixture.open_token());
        insert_object(&site.token, site.access(), key).unwrap();
        site
    }

    pub(super) fn clone_into(&self, config: SlotConfig) -> Site {
        let clone = Token::new(config);
        clone.create_as_clone_of(&self.token, "there").unwrap();
        Site::of(clone)
    }

    pub(super) fn access(&self) -> Access<'_> {
        read_write_access(&self.login)
    }

    pub(super) fn key(&self, label: &str) -> Handle {
        self.token.find(self.access(), &label_template(label)).unwrap()[0]
    }

    pub(super) fn set(&self, label: &str, usage: AttributeType, value: bool) -> Result<()> {
        self.token.modify(self.access(), self.key(label), vec![(usage, Value::Bool(value))])
    }

    pub(super) fn try_use(&self, key: Handle, usage: AttributeType) -> Result<()> {
        let key_use = KeyUse::new(mechanism::find(CKM_AES_ECB).unwrap(), usage, &Params::None);
        self.token.key_for_use(self.access(), key, &key_use).map(drop)
    }

    /// Also checks that the attribute and a search say the same.
    pub(super) fn can(&self, key: Handle, usage: AttributeType) -> bool {
        let works = self.try_use(key, usage).is_ok();
        assert_eq!(self.token.attributes(self.access(), key, &[usage]).unwrap(), [Ok(Value::Bool(works))]);
        let found = self.token.find(self.access(), &vec![(usage, Value::Bool(true))]).unwrap();
        assert_eq!(found.contains(&key), works);
        works
    }

    pub(super) fn copy(&self, label: &str, changes: Template) -> Result<Handle> {
        let (copy, _) = self.token.copy(self.access(), self.key(label), changes)?;
        insert_object(&self.token, self.access(), copy)
    }

    pub(super) fn replicate_to(&self, other: &Site) -> Result<Replication> {
        let versions = self.token.key_version_handles(self.access(), self.key("k")).unwrap();
        self.token.replicate(self.access(), &versions, &other.token, other.access())
    }

    /// Turns a usage off, and takes the key back to its revision from before that.
    pub(super) fn turn_off_and_roll_back(self, fixture: &BackupFixture, usage: AttributeType) -> Site {
        let file = fixture.back_up(&self.token);
        self.set("k", usage, false).unwrap();
        fixture.restore(&self.token, &file, RestoreScope::Whole, true).unwrap();
        Site::of(self.token)
    }
}
