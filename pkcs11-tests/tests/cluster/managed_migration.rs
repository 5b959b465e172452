//! Plays examples/external-etcd/migrate.md on a running cluster with an external etcd.

use pkcs11_tests::cli::{self, KillOnDrop, RunCommand, assert_contains};
use pkcs11_tests::etcd::{Etcd, USER};
use pkcs11_tests::managed::{ManagedHost, poll_slowly, wait_until_converged};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::Stdio;

const PAGE: &str = include_str!("../../../examples/external-etcd/migrate.md");

fn configure(host: &ManagedHost, etcd: &Etcd, certificates: &Path, listens: bool) {
    let file = |name| certificates.join(name);
    let cluster = format!(
        "[slot.cluster]\n# Our own etcd\nendpoints = {:?}\nca = {:?}\ncertificate = {:?}\nkey = {:?}\nuser = {USER:?}\n\
         password_file = {:?}\nprefix = \"strongroom/ours/\"\n",
        etcd.endpoints(),
        file("ca.pem"),
        file("host.pem"),
        file("host.key"),
        file("engine.pw")
    );
    let service =
        if listens { format!("[service]\nlisten = {:?}\n", host.address) } else { "[service]\n".into() };
    let text = std::fs::read_to_string(&host.config).expect("read").replace("[service]\n", &service);
    std::fs::write(&host.config, text + &cluster).expect("write");
}

fn start_agent(host: &ManagedHost) -> KillOnDrop {
    let agent = KillOnDrop(host.command(&["agent"]).stderr(Stdio::null()).spawn().expect("agent"));
    host.wait_until_connected();
    agent
}

fn join(host: &ManagedHost, approver: &ManagedHost) {
    let mut command = host.command(&["cluster", "join", "--name", &host.name]);
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("join");
    let mut lines = BufReader::new(child.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
    let fingerprint = lines.find(|line| line.starts_with("    ")).expect("a fingerprint");
    let approval = poll_slowly("the request is approved", || {
        let output = approver.command(&["cluster", "approve", fingerprint.trim()]).run();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() { Ok(text) } else { Err(cli::combined_output(&output)) }
    });
    let code = approval.split_whitespace().last().expect("a code");
    writeln!(child.stdin.take().expect("a pipe"), "{code}").expect("enter the code");
    let said: Vec<_> = lines.collect();
    assert!(child.wait().expect("join").success(), "{said:?}");
}

/// Returns the page's commands, each with the index of its host.
fn read_commands() -> Vec<(usize, Vec<&'static str>)> {
    let command = |line: &'static str| {
        let (host, words) = line.strip_prefix("host-")?.split_once("# strongroom ")?;
        Some((host.parse::<usize>().ok()? - 1, words.split(' ').collect()))
    };
    PAGE.lines().filter_map(command).collect()
}

fn sign(client: &Path, key: &str) {
    cli::run_for_json(client, &["crypto", "sign", key, "--data", "a contract"]);
}

/// Checks that a migration in the wrong order is refused, and leaves the configuration as it is.
fn assert_refused(host: &ManagedHost, arguments: &[&str], advice: &str) {
    let before = std::fs::read(&host.config).expect("read");
    assert_contains(&host.setup_command(arguments).expect_failure(), advice);
    assert_eq!(std::fs::read(&host.config).expect("read"), before);
}

#[test]
fn page_moves_a_running_cluster_without_losing_a_key() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut etcd = Etcd::start_without_links(directory.path());
    let hosts = ["host-1", "host-2", "host-3"].map(ManagedHost::new);
    // The first host has no service yet, so the others must learn its address during the migration.
    hosts.iter().enumerate().for_each(|(index, host)| configure(host, &etcd, directory.path(), index > 0));
    hosts[0].run(&["init"]);
    hosts[0].run(&["cluster", "init", "--name", "host-1"]);
    let mut agents = vec![start_agent(&hosts[0])];
    for host in &hosts[1..] {
        join(host, &hosts[0]);
        agents.push(start_agent(host));
        host.start();
    }
    hosts[0].create_key("before");
    let addresses = format!("{},{}", hosts[1].address, hosts[2].address);
    let line = hosts[1].run_for_json(&["serve", "enroll", "web1", "--hosts", &addresses]);
    let client = directory.path().join("client/config.toml");
    cli::run_for_json(&client, &["enroll", line["line"].as_str().expect("a line")]);
    wait_until_converged(&hosts.each_ref());

    assert_refused(&hosts[1], &["cluster", "migrate"], "add --first");
    assert_refused(&hosts[1], &["cluster", "create"], "cluster migrate");
    let (mut keys, mut moved) = (vec!["before".to_owned()], 0);
    for (index, arguments) in read_commands() {
        let host = &hosts[index];
        if arguments[1] != "migrate" {
            poll_slowly(&format!("{arguments:?} succeeds"), || {
                let output = host.command(&arguments).run();
                output.status.success().then_some(()).ok_or_else(|| cli::combined_output(&output))
            });
            continue;
        }
        if moved == 1 {
            assert_refused(host, &["cluster", "migrate", "--first"], "without --first");
        }
        if moved == 2 {
            // The last host has the only copy of a key, and loses the old etcd.
            (0..3).for_each(|member| etcd.kill_member(member));
            host.setup_command(&[&arguments[..], &["--force"]].concat()).expect_success();
        }
        let output = host.setup_command(&arguments).expect_success();
        moved += 1;
        assert_contains(&output, if moved < 3 { "host-3 without delay" } else { "uses the managed etcd" });
        assert!(agents[index].0.try_wait().expect("the agent's state").is_some(), "the agent still runs");
        let config = std::fs::read_to_string(&host.config).expect("read");
        assert_contains(&config, "# Our own etcd\n# endpoints = ");
        for (side, host) in [("new", host), ("old", &hosts[2])].into_iter().filter(|_| moved < 3) {
            keys.push(format!("{side}-{moved}"));
            host.create_key(&keys[keys.len() - 1]);
        }
        if moved == 1 {
            assert!(!hosts[0].has_key("old-1") && !hosts[2].has_key("new-1"), "the sides are not separate");
            // A repeated command keeps the new etcd.
            let state = || std::fs::read(host.directory().join("token.etcd/state.json")).expect("the state");
            let before = state();
            host.setup_command(&arguments).expect_success();
            assert_eq!(state(), before);
        }
        sign(&client, "before");
    }

    assert_eq!((moved, keys.len()), (3, 5));
    wait_until_converged(&hosts.each_ref());
    for host in &hosts {
        let listed = host.run(&["key", "list"]);
        keys.iter().for_each(|key| assert_contains(&listed, key));
    }
    keys.iter().for_each(|key| sign(&client, key));
    // All three have become voters, so any one may fail.
    hosts[1].wait_for_status("one failure is tolerated", |status| {
        status.to_string().contains("\"tolerated_failures\":1")
    });
    hosts[0].stop();
    poll_slowly("a key is created without the first host", || {
        let output = hosts[2].command(&["key", "create", "after"]).run();
        (output.status.success() || hosts[1].has_key("after"))
            .then_some(())
            .ok_or_else(|| cli::combined_output(&output))
    });
}
