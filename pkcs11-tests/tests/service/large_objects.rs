//! `memory_mib` bounds a service whatever its users store, and large buffers are held only while they are used.

use cryptoki_sys::*;
use pkcs11_tests::cli::{run_for_json, words};
use pkcs11_tests::keys::{Attribute, P256, bytes, no, number, set, sign, yes};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::params::mechanism;
use pkcs11_tests::remote_token::create_certified_key_pair;
use pkcs11_tests::service::Service;
use pkcs11_tests::targets::resource_usage_of;
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{PIN, RW, call, cheap_config, create_crypto_user};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

const MIB: usize = 1 << 20;
const MEMORY_MIB: usize = 256;

fn prepare_token() -> (TempDir, PathBuf) {
    let (directory, config) = cheap_config();
    let slot = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, format!("[service]\nmemory_mib = {MEMORY_MIB}\n{slot}")).unwrap();
    run_for_json(&config, &["init"]);
    create_crypto_user(&config, "bob", PIN);
    (directory, config)
}

/// Starts a service that aborts if it takes much more memory than it may. Each thread also maps a stack.
fn start_capped(config: &Path) -> Service {
    let service = Service::start(config);
    service.limit_memory_growth(((MEMORY_MIB + 64) * MIB) as u64);
    service
}

fn public_key(label: &str, id_length: usize) -> Vec<Attribute> {
    let class =
        [number(CKA_CLASS, CKO_SECRET_KEY), number(CKA_KEY_TYPE, CKK_AES), bytes(CKA_VALUE, &[7; 32])];
    let names = [bytes(CKA_LABEL, label.as_bytes()), bytes(CKA_ID, &vec![9; id_length])];
    [&class[..], &names, &[yes(CKA_TOKEN), no(CKA_PRIVATE)]].concat()
}

/// Stores `count` objects of `length` bytes, and checks that others can search, list and sign, also after a restart.
fn assert_others_are_served(count: usize, length: usize, concurrent_searches: usize) {
    let (_directory, config) = prepare_token();
    for is_restarted in [false, true] {
        let service = start_capped(&config);
        let bob = load_client_module(&service.client);
        let session = bob.session(RW).unwrap();
        bob.login_user(session, CKU_USER, b"bob", PIN).unwrap();
        let key = bob.generate_ec_pair(session, P256).private;
        let greedy = load_client_module(&service.client);
        let own = greedy.user();
        for number in (0..count).filter(|_| !is_restarted) {
            greedy.create(own, &public_key(&format!("large-{number}"), length)).unwrap();
            assert_eq!(sign(&bob, session, key), CKR_OK);
        }
        std::thread::scope(|scope| {
            for _ in 0..concurrent_searches {
                scope.spawn(|| {
                    let anonymous = load_client_module(&service.client);
                    let found = anonymous.find(anonymous.session(RW).unwrap(), &[yes(CKA_ENCRYPT)]);
                    assert_eq!(found.map(|found| found.len()), Ok(count));
                });
            }
        });
        let found = bob.find(session, &[yes(CKA_ENCRYPT), yes(CKA_TOKEN)]).unwrap();
        assert_eq!(found.len(), count);
        found.iter().for_each(|key| drop(bob.attribute(session, *key, CKA_LABEL).unwrap()));
        let listed =
            pkcs11_tests::cli::strongroom(&service.client, &words("--user bob key list")).output().unwrap();
        assert!(listed.status.success(), "{}", String::from_utf8_lossy(&listed.stderr));
        assert_eq!(sign(&bob, session, key), CKR_OK);
        let peak = resource_usage_of(service.pid()).expect("the service still runs").memory;
        println!("the service has reached {peak:.0} MiB");
        assert!(peak < MEMORY_MIB as f64, "{peak} MiB");
    }
}

#[test]
fn large_objects_fail_nobody_else() {
    assert_others_are_served(40, 8 * MIB, 2);
}

#[test]
fn many_searches_take_turns_at_large_objects() {
    assert_others_are_served(4, 15 * MIB, 16);
}

#[test]
#[ignore = "stores 2.5 GiB: ci/soak memory"]
fn ten_times_the_memory_in_the_largest_objects() {
    assert_others_are_served(160, 16 * MIB - 1024, 2);
}

#[test]
fn large_certificates_fail_no_search_and_no_rotation_of_their_key() {
    const COUNT: usize = 30;
    let (_directory, config) = prepare_token();
    let service = start_capped(&config);
    let [bob, greedy, anonymous] = [(); 3].map(|()| load_client_module(&service.client));
    let session = bob.session(RW).unwrap();
    bob.login_user(session, CKU_USER, b"bob", PIN).unwrap();
    create_certified_key_pair(&bob, session, 1);
    let class = [number(CKA_CLASS, CKO_CERTIFICATE), number(CKA_CERTIFICATE_TYPE, CKC_X_509), yes(CKA_TOKEN)];
    let certificate = bob.find(session, &class).unwrap()[0];
    let content =
        [CKA_VALUE, CKA_SUBJECT].map(|kind| bytes(kind, &bob.attribute(session, certificate, kind).unwrap()));
    let own = greedy.user();
    let store = |name| greedy.create(own, &[&class[..], &content, &[name]].concat()).unwrap();
    for _ in 0..COUNT {
        store(bytes(CKA_ID, &vec![9; 8 * MIB]));
    }
    let ordinary = store(bytes(CKA_LABEL, b"ordinary"));

    assert!(anonymous.find(anonymous.session(RW).unwrap(), &[]).unwrap().len() > COUNT);
    run_for_json(&service.client, &words("--user bob key rotate key-1 --retire-now"));
    assert_eq!(greedy.attribute(own, ordinary, CKA_LABEL).unwrap(), b"ordinary.v1");
}

#[test]
fn an_object_that_others_could_not_read_is_refused() {
    let (_directory, config) = prepare_token();
    let service = Service::start(&config);
    let [local, remote] = [&config, &service.client].map(|config| load_client_module(config));
    let (in_file, at_service) = (local.user(), remote.user());
    let id = bytes(CKA_ID, &vec![9; 12 * MIB]);
    let key = remote.create(at_service, &public_key("large", 12 * MIB)).unwrap();
    let rename = |length| set(&remote, at_service, key, CKA_LABEL, &vec![b'x'; length]);
    assert_eq!(rename(12 * MIB), CKR_HOST_MEMORY);
    // An object that is too large already stays usable, and can shrink.
    let same = local.find(in_file, &[id]).unwrap()[0];
    assert_eq!(set(&local, in_file, same, CKA_LABEL, &vec![b'y'; 12 * MIB]), CKR_OK);
    assert_eq!((rename(11 * MIB), rename(12 * MIB)), (CKR_OK, CKR_HOST_MEMORY));
}

#[test]
fn an_officer_deletes_public_keys() {
    let (_directory, config) = prepare_token();
    let service = Service::start(&config);
    let module = load_client_module(&service.client);
    let session = module.user();
    for config in [&config, &service.client] {
        module.create(session, &public_key("large", MIB)).unwrap();
        run_for_json(config, &words("key create pair"));
        run_for_json(config, &words("--user so key delete large --yes"));
        run_for_json(config, &words("--user so key delete pair --class public --yes"));
        pkcs11_tests::cli::run_expecting_failure(config, &words("--user so key delete pair --yes"));
        assert_eq!(module.find(session, &[yes(CKA_TOKEN), no(CKA_PRIVATE), yes(CKA_LOCAL)]), Ok(vec![]));
        assert_eq!(module.find(session, &[bytes(CKA_LABEL, b"large")]), Ok(vec![]));
        run_for_json(config, &words("key delete pair --yes"));
    }
}

#[test]
fn large_buffers_are_reused_and_then_released() {
    const LENGTH: usize = MIB;
    let (_directory, config) = prepare_token();
    let service = Service::start(&config);
    let module = load_client_module(&service.client);
    let session = module.user();
    let (key, mut gcm) = (module.generate_aes_key(session), mechanism(CKM_AES_GCM));
    let (mut plain, mut sealed) = (vec![5; LENGTH], vec![0; LENGTH + 16]);
    let count_page_faults = || {
        let status = std::fs::read_to_string(format!("/proc/{}/stat", service.pid())).unwrap();
        status.rsplit_once(") ").unwrap().1.split(' ').nth(7).unwrap().parse::<usize>().unwrap()
    };
    let mut encrypt = || {
        let (before, mut capacity) = (count_page_faults(), sealed.len() as CK_ULONG);
        let (from, to) = (plain.as_mut_ptr(), sealed.as_mut_ptr());
        assert_eq!(call!(module, C_EncryptInit, session, &mut gcm, key), CKR_OK);
        assert_eq!(call!(module, C_Encrypt, session, from, LENGTH as CK_ULONG, to, &mut capacity), CKR_OK);
        count_page_faults() - before
    };
    let idle = service.resident_bytes();
    // A loaded machine may pause for so long that the buffers are released.
    let fewest = (0..20).map(|_| encrypt()).min().unwrap();
    assert!(fewest < 20, "{fewest} page faults");
    wait_until("the service releases the buffers", || service.resident_bytes() < idle + LENGTH);
}
