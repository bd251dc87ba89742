//! A user's program: it needs to know nothing of this cluster but its environment.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::config::StoreSection;
use api::protocol::app::SECRET_VARIABLE;
use api::protocol::events::ModelFact;
use api::protocol::session::{ServeAssignment, TaskSecrets};
use api::resources::TaskResources;
use api::spec::command::{
    Apart, BUILD_MODULE, CommandAssignment, CommandSpec, ImageSpec, PythonSpec, RANK_HOST_VARIABLE,
    RANK_SOCKET_VARIABLE,
};
use api::{Rank, TaskId};
use python::Library;
use python::flow::MODULE as FLOW;
use store::Identity;

use super::machine::Machine;
use super::ranks::{self, Launcher};
use super::{Control, LAUNCHED, Offer, Program, Serving, mlflow, shell};
use crate::exec::{
    Added, Client, Container, ExecPlan, FOLDER_VARIABLE, HostCache, Image, Kept, Module, Mpi,
    Network, Notebook, OPT_ML, OptMl, OwnRegistry, PythonEnvironment, Start, StoredData,
    StoredModel, is_mpi, package_folder,
};
use crate::host::gpu_use::{has_driver, has_other_accelerators};
use crate::host::network::nccl_for_driver;
use crate::host::resources::{SLURM_CPUS, inherited_gpus};
use crate::output::metrics::{EventFolders, Patterns, Sources};
use crate::provenance::Inquiry;
use crate::tasks::app::App;
use crate::tasks::run_folder::{ENVIRONMENT, Layout, RunFolders, STORED};
use crate::tasks::surroundings::Surroundings;
use crate::tenant::jail::Jail;
use crate::tenant::{Tenancy, is_replaced, use_tunnel};
use crate::working::Working;

const ISOLATED_GPUS: &str = "warning: with network isolation, the GPUs of different processes exchange data through a slow \
    tunnel instead of NVLink, shared memory or InfiniBand; turn isolation off, or give one process all GPUs and let a launcher \
    such as torchrun start the others";

/// `replica`: its assignment as a replica, if it serves a model.
pub(super) fn program(
    task: &TaskId,
    mut assignment: CommandAssignment,
    replica: Option<&ServeAssignment>,
    tenancy: Option<&Arc<Tenancy>>,
    secrets: &TaskSecrets,
    shared: &Surroundings,
) -> Program {
    let folders = &shared.folders;
    let site = Site { task, replica, tenancy: tenancy.map(|it| &**it), shared };
    let given = assignment.spec.model.as_ref().map(|given| given.fact.clone());
    let model = replica.map(|replica| &replica.model).or(given.as_ref());
    let machine = machine(&assignment, replica, shared);
    let mut notes = machine.notes(&assignment.spec);
    let network = assignment
        .spec
        .network_isolation
        .then(|| Network { rank: assignment.rank.0, peers: assignment.peers.clone() });
    if let Some(network) = &network {
        assignment.peers = network.inner_peers();
        if machine.gpus > 0 && network.peers.len() > 1 && network.rank == 0 {
            notes.push(ISOLATED_GPUS.into());
        }
    }
    let only_cleans = tenancy.is_some_and(|it| it.only_cleans);
    if only_cleans {
        // With the paths of the user's shell, `rm` could be any program.
        assignment.spec.shell.clear();
    }
    let argv = ranks::argv(&assignment, &machine);
    let mut environment = shell::variables(&assignment.spec.shell, |name| std::env::var(name).ok());
    environment.extend(ranks::variables(task, &assignment, &machine));
    environment.extend(network.iter().flat_map(|it| it.variables(task.workload.as_str())));
    let offer = replica.is_none().then(|| site.offer(&assignment));
    let (is_spare, is_joining) = (assignment.spare, assignment.is_joining);
    let is_alone = assignment.local_world_size <= 1 && !is_joining;
    let is_only = is_alone && assignment.group_world_size <= 1;
    let is_first_on_host = assignment.local_rank == 0 && !is_joining;
    let CommandAssignment { spec, generation, rank, watch, apart, parent, outputs, .. } =
        assignment;
    let own = Some(TaskId { generation, rank, ..task.clone() });
    let identity = Identity { user: assignment.user, task: own, worker: String::new() };
    let run = replica.is_none().then_some((&identity, &secrets.tracking));
    let mlflow = mlflow::variables(run, &spec, shared);
    let launcher = Launcher::of(&argv);
    // SageMaker passes hyperparameters on as they are.
    let expands_arguments = spec.request.is_none() && replica.is_none();
    let (peers, gpus) = (assignment.peers, assignment.local_gpus);
    let layout =
        (spec.sagemaker && model.is_none()).then(|| folders.of_instance(task, &spec, is_joining));
    environment.extend(folders.environment(task, layout.as_ref()));
    let per_instance = ranks::mpi_processes(&spec, &machine);
    let mpi = (is_mpi(&spec.argv) && peers.len() > 1 || per_instance.is_some()).then(|| {
        let secret = secrets.mpi.reveal().to_owned();
        let folder = folders.folder(&task.workload).join("mpi");
        Mpi { rank: rank.0, peers: peers.clone(), secret, folder, per_instance }
    });
    // SageMaker's image classification trains with it.
    environment.insert("COHORT_PROGRAM".into(), shared.program.to_string_lossy().into_owned());
    // Python holds lines back if its output is no terminal.
    environment.insert("PYTHONUNBUFFERED".into(), "1".into());
    let own_folder = folders.changes(task).join("app");
    let client = tenancy.map(|it| it.client(own_folder.clone(), shared));
    if client.is_some() {
        environment.insert("COHORT_DIR".into(), own_folder.to_string_lossy().into_owned());
    }
    environment.extend(spec.environment.clone());
    environment.extend(shared.fences.settings.media_hosts_variable());
    if let Some(Offer { path, host, .. }) = &offer {
        environment.insert(RANK_SOCKET_VARIABLE.into(), path.to_string_lossy().into_owned());
        environment.insert(RANK_HOST_VARIABLE.into(), host.to_string());
    }
    let packages = package_folder();
    environment
        .extend(packages.iter().map(|it| (FOLDER_VARIABLE.into(), it.display().to_string())));
    let app = spec.app.then_some(App(own_folder));
    if let Some(app) = &app {
        app.describe(&spec.name, &identity.user, &mut environment);
    }
    let (folder, missing) = site.folder(&spec);
    let registry = shared.access.tunnel.as_ref().map(|tunnel| OwnRegistry {
        url: tunnel.url.clone(),
        key: format!("{}.{}", secrets.credential_id, secrets.credential.reveal()),
    });
    let secrets = site.secrets(&spec, secrets, client.as_ref());
    let working = apart.filter(|_| spec.source.is_none()).zip(folder.as_deref());
    let working =
        working.and_then(|(apart, folder)| site.working(folder, apart, parent.as_deref(), is_only));
    let working = working.map(|own| if is_joining { own.joining() } else { own });
    let stored = site.stored(&spec, parent.is_some(), outputs.as_deref());
    let mut events = EventFolders {
        claims: (!is_alone).then(|| folders.events(task).join("claims")),
        is_first_on_host,
        ..event_folders(task, &spec, folders, layout.as_ref(), folder.clone())
    };
    events.working.extend(working.as_ref().map(Working::copy));
    let metrics =
        Sources { patterns: Patterns::new(&spec.metrics), file: folders.metrics(task), events };
    let start = Start::of(&spec);
    let is_first = rank == Rank(0) && replica.is_none() && !is_joining;
    let prepared = is_first.then(|| folders.changes(task).join("prepared.json"));
    let project = tenancy.map(|it| it.reach.project.as_str());
    let inquiry = prepared
        .clone()
        .map(|file| Inquiry::of_command(&spec, folder.as_deref(), file, is_only, project));
    let repeats = spec.origin.repeats.as_ref().filter(|_| spec.python.is_some());
    let former_packages = repeats.and_then(|repeats| repeats.packages.clone());
    let is_kept = tenancy.is_some() || network.is_some();
    let serving = serving(&spec, folder.as_deref(), is_kept);
    let kept = serving
        .as_ref()
        .filter(|_| is_kept && replica.is_none())
        .and_then(|it| it.requirements.clone());
    let kept = kept.map(|requirements| Kept {
        requirements,
        to: folders.changes(task).join(ENVIRONMENT),
        cache: site.cache("environments"),
    });
    let has_own_packages = python::hub::is_module(spec.module());
    let module = spec.module().map(|name| site.module(name));
    let notebook = spec
        .notebook()
        .map(|_| Notebook { module: site.module(Notebook::MODULE), added: site.added() });
    let opt_ml = spec.sagemaker.then(|| {
        site.opt_ml(
            &spec,
            layout.as_ref(),
            &machine,
            folder.clone(),
            (rank, &peers),
            network.as_ref(),
        )
    });
    let notes = notes.into_iter().chain(spec.note).chain(missing);
    let note =
        notes.reduce(|all, one| format!("{all}; {one}")).map(|all| format!("cluster: {all}"));
    let python = spec.python.map(|PythonSpec { requirements, is_fresh }| PythonEnvironment {
        cache: site.cache("environments"),
        requirements,
        command: task.workload.to_string(),
        is_fresh,
    });
    let failure = opt_ml.as_ref().map(|opt_ml| opt_ml.folder.join("output/failure"));
    let (model, models) = (model.map(|model| site.model(model)), site.models());
    let added = (model.is_some() && !has_own_packages).then(|| site.added());
    let store = match spec.channels.is_empty() && model.is_none() && former_packages.is_none() {
        true => StoreSection::default(),
        false => Tenancy::store_for(site.tenancy, shared),
    };
    // The replica chooses between this image and the packages. A project must not use the worker's podman.
    let replaced = spec.environment.get(python::triton::REPLACED_VARIABLE);
    let replaced = replaced.filter(|_| replica.is_some() && tenancy.is_none()).map(|name| {
        ImageSpec { name: name.clone(), is_fresh: false, is_read_only: false, digest: None }
    });
    let container =
        spec.image.or(replaced).map(|ImageSpec { name, is_fresh, is_read_only, digest }| {
            Container {
                is_read_only,
                start,
                image: Image { cache: site.cache("images"), name, is_fresh, digest, registry },
                changes: folders.changes(task).join("image"),
                folders: [folders.folder(&task.workload)]
                    .into_iter()
                    .chain(python.as_ref().map(PythonEnvironment::pip_cache))
                    .chain(packages.filter(|_| python.is_some()))
                    .chain(working.iter().flat_map(Working::folders))
                    .collect(),
                environment: environment.clone(),
            }
        });
    let channels = spec.channels;
    let plan = ExecPlan {
        secrets,
        mlflow,
        argv,
        expands_arguments,
        channels,
        selections: spec.selections,
        store,
        python,
        module,
        added,
        notebook,
        opt_ml,
        model,
        container,
        mpi,
        replica: None,
        former_packages,
        prepared,
        setup_token: crate::setup::token().map(str::to_owned),
        site: Some(folders.changes(task).join("site")),
        needs_site: false,
        cache_size: shared.fences.settings.cache_size,
        package: (!only_cleans).then(|| site.cache("modules")),
        confinement: tenancy.map(|it| it.confinement(folder.clone(), shared)),
        environment: tenancy.map(|_| environment.clone()).unwrap_or_default(),
        client,
        kept,
        models,
        network,
        working: working.clone(),
        stored,
        fetched: None,
        label: None,
        note: None,
        is_standalone: false,
    };
    // After the plan, where it would replace the value of an image.
    if let Some((name, value)) = nccl_for_driver() {
        environment.entry(name.into()).or_insert(value);
    }
    Program {
        path: shared.program.clone(),
        arguments: vec!["exec".into()],
        // Cannot fail: all keys are texts.
        input: serde_json::to_vec(&plan).unwrap_or_default(),
        folder,
        working,
        source: spec.source,
        checkpoints: spec.checkpoints,
        layout,
        metrics: Some(metrics),
        watch,
        inquiry,
        note,
        failure,
        serving,
        app,
        tenancy: tenancy.cloned(),
        environment,
        // The processes of two launchers would select the same GPU.
        gpus: Some(gpus)
            .filter(|gpus| !gpus.is_empty() && launcher.is_none_or(|kind| kind == Launcher::Mpi)),
        // `mpirun` may start the processes of this worker from another one.
        needs_gpu: machine.gpus > 0
            && machine.has_driver
            && (launcher != Some(Launcher::Mpi) || rank == Rank(0)),
        control: Control::Signals,
        generation,
        rank,
        is_spare,
        offer,
    }
}

/// Where a task runs, and for which project.
struct Site<'a> {
    task: &'a TaskId,
    replica: Option<&'a ServeAssignment>,
    tenancy: Option<&'a Tenancy>,
    shared: &'a Surroundings,
}

impl Site<'_> {
    fn cache(&self, kind: &str) -> HostCache {
        let own = self.tenancy.and_then(|it| it.cache(kind));
        own.unwrap_or_else(|| self.shared.folders.cache(kind))
    }

    fn offer(&self, assignment: &CommandAssignment) -> Offer {
        let spec = &assignment.spec;
        let refusals = [
            (Launcher::of(&spec.argv).is_some(), LAUNCHED),
            (spec.network_isolation, "an isolated network cannot change its members"),
            (spec.app, "it is an app"),
        ];
        Offer {
            // The program sees this folder in an image, too, and as the user of its project.
            path: self.shared.folders.changes(self.task).join("socket"),
            host: self.shared.data.address,
            place: assignment.place(),
            restore: assignment.restore.clone(),
            is_joining: assignment.is_joining,
            is_understood: assignment.secret.is_some(),
            refusal: refusals.into_iter().find_map(|(applies, why)| applies.then_some(why)),
        }
    }

    fn jail(&self) -> Option<&Jail> {
        self.tenancy?.jail.as_ref()
    }

    fn module(&self, name: &str) -> Module {
        let (copies, environments) = (self.cache("modules"), self.cache("environments"));
        Module { name: name.to_owned(), copies, environments }
    }

    fn added(&self) -> Added {
        Added { cache: self.cache("added"), environments: self.cache("environments") }
    }

    /// The folder in which the command runs, or a note on why it cannot have the one that it asks for.
    fn folder(&self, spec: &CommandSpec) -> (Option<PathBuf>, Option<String>) {
        if spec.source.is_some() {
            return (Some(self.shared.folders.source(&self.task.workload)), None);
        }
        let why = match &spec.folder {
            Some(folder) if self.tenancy.is_some_and(|it| !it.has_folder(folder)) => {
                format!("{} is not a folder of the project", folder.display())
            }
            Some(folder) if !folder.is_dir() => {
                format!("{} does not exist on this host", folder.display())
            }
            folder => return (folder.clone(), None),
        };
        let instead = if self.jail().is_some() { "project's home" } else { "worker's" };
        (None, Some(format!("the folder {why}; the command runs in the {instead} folder")))
    }

    /// Its own view of the user's folder. A project's user cannot write to that, and needs none.
    fn working(
        &self,
        folder: &Path,
        apart: Apart,
        parent: Option<&str>,
        is_one_process: bool,
    ) -> Option<Working> {
        let runs = self.shared.folders.root();
        let cluster = runs.ancestors().nth(2)?;
        let (run, passed) = ((self.task, parent, apart), self.passed());
        self.jail().is_none().then(|| Working::new(folder, cluster, run, is_one_process, passed))
    }

    /// The folders of the cluster, which no overlay may cover.
    fn passed(&self) -> Vec<PathBuf> {
        let Surroundings { folders, scratch, .. } = self.shared;
        let (runs, caches) = (folders.root(), self.cache("environments").0);
        let own = [runs.parent(), Some(runs.as_path()), Some(scratch.as_path()), caches.parent()];
        own.into_iter()
            .chain([folders.stores.own().folder()])
            .flatten()
            .map(Path::to_owned)
            .collect()
    }

    /// The data that other runs read, too. `outputs`: where its pipeline keeps those of the steps.
    fn stored(
        &self,
        spec: &CommandSpec,
        has_parent: bool,
        outputs: Option<&str>,
    ) -> Option<StoredData> {
        // An instance of SageMaker has all its data for itself, and our own programs do not change theirs.
        if spec.sagemaker || spec.module().is_some() || spec.app || self.replica.is_some() {
            return None;
        }
        let store = self.shared.store.uri.trim_end_matches('/');
        let roots = ["pipelines", "jobs", "imported"].map(|name| format!("{store}/{name}"));
        let roots = roots.iter().map(String::as_str).chain(outputs);
        let roots: Vec<&str> = roots.filter_map(|root| root.strip_prefix("file://")).collect();
        let is_stored = |uri: &str| match uri.strip_prefix("file://") {
            Some(path) => roots.iter().any(|root| Path::new(path).starts_with(root)),
            None => has_parent,
        };
        let channels = spec.channels.iter().filter(|(_, uri)| is_stored(uri));
        let is_named = |root: &&&str| {
            let inside = format!("{root}/");
            has_parent
                && spec.argv.iter().chain(spec.environment.values()).any(|it| it.contains(&inside))
        };
        // The folder of the cluster or the user must stay writable, even if the outputs are in it.
        let own = self.shared.folders.root();
        let is_apart =
            |root: &PathBuf| !spec.folder.iter().chain([&own]).any(|it| it.starts_with(root));
        Some(StoredData {
            channels: channels.map(|(name, _)| name.clone()).collect(),
            named: roots.iter().filter(is_named).map(PathBuf::from).filter(is_apart).collect(),
            changes: self.shared.folders.changes(self.task).join(STORED),
        })
    }

    /// The secrets in plain text. The error is the name of one that cannot be opened.
    fn secrets(
        &self,
        spec: &CommandSpec,
        given: &TaskSecrets,
        client: Option<&Client>,
    ) -> Result<BTreeMap<String, String>, String> {
        let Self { tenancy, shared, .. } = *self;
        let mut secrets = BTreeMap::new();
        for (name, sealed) in
            spec.secrets.iter().filter(|it| tenancy.is_none() || !is_replaced(spec, it.0))
        {
            let value = given.variable(name, sealed).ok_or(name)?;
            secrets.insert(name.clone(), value.reveal().to_owned());
        }
        if spec.app {
            secrets.insert(SECRET_VARIABLE.to_owned(), given.app.reveal().to_owned());
        }
        if spec.module() == Some(BUILD_MODULE) {
            let project = tenancy.map_or("default", |it| it.reach.project.as_str());
            let url = shared.access.tunnel.as_ref().map_or("", |tunnel| &tunnel.url);
            secrets.extend(crate::exec::build::variables(
                &self.cache("builds").0.join(project),
                &shared.folders.changes(self.task),
                url,
                format!("{}.{}", given.credential_id, given.credential.reveal()),
            ));
        }
        match tenancy.zip(client) {
            Some((tenancy, client)) => tenancy.add_credentials(spec, client, shared, &mut secrets),
            None => use_tunnel(spec, shared, &mut secrets),
        }
        Ok(secrets)
    }

    /// What a program finds below `/opt/ml`. `code`: the folder in which it runs.
    fn opt_ml(
        &self,
        spec: &CommandSpec,
        layout: Option<&Layout>,
        machine: &Machine<'_>,
        code: Option<PathBuf>,
        (rank, peers): (Rank, &[SocketAddr]),
        network: Option<&Network>,
    ) -> OptMl {
        let changes = self.shared.folders.changes(self.task);
        OptMl {
            job: spec.name.to_string(),
            request: spec.request.clone().unwrap_or_default(),
            hyperparameters: spec.hyperparameters.clone(),
            processing: spec.processing.clone(),
            is_replica: self.replica.is_some() || spec.model.is_some(),
            folder: layout.map_or_else(|| changes.join("opt-ml"), |own| own.root.clone()),
            pipes: spec.pipes.clone(),
            sharded: spec.sharded.clone(),
            code,
            is_code_copied: spec.source.is_some(),
            changes: changes.join(OptMl::CHANGES),
            passed: self.passed(),
            instance_type: spec.instance.as_ref().map_or("local", |it| &it.name).to_owned(),
            rank: rank.0,
            addresses: peers.iter().map(SocketAddr::ip).collect(),
            interface: network.map(|network| network.interface().to_owned()),
            gpus: machine.gpus,
            cpus: machine.cpus(spec),
        }
    }

    fn model(&self, model: &ModelFact) -> StoredModel {
        let of_host = || self.shared.folders.cache("models");
        StoredModel {
            cache: self.jail().map_or_else(of_host, |jail| HostCache(jail.models())),
            key: model.key.clone(),
            sha256: model.sha256.clone(),
            is_built_in: model.program.is_none(),
        }
    }

    /// Where a confined replica finds its many models.
    fn models(&self) -> Option<PathBuf> {
        self.replica?.model.many.as_ref()?;
        Some(self.jail()?.many(self.task).join("models"))
    }
}

/// Where TensorBoard's event files are searched. `instance`: its own folders, if it has any. `working`: where it runs.
fn event_folders(
    task: &TaskId,
    spec: &CommandSpec,
    folders: &RunFolders,
    instance: Option<&Layout>,
    working: Option<PathBuf>,
) -> EventFolders {
    let mut found = EventFolders {
        own: vec![folders.tensorboard(task)],
        working: working.into_iter().collect(),
        is_working_private: spec.source.is_some(),
        locks: spec.source.is_none().then(|| folders.cache("folders").0),
        // Programs read SageMaker's final metrics by their position.
        are_results: spec.request.is_none(),
        ..EventFolders::default()
    };
    match instance {
        Some(own) => {
            found.own.extend([own.root.join("output"), own.checkpoints(), own.model()]);
            found.working.push(Path::new(OPT_ML).join("code"));
        }
        None => {
            let host = folders.of_host(task);
            found.of_command = vec![host.output(), host.checkpoints(), host.model()];
        }
    }
    found
}

/// What a process has of this host.
fn machine<'a>(
    assignment: &CommandAssignment,
    replica: Option<&ServeAssignment>,
    shared: &'a Surroundings,
) -> Machine<'a> {
    // Several workers may share the processors of a host, unless Slurm has given each its own.
    let own = assignment.peers.get(assignment.rank.0 as usize).map(SocketAddr::ip);
    let own = own.or(assignment.spare.then_some(shared.data.address));
    let ranks = assignment.peers.iter().filter(|peer| Some(peer.ip()) == own).count() as u32;
    // A spare is none of the peers. It replaces one of them, unless the command can still grow.
    let is_added = assignment.spare && assignment.world_size < assignment.spec.ranks.max();
    let here = match std::env::var_os(SLURM_CPUS) {
        Some(_) => assignment.local_world_size,
        None if is_added => (ranks + 1).max(assignment.local_world_size),
        None => ranks,
    };
    let host = &shared.resources;
    // A worker without GPUs of its own passes on those that it was given, for example by Slurm.
    let passed_on = if host.gpus.is_empty() { inherited_gpus() } else { 0 };
    // A coordinator of an earlier release does not send the number.
    let granted = match assignment.group_world_size {
        0 => assignment.spec.resources.gpus,
        _ => assignment.gpus,
    };
    Machine {
        host,
        processes: replica.map_or(here, |replica| replica.per_host),
        gpus: granted.max(passed_on),
        has_driver: has_driver(),
        has_others: has_other_accelerators() || host.gpus.is_empty() && has_driver(),
    }
}

/// How the model of a command is served: with the same packages. `folder`: where the command runs.
fn serving(spec: &CommandSpec, folder: Option<&Path>, is_kept: bool) -> Option<Serving> {
    // SageMaker's API describes this itself, and the program of an image may be anything.
    if spec.request.is_some() || spec.image.is_some() || spec.model.is_some() {
        return None;
    }
    let requirements = spec.python.as_ref().map(|python| &python.requirements);
    let name = requirements.and_then(|path| path.file_name());
    let python = name.map(|name| PythonSpec {
        requirements: Path::new(ENVIRONMENT).join(name),
        is_fresh: false,
    });
    // An algorithm and a flow write their own list.
    let has_own = Library::of_command(spec).is_some() || spec.module() == Some(FLOW);
    let own = PythonSpec { requirements: "requirements.txt".into(), is_fresh: false };
    let program = CommandSpec {
        python: python.or(has_own.then_some(own)),
        sagemaker: true,
        resources: TaskResources { gpus: spec.resources.gpus, ..TaskResources::default() },
        environment: spec.environment.clone(),
        shell: shell::for_serving(spec),
        ..CommandSpec::new(spec.name.clone(), Vec::new())
    };
    // As for rsync, `/./` marks the folder in which the command runs: local packages are relative to it.
    let requirements =
        requirements.map(|path| folder.unwrap_or(Path::new(".")).join(".").join(path));
    Some(Serving { program, requirements, is_kept })
}
