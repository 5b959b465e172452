//! A member with a damaged token file repairs itself from etcd, and its clients use another host meanwhile.

use crate::support::Pkcs11Client;
use crate::support::managed_cluster::assert_healthy;
use cryptoki_sys::*;
use pkcs11_tests::approvers::Approvers;
use pkcs11_tests::cli::{RunCommand, assert_contains, combined_output, words};
use pkcs11_tests::damage::*;
use pkcs11_tests::managed::{ManagedHost, form_cluster, host_name, poll_slowly, wait_until_converged};
use pkcs11_tests::metrics_endpoint::{not_ready_causes, scrape_checked_by_promtool};
use pkcs11_tests::network::{address, load_client_module};
use pkcs11_tests::officer::Machine;
use pkcs11_tests::steps::select_faults;
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{PIN, RW};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The records and rows that only a member has, and that it repairs or can do without.
const MEMBER_CELLS: [Cell; 6] = [
    body("kind = 4"),
    body("kind = 6"),
    body("id = (SELECT min(id) FROM records WHERE substr(id, 1, 8) = CAST('director' AS BLOB))"),
    body("substr(id, 1, 8) = CAST('director' AS BLOB)"),
    cell("meta", "value", "name = 'position'"),
    cell("meta", "value", "name = 'witness'"),
];
/// A member cannot reach its cluster without these.
const IDENTITY_CELLS: [Cell; 3] =
    [body("kind = 5"), cell("meta", "value", "name = 'appliance'"), cell("meta", "value", "name = 'peer'")];

struct Site {
    /// The client lists the first host first, so that its commands go there while it is fresh.
    hosts: [ManagedHost; 3],
    metrics: String,
    client: Machine,
    victim: String,
}

impl Site {
    fn start() -> Site {
        let (hosts, metrics) = (std::array::from_fn(|index| ManagedHost::new(&host_name(index))), address());
        let config = std::fs::read_to_string(&hosts[0].config).unwrap();
        std::fs::write(
            &hosts[0].config,
            config.replace("[service]\n", &format!("[service]\nmetrics = '{metrics}'\n")),
        )
        .unwrap();
        form_cluster(&hosts);
        let first = &hosts[0];
        for line in
            SET_UP_COMMANDS.iter().chain(&["key create gone", "key delete gone --yes", "cluster rotate"])
        {
            first.run(&words(line));
        }
        Approvers::generate(&["ana"]).register(&Machine::at(&first.config));
        // The first client's record is the one that is damaged.
        let client = Machine::at(&first.enroll_client("web"));
        let victim = first.run_for_json(&words("key info victim"))["id"].as_str().unwrap().to_owned();
        let site = Site { hosts, metrics, client, victim };
        site.wait_until_equal();
        site
    }

    fn wait_until_equal(&self) {
        wait_until_converged(&self.hosts.each_ref());
    }

    /// Restarts a host, and damages its file in between.
    fn damage(&self, host: usize, damage: impl FnOnce(&std::path::Path)) {
        self.hosts[host].stop();
        damage(&self.hosts[host].token_file());
        self.hosts[host].spawn_daemon(&[]);
    }

    fn flip(&self, host: usize, cell: Cell) {
        self.damage(host, |file| cell.flip(file, &self.victim));
    }

    fn wait_until_repaired(&self, host: usize) {
        let host = &self.hosts[host];
        host.wait_until_connected();
        // `verify` would report damage to the repair, so the service must have found it by itself.
        poll_slowly("the damage is repaired", || {
            let output = combined_output(&host.command(&["cluster", "verify"]).run());
            if host.directory().join("token.damage").exists() || output.contains("amaged") {
                Err(output)
            } else {
                Ok(())
            }
        });
        assert_contains(&host.run(&["verify"]), " 0 faults");
        self.wait_until_equal();
    }

    fn signs(&self, key: &str) -> bool {
        self.client
            .command(&["crypto", "sign", key, "--data", "text", "--user", "user"])
            .run()
            .status
            .success()
    }

    /// Runs `disturb` while commands and a program use the keys. None of their calls may fail, and `held` must never sign.
    fn with_clients_at_work(&self, disturb: impl FnOnce()) {
        struct StopOnDrop<'a>(&'a AtomicBool);
        impl Drop for StopOnDrop<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        let is_over = AtomicBool::new(false);
        let repeat = |work: &dyn Fn()| {
            while !is_over.load(Ordering::Relaxed) {
                work();
                std::thread::sleep(Duration::from_millis(100));
            }
        };
        std::thread::scope(|scope| {
            let _stop = StopOnDrop(&is_over);
            scope.spawn(|| {
                repeat(&|| {
                    self.client.run(&words("crypto sign victim --data text --user user"));
                    assert!(!self.signs("held"));
                });
            });
            scope.spawn(|| {
                let program = Pkcs11Client { module: load_client_module(&self.client.config) };
                let session = program.module.session(RW).unwrap();
                program.module.login(session, CKU_USER, PIN).unwrap();
                let sign = |label| {
                    program
                        .find(session, label)
                        .iter()
                        .map(|key| program.sign(session, *key))
                        .collect::<Vec<_>>()
                };
                repeat(&|| {
                    assert_eq!(
                        ["victim", "good", "held"].map(sign),
                        [[CKR_OK], [CKR_OK], [CKR_KEY_FUNCTION_NOT_PERMITTED]]
                    )
                });
            });
            disturb();
        });
    }

    /// Follows the advice of `verify` for a host that cannot repair itself.
    fn replace_as_advised(&self, host: usize) {
        let host = &self.hosts[host];
        let output = host.run_expecting_failure(&["verify"]);
        let advised = list_advised_commands(&output);
        assert!(advised.iter().any(|line| line.ends_with("cluster invite NAME --replace")), "{output}");
        host.kill();
        let move_aside =
            advised.iter().find(|command| command.starts_with("mkdir")).expect("a shell command");
        std::process::Command::new("sh").args(["-c", move_aside]).expect_success();
        let invitation = self.hosts[1].run(&["cluster", "invite", &host.name, "--replace"]);
        host.join_command(&pkcs11_tests::managed::invitation_line(&invitation)).expect_success();
        assert_healthy(&self.hosts.each_ref());
    }
}

/// Runs every third case, or those that `STEPS` selects.
#[test]
fn a_flipped_bit_is_repaired_and_fails_no_client() {
    let site = Site::start();
    let records = CELLS.into_iter().filter(|cell| cell.table != "audit").chain(MEMBER_CELLS);
    site.with_clients_at_work(|| {
        for cell in select_faults(records) {
            println!("{cell:?}");
            site.flip(0, cell);
            site.wait_until_repaired(0);
        }
    });
    let events = |name| Machine::at(&site.hosts[0].config).audit_events(name).len();
    assert!(events("repaired") > 0 && events("emergency") == 0);
}

/// Runs every third case, or those that `STEPS` selects.
#[test]
fn after_heavy_damage_the_hosts_end_equal_or_the_host_names_the_way_back() {
    let site = Site::start();
    let host = &site.hosts[0];
    host.stop();
    let pages = count_pages(&host.token_file());
    let original = std::fs::read(host.token_file()).unwrap();
    host.start();
    let cells = FATAL_CELLS.into_iter().chain(IDENTITY_CELLS).map(Ok);
    site.with_clients_at_work(|| {
        for case in select_faults(cells.chain((0..pages).map(Err))) {
            println!("{case:?}");
            host.kill();
            for suffix in ["-wal", "-shm"] {
                let _ = std::fs::remove_file(host.directory().join(format!("token.db{suffix}")));
            }
            std::fs::write(host.token_file(), &original).unwrap();
            match case {
                Ok(cell) => cell.flip(&host.token_file(), &site.victim),
                Err(page) => overwrite_page(&host.token_file(), page),
            }
            host.spawn_daemon(&[]);
            poll_slowly("the host has connected, has failed to, or has stopped", || {
                let is_settled = host.directory().join("token.sync").exists()
                    || host.daemon().is_none()
                    || !host.command(&["verify"]).run().status.success();
                if is_settled { Ok(()) } else { Err(host.log()) }
            });
            (0..5).for_each(|_| assert!(site.signs("victim") && site.signs("good"), "{case:?}"));
            if let Some(output) = diagnose(|name| host.command(&[name]).run()) {
                assert!(output.contains("cluster invite NAME --replace"), "{case:?}: {output}");
            }
        }
        host.kill();
        overwrite_page(&host.token_file(), 1);
        site.replace_as_advised(0);
    });
}

#[test]
fn damage_stops_neither_an_epoch_nor_a_deletion_and_two_hosts_repair_the_same_record() {
    let site = Site::start();
    let hosts = &site.hosts;
    hosts[1].run(&words("key create doomed"));
    site.wait_until_equal();
    let doomed = hosts[1].run_for_json(&words("key info doomed"))["id"].as_str().unwrap().to_owned();
    site.damage(0, |file| {
        KEY_BODY.flip(file, &doomed);
        [LOCKED_USER, RESTRICTIONS].iter().for_each(|cell| cell.flip(file, ""));
        for line in ["key delete doomed --yes", "key resume held", "cluster rotate"] {
            hosts[1].run(&words(line));
        }
    });
    site.wait_until_repaired(0);
    assert!(!hosts[0].run(&words("key list")).contains(&doomed));
    hosts[0].run(&words("crypto sign held --data text --user user"));
    hosts[0].wait_for_status("the epoch has ended", |status| {
        status["members"].as_array().is_some_and(|all| all.iter().all(|member| member["to_seal_anew"] == 0))
    });

    // Neither is restarted, so each finds the damage only when a client's call meets it.
    hosts[..2].iter().for_each(|host| KEY_BODY.flip(&host.token_file(), &site.victim));
    assert!(site.signs("victim"));
    hosts[1].run(&words("cluster resync"));
    (0..2).for_each(|host| site.wait_until_repaired(host));
    assert_contains(
        &scrape_checked_by_promtool(&site.metrics),
        "\nstrongroom_cluster_repaired_records_total 4\n",
    );
}

#[test]
fn a_record_with_a_damaged_id_is_repaired_without_a_list() {
    let site = Site::start();
    site.damage(0, |file| {
        rusqlite::Connection::open(file).unwrap().execute_batch("DROP TABLE lists").unwrap();
        cell("records", "id", "id = ID").flip(file, &site.victim);
    });
    site.wait_until_repaired(0);
}

#[test]
fn a_change_whose_entry_in_the_outbox_is_damaged_is_still_sent() {
    let site = Site::start();
    let [first, second, _] = &site.hosts;
    site.damage(0, |file| {
        // It takes effect on this host, and fails because it reaches no other.
        first.command(&words("key suspend good")).run();
        cell("outbox", "id", "id IN (SELECT id FROM records WHERE flags = 0)").flip(file, "");
    });
    site.wait_until_repaired(0);
    assert_contains(
        &second.run_expecting_failure(&words("crypto sign good --data text --user user")),
        "suspended",
    );
}

#[test]
fn damage_never_replaces_an_unsent_suspension_and_the_host_says_why_it_yields() {
    let site = Site::start();
    let [first, second, _] = &site.hosts;
    first.run(&words("key resume held"));
    site.wait_until_equal();
    first.stop();
    // It takes effect on this host, and fails because it reaches no other.
    first.command(&words("key suspend held")).run();
    RESTRICTIONS.flip(&first.token_file(), "");
    let file = rusqlite::Connection::open(first.token_file()).unwrap();
    assert_eq!(file.execute("DELETE FROM outbox", []).map(|count| count > 0), Ok(true));
    drop(file);
    let config = std::fs::read_to_string(&first.config).unwrap();
    std::fs::write(&first.config, config.replace("[service]\n", "[service]\nmax_staleness = '10s'\n"))
        .unwrap();
    for concurrent_changes in [0, 3] {
        for year in 0..concurrent_changes {
            second.run(&words(&format!("key set-validity held --until 299{year}-01-01")));
        }
        if first.daemon().is_none() {
            first.start();
        }
        wait_until("the host yields", || {
            std::net::TcpStream::connect(&site.metrics).is_ok()
                && not_ready_causes(&site.metrics).iter().any(|cause| cause == "damaged")
        });
        second.create_key(&format!("later-{concurrent_changes}"));
        first.wait_for_key(&format!("later-{concurrent_changes}"));
        first.command(&words("cluster resync")).run();
        assert_contains(
            &first.run_expecting_failure(&words("crypto sign held --data text --user user")),
            "was altered",
        );
    }
    assert_contains(
        &scrape_checked_by_promtool(&site.metrics),
        r#"strongroom_token_damaged{slot="0",part="records"} 1"#,
    );
    assert_contains(
        &second.run_expecting_failure(&words("cluster status --check")),
        "hsm-a has a damaged record",
    );
    // Damage never makes a host refuse everything.
    std::thread::sleep(Duration::from_secs(11));
    assert_eq!(not_ready_causes(&site.metrics), ["damaged"]);
    assert_contains(&combined_output(&site.client.command(&words("client status")).run()), "damaged");
    first.run(&words("crypto sign good --data text --user user"));
    site.replace_as_advised(0);
}

#[test]
fn a_clock_that_differs_shows_in_the_check_and_in_a_metric() {
    let site = Site::start();
    site.hosts[2].stop();
    site.hosts[2].spawn_daemon(&pkcs11_tests::clock::shifted_clock_env("+100d"));
    poll_slowly("the check names the clock", || {
        let output = combined_output(&site.hosts[0].command(&words("cluster status --check")).run());
        if output.contains("the clock of hsm-c differs from this host's by 86") {
            Ok(())
        } else {
            Err(output)
        }
    });
    assert_contains(
        &scrape_checked_by_promtool(&site.metrics),
        r#"strongroom_cluster_peer_clock_offset_seconds{peer="hsm-c"} 86"#,
    );
}
