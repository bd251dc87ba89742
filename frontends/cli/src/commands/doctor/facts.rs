//! What the doctor has found out, before it is judged. Errors are messages for the user.

use api::diagnosis::host::HostFacts;
use api::protocol::renewal::State;
use api::records::WorkerView;
use client::ClusterStatus;
use coordinator_core::kinds::backup::BackupStatus;
use serde::Serialize;

/// All of it.
#[derive(Debug, Default, Serialize)]
pub(super) struct Facts {
    /// Why the settings, the login or the token cannot be used.
    pub(super) settings_error: Option<String>,
    /// Whether the token's file is yet to be created, which `cluster up` does.
    pub(super) lacks_token: bool,
    pub(super) scope: Scope,
    /// This host.
    pub(super) own: HostFacts,
    pub(super) contacts: Vec<Contact>,
    /// Absent: no coordinator has answered.
    pub(super) status: Option<ClusterStatus>,
    /// Absent: the leader has not answered.
    pub(super) team: Option<Team>,
    /// Why it has not, although there is one.
    pub(super) team_error: Option<String>,
}

/// How much was looked at.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Scope {
    /// This host, because no cluster is known.
    #[default]
    NoCluster,
    /// This host, because its `cluster up` does not run.
    Stopped,
    /// This host, as the user has asked.
    Host,
    Cluster,
}

/// One address of a coordinator.
#[derive(Debug, Default, Serialize)]
pub(super) struct Contact {
    pub(super) address: String,
    /// Whether it is no loopback address.
    pub(super) is_public: bool,
    /// Why it has not answered.
    pub(super) error: Option<String>,
    /// Whether that is because of the credentials or a certificate.
    pub(super) is_denied: bool,
    /// 0: it has not answered.
    pub(super) node: u64,
    /// How far its clock is ahead of this host's; absent: it does not tell.
    pub(super) ahead_ms: Option<i64>,
    /// The URL of its HTTP port; absent: it has none.
    pub(super) http: Option<String>,
    pub(super) http_error: Option<String>,
    /// Its own host, and those of its workers. Only administrators get them.
    pub(super) hosts: Vec<HostFacts>,
    /// The same for the buckets that are open without a claim.
    pub(super) open_buckets: Vec<String>,
    /// Why some may be missing; empty: none is.
    pub(super) buckets_error: String,
}

/// What the leader knows.
#[derive(Debug, Default, Serialize)]
pub(super) struct Team {
    pub(super) is_administrator: bool,
    pub(super) are_roles_on: bool,
    pub(super) are_roles_strict: bool,
    /// The number of users.
    pub(super) users: usize,
    pub(super) workers: Vec<WorkerView>,
    /// The backup schedules: the name of each, whether it is stopped, and its status. Only administrators get them.
    pub(super) backups: Vec<(String, bool, BackupStatus)>,
    /// When they were read.
    pub(super) now_ms: u64,
    /// The states of the tokens and of the signing keys, by their numbers. Only administrators get them.
    pub(super) renewed: [Vec<State>; 2],
    /// Why the leader cannot read them.
    pub(super) keys_error: Option<String>,
}
