//! The kernel features that a worker tries at its start, and which of them a program needs.

use serde::{Deserialize, Serialize};

use crate::spec::command::{BUILD_MODULE, CommandSpec};

/// Something that a host may forbid a worker to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Capability {
    /// Mounting in a private mount namespace, as root or inside a user namespace.
    Mounts,
    /// Mounting an overlay file system there.
    Overlays,
    /// Creating a user namespace, with the worker's privileges.
    UserNamespaces,
    /// Creating a network namespace.
    NetworkNamespaces,
    /// Opening `/dev/net/tun`.
    Tun,
    /// Mounting a FUSE file system.
    Fuse,
    /// Creating control groups that limit memory and CPU time.
    Cgroups,
    /// A capability of a later release, which no program of this release needs.
    #[serde(other)]
    Unknown,
}

impl Capability {
    /// Returns the action as a phrase that follows "cannot".
    pub const fn action(self) -> &'static str {
        match self {
            Self::Mounts => "mount file systems",
            Self::Overlays => "mount overlays",
            Self::UserNamespaces => "create user namespaces",
            Self::NetworkNamespaces => "create network namespaces",
            Self::Tun => "open /dev/net/tun",
            Self::Fuse => "mount FUSE file systems",
            Self::Cgroups => "create cgroups",
            Self::Unknown => "use a feature of a later release",
        }
    }
}

/// A set of capabilities, cheap enough to compare for every worker in every scheduling cycle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CapabilitySet(u16);

impl CapabilitySet {
    /// Returns whether the set has this capability.
    pub const fn contains(self, capability: Capability) -> bool {
        self.0 & (1 << capability as u16) != 0
    }

    /// Returns whether the sets have a capability in common.
    pub const fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

impl FromIterator<Capability> for CapabilitySet {
    fn from_iter<I: IntoIterator<Item = Capability>>(capabilities: I) -> Self {
        Self(capabilities.into_iter().fold(0, |bits, capability| bits | (1 << capability as u16)))
    }
}

/// A capability that a worker has tried, and that its host refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingCapability {
    /// The capability whose check failed.
    pub capability: Capability,
    /// The error of the attempt.
    pub error: String,
    /// Instructions for enabling the capability on that host.
    pub remedy: String,
}

/// A feature that has no fallback on a host without certain capabilities. Features with a fallback,
/// such as streamed channels, a training job's `/opt/ml` and resource limits, run on any worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Requirement {
    /// The feature, as a noun phrase.
    pub feature: &'static str,
    /// The required capabilities. [`Capability::UserNamespaces`] applies only while roles are on,
    /// because the program then does not have the worker's privileges.
    pub capabilities: &'static [Capability],
}

impl Requirement {
    /// Running in a container image.
    pub const IMAGE: Self =
        Self { feature: "an image", capabilities: &[Capability::Mounts, Capability::Overlays] };
    /// A processing job, whose inputs and outputs have fixed paths under `/opt/ml`.
    pub const PROCESSING: Self =
        Self { feature: "a processing job", capabilities: &[Capability::Mounts] };
    /// Building an image.
    pub const BUILD: Self = Self {
        feature: "an image build",
        capabilities: &[Capability::Mounts, Capability::UserNamespaces],
    };
    /// Network isolation.
    pub const NETWORK_ISOLATION: Self = Self {
        feature: "network isolation",
        capabilities: &[Capability::NetworkNamespaces, Capability::UserNamespaces],
    };
    /// The tunnel between the processes of an isolated command.
    pub const ISOLATED_PEERS: Self = Self {
        feature: "network isolation of several processes",
        capabilities: &[Capability::Tun],
    };

    /// Returns the requirements of a program.
    pub fn of(program: &CommandSpec) -> impl Iterator<Item = Self> + use<> {
        let has_isolated_peers = program.network_isolation && program.ranks.max() > 1;
        let requirements = [
            program.image.is_some().then_some(Self::IMAGE),
            program.processing.is_some().then_some(Self::PROCESSING),
            (program.module() == Some(BUILD_MODULE)).then_some(Self::BUILD),
            program.network_isolation.then_some(Self::NETWORK_ISOLATION),
            has_isolated_peers.then_some(Self::ISOLATED_PEERS),
        ];
        requirements.into_iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capability_of_a_later_release_is_readable() {
        let text = r#"{"capability":"time-travel","error":"no","remedy":"wait","since":2}"#;
        let missing: MissingCapability = serde_json::from_str(text).expect("readable");

        assert_eq!(missing.capability, Capability::Unknown);
    }
}
