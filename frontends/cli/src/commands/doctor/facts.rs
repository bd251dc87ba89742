//! The raw facts that `cluster doctor` gathers, before they are turned into findings. Errors are
//! stored as messages for the user.

use api::diagnosis::host::HostFacts;
use api::protocol::renewal::SecretState;
use api::records::WorkerView;
use client::ClusterStatus;
use coordinator_core::kinds::backup::BackupStatus;
use serde::Serialize;

/// Everything that was gathered about this host and the cluster.
#[derive(Debug, Default, Serialize)]
pub(super) struct DoctorFacts {
    /// Why the settings, the login or the token cannot be used.
    pub(super) settings_error: Option<String>,
    /// True if the token file does not exist yet. `cluster up` creates it.
    pub(super) lacks_token: bool,
    pub(super) scope: CheckScope,
    /// The host on which `cluster doctor` runs.
    #[serde(rename = "own")]
    pub(super) local_host: HostFacts,
    #[serde(rename = "contacts")]
    pub(super) coordinators: Vec<CoordinatorFacts>,
    /// `None` if no coordinator responded.
    pub(super) status: Option<ClusterStatus>,
    /// `None` if the leader did not respond.
    #[serde(rename = "team")]
    pub(super) cluster: Option<ClusterFacts>,
    /// The error, if there is a leader but querying it failed.
    #[serde(rename = "team_error")]
    pub(super) cluster_error: Option<String>,
}

/// How much of the cluster was examined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum CheckScope {
    /// Only this host, because no cluster is configured.
    #[default]
    NoCluster,
    /// Only this host, because its `cluster up` is not running.
    Stopped,
    /// Only this host, because of `--host-only`.
    Host,
    Cluster,
}

/// The result of contacting one coordinator address.
#[derive(Debug, Default, Serialize)]
pub(super) struct CoordinatorFacts {
    pub(super) address: String,
    /// True unless the address is a loopback address.
    pub(super) is_public: bool,
    /// The error, if the coordinator did not respond.
    pub(super) error: Option<String>,
    /// Whether `error` was caused by the credentials or a certificate.
    pub(super) is_denied: bool,
    /// The coordinator's node id, or 0 if it did not respond.
    pub(super) node: u64,
    /// How far the coordinator's clock is ahead of this host's. `None` if it did not report its
    /// time.
    #[serde(rename = "ahead_ms")]
    pub(super) clock_offset_ms: Option<i64>,
    /// The URL of the coordinator's HTTP port, if it has one.
    #[serde(rename = "http")]
    pub(super) http_url: Option<String>,
    pub(super) http_error: Option<String>,
    /// The hosts of the coordinator and its workers. Only reported to administrators.
    pub(super) hosts: Vec<HostFacts>,
    /// The buckets that are accessible although no project has claimed them. Only reported to
    /// administrators.
    pub(super) open_buckets: Vec<String>,
    /// Why `open_buckets` may be incomplete. Empty if it is complete.
    pub(super) buckets_error: String,
}

/// Cluster-wide facts from the leader.
#[derive(Debug, Default, Serialize)]
pub(super) struct ClusterFacts {
    pub(super) is_administrator: bool,
    /// Whether role-based access control is enabled.
    pub(super) are_roles_on: bool,
    pub(super) are_roles_strict: bool,
    /// The number of users.
    #[serde(rename = "users")]
    pub(super) user_count: usize,
    pub(super) workers: Vec<WorkerView>,
    /// `(name, is_stopped, status)` for each backup schedule. Only reported to administrators.
    pub(super) backups: Vec<(String, bool, BackupStatus)>,
    /// When `backups` was read.
    pub(super) now_ms: u64,
    /// `[cluster token states, signing key states]`, each indexed by the secret's number. Only
    /// reported to administrators.
    #[serde(rename = "renewed")]
    pub(super) rotation_states: [Vec<SecretState>; 2],
    /// The error, if the leader cannot read its tokens or signing keys.
    pub(super) keys_error: Option<String>,
}
