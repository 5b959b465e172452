//! A test cluster whose hosts run services, and its enrolled clients.

use super::{A, B, C, TestCluster};
use cryptoki_sys::*;
use pkcs11_tests::cli::run_for_json;
use pkcs11_tests::keys::{P256, bytes, number, yes};
use pkcs11_tests::network::{Host, enroll, load_client_module};
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{Module, Result};
use std::path::{Path, PathBuf};

pub struct ServedCluster {
    /// The service of each host that has joined, in the order A, B, C.
    pub services: Vec<Host>,
    pub hosts: TestCluster,
    /// Extra lines at the end of each service's configuration, which ends with `[slot.cluster]`.
    options: String,
}

impl ServedCluster {
    /// Creates a cluster of the first `count` of the hosts A, B and C, named `a`, `b` and `c`. Each runs an agent and a
    /// service. `options` are extra lines for `[slot.cluster]`, and may go on with a `[service]` section.
    pub fn new(count: usize, options: &str) -> ServedCluster {
        let (hosts, options) = (TestCluster::with_first_host(&[]), format!("background = false\n{options}"));
        let mut cluster = ServedCluster { services: Vec::new(), hosts, options };
        cluster.start_service(A);
        [(B, "b"), (C, "c")][..count - 1].iter().for_each(|(host, name)| cluster.add_host(*host, name));
        cluster
    }

    fn start_service(&mut self, host: usize) {
        self.services.push(Host::start(&self.hosts.single_host_config(host, &self.options)));
    }

    /// Joins the next host, and starts its agent and its service.
    pub fn add_host(&mut self, host: usize, name: &str) {
        self.hosts.join(host, name);
        self.hosts.start_agent(host);
        self.start_service(host);
    }

    /// Replaces a removed host by a new machine, which has another key and another address.
    pub fn rebuild_host(&mut self, host: usize, name: &str) {
        self.services[host].kill();
        self.hosts.kill_agent(host);
        self.hosts.proxies[host].heal();
        let file = self.hosts.file(host);
        std::fs::remove_dir_all(file.parent().expect("the host's directory")).expect("remove the token");
        self.hosts.join_approved_on((host + 1) % self.services.len(), host, name);
        self.hosts.start_agent(host);
        self.services[host] = Host::start(&self.services[host].config);
    }

    /// Enrols a remote client with the addresses of all services, and waits until all hosts list it. Returns the path
    /// of the client's configuration.
    pub fn enroll(&self, name: &str) -> PathBuf {
        let client = enroll(&self.services.iter().collect::<Vec<_>>(), name, &[]);
        let lists = |host: &Host| run_for_json(&host.config, &["serve", "clients"]);
        wait_until("all know it", || {
            self.services.iter().all(|host| lists(host) == lists(&self.services[A]))
        });
        client
    }

    /// Loads the module as a remote client, and logs in. Returns the module, the session, and the index of the host
    /// that the client chose. All services must be running.
    pub fn connect_client(&self, client: &Path) -> (Module, CK_SESSION_HANDLE, usize) {
        let logins = |host: &Host| host.connections().iter().filter(|row| row["users"] != "").count();
        let before: Vec<usize> = self.services.iter().map(logins).collect();
        let module = load_client_module(client);
        let session = module.user();
        let host = self.services.iter().zip(before).position(|(host, before)| logins(host) > before);
        (module, session, host.expect("the client's preferred host"))
    }

    /// Returns the number of private keys with this label in a host's token file.
    pub fn count_private_keys(&self, host: usize, label: &str) -> usize {
        let listed = run_for_json(&self.services[host].config, &["key", "list"]);
        let is_it =
            |key: &&serde_json::Value| key["label"] == label && key["class"].to_string().contains("private");
        listed["keys"].as_array().expect("keys").iter().filter(is_it).count()
    }
}

/// Generates a P-256 key pair on the token, and returns its private key.
pub fn generate_key_pair(
    module: &Module,
    session: CK_SESSION_HANDLE,
    label: &str,
) -> Result<CK_OBJECT_HANDLE> {
    let own = [yes(CKA_TOKEN), bytes(CKA_LABEL, label.as_bytes())];
    let public = [&own[..], &[bytes(CKA_EC_PARAMS, P256)]].concat();
    Ok(module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &own)?.private)
}

pub fn find_private_keys(module: &Module, session: CK_SESSION_HANDLE, label: &str) -> Vec<CK_OBJECT_HANDLE> {
    module
        .find(session, &[bytes(CKA_LABEL, label.as_bytes()), number(CKA_CLASS, CKO_PRIVATE_KEY)])
        .expect("a search")
}
