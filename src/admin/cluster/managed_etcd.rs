//! The steps on a managed etcd that `cluster remove` and `cluster recover` share. The service does the work; these
//! functions ask it through its control socket, and wait for the result. Each step can be repeated.

use super::{build_replication_error, map_not_a_member_error};
use crate::{Failure, failure};
use std::time::{Duration, Instant};
use strongroom_base::hint::{Hint, hint};
use strongroom_managed::control::{ClusterView, ControlClient, ControlError, HostView};
use strongroom_managed::etcd::voter_target;
use strongroom_managed::layout::EtcdLayout;
use strongroom_managed::report::EtcdState;
use strongroom_model::Id;
use strongroom_model::config::ClusterConfig;
use strongroom_replication::compare::{ResyncError, resync};
use strongroom_replication::etcd_client::EtcdClient;
use strongroom_replication::salvage::salvage_changes;
use strongroom_replication::{ReplicationError, epochs};
use strongroom_server::listeners::build_runtime;
use strongroom_token::{Access, Token};

/// How long a host that does not respond is given before it counts as down. Either service may have just started.
const RESPONSE_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// How long etcd may take to elect a leader and to change its members.
const RECONFIGURATION_TIMEOUT: Duration = Duration::from_secs(30);
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub const START_SERVICE_ADVICE: &str =
    "start this host's service (`systemctl start strongroom-serve`, or `strongroom serve`)";

/// The managed etcd of a token.
pub(super) struct ManagedCluster<'a> {
    token: &'a Token,
    config: &'a ClusterConfig,
    control: ControlClient,
}

/// What a removal still needs.
#[derive(Debug, PartialEq, Eq)]
enum RemovalStep {
    /// The remaining voters can drop the member.
    WaitForEtcd,
    ReplaceEtcd,
    /// The hosts that do not respond may have a quorum among themselves, so only the operator can give them up.
    AskOperator,
}

impl<'a> ManagedCluster<'a> {
    /// Returns `None` if the cluster has an external etcd.
    pub(super) fn of(token: &'a Token, config: &'a ClusterConfig) -> Option<ManagedCluster<'a>> {
        config.managed().map(|_| ManagedCluster {
            token,
            config,
            control: ControlClient::of_token(token.path()),
        })
    }

    pub(super) fn view(&self) -> Result<ClusterView, Failure> {
        self.control.view().map_err(build_control_error)
    }

    /// Returns a view after the hosts have had time to respond, or as soon as `is_conclusive` holds.
    pub(super) fn view_after_grace_period(
        &self,
        is_conclusive: impl Fn(&ClusterView) -> bool,
    ) -> Result<ClusterView, Failure> {
        self.poll_view(RESPONSE_GRACE_PERIOD, is_conclusive)
    }

    /// Returns the first view for which `is_done` holds, or the last one before the timeout.
    fn poll_view(
        &self,
        timeout: Duration,
        is_done: impl Fn(&ClusterView) -> bool,
    ) -> Result<ClusterView, Failure> {
        let start = Instant::now();
        loop {
            let view = self.view()?;
            if is_done(&view) || start.elapsed() >= timeout {
                return Ok(view);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Copies the changes that this host's etcd and the responding voters have. Returns whether one was read completely.
    pub(super) fn salvage(&self, view: &ClusterView, time_limit: Duration) -> Result<bool, Failure> {
        let layout = EtcdLayout::of_token(self.token.path());
        let responding = view.peers.iter().filter(|peer| peer.responds);
        let voters =
            responding.filter_map(|peer| Id::parse(peer.id.as_bytes())).map(|id| layout.voter_socket(id));
        let sockets: Vec<_> = std::iter::once(layout.client_socket()).chain(voters).collect();
        let complete = salvage_changes(self.token, self.config, &sockets, time_limit);
        Ok(complete.map_err(map_not_a_member_error)? > 0)
    }

    /// Makes a member refuse changes for a while, and returns whether this host then got all its earlier ones.
    pub(super) fn drain(&self, member: Id) -> bool {
        self.control.drain(member).unwrap_or(false)
    }

    /// If this member's etcd leads, asks it to hand over to another voter. That spares the others an election, during
    /// which writes stall. It is not an error if the member does not comply.
    pub(super) fn move_leadership_from(&self, view: &ClusterView, member: Id) {
        let report = view.host(member).and_then(HostView::current_report);
        let Some(leader) = report.filter(|report| report.etcd == EtcdState::Leader) else { return };
        let Some(successor) = view.live_voters().find(|voter| Some(voter.etcd_id) != leader.etcd_member)
        else {
            return;
        };
        let socket = EtcdLayout::of_token(self.token.path()).voter_socket(member);
        let handover =
            async { EtcdClient::connect_socket(&socket).await?.move_leader(successor.etcd_id).await };
        if let Ok(runtime) = build_runtime() {
            let _ = runtime.block_on(async { tokio::time::timeout(HANDOVER_TIMEOUT, handover).await });
        }
    }

    /// Tells all hosts that respond about the removals in this host's token.
    pub(super) fn announce_removals(&self) -> Result<(), Failure> {
        self.control.announce_removals().map_err(build_control_error)
    }

    /// Gives the remaining members an etcd without the removed one. `had_quorum` says whether etcd had a quorum when
    /// this host last caught up. Returns whether etcd had to be replaced.
    pub(super) fn restore_quorum_without(&self, removed: Id, had_quorum: bool) -> Result<bool, Failure> {
        let start = Instant::now();
        let mut last_majority = start;
        loop {
            let view = self.view()?;
            let step = plan_removal(&view, removed, had_quorum);
            let is_certain = view.etcd_members.is_some()
                && list_silent_hosts(&view, Some(removed)).is_empty()
                || last_majority.elapsed() >= RESPONSE_GRACE_PERIOD;
            match step {
                RemovalStep::WaitForEtcd if has_only_members(&view) => return Ok(false),
                RemovalStep::WaitForEtcd if start.elapsed() >= RECONFIGURATION_TIMEOUT => {
                    return Err(build_reconfiguration_error(&view));
                }
                RemovalStep::WaitForEtcd => last_majority = Instant::now(),
                RemovalStep::ReplaceEtcd if is_certain => return self.replace_etcd().map(|()| true),
                RemovalStep::AskOperator if is_certain => return Err(build_no_quorum_error(&view, removed)),
                RemovalStep::ReplaceEtcd | RemovalStep::AskOperator => {}
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Starts a new, empty etcd on this host, and waits until replication has begun to fill it.
    pub(super) fn replace_etcd(&self) -> Result<(), Failure> {
        self.control.found().map_err(build_control_error)?;
        let start = Instant::now();
        loop {
            let failure = match resync(self.token, self.config, &mut |_, _| {}) {
                Ok(_) => return Ok(()),
                Err(ResyncError::Postponed(_)) if start.elapsed() < RECONFIGURATION_TIMEOUT => continue,
                Err(ResyncError::Postponed(reason)) => reason,
                Err(ResyncError::Stop(stop)) => {
                    stop.log();
                    stop.to_string()
                }
            };
            return Err(Failure::new("A new etcd was started, but replication has not reached it.")
                .because(failure)
                .hint("read the service's log, and run `strongroom cluster status`."));
        }
    }

    /// Gives etcd a moment to promote the hosts that can become voters, and returns the view afterwards.
    pub(super) fn wait_for_voters(&self) -> Result<ClusterView, Failure> {
        self.poll_view(PROMOTION_TIMEOUT, |view| {
            let responding = view.hosts().filter(|host| host.is_working()).count();
            view.has_quorum && view.live_voters().count() >= voter_target(responding)
        })
    }

    /// Begins the epoch that excludes the removed member, and returns its number. Retries while etcd elects a leader.
    pub(super) fn begin_epoch(&self, access: Access<'_>, removed: Id) -> Result<u32, Failure> {
        let start = Instant::now();
        loop {
            match epochs::rotate_epoch(self.token, self.config, access, Some(removed)) {
                Err(ReplicationError::Etcd(_)) if start.elapsed() < RECONFIGURATION_TIMEOUT => {
                    std::thread::sleep(POLL_INTERVAL);
                }
                result => {
                    return result
                        .map_err(|stop| build_replication_error("The new epoch did not begin.", stop));
                }
            }
        }
    }
}

/// Returns whether etcd has a quorum, and lists no host that was removed.
fn has_only_members(view: &ClusterView) -> bool {
    let mut hosts = view.etcd_members.iter().flatten().filter_map(|member| member.host.as_ref());
    view.has_quorum && hosts.all(|id| view.hosts().any(|host| host.id == *id))
}

/// The removed host's connections are closed at once, so its vote cannot help to remove it.
fn plan_removal(view: &ClusterView, removed: Id, had_quorum: bool) -> RemovalStep {
    let remaining = view.hosts().filter(|host| host.is_working() && host.id != removed.to_string());
    let votes = remaining.filter(|host| view.voters().any(|voter| voter.host.as_ref() == Some(&host.id)));
    if 2 * votes.count() > view.voters().count() {
        RemovalStep::WaitForEtcd
    } else if had_quorum || list_silent_hosts(view, Some(removed)).is_empty() {
        RemovalStep::ReplaceEtcd
    } else {
        RemovalStep::AskOperator
    }
}

/// Refuses on a clone, which cannot complete a removal, because the other members ignore it.
pub(super) fn require_original(view: &ClusterView) -> Result<(), Failure> {
    // Without a responding member, the verdict is outdated: the original may be lost with the others.
    if view.is_copy && view.peers.iter().any(|peer| peer.responds) {
        return Err(Failure::new("Another process runs as this member; nothing was changed.").hint(
            "stop one of the two, or use another member. If this host has no copy, a compromised member may be claiming \
             so: remove it with `strongroom cluster remove NAME --no-drain`.",
        ));
    }
    Ok(())
}

/// Fails if the removal of this member could not be completed now.
pub(super) fn require_removable(view: &ClusterView, member: Id) -> Result<(), Failure> {
    match plan_removal(view, member, view.has_quorum) {
        RemovalStep::AskOperator => Err(build_no_quorum_error(view, member)),
        RemovalStep::WaitForEtcd | RemovalStep::ReplaceEtcd => Ok(()),
    }
}

/// Returns the other members that do not respond, sorted by name.
pub(super) fn list_silent_hosts(view: &ClusterView, except: Option<Id>) -> Vec<&HostView> {
    let except = except.map(|id| id.to_string());
    let mut silent: Vec<_> =
        view.peers.iter().filter(|peer| !peer.responds && except.as_ref() != Some(&peer.id)).collect();
    silent.sort_by_key(|host| &host.name);
    silent
}

/// Formats the `cluster recover` command that gives up the hosts that do not respond.
pub(super) fn format_recover_command(view: &ClusterView) -> String {
    let is_unique = |host: &HostView| view.hosts().filter(|other| other.name == host.name).count() == 1;
    let silent = list_silent_hosts(view, None).into_iter();
    let names: Vec<&str> = silent.map(|host| if is_unique(host) { &*host.name } else { &*host.id }).collect();
    match names.is_empty() {
        true => "`strongroom cluster recover`".into(),
        false => format!("`strongroom cluster recover --remove {}`", names.join(",")),
    }
}

/// Returns the advice to give up the hosts that do not respond, with its warning.
pub(super) fn advise_recovery(view: &ClusterView) -> String {
    format!(
        "Only if they are lost for good, run {}: hosts that are merely partitioned would continue as a second cluster.",
        format_recover_command(view)
    )
}

fn build_no_quorum_error(view: &ClusterView, removed: Id) -> Failure {
    let silent: Vec<&str> = list_silent_hosts(view, Some(removed)).iter().map(|host| &*host.name).collect();
    failure!("etcd has no quorum, and there is no response from {}.", silent.join(", "))
        .hint(hint!("start the hosts that are down. {recovery}", recovery = advise_recovery(view)))
}

fn build_reconfiguration_error(view: &ClusterView) -> Failure {
    let (state, option) =
        if view.has_quorum { ("still lists a removed host", " --force") } else { ("has no quorum", "") };
    failure!("etcd {state}.").hint(hint!(
        "`strongroom cluster status` shows each host's etcd. If it does not recover, run `strongroom cluster \
         recover{option}`.",
        option
    ))
}

pub fn build_control_error(error: ControlError) -> Failure {
    match error {
        ControlError::NotRunning => Failure::new("This host's service, which runs etcd, is not running.")
            .hint(Hint::from(START_SERVICE_ADVICE) + ", and repeat this command."),
        ControlError::Failed(reason) => Failure::new("This host's service did not complete a request.")
            .because(reason)
            .hint("read the service's log, and repeat this command."),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use strongroom_managed::control::EtcdMemberView;
    use strongroom_managed::report::HostReport;

    /// Builds a view with one letter for each host, beginning with this one: `v` is a voter and `l` a learner. A capital
    /// letter means that the host responds.
    pub(in crate::cluster) fn build_view(hosts: &str) -> ClusterView {
        let (mut views, mut members) = (Vec::new(), Vec::new());
        for (index, letter) in hosts.chars().enumerate() {
            let (id, etcd_id) = (Id([index as u8; 16]).to_string(), index as u64);
            let is_learner = letter.eq_ignore_ascii_case(&'l');
            members.push(EtcdMemberView { etcd_id, host: Some(id.clone()), is_learner });
            let etcd = if is_learner { EtcdState::Learner } else { EtcdState::Follower };
            let report = Some(HostReport { etcd, etcd_member: Some(etcd_id), ..<_>::default() });
            let (name, responds) = (format!("h{index}"), letter.is_uppercase());
            views.push(HostView { id, name, responds, report, ..<_>::default() });
        }
        let has_quorum = hosts.matches('V').count() > hosts.matches('v').count();
        let this_host = views.remove(0);
        ClusterView { this_host, peers: views, etcd_members: Some(members), has_quorum, ..<_>::default() }
    }

    #[test]
    fn own_vote_is_needed_unless_the_other_voters_are_enough() {
        for (hosts, has_leader, expected) in [
            ("VVV", true, false),
            ("VVV", false, true),
            ("vVV", true, true),
            ("LVV", true, true),
            ("LVVV", true, false),
            ("LVVVV", true, true),
            ("LVVVVV", false, false),
        ] {
            let mut view = build_view(hosts);
            view.this_host.report.as_mut().unwrap().has_leader = has_leader;
            assert_eq!(view.lacks_own_vote(), expected, "{hosts}");
            assert!(ClusterView { etcd_members: None, ..view }.lacks_own_vote());
        }
    }

    #[test]
    fn etcd_is_replaced_only_if_no_other_hosts_can_have_a_quorum() {
        use RemovalStep::*;
        // The second host is removed.
        let cases = [
            ("VVV", WaitForEtcd),
            ("VvV", WaitForEtcd),
            ("VL", WaitForEtcd),
            ("Vl", WaitForEtcd),
            ("VvVVv", WaitForEtcd),
            ("LV", ReplaceEtcd),
            ("Lv", ReplaceEtcd),
            ("VV", ReplaceEtcd),
            ("Vv", ReplaceEtcd),
            ("VVv", ReplaceEtcd),
            ("Vvv", AskOperator),
            ("VVvvv", AskOperator),
            ("VvvL", AskOperator),
        ];
        for (hosts, expected) in cases {
            let view = build_view(hosts);
            assert_eq!(plan_removal(&view, Id([1; 16]), view.has_quorum), expected, "{hosts}");
        }
    }
}
