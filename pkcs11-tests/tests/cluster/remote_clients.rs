//! Tests of remote clients that use the hosts of a cluster, where each host has its own token file and may lag behind
//! the others.

use crate::support::served::{ServedCluster, find_private_keys, generate_key_pair};
use crate::support::{A, B, C};
use cryptoki_sys::*;
use pkcs11_tests::cli::{RunCommand, run_for_json, strongroom};
use pkcs11_tests::keys::sign;
use pkcs11_tests::network::{RecordingProxy, load_client_module};
use pkcs11_tests::wait::{WAIT_TIMEOUT, poll_until_some, wait_until};
use pkcs11_tests::{PIN, RW};
use serde_json::Value;
use std::path::Path;
use std::time::{Duration, Instant};

fn read_config(config: &Path) -> String {
    std::fs::read_to_string(config).expect("a configuration")
}

#[test]
fn client_reads_its_own_writes_on_every_host() {
    let mut cluster = ServedCluster::new(2, "");
    let (module, session, preferred) = cluster.connect_client(&cluster.enroll("web1"));
    // Delay replication to the other host.
    cluster.hosts.proxies[1 - preferred].add_latency(Duration::from_millis(100));
    let everywhere = |key, expected: &[CK_RV]| {
        std::thread::scope(|scope| {
            for _ in 0..6 {
                let (module, session) = (&module, module.session(RW).expect("a session"));
                scope.spawn(move || {
                    (0..20).for_each(|_| assert!(expected.contains(&sign(module, session, key))))
                });
            }
        })
    };
    // On a busy machine, the other host may catch up too late, and the client then avoids it for 30 seconds.
    let (start, has_other_served) = (Instant::now(), || cluster.services[1 - preferred].calls() > 20);
    for round in (0..).take_while(|round| *round < 4 || !has_other_served()) {
        assert!(start.elapsed() < 5 * WAIT_TIMEOUT, "the other host should have served calls too");
        let key = generate_key_pair(&module, session, "brief").expect("a pair");
        everywhere(key, &[CKR_OK]);
        if round == 2 {
            // Changing the PIN replaces the user's login keys. The other host must receive them before it can accept
            // the client's new login ticket.
            module.set_pin(session, PIN, b"their-own-1").expect("C_SetPIN");
            everywhere(key, &[CKR_OK]);
        }
        module.destroy(session, key).expect("C_DestroyObject");
        everywhere(key, &[CKR_KEY_HANDLE_INVALID, CKR_OBJECT_HANDLE_INVALID]);
    }
    let key = generate_key_pair(&module, session, "last").expect("a pair");
    cluster.services[preferred].kill();
    assert_eq!(
        (find_private_keys(&module, session, "last"), sign(&module, session, key)),
        (vec![key], CKR_OK)
    );
}

#[test]
fn lost_response_does_not_duplicate_key() {
    let mut cluster = ServedCluster::new(2, "");
    let client = cluster.enroll("web1");
    let (taps, direct) =
        ([A, B].map(|host| RecordingProxy::in_front_of(&cluster.services[host])), read_config(&client));
    let through =
        |text: String, host: usize| text.replace(&cluster.services[host].address, &taps[host].address);
    let tapped = client.with_file_name("tapped.toml");
    std::fs::write(&tapped, [A, B].into_iter().fold(direct, through)).expect("a configuration");
    let (module, session, preferred) = cluster.connect_client(&tapped);
    taps[preferred].drop_responses();
    let key = std::thread::scope(|scope| {
        let made = scope.spawn(|| generate_key_pair(&module, session, "answer lost"));
        poll_until_some("the other has it", || {
            (cluster.count_private_keys(1 - preferred, "answer lost") == 1).then_some(())
        });
        cluster.services[preferred].kill();
        made.join().expect("the call").expect("the key")
    });
    assert_eq!(
        (find_private_keys(&module, session, "answer lost"), sign(&module, session, key)),
        (vec![key], CKR_OK)
    );
    cluster.services[preferred].restart(&[]);

    // A frozen host may still generate the key later, so the call must not fail over to the other one.
    let (module, session, preferred) = cluster.connect_client(&client);
    cluster.services[preferred].service().freeze();
    assert_eq!(generate_key_pair(&module, session, "unheard"), Err(CKR_PENDING));
    assert_eq!(cluster.count_private_keys(1 - preferred, "unheard"), 0);
    cluster.services[preferred].service().signal(libc::SIGCONT);
    poll_until_some("it appears", || {
        (find_private_keys(&module, session, "unheard").len() == 1).then_some(())
    });
    cluster.hosts.assert_converged(&[A, B]);
    assert_eq!(
        [
            cluster.count_private_keys(preferred, "answer lost"),
            cluster.count_private_keys(preferred, "unheard")
        ],
        [1, 1]
    );
}

#[test]
fn client_avoids_partitioned_host_and_reads_work_without_etcd() {
    let mut cluster = ServedCluster::new(2, "");
    let client = cluster.enroll("web1");
    let (module, session, preferred) = cluster.connect_client(&client);
    cluster.hosts.partition(preferred);
    let status = || strongroom(&client, &["serve", "status"]).run().stdout;
    poll_until_some("the client hears of it", || {
        String::from_utf8_lossy(&status()).contains("cut off").then_some(())
    });
    let key = generate_key_pair(&module, session, "elsewhere")
        .expect("the call should fail over to the other host");
    assert_eq!(
        (find_private_keys(&module, session, "elsewhere"), sign(&module, session, key)),
        (vec![key], CKR_OK)
    );
    cluster.hosts.heal(preferred);
    poll_until_some("it has the key", || {
        (cluster.count_private_keys(preferred, "elsewhere") == 1).then_some(())
    });

    [A, B].into_iter().for_each(|host| cluster.hosts.partition(host));
    assert_eq!(generate_key_pair(&module, session, "refused"), Err(CKR_TOKEN_WRITE_PROTECTED));
    for host in [A, B] {
        cluster.services[host].restart(&[]);
        cluster.services[1 - host].kill();
        assert_eq!(sign(&module, session, key), CKR_OK);
    }
    let later = load_client_module(&client);
    assert_eq!(sign(&later, later.user(), key), CKR_OK);
}

/// Threat model, "Remote clients": a removed host with its keys
#[test]
fn membership_changes_and_client_revocations_propagate() {
    let mut cluster = ServedCluster::new(2, "");
    let client = cluster.enroll("web1");
    cluster.add_host(C, "c");
    let status = || -> Value {
        let output = strongroom(&client, &["serve", "status", "--json"]).run();
        let mut output: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let field = if output["shown"].is_null() { "data" } else { "shown" };
        output[field].take()
    };
    wait_until("the client finds the new host", || status()["hosts"][C]["member"] == "c");
    assert_eq!(run_for_json(&client, &["enroll", "--update"])["added"], 1);

    let other = cluster.enroll("web2");
    let (_module, _, preferred) = cluster.connect_client(&other);
    run_for_json(&cluster.services[if preferred == A { B } else { A }].config, &["serve", "revoke", "web2"]);
    poll_until_some("its connection ends", || {
        cluster.services[preferred].connections().is_empty().then_some(())
    });

    // Treat host B as compromised: it is removed from the cluster, but keeps serving as if it were still a member. The
    // client must stay logged in, although the removal rotates the cluster key.
    let (module, session, _) = cluster.connect_client(&client);
    let key = generate_key_pair(&module, session, "site").expect("a pair");
    cluster.hosts.assert_all_converged();
    cluster.hosts.kill_agent(B);
    cluster.hosts.strongroom(A, &["cluster", "remove", "b"], "");
    wait_until("the client distrusts it", || status()["hosts"][B]["condition"] == "not a member");
    assert_eq!(run_for_json(&client, &["enroll", "--update"])["removed"], 1);
    cluster.services.iter_mut().for_each(|host| host.restart(&[]));
    assert_eq!((sign(&module, session, key), cluster.services[B].calls()), (CKR_OK, 0));
}
