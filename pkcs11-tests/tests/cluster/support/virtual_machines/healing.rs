//! Events that check what a remote client gets before the cluster has healed.

use super::{
    CLIENT, HEALING_BOUND, MIN_SNAPSHOT_AGE, SPARE, STALENESS_BOUND, VirtualMachines, etcd_row, try_run,
};
use pkcs11_tests::cli::{self, RunCommand, combined_output};
use pkcs11_tests::formats::{earlier_release, with_program};
use pkcs11_tests::managed::{DiskImage, ManagedHost, poll_slowly};
use pkcs11_tests::wait::wait_until;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long a command may take while any host works: twice the documented time for a hung disk.
const CALL_BOUND: Duration = Duration::from_secs(16);

/// A client that prefers the host which has invited it.
pub struct RemoteClient(tempfile::TempDir);

impl RemoteClient {
    pub fn config(&self) -> PathBuf {
        self.0.path().join("config.toml")
    }
}

/// Gives a new host a disk that can be frozen, which needs the real root.
pub fn attach_freezable_disk(host: &mut ManagedHost) {
    let image = tempfile::NamedTempFile::new().expect("a file");
    image.as_file().set_len(1 << 30).expect("a sparse file");
    Command::new("mkfs.ext4").arg("-q").arg(image.path()).expect_success();
    Command::new("mount").args(["-o", "loop"]).arg(image.path()).arg(host.directory()).expect_success();
    host.write_initial_config();
}

/// Thaws the disk when it is dropped. A process that waits for the disk cannot be killed before.
pub struct FrozenDisk(PathBuf);

impl FrozenDisk {
    pub fn of(host: &ManagedHost) -> FrozenDisk {
        Command::new("fsfreeze").arg("--freeze").arg(host.directory()).expect_success();
        FrozenDisk(host.directory().to_owned())
    }
}

impl Drop for FrozenDisk {
    fn drop(&mut self) {
        Command::new("fsfreeze").arg("--unfreeze").arg(&self.0).run();
    }
}

impl VirtualMachines {
    /// Reverts some members while all others but the `witness` are down, so that no host is fresh.
    pub fn revert_under_client(&mut self, reverted: &[usize], witness: usize) {
        self.announce("revert under a client", reverted);
        let first = reverted[0];
        let client = self.enroll_client(first);
        let withdrawn = self.create_key(first);
        let replaced_line = self.hosts[first].invite(&self.hosts[SPARE].name);
        let images = self.copy_disks_together(reverted);
        self.hosts[first].invite(&self.hosts[SPARE].name);
        self.withdraw_key(first, &withdrawn);
        let new = self.create_key(first);
        self.wait_for_acknowledged_keys();

        let down = self.members_except(&[reverted, &[witness]].concat());
        down.iter().chain(reverted).for_each(|host| self.hosts[*host].kill());
        wait_until("the witness is stale", || !self.is_fresh(witness));
        reverted.iter().zip(&images).for_each(|(host, image)| self.start_reverted(*host, image));
        self.assert_client_is_current(&client, &withdrawn, &new);
        down.iter().for_each(|host| self.hosts[*host].start());
        poll_slowly("the cluster heals after the revert", || {
            self.assert_client_is_current(&client, &withdrawn, &new);
            self.check_one_cluster()
        });
        self.wait_until_healed();
        self.install(SPARE).join_command(&replaced_line).expect_failure();
    }

    /// Freezes the disk of one of three members or more. With `replaces_etcd`, an officer then forces a recovery.
    pub fn freeze_disk(&mut self, host: usize, replaces_etcd: bool) {
        self.announce(&format!("freeze the disk, replacing etcd: {replaces_etcd}"), &[host]);
        let others = self.members_except(&[host]);
        let client = self.enroll_client(host);
        let withdrawn = self.create_key(host);
        self.wait_for_acknowledged_keys();
        let frozen = FrozenDisk::of(&self.hosts[host]);
        self.assert_client_signs(&client, &withdrawn);

        let status = self.hosts[others[0]].wait_for_status("the frozen host counts as failed", |status| {
            let state = &etcd_row(status, &self.hosts[host])["state"];
            (state == "down" || state == "no response") && status["managed_etcd"]["has_quorum"] == true
        });
        assert!(!status["problems"].to_string().contains("recover"), "{status:#}");
        let row = etcd_row(&status, &self.hosts[host]);
        assert!(row["role"] != "voter" || status["managed_etcd"]["tolerated_failures"] == 0, "{status:#}");
        if replaces_etcd && row["responds"] == true {
            self.hosts[others[0]].run(&["cluster", "recover", "--force"]);
        }
        wait_until("the other hosts are fresh", || others.iter().all(|other| self.is_fresh(*other)));
        let new = self.create_key(others[0]);
        self.suspend_key(others[0], &withdrawn);
        sleep(STALENESS_BOUND);
        self.assert_client_is_current(&client, &withdrawn, &new);
        drop(frozen);
        self.wait_until_healed();
    }

    /// Runs a command that begins an epoch, and repeats it after all members but the `witness` were reverted.
    pub fn begin_epoch_twice(&mut self, witness: usize, commands: [&[&str]; 2]) {
        let reverted = self.members_except(&[witness]);
        self.announce(&format!("revert between {commands:?}"), &reverted);
        let first = reverted[0];
        let client = self.enroll_client(witness);
        let [withdrawn_before, withdrawn_after] = [(); 2].map(|()| self.create_key(first));
        let images = self.copy_disks_together(&reverted);
        self.hosts[first].run(commands[0]);
        self.withdraw_key(first, &withdrawn_before);
        self.wait_until_healed();

        self.member_hosts().for_each(ManagedHost::kill);
        for (host, image) in reverted.iter().zip(&images) {
            self.hosts[*host].restore_disk(image);
            self.hosts[*host].start();
        }
        self.create_key(first);
        self.hosts[first].run(commands[1]);
        self.suspend_key(first, &withdrawn_after);
        let new = self.create_key(first);
        self.hosts[witness].start();
        let started_at = Instant::now();
        sleep(STALENESS_BOUND);
        poll_slowly("the cluster heals after the second epoch", || {
            assert!(started_at.elapsed() < 2 * HEALING_BOUND, "the cluster has not healed in time");
            self.assert_stale_or_refusing(witness, &withdrawn_after);
            reverted.iter().for_each(|host| self.assert_stale_or_refusing(*host, &withdrawn_before));
            self.check_one_cluster()
        });
        self.wait_until_healed();
        self.assert_client_is_current(&client, &withdrawn_after, &new);
    }

    /// Copies the disks at one moment. Returns once a revert to it can be detected.
    pub fn copy_disks_together(&self, hosts: &[usize]) -> Vec<DiskImage> {
        let hosts = hosts.iter().map(|host| &self.hosts[*host]);
        let processes =
            Vec::from_iter(hosts.clone().flat_map(|host| [host.daemon(), host.etcd_process()]).flatten());
        processes.iter().for_each(|process| process.signal(libc::SIGSTOP));
        let images = hosts.map(ManagedHost::copy_disk).collect();
        sleep(MIN_SNAPSHOT_AGE);
        wait_until("all members are fresh", || self.members.iter().all(|member| self.is_fresh(*member)));
        images
    }

    /// Starts a host from an image, and waits until it knows of its revert.
    pub fn start_reverted(&self, host: usize, image: &DiskImage) {
        let host = &self.hosts[host];
        host.restore_disk(image);
        let count_reverts = || host.log().matches("this host was reverted").count();
        let earlier = count_reverts();
        host.start();
        wait_until(&format!("{} learns of its revert", host.name), || count_reverts() > earlier);
    }

    /// Returns when a majority has the suspension, whatever the other members have.
    pub fn suspend_key(&mut self, host: usize, key: &str) {
        poll_slowly(&format!("{key} is suspended"), || {
            try_run(&mut self.hosts[host].command(&["key", "suspend", key]))
        });
        self.withdrawn_keys.insert(key.to_owned());
    }

    pub fn enroll_client(&mut self, host: usize) -> RemoteClient {
        self.label_count += 1;
        let client = RemoteClient(tempfile::tempdir().expect("a temporary directory"));
        let invitation =
            self.hosts[host].run_for_json(&["serve", "enroll", &format!("web-{}", self.label_count)]);
        self.run_on_client(&client, &["enroll", invitation["line"].as_str().expect("a line")])
            .expect("an enrolment");
        client
    }

    /// Returns all that the command prints.
    pub fn run_on_client(&self, client: &RemoteClient, arguments: &[&str]) -> Result<String, String> {
        self.run_in_time(cli::strongroom(&client.config(), arguments))
    }

    #[track_caller]
    pub fn assert_client_signs(&self, client: &RemoteClient, key: &str) {
        let results = self.sign_with_each_release(client, key);
        assert!(results.iter().all(Result::is_ok), "the client cannot sign with {key}: {results:?}");
    }

    #[track_caller]
    pub fn assert_client_is_current(&self, client: &RemoteClient, withdrawn: &str, new: &str) {
        let results = self.sign_with_each_release(client, withdrawn);
        assert!(
            results.iter().all(Result::is_err),
            "the client signs with the withdrawn {withdrawn}: {results:?}"
        );
        self.assert_client_signs(client, new);
    }

    /// Under `ci/test earlier`, the commands of 0.5.0 and 0.4.0 sign too.
    fn sign_with_each_release(&self, client: &RemoteClient, key: &str) -> Vec<Result<String, String>> {
        let current = cli::strongroom(&client.config(), &["crypto", "sign", key, "--data", "text", "--json"]);
        let commits = ["45dcdc83", "656116e"]
            .into_iter()
            .filter(|_| std::env::var_os("TEST_EARLIER_RELEASES").is_some());
        let earlier = Vec::from_iter(
            commits.map(|commit| with_program(&earlier_release(commit).join("strongroom"), &current)),
        );
        earlier.into_iter().chain([current]).map(|command| self.run_in_time(command)).collect()
    }

    fn run_in_time(&self, mut command: Command) -> Result<String, String> {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = self.network.run_on(CLIENT, || command.spawn().expect("start the command"));
        let since = Instant::now();
        wait_until("the command ends", || {
            assert!(since.elapsed() < CALL_BOUND, "the client's command hangs");
            child.try_wait().expect("the command's state").is_some()
        });
        let output = child.wait_with_output().expect("the command's output");
        if output.status.success() { Ok(combined_output(&output)) } else { Err(combined_output(&output)) }
    }
}
