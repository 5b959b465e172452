//! Measures what the metrics cost a service on a large token. `scalability` checks that the cost does not grow with it.

use crate::scalability::{generate_keys, service_cpu_time};
use cryptoki_sys::*;
use pkcs11_tests::keys::{P256, bytes, yes};
use pkcs11_tests::metrics_endpoint::send_request;
use pkcs11_tests::remote_token::create_certified_key_pair;
use pkcs11_tests::service::{self, Service};
use pkcs11_tests::targets::{PerformanceTargets, Target, milliseconds};
use pkcs11_tests::wait::wait_until;
use pkcs11_tests::{Module, RW, cheap_config, cli, network};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

/// The target for the processor time of one scrape, in a release build.
const SCRAPE_TIME_MS: Target = Target::AtMost(50.0);
/// The pause between scrapes. It is no multiple of the service's polling interval, so scrapes meet backlogs of all sizes.
const SCRAPE_INTERVAL: Duration = Duration::from_millis(370);

/// A service that has no clients, so that all its processor time goes into the metrics.
pub(crate) struct MonitoredService {
    service: Service,
    address: String,
}

impl MonitoredService {
    /// Starts the service, and waits until it has counted the token's secret keys.
    pub(crate) fn start(config: &Path, secret_keys: usize) -> MonitoredService {
        let address = network::address();
        let service = Service::start_with_command(
            cli::program(),
            config,
            &service::socket(config),
            &["--metrics", &address],
        );
        wait_until("the endpoint listens", || TcpStream::connect(&address).is_ok());
        let monitored = MonitoredService { service, address };
        monitored.wait_for_count(secret_keys);
        monitored
    }

    /// Waits until the number of secret keys is reported, and checks that it is then right.
    fn wait_for_count(&self, secret_keys: usize) {
        let start = Instant::now();
        loop {
            if let (_, Some(count)) = self.scrape() {
                return assert_eq!(count, secret_keys);
            }
            assert!(start.elapsed() < Duration::from_secs(300), "the objects are not counted");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Returns the service's processor time during a scrape, and the number of secret keys that it reports.
    fn scrape(&self) -> (Duration, Option<usize>) {
        let before = service_cpu_time(&self.service);
        let (_, text) = send_request(&self.address, "GET /metrics", &[]);
        let series = r#"strongroom_token_objects{slot="0",class="secret_key"} "#;
        let count = text.lines().find_map(|line| line.strip_prefix(series)?.parse().ok());
        (service_cpu_time(&self.service) - before, count)
    }

    pub(crate) fn median_scrape_time(&self) -> Duration {
        let mut times = [(); 9].map(|()| self.scrape().0);
        times.sort();
        times[times.len() / 2]
    }

    /// Scrapes repeatedly while `create` makes `objects` objects. Prints the costs, and returns that of the slowest scrape.
    fn measure_during(&self, name: &str, objects: usize, create: impl FnOnce() + Send) -> Duration {
        let (start, before, mut times) = (Instant::now(), service_cpu_time(&self.service), Vec::new());
        std::thread::scope(|scope| {
            let creator = scope.spawn(create);
            while !creator.is_finished() {
                std::thread::sleep(SCRAPE_INTERVAL);
                times.push(self.scrape().0);
            }
        });
        times.sort();
        let (median, slowest) = (times[times.len() / 2], times[times.len() - 1]);
        let rate = objects as f64 / start.elapsed().as_secs_f64();
        let per_object = (service_cpu_time(&self.service) - before) / objects as u32;
        println!(
            "| a scrape while {name} are made, {rate:.0} objects/s | {median:.1?}; at most {slowest:.1?} |"
        );
        println!("| those scrapes and the background work, per new object | {per_object:.0?} |");
        slowest
    }
}

fn generate_key_pairs(module: &Module, count: usize) {
    const THREADS: usize = 8;
    let generate = || {
        let (session, public) =
            (module.session(RW).expect("a session"), [yes(CKA_TOKEN), bytes(CKA_EC_PARAMS, P256)]);
        for _ in 0..count / THREADS {
            module
                .generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &[yes(CKA_TOKEN)])
                .expect("a key pair");
        }
    };
    std::thread::scope(|scope| (0..THREADS).for_each(|_| drop(scope.spawn(generate))));
}

#[test]
#[ignore = "makes a very large token: ci/bench metrics"]
fn scrapes_of_a_very_large_token() {
    let keys: usize = std::env::var("KEYS").expect("KEYS=NUMBER").parse().expect("a number of keys");
    let (_directory, config) = cheap_config();
    let module = Module::load();
    module.initialize(&config).expect("C_Initialize");
    module.create_token();
    let session = module.user();
    let (pairs, certified) = (keys / 10, (keys / 100).min(u16::MAX.into()));
    let secret_keys = keys - pairs - certified;
    generate_keys(&module, 0..secret_keys);
    generate_key_pairs(&module, pairs);
    (0..certified).for_each(|index| create_certified_key_pair(&module, session, index));

    let without_metrics = Service::start(&config).resident_bytes();
    let monitored = MonitoredService::start(&config, secret_keys);
    let mib = monitored.service.resident_bytes().saturating_sub(without_metrics) >> 20;
    println!(
        "| {secret_keys} secret keys, {} key pairs, {certified} certificates | processor time |",
        pairs + certified
    );
    println!("|---|---|");
    println!("| the scan at start, which adds {mib} MiB | {:.1?} |", service_cpu_time(&monitored.service));
    let idle = monitored.median_scrape_time();
    println!("| a scrape of the idle token | {idle:.1?} |");
    let batch = (keys / 5).min(20_000);
    let slowest = [
        idle,
        monitored.measure_during("secret keys", batch, || {
            generate_keys(&module, secret_keys..secret_keys + batch)
        }),
        monitored.measure_during("key pairs", batch, || generate_key_pairs(&module, batch / 2)),
    ];

    // More changes than the change log holds force a second scan.
    let (counted, missed) = (secret_keys + batch, 12_000);
    monitored.service.freeze();
    generate_keys(&module, counted..counted + missed);
    monitored.service.signal(libc::SIGCONT);
    monitored.wait_for_count(counted + missed);
    let slowest = slowest.into_iter().max().expect("a time");
    let mut targets = PerformanceTargets::goals();
    targets.check("Processor time of the slowest scrape, ms", milliseconds(slowest), SCRAPE_TIME_MS);
    targets.print_summary();
}
