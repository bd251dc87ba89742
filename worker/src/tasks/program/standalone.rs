//! Builds a model's exec plans for `cluster serve` and `cluster predict`. The plans are the same as
//! a replica's, but no worker runs.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::config::{ClusterConfig, StoreSection};
use api::exec::{FetchedInputs, ModelPlans};
use api::protocol::data_plane::DataPlane;
use api::protocol::events::ModelArtifact;
use api::protocol::session::{ServeAssignment, TaskSecrets};
use api::resources::HostResources;
use api::{Generation, Name, Rank, Secret, TaskId};
use store::Store;
use tempfile::TempDir;

use super::replica;
use crate::error::WorkerError;
use crate::exec::container::force_remove_dir;
use crate::host::cgroup::ControlGroups;
use crate::host::health::LazyGpuTest;
use crate::host::resources::{self, ResourceSources};
use crate::host::usage::GpuMeter;
use crate::output::archive::OutputArchiver;
use crate::output::flight::DiagnosticsWriter;
use crate::output::spool::Spooler;
use crate::tasks::context::WorkerContext;
use crate::tasks::ledger::Ledger;
use crate::tasks::process::Spawner;
use crate::tasks::run_folder::RunFolders;

/// A private temporary folder that takes the place of a worker's folder, deleted on drop.
#[derive(Debug)]
pub struct StandaloneWorkspace(TempDir);

impl StandaloneWorkspace {
    /// Creates the workspace.
    ///
    /// # Errors
    /// Fails if the folder cannot be created.
    pub fn new() -> Result<Self, WorkerError> {
        let owner_only = Permissions::from_mode(0o700);
        let folder = tempfile::Builder::new().prefix("cohort-").permissions(owner_only).tempdir();
        let create_error =
            |source| WorkerError::io("create a folder in", std::env::temp_dir(), source);
        folder.map(Self).map_err(create_error)
    }

    /// Returns the folder where the caller can put a model's files.
    pub fn files_dir(&self) -> PathBuf {
        self.0.path().join("files")
    }

    /// Returns the `cluster exec` input for each of the model's containers. `binary` is the
    /// `cluster` executable, and `folders` maps model keys to their local files.
    ///
    /// # Errors
    /// Fails if the workspace folder cannot be used.
    pub async fn build_plans(
        &self,
        binary: PathBuf,
        (name, model): (Name, ModelArtifact),
        folders: &BTreeMap<String, PathBuf>,
        has_gpu: bool,
    ) -> Result<ModelPlans, WorkerError> {
        let context = standalone_context(self.0.path(), binary, name.clone()).await?;
        let task = TaskId { workload: name.clone(), generation: Generation(1), rank: Rank(0) };
        let serve = ServeAssignment {
            endpoint: name,
            generation: task.generation,
            model,
            listen: (Ipv4Addr::LOCALHOST, 0).into(),
            previous_replicas: Vec::new(),
            replaces_local_replica: false,
            gpus: has_gpu.into(),
            replicas_per_host: 1,
            transform_shard: None,
            queue_key: None,
            ignored_settings: Vec::new(),
            serving: Default::default(),
        };

        let Some(mut programs) =
            replica::build_programs(&task, &serve, None, &TaskSecrets::default(), &context)
        else {
            return Ok(ModelPlans::Chain(Vec::new()));
        };

        let plans = match &mut programs.exec {
            ModelPlans::Chain(plans) => plans.iter_mut().flatten().collect(),
            ModelPlans::Single(single_plan) => {
                single_plan.environment = programs.environment;
                vec![&mut **single_plan]
            }
        };
        for exec in plans {
            let folder = exec.model.as_ref().and_then(|model| folders.get(&model.key));
            exec.fetched_inputs =
                Some(FetchedInputs { model: folder.cloned(), ..FetchedInputs::default() });
            exec.is_standalone = true;
            exec.setup_token = None;
            if !has_gpu {
                exec.environment.insert("CUDA_VISIBLE_DEVICES".into(), String::new());
            }
        }

        Ok(programs.exec)
    }
}

impl Drop for StandaloneWorkspace {
    fn drop(&mut self) {
        // Errors are ignored, since the folder is temporary.
        let _ = force_remove_dir(self.0.path());
    }
}

/// Creates the context of a worker in `dir` that belongs to no cluster.
async fn standalone_context(
    dir: &Path,
    binary: PathBuf,
    name: Name,
) -> Result<WorkerContext, WorkerError> {
    let config = ClusterConfig::default();
    let store = Store::open(&config.store, &format!("file://{}", dir.join("store").display()))?;
    let thread_error = |source| WorkerError::io("start a thread for", dir, source);
    let spooler = Spooler::start(dir.join("logs"), 0).map_err(thread_error)?;

    Ok(WorkerContext {
        version: String::new(),
        resources: resources::detect(&ResourceSources::from_host(), None).await,
        lazy_gpu_test: LazyGpuTest::new(binary.clone(), HostResources::default()),
        binary_path: binary,
        control_groups: ControlGroups::open("standalone"),
        fences: Default::default(),
        stop_timeout: Duration::ZERO,
        suspension_timeout: Duration::ZERO,
        scratch_dir: dir.join("scratch"),
        data_plane: DataPlane::from_config(&config),
        store: StoreSection::default(),
        serve: config.serve,
        cluster_access: Default::default(),
        tracking_url: String::new(),
        tracking_secret: Secret::new(""),
        watched_tasks: Default::default(),
        fork_servers: Arc::default(),
        snapshots: Arc::default(),
        spawner: Spawner::start().map_err(thread_error)?,
        ledger: Arc::new(Ledger::new()),
        archive: OutputArchiver::start(
            store.clone(),
            dir.join("logs"),
            spooler.upload_ready.clone(),
        ),
        spooler,
        gpu_meter: GpuMeter::new(ResourceSources::from_host().nvidia_smi),
        diagnostics_writer: DiagnosticsWriter::new(store.clone()),
        folders: Arc::new(RunFolders::new(dir.join("runs"), store, name)),
    })
}
