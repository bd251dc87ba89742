//! The programs of a model for `cluster serve` and `cluster predict`. They get the same plan as in a replica, but no worker runs.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::config::{ClusterConfig, StoreSection};
use api::exec::{Fetched, ModelPlans};
use api::protocol::data_plane::DataPlane;
use api::protocol::events::ModelFact;
use api::protocol::session::{ServeAssignment, TaskSecrets};
use api::resources::HostResources;
use api::{Generation, Name, Rank, Secret, TaskId};
use store::Store;
use tempfile::TempDir;

use super::replica;
use crate::error::WorkerError;
use crate::exec::container::delete_changes;
use crate::host::cgroup::ControlGroups;
use crate::host::health::FirstUse;
use crate::host::resources::{self, Sources};
use crate::host::usage::GpuMeter;
use crate::output::archive::Archive;
use crate::output::flight::FlightKeeper;
use crate::output::spool::Spooler;
use crate::tasks::ledger::Ledger;
use crate::tasks::process::Spawner;
use crate::tasks::run_folder::RunFolders;
use crate::tasks::surroundings::Surroundings;

/// A private folder that stands for that of a worker. It is deleted when this is dropped.
#[derive(Debug)]
pub struct Standalone(TempDir);

impl Standalone {
    /// # Errors
    /// If the folder cannot be created.
    pub fn new() -> Result<Self, WorkerError> {
        let private = Permissions::from_mode(0o700);
        let folder = tempfile::Builder::new().prefix("cohort-").permissions(private).tempdir();
        let failed = |source| WorkerError::io("create a folder in", std::env::temp_dir(), source);
        folder.map(Self).map_err(failed)
    }

    /// Where the caller can put the files of a model.
    pub fn files(&self) -> PathBuf {
        self.0.path().join("files")
    }

    /// What `cluster exec` reads, or a list of that for several containers. `program`: this one. `folders`: the files of the
    /// model and of its containers, by their keys.
    ///
    /// # Errors
    /// If the folder cannot be used.
    pub async fn plan(
        &self,
        program: PathBuf,
        (name, model): (Name, ModelFact),
        folders: &BTreeMap<String, PathBuf>,
        has_gpu: bool,
    ) -> Result<ModelPlans, WorkerError> {
        let shared = surroundings(self.0.path(), program, name.clone()).await?;
        let task = TaskId { workload: name.clone(), generation: Generation(1), rank: Rank(0) };
        let serve = ServeAssignment {
            endpoint: name,
            generation: task.generation,
            model,
            listen: (Ipv4Addr::LOCALHOST, 0).into(),
            former: Vec::new(),
            gpus: has_gpu.into(),
            per_host: 1,
            share: None,
            queue: None,
            serving: Default::default(),
        };
        let Some(mut programs) =
            replica::programs(&task, &serve, None, &TaskSecrets::default(), &shared)
        else {
            return Ok(ModelPlans::Chain(Vec::new()));
        };
        let all = match &mut programs.exec {
            ModelPlans::Chain(all) => all.iter_mut().flatten().collect(),
            ModelPlans::Single(only) => {
                only.environment = programs.environment;
                vec![&mut **only]
            }
        };
        for exec in all {
            let folder = exec.model.as_ref().and_then(|model| folders.get(&model.key));
            exec.fetched =
                Some(Fetched { channels: BTreeMap::new(), model: folder.cloned(), former: None });
            exec.is_standalone = true;
            exec.setup_token = None;
            if !has_gpu {
                exec.environment.insert("CUDA_VISIBLE_DEVICES".into(), String::new());
            }
        }
        Ok(programs.exec)
    }
}

impl Drop for Standalone {
    fn drop(&mut self) {
        // It is only a temporary folder.
        let _ = delete_changes(self.0.path());
    }
}

/// Those of a worker in `dir` that knows no cluster.
async fn surroundings(
    dir: &Path,
    program: PathBuf,
    name: Name,
) -> Result<Surroundings, WorkerError> {
    let config = ClusterConfig::default();
    let store = Store::open(&config.store, &format!("file://{}", dir.join("store").display()))?;
    let thread = |source| WorkerError::io("start a thread for", dir, source);
    let spooler = Spooler::start(dir.join("logs"), 0).map_err(thread)?;
    Ok(Surroundings {
        version: String::new(),
        resources: resources::detect(&Sources::of_host(), None).await,
        first_use: FirstUse::new(program.clone(), HostResources::default()),
        program,
        control_groups: ControlGroups::open("standalone"),
        fences: Default::default(),
        stop_timeout: Duration::ZERO,
        stopped_timeout: Duration::ZERO,
        scratch: dir.join("scratch"),
        data: DataPlane::of(&config),
        store: StoreSection::default(),
        serve: config.serve,
        access: Default::default(),
        tracking_url: String::new(),
        tracking_secret: Secret::new(""),
        watched: Default::default(),
        warm: Arc::default(),
        spawner: Spawner::start().map_err(thread)?,
        ledger: Arc::new(Ledger::new()),
        archive: Archive::start(store.clone(), dir.join("logs"), spooler.grown.clone()),
        spooler,
        gpu_meter: GpuMeter::new(Sources::of_host().nvidia_smi),
        flights: FlightKeeper::new(store.clone()),
        folders: Arc::new(RunFolders::new(dir.join("runs"), store, name)),
    })
}
