//! Tests that the token file is self-contained, with no changes left in the WAL, after the replication agent has
//! stopped.

use crate::support::{A, B, C, TestCluster};
use pkcs11_tests::call;
use pkcs11_tests::wait::poll_until_some;
use std::ptr::null_mut;

#[test]
fn token_file_is_self_contained_after_the_agent_stops() {
    let mut hosts = TestCluster::new();
    // Finalize the module, so that only the replication agents keep the token files open.
    assert_eq!(call!(hosts.module, C_Finalize, null_mut()), 0);
    let names = ["one", "two", "three", "four"];
    for name in names {
        let make = ["key", "generate-symmetric", "aes", "--label", name, "--key-length-bytes", "32"];
        hosts.strongroom(A, &make, "");
    }
    for host in [B, C, A] {
        let lists = |hosts: &TestCluster| hosts.strongroom(host, &["key", "list"], "");
        poll_until_some("the last key is there", || lists(&hosts).contains("four").then_some(()));
        hosts.stop_agent(host);
        let file = hosts.file(host);
        assert!(!file.with_extension("db-wal").exists(), "host {host} has changes outside of the file");
        let copy = file.with_file_name("copy.db");
        std::fs::copy(&file, &copy).expect("copy");
        std::fs::rename(&copy, &file).expect("replace the token file with its copy");
        let listing = lists(&hosts);
        assert!(names.iter().all(|name| listing.contains(name)), "{listing}");
    }
}
