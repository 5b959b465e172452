//! Tests the generated systemd unit files: they preserve the options that they were generated with, systemd accepts
//! them, and their commands start.

use pkcs11_tests::cli::{CliFixture, KillOnDrop};
use pkcs11_tests::network::address;
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{copy_tool, module_path};
use regex::Regex;
use std::fs::{self, Permissions};
use std::io::Read;
use std::net::TcpStream;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

/// The commands that can print a systemd service unit, each with the option that prints it.
const PRINT_UNIT_COMMANDS: [(&str, &str); 3] =
    [("serve", "--print-unit service"), ("agent", "--print-unit"), ("kms serve", "--print-unit")];
/// A file name with each character that is special to systemd.
const SPECIAL_FILE_NAME: &str = "a b%n$HOME\"'\\;";

fn split_args(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn setting_values<'a>(unit: &'a str, name: &str) -> Vec<&'a str> {
    unit.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('=')).collect()
}

/// Splits `ExecStart=` into arguments, by the rules of systemd.syntax(7) and systemd.service(5).
fn parse_exec_start(unit: &str) -> Vec<String> {
    let word = Regex::new(r#""((?:[^"\\]|\\.)*)"|(\S+)"#).expect("a pattern");
    let escape = Regex::new(r"\\(.)|%(%)|\$(\$)|[%$]\w+").expect("a pattern");
    let words = word.captures_iter(setting_values(unit, "ExecStart")[0]);
    words.map(|word| escape.replace_all(word.extract::<1>().1[0], "$1$2$3").into_owned()).collect()
}

/// Builds the unit's command as systemd runs it: in `/`, with only the unit's environment. `runner` is a wrapper
/// command to prepend.
fn unit_command(unit: &str, runner: &[&str]) -> Command {
    let words: Vec<String> =
        runner.iter().map(|word| (*word).to_owned()).chain(parse_exec_start(unit)).collect();
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).current_dir("/").env_clear().env("PATH", "/usr/bin:/bin");
    command.envs(setting_values(unit, "Environment").iter().filter_map(|variable| variable.split_once('=')));
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command
}

fn is_restarted(unit: &str, code: Option<i32>) -> bool {
    !split_args(setting_values(unit, "RestartPreventExitStatus")[0])
        .contains(&&*code.expect("an exit code").to_string())
}

fn verify_with_systemd(vault: &CliFixture, units: &[(&str, &str)]) {
    units.iter().for_each(|(name, text)| vault.write(name, format!("{text}\n")));
    let mut command = Command::new("systemd-analyze");
    command.arg("verify").args(units.iter().map(|(name, _)| vault.path(name)));
    let ran = command.output().expect("systemd-analyze, of the package systemd");
    let warnings = String::from_utf8_lossy(&ran.stderr);
    assert!(ran.status.success() && warnings.is_empty(), "{warnings}");
}

/// Reads the list of options from `--help`, so that new options are tested automatically.
#[test]
fn generated_unit_preserves_or_rejects_every_option() {
    let vault = CliFixture::new();
    vault.write(SPECIAL_FILE_NAME, vault.read("strongroom.toml"));
    let absolute = vault.path(SPECIAL_FILE_NAME).display().to_string();
    let option = Regex::new(r"(?m)^ +(--[a-z0-9-]+)(?: <([^>]+)>)?").expect("a pattern");
    for (command, print) in PRINT_UNIT_COMMANDS {
        let help = vault.checked_output(&split_args(&format!("{command} --help")))
            + &vault.checked_output(&["--help"]);
        let options: Vec<_> = option.captures_iter(&help).collect();
        assert!(options.len() > 10, "{help}");
        for option in options {
            let name = &option[1];
            let (input, kept) = match (name, option.get(2).map(|kind| kind.as_str())) {
                // `--role` cannot follow a subcommand.
                ("--print-unit" | "--json" | "--help" | "--role", _) => continue,
                (_, None) => (None, None),
                (_, Some("FILE" | "PATH")) => (Some(SPECIAL_FILE_NAME), Some(&*absolute)),
                (_, Some("ADDRESS")) => (Some("localhost:9"), Some("localhost:9")),
                (_, Some("NUMBER")) => (Some("0"), Some("0")),
                (_, Some("WHERE")) => (Some("quorum"), Some("quorum")),
                (_, Some(_)) => (Some(SPECIAL_FILE_NAME), Some(SPECIAL_FILE_NAME)),
            };
            let required = match name {
                "--metrics-from-network" => "--metrics 0.0.0.0:9465",
                "--client-name" => "--client-ca ca.pem",
                _ => "",
            };
            let line = format!("{command} {print} {required} {name}");
            let words: Vec<&str> = split_args(&line).into_iter().chain(input).collect();
            if name.ends_with("-fd") || ["--member", "--softhsm2-token"].contains(&name) {
                assert!(vault.expect_failure(2, &words).contains(name), "{line}");
                continue;
            }
            let started = parse_exec_start(&vault.checked_output(&words));
            let expected: Vec<&str> = [name].into_iter().chain(kept).collect();
            assert!(started.windows(expected.len()).any(|words| words == expected), "{line}: {started:?}");
        }
    }
}

#[test]
fn service_unit_listens_on_the_requested_addresses() {
    let vault = CliFixture::new();
    let (listen, metrics) = (address(), address());
    let options = ["serve", "--socket", "my 100%/socket", "--listen", &listen, "--metrics", &metrics];
    let [service, socket] = ["service", "socket"]
        .map(|unit| vault.checked_output(&[&options[..], &["--print-unit", unit]].concat()));
    verify_with_systemd(
        &vault,
        &[("strongroom-serve.service", &service), ("strongroom-serve.socket", &socket)],
    );
    assert_eq!(
        setting_values(&socket, "ListenStream"),
        [vault.path("my 100%%/socket").display().to_string()]
    );
    assert!(setting_values(&service, "PrivateNetwork").is_empty(), "{service}");
    assert_eq!(setting_values(&service, "RestrictAddressFamilies"), ["AF_UNIX AF_INET AF_INET6"]);
    assert!(setting_values(&service, "After").contains(&"network-online.target"), "{service}");
    assert_eq!(setting_values(&service, "CapabilityBoundingSet"), [""]);

    let _service = KillOnDrop(unit_command(&service, &[]).spawn().expect("the service"));
    wait_until("its socket", || UnixStream::connect(vault.path("my 100%/socket")).is_ok());
    wait_until("its ports", || TcpStream::connect(&listen).is_ok() && TcpStream::connect(&metrics).is_ok());
}

#[test]
fn the_kms_proxy_starts_with_the_files_that_the_options_named() {
    let vault = CliFixture::new();
    vault.openssl("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -keyout k.pem -out c.pem");
    vault.write(SPECIAL_FILE_NAME, "battery-staple");
    let listen = address();
    let line = format!(
        "kms serve --print-unit --address {listen} --certificate c.pem --private-key k.pem --user alice"
    );
    let unit =
        vault.checked_output(&[&split_args(&line)[..], &["--password-file", SPECIAL_FILE_NAME]].concat());
    let agent = vault.checked_output(&split_args("agent --print-unit --standby --metrics localhost:999"));
    verify_with_systemd(&vault, &[("strongroom-kms.service", &unit), ("strongroom-agent.service", &agent)]);
    let proxy = KillOnDrop(unit_command(&unit, &[]).spawn().expect("the proxy"));
    wait_until("its port", || TcpStream::connect(&listen).is_ok());
    drop(proxy);

    vault.write(SPECIAL_FILE_NAME, "not the password");
    assert!(!is_restarted(&unit, unit_command(&unit, &[]).output().expect("the proxy").status.code()));
}

#[test]
fn unit_hardening_permits_what_options_and_config_need() {
    let vault = CliFixture::new();
    let plain = vault.checked_output(&split_args("serve --print-unit service"));
    assert!(plain.contains("\nPrivateNetwork=yes\n") && !plain.contains("network-online"), "{plain}");
    for line in ["serve --print-unit service --listen [::]:443", "agent --print-unit --metrics localhost:80"]
    {
        assert_eq!(
            setting_values(&vault.checked_output(&split_args(line)), "AmbientCapabilities"),
            ["CAP_NET_BIND_SERVICE"]
        );
    }
    let unit = vault.checked_output(&split_args(
        "kms serve --print-unit --certificate /var/tmp/c.pem --private-key /home/a/k.pem",
    ));
    assert!(!unit.contains("PrivateTmp=") && !unit.contains("ProtectHome="), "{unit}");

    vault.configure("seal.credential = \"seal\"");
    for (command, print) in PRINT_UNIT_COMMANDS {
        let unit = vault.checked_output(&split_args(&format!("{command} {print}")));
        assert_eq!(setting_values(&unit, "LoadCredentialEncrypted"), ["seal"]);
        let open = format!("{command} {print} --metrics 0.0.0.0:9465");
        assert!(vault.expect_failure(2, &split_args(&open)).contains("--metrics-from-network"));
    }
    let long = format!("serve --print-unit socket --socket {}", "s".repeat(107));
    assert!(vault.expect_failure(1, &split_args(&long)).contains("107 bytes"));
}

#[test]
fn the_backup_timer_keeps_the_global_options_but_no_password() {
    let vault = CliFixture::new();
    vault.write("password", "correct-horse");
    let key = vault.checked_output(&split_args("backup recovery-key generate --out recovery.key"));
    let schedule =
        format!("backup schedule --systemd . --recipient {}", key.lines().next().expect("the key"));
    vault.checked_output(&split_args(&schedule));
    vault.checked_output(&split_args(&format!(
        "{schedule} --durability local --officer-password-file password"
    )));
    let [unit, timer] = ["service", "timer"]
        .map(|kind| fs::read_to_string(vault.path(&format!("strongroom-backup.{kind}"))).expect("a unit"));
    assert!(unit.contains(" --durability local ") && !unit.contains("password"), "{unit}");
    verify_with_systemd(&vault, &[("strongroom-backup.service", &unit), ("strongroom-backup.timer", &timer)]);
    assert!(unit_command(&unit, &[]).status().expect("the backup").success());
}

#[test]
fn unit_restarts_after_missing_account_but_not_invalid_config() {
    let vault = CliFixture::new();
    for (command, print) in PRINT_UNIT_COMMANDS {
        vault.configure("");
        let unit = vault.checked_output(&split_args(&format!("{command} {print}")));
        for wrong in ["[[slot]]\nservice = \"unix:socket\"", "colour = 1"] {
            vault.write("strongroom.toml", wrong);
            let code = unit_command(&unit, &[]).output().expect("the service").status.code();
            assert!(!is_restarted(&unit, code), "{command}: {wrong}");
        }
        // When the command is not run by systemd, it exits with the usual code 1.
        vault.expect_failure(1, &split_args(command));
    }
    vault.configure("");
    let unit = vault.checked_output(&split_args("serve --print-unit service"));
    vault.write(
        "strongroom.toml",
        "[[slot]]\npath = \"token.db\"\n[[service.client]]\naccount = \"not-yet\"\n",
    );
    assert!(is_restarted(&unit, unit_command(&unit, &[]).output().expect("the service").status.code()));
}

#[test]
fn failed_socket_activation_does_not_hang_clients() {
    let vault = CliFixture::new();
    let unit = vault.checked_output(&split_args("serve --print-unit service"));
    vault.write("strongroom.toml", "colour = 1");
    vault.write("client.toml", "[[slot]]\nservice = \"unix:socket\"\n");
    // Hold the listening socket open after the service exits, as systemd does for socket activation.
    let socket = std::os::unix::net::UnixListener::bind(vault.path("socket")).expect("a socket");
    let activate = ["sh", "-c", r#"LISTEN_PID=$$ LISTEN_FDS=1 exec "$@" 3<&0 </dev/null"#, "sh"];
    let run = || {
        let inherited = std::os::fd::OwnedFd::from(socket.try_clone().expect("a copy"));
        let code =
            unit_command(&unit, &activate).stdin(inherited).output().expect("the service").status.code();
        assert!(!is_restarted(&unit, code));
    };
    let mut waiting = UnixStream::connect(vault.path("socket")).expect("a connection");
    run();
    waiting.set_read_timeout(Some(Duration::from_secs(5))).expect("a timeout");
    assert_eq!(waiting.read(&mut [0]).ok(), Some(0));

    // Under socket activation, each connection restarts the failing service. The PKCS#11 module must give up instead of
    // reconnecting forever.
    let mut tool = Command::new("pkcs11-tool");
    tool.arg("--module").arg(module_path()).arg("-L").env("STRONGROOM_CONFIG", vault.path("client.toml"));
    let mut tool = KillOnDrop(tool.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("pkcs11-tool"));
    let has_ended = (0..20).any(|_| {
        run();
        tool.0.try_wait().expect("the status of pkcs11-tool").is_some()
    });
    assert!(has_ended);
}

#[test]
#[ignore = "needs root"]
fn as_root_a_unit_never_runs_as_root_by_accident() {
    let vault = CliFixture::new();
    fs::set_permissions(vault.directory(), Permissions::from_mode(0o755)).expect("a mode");
    copy_tool(&vault.path("strongroom"));
    fs::create_dir(vault.path("closed")).expect("create the directory");
    fs::set_permissions(vault.path("closed"), Permissions::from_mode(0o700)).expect("a mode");
    vault.write("closed.toml", "[[slot]]\npath = \"closed/token.db\"\n");
    fs::set_permissions(vault.path("closed.toml"), Permissions::from_mode(0o644)).expect("a mode");
    for (command, print) in PRINT_UNIT_COMMANDS {
        let print_as = |account: u32, folder_owner: u32| {
            chown(vault.path("closed"), Some(folder_owner), None).expect("an owner");
            let line = format!("--config closed.toml {command} {print}");
            let mut tool = Command::new(vault.path("strongroom"));
            let ran = tool
                .args(split_args(&line))
                .current_dir(vault.directory())
                .uid(account)
                .gid(account)
                .output();
            let ran = ran.expect("strongroom");
            let [unit, warning] = [ran.stdout, ran.stderr].map(|text| String::from_utf8(text).expect("text"));
            (
                ran.status.success(),
                setting_values(&unit, "User").concat(),
                warning.contains("would run as root"),
            )
        };
        assert_eq!(print_as(4001, 4002), (true, "4002".into(), false), "an inaccessible directory");
        assert_eq!(
            print_as(4001, 0),
            (false, String::new(), true),
            "an inaccessible directory owned by root"
        );
        assert_eq!(print_as(0, 4002), (true, "4002".into(), false), "no token yet");
        assert_eq!(print_as(0, 0), (true, String::new(), true), "no token yet, in a directory owned by root");
    }
}

#[test]
fn listen_address_accepts_localhost_but_no_other_host_name() {
    let vault = CliFixture::new();
    for (table, setting) in
        [("service", "listen"), ("service", "metrics"), ("kms", "address"), ("kms", "metrics")]
    {
        let configure = |address: &str| {
            vault.write(
                "strongroom.toml",
                format!("[[slot]]\npath = \"token.db\"\n[{table}]\n{setting} = \"{address}\"\n"),
            );
        };
        configure("hsm-a:1234");
        assert!(vault.expect_failure(1, &["status"]).contains("0.0.0.0:1234"), "{setting}");
        configure("localhost:1234");
        vault.checked_output(&["status"]);
    }
    for line in ["serve --listen 1234", "agent --metrics :1234", "kms serve --address hsm-a:1234"] {
        assert!(vault.expect_failure(2, &split_args(line)).contains("127.0.0.1:1234"), "{line}");
    }
}
