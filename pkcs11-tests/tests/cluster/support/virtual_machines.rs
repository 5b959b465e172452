//! A cluster with a managed etcd whose hosts are treated as virtual machines: they are reverted to snapshots, cloned and
//! moved to other addresses. Each event waits until the cluster has healed by itself, and checks three things:
//!
//! 1. No acknowledged key is lost.
//! 2. No host that could know better signs with a withdrawn key while it calls itself fresh.
//! 3. One cluster is left.

pub mod healing;

use super::A;
use super::managed_cluster::{assert_healthy, attach_disk, print_statuses};
use super::managed_network::Network;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output};
use pkcs11_tests::managed::{DiskImage, ManagedHost, poll_slowly};
use pkcs11_tests::metrics_endpoint::send_request;
use pkcs11_tests::wait::wait_until;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::net::TcpStream;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

pub const MAX_MEMBERS: usize = 4;
pub const ETCD_DATABASE: &str = "token.etcd/work/data/member/snap/db";
/// The index of the machine that runs clones.
const SPARE: usize = MAX_MEMBERS;
/// The index of the network namespace for a remote client.
pub const CLIENT: usize = SPARE + 1;
/// Each machine has its own loopback interface.
const METRICS_ADDRESS: &str = "127.0.0.1:9465";
/// How long a host may call itself fresh after it could have known better.
pub const STALENESS_BOUND: Duration = Duration::from_secs(5);
/// How long the cluster may take to heal after a reverted host has reached another.
const HEALING_BOUND: Duration = Duration::from_secs(60);
/// A revert by less than about 3 seconds need not be detected.
pub const MIN_SNAPSHOT_AGE: Duration = Duration::from_secs(6);
/// How long a late network stays down, which is enough for an election among the reverted hosts.
const NETWORK_DELAY: Duration = Duration::from_secs(4);

/// Makes each function a test, which gets a cluster of so many hosts in namespaces of its own.
macro_rules! tests_in_namespaces {
    ($($name:ident: $host_count:literal,)*) => {$(
        mod $name {
            #[test]
            fn in_namespaces() {
                crate::support::managed_network::run_in_namespaces(concat!(stringify!($name), "::role_test"));
            }

            #[test]
            #[ignore = "a role of the cluster's tests"]
            fn role_test() {
                let mut cluster = super::VirtualMachines::start($host_count);
                super::$name(&mut cluster);
                cluster.verify();
            }
        }
    )*};
}
pub(crate) use tests_in_namespaces;

pub struct Snapshot {
    pub host: usize,
    pub image: DiskImage,
    /// A key that signs in the snapshot, and is withdrawn before a revert.
    key: String,
    member_count: usize,
    taken_at: Instant,
}

/// When reverted hosts can reach the others: as their services start, or some seconds later.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum NetworkStart {
    Early,
    Late,
}

/// The address that a clone publishes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CloneAddress {
    Original,
    Own,
}

pub struct VirtualMachines {
    pub hosts: Vec<ManagedHost>,
    pub network: Network,
    /// The indexes of the hosts that are in the cluster, in the order of their joining.
    pub members: Vec<usize>,
    acknowledged_keys: BTreeSet<String>,
    withdrawn_keys: BTreeSet<String>,
    label_count: usize,
    started_at: Instant,
}

/// The events.
impl VirtualMachines {
    /// Must run within [`run_in_namespaces`](super::managed_network::run_in_namespaces).
    pub fn start(member_count: usize) -> VirtualMachines {
        VirtualMachines::start_with(member_count, |host| attach_disk(host))
    }

    /// Like [`VirtualMachines::start`]. `prepare` gives each machine its disk.
    pub fn start_with(member_count: usize, prepare: impl Fn(&mut ManagedHost)) -> VirtualMachines {
        let network = Network::new(CLIENT + 1);
        let mut cluster = VirtualMachines {
            hosts: (0..=SPARE).map(|host| network.new_host(host)).collect(),
            network,
            members: vec![A],
            acknowledged_keys: BTreeSet::new(),
            withdrawn_keys: BTreeSet::new(),
            label_count: 0,
            started_at: Instant::now(),
        };
        cluster.hosts.iter_mut().for_each(prepare);
        cluster.install(A).create();
        (1..member_count).for_each(|host| cluster.install(host).join(&cluster.hosts[A]));
        cluster.members.extend(1..member_count);
        cluster.wait_until_healed();
        cluster
    }

    pub fn join(&mut self, host: usize) {
        self.announce("join", &[host]);
        self.install(host).join(&self.hosts[self.members[0]]);
        self.members.push(host);
        self.wait_until_healed();
    }

    /// Removes a running host, and then turns it off.
    pub fn remove(&mut self, host: usize) {
        self.announce("remove", &[host]);
        self.members.retain(|member| *member != host);
        self.hosts[self.members[0]].run(&["cluster", "remove", &self.hosts[host].name]);
        self.wait_until_healed();
        self.hosts[host].kill();
    }

    /// Runs a command that disturbs the cluster.
    pub fn run(&mut self, host: usize, arguments: &[&str]) {
        self.announce(&arguments.join(" "), &[host]);
        self.hosts[host].run(arguments);
        self.wait_until_healed();
    }

    pub fn take_snapshot(&mut self, host: usize) -> Snapshot {
        self.announce("take a snapshot", &[host]);
        let key = self.create_key(host);
        assert!(self.signs(host, &key));
        let image = self.hosts[host].copy_disk();
        Snapshot { host, image, key, member_count: self.members.len(), taken_at: Instant::now() }
    }

    /// Reverts some members together, but not all. While the network is late, they reach only each other.
    pub fn revert(&mut self, snapshots: &[&Snapshot], network: NetworkStart) {
        let reverted: Vec<usize> = snapshots.iter().map(|snapshot| snapshot.host).collect();
        let others = self.members_except(&reverted);
        for snapshot in snapshots {
            sleep(MIN_SNAPSHOT_AGE.saturating_sub(snapshot.taken_at.elapsed()));
            self.withdraw_key(others[0], &snapshot.key);
        }
        self.wait_for_acknowledged_keys();
        let sizes = Vec::from_iter(snapshots.iter().map(|snapshot| snapshot.member_count));
        self.announce(&format!("revert to the time of {sizes:?} members, network {network:?}"), &reverted);
        reverted.iter().for_each(|host| self.hosts[*host].kill());
        snapshots.iter().for_each(|snapshot| self.hosts[snapshot.host].restore_disk(&snapshot.image));
        let log_lengths = Vec::from_iter(self.hosts.iter().map(|host| host.log().len()));
        match network {
            NetworkStart::Early => reverted.iter().for_each(|host| self.hosts[*host].start()),
            NetworkStart::Late => self.start_without_network(snapshots, &others),
        }
        for &host in &reverted {
            wait_until(&format!("{} reaches a host that was not reverted", self.hosts[host].name), || {
                let log = self.hosts[host].log().split_off(log_lengths[host]);
                others
                    .iter()
                    .any(|other| log.contains(&format!("connected to {} at", self.hosts[*other].name)))
            });
        }
        let reached_at = Instant::now();
        sleep(STALENESS_BOUND);
        poll_slowly("the cluster heals after the revert", || {
            assert!(reached_at.elapsed() < HEALING_BOUND, "the cluster has not healed in time");
            snapshots.iter().for_each(|snapshot| self.assert_stale_or_refusing(snapshot.host, &snapshot.key));
            self.check_one_cluster()
        });
        self.wait_until_healed();
        snapshots.iter().for_each(|snapshot| self.assert_withdrawn(&snapshot.key));
    }

    fn start_without_network(&mut self, snapshots: &[&Snapshot], others: &[usize]) {
        for snapshot in snapshots {
            others.iter().for_each(|other| self.network.cut(snapshot.host, *other));
            self.hosts[snapshot.host].start();
        }
        sleep(NETWORK_DELAY);
        for snapshot in snapshots {
            // A host that knows of no other, and is contacted by none, cannot tell that it was reverted. What it acknowledges
            // must survive.
            if snapshot.member_count == 1 && snapshots.len() == 1 {
                self.create_key(snapshot.host);
            } else if self.is_fresh(snapshot.host) {
                let _ = self.try_create_key(snapshot.host);
            }
        }
        self.network.heal();
    }

    /// Runs a copy of a member on another machine, until another member raises the alarm. The alarm must then end.
    pub fn run_clone(&mut self, host: usize, address: CloneAddress) {
        self.announce(&format!("clone, address {address:?}"), &[host]);
        let observer = self.members_except(&[host])[0];
        let (original, clone) = (&self.hosts[host], &self.hosts[SPARE]);
        clone.restore_disk(&original.copy_disk());
        std::fs::copy(&original.config, &clone.config).expect("copy the configuration");
        set_service_option(clone, "listen", &clone.address);
        if address == CloneAddress::Own {
            set_service_option(clone, "advertise", &clone.address);
        }
        clone.start();
        let has_metric = |count: usize| {
            let sample = format!("\nstrongroom_cluster_cloned_members {count}\n");
            self.get(observer, "/metrics").is_some_and(|page| page.contains(&sample))
        };
        self.hosts[observer].wait_for_status(
            "both copies are named, critical and in the metrics",
            |status| {
                let copies = etcd_row(status, original)["copies"].to_string();
                let is_named = |host| copies.contains(&self.network.ip_address(host).to_string());
                is_named(host) && is_named(SPARE) && self.run_check(observer).0 == 2 && has_metric(1)
            },
        );
        wait_until("the clone is stale, and runs no etcd", || {
            !self.is_fresh(SPARE) && clone.etcd_process().is_none()
        });
        for change in [["cluster", "remove", &self.hosts[observer].name], ["cluster", "recover", "--force"]] {
            assert_contains(&clone.run_expecting_failure(&change), "as this member; nothing was changed");
        }
        clone.kill();
        wait_until("the metric counts no clone", || has_metric(0));
        self.wait_until_healed();
    }

    /// Restarts these members at new addresses. If that is all of them, they have lost each other.
    pub fn renumber(&mut self, hosts: &[usize]) {
        self.announce("renumber", hosts);
        hosts.iter().for_each(|host| self.hosts[*host].kill());
        for &host in hosts {
            self.hosts[host].address = self.network.renumber(host);
            self.hosts[host].create_command().arg("--no-start").expect_success();
        }
        hosts.iter().for_each(|host| self.hosts[*host].start());
    }

    /// Tells one member where the others are.
    pub fn reconnect(&mut self, host: usize) {
        let others = self.members_except(&[host]);
        let addresses = others.iter().map(|other| &self.hosts[*other].address);
        self.announce("reconnect", &[host]);
        self.hosts[host].command(&["cluster", "reconnect"]).args(addresses).expect_success();
        self.wait_until_healed();
    }

    /// Cuts the link between two members, suspends a key on the first, and repairs the link.
    pub fn interrupt_link(&mut self, one: usize, other: usize) {
        self.announce("cut the link", &[one, other]);
        let key = self.create_key(one);
        self.wait_for_acknowledged_keys();
        self.network.cut(one, other);
        let is_acknowledged = self.hosts[one].command(&["key", "suspend", &key]).run().status.success();
        sleep(STALENESS_BOUND);
        if is_acknowledged {
            self.assert_stale_or_refusing(other, &key);
        }
        let _ = self.try_create_key(other);
        self.network.heal();
        self.wait_until_healed();
        self.assert_withdrawn(&key);
        self.withdrawn_keys.insert(key);
    }

    /// Restarts these members as after a power cut, which closes no connection.
    pub fn reset(&mut self, hosts: &[usize]) {
        self.announce("reset", hosts);
        hosts.iter().for_each(|host| self.network.isolate(*host));
        hosts.iter().for_each(|host| self.hosts[*host].kill());
        self.network.heal();
        hosts.iter().for_each(|host| self.hosts[*host].start());
        self.wait_until_healed();
    }

    /// Creates a key as soon as the host accepts changes, and returns its label.
    pub fn create_key(&mut self, host: usize) -> String {
        poll_slowly(&format!("{} creates a key", self.hosts[host].name), || self.try_create_key(host))
    }

    fn try_create_key(&mut self, host: usize) -> Result<String, String> {
        self.label_count += 1;
        let label = format!("key-{}-by-{}", self.label_count, self.hosts[host].name);
        try_run(&mut self.hosts[host].command(&["key", "create", &label]))?;
        self.acknowledged_keys.insert(label.clone());
        Ok(label)
    }

    /// Suspends and deletes keys in turn. Waits until no member signs with the key.
    pub fn withdraw_key(&mut self, host: usize, key: &str) {
        if !self.withdrawn_keys.insert(key.to_owned()) {
            return;
        }
        self.wait_for_acknowledged_keys();
        let mut command = self.hosts[host].command(&["key", "suspend", key]);
        if self.withdrawn_keys.len().is_multiple_of(2) {
            command = self.hosts[host].command(&["key", "delete", key, "--yes"]);
            self.acknowledged_keys.remove(key);
        }
        // A command that has timed out may still have taken effect.
        poll_slowly(&format!("{key} is withdrawn"), || match try_run(&mut command) {
            Err(error) if self.signs(host, key) => Err(error),
            _ => Ok(()),
        });
        for &member in &self.members {
            wait_until(&format!("{} refuses {key}", self.hosts[member].name), || !self.signs(member, key));
        }
    }

    /// Makes a machine a new host.
    fn install(&self, host: usize) -> &ManagedHost {
        self.hosts[host].wipe();
        set_service_option(&self.hosts[host], "metrics", METRICS_ADDRESS);
        &self.hosts[host]
    }

    fn announce(&self, event: &str, hosts: &[usize]) {
        let names = Vec::from_iter(hosts.iter().map(|host| self.hosts[*host].name.as_str()));
        println!("{:4} s  {}: {event}", self.started_at.elapsed().as_secs(), names.join(", "));
    }

    pub fn members_except(&self, hosts: &[usize]) -> Vec<usize> {
        self.members.iter().copied().filter(|member| !hosts.contains(member)).collect()
    }
}

/// The checks.
impl VirtualMachines {
    /// Waits until the members are one cluster, in which each can write, and each has all acknowledged keys.
    pub fn wait_until_healed(&mut self) {
        self.members.clone().into_iter().for_each(|member| drop(self.create_key(member)));
        self.wait_for_acknowledged_keys();
        poll_slowly("one healthy cluster is left", || self.check_one_cluster());
    }

    /// Runs the checks that are too slow to follow each event.
    pub fn verify(&self) {
        self.announce("verify", &self.members);
        assert_healthy(&Vec::from_iter(self.member_hosts()));
        self.withdrawn_keys.iter().for_each(|key| self.assert_withdrawn(key));
        poll_slowly("all members of etcd have the same data", || {
            let first = read_etcd(&self.hosts[self.members[0]], &json!(0))?;
            for host in self.member_hosts().skip(1) {
                if read_etcd(host, &first["header"]["revision"])?["kvs"] != first["kvs"] {
                    return Err(format!("that of {} differs", host.name));
                }
            }
            Ok(())
        });
    }

    /// Returns the exit code and the output of `cluster status --check`.
    pub fn run_check(&self, host: usize) -> (i32, String) {
        let output = self.hosts[host].command(&["cluster", "status", "--check"]).run();
        (output.status.code().expect("an exit code"), combined_output(&output))
    }

    pub fn is_fresh(&self, host: usize) -> bool {
        self.get(host, "/ready").is_some()
    }

    pub fn member_hosts(&self) -> impl Iterator<Item = &ManagedHost> {
        self.members.iter().map(|member| &self.hosts[*member])
    }

    fn wait_for_acknowledged_keys(&self) {
        for host in self.member_hosts() {
            poll_slowly(&format!("{} has all acknowledged keys", host.name), || {
                let list = host.run(&["key", "list"]);
                let words: BTreeSet<String> = list.split_whitespace().map(String::from).collect();
                let missing = Vec::from_iter(self.acknowledged_keys.difference(&words));
                if missing.is_empty() { Ok(()) } else { Err(format!("it lacks {missing:?}")) }
            });
        }
    }

    fn check_one_cluster(&self) -> Result<(), String> {
        let mut views = BTreeSet::new();
        for &member in &self.members {
            let name = &self.hosts[member].name;
            if !self.is_fresh(member) {
                return Err(format!("{name} is not ready"));
            }
            let view = self.check_status(&self.hosts[member].status());
            views.insert(view.map_err(|expected| format!("the status of {name} does not show {expected}"))?);
        }
        if views.len() == 1 { Ok(()) } else { Err(format!("the hosts disagree: {views:?}")) }
    }

    /// Returns the leader and the generation that a healthy status shows. The error is what the status lacks.
    fn check_status(&self, status: &Value) -> Result<String, &'static str> {
        let (etcd, count) = (&status["managed_etcd"], self.members.len());
        let rows = || self.member_hosts().map(|host| etcd_row(status, host));
        let leaders = Vec::from_iter(rows().filter(|row| row["state"] == "leader"));
        let is_up = |row: &Value| matches!(row["state"].as_str(), Some("leader" | "follower" | "running"));
        let conditions = [
            ("exactly the members", status["members"].as_array().map(Vec::len) == Some(count)),
            ("one leader", leaders.len() == 1),
            ("a confined etcd running on each host", rows().all(|row| is_up(row) && row["confined"] == true)),
            ("all voters alive", etcd["live_voters"] == etcd["voters"]),
            ("the full tolerance", etcd["tolerated_failures"] == (count - 1) / 2),
            (
                "the present addresses",
                rows().zip(self.member_hosts()).all(|(row, host)| row["address"] == host.address),
            ),
            ("one copy of each member", rows().all(|row| row["copies"][0].is_null())),
            ("a member list that all have signed", status["member_list"]["not_signed_by"] == json!([])),
            ("the end of critical problems", status["state"] != "critical"),
        ];
        match conditions.into_iter().find(|(_, holds)| !holds) {
            Some((expected, _)) => Err(expected),
            None => Ok(format!("{} leads generation {}", leaders[0]["name"], etcd["generation"])),
        }
    }

    /// Asks for the freshness first, so a host that catches up between the two questions passes.
    pub fn assert_stale_or_refusing(&self, host: usize, key: &str) {
        let name = &self.hosts[host].name;
        assert!(
            !(self.is_fresh(host) && self.signs(host, key)),
            "{name} is ready, and signs with the withdrawn {key}"
        );
    }

    fn assert_withdrawn(&self, key: &str) {
        for &member in &self.members {
            assert!(!self.signs(member, key), "{} signs with the withdrawn {key}", self.hosts[member].name);
        }
    }

    fn signs(&self, host: usize, key: &str) -> bool {
        try_run(&mut self.hosts[host].command(&["crypto", "sign", key, "--data", "text", "--json"])).is_ok()
    }

    /// Returns a page of a host's metrics endpoint, if it answers with 200.
    fn get(&self, host: usize, path: &str) -> Option<String> {
        self.network.run_on(host, || {
            TcpStream::connect(METRICS_ADDRESS).ok()?;
            let (head, body) = send_request(METRICS_ADDRESS, &format!("GET {path}"), &[]);
            head.starts_with("HTTP/1.1 200").then_some(body)
        })
    }
}

impl Drop for VirtualMachines {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.announce("failed", &self.members);
            print_statuses(&self.hosts);
        }
    }
}

/// Returns a host's entry in the etcd part of a status, or null.
pub fn etcd_row<'a>(status: &'a Value, host: &ManagedHost) -> &'a Value {
    let mut rows = status["managed_etcd"]["hosts"].as_array().into_iter().flatten();
    rows.find(|row| row["name"] == host.name).unwrap_or(&Value::Null)
}

pub fn set_service_option(host: &ManagedHost, option: &str, value: &str) {
    let text = std::fs::read_to_string(&host.config).expect("read the configuration");
    let rest: String = text.split_inclusive('\n').filter(|line| !line.starts_with(option)).collect();
    let text = rest.replace("[service]\n", &format!("[service]\n{option} = \"{value}\"\n"));
    std::fs::write(&host.config, text).expect("write the configuration");
}

/// Reads all that a host's own etcd has at a revision. Revision 0 is the latest.
fn read_etcd(host: &ManagedHost, revision: &Value) -> Result<Value, String> {
    let mut command =
        host.etcdctl(&["get", "", "--prefix", "--consistency=s", "-w=json", &format!("--rev={revision}")]);
    Ok(serde_json::from_slice(&try_run(&mut command)?).expect("JSON"))
}

/// Returns the standard output, or as the error all that a failing command has printed.
fn try_run(command: &mut Command) -> Result<Vec<u8>, String> {
    let output = command.run();
    if output.status.success() { Ok(output.stdout) } else { Err(combined_output(&output)) }
}
