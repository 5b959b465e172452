//! The versions of etcd, and which of them can run together or on the same data.

use super::Result;
use crate::report::HostReport;
use std::fmt;
use strongroom_base::failure::{Failure, failure};
use strongroom_base::hint::{Hint, hint};

/// The minor versions of etcd 3 that the tests have run. Learners need 3.4.
const SUPPORTED_MINOR_VERSIONS: std::ops::RangeInclusive<u16> = 4..=5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EtcdVersion {
    major: u16,
    minor: u16,
    patch: u16,
}

impl EtcdVersion {
    /// Parses a version such as `3.5.16`. Ignores a suffix such as `-rc.1`.
    pub fn parse(text: &str) -> Option<EtcdVersion> {
        let mut numbers = text.split(['-', '+']).next()?.split('.').map(|number| number.parse().ok());
        let (major, minor, patch) = (numbers.next()??, numbers.next()??, numbers.next()??);
        numbers.next().is_none().then_some(EtcdVersion { major, minor, patch })
    }

    pub(super) fn check_supported(self) -> Result<()> {
        if self.major == 3 && SUPPORTED_MINOR_VERSIONS.contains(&self.minor) {
            return Ok(());
        }
        let (oldest, newest) = SUPPORTED_MINOR_VERSIONS.into_inner();
        let message = format!("etcd {self} is not supported: Strongroom runs etcd 3.{oldest} to 3.{newest}.");
        Err(Failure::new(message).hint(super::program::INSTALL_ADVICE))
    }

    /// Checks that this version can become a member of a cluster whose oldest member has the version `cluster`.
    pub fn check_can_join(self, cluster: EtcdVersion) -> Result<()> {
        if self.is_same_or_next_minor(cluster) {
            return Ok(());
        }
        Err(failure!("etcd {self} cannot join a cluster that runs etcd {cluster}.")
            .hint(cluster.install_advice()))
    }

    /// Checks that this version can start on data that the version `previous` has written.
    pub(super) fn check_can_replace(self, previous: EtcdVersion) -> Result<()> {
        if self.is_same_or_next_minor(previous) {
            return Ok(());
        }
        let reason = if self < previous { "cannot be downgraded" } else { "cannot skip a minor version" };
        Err(failure!("etcd {self} is not started on the data of {previous}: etcd {reason}.")
            .hint(previous.install_advice()))
    }

    fn is_same_or_next_minor(self, other: EtcdVersion) -> bool {
        self.major == other.major && matches!(self.minor.checked_sub(other.minor), Some(0 | 1))
    }

    fn install_advice(self) -> Hint {
        hint!("Install etcd {major}.{minor} on this host.", major = self.major, minor = self.minor)
    }
}

impl fmt::Display for EtcdVersion {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// Returns the oldest version among the hosts whose etcd responds. That is the version at which the cluster operates.
pub fn cluster_version<'a>(reports: impl IntoIterator<Item = &'a HostReport>) -> Option<EtcdVersion> {
    let running = reports.into_iter().filter(|report| super::plan::is_responding(report.etcd));
    running.filter_map(|report| EtcdVersion::parse(&report.etcd_version)).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::EtcdState;
    use proptest::prelude::*;

    fn version(text: &str) -> EtcdVersion {
        EtcdVersion::parse(text).unwrap()
    }

    #[test]
    fn only_etcd_3_4_and_3_5_are_supported() {
        let verdicts =
            ["3.3.27", "3.4.23", "3.5.16", "3.6.0"].map(|text| version(text).check_supported().is_ok());
        assert_eq!(verdicts, [false, true, true, false]);
    }

    #[test]
    fn only_the_same_or_the_next_minor_version_follows() {
        for (old, new, is_allowed) in [
            ("3.4.23", "3.4.1", true),
            ("3.4.23", "3.5.0-rc.1", true),
            ("3.4.23", "3.6.0", false),
            ("3.5.0", "3.4.40", false),
            ("3.5.0", "4.5.0", false),
        ] {
            assert_eq!(version(new).check_can_join(version(old)).is_ok(), is_allowed, "{old} to {new}");
            assert_eq!(version(new).check_can_replace(version(old)).is_ok(), is_allowed, "{old} to {new}");
        }
    }

    #[test]
    fn cluster_has_the_version_of_its_oldest_running_member() {
        let report =
            |etcd, version: &str| HostReport { etcd, etcd_version: version.into(), ..<_>::default() };
        let reports = [
            report(EtcdState::Absent, "3.3.1"),
            report(EtcdState::Leader, "3.5.16"),
            report(EtcdState::Learner, "3.4.23"),
        ];
        assert_eq!(cluster_version(&reports), Some(version("3.4.23")));
        assert_eq!(cluster_version(&reports[..1]), None);
    }

    proptest! {
        #[test]
        fn parsed_version_survives_a_round_trip(text in "([0-9]{0,6}\\.){0,3}[0-9]{0,3}(-\\PC{0,4})?") {
            if let Some(parsed) = EtcdVersion::parse(&text) {
                prop_assert_eq!(EtcdVersion::parse(&parsed.to_string()), Some(parsed));
            }
        }
    }
}
