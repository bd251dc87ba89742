//! What all tasks of a worker share.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::Secret;
use api::config::{ServeSection, StoreSection};
use api::protocol::data_plane::DataPlane;
use api::resources::HostResources;

use crate::host::cgroup::ControlGroups;
use crate::host::health::FirstUse;
use crate::host::usage::GpuMeter;
use crate::output::archive::Archive;
use crate::output::flight::FlightKeeper;
use crate::output::spool::Spooler;
use crate::tasks::app::Access;
use crate::tasks::ledger::Ledger;
use crate::tasks::process::Spawner;
use crate::tasks::run_folder::RunFolders;
use crate::tasks::warm::Servers;
use crate::tenant::fences::Fences;
use crate::tracking::Watched;

pub(crate) struct Surroundings {
    pub(crate) program: PathBuf,
    /// That of the program.
    pub(crate) version: String,
    /// What this host offers.
    pub(crate) resources: HostResources,
    pub(crate) first_use: FirstUse,
    pub(crate) control_groups: ControlGroups,
    pub(crate) fences: Fences,
    /// Time between asking a task to stop and killing it.
    pub(crate) stop_timeout: Duration,
    /// Time after which a task whose process is suspended is killed; zero: never.
    pub(crate) stopped_timeout: Duration,
    /// Folder for data that ranks fetch.
    pub(crate) scratch: PathBuf,
    /// How ranks reach each other.
    pub(crate) data: DataPlane,
    pub(crate) store: StoreSection,
    pub(crate) serve: ServeSection,
    /// How apps reach the cluster.
    pub(crate) access: Access,
    /// Where programs find MLflow's API.
    pub(crate) tracking_url: String,
    /// Signs their credentials for it.
    pub(crate) tracking_secret: Secret,
    /// The tasks whose rules see what they log there.
    pub(crate) watched: Watched,
    pub(crate) spawner: Spawner,
    /// The processes from which Python programs are forked.
    pub(crate) warm: Arc<Servers>,
    pub(crate) ledger: Arc<Ledger>,
    pub(crate) spooler: Spooler,
    pub(crate) archive: Archive,
    pub(crate) gpu_meter: GpuMeter,
    pub(crate) flights: FlightKeeper,
    /// Where commands leave their results.
    pub(crate) folders: Arc<RunFolders>,
}
