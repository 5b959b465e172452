//! `cluster start`, the entry point of a container: hosts that start in any order, are killed, and lose their volumes.

use pkcs11_tests::cli::{self, RunCommand, assert_contains};
use pkcs11_tests::managed::{ManagedHost, host_name, invitation_line, poll_slowly, wait_until_converged};
use pkcs11_tests::metrics_endpoint::{not_ready_causes, scrape_checked_by_promtool, send_request};
use pkcs11_tests::steps::{Countdown, build_fault_injection_library, first_step_and_stride};
use pkcs11_tests::wait::{poll_until_some, wait_until};
use pkcs11_tests::{PIN, SO_PIN, network};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

const JOIN_SECRET: &str = "0123456789abcdef0123456789abcdef\n";

/// A host whose volume is its directory. Its other files are in `mounts`.
struct Pod {
    host: ManagedHost,
    mounts: tempfile::TempDir,
    /// The value of `--hosts`.
    hosts: String,
    metrics: String,
    process: Option<Child>,
}

fn create_pods<const N: usize>() -> [Pod; N] {
    let hosts: [_; N] = std::array::from_fn(|index| ManagedHost::new(&host_name(index)));
    let list = hosts.each_ref().map(|host| format!("{}={}", host.name, host.address)).join(",");
    hosts.map(|host| {
        let (mounts, metrics) = (tempfile::tempdir().expect("a directory"), network::address());
        let pod = Pod { host, mounts, hosts: list.clone(), metrics, process: None };
        fs::remove_file(&pod.host.config).expect("empty the volume");
        pod.write_template("");
        pod.mount("join-secret", JOIN_SECRET);
        pod
    })
}

impl Pod {
    fn path(&self, name: &str) -> PathBuf {
        self.mounts.path().join(name)
    }

    fn mount(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("write a file");
    }

    /// `rest` continues the table `[slot.cluster]`.
    fn write_template(&self, rest: &str) {
        let (Pod { metrics, .. }, ManagedHost { address, etcd, .. }) = (self, &self.host);
        let service = format!("[service]\nlisten = '{address}'\nmetrics = '{metrics}'\n");
        let slot = "[[slot]]\npath = 'token.db'\nkdf = { memory_kib = 8192, passes = 1 }\n";
        self.mount(
            "template",
            &format!("{service}{slot}[slot.cluster]\nmanaged = true\netcd = {etcd:?}\n{rest}"),
        );
    }

    fn add_arguments(&self, command: &mut Command) {
        command.args(["cluster", "start", "--name", &self.host.name, "--hosts", &self.hosts]);
        for (option, file) in [
            ("--config-template", "template"),
            ("--join-secret-file", "join-secret"),
            ("--line-file", "line"),
        ] {
            command.arg(option).arg(self.path(file));
        }
    }

    fn command(&self) -> Command {
        let mut command = self.host.command(&[]);
        self.add_arguments(&mut command);
        command
    }

    fn spawn(&mut self, command: &mut Command) {
        let log = File::create(self.path("log")).expect("create the log");
        self.process = Some(command.stdin(Stdio::null()).stderr(log).spawn().expect("the entry point"));
    }

    fn start(&mut self) {
        self.spawn(&mut self.command());
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    fn has_exited(&mut self) -> bool {
        self.process.as_mut().is_none_or(|process| process.try_wait().expect("its status").is_some())
    }

    #[track_caller]
    fn wait_for_log(&mut self, text: &str) {
        wait_until(&format!("{} logs {text:?}", self.host.name), || {
            assert!(!self.has_exited(), "{}", self.log());
            self.log().contains(text)
        });
    }

    fn wait_until_ready(&mut self) {
        self.wait_for_log("programs connect");
        poll_slowly("the host is ready", || {
            let causes = not_ready_causes(&self.metrics);
            causes.is_empty().then_some(()).ok_or_else(|| causes.join(", "))
        });
    }

    fn kill(&mut self) {
        self.host.kill();
        if let Some(mut process) = self.process.take() {
            let _ = process.kill().and_then(|()| process.wait());
        }
    }

    fn lose_volume(&mut self) {
        self.kill();
        self.host.wipe();
        fs::remove_file(&self.host.config).expect("empty the volume");
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("--- the log of {}:\n{}", self.host.name, self.log());
        }
    }
}

#[test]
fn hosts_form_one_cluster_and_a_lost_volume_needs_an_officer() {
    let [mut a, mut b, mut c] = create_pods();
    // The other hosts get the prefix from the first, and must keep it when their configuration is written again.
    a.write_template("prefix = 'other/'\n");
    b.start();
    b.wait_for_log("Waiting to join");
    assert_eq!(not_ready_causes(&b.metrics), ["token_missing"]);
    let metrics = scrape_checked_by_promtool(&b.metrics);
    assert_contains(&metrics, "\nstrongroom_service_ready 0\n");
    assert_contains(&metrics, "\nstrongroom_token_up{slot=\"0\"} 0\n");
    a.spawn(a.command().args(["--label", "pods", "--reset-policy", "destroys"]));
    a.wait_for_log("no token: hsm-c does not respond");
    c.mount("join-secret", &JOIN_SECRET.replace('0', "x"));
    c.start();
    a.wait_for_log("hsm-c has another join secret");
    assert!(!a.host.token_file().exists());
    c.kill();
    c.mount("join-secret", JOIN_SECRET);
    c.start();
    [&mut a, &mut b, &mut c].into_iter().for_each(Pod::wait_until_ready);
    a.host.wait_for_status("all hosts vote", |status| status["managed_etcd"]["tolerated_failures"] == 1);
    assert_contains(&c.host.run(&["status"]), "pods");
    c.host.create_key("signing");

    // The first host starts no second token, whether the others respond or not.
    b.kill();
    a.lose_volume();
    a.start();
    a.wait_for_log("hsm-c already runs a service");
    assert_contains(&a.log(), "hsm-b does not respond");
    fs::remove_file(b.path("join-secret")).expect("a member needs no secret");
    b.write_template("# changed\n");
    b.start();
    b.wait_until_ready();
    assert_contains(&fs::read_to_string(&b.host.config).expect("the configuration"), "# changed");
    a.mount("line", &b.host.invite("hsm-z"));
    a.wait_for_log("is for hsm-z");
    assert!(!a.host.token_file().exists());
    let line = poll_slowly("the dead host is replaced", || {
        let output = b.host.command(&["cluster", "invite", "hsm-a", "--replace"]).run();
        output
            .status
            .success()
            .then(|| cli::stdout_of_success(&output))
            .ok_or_else(|| cli::combined_output(&output))
    });
    a.mount("line", &invitation_line(&line));
    a.wait_until_ready();
    a.host.wait_for_key("signing");
}

fn check_rollout(pods: &[&Pod]) -> Command {
    let hosts = Vec::from_iter(pods.iter().map(|pod| format!("{}={}", pod.host.name, pod.metrics)));
    let mut command = cli::program();
    command.args(["cluster", "check-rollout", "--hosts", &hosts.join(","), "--hint", "Or skip this."]);
    command
}

#[test]
fn rollout_drops_no_member_and_waits_for_a_host_that_others_cannot_reach() {
    let mut pods = create_pods::<3>();
    pods.iter_mut().for_each(Pod::start);
    pods.iter_mut().for_each(Pod::wait_until_ready);
    let readiness = |pod: &Pod| send_request(&pod.metrics, "GET /ready?rollout", &[]).1;
    wait_until("each host can take over", || pods.iter().all(|pod| readiness(pod) == "ready\n"));
    let [mut a, b, c] = pods;

    // The others now dial an address at which the host does not listen, as with an outdated DNS cache.
    a.kill();
    a.hosts = a.hosts.replace(&a.host.address, &network::address());
    let template = fs::read_to_string(a.path("template")).expect("the template");
    a.mount("template", &template.replace(&a.host.address, &network::address()));
    a.start();
    a.wait_until_ready();
    wait_until("the host knows that it is unreachable", || readiness(&a).starts_with("unreachable: "));
    let refusal = check_rollout(&[&a, &b, &c]).expect_failure();
    assert_contains(&refusal, "hsm-a: unreachable");
    assert_contains(&refusal, "Or skip this.");

    a.kill();
    wait_until("the last host may be down", || check_rollout(&[&b, &c, &a]).run().status.success());
    assert_contains(&check_rollout(&[&b, &c]).expect_failure(), "drop members of the cluster: hsm-a.");
    b.host.run(&["cluster", "remove", "hsm-a"]);
    wait_until("the removed host no longer counts", || {
        check_rollout(&[&b, &c]).expect_failure().contains("fewer than three")
    });
}

#[test]
fn only_a_new_token_on_a_world_writable_volume_gets_a_private_directory() {
    let set_mode = |pod: &Pod, mode| {
        fs::set_permissions(pod.host.directory(), Permissions::from_mode(mode)).expect("chmod");
    };
    let mut pods = create_pods::<2>();
    // The second start finds each token again, although the volumes' modes have changed.
    for modes in [[0o755, 0o777], [0o777, 0o755]] {
        for (pod, mode) in pods.iter_mut().zip(modes) {
            pod.kill();
            set_mode(pod, mode);
            pod.write_template("[[service.client]]\naccount = '@self'\n");
            pod.spawn(pod.command().env("STRONGROOM_PRIVATE_DIRECTORY", "1"));
        }
        pods.iter_mut().for_each(Pod::wait_until_ready);
        let have = |path: &str| pods.each_ref().map(|pod| pod.host.directory().join(path).exists());
        assert_eq!((have("token.db"), have("private/token.db")), ([true, false], [false, true]));
    }
    let private = fs::metadata(pods[1].host.directory().join("private")).expect("the directory");
    assert_eq!(private.permissions().mode() & 0o777, 0o700);
    pods[1].host.run(&["serve", "status"]);

    let [_, b] = &mut pods;
    b.kill();
    fs::write(b.host.token_file(), "").expect("a second token");
    assert_contains(&b.command().env("STRONGROOM_PRIVATE_DIRECTORY", "1").expect_failure(), "two tokens");
}

/// By default there is one round, whose step changes with the commit. `STEPS=all` tries every step.
#[test]
fn hosts_that_are_killed_in_their_first_start_still_form_the_cluster() {
    let directory = tempfile::tempdir().expect("a directory");
    let library = build_fault_injection_library(directory.path());
    let (first, stride) = first_step_and_stride(50);
    for step in first.. {
        let (mut pods, countdowns) = (create_pods::<2>(), <[Countdown; 2]>::default());
        for (pod, countdown) in pods.iter_mut().zip(&countdowns) {
            countdown.start(step);
            pod.spawn(pod.command().envs(countdown.environment(&library, pod.host.directory(), "cluster")));
        }
        let mut kills = 0;
        wait_until("both hosts serve", || {
            for pod in &mut pods {
                if pod.has_exited() {
                    let status = pod.process.as_mut().map(|process| process.wait().expect("its status"));
                    assert_eq!(status.and_then(|status| status.code()), None, "step {step}");
                    kills += 1;
                    pod.start();
                }
            }
            pods.iter().all(|pod| pod.log().contains("programs connect"))
        });
        println!("step {step}: {kills} kills");
        pods.iter_mut().for_each(Pod::wait_until_ready);
        let [a, b] = &pods;
        b.host.create_key("signing");
        wait_until_converged(&[&a.host, &b.host]);
        assert!(!b.host.directory().join("token.join").exists());
        if stride > 1 || kills == 0 {
            break;
        }
    }
}

/// The image's user is not root, and has no name.
const ACCOUNT: u32 = 23457;

fn install_command(path: &Path) {
    let built = PathBuf::from(cli::program().get_program());
    fs::hard_link(&built, path).or_else(|_| fs::copy(&built, path).map(drop)).expect("install the command");
}

/// Does to a volume what the kubelet does for `fsGroup`.
fn apply_fs_group(volume: &Path) {
    Command::new("chgrp").args(["-hR", &ACCOUNT.to_string()]).arg(volume).expect_success();
    Command::new("chmod").args(["-R", "ug+rwX"]).arg(volume).expect_success();
    Command::new("find")
        .arg(volume)
        .args(["-type", "d", "-exec", "chmod", "g+s", "{}", "+"])
        .expect_success();
}

impl Pod {
    /// Mounts a file as Kubernetes mounts a key of a Secret.
    fn mount_secret(&self, name: &str, text: &str, mode: u32) {
        let data = format!("..{name}");
        self.mount(&data, text);
        chown(self.path(&data), Some(0), Some(ACCOUNT)).expect("chown");
        fs::set_permissions(self.path(&data), Permissions::from_mode(mode)).expect("chmod");
        let _ = symlink(data, self.path(name));
    }

    /// Starts the entry point as process 1 of a namespace, with the image's user.
    fn start_container(&mut self) {
        let (program, id) = (self.path("strongroom"), ACCOUNT.to_string());
        if !program.exists() {
            fs::set_permissions(self.mounts.path(), Permissions::from_mode(0o755)).expect("chmod");
            install_command(&program);
        }
        apply_fs_group(self.host.directory());
        let mut command = Command::new("unshare");
        command.args(["--pid", "--fork", "--mount-proc", "setpriv", "--reuid", &id, "--regid", &id]);
        command.args(["--clear-groups", "--no-new-privs", "--pdeathsig", "KILL"]).arg(program);
        command.env_clear().env("PATH", "/usr/bin:/bin").env("STRONGROOM_CONFIG", &self.host.config);
        self.add_arguments(&mut command);
        command
            .arg("--password-file")
            .arg(self.path("user"))
            .arg("--officer-password-file")
            .arg(self.path("so"));
        self.spawn(&mut command);
    }

    /// Sends SIGTERM to process 1, which must then exit with 0.
    fn stop_container(&mut self) {
        let parent = self.process.as_ref().expect("a container").id();
        let child = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).expect("its child");
        Command::new("sh").args(["-c", &format!("kill -TERM {child}")]).expect_success();
        let status =
            poll_until_some("process 1 exits", || self.process.as_mut()?.try_wait().expect("its status"));
        assert!(status.success(), "{status}");
    }
}

#[test]
fn first_process_of_a_container_obeys_sigterm_and_survives_fs_group() {
    let [mut pod, _absent] = create_pods();
    pod.start_container();
    pod.wait_for_log("hsm-b does not respond");
    pod.stop_container();

    pod.hosts.truncate(pod.hosts.find(',').expect("two hosts"));
    pod.mount_secret("user", &String::from_utf8_lossy(PIN), 0o440);
    pod.mount_secret("so", &String::from_utf8_lossy(SO_PIN), 0o440);
    pod.start_container();
    pod.wait_until_ready();
    pod.host.create_key("signing");
    pod.stop_container();

    // The seal key is on the volume. Only the entry point takes the group's access back.
    apply_fs_group(pod.host.directory());
    assert_contains(&pod.host.run_expecting_failure(&["key", "list"]), "fsGroupChangePolicy");
    for name in ["user", "so", "join-secret"] {
        fs::remove_file(pod.path(name)).expect("a member needs no secret");
    }
    pod.start_container();
    pod.wait_until_ready();
    pod.stop_container();

    let on_volume = pod.host.directory().join("token.seal");
    let key = fs::read_to_string(&on_volume).expect("the seal key");
    fs::remove_file(on_volume).expect("move the seal key");
    let client = format!("[[service.client]]\naccount = '{ACCOUNT}'\n");
    pod.write_template(&format!("[slot.seal]\nkey_file = {:?}\n{client}", pod.path("seal")));
    pod.mount_secret("seal", &key, 0o644);
    pod.start_container();
    wait_until("the default mode of a Secret is refused", || pod.has_exited());
    assert_contains(&pod.log(), "defaultMode");
    pod.mount_secret("seal", &key, 0o440);
    pod.start_container();
    pod.wait_until_ready();
    assert!(pod.host.has_key("signing") && !pod.log().contains("can also write"));
    assert_eq!(
        fs::metadata(&pod.host.config).expect("the configuration").permissions().mode() & 0o777,
        0o644
    );
}

#[test]
fn bad_input_ends_the_command_and_changes_nothing() {
    let [mut a, b] = create_pods();
    let (hosts, own) = (a.hosts.clone(), format!("hsm-a={}", a.host.address));
    for (list, expected) in [
        ("hsm-a".to_owned(), "hsm-a=hsm-a.example.com:9466"),
        ("hsm-a=0.0.0.0:9466".to_owned(), "other machines reach"),
        (format!("hsm-b={}", b.host.address), "does not list hsm-a"),
        (format!("{own},hsm-a={}", b.host.address), "repeats"),
        (format!("{own},hsm-b={}", a.host.address), "repeats"),
    ] {
        a.hosts = list;
        assert_contains(&a.command().expect_failure(), expected);
    }
    a.hosts = hosts;
    a.mount("seal", "not a key");
    fs::set_permissions(a.path("seal"), Permissions::from_mode(0o600)).expect("chmod");
    let bad_seal = format!("[slot.seal]\nkey_file = {:?}\n", a.path("seal"));
    for (rest, secret, expected) in [
        ("unknown = 1\n", JOIN_SECRET, "--config-template"),
        (&bad_seal, JOIN_SECRET, "64 hex digits"),
        ("", &JOIN_SECRET[1..], "fewer than 32"),
    ] {
        a.write_template(rest);
        a.mount("join-secret", secret);
        assert_contains(&a.command().expect_failure(), expected);
    }
    a.hosts = own;
    a.mount("join-secret", JOIN_SECRET);
    let options = ["--reset-policy", "keeps", "--reset-threshold", "3"];
    assert_contains(&a.command().args(options).expect_failure(), "--reset-threshold");
    assert_eq!(fs::read_dir(a.host.directory()).expect("list").count(), 0);

    b.host.write_initial_config();
    b.host.run(&["init"]);
    assert_contains(&b.command().expect_failure(), "give it to the first host");
}

#[test]
fn existing_token_of_the_first_host_becomes_the_cluster() {
    let [mut a, mut b] = create_pods();
    a.host.write_initial_config();
    a.host.run(&["init", "--label", "restored"]);
    a.start();
    b.start();
    b.wait_until_ready();
    assert_contains(&b.host.run(&["status"]), "restored");

    a.host.run(&["cluster", "remove", "hsm-b"]);
    b.wait_for_log("removed");
    b.kill();
    assert_contains(&b.command().expect_failure(), "empty volume");
    // A derived invitation works once.
    b.lose_volume();
    b.start();
    b.wait_for_log("Waiting for an invitation. This line was already used.");
    a.kill();
    (a.host.name, a.hosts) = ("hsm-z".into(), format!("hsm-z={}", a.host.address));
    assert_contains(&a.command().expect_failure(), "belongs to the member hsm-a");
}
