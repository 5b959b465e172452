//! Three hosts with a managed etcd, each in a network namespace and with a disk of its own. As in
//! [`TestCluster`](super::TestCluster), this process uses each host's token as a slot of one module.

use super::managed_network::Network;
use super::{A, B, C, Pkcs11Client, ThreeHosts, in_parallel};
use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, combined_output};
use pkcs11_tests::managed::{ManagedHost, form_cluster, wait_until_converged};
use pkcs11_tests::{PIN, RW, call, check};
use serde_json::Value;
use std::process::Command;
use std::ptr::null_mut;

/// Enough for etcd's write-ahead log, which reserves two files of 64 MB.
const DISK_SIZE: &str = "size=512m";

pub struct ManagedCluster {
    pub hosts: [ManagedHost; 3],
    pub network: Network,
    pub programs: Pkcs11Client,
    sessions: [CK_SESSION_HANDLE; 3],
}

impl ManagedCluster {
    /// Must run within [`run_in_namespaces`](super::managed_network::run_in_namespaces).
    pub fn start() -> ManagedCluster {
        let network = Network::new(3);
        let hosts = [A, B, C].map(|host| network.new_host(host));
        hosts.iter().for_each(attach_disk);
        form_cluster(&hosts);
        let programs = Pkcs11Client::load();
        let config = hosts[A].directory().join("all-hosts.toml");
        let slots = [A, B, C].map(|host| {
            let path = hosts[host].token_file();
            format!("[[slot]]\nid = {host}\npath = {path:?}\n[slot.cluster]\nmanaged = true\n")
        });
        std::fs::write(&config, slots.concat()).expect("write the configuration");
        programs.module.initialize(&config).expect("C_Initialize");
        let sessions = [A, B, C].map(|host| log_in(&programs, host));
        let cluster = ManagedCluster { hosts, network, programs, sessions };
        cluster.assert_recovered();
        cluster
    }
}

impl ThreeHosts for ManagedCluster {
    fn user_session(&self, host: usize) -> CK_SESSION_HANDLE {
        self.sessions[host]
    }

    fn cluster_status(&self, host: usize) -> Value {
        self.hosts[host].status()
    }

    fn assert_recovered(&self) {
        assert_healthy(&self.hosts.each_ref());
    }
}

/// Waits until exactly these hosts are members of the cluster and of etcd, and all are running and in sync. Then verifies
/// their token files, and compares them with etcd.
pub fn assert_healthy(hosts: &[&ManagedHost]) {
    hosts.iter().for_each(|host| host.wait_until_connected());
    hosts[0].wait_for_status("each host, and no other, runs a member of etcd", |status| {
        let etcd = &status["managed_etcd"];
        let is_up =
            |host: &Value| ["leader", "follower", "running"].iter().any(|state| host["state"] == *state);
        etcd["hosts"].as_array().is_some_and(|all| all.len() == hosts.len() && all.iter().all(is_up))
            && etcd["live_voters"] == etcd["voters"]
            && etcd["tolerated_failures"] == (hosts.len() - 1) / 2
    });
    wait_until_converged(hosts);
    in_parallel(&Vec::from_iter(0..hosts.len()), |host| {
        assert!(hosts[host].run(&["verify"]).contains(" 0 faults"));
        hosts[host].run(&["cluster", "verify"]);
    });
}

/// Prints the status of each running host, for a test that has failed. A host prints its log when it is dropped.
pub fn print_statuses(hosts: &[ManagedHost]) {
    for host in hosts.iter().filter(|host| host.daemon().is_some()) {
        let text = combined_output(&host.command(&["cluster", "status"]).run());
        eprintln!("--- the status of {}:\n{text}{}", host.name, host.status()["managed_etcd"]);
    }
}

/// Returns the host whose etcd leads, followed by the other two.
pub fn leader_first(hosts: &[ManagedHost]) -> [usize; 3] {
    let leader = |status: &Value| {
        let members = status["managed_etcd"]["hosts"].as_array()?;
        let name = &members.iter().find(|member| member["state"] == "leader")?["name"];
        hosts.iter().position(|host| *name == host.name)
    };
    let status = hosts[A].wait_for_status("etcd has a leader", |status| leader(status).is_some());
    [0, 1, 2].map(|offset| (leader(&status).expect("a leader") + offset) % 3)
}

/// Shrinks a host's disk to what is in use.
pub fn fill_disk(host: &ManagedHost) {
    let disk = rustix::fs::statvfs(host.directory()).expect("the disk's size");
    // The remount fails if the files have outgrown the new size, so it leaves some room for a filler to take.
    let size = (disk.f_blocks - disk.f_bfree) * disk.f_frsize + (8 << 20);
    mount_disk(host, &format!("remount,size={size}"));
    let mut filler = std::fs::File::create(host.directory().join("filler")).expect("a file");
    let error = std::io::copy(&mut std::io::repeat(0), &mut filler).expect_err("the disk has an end");
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
}

pub fn free_disk(host: &ManagedHost) {
    mount_disk(host, &format!("remount,{DISK_SIZE}"));
    std::fs::remove_file(host.directory().join("filler")).expect("delete the filler");
}

/// Gives a new host a file system of its own, which can be filled.
pub fn attach_disk(host: &ManagedHost) {
    mount_disk(host, &format!("mode=700,{DISK_SIZE}"));
    host.write_initial_config();
}

fn mount_disk(host: &ManagedHost, options: &str) {
    Command::new("mount")
        .args(["-t", "tmpfs", "-o", options, "tmpfs"])
        .arg(host.directory())
        .expect_success();
}

fn log_in(programs: &Pkcs11Client, host: usize) -> CK_SESSION_HANDLE {
    let mut session = 0;
    let opened =
        call!(programs.module, C_OpenSession, host as CK_SLOT_ID, RW, null_mut(), None, &mut session);
    check(opened).expect("C_OpenSession");
    programs.module.login(session, CKU_USER, PIN).expect("C_Login");
    session
}
