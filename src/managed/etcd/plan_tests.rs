//! A seeded model of a cluster, which runs the real plan. Hosts join, die, return, lose their files and are removed in
//! any order, and the leader often acts on outdated reports.

use super::plan::{Hosts, LeaderView, OwnStep, Step, own_step, voter_target};
use super::state::StateFile;
use crate::layout::{etcd_name, peer_url};
use crate::report::{EtcdState, HostReport};
use std::collections::{BTreeMap, BTreeSet};
use strongroom_base::seeded_rng::SeededRng;
use strongroom_model::Id;
use strongroom_replication::etcd_client::EtcdMember;

const SEEDS: u64 = 120;
const EVENTS: usize = 100;
const MAX_SETTLING_ROUNDS: usize = 40;
/// A host needs up to this many rounds before the leader can take the next step.
const QUIET_ROUNDS: usize = 3;

#[derive(Default)]
struct Host {
    is_up: bool,
    state: StateFile,
    /// The etcd member that has written the data on the disk.
    data: Option<u64>,
    lost_member: Option<u64>,
}

#[derive(Default)]
struct Model {
    hosts: BTreeMap<Id, Host>,
    /// The reports that the leader has received.
    reports: Hosts,
    members: Vec<EtcdMember>,
    /// The etcd members that have ever responded.
    started: BTreeSet<u64>,
    /// The host of each etcd member, which is cheaper to look up here than to parse from its URL.
    host_of: BTreeMap<u64, Id>,
    last_id: u64,
    steps: Vec<Step>,
}

impl Model {
    fn new() -> Model {
        let mut model = Model::default();
        let founder = model.add_host();
        model.found(founder);
        model
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn add_host(&mut self) -> Id {
        // Spread the IDs, so that their order is not that of joining.
        let id = Id(u128::from(self.next_id().wrapping_mul(0x9e37_79b9_7f4a_7c15)).to_be_bytes());
        self.hosts.insert(id, Host { is_up: true, ..Host::default() });
        self.reports.insert(id, None);
        id
    }

    fn host(&mut self, id: Id) -> &mut Host {
        self.hosts.get_mut(&id).unwrap()
    }

    /// Starts a new generation, as `cluster create` and `cluster recover` do.
    fn found(&mut self, founder: Id) {
        self.hosts.values_mut().for_each(|host| *host = Host { is_up: host.is_up, ..Host::default() });
        let id = self.next_id();
        self.members = vec![EtcdMember { id, peer_urls: vec![peer_url(founder)], ..EtcdMember::default() }];
        self.host_of.insert(id, founder);
        let host = self.host(founder);
        (host.state.etcd_member, host.data) = (Some(id), Some(id));
        self.run_host(founder);
        self.deliver_all_reports();
    }

    fn runs(&self, member: &EtcdMember) -> bool {
        let host = self.hosts.get(&self.host_of[&member.id]);
        let is_own = |id| id == Some(member.id);
        host.is_some_and(|host| host.is_up && is_own(host.data) && is_own(host.state.etcd_member))
    }

    fn voters(&self) -> usize {
        self.members.iter().filter(|member| !member.is_learner).count()
    }

    fn has_quorum(&self) -> bool {
        self.members.iter().filter(|member| !member.is_learner && self.runs(member)).count()
            > self.voters() / 2
    }

    fn report(&self, id: Id) -> Option<HostReport> {
        let host = self.hosts.get(&id).filter(|host| host.is_up)?;
        let running = self.members.iter().find(|member| self.host_of[&member.id] == id && self.runs(member));
        let etcd = match running.filter(|member| self.started.contains(&member.id)) {
            Some(member) if member.is_learner => EtcdState::Learner,
            Some(_) => EtcdState::Follower,
            None if host.state.etcd_member.is_some() && host.lost_member.is_none() => EtcdState::Down,
            None => EtcdState::Absent,
        };
        Some(HostReport {
            etcd,
            etcd_member: host.state.etcd_member,
            lost_member: host.lost_member,
            has_leader: self.has_quorum(),
            problem: host.lost_member.map(|_| "lost".into()),
            ..HostReport::default()
        })
    }

    fn deliver_all_reports(&mut self) {
        self.reports = self.hosts.keys().map(|id| (*id, self.report(*id))).collect();
    }

    /// Runs one round of a host's supervisor.
    fn run_host(&mut self, id: Id) {
        if !self.hosts[&id].is_up || !self.has_quorum() {
            return;
        }
        if let Some(index) =
            self.members.iter().position(|member| self.host_of[&member.id] == id && self.runs(member))
        {
            self.members[index].name = etcd_name(id);
            self.started.insert(self.members[index].id);
            self.host(id).state.etcd_version = Some("3.5.0".into());
        }
        let host = self.hosts.get_mut(&id).unwrap();
        host.lost_member = None;
        match own_step(id, &host.state, host.data.is_some(), &self.members) {
            Some(OwnStep::Discard) => {
                assert!(
                    self.members.iter().all(|member| Some(member.id) != host.data),
                    "a member's data is deleted"
                );
                (host.state, host.data) = (StateFile::default(), None);
            }
            Some(OwnStep::Join(member)) => {
                assert!(!self.started.contains(&member), "a member starts again without its data");
                (host.state.etcd_member, host.data) = (Some(member), Some(member));
            }
            Some(OwnStep::ReportLost(member)) => host.lost_member = Some(member),
            None => {}
        }
    }

    /// Runs one round of the leader's supervisor, and checks its step. `is_patient` is false if its timeouts have passed.
    fn run_leader(&mut self, is_patient: bool) {
        let is_current = self.reports.iter().all(|(id, report)| *report == self.report(*id));
        let has_left = |member: &&EtcdMember| !self.hosts.contains_key(&self.host_of[&member.id]);
        let departed = self.members.iter().filter(has_left).map(|member| member.id).collect();
        let mut situation =
            LeaderView { hosts: &self.reports, members: &self.members, departed, is_learner_stalled: false };
        let is_failing = |member| situation.report_of(member).is_none_or(|report| report.problem.is_some());
        situation.is_learner_stalled =
            !is_patient && self.members.iter().any(|it| it.is_learner && is_failing(it));
        let Some(step) = situation.next_step().filter(|_| self.has_quorum()) else { return };
        self.apply(step);
        assert!(self.voters() <= 5);
        // A host can die just after its last report, so only a promotion may depend on the reports being current.
        assert!(
            self.has_quorum() || (matches!(step, Step::Promote(_)) && !is_current),
            "{step:?} lost the quorum"
        );
        if matches!(step, Step::Promote(_)) && self.voters().is_multiple_of(2) && is_current {
            let is_outside = |id: &Id| self.members.iter().all(|member| member.host() != Some(*id));
            assert!(
                self.hosts.iter().any(|(id, host)| host.is_up && is_outside(id)),
                "stays at an even number"
            );
        }
    }

    fn apply(&mut self, step: Step) {
        self.steps.push(step);
        match step {
            Step::AddLearner(host) => {
                assert!(self.members.iter().all(|member| !member.is_learner && member.host() != Some(host)));
                let id = self.next_id();
                self.host_of.insert(id, host);
                self.members.push(EtcdMember {
                    id,
                    name: String::new(),
                    peer_urls: vec![peer_url(host)],
                    is_learner: true,
                });
            }
            Step::Promote(id) => {
                self.members.iter_mut().filter(|it| it.id == id).for_each(|it| it.is_learner = false)
            }
            Step::Remove(id) => {
                let member = self.members.remove(self.members.iter().position(|it| it.id == id).unwrap());
                let host = self.hosts.get(&self.host_of[&member.id]);
                let is_intact =
                    host.is_some_and(|it| it.data == Some(id) && it.state.etcd_member == Some(id));
                assert!(member.is_learner || !is_intact, "a voter that has its data is removed");
            }
        }
    }

    fn run_random_event(&mut self, rng: &mut SeededRng, max_hosts: usize) {
        let id = rng.choose(&self.hosts.keys().copied().collect::<Vec<_>>());
        match rng.next_below(40) {
            0..3 if self.hosts.len() < max_hosts => _ = self.add_host(),
            3 if self.hosts.len() > 1 => drop((self.hosts.remove(&id), self.reports.remove(&id))),
            4 | 5 => self.host(id).is_up = false,
            6..10 => self.host(id).is_up = true,
            10 => self.host(id).data = None,
            11 => self.host(id).state = StateFile::default(),
            12..18 => drop(self.reports.insert(id, self.report(id))),
            18..24 => self.run_host(id),
            24..30 => self.run_leader(rng.next_below(2) == 0),
            30 if !self.has_quorum() && self.hosts[&id].is_up => self.found(id),
            _ => self.run_round(),
        }
    }

    fn run_round(&mut self) {
        self.hosts.keys().copied().collect::<Vec<_>>().into_iter().for_each(|id| self.run_host(id));
        self.deliver_all_reports();
        self.run_leader(false);
    }

    /// Runs without faults, and checks that the plan comes to rest.
    fn settle(&mut self) {
        let mut quiet_rounds = 0;
        let comes_to_rest = (0..MAX_SETTLING_ROUNDS).any(|_| {
            let steps = self.steps.len();
            self.run_round();
            quiet_rounds = if self.steps.len() == steps { quiet_rounds + 1 } else { 0 };
            quiet_rounds > QUIET_ROUNDS
        });
        assert!(comes_to_rest, "{:?}", self.steps);
    }
}

/// Names the seed when a check fails.
struct SeedGuard(u64);

impl Drop for SeedGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {}", self.0);
        }
    }
}

#[test]
fn any_history_converges_and_no_step_loses_the_quorum() {
    let (mut promotions, mut removals, mut final_voters) = (0, 0, BTreeSet::new());
    for seed in 0..SEEDS {
        let (_guard, mut rng, mut model) = (SeedGuard(seed), SeededRng(seed), Model::new());
        (0..EVENTS).for_each(|_| model.run_random_event(&mut rng, 3 + seed as usize % 5));
        model.settle();
        model.hosts.values_mut().for_each(|host| host.is_up = true);
        if !model.has_quorum() {
            model.found(*model.hosts.keys().next().unwrap());
        }
        model.settle();
        if model.voters() > 1 && rng.next_below(2) == 0 {
            model.hosts.pop_first();
            model.settle();
        }
        let (hosts, voters) = (model.hosts.len(), model.voters());
        assert!(model.members.iter().all(|member| model.runs(member)));
        assert!(voters == voter_target(hosts) || (voters == hosts && hosts < 5), "{voters} of {hosts} vote");
        assert_eq!(model.members.len(), hosts.min(voters + 1));
        promotions += model.steps.iter().filter(|step| matches!(step, Step::Promote(_))).count();
        removals += model.steps.iter().filter(|step| matches!(step, Step::Remove(_))).count();
        final_voters.insert(voters);
    }
    assert!(
        promotions > SEEDS as usize && removals > SEEDS as usize,
        "{promotions} promotions, {removals} removals"
    );
    assert_eq!(Vec::from_iter(final_voters), [1, 2, 3, 4, 5]);
}

#[test]
fn second_host_stays_a_learner_until_a_third_responds() {
    let mut model = Model::new();
    model.add_host();
    let third = model.add_host();
    model.host(third).is_up = false;
    model.settle();
    assert_eq!((model.voters(), model.members.len()), (1, 2));
    model.host(third).is_up = true;
    model.settle();
    assert_eq!((model.voters(), model.members.len()), (3, 3));
}

#[test]
fn waiting_host_replaces_a_dead_learner() {
    let mut model = Model::new();
    let dead = model.add_host();
    model.settle();
    model.host(dead).is_up = false;
    (0..2).for_each(|_| _ = model.add_host());
    model.settle();
    assert_eq!(model.voters(), 3);
    assert!(model.members.iter().all(|member| model.runs(member)));
}

#[test]
fn voters_are_an_odd_number_up_to_five() {
    assert_eq!([0, 1, 2, 3, 4, 5, 6, 64].map(voter_target), [1, 1, 1, 3, 3, 5, 5, 5]);
}
