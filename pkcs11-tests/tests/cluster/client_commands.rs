//! Tests how the `strongroom` command on a client follows its cluster, and many programs that share one identity.

use crate::support::served::{ServedCluster, find_private_keys};
use crate::support::{A, B, C};
use cryptoki_sys::CKR_OK;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output, run_for_json, strongroom};
use pkcs11_tests::keys::sign;
use pkcs11_tests::network::{Host, load_client_module};
use pkcs11_tests::service::unprivileged_command;
use pkcs11_tests::wait::{HOST_RETURN_TIMEOUT, WAIT_TIMEOUT, wait_at_most, wait_until};
use pkcs11_tests::{call, tool_path};
use serde_json::{Value, json};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};

/// A command that answers each line of its input with one line.
struct Dialogue {
    child: Child,
    answers: Receiver<String>,
}

impl Dialogue {
    fn start(client: &Path, words: &[&str]) -> Dialogue {
        let mut command = strongroom(client, words);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("strongroom");
        let (stdout, (sender, answers)) = (BufReader::new(child.stdout.take().expect("a pipe")), channel());
        std::thread::spawn(move || {
            stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Dialogue { child, answers }
    }

    fn batch(client: &Path, key: &str) -> Dialogue {
        Dialogue::start(client, &["crypto", "sign", key, "--digests", "-"])
    }

    fn tell(&mut self, line: &str) {
        writeln!(self.child.stdin.as_mut().expect("a pipe"), "{line}").expect("the command reads its input");
    }

    fn ask(&mut self, line: &str) -> String {
        self.tell(line);
        self.answers.recv_timeout(WAIT_TIMEOUT).expect("an answer")
    }

    /// Signs one digest of a batch.
    fn sign(&mut self) {
        assert_contains(&self.ask(&"7".repeat(64)), "==  7777");
    }

    /// Signs in interactive mode, and returns the error code.
    fn try_sign(&mut self, key: &str) -> Value {
        let answer = self.ask(&format!("crypto sign {key} --data text"));
        serde_json::from_str::<Value>(&answer).expect("JSON")["error_code"].take()
    }

    /// Ends the input, and returns whether the command succeeded and how many further lines it printed.
    fn finish(mut self) -> (bool, usize) {
        drop(self.child.stdin.take());
        (self.child.wait().expect("the command ends").success(), self.answers.iter().count())
    }
}

/// The JSON of `serve status` on a client, whether or not it finds a problem.
fn status(client: &Path) -> Value {
    let mut output: Value =
        serde_json::from_slice(&strongroom(client, &["serve", "status", "--json"]).run().stdout)
            .expect("JSON");
    if output["error_code"] == 0 { output["data"].take() } else { output["shown"].take() }
}

fn column(status: &Value, name: &str) -> Value {
    status["hosts"].as_array().expect("rows").iter().map(|row| row[name].clone()).collect()
}

fn wait_for_conditions(client: &Path, conditions: &[&str]) {
    wait_until("the hosts are in these conditions", || {
        column(&status(client), "condition") == json!(conditions)
    });
}

#[test]
fn commands_leave_a_host_that_is_draining_or_stale() {
    let cluster = ServedCluster::new(2, "");
    let client = cluster.enroll("web1");
    for key in ["site", "old"] {
        run_for_json(&client, &["key", "create", key]);
    }
    wait_until("B has the keys", || cluster.count_private_keys(B, "old") == 1);
    wait_for_conditions(&client, &["fresh", "fresh"]);
    let interactive = || {
        let mut dialogue = Dialogue::start(&client, &["interactive", "--no-history", "--json"]);
        assert_eq!(dialogue.try_sign("old"), 0);
        dialogue
    };
    let logins = || [A, B].map(|host| cluster.services[host].has_login());

    let mut drained = interactive();
    assert_eq!(logins(), [true, false], "commands prefer the first host");
    cluster.services[A].run_serve_command(&["drain"]);
    assert_eq!(drained.try_sign("old"), 0);
    wait_until("the session has moved", || logins() == [false, true]);
    assert_eq!(column(&status(&client), "condition"), json!(["draining", "fresh"]));
    cluster.services[A].run_serve_command(&["drain", "--undo"]);
    assert_eq!(drained.finish(), (true, 0));

    // These wait at A while it turns stale.
    let (mut idle, mut batch, mut refused_batch) =
        (interactive(), Dialogue::batch(&client, "site"), Dialogue::batch(&client, "old"));
    batch.sign();
    refused_batch.sign();
    cluster.hosts.partition(A);
    run_for_json(&client, &["key", "create", "made elsewhere"]);
    assert_eq!([A, B].map(|host| cluster.count_private_keys(host, "made elsewhere")), [0, 1]);
    wait_for_conditions(&client, &["stale", "fresh"]);
    assert_eq!(column(&status(&client), "state"), json!(["cut off", "answers"]));
    let keys_at = |member| strongroom(&client, &["key", "list", "--member", member]).expect_success();
    assert_eq!(["a", "b"].map(|member| keys_at(member).contains("made elsewhere")), [false, true]);
    assert_eq!(run_for_json(&client, &["key", "suspend", "old"])["unconfirmed_members"], json!(["a"]));

    assert_contains(
        &strongroom(&client, &["crypto", "sign", "old", "--data", "text"]).expect_failure(),
        "key resume",
    );
    assert_eq!([idle.try_sign("old"), idle.try_sign("site")], [1, 0]);
    refused_batch.tell(&"7".repeat(64));
    assert_eq!(refused_batch.finish(), (false, 0));
    batch.sign();

    // Without etcd all hosts are stale, and everything goes on.
    cluster.hosts.partition(B);
    wait_for_conditions(&client, &["stale", "stale"]);
    batch.sign();
    assert_eq!(idle.try_sign("site"), 0);
    run_for_json(&client, &["crypto", "sign", "site", "--data", "text"]);
    assert_eq!(batch.finish(), (true, 0));
    idle.finish();
}

/// A directory with the layout of a Kubernetes Secret: each file is a symbolic link through `..data`, which an update
/// replaces atomically.
struct MountedSecret(PathBuf);

impl MountedSecret {
    const FILES: [&str; 2] = ["config.toml", "client-0.pem"];

    fn of(client: &Path) -> MountedSecret {
        let secret = MountedSecret(client.with_file_name("mount"));
        fs::create_dir(&secret.0).expect("a directory");
        for name in MountedSecret::FILES {
            symlink(Path::new("..data").join(name), secret.0.join(name)).expect("a link");
        }
        secret.update(client, "..1");
        secret
    }

    fn update(&self, client: &Path, version: &str) {
        let (directory, link) = (self.0.join(version), self.0.join("..data_tmp"));
        set_mode(&self.0, 0o755);
        fs::create_dir(&directory).expect("a directory");
        for name in MountedSecret::FILES {
            fs::copy(client.with_file_name(name), directory.join(name)).expect("a copy");
            set_mode(&directory.join(name), 0o444);
        }
        symlink(version, &link).and_then(|()| fs::rename(&link, self.0.join("..data"))).expect("a link");
        [&directory, &self.0].into_iter().for_each(|directory| set_mode(directory, 0o555));
    }

    fn config(&self) -> PathBuf {
        self.0.join("config.toml")
    }

    /// Runs a command that cannot write to the secret, even if the test runs as root.
    fn run(&self, words: &[&str]) -> Output {
        unprivileged_command(tool_path()).args(words).arg("--config").arg(self.config()).run()
    }
}

impl Drop for MountedSecret {
    fn drop(&mut self) {
        for directory in [self.0.clone(), self.0.join("..1"), self.0.join("..2")] {
            let _ = fs::set_permissions(directory, fs::Permissions::from_mode(0o755));
        }
    }
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("chmod");
}

/// Starts a program that reads the secret. Its copy of the library lies beside the original files.
fn start_replica(client: &Path, secret: &MountedSecret) -> impl Fn() + use<> {
    let module = load_client_module(client);
    assert_eq!(call!(module, C_Finalize, std::ptr::null_mut()), CKR_OK);
    module.initialize(&secret.config()).expect("C_Initialize");
    let session = module.user();
    let key = find_private_keys(&module, session, "site")[0];
    move || assert_eq!(sign(&module, session, key), CKR_OK)
}

#[test]
fn replicas_with_one_read_only_identity_follow_the_cluster() {
    let mut cluster = ServedCluster::new(2, "");
    let client = cluster.enroll("pods");
    run_for_json(&client, &["key", "create", "site"]);
    wait_until("B has the key", || cluster.count_private_keys(B, "site") == 1);
    let secret = MountedSecret::of(&client);
    let replicas = [(); 3].map(|()| start_replica(&client, &secret));
    let mut batch = Dialogue::batch(&secret.config(), "site");
    let mut all_sign = || {
        replicas.iter().for_each(|sign| sign());
        batch.sign();
    };
    all_sign();
    wait_for_conditions(&client, &["fresh"; 2]);
    assert!(secret.run(&["enroll", "--update"]).status.success(), "nothing needs to be written");

    cluster.add_host(C, "c");
    wait_for_conditions(&secret.config(), &["fresh"; 3]);
    let learned = status(&secret.config());
    assert_eq!(column(&learned, "source"), json!(["configured", "configured", "learned"]));
    assert_contains(learned["member_list_warning"].as_str().expect("a warning"), "old member list");
    assert_contains(&combined_output(&secret.run(&["doctor", "--quick"])), "old member list");
    let refused = secret.run(&["enroll", "--update"]);
    assert_eq!(refused.status.code(), Some(1));
    assert_contains(&combined_output(&refused), "update the original");

    // A program that has logged in at C can only have learned of it from the cluster.
    [A, B].into_iter().for_each(|host| drop(cluster.services[host].run_serve_command(&["drain"])));
    let logins = |host: &Host| host.connections().iter().filter(|row| row["users"] != "").count();
    wait_at_most(HOST_RETURN_TIMEOUT, "all programs use C", || {
        all_sign();
        logins(&cluster.services[C]) > replicas.len()
    });
    cluster.services[B].run_serve_command(&["drain", "--undo"]);
    cluster.hosts.strongroom(B, &["cluster", "remove", "a"], "");
    wait_until("the list without A is signed", || {
        let now = status(&client);
        let fresh = now["hosts"].as_array().expect("rows").iter().filter(|row| row["condition"] == "fresh");
        now["member_list"] == 4 && now["members"] == 2 && fresh.count() == 2
    });
    let updated = run_for_json(&client, &["enroll", "--update"]);
    assert_eq!([&updated["hosts"], &updated["added"], &updated["removed"]], [2, 1, 1]);
    secret.update(&client, "..2");
    // The new epoch keeps the hosts busy, so that one may be stale for a moment.
    wait_until("all hosts are in order", || {
        strongroom(&secret.config(), &["serve", "status"]).run().status.success()
    });
    assert_eq!(status(&secret.config())["member_list_warning"], Value::Null);

    // No configured address responds any more, so a new replica depends on the refreshed secret.
    [A, B].into_iter().for_each(|host| cluster.services[host].kill());
    all_sign();
    start_replica(&client, &secret)();
    assert_eq!(batch.finish(), (true, 0));
}

#[test]
fn update_drops_the_dead_one_of_two_hosts_but_the_timer_does_not() {
    let mut cluster = ServedCluster::new(2, "");
    let client = cluster.enroll("web1");
    cluster.services[B].kill();
    cluster.hosts.kill_agent(B);
    cluster.hosts.strongroom(A, &["cluster", "remove", "b"], "");
    wait_until("the client notices", || {
        status(&client)["member_list_warning"].as_str().is_some_and(|warning| warning.contains("host key"))
    });
    assert_contains(&strongroom(&client, &["enroll", "--update", "--all"]).expect_failure(), "host key");
    assert_eq!(run_for_json(&client, &["enroll", "--update"])["removed"], 1);
    assert_eq!(status(&client)["member_list_warning"], Value::Null);
}
