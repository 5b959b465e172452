//! Tests a service's memory use when many programs of one user search for all keys, as Java does when it starts.

use crate::scalability::generate_keys;
use cryptoki_sys::*;
use pkcs11_tests::keys::number;
use pkcs11_tests::role::{Role, serve_requests};
use pkcs11_tests::service::Service;
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{Module, Profile, call, cheap_config, module_profile};
use std::ptr::null_mut;

const KEYS: usize = 5_000;
const PROGRAMS: usize = 100;
const MIB: usize = 1 << 20;

/// Child process: logs in, and searches by class for each request.
#[test]
#[ignore = "a role of the test below"]
fn role_search_by_class() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    let session = module.user();
    serve_requests(|_, _| {
        module.find(session, &[number(CKA_CLASS, CKO_SECRET_KEY)]).expect("a search").len().to_string()
    });
}

/// Starts programs, and lets all of them search at the same time.
fn start_searching_programs(service: &Service, count: usize) -> Vec<Role> {
    let mut programs: Vec<_> =
        (0..count).map(|_| Role::start(&service.client, "role_search_by_class")).collect();
    programs.iter_mut().for_each(|program| program.send("search keys"));
    programs.iter_mut().for_each(|program| assert_eq!(program.read_response(), KEYS.to_string()));
    programs
}

#[test]
fn hundred_programs_that_search_5000_keys_need_at_most_100_mib() {
    let (_directory, config) = cheap_config();
    let module = Module::load();
    module.initialize(&config).expect("C_Initialize");
    module.create_token();
    module.user();
    generate_keys(&module, 0..KEYS);
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    let service = Service::start(&config);
    // The debug build is slow, so it starts a fifth of the programs and extrapolates. `ALL_PROGRAMS=1` starts all.
    let is_full = module_profile() != Some(Profile::Debug) || std::env::var_os("ALL_PROGRAMS").is_some();
    let (first_count, later_count) = if is_full { (50, 50) } else { (4, 16) };
    let idle = service.resident_bytes();
    let first = start_searching_programs(&service, first_count);
    let with_first = service.resident_bytes();
    let later = start_searching_programs(&service, later_count);
    let with_all = service.resident_bytes();
    let each = with_all.saturating_sub(with_first) / later_count;
    let total = with_all + each * (PROGRAMS - first_count - later_count);
    println!("idle: {} MiB; {PROGRAMS} programs: {} MiB; each: {} KiB", idle / MIB, total / MIB, each >> 10);
    assert!(total <= 100 * MIB);
    first.into_iter().chain(later).for_each(Role::finish);
    // The decrypted keys alone take more than 1 KiB each.
    wait_until("the memory has returned", || service.resident_bytes() < with_all - KEYS * 1024);
    println!("after the programs have left: {} MiB", service.resident_bytes() / MIB);
}
