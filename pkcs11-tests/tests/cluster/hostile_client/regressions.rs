//! The sequences with which a client could read a key of release 0.4.0, or use it after its end.

use super::oracle::DATA;
use super::site::{Application, HOSTS, Site, User, with_site};
use super::steps::{Flag, KeyType};
use super::wire::{Handle, IdempotencyKey, Request, Response};
use crate::support::{A, B};
use cryptoki_sys::*;
use pkcs11_tests::keys::{Attribute, bytes, no, yes};
use pkcs11_tests::wait::poll_until_some;
use std::sync::atomic::{AtomicU64, Ordering};

/// One session of the owner at one host.
struct Session {
    application: Application,
    handle: u64,
}

impl Session {
    fn open(site: &Site, host: usize, is_local: bool) -> Session {
        let application = site.log_in(host, User::Owner).expect("a login");
        Session { handle: application.sessions[usize::from(is_local)], application }
    }

    fn call(&mut self, request: Request) -> Response {
        self.application.connection.create(&request).expect("a response")
    }

    fn find_key(&mut self, label: &str) -> Handle {
        let template = [bytes(CKA_LABEL, label.as_bytes()), yes(CKA_SENSITIVE)];
        self.application.connection.find(self.handle, &template).expect("a search").1[0]
    }

    /// Creates a readable AES key of zeros.
    fn create_zeros(&mut self, is_token: bool, key: IdempotencyKey) -> Response {
        let flags = [
            (Flag::Token, is_token),
            (Flag::Private, true),
            (Flag::Sensitive, false),
            (Flag::Extractable, true),
        ];
        let template = KeyType::Aes.import_template(&flags, &[0; 32]);
        self.call(
            Request::new("C_CreateObject", self.handle)
                .template(&template)
                .output()
                .with_idempotency_key(key),
        )
    }

    fn copy(&mut self, object: Handle, change: Attribute, key: IdempotencyKey) -> Response {
        let request = Request::new("C_CopyObject", self.handle).word(object).template(&[change]);
        self.call(request.output().with_idempotency_key(key))
    }

    fn restore(&mut self, (handle, sealed): &(Handle, Vec<u8>)) -> Response {
        self.call(Request::new("restore object", self.handle).word(*handle).memory(sealed))
    }

    fn destroy(&mut self, object: Handle) {
        assert!(self.call(Request::new("C_DestroyObject", self.handle).word(object)).is_ok());
    }

    fn can_sign(&mut self, key: Handle) -> bool {
        self.call(Request::new("C_SignInit", self.handle).mechanism(CKM_SHA256_HMAC).word(key));
        self.call(Request::new("C_Sign", self.handle).bytes(&DATA).buffer()).is_ok()
    }
}

fn new_idempotency_key() -> IdempotencyKey {
    static COUNT: AtomicU64 = AtomicU64::new(1);
    (u128::from(COUNT.fetch_add(1, Ordering::Relaxed)) << 8).to_be_bytes()
}

fn run_command(site: &Site, arguments: &[&str]) {
    site.cluster.hosts.wait_until_connected(A);
    site.cluster.hosts.strongroom(A, arguments, "");
    site.settle();
}

fn import_secret(site: &Site, label: &str, key_type: &str) {
    let file = site.cluster.hosts.directory().join(format!("{label}.bin"));
    std::fs::write(&file, (200..232).collect::<Vec<u8>>()).expect("a file");
    let file = file.to_str().expect("text");
    run_command(site, &["key", "import", "secret", file, "--key-type", key_type, "--label", label]);
}

/// Gives one id to a readable key at host A and to a copy of the victim at host B. Then restores a session copy of the
/// first at host B, and returns the value that it has there.
fn read_through_shared_id(site: &mut Site, victim: &str, is_local: bool) -> Option<Vec<u8>> {
    let (mut a, mut b) = (Session::open(site, A, is_local), Session::open(site, B, is_local));
    let victim = b.find_key(victim);
    // A host refuses a quorum write once it has noticed the delay, which can happen first on a busy machine.
    let handle = poll_until_some("both hosts accept the same idempotency key", || {
        site.release(&HOSTS);
        [A, B].into_iter().for_each(|host| site.delay(host));
        let key = new_idempotency_key();
        let handles = (a.create_zeros(true, key).handle()?, b.copy(victim, yes(CKA_TOKEN), key).handle()?);
        assert_eq!(handles.0, handles.1);
        Some(handles.0)
    });
    let sealed = a.copy(handle, no(CKA_TOKEN), new_idempotency_key()).sealed.remove(0);
    b.restore(&sealed);
    let read = b.call(Request::get_attributes(b.handle, sealed.0, &[CKA_VALUE]));
    site.release(&HOSTS);
    read.output().map(<[u8]>::to_vec)
}

#[test]
fn sealed_copy_gets_no_other_material_from_a_key_with_the_same_id() {
    with_site(|site| {
        import_secret(site, "vault", "aes");
        run_command(site, &["key", "create", "ca"]);
        let mut cases = vec![("vault", false), ("vault", true), ("ca", false), ("ca", true)];
        cases.retain(|&(victim, is_local)| {
            read_through_shared_id(site, victim, is_local).is_some_and(|value| value != [0; 32])
        });
        assert_eq!(cases, [], "these keys were read, each with or without CKF_STRONGROOM_LOCAL");
    });
}

#[test]
fn copy_that_is_restored_over_another_key_ends_with_its_original() {
    with_site(|site| {
        import_secret(site, "mac", "generic-secret");
        let (mut first, key) = (Session::open(site, A, false), new_idempotency_key());
        let original = first.find_key("mac");
        let sealed = first.copy(original, no(CKA_TOKEN), key).sealed.remove(0);
        let restore_over_placeholder = || {
            let mut session = Session::open(site, A, false);
            assert_eq!(session.create_zeros(false, key).handle(), Some(sealed.0));
            let is_restored = session.restore(&sealed).is_ok();
            (session, is_restored)
        };
        let (mut earlier, is_restored) = restore_over_placeholder();
        assert!(is_restored && earlier.can_sign(sealed.0));

        run_command(site, &["key", "suspend", "mac"]);
        let (mut later, is_restored) = restore_over_placeholder();
        assert!(!(is_restored && later.can_sign(sealed.0)), "the copy signs after the suspension");

        run_command(site, &["key", "resume", "mac"]);
        poll_until_some("the copy signs again", || earlier.can_sign(sealed.0).then_some(()));

        run_command(site, &["key", "delete", "mac", "--yes"]);
        let (mut last, is_restored) = restore_over_placeholder();
        assert!(!(is_restored && last.can_sign(sealed.0)), "the copy signs after the deletion");
        poll_until_some("the earlier copy ends too", || (!earlier.can_sign(sealed.0)).then_some(()));
    });
}

#[test]
fn object_that_is_restored_over_a_copy_gets_no_material_from_its_original() {
    with_site(|site| {
        import_secret(site, "treasure", "aes");
        let (mut session, key) = (Session::open(site, A, false), new_idempotency_key());
        let victim = session.find_key("treasure");
        let readable = session.create_zeros(false, key).sealed.remove(0);
        let handle = readable.0;
        session.destroy(handle);
        assert_eq!(session.copy(victim, no(CKA_TOKEN), key).handle(), Some(handle));
        assert!(session.restore(&readable).is_ok());
        let rename = Request::new("C_SetAttributeValue", session.handle).word(handle);
        let sealed_again = session.call(rename.template(&[bytes(CKA_LABEL, b"again")])).sealed.remove(0);
        assert!(session.restore(&sealed_again).is_ok());
        let read = session.call(Request::get_attributes(session.handle, handle, &[CKA_VALUE]));
        assert_eq!(read.output(), Some(&[0; 32][..]));
    });
}

/// Begins a CMAC with a session copy of a new key, and saves its state. Then gives the copy's handle to a key of zeros.
fn replace_key_of_operation(site: &Site, label: &str) -> (Session, Handle, Vec<u8>) {
    import_secret(site, label, "aes");
    let (mut session, key) = (Session::open(site, A, false), new_idempotency_key());
    let original = session.find_key(label);
    let copy = session.copy(original, no(CKA_TOKEN), key);
    let copy = copy.handle().expect("a copy");
    assert!(
        session.call(Request::new("C_SignInit", session.handle).mechanism(CKM_AES_CMAC).word(copy)).is_ok()
    );
    assert!(session.call(Request::new("C_SignUpdate", session.handle).bytes(&DATA)).is_ok());
    let saved = session.call(Request::new("C_GetOperationState", session.handle).buffer());
    session.destroy(copy);
    assert_eq!(session.create_zeros(false, key).handle(), Some(copy));
    (session, copy, saved.output().expect("a state").to_vec())
}

#[test]
fn operation_does_not_continue_under_the_handle_of_another_key() {
    with_site(|site| {
        let (mut session, ..) = replace_key_of_operation(site, "running");
        run_command(site, &["key", "delete", "running", "--yes"]);
        assert_eq!(
            session.call(Request::new("C_SignFinal", session.handle).buffer()).code,
            CKR_KEY_HANDLE_INVALID
        );
    });
}

#[test]
fn saved_state_is_not_restored_with_another_key_under_its_handle() {
    with_site(|site| {
        let (mut session, handle, state) = replace_key_of_operation(site, "saved");
        let restore = Request::new("C_SetOperationState", session.handle).bytes(&state).word(0).word(handle);
        assert_eq!(session.call(restore).code, CKR_KEY_CHANGED);
    });
}
