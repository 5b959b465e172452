//! The ranking and the membership rules, with a simulated clock.

use super::*;
use crate::cluster::testing::{identity, key, member_address, slot, trusted};
use strongroom_protocol::notice::Availability;

const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);
const PEER: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);

/// A process whose configured hosts `a:1`, `b:1` and `c:1` have answered, and are fresh.
struct Process {
    table: HostTable,
    now: Instant,
}

impl Process {
    fn new(id: u32) -> Process {
        let now = Instant::now();
        let mut table = HostTable::new(&slot(["a:1", "b:1", "c:1"]), 0, now);
        table.adopt(identity(0, trusted(3, "abc")), now);
        table.assign_to_process(id);
        let mut process = Process { table, now };
        b"abc".iter().enumerate().for_each(|(index, host)| process.answer(index, *host));
        process
    }

    /// A process that prefers the first host.
    fn first() -> Process {
        Process::new(3)
    }

    fn answer(&mut self, index: usize, host: u8) {
        self.table.record_key(index, key(host), self.now);
        self.report(index, Standing::Fresh);
    }

    fn report(&mut self, index: usize, standing: Standing) {
        self.table.hosts[index].state.record_response(standing, self.now);
    }

    fn fail(&mut self, index: usize, wasted: Duration) {
        self.table.hosts[index].state.record_failure(wasted, self.now);
    }

    fn measure(&mut self, milliseconds: [u32; 3]) {
        for (index, time) in self.table.hosts.iter_mut().zip(milliseconds) {
            index.state.record_round_trip_time(time * MILLISECOND);
        }
    }

    /// Accepts a list whose members publish `NAME:2`, which differs from their configured addresses.
    fn accept(&mut self, number: u64, hosts: &str) {
        let address = |host: u8| member_address(host, 1, &format!("host-{host}:2"));
        self.table.accept(trusted(number, hosts), &hosts.bytes().map(address).collect::<Vec<_>>(), self.now);
    }

    fn place_of(&self, host: u8) -> usize {
        self.table.occupied.iter().find(|index| self.table.hosts[*index].key == Some(key(host))).unwrap()
    }

    /// The chosen host, and the host to probe first.
    fn choose(&self) -> (usize, Option<usize>) {
        self.table.choose(HostSet::ALL, Affinity::Process, |_| 0, self.now).unwrap()
    }
}

/// Counts the processes with these IDs by the host that they choose after `events`.
fn spread(ids: std::ops::Range<u32>, events: impl Fn(&mut Process)) -> [usize; 4] {
    let mut counts = [0; 4];
    for mut process in ids.map(Process::new) {
        events(&mut process);
        counts[process.choose().0] += 1;
    }
    counts
}

#[test]
fn standing_outranks_distance_and_affinity() {
    use Standing::*;
    for pair in [Fresh, Draining, Legacy, Stale, Refusing].windows(2) {
        let mut process = Process::first();
        process.measure([1, 1, 100]);
        [pair[1], pair[1], pair[0]]
            .into_iter()
            .enumerate()
            .for_each(|(index, one)| process.report(index, one));
        assert_eq!(process.choose().0, 2, "{pair:?}");
    }
}

#[test]
fn successive_processes_take_turns_despite_jitter() {
    assert_eq!(spread(100..106, |process| process.measure([0, 3, 7])), [2, 2, 2, 0]);
}

#[test]
fn processes_of_a_failed_host_spread_over_the_others() {
    let [a, b, c, _] = spread(1..121, |process| process.fail(0, Duration::ZERO));
    assert!(a == 0 && b >= 50 && c >= 50, "{a} {b} {c}");
}

#[test]
fn far_host_is_used_only_when_the_near_ones_fail() {
    let mut process = Process::first();
    process.measure([20, 1, 1]);
    let under_load = process.table.choose(HostSet::ALL, Affinity::Process, |index| index * 100, process.now);
    assert_eq!(under_load, Some((1, None)));
    (1..3).for_each(|index| process.fail(index, Duration::ZERO));
    assert_eq!(process.choose(), (0, None));
    process.now += SECOND;
    assert!(matches!(process.choose(), (0, Some(1 | 2))), "a near host is probed after its backoff");
}

#[test]
fn one_slow_sample_does_not_stick() {
    let mut process = Process::first();
    process.measure([50, 1, 1]);
    assert_ne!(process.choose().0, 0);
    process.now += SECOND;
    assert!(matches!(process.table.claim_sweep(false, process.now), Some((HostSet(0b111), _))));
    process.measure([1, 1, 1]);
    process.measure([50, 1, 1]);
    assert_eq!(process.choose().0, 0);
    process.now += 1000 * SECOND;
    assert_eq!(process.table.claim_sweep(false, process.now), None, "all hosts are near");
}

#[test]
fn distant_hosts_are_measured_at_growing_intervals() {
    let mut process = Process::first();
    process.measure([20, 1, 1]);
    let is_due = |second: &u32| process.table.claim_sweep(false, process.now + *second * SECOND).is_some();
    assert_eq!((0..1000).filter(is_due).collect::<Vec<_>>(), [1, 3, 7, 15, 31, 63, 127, 255, 511]);
}

#[test]
fn failure_marks_expire_without_a_probe() {
    let mut process = Process::first();
    (1..3).for_each(|index| process.fail(index, Duration::ZERO));
    assert_eq!(process.table.standing(1, process.now), Standing::Failed);
    process.now += SECOND;
    assert_eq!(process.table.standing(1, process.now), Standing::Unknown);
    assert_eq!(process.choose(), (0, None), "nothing would be gained by a probe");
    process.report(0, Standing::Stale);
    assert!(matches!(process.choose(), (1 | 2, Some(1 | 2))));
}

#[test]
fn host_that_failed_longest_ago_is_the_last_resort() {
    let mut process = Process::first();
    for index in [1, 0, 2] {
        process.fail(index, SECOND);
        process.now += MILLISECOND;
    }
    assert_eq!(process.choose(), (1, None));
}

#[test]
fn process_returns_to_its_preferred_host() {
    let mut process = Process::first();
    process.report(0, Standing::Stale);
    assert!(matches!(process.choose(), (1 | 2, None)));
    process.now += SECOND;
    assert_eq!(process.choose().1, Some(0));
    process.table.hosts[0].state.record_probe(Standing::Fresh, MILLISECOND, process.now);
    assert_eq!(process.choose(), (0, None));
}

#[test]
fn without_a_fresh_host_all_are_probed_briefly_once_a_second() {
    let mut process = Process::first();
    process.measure([1, 1, 1]);
    process.fail(2, SECOND);
    (0..2).for_each(|index| process.report(index, Standing::Stale));
    let sweeps: Vec<_> = (0..30)
        .filter_map(|tenth| process.table.claim_sweep(false, process.now + tenth * SECOND / 10))
        .collect();
    assert_eq!(sweeps.len(), 3);
    assert!(sweeps.iter().all(|(hosts, timeout)| *hosts == HostSet(0b111) && *timeout < 20 * MILLISECOND));
}

#[test]
fn even_share_moves_to_a_new_host_and_the_others_stay() {
    let join = |process: &mut Process| {
        let before = process.choose().0;
        process.accept(4, "abcd");
        process.now += SECOND;
        if let (_, Some(probed)) = process.choose() {
            process.report(probed, Standing::Fresh);
        }
        assert!([before, 3].contains(&process.choose().0));
    };
    assert_eq!(spread(100..112, join), [3, 3, 3, 3]);
}

#[test]
fn learned_address_that_never_responds_is_probed_ever_more_rarely() {
    let mut process = Process::first();
    process.accept(4, "abcd");
    process.table.preferred = 3;
    assert_eq!(process.choose().1, None, "a short-lived program does not wait for it");
    let mut probes = 0;
    for _ in 0..3600 {
        process.now += SECOND;
        if process.choose().1.is_some() {
            process.fail(3, 250 * MILLISECOND);
            probes += 1;
        }
    }
    assert!((7..=9).contains(&probes), "{probes}");
}

#[test]
fn published_address_is_used_only_for_a_member_that_no_configured_one_reaches() {
    let mut process = Process::first();
    process.accept(3, "abc");
    assert_eq!(process.table.occupied, HostSet(0b111));
    process.accept(5, "abd");
    assert_eq!(process.table.occupied, HostSet(0b1111));
    process.answer(2, b'd');
    assert_eq!(process.table.occupied, HostSet(0b111), "the old name now leads to the replacement");

    let mut process = Process::first();
    process.table.uses_discovery = false;
    process.accept(4, "abcd");
    assert_eq!((process.table.occupied, process.table.is_trusted(&key(b'd'))), (HostSet(0b111), true));
}

#[test]
fn only_a_newer_address_with_a_valid_signature_is_learned() {
    let mut process = Process::first();
    let forged = MemberAddress { address: "forged:1".into(), ..member_address(b'd', 9, "d:9") };
    let too_long = member_address(b'd', 9, &format!("{}:1", "d".repeat(300)));
    let addresses = [
        member_address(b'd', 2, "d:2"),
        member_address(b'd', 1, "d:1"),
        forged,
        too_long,
        member_address(b'x', 1, "x:1"),
    ];
    process.table.accept(trusted(4, "abcd"), &addresses, process.now);
    assert_eq!(process.table.membership().addresses, addresses[..1]);
}

#[test]
fn address_of_a_removed_host_is_not_probed_while_all_members_respond() {
    let mut process = Process::first();
    process.accept(4, "bc");
    assert!(!process.table.may_use(0, 0, &key(b'a'), PEER));
    process.now += 100 * SECOND;
    assert!(matches!(process.choose(), (1 | 2, None)));
    (1..3).for_each(|index| process.fail(index, Duration::ZERO));
    assert_eq!(process.choose(), (0, Some(0)));
}

#[test]
fn places_are_reused_through_any_number_of_replacements() {
    let (mut process, mut connections) = (Process::first(), Vec::new());
    for (round, host) in (0..3 * MAX_HOSTS as u8).map(|round| (u64::from(round), round + 1)) {
        process.now += SECOND;
        process.accept(4 + round, &format!("ab{}", host as char));
        let index = process.place_of(host);
        assert_eq!(process.table.occupied, HostSet(0b111) | HostSet::only(index));
        connections.push((index, process.table.hosts[index].generation));
        // Even with a trusted key, a connection of an earlier occupant does not pass for one of the present occupant.
        let passes = |(old, generation): &&(usize, u64)| {
            *old == index && process.table.may_use(index, *generation, &key(b'a'), PEER)
        };
        assert_eq!(connections.iter().filter(passes).count(), 1);
    }
    assert_eq!(process.table.hosts.len(), MAX_HOSTS);
}

#[test]
fn changed_identity_file_is_adopted_unless_it_is_older() {
    for (file, expected) in [
        (trusted(4, "ab"), trusted(5, "abd")),
        (trusted(6, "ad"), trusted(6, "ad")),
        // A restore has begun a new chain.
        (trusted(1, "x"), trusted(1, "x")),
        // An older release has written the file.
        (trusted(0, "abc"), trusted(5, "abd")),
        (trusted(0, "abde"), trusted(0, "abde")),
        (trusted(9, "c"), trusted(5, "abd")),
    ] {
        let mut process = Process::first();
        process.accept(5, "abd");
        process.table.adopt(identity(0, file.clone()), process.now);
        assert_eq!(process.table.trusted, expected, "{file:?}");
    }
}

#[test]
fn each_new_digest_makes_one_directory_request_due() {
    let mut process = Process::first();
    // Only a client without a member list expects no directory.
    process.table.trusted.number = 0;
    let mut notice = |directory_digest| {
        let notice = HostNotice { availability: Availability::Fresh, directory_digest, progress: None };
        process.table.record_response(1, Some(notice), process.now);
        let due = process.table.due_directories(process.now);
        process.table.record_digest(directory_digest);
        process.table.unread_directories = HostSet::NONE;
        due
    };
    assert_eq!([0, 7, 7, 8, 7].map(&mut notice), [0, 0b10, 0, 0b10, 0].map(HostSet));
}

#[test]
fn host_that_lacks_the_directory_is_behind() {
    let mut process = Process::first();
    let notice = HostNotice { availability: Availability::Fresh, directory_digest: 0, progress: None };
    process.table.record_response(1, Some(notice), process.now);
    assert!(process.table.hosts[1].state.is_behind());
    assert_eq!(process.table.due_directories(process.now), HostSet(0b10));
}
