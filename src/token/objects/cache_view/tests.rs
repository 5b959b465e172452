//! Tests of the cache that the programs of one user share in a service.

use super::*;
use crate::Access;
use crate::audit::{Event, PendingAuditEntry};
use crate::tests::{TokenFixture, insert_object, label_template, make_aes_key, read_write_access};
use cryptoki_sys::*;
use strongroom_base::error::Error;
use strongroom_model::mechanism::Key;
use strongroom_model::object::Value;
use strongroom_model::object::attribute::CKA_STRONGROOM_SUSPENDED;
use strongroom_model::token::{Handle, Role};

/// An application of a service, with its login.
struct Program {
    token: Token,
    login: Arc<Login>,
}

impl Program {
    fn start(host: &Token, user: &str) -> Program {
        let token = host.for_new_application().unwrap();
        let login = token.log_in(Role::User, Some(user), format!("pw-{user}").as_bytes()).unwrap();
        Program { token, login }
    }

    fn access(&self) -> Access<'_> {
        read_write_access(&self.login)
    }

    fn create_key(&self) -> Handle {
        insert_object(&self.token, self.access(), make_aes_key("key", true)).unwrap()
    }

    fn find_keys(&self) -> Vec<Handle> {
        self.token.find(self.access(), &label_template("key")).unwrap()
    }

    fn open(&self, handle: Handle) -> Result<Arc<Key>> {
        self.token.resolve_handle(self.access(), handle).map(|(_, key)| key)
    }

    fn log_out(self) {
        self.token.log_out(Some(self.login));
    }
}

/// Threat model, "The service": the program's account, without a PIN
#[test]
fn only_programs_of_the_same_user_share_objects() {
    let fixture = TokenFixture::new();
    let host = fixture.open_token();
    let [first, second, bob] = ["alice", "alice", "bob"].map(|user| Program::start(&host, user));
    let key = first.create_key();
    let opened = first.open(key).unwrap();
    assert!(Arc::ptr_eq(&opened, &second.open(key).unwrap()));
    assert_eq!((bob.open(key).err(), bob.find_keys()), (Some(Error::ObjectHandleInvalid), Vec::new()));
    let anonymous = Access { login: None, ..second.access() };
    assert_eq!(second.token.object(anonymous, key).err(), Some(Error::ObjectHandleInvalid));
    first.token.share(first.access(), key, &["bob"]).unwrap();
    assert!(!Arc::ptr_eq(&first.open(key).unwrap(), &bob.open(key).unwrap()));
}

#[test]
fn objects_are_wiped_when_the_last_login_ends() {
    let fixture = TokenFixture::new();
    let host = fixture.open_token();
    let [first, idle] = ["alice"; 2].map(|user| Program::start(&host, user));
    let opened = Arc::downgrade(&first.open(first.create_key()).unwrap());
    assert_eq!(idle.find_keys().len(), 1);
    first.log_out();
    assert_eq!(opened.strong_count(), 1);
    // This is what locking the user does. The program itself makes no further call.
    idle.login.end();
    assert_eq!(opened.strong_count(), 0);
    assert!(idle.token.shared_cache(Some(&idle.login)).is_none());
}

#[test]
fn new_program_sees_changes_that_the_cache_has_missed() {
    let fixture = TokenFixture::new();
    let host = fixture.open_token();
    // The owner is in another process.
    let alice = Program::start(&fixture.open_token(), "alice");
    let [suspended, unshared, destroyed] = [(); 3].map(|()| alice.create_key());
    for key in [suspended, unshared, destroyed] {
        alice.token.share(alice.access(), key, &["bob"]).unwrap();
    }
    let idle = Program::start(&host, "bob");
    let use_as_new_program = |key, change: &dyn Fn() -> Result<()>| {
        assert!(idle.find_keys().contains(&key));
        change().unwrap();
        let new = Program::start(&host, "bob");
        new.token.key(new.access(), key).err()
    };
    let suspend =
        || alice.token.modify(alice.access(), suspended, vec![(CKA_STRONGROOM_SUSPENDED, Value::Bool(true))]);
    assert_eq!(use_as_new_program(suspended, &suspend), Some(Error::KeyFunctionNotPermitted));
    let unshare = || alice.token.unshare(alice.access(), unshared, &["bob"]).map(drop);
    assert_eq!(use_as_new_program(unshared, &unshare), Some(Error::KeyHandleInvalid));
    let destroy = || alice.token.destroy(alice.access(), destroyed);
    assert_eq!(use_as_new_program(destroyed, &destroy), Some(Error::KeyHandleInvalid));
}

#[test]
fn outdated_results_are_not_shared() {
    let fixture = TokenFixture::new();
    let host = fixture.open_token();
    let [slow, other] = ["alice"; 2].map(|user| Program::start(&host, user));
    let (key, store) = (slow.create_key(), host.store().unwrap());
    let id = slow.token.resolve_handle(slow.access(), key).unwrap().0.unwrap().header.id;
    let view = || slow.token.view_shared_cache(&store, Some(&slow.login)).unwrap().unwrap();
    let before = view();
    let outdated = before.get(id).unwrap();
    other.token.destroy(other.access(), key).unwrap();
    // The cache has now processed the change, but the application has not.
    let behind = view();
    before.insert(&outdated);
    behind.insert(&outdated);
    assert!(view().get(id).is_none());
}

#[test]
fn each_program_counts_its_own_nonces() {
    let fixture = TokenFixture::new();
    let host = fixture.open_token();
    let [first, second] = ["alice"; 2].map(|user| Program::start(&host, user));
    let key = first.create_key();
    let count = |program: &Program| program.token.key(program.access(), key).unwrap().count_nonces(1 << 32);
    assert!(first.open(key).is_ok() && second.open(key).is_ok());
    assert_eq!([&first, &first, &second].map(count), [Ok(()), Err(Error::KeyFunctionNotPermitted), Ok(())]);
}

#[test]
fn handles_outlive_the_working_set() {
    let fixture = TokenFixture::new();
    let host = fixture.open_token();
    let [owner, reader] = ["alice"; 2].map(|user| Program::start(&host, user));
    let objects = vec![make_aes_key("key", true); 600];
    let keys =
        owner.token.insert_all(owner.access(), objects, &|| PendingAuditEntry::of(Event::Generate)).unwrap();
    let own_handles = || keys.iter().filter(|key| reader.token.index.read().target(**key).is_some()).count();
    assert_eq!((reader.find_keys().len(), own_handles()), (600, 0));
    assert!(keys.iter().all(|key| reader.open(*key).is_ok()));
    assert!(own_handles() < 100, "{}", own_handles());
    // A session copy follows its original, even if that was evicted while it was being copied.
    let (copy, _) =
        reader.token.copy(reader.access(), keys[0], vec![(CKA_TOKEN, Value::Bool(false))]).unwrap();
    assert!(keys[1..].iter().all(|key| reader.open(*key).is_ok()));
    assert!(reader.token.index.read().target(keys[0]).is_none());
    let copy = reader.token.insert_session_object(reader.access(), copy).unwrap();
    assert!(reader.token.key(reader.access(), copy).is_ok());
    reader.token.destroy(reader.access(), keys[0]).unwrap();
    assert_eq!(reader.token.key(reader.access(), copy).err(), Some(Error::KeyHandleInvalid));
    // No program listed the objects to find a handle that another one had already seen.
    let cache = reader.token.shared_cache(Some(&reader.login)).unwrap();
    assert!(cache.contents.read().handles.complete_at.is_none());
}
