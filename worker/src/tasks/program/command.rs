//! Builds the exec plan and environment for a user's command. The user's program needs no
//! Cohort-specific code, since it gets everything through its environment.
//!
//! The *exec plan* tells the launcher, `cluster exec`, how to prepare and start the program. A
//! *spare* is a standby process that can replace a lost rank.

mod context;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::config::StoreSection;
use api::exec::{AddedPackages, ChannelServerAddress, StreamingSettings};
use api::protocol::session::{ServeAssignment, TaskSecrets};
use api::random::random_hex;
use api::resources::TaskResources;
use api::spec::command::{
    ADDED_PACKAGES_VARIABLE, CommandAssignment, CommandSpec, FEATURES_MODULE, ImageSpec,
    PythonSpec, RANK_HOST_VARIABLE, RANK_SOCKET_VARIABLE,
};
use api::spec::data_engine::NODE_VARIABLE;
use api::{Rank, TaskId};
use python::LibraryAlgorithm;
use python::flow::MODULE as FLOW;
use serde_json::json;
use store::TrackingIdentity;

use self::context::{CommandContext, PeerGroup};
use super::machine::HostShare;
use super::ranks::{self, Launcher};
use super::{ControlChannel, RankOffer, ServingSetup, TaskProgram, engine, mlflow, shell};
use crate::exec::{
    ClusterRegistryAccess, Container, ExecPlan, Image, IsolatedNetwork, MpiGroup, NotebookRunner,
    OPT_ML, PACKAGE_FOLDER_VARIABLE, PythonEnvironment, RequirementsToKeep, StartMode, is_mpi,
    package_folder,
};
use crate::host::gpu_use::{has_driver, has_other_accelerators};
use crate::host::network::nccl_driver_workaround;
use crate::host::resources::{SLURM_CPUS, inherited_gpu_count};
use crate::output::metrics::{EventFolders, MetricPatterns, MetricSources};
use crate::provenance::ProvenanceCollector;
use crate::tasks::app::AppFolder;
use crate::tasks::context::WorkerContext;
use crate::tasks::run_folder::{ENVIRONMENT_DIR, FolderLayout, RunFolders};
use crate::tasks::warm::StandbyRole;
use crate::tenant::TaskTenancy;
use crate::working::WorkingFolder;

const ISOLATED_GPUS_WARNING: &str = "warning: with network isolation, the GPUs of different processes exchange data through a slow \
    tunnel instead of NVLink, shared memory or InfiniBand; turn isolation off, or give one process all GPUs and let a launcher \
    such as torchrun start the others";

/// Builds the program for a command. `replica` is set if the command serves a model.
pub(super) fn build_program(
    task: &TaskId,
    mut assignment: CommandAssignment,
    replica: Option<&ServeAssignment>,
    tenancy: Option<&Arc<TaskTenancy>>,
    secrets: &TaskSecrets,
    context: &WorkerContext,
) -> TaskProgram {
    let folders = &context.folders;
    let command_context =
        CommandContext { task, replica, tenancy: tenancy.map(|it| &**it), context };
    let input_model =
        assignment.spec.model.as_ref().map(|input_model| input_model.artifact.clone());
    let model = replica.map(|replica| &replica.model).or(input_model.as_ref());
    let machine = host_share(&assignment, replica, context);
    let mut notes = machine.shortfall_notes(&assignment.spec);

    if !assignment.spare {
        let uploaded_step = assignment.restore.as_ref().map(|it| it.step).unwrap_or_default();
        let warning = context.snapshots.take_resume_warning(&task.workload, uploaded_step);
        // In the first generation, the snapshot was that of a deleted command with the same name.
        notes.extend(warning.filter(|_| assignment.generation.0 > 1));
    }

    let network = assignment
        .spec
        .network_isolation
        .then(|| IsolatedNetwork { rank: assignment.rank.0, peers: assignment.peers.clone() });
    if let Some(network) = &network {
        assignment.peers = network.private_addresses();
        if machine.gpus > 0 && network.peers.len() > 1 && network.rank == 0 {
            notes.push(ISOLATED_GPUS_WARNING.into());
        }
    }

    let is_cleanup_task = tenancy.is_some_and(|it| it.is_cleanup_only);
    if is_cleanup_task {
        // A cleanup task runs `rm`. Drop the user's `PATH`, which could resolve that name to any
        // binary.
        assignment.spec.shell.clear();
    }

    let argv = ranks::build_argv(&assignment, &machine);
    let mut environment =
        shell::merge_variables(&assignment.spec.shell, |name| std::env::var(name).ok());
    environment.extend(ranks::rank_variables(task, &assignment, &machine));
    let engine_node = engine::describe_node(task, &assignment, &machine, context);
    environment.extend(engine_node.map(|it| (NODE_VARIABLE.to_owned(), json!(it).to_string())));
    environment.extend(network.iter().flat_map(|it| it.variables(task.workload.as_str())));

    let offer = replica.is_none().then(|| command_context.rank_offer(&assignment));
    let is_spare = assignment.spare;
    let standby_role = standby_role(&assignment);
    let is_joining = assignment.is_joining;
    let is_alone_on_host = assignment.local_world_size <= 1 && !is_joining;
    let is_only_process = is_alone_on_host && assignment.group_world_size <= 1;
    let is_first_on_host = assignment.local_rank == 0 && !is_joining;
    let CommandAssignment {
        spec,
        generation,
        rank,
        watch,
        folder_isolation: isolation,
        parent,
        outputs,
        ..
    } = assignment;

    let current_task = Some(TaskId { generation, rank, ..task.clone() });
    let identity =
        TrackingIdentity { user: assignment.user, task: current_task, worker: String::new() };
    let tracking_run = replica.is_none().then_some((&identity, &secrets.tracking));
    let mlflow = mlflow::mlflow_variables(tracking_run, &spec, context);

    let launcher = Launcher::detect(&argv);
    // Do not expand variables for a SageMaker API request, because SageMaker passes hyperparameters
    // verbatim.
    let expands_arguments = spec.request.is_none() && replica.is_none();
    let peers = assignment.peers;
    let gpus = assignment.local_gpus;
    let layout = (spec.sagemaker && model.is_none())
        .then(|| folders.instance_layout_for(task, &spec, is_joining));
    environment.extend(folders.environment(task, layout.as_ref()));

    let mpi_processes_per_instance = ranks::mpi_processes(&spec, &machine);
    let mpi = (is_mpi(&spec.argv) && peers.len() > 1 || mpi_processes_per_instance.is_some()).then(
        || {
            let secret = secrets.mpi.reveal().to_owned();
            let folder = folders.folder(&task.workload).join("mpi");
            MpiGroup {
                rank: rank.0,
                peers: peers.clone(),
                secret,
                folder,
                slots_per_instance: mpi_processes_per_instance,
            }
        },
    );

    // The SageMaker image classification algorithm trains with the `cluster` binary.
    environment.insert("COHORT_PROGRAM".into(), context.binary_path.to_string_lossy().into_owned());
    // Python buffers its output when it is not writing to a terminal.
    environment.insert("PYTHONUNBUFFERED".into(), "1".into());

    let mut streamed_channels = spec.streamed_channels.clone();
    if LibraryAlgorithm::from_command(&spec).is_some_and(|it| it.partitions_tables) {
        streamed_channels.extend(spec.channels.keys().filter(|name| *name != "model").cloned());

        let spool_dir = folders.changes_dir(task).join("spool");
        environment.insert("COHORT_SPOOL_DIR".into(), spool_dir.to_string_lossy().into_owned());
    }

    // A query opens only the files of the hours that it needs.
    if spec.module() == Some(FEATURES_MODULE) {
        let histories = spec.channels.keys().filter(|name| name.starts_with("group"));
        streamed_channels.extend(histories.cloned());
    }

    let app_folder = folders.changes_dir(task).join("app");
    let client = tenancy.map(|it| it.client_config(app_folder.clone(), context));
    if client.is_some() {
        environment.insert("COHORT_DIR".into(), app_folder.to_string_lossy().into_owned());
    }

    environment.extend(spec.environment.clone());
    // Decrypt the variables that the leader has sealed, because requirements can refer to them.
    for (name, ciphertext) in &spec.secrets {
        if spec.environment.get(name).is_some_and(|value| value.ends_with(ciphertext.as_str()))
            && let Some(value) = secrets.variable(name, ciphertext)
        {
            environment.insert(name.clone(), value.reveal().to_owned());
        }
    }
    environment.extend(context.fences.settings.media_hosts_variable());
    if let Some(RankOffer { socket_path: path, host, .. }) = &offer {
        environment.insert(RANK_SOCKET_VARIABLE.into(), path.to_string_lossy().into_owned());
        environment.insert(RANK_HOST_VARIABLE.into(), host.to_string());
    }
    let package_dir = package_folder();
    environment.extend(
        package_dir.iter().map(|it| (PACKAGE_FOLDER_VARIABLE.into(), it.display().to_string())),
    );

    let app = AppFolder { path: app_folder, is_engine_ui: spec.engine.is_some() };
    let app = (spec.serves_pages() && rank == Rank(0)).then_some(app);
    if let Some(app) = &app {
        app.add_variables(&spec.name, &identity.user, &mut environment);
    }

    let (folder, folder_warning) = command_context.folder(&spec);
    let registry = context.cluster_access.tunnel.as_ref().map(|tunnel| ClusterRegistryAccess {
        url: tunnel.url.clone(),
        key: format!("{}.{}", secrets.credential_id, secrets.credential.reveal()),
    });
    let secrets = command_context.secrets(&spec, secrets, client.as_ref());

    let private_workdir = isolation.filter(|_| spec.source.is_none()).zip(folder.as_deref());
    let private_workdir = private_workdir.and_then(|(isolation, folder)| {
        command_context.private_workdir(folder, isolation, parent.as_deref(), is_only_process)
    });
    let private_workdir = private_workdir
        .map(|workdir| if is_joining { workdir.for_joining_process() } else { workdir });
    let stored_data = command_context.stored_data(&spec, parent.is_some(), outputs.as_deref());
    let saves_rerun_changes = stored_data.as_ref().is_some_and(|it| it.rerun.is_some());

    let mut events = EventFolders {
        claims_dir: (!is_alone_on_host).then(|| folders.events_dir(task).join("claims")),
        is_first_on_host,
        ..event_folders(task, &spec, folders, layout.as_ref(), folder.clone())
    };
    events.working_dirs.extend(private_workdir.as_ref().map(WorkingFolder::copy_dir));
    let metrics = MetricSources {
        patterns: MetricPatterns::new(&spec.metrics),
        file: folders.metrics_file(task),
        events,
    };

    let start_mode = StartMode::from_spec(&spec);
    let is_first = rank == Rank(0) && replica.is_none() && !is_joining;
    let setup_file = is_first.then(|| folders.changes_dir(task).join("prepared.json"));
    let project = tenancy.map(|it| it.access_scope.project.as_str());
    let provenance = setup_file.clone().map(|file| {
        ProvenanceCollector::for_command(&spec, folder.as_deref(), file, is_only_process, project)
    });
    let original_run = spec.origin.repeats.as_ref().filter(|_| spec.python.is_some());
    let original_packages = original_run.and_then(|original_run| original_run.packages.clone());

    let is_bundled_by_exec = tenancy.is_some() || network.is_some();
    let serving = serving_setup(&spec, folder.as_deref(), is_bundled_by_exec);
    let bundled_requirements = serving
        .as_ref()
        .filter(|_| is_bundled_by_exec && replica.is_none())
        .and_then(|it| it.requirements.clone());
    let bundle = bundled_requirements.map(|requirements| RequirementsToKeep {
        requirements,
        destination: folders.changes_dir(task).join(ENVIRONMENT_DIR),
        cache: command_context.cache("environments"),
    });

    let has_own_packages = python::hub::is_hub_module(spec.module());
    let module = spec.module().map(|name| command_context.module(name));
    let added_modules = Vec::from_iter(spec.added_modules().into_iter().map(str::to_owned));
    let added_packages = (!added_modules.is_empty()).then(|| AddedPackages {
        modules: added_modules,
        installer: command_context.extra_packages(),
    });
    let notebook = spec.notebook().map(|_| NotebookRunner {
        module: command_context.module(NotebookRunner::MODULE),
        extra_packages: command_context.extra_packages(),
    });
    let opt_ml = spec.sagemaker.then(|| {
        command_context.opt_ml(
            &spec,
            layout.as_ref(),
            &machine,
            folder.clone(),
            PeerGroup { rank, peers: &peers, network: network.as_ref() },
        )
    });

    let notes = notes.into_iter().chain(spec.note).chain(folder_warning);
    let note = notes
        .reduce(|joined, next_note| format!("{joined}; {next_note}"))
        .map(|joined| format!("cluster: {joined}"));

    let python =
        spec.python.map(|PythonSpec { requirements, force_reinstall }| PythonEnvironment {
            cache: command_context.cache("environments"),
            requirements,
            command: task.workload.to_string(),
            is_fresh: force_reinstall,
        });
    let failure_file = opt_ml.as_ref().map(|opt_ml| opt_ml.folder.join("output/failure"));

    let model = model.map(|model| command_context.model(model));
    let models_dir = command_context.multi_model_dir();
    let extra_packages =
        (model.is_some() && !has_own_packages).then(|| command_context.extra_packages());
    let store = match spec.channels.is_empty() && model.is_none() && original_packages.is_none() {
        true => StoreSection::default(),
        false => TaskTenancy::store_config_for(command_context.tenancy, context),
    };

    // The Triton image that Python packages can replace. The replica decides which to use. Tasks of
    // a project get no such image, because they must not use the worker's podman.
    let replaced_image = spec.environment.get(python::triton::REPLACED_IMAGE_VARIABLE);
    let replaced_image =
        replaced_image.filter(|_| replica.is_some() && tenancy.is_none()).map(|name| ImageSpec {
            name: name.clone(),
            always_pull: false,
            is_read_only: false,
            digest: None,
        });
    let container = spec.image.or(replaced_image).map(
        |ImageSpec { name, always_pull, is_read_only, digest }| Container {
            is_read_only,
            start_mode,
            image: Image {
                cache: command_context.cache("images"),
                name,
                should_refresh: always_pull,
                digest,
                registry,
            },
            overlay_folder: folders.overlays_dir(task).join("image"),
            folders: [folders.folder(&task.workload)]
                .into_iter()
                .chain(folders.local_folder(&task.workload))
                .chain(python.as_ref().map(PythonEnvironment::pip_cache))
                .chain(package_dir.filter(|_| python.is_some()))
                .chain(private_workdir.iter().flat_map(WorkingFolder::container_mounts))
                .collect(),
            environment: environment.clone(),
        },
    );

    let may_stream = !streamed_channels.is_empty() || !spec.pipes.is_empty();
    let channel_server =
        (may_stream && replica.is_none()).then(new_channel_server_address).flatten();

    let channels = spec.channels;
    let plan = ExecPlan {
        secrets,
        mlflow,
        argv,
        expands_arguments,
        channels,
        selections: spec.selections,
        streaming: StreamingSettings {
            channels: streamed_channels,
            changes_dir: folders.overlays_dir(task).join("streams"),
            server: channel_server.clone(),
        },
        store,
        python,
        module,
        extra_packages,
        added_packages,
        has_engine: spec.engine.is_some(),
        notebook,
        opt_ml,
        model,
        container,
        mpi,
        replica: None,
        previous_packages: original_packages,
        prepared_file: setup_file,
        setup_token: crate::setup::token().map(str::to_owned),
        site_dir: Some(folders.changes_dir(task).join("site")),
        needs_site: false,
        cache_size: context.fences.settings.cache_size,
        package: (!is_cleanup_task).then(|| command_context.cache("modules")),
        confinement: tenancy.map(|it| it.confinement(folder.clone(), context)),
        environment: tenancy.map(|_| environment.clone()).unwrap_or_default(),
        client,
        saved_requirements: bundle,
        models: models_dir,
        network,
        working_overlay: private_workdir.clone(),
        protected_data: stored_data,
        fetched_inputs: None,
        mount_access: None,
        label: None,
        note: None,
        is_standalone: false,
    };

    // Added after building the plan, so that it does not override a value set by the image.
    if let Some((name, value)) = nccl_driver_workaround() {
        environment.entry(name.into()).or_insert(value);
    }

    TaskProgram {
        path: context.binary_path.clone(),
        arguments: vec!["exec".into()],
        // Cannot fail, because all map keys are strings.
        input: serde_json::to_vec(&plan).unwrap_or_default(),
        folder,
        private_workdir,
        saves_rerun_changes,
        source: spec.source,
        checkpoints: spec.checkpoints,
        layout,
        metrics: Some(metrics),
        watch,
        provenance,
        note,
        failure_file,
        channel_server,
        serving,
        app,
        tenancy: tenancy.cloned(),
        environment,
        // Expose all of the command's local GPUs, except under torchrun or accelerate. The children
        // of two such launchers would select the same GPU.
        gpus: Some(gpus)
            .filter(|gpus| !gpus.is_empty() && launcher.is_none_or(|kind| kind == Launcher::Mpi)),
        // Under `mpirun`, only watch rank 0 for GPU use, because the other ranks' processes may be
        // started from a different task.
        needs_gpu: machine.gpus > 0
            && standby_role != StandbyRole::Standby
            && machine.has_driver
            && (launcher != Some(Launcher::Mpi) || rank == Rank(0)),
        control: ControlChannel::Signals,
        generation,
        rank,
        is_spare,
        standby_role,
        rank_offer: offer,
    }
}

fn standby_role(assignment: &CommandAssignment) -> StandbyRole {
    if assignment.is_standby {
        StandbyRole::Standby
    } else if assignment.has_spares && assignment.rank == Rank(0) {
        StandbyRole::Publisher
    } else {
        StandbyRole::None
    }
}

/// Returns where to search for TensorBoard event files. `instance` is set if the process has its
/// own folders.
fn event_folders(
    task: &TaskId,
    spec: &CommandSpec,
    folders: &RunFolders,
    instance: Option<&FolderLayout>,
    working_dir: Option<PathBuf>,
) -> EventFolders {
    let mut event_dirs = EventFolders {
        task_dirs: vec![folders.tensorboard_dir(task)],
        working_dirs: working_dir.into_iter().collect(),
        has_private_working_dirs: spec.source.is_some(),
        locks_dir: spec.source.is_none().then(|| folders.cache("folders").0),
        // Clients read SageMaker's final metrics by position, so TensorBoard scalars must not be
        // added to them.
        reports_last_values: spec.request.is_none(),
        ..EventFolders::default()
    };

    match instance {
        Some(layout) => {
            event_dirs.task_dirs.extend([
                layout.root.join("output"),
                layout.checkpoints(),
                layout.model(),
            ]);
            event_dirs.working_dirs.push(Path::new(OPT_ML).join("code"));
        }
        None => {
            let host = folders.host_layout_for(task);
            event_dirs.command_dirs = vec![host.output(), host.checkpoints(), host.model()];
        }
    }
    event_dirs
}

/// Returns the process's share of this host.
fn host_share<'a>(
    assignment: &CommandAssignment,
    replica: Option<&ServeAssignment>,
    context: &'a WorkerContext,
) -> HostShare<'a> {
    // Several workers may share a host's CPUs, unless Slurm has allocated CPUs to each.
    let host_ip = assignment.peers.get(assignment.rank.0 as usize).map(SocketAddr::ip);
    let host_ip = host_ip.or(assignment.spare.then_some(context.data_plane.address));
    let ranks_on_host =
        assignment.peers.iter().filter(|peer| Some(peer.ip()) == host_ip).count() as u32;
    // A spare is not among the peers. It will replace one, unless the command can still grow.
    let adds_process = assignment.spare && assignment.world_size < assignment.spec.ranks.max();
    let processes_on_host = match std::env::var_os(SLURM_CPUS) {
        Some(_) => assignment.local_world_size,
        None if adds_process => (ranks_on_host + 1).max(assignment.local_world_size),
        None => ranks_on_host,
    };

    let host = &context.resources;
    // A worker without GPUs of its own passes on those that it was given, for example by Slurm.
    let inherited_count = if host.gpus.is_empty() { inherited_gpu_count() } else { 0 };

    HostShare {
        host,
        processes: replica.map_or(processes_on_host, |replica| replica.replicas_per_host),
        gpus: assignment.gpus.max(inherited_count),
        has_driver: has_driver(),
        has_other_accelerators: has_other_accelerators() || host.gpus.is_empty() && has_driver(),
    }
}

/// Returns how to serve a command's model with the same packages. `folder` is the command's working
/// directory.
fn serving_setup(
    spec: &CommandSpec,
    folder: Option<&Path>,
    is_bundled_by_exec: bool,
) -> Option<ServingSetup> {
    // SageMaker API requests specify serving themselves, and there is no way to know how to serve a
    // custom image's model.
    if spec.request.is_some() || spec.image.is_some() || spec.model.is_some() {
        return None;
    }

    let requirements = spec.python.as_ref().map(|python| &python.requirements);
    let name = requirements.and_then(|path| path.file_name());
    let python = name.map(|name| PythonSpec {
        requirements: Path::new(ENVIRONMENT_DIR).join(name),
        force_reinstall: false,
    });

    // Built-in algorithms and data preparation flows write their own requirements file.
    let writes_requirements =
        LibraryAlgorithm::from_command(spec).is_some() || spec.module() == Some(FLOW);
    let generated_requirements =
        PythonSpec { requirements: "requirements.txt".into(), force_reinstall: false };
    // The model needs neither the clients of the command's data sources nor its engine.
    let mut environment = spec.environment.clone();
    environment.remove(ADDED_PACKAGES_VARIABLE);

    let program = CommandSpec {
        python: python.or(writes_requirements.then_some(generated_requirements)),
        sagemaker: true,
        resources: TaskResources { gpus: spec.resources.gpus, ..TaskResources::default() },
        environment,
        shell: shell::for_serving(spec),
        ..CommandSpec::new(spec.name.clone(), Vec::new())
    };

    // As for rsync, `/./` marks the folder in which the command runs: local packages are relative to it.
    let requirements =
        requirements.map(|path| folder.unwrap_or(Path::new(".")).join(".").join(path));
    Some(ServingSetup { program, requirements, is_bundled_by_exec })
}

fn new_channel_server_address() -> Option<ChannelServerAddress> {
    let socket_name = format!("cohort-channels-{}", random_hex::<16>().ok()?);
    Some(ChannelServerAddress { socket_name, secret: random_hex::<32>().ok()? })
}
