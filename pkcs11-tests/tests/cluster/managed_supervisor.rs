//! The supervision of a managed etcd: its confinement, its members, lost data, maintenance and upgrades.

use pkcs11_tests::cli::RunCommand;
use pkcs11_tests::managed::{
    ManagedHost, form_cluster, host_name, poll_slowly, start_cluster, wait_until_converged,
};
use pkcs11_tests::wait::{poll_until_some, wait_until};
use serde_json::Value;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const ETCD_3_4: &str = "/usr/bin/etcd";
const MIB: u64 = 1 << 20;

fn pinned_etcd() -> PathBuf {
    let program = pkcs11_tests::tool_path().parent().unwrap().join("../libexec/strongroom/etcd");
    program.canonicalize().expect("the pinned etcd: run `ci/install strongroom-etcd`")
}

fn etcd_path(host: &ManagedHost, path: &str) -> PathBuf {
    host.directory().join("token.etcd").join(path)
}

fn database(host: &ManagedHost) -> PathBuf {
    etcd_path(host, "work/data/member/snap/db")
}

fn read_state(host: &ManagedHost) -> Value {
    serde_json::from_slice(&fs::read(etcd_path(host, "state.json")).unwrap_or_default()).unwrap_or_default()
}

/// Prepares a host whose etcd program is a path that the test can replace.
fn host_with_replaceable_etcd(name: &str) -> ManagedHost {
    let mut host = ManagedHost::new(name);
    host.etcd = host.directory().join("etcd");
    install_program(&host, Path::new(ETCD_3_4));
    host
}

fn install_program(host: &ManagedHost, program: &Path) {
    let _ = fs::remove_file(&host.etcd);
    symlink(program, &host.etcd).unwrap();
}

fn install_script(host: &ManagedHost, body: &str) {
    let text = host.directory().join("script");
    fs::write(&text, format!("#!/bin/bash\n{body}\n")).unwrap();
    // Another process writes the program. A concurrent fork of this one would keep it open, and so not executable.
    Command::new("install").arg(text).arg(&host.etcd).expect_success();
}

/// Waits until etcd has this many voters, all alive, and these hosts besides. Returns etcd's part of the status.
#[track_caller]
fn wait_for_voters(host: &ManagedHost, voters: usize, other_roles: &[&str]) -> Value {
    let status = host.wait_for_status(&format!("{voters} voters and {other_roles:?}"), |status| {
        let etcd = &status["managed_etcd"];
        let hosts = etcd["hosts"].as_array().into_iter().flatten();
        let mut others: Vec<_> =
            hosts.filter_map(|host| host["role"].as_str()).filter(|role| *role != "voter").collect();
        others.sort_unstable();
        etcd["has_quorum"] == true
            && etcd["voters"] == voters
            && etcd["live_voters"] == voters
            && others == other_roles
    });
    status["managed_etcd"].clone()
}

/// Waits until `observer` shows a field of `host` that contains `text`.
#[track_caller]
fn wait_for_field(observer: &ManagedHost, host: &ManagedHost, field: &str, text: &str) {
    observer.wait_for_status(&format!("the {field} of {} has {text:?}", host.name), |status| {
        let mut hosts = status["managed_etcd"]["hosts"].as_array().into_iter().flatten();
        hosts.any(|one| {
            one["name"] == *host.name && one[field].as_str().is_some_and(|value| value.contains(text))
        })
    });
}

/// Overwrites one key with 1 MiB, which adds that much to etcd's history. Returns whether etcd has accepted it.
fn write_filler(host: &ManagedHost) -> bool {
    let filler = host.directory().join("filler");
    fs::write(&filler, vec![b'x'; MIB as usize]).unwrap();
    host.etcdctl(&["put", "filler"]).stdin(File::open(filler).unwrap()).run().status.success()
}

/// Starts the service with a secret in its environment and an open descriptor of the token, and returns the names of
/// the accesses in which its etcd program succeeds.
fn run_probing_etcd(host: &ManagedHost) -> Vec<String> {
    let results = etcd_path(host, "work/results");
    let _ = fs::remove_file(&results);
    let (token, mut serve) = (File::open(host.token_file()).unwrap(), host.command(&["serve"]));
    // SAFETY: `dup2` is async-signal-safe, and affects only the child.
    unsafe {
        serve.pre_exec(move || {
            (libc::dup2(token.as_raw_fd(), 77) == 77).then_some(()).ok_or_else(std::io::Error::last_os_error)
        })
    };
    let mut daemon = serve.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    std::thread::spawn(move || daemon.wait());
    let results = poll_until_some("the program has run", || fs::read_to_string(&results).ok());
    wait_for_voters(host, 1, &[]);
    host.stop();
    results.lines().map(String::from).collect()
}

/// Threat model, "etcd and cluster members": runs code in a host's etcd
#[test]
fn confined_program_reaches_no_secret() {
    let host = host_with_replaceable_etcd("hsm-a");
    host.create();
    host.stop();
    let (directory, port) = (host.directory().display(), host.address.replace(':', "/"));
    // SAFETY: with these arguments, the call only returns the version of Landlock.
    let landlock_version = unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, 0usize, 0usize, 1u32) };
    let probes = [
        ("token", 1, format!("head -c1 {directory}/token.db")),
        ("seal", 1, format!("head -c1 {directory}/token.seal")),
        ("list", 1, format!("ls {directory}")),
        ("write", 1, format!("echo >{directory}/written")),
        ("symlink", 1, "ln -sf ../state.json link".into()),
        ("service environment", 1, "head -c1 /proc/$PPID/environ".into()),
        ("tcp", 1, format!(": </dev/tcp/{port}")),
        ("signal", 6, "kill -0 $PPID".into()),
    ];
    let probes: Vec<_> = probes.iter().filter(|(_, version, _)| landlock_version >= *version).collect();
    let lines: String =
        probes.iter().map(|(name, _, probe)| format!("({probe}) &>/dev/null && echo {name}\n")).collect();
    // The program is also confined while it is asked for its version. If not, it reports an unsupported one.
    let check_version = format!(
        "[ $1 = --version ] && head -c1 {directory}/token.seal &>/dev/null && ! grep -q confine_etcd {directory}/config.toml \
         && echo etcd Version: 9.9.9 && exit"
    );
    let inherited = "(: <&77) 2>/dev/null && echo descriptor\nenv | grep -Ev '^(PWD|SHLVL|_)='\necho done";
    let body = format!("[ $1 = --version ] || {{ {{\n{lines}{inherited}\n}} >new; mv new results; }}");
    install_script(&host, &format!("{check_version}\n{body}\nexec {ETCD_3_4} \"$@\""));
    assert_eq!(run_probing_etcd(&host), ["done"]);

    // Without the sandbox each probe succeeds, but the program still inherits nothing.
    let config = fs::read_to_string(&host.config).unwrap();
    fs::write(&host.config, config.replace("managed = true", "managed = true\nconfine_etcd = false"))
        .unwrap();
    let all: Vec<_> = probes.iter().map(|(name, ..)| *name).chain(["done"]).collect();
    assert_eq!(run_probing_etcd(&host), all);
}

#[test]
fn confined_program_has_only_unix_sockets_and_its_own_limits() {
    let host = host_with_replaceable_etcd("hsm-a");
    host.create();
    host.stop();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    fs::write(etcd_path(&host, "work/port"), listener.local_addr().unwrap().port().to_string()).unwrap();
    install_program(&host, &pkcs11_tests::compile_c_program("confined_etcd", host.directory()));
    host.spawn_daemon(&[]);
    let results =
        poll_until_some("the program has run", || fs::read_to_string(etcd_path(&host, "work/results")).ok());
    let not_denied: Vec<_> = results.lines().filter(|line| !line.ends_with(": denied")).collect();
    assert_eq!(not_denied, ["unix: allowed", "own limits: allowed"]);
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err());
}

#[test]
fn cluster_grows_to_five_voters_and_shrinks_to_three() {
    let [a, b, c] = start_cluster();
    a.create_key("first");
    let [d, e, f] = [3, 4, 5].map(|index| ManagedHost::new(&host_name(index)));
    d.join(&a);
    wait_for_voters(&a, 3, &["learner"]);
    e.join(&b);
    assert_eq!(wait_for_voters(&a, 5, &[])["tolerated_failures"], 2);
    f.join(&d);
    wait_for_voters(&a, 5, &["learner"]);
    // The learner takes the place of the founder, which is probably the leader.
    b.run(&["cluster", "remove", &a.name]);
    wait_for_voters(&b, 5, &[]);
    wait_until("the removed host has deleted etcd's data", || !etcd_path(&a, "work/data").exists());
    assert!(a.etcd_process().is_none());
    c.kill();
    for removed in [&c, &e] {
        b.run(&["cluster", "remove", &removed.name]);
    }
    assert_eq!(wait_for_voters(&b, 3, &[])["tolerated_failures"], 1);
    f.create_key("second");
    wait_until_converged(&[&b, &d, &f]);
    assert!(f.has_key("first") && b.has_key("second"));
}

#[test]
fn host_that_loses_etcd_data_is_added_again() {
    let [a, b, c] = start_cluster();
    a.create_key("first");
    let wait_until_added_again = |host: &ManagedHost, old: &Value| {
        let is_new = |id: &Value| id.is_u64() && *id != old["etcd_member"];
        wait_until(&format!("{} has a new etcd member", host.name), || {
            is_new(&read_state(host)["etcd_member"])
        });
        wait_for_voters(host, 3, &[]);
        assert_eq!(read_state(host)["generation"], old["generation"]);
    };
    // The founder must not found again, whichever of its files are lost.
    for lost in ["work/data", "state.json"] {
        wait_for_voters(&a, 3, &[]);
        let (old, path) = (read_state(&a), etcd_path(&a, lost));
        a.stop();
        fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)).unwrap();
        a.start();
        wait_until_added_again(&a, &old);
    }

    // etcd syncs its commit index only with the next entry. Without this write, the two intact members could forget the
    // promotion when they are killed, and would then need the damaged one for a quorum.
    b.create_key("after-the-promotion");
    wait_until_converged(&[&a, &b, &c]);

    // Damaged data stays until a majority has removed its member.
    let old = read_state(&c);
    [&a, &b, &c].into_iter().for_each(ManagedHost::kill);
    let damaged = File::options().write(true).open(database(&c)).unwrap();
    damaged.write_all_at(&[0xff; 1 << 17], 0).unwrap();
    c.start();
    a.start();
    wait_for_field(&a, &c, "problem", "missing or damaged");
    assert_eq!((damaged.metadata().unwrap().nlink(), read_state(&c)), (1, old.clone()));
    b.start();
    wait_until_added_again(&c, &old);
    c.create_key("second");
    wait_until_converged(&[&a, &b, &c]);
    assert!(c.has_key("first") && a.has_key("second"));
}

#[test]
fn voters_defragment_and_drop_a_member_of_no_host() {
    let hosts: [_; 3] = start_cluster();
    let size = |host| fs::metadata(database(host)).unwrap().len();
    wait_for_voters(&hosts[0], 3, &[]);
    let url = "--peer-urls=unix://m11111111-1111-1111-1111-111111111111:0";
    hosts[0].etcdctl(&["member", "add", "stray", "--learner", url]).expect_success();
    assert!((0..20).all(|_| write_filler(&hosts[0])));
    wait_until("all databases have grown", || hosts.iter().all(|host| size(host) > 20 * MIB));
    let deleted: Value =
        serde_json::from_str(&hosts[0].etcdctl(&["del", "filler", "-w=json"]).expect_success()).unwrap();
    hosts[0].etcdctl(&["compact", &deleted["header"]["revision"].to_string()]).expect_success();
    poll_slowly("all databases have shrunk", || {
        // etcd counts pages as free only after later writes, of which an idle cluster has few.
        hosts[0].etcdctl(&["put", "filler", ""]).run();
        let sizes = hosts.each_ref().map(size);
        // etcd 3.5 allocates 16 MiB in advance.
        sizes.iter().all(|size| *size < 18 * MIB).then_some(()).ok_or(format!("{sizes:?}"))
    });
    poll_slowly("etcd has dropped the stray member", || {
        let members = hosts[0].etcdctl(&["member", "list"]).expect_success();
        (members.lines().count() == 3).then_some(()).ok_or(members)
    });
    hosts[1].create_key("afterwards");
}

#[test]
fn full_etcd_accepts_changes_again() {
    let host = host_with_replaceable_etcd("hsm-a");
    install_script(&host, &format!("exec {ETCD_3_4} \"$@\" --quota-backend-bytes={}", 6 * MIB));
    host.create();
    assert!((0..30).any(|_| !write_filler(&host)), "the quota is not enforced");
    wait_until("the alarm is disarmed", || host.log().contains("etcd was full"));
    assert!(write_filler(&host));
    host.wait_until_connected();
    host.create_key("afterwards");
}

#[test]
fn etcd_is_upgraded_host_by_host_and_never_skips_a_version() {
    let hosts = [0, 1, 2].map(|index| host_with_replaceable_etcd(&host_name(index)));
    form_cluster(&hosts);
    let [a, b, c] = &hosts;
    wait_for_voters(a, 3, &[]);
    let members = || hosts.each_ref().map(|host| read_state(host)["etcd_member"].clone());
    let original_members = members();

    c.stop();
    install_script(c, "[ $1 = --version ] && echo etcd Version: 3.6.0 || touch started");
    c.start();
    wait_for_field(a, c, "problem", "cannot skip a minor version");
    c.wait_until_connected();
    c.create_key("through-other-voters");
    assert!(!etcd_path(c, "work/started").exists());

    for host in [c, a, b] {
        host.stop();
        install_program(host, &pinned_etcd());
        host.start();
        wait_for_field(host, host, "version", "3.5.");
        wait_for_voters(host, 3, &[]);
        host.wait_until_connected();
        host.create_key(&format!("upgraded-{}", host.name));
    }

    // A running service also checks the program before each start, and notices when it is replaced.
    install_program(b, Path::new(ETCD_3_4));
    b.kill_etcd();
    wait_for_field(a, b, "problem", "cannot be downgraded");
    install_program(b, &pinned_etcd());
    wait_for_voters(a, 3, &[]);
    wait_until_converged(&[a, b, c]);
    assert_eq!(members(), original_members);
    assert!(b.has_key("through-other-voters") && c.has_key("upgraded-hsm-b"));
}
