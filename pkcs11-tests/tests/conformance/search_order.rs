//! Tests that search results have the same order in-process, over a Unix socket, over TLS, and after a restore. The
//! order does not depend on handle values, on modifications, or on which objects a process has used before.

use cryptoki_sys::*;
use pkcs11_tests::exclusive::ExclusiveFixture;
use pkcs11_tests::keys::{Attribute, OWNER, SHARED_WITH, bytes, no, number, set, yes};
use pkcs11_tests::network::{self, Host};
use pkcs11_tests::service::Service;
use pkcs11_tests::{Module, RW, call, cheap_config, create_crypto_user};
use std::path::Path;
use std::ptr::null_mut;

const LABEL: &[u8] = b"the same for all";
const BUILT_IN_OBJECT_NAME: &str = "built-in";

/// Creates a key or a data object, and stores `name` in its CKA_ID or CKA_APPLICATION.
fn create_named_object(
    module: &Module,
    session: CK_SESSION_HANDLE,
    class: CK_OBJECT_CLASS,
    name: &str,
    more: &[Attribute],
) -> CK_OBJECT_HANDLE {
    let own = match class {
        CKO_DATA => vec![bytes(CKA_APPLICATION, name.as_bytes())],
        _ => vec![number(CKA_KEY_TYPE, CKK_AES), bytes(CKA_VALUE, &[7; 32]), bytes(CKA_ID, name.as_bytes())],
    };
    let template = [&[number(CKA_CLASS, class), bytes(CKA_LABEL, LABEL)], &own[..], more].concat();
    module.create(session, &template).expect("an object")
}

fn read_object_name(module: &Module, session: CK_SESSION_HANDLE, object: CK_OBJECT_HANDLE) -> String {
    let read = |kind| module.attribute(session, object, kind);
    match read(CKA_ID).or_else(|_| read(CKA_APPLICATION)) {
        Ok(name) => String::from_utf8(name).expect("text"),
        Err(code) => {
            assert_eq!(code, CKR_ATTRIBUTE_TYPE_INVALID);
            BUILT_IN_OBJECT_NAME.into()
        }
    }
}

/// Runs a search, and returns the name (CKA_ID or CKA_APPLICATION) of each result. The token's profile objects have no
/// name, and a run of them yields a single placeholder.
fn find_object_names(module: &Module, session: CK_SESSION_HANDLE, template: &[Attribute]) -> Vec<String> {
    let found = module.find(session, template).expect("a search");
    let mut names: Vec<_> =
        found.into_iter().map(|object| read_object_name(module, session, object)).collect();
    names.dedup_by(|one, other| one == BUILT_IN_OBJECT_NAME && other == BUILT_IN_OBJECT_NAME);
    names
}

/// Reinitialises the module with this configuration, and logs in.
fn reconnect(module: &Module, config: &Path) -> CK_SESSION_HANDLE {
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    module.initialize(config).expect("C_Initialize");
    module.user()
}

/// Logs in as the user bob and creates the token's oldest objects: one public object, two keys shared with the default
/// user, and two keys transferred to that user.
fn create_as_bob(exclusive: &ExclusiveFixture) {
    let module = &exclusive.module;
    create_crypto_user(&exclusive.config, "bob", b"bob-9876");
    let session = module.session(RW).expect("a session");
    module.login(session, CKU_USER, b"bob:bob-9876").expect("bob");
    create_named_object(module, session, CKO_DATA, "public of bob", &[yes(CKA_TOKEN), no(CKA_PRIVATE)]);
    let keys = ["shared 1", "given 1", "shared 2", "given 2"]
        .map(|name| create_named_object(module, session, CKO_SECRET_KEY, name, &[yes(CKA_TOKEN)]));
    for (key, how) in keys.into_iter().zip([SHARED_WITH, OWNER, SHARED_WITH, OWNER]).rev() {
        assert_eq!(set(module, session, key, how, b"user"), CKR_OK);
    }
    assert_eq!(call!(module, C_CloseSession, session), CKR_OK);
}

/// Creates `count` objects, alternating between keys and data objects, and then modifies the oldest two. Returns their
/// names in creation order.
fn create_user_objects(module: &Module, session: CK_SESSION_HANDLE, count: usize) -> Vec<String> {
    let names: Vec<_> = (0..count).map(|number| format!("own {number}")).collect();
    let classes = [CKO_SECRET_KEY, CKO_DATA].into_iter().cycle();
    let stored = [yes(CKA_TOKEN), yes(CKA_PRIVATE)];
    let objects: Vec<_> = names
        .iter()
        .zip(classes)
        .map(|(name, class)| create_named_object(module, session, class, name, &stored))
        .collect();
    for object in &objects[..2] {
        for label in [b"another", LABEL] {
            assert_eq!(set(module, session, *object, CKA_LABEL, label), CKR_OK);
        }
    }
    names
}

/// Checks the order of search results for several templates. Each search runs twice: before and after the module has
/// decrypted the objects.
fn check_order(module: &Module, config: &Path, own: &[String], context: &str) {
    let names = |names: &[&str]| names.iter().map(|name| name.to_string()).collect::<Vec<_>>();
    let of_others = names(&["shared 1", "given 1", "shared 2", "given 2", "public of bob"]);
    let (public, built_in) = (names(&["own public"]), names(&[BUILT_IN_OBJECT_NAME]));
    for template in [vec![], vec![bytes(CKA_LABEL, LABEL)], vec![yes(CKA_TOKEN)]] {
        let session = reconnect(module, config);
        let other_session = module.session(RW).expect("a session");
        let mut of_sessions =
            [(other_session, "session 1"), (session, "session 2"), (other_session, "session 3")]
                .map(|(session, name)| (create_named_object(module, session, CKO_DATA, name, &[]), name));
        of_sessions.sort();
        let of_sessions = names(&of_sessions.map(|(_, name)| name));
        // Look up the newest key first, so that it gets the lowest handle and handle order differs from creation order.
        assert_eq!(
            find_object_names(module, session, &[bytes(CKA_ID, own[own.len() - 2].as_bytes())]).len(),
            1
        );
        let expected = match template.first().map(|attribute| attribute.kind) {
            // With an empty template, public token objects come after the private ones, whoever created them.
            None => [own, &of_sessions, &of_others, &public, &built_in].concat(),
            Some(CKA_LABEL) => [&public, own, &of_sessions, &of_others].concat(),
            Some(_) => [&public, own, &of_others, &built_in].concat(),
        };
        for round in ["first", "second"] {
            assert_eq!(find_object_names(module, session, &template), expected, "{context}, {round} search");
        }
    }
}

/// Runs with few objects, which the module loads individually, and with many, which it loads in a batch. In the first
/// case another user owns 40 objects, so that the per-object encryption keys are also looked up individually.
#[test]
fn search_order_is_the_same_locally_remotely_and_after_restore() {
    for (count, hidden) in [(2, 40), (36, 0)] {
        let exclusive = ExclusiveFixture::with_token();
        let (module, config) = (&exclusive.module, &exclusive.config);
        create_as_bob(&exclusive);
        let session = module.session(RW).expect("a session");
        module.login(session, CKU_USER, b"bob:bob-9876").expect("bob");
        for _ in 0..hidden {
            create_named_object(module, session, CKO_SECRET_KEY, "private of bob", &[yes(CKA_TOKEN)]);
        }
        let session = reconnect(module, config);
        create_named_object(module, session, CKO_DATA, "own public", &[yes(CKA_TOKEN), no(CKA_PRIVATE)]);
        let own = create_user_objects(module, session, count);
        check_order(module, config, &own, "in the process");
        let service = Service::start(config);
        check_order(module, &service.client, &own, "at a socket");
        let (_directory, restored) = back_up_and_restore(config);
        check_order(module, &restored, &own, "after a restore");
        let host = Host::start(&restored);
        check_order(module, &network::enroll(&[&host], "client", &[]), &own, "over TLS");
        assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    }
}

/// Restores a backup of this token in a new directory, and returns the configuration there.
fn back_up_and_restore(config: &Path) -> (tempfile::TempDir, std::path::PathBuf) {
    let (directory, restored) = cheap_config();
    let [key, backup] =
        ["recovery.key", "backup"].map(|name| directory.path().join(name).display().to_string());
    let generated =
        pkcs11_tests::cli::run_for_json(config, &["backup", "recovery-key", "generate", "--out", &key])
            .to_string();
    let public = generated.split('"').find(|word| word.starts_with("strongroom-recovery-"));
    pkcs11_tests::cli::run_for_json(
        config,
        &["backup", "create", "--recipient", public.expect("a recipient"), "--out", &backup],
    );
    pkcs11_tests::cli::run_for_json(&restored, &["backup", "restore", &backup, "--recovery-key", &key]);
    (directory, restored)
}

/// Search order must not depend on the order of rows in the database, which differs between the hosts of a cluster and
/// in tokens from earlier releases.
#[test]
fn keys_are_oldest_first_whatever_their_order_in_the_file() {
    let exclusive = ExclusiveFixture::with_token();
    let module = &exclusive.module;
    let session = module.user();
    let names: Vec<_> = (0..8).map(|number| format!("key {number}")).collect();
    for name in &names {
        create_named_object(module, session, CKO_SECRET_KEY, name, &[yes(CKA_TOKEN)]);
    }
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    let file = rusqlite::Connection::open(exclusive.directory().join("token.db")).expect("the file");
    file.execute("UPDATE records SET rowid = 1000 - rowid", []).expect("reversed rows");
    drop(file);
    module.initialize(&exclusive.config).expect("C_Initialize");
    assert_eq!(find_object_names(module, module.user(), &[bytes(CKA_LABEL, LABEL)]), names);
}

/// Profile object handles must stay valid when the server restarts, because OpenSSL's provider reuses handles from an
/// earlier search during its start-up.
#[test]
fn handles_of_profile_objects_survive_a_restart_of_the_service() {
    let exclusive = ExclusiveFixture::with_token();
    let (module, profiles) = (&exclusive.module, [number(CKA_CLASS, CKO_PROFILE)]);
    let in_process = module.find(module.user(), &profiles).expect("a search");
    let service = Service::start(&exclusive.config);
    let session = reconnect(module, &service.client);
    let found = module.find(session, &profiles).expect("a search");
    let read = || found.iter().map(|one| module.attribute(session, *one, CKA_PROFILE_ID)).collect::<Vec<_>>();
    let before = read();
    assert!(!before.is_empty() && before.iter().all(Result::is_ok), "{before:?}");
    drop(service);
    let _service = Service::start(&exclusive.config);
    assert_eq!(read(), before);
    assert_eq!(found, in_process);
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
}
