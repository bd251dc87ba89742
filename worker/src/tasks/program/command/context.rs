//! Resolves the parts of a command's setup that depend on its host and project: caches, folders,
//! secrets and `/opt/ml`. A *jail* is a project's sandbox.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use api::protocol::app::SECRET_VARIABLE;
use api::protocol::events::ModelArtifact;
use api::protocol::session::{ServeAssignment, TaskSecrets};
use api::spec::command::{
    BUILD_MODULE, CommandAssignment, CommandSpec, FOLLOW_MODULE, FolderIsolation,
};
use api::{Rank, TaskId};

use crate::exec::{
    BuiltinModule, ClientConfig, ExtraPackages, HostCache, IsolatedNetwork, OptMlSpec,
    RerunFolders, StoredData, StoredModel,
};
use crate::tasks::context::WorkerContext;
use crate::tasks::program::machine::HostShare;
use crate::tasks::program::ranks::Launcher;
use crate::tasks::program::{RankOffer, STARTED_BY_LAUNCHER, engine};
use crate::tasks::run_folder::{FolderLayout, STORED_DATA_DIR};
use crate::tenant::jail::Jail;
use crate::tenant::{TaskTenancy, is_replaced_by_task_credentials, redirect_endpoint_to_tunnel};
use crate::working::WorkingFolder;

/// A process's rank, and how it reaches the other ranks.
pub(super) struct PeerGroup<'a> {
    pub(super) rank: Rank,
    pub(super) peers: &'a [SocketAddr],
    pub(super) network: Option<&'a IsolatedNetwork>,
}

/// Where a task runs, and for which project.
pub(super) struct CommandContext<'a> {
    pub(super) task: &'a TaskId,
    pub(super) replica: Option<&'a ServeAssignment>,
    pub(super) tenancy: Option<&'a TaskTenancy>,
    pub(super) context: &'a WorkerContext,
}

impl CommandContext<'_> {
    pub(super) fn cache(&self, kind: &str) -> HostCache {
        let project_cache = self.tenancy.and_then(|it| it.cache(kind));
        project_cache.unwrap_or_else(|| self.context.folders.cache(kind))
    }

    pub(super) fn rank_offer(&self, assignment: &CommandAssignment) -> RankOffer {
        let spec = &assignment.spec;
        let rejections = [
            (Launcher::detect(&spec.argv).is_some(), STARTED_BY_LAUNCHER),
            (spec.network_isolation, "the members of an isolated network cannot change"),
            (spec.app, "it is an app"),
            (spec.engine.is_some(), "it runs on an engine"),
        ];

        RankOffer {
            // This folder is also accessible in a container and to a project's user.
            socket_path: self.context.folders.changes_dir(self.task).join("socket"),
            host: self.context.data_plane.address,
            initial_placement: assignment.rank_placement(),
            restore: assignment.restore.clone(),
            is_joining: assignment.is_joining,
            rejection_reason: rejections
                .into_iter()
                .find_map(|(applies, reason)| applies.then_some(reason)),
        }
    }

    fn jail(&self) -> Option<&Jail> {
        self.tenancy?.jail.as_ref()
    }

    pub(super) fn module(&self, name: &str) -> BuiltinModule {
        let package_cache = self.cache("modules");
        let environment_cache = self.cache("environments");
        let interpreter = BuiltinModule::configured_interpreter(name);
        BuiltinModule { name: name.to_owned(), package_cache, environment_cache, interpreter }
    }

    pub(super) fn extra_packages(&self) -> ExtraPackages {
        ExtraPackages { cache: self.cache("added"), environments: self.cache("environments") }
    }

    /// Returns the command's working directory, or a warning if the requested one is unavailable.
    pub(super) fn folder(&self, spec: &CommandSpec) -> (Option<PathBuf>, Option<String>) {
        if spec.source.is_some() {
            return (Some(self.context.folders.source_dir(&self.task.workload)), None);
        }

        let reason = match &spec.folder {
            Some(folder) if self.tenancy.is_some_and(|it| !it.allows_folder(folder)) => {
                format!("{} is not a folder of the project", folder.display())
            }
            Some(folder) if !folder.is_dir() => {
                format!("{} does not exist on this host", folder.display())
            }
            folder => return (folder.clone(), None),
        };

        let fallback = if self.jail().is_some() { "project's home" } else { "worker's" };
        (None, Some(format!("the folder {reason}; the command runs in the {fallback} folder")))
    }

    /// Returns a private view of the user's folder. A jailed process cannot write to that folder
    /// anyway, so it gets `None`.
    pub(super) fn private_workdir(
        &self,
        folder: &Path,
        isolation: FolderIsolation,
        parent: Option<&str>,
        is_only_process: bool,
    ) -> Option<WorkingFolder> {
        let runs_dir = self.context.folders.root();
        let cluster_dir = runs_dir.ancestors().nth(2)?;
        let passthrough_dirs = self.passthrough_dirs();
        self.jail().is_none().then(|| {
            WorkingFolder::new(
                folder,
                cluster_dir,
                self.task,
                parent,
                isolation,
                is_only_process,
                passthrough_dirs,
            )
        })
    }

    /// Returns the cluster's folders, which must not be overlaid.
    fn passthrough_dirs(&self) -> Vec<PathBuf> {
        let WorkerContext { folders, scratch_dir: scratch, .. } = self.context;
        let runs_dir = folders.root();
        let caches = self.cache("environments").0;
        let worker_dirs =
            [runs_dir.parent(), Some(runs_dir.as_path()), Some(scratch.as_path()), caches.parent()];
        worker_dirs
            .into_iter()
            .chain([folders.stores.worker_store().folder(), folders.overlay_root()])
            .flatten()
            .map(Path::to_owned)
            .collect()
    }

    /// Returns the folders of a rerun that works in a copy of its code.
    fn rerun_folders(&self, spec: &CommandSpec) -> Option<RerunFolders> {
        if spec.origin.repeats.is_none() || spec.source.is_none() {
            return None;
        }

        let folders = &self.context.folders;
        let mut passthrough_dirs = self.passthrough_dirs();
        // The program's own clients find the cluster through its folder.
        passthrough_dirs.extend(folders.root().ancestors().nth(2).map(Path::to_owned));
        let user_folder = spec.folder.clone()?;
        let words = spec.argv.iter().skip(1).chain(spec.environment.values());
        Some(RerunFolders {
            is_folder_named: RerunFolders::is_named_in(&user_folder, words),
            uses_code_snapshot: spec.origin.uses_code_snapshot(),
            user_folder,
            source_dir: folders.source_dir(&self.task.workload),
            changes_dir: folders.overlays_dir(self.task).join(RerunFolders::CHANGES_DIR),
            passthrough_dirs,
            is_jailed: self.jail().is_some(),
        })
    }

    /// Returns the data shared with other runs. `outputs` is where the pipeline stores its step
    /// outputs.
    pub(super) fn stored_data(
        &self,
        spec: &CommandSpec,
        has_parent: bool,
        outputs: Option<&str>,
    ) -> Option<StoredData> {
        // Built-in modules never modify their data.
        if spec.module().is_some() || spec.app || self.replica.is_some() {
            return None;
        }

        let changes_dir = self.context.folders.overlays_dir(self.task).join(STORED_DATA_DIR);
        let rerun = self.rerun_folders(spec);
        // A SageMaker instance already has private data.
        if spec.sagemaker {
            let (channels, referenced_dirs) = Default::default();
            let has_rerun = rerun.is_some();
            return has_rerun.then_some(StoredData {
                channels,
                referenced_dirs,
                changes_dir,
                rerun,
            });
        }

        let store = self.context.store.uri.trim_end_matches('/');
        let roots = ["pipelines", "jobs", "imported"].map(|name| format!("{store}/{name}"));
        let roots = roots.iter().map(String::as_str).chain(outputs);
        let roots: Vec<&str> = roots.filter_map(|root| root.strip_prefix("file://")).collect();
        let is_stored = |uri: &str| match uri.strip_prefix("file://") {
            Some(path) => roots.iter().any(|root| Path::new(path).starts_with(root)),
            None => has_parent,
        };

        let channels = spec.channels.iter().filter(|(_, uri)| is_stored(uri));
        let is_referenced = |root: &&&str| {
            let root_prefix = format!("{root}/");
            has_parent
                && spec
                    .argv
                    .iter()
                    .chain(spec.environment.values())
                    .any(|it| it.contains(&root_prefix))
        };
        // The cluster's and the user's folders must stay writable, so roots that contain them are
        // skipped.
        let runs_dir = self.context.folders.root();
        let can_overlay =
            |root: &PathBuf| !spec.folder.iter().chain([&runs_dir]).any(|it| it.starts_with(root));

        Some(StoredData {
            channels: channels.map(|(name, _)| name.clone()).collect(),
            referenced_dirs: roots
                .iter()
                .filter(is_referenced)
                .map(PathBuf::from)
                .filter(can_overlay)
                .collect(),
            changes_dir,
            rerun,
        })
    }

    /// Decrypts the secrets. The error is the name of a secret that cannot be decrypted.
    pub(super) fn secrets(
        &self,
        spec: &CommandSpec,
        task_secrets: &TaskSecrets,
        client: Option<&ClientConfig>,
    ) -> Result<BTreeMap<String, String>, String> {
        let Self { tenancy, context, .. } = *self;
        let mut secrets = BTreeMap::new();
        for (name, encrypted) in spec
            .secrets
            .iter()
            .filter(|it| tenancy.is_none() || !is_replaced_by_task_credentials(spec, it.0))
        {
            let value = task_secrets.variable(name, encrypted).ok_or(name)?;
            secrets.insert(name.clone(), value.reveal().to_owned());
        }

        if spec.serves_pages() {
            secrets.insert(SECRET_VARIABLE.to_owned(), task_secrets.app.reveal().to_owned());
        }

        // The AWS variables may be the user's, for Kinesis, so the cluster gets its own.
        if spec.module() == Some(FOLLOW_MODULE)
            && let Some(tunnel) = &context.cluster_access.tunnel
        {
            let key =
                format!("{}.{}", task_secrets.credential_id, task_secrets.credential.reveal());
            secrets.insert("COHORT_FEATURES_URL".to_owned(), tunnel.url.clone());
            secrets.insert("COHORT_FEATURES_KEY".to_owned(), key);
        }

        if spec.module() == Some(BUILD_MODULE) {
            let project = tenancy.map_or("default", |it| it.access_scope.project.as_str());
            let url = context.cluster_access.tunnel.as_ref().map_or("", |tunnel| &tunnel.url);
            secrets.extend(crate::exec::build::variables(
                &self.cache("builds").0.join(project),
                &context.folders.changes_dir(self.task),
                url,
                format!("{}.{}", task_secrets.credential_id, task_secrets.credential.reveal()),
            ));
        }

        match tenancy.zip(client) {
            Some((tenancy, client)) => tenancy.add_credentials(spec, client, context, &mut secrets),
            None => redirect_endpoint_to_tunnel(spec, context, &mut secrets),
        }
        if spec.engine.is_some() {
            engine::add_secrets(spec, task_secrets, context, &mut secrets);
        }
        Ok(secrets)
    }

    /// Describes the process's `/opt/ml`. `code_dir` is its working directory.
    pub(super) fn opt_ml(
        &self,
        spec: &CommandSpec,
        layout: Option<&FolderLayout>,
        machine: &HostShare<'_>,
        code_dir: Option<PathBuf>,
        peer_group: PeerGroup<'_>,
    ) -> OptMlSpec {
        let PeerGroup { rank, peers, network } = peer_group;
        let changes = self.context.folders.changes_dir(self.task);
        OptMlSpec {
            job_name: spec.name.to_string(),
            request: spec.request.clone().unwrap_or_default(),
            hyperparameters: spec.hyperparameters.clone(),
            processing: spec.processing.clone(),
            is_replica: self.replica.is_some() || spec.model.is_some(),
            folder: layout.map_or_else(|| changes.join("opt-ml"), |layout| layout.root.clone()),
            pipe_channels: spec.pipes.clone(),
            sharded_channels: spec.sharded_channels.clone(),
            shuffle_seeds: spec.shuffle_seeds.clone(),
            code_dir,
            is_code_copied: spec.source.is_some(),
            changes_dir: self.context.folders.overlays_dir(self.task).join(OptMlSpec::CHANGES_DIR),
            passthrough_dirs: self.passthrough_dirs(),
            instance_type: spec.instance.as_ref().map_or("local", |it| &it.name).to_owned(),
            rank: rank.0,
            addresses: peers.iter().map(SocketAddr::ip).collect(),
            interface: network.map(|network| network.interface().to_owned()),
            gpus: machine.gpus,
            cpus: machine.cpus(spec),
        }
    }

    pub(super) fn model(&self, model: &ModelArtifact) -> StoredModel {
        let host_cache = || self.context.folders.cache("models");
        StoredModel {
            cache: self.jail().map_or_else(host_cache, |jail| HostCache(jail.models_dir())),
            key: model.key.clone(),
            sha256: model.sha256.clone(),
            is_built_in: model.program.is_none() || model.needs_conversion(),
            conversion_cache: model.needs_conversion().then(|| self.cache("models")),
        }
    }

    /// Returns the model folder of a sandboxed multi-model replica.
    pub(super) fn multi_model_dir(&self) -> Option<PathBuf> {
        self.replica?.model.multi_model_uri.as_ref()?;
        Some(self.jail()?.task_temp_dir(self.task).join("models"))
    }
}
