//! Configuration and services shared by all tasks on a worker.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::Secret;
use api::config::{ServeSection, StoreSection};
use api::protocol::data_plane::DataPlane;
use api::resources::HostResources;

use crate::host::cgroup::ControlGroups;
use crate::host::health::LazyGpuTest;
use crate::host::usage::GpuMeter;
use crate::output::archive::OutputArchiver;
use crate::output::flight::DiagnosticsWriter;
use crate::output::spool::Spooler;
use crate::tasks::app::ClusterAccess;
use crate::tasks::ledger::Ledger;
use crate::tasks::process::Spawner;
use crate::tasks::run_folder::RunFolders;
use crate::tasks::warm::ForkServers;
use crate::tenant::fences::ProjectFences;
use crate::tracking::WatchedTasks;

pub(crate) struct WorkerContext {
    pub(crate) binary_path: PathBuf,
    /// The version of the binary.
    pub(crate) version: String,
    /// The resources that this host offers.
    pub(crate) resources: HostResources,
    pub(crate) lazy_gpu_test: LazyGpuTest,
    pub(crate) control_groups: ControlGroups,
    /// The restrictions that isolate each project's processes.
    pub(crate) fences: ProjectFences,
    /// Time between asking a task to stop and killing it.
    pub(crate) stop_timeout: Duration,
    /// How long a task's process may stay suspended before it is killed. Zero disables the limit.
    pub(crate) suspension_timeout: Duration,
    /// Folder for data that ranks fetch.
    pub(crate) scratch_dir: PathBuf,
    /// How ranks reach each other.
    pub(crate) data_plane: DataPlane,
    pub(crate) store: StoreSection,
    pub(crate) serve: ServeSection,
    /// How users' programs reach the cluster.
    pub(crate) cluster_access: ClusterAccess,
    /// The URL of the MLflow API for user programs.
    pub(crate) tracking_url: String,
    /// Signs the programs' credentials for the MLflow API.
    pub(crate) tracking_secret: Secret,
    /// The tasks whose MLflow metrics are checked against rules, such as for overfitting.
    pub(crate) watched_tasks: WatchedTasks,
    pub(crate) spawner: Spawner,
    /// The processes from which Python programs are forked.
    pub(crate) fork_servers: Arc<ForkServers>,
    /// The checkpoints that this worker holds in memory.
    pub(crate) snapshots: Arc<crate::snapshots::Snapshots>,
    pub(crate) ledger: Arc<Ledger>,
    pub(crate) spooler: Spooler,
    pub(crate) archive: OutputArchiver,
    pub(crate) gpu_meter: GpuMeter,
    pub(crate) diagnostics_writer: DiagnosticsWriter,
    /// The folders to which commands write their results.
    pub(crate) folders: Arc<RunFolders>,
}
