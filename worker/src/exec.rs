//! Implements `cluster exec`, which a worker runs in order to start a user's program. It prepares
//! the data, packages, image and isolation, and then replaces itself with that program.
//!
//! The worker passes an [`ExecPlan`] on standard input, so that no secret appears in a command
//! line.

pub(crate) mod arguments;
pub(crate) mod build;
mod cache;
mod channels;
mod confinement;
pub(crate) mod container;
mod driver;
mod engine;
mod growth;
mod image;
mod model;
mod module;
mod mount_access;
mod mount_helper;
mod mpi;
pub(crate) mod namespace;
mod network;
mod notebook;
mod opt_ml;
mod python;
mod registry;
mod replica;
mod rerun;
pub(crate) mod seccomp;
pub(crate) mod start;
mod stored;
pub(crate) mod subprocess;
#[cfg(test)]
mod tests;
mod user;
pub(crate) mod warm;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use api::exec::{FetchedInputs, PlanSections, ReplicaSettings};
use api::protocol::environment::PRIVATE_DIR_VARIABLE;
use api::provenance::PackageVersions;
use api::spec::command::{BUILD_MODULE, GIT_SECRET_PREFIX};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use store::{ChannelError, Store, StoreError, TrackingIdentity, read_packages};

pub(crate) use cache::HostCache;
pub(crate) use cache::cleaner::CacheCleaner;
pub(crate) use channels::create_fuse_mount;
pub use channels::serve_channels;
pub(crate) use confinement::{ClientConfig, Confinement};
pub(crate) use container::Container;
use container::LoadedImage;
pub(crate) use image::Image;
pub(crate) use model::StoredModel;
pub(crate) use module::BuiltinModule;
pub(crate) use mpi::MpiGroup;
pub use mpi::is_mpi;
pub use mpi::start_on_host;
pub(crate) use network::IsolatedNetwork;
pub(crate) use notebook::NotebookRunner;
pub(crate) use opt_ml::{OPT_ML, OptMlSpec};
pub(crate) use python::{
    COMPILE_VARIABLE, ExtraPackages, PACKAGE_FOLDER_VARIABLE, PythonEnvironment,
    bundle_requirements, package_folder, set_package_folder,
};
pub use python::{
    DownloadReport, PythonSupport, check_python_support, download_packages, read_requirement_files,
};
pub(crate) use registry::ClusterRegistryAccess;
use replica::ReplicaLauncher;
pub(crate) use rerun::RerunFolders;
pub(crate) use start::StartMode;
pub(crate) use stored::StoredData;

use crate::binary::check::check_runnable;
use crate::binary::copy::select_program;
use crate::setup::SetupMarker;
use crate::tasks::run_folder::view::offer_view;
use crate::working::WorkingFolder;

/// Exit code if there is no such program, as in a shell.
pub const EXIT_NOT_FOUND: u8 = 127;
/// Exit code if the program cannot be started for another reason.
const EXIT_NOT_STARTED: u8 = 126;

/// The variable that holds the Python environment's folder.
const VIRTUAL_ENV_VARIABLE: &str = "VIRTUAL_ENV";
/// The name of the data channel that holds a served model.
const MODEL_CHANNEL: &str = "model";

/// The plan of a program, with the worker's types for its sections.
pub(crate) type ExecPlan = api::exec::ExecPlan<WorkerSections>;

/// Selects the types with which `cluster exec` prepares the host.
#[derive(Clone, Debug)]
pub(crate) struct WorkerSections;

impl PlanSections for WorkerSections {
    type PythonEnvironment = PythonEnvironment;
    type Module = BuiltinModule;
    type ExtraPackages = ExtraPackages;
    type Notebook = NotebookRunner;
    type OptMl = OptMlSpec;
    type StoredModel = StoredModel;
    type Container = Container;
    type Mpi = MpiGroup;
    type HostCache = HostCache;
    type Confinement = Confinement;
    type Client = ClientConfig;
    type SavedRequirements = RequirementsToKeep;
    type Network = IsolatedNetwork;
    type WorkingOverlay = WorkingFolder;
    type StoredData = StoredData;
}

/// Executes one plan, in the `cluster exec` process.
#[derive(Debug)]
pub struct Executor {
    plan: ExecPlan,
}

/// The arguments of [`bundle_requirements`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RequirementsToKeep {
    pub(crate) requirements: PathBuf,
    #[serde(rename = "to")]
    pub(crate) destination: PathBuf,
    pub(crate) cache: HostCache,
}

/// Why a program did not start.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    /// A file cannot be read or written.
    #[error("`{}`: {error}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
    /// A data channel cannot be fetched.
    #[error(transparent)]
    Channel(#[from] ChannelError),
    /// The channel server cannot stream a data channel.
    #[error("channels.{channel}: {error}")]
    Stream {
        /// The channel's name.
        channel: String,
        /// The underlying error.
        error: io::Error,
    },
    /// The model cannot be fetched.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The model cannot be converted for its engine.
    #[error("cannot convert the model for vLLM: {0}")]
    Conversion(io::Error),
    /// `mpirun` cannot use the other hosts.
    #[error("cannot use the other hosts for `mpirun`: {0}")]
    Mpi(io::Error),
    /// The host lacks what SageMaker's distribution `mpi` needs.
    #[error(
        "the distribution `mpi` needs Open MPI, but {0}; install it on every worker, such as with `apt install openmpi-bin`"
    )]
    NoMpi(&'static str),
    /// The host lacks what Spark needs.
    #[error(
        "Spark needs Java 17 or newer, but this host has none: install it on every worker, such as with `apt install default-jre-headless`, or set JAVA_HOME"
    )]
    NoJava,
    /// The engine's launcher cannot be written to the host.
    #[error("cannot start the engine: no folder of this host takes Cohort's Python package")]
    NoLauncher,
    /// The process cannot be confined to its project.
    #[error("cannot start the program for its project: {0}")]
    Confinement(io::Error),
    /// A private working folder cannot be set up.
    #[error(
        "cannot give the run its own working folder: {0}; pass --shared-folder to run without one"
    )]
    Working(io::Error),
    /// The host cannot build images.
    #[error("cannot build an image on this host: {0}")]
    Build(io::Error),
    /// Network isolation cannot be set up.
    #[error("network isolation: {0}")]
    Network(io::Error),
    /// The program cannot run in its image.
    #[error("image `{image}`: {problem}")]
    Image {
        /// The image's name.
        image: String,
        /// The reason.
        problem: String,
    },
    /// The packages cannot be installed.
    #[error("cannot install `{}`: {problem}", file.display())]
    Install {
        /// The file with the requirements.
        file: PathBuf,
        /// The last line of the installer's output.
        problem: String,
    },
    /// uv is missing and cannot be installed.
    #[error("cannot install uv: {0}; install uv or python3-venv on this host")]
    NoUv(String),
    /// The plan is damaged.
    #[error("`cluster exec` is started by workers only: {0}")]
    Plan(#[from] serde_json::Error),
    /// A secret cannot be decrypted.
    #[error(
        "cannot decrypt the secret `{0}`: it was encrypted with another token or for another project; run the command again, or after a restore, copy the token of the previous cluster"
    )]
    Secret(String),
    /// The program cannot be started.
    #[error("{program}: {error}")]
    Program {
        /// The program.
        program: String,
        /// The underlying error.
        error: io::Error,
    },
}

impl ExecError {
    /// Returns the process exit code for this error.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Program { error, .. } if error.kind() == io::ErrorKind::NotFound => {
                EXIT_NOT_FOUND
            }
            Self::Program { .. } => EXIT_NOT_STARTED,
            _ => 1,
        }
    }
}

fn file_error(path: &Path) -> impl Fn(io::Error) -> ExecError {
    let path = path.to_owned();
    move |error| ExecError::File { path: path.clone(), error }
}

impl Executor {
    /// Reads the plan from standard input. From now on, this process ends with the worker.
    ///
    /// # Errors
    /// Fails if standard input holds no valid plan, or the plan's confinement cannot be applied.
    pub fn from_stdin() -> Result<Self, ExecError> {
        // Fails only for an invalid signal.
        let _ = set_pdeathsig(Signal::SIGKILL);
        let plan: ExecPlan = serde_json::from_reader(io::stdin())?;
        cache::set_size_limit(plan.cache_size);
        replica::set_startup_pipe(plan.replica.as_ref());
        if let Some(confinement) = &plan.confinement {
            confinement
                .restrict_fetching(&plan)
                .inspect_err(|_| plan.write_marker(SetupMarker::Failed))?;
        }
        Ok(Self { plan })
    }

    /// Replaces this process with the program, and returns only on failure. If another process runs
    /// `mpirun`, or the program is a server, this process waits for it to end and then exits.
    pub fn exec(&self) -> ExecError {
        let Err(error) = self.plan.start();
        // A setup failure means that this host could not start the program. Two errors do not
        // qualify: a bad secret would fail on any host, and `mpirun` may already have run the
        // program.
        if !matches!(error, ExecError::Secret(_) | ExecError::Mpi(_)) {
            self.plan.write_marker(SetupMarker::Failed);
        }
        error
    }
}

/// The steps of an [`Executor`]. This is an extension trait, because the plan's type is defined in
/// the `api` crate.
trait ExecSteps {
    fn write_marker(&self, marker: SetupMarker);
    fn start(&self) -> Result<!, ExecError>;
    fn fetch(&self) -> Result<FetchedInputs, ExecError>;
    fn read_original_packages(&self) -> Option<PackageVersions>;
    fn prepare_command(
        &self,
        inputs: &FetchedInputs,
        preloaded_image: Option<LoadedImage>,
    ) -> Result<(String, Command), ExecError>;
}

impl ExecSteps for ExecPlan {
    fn write_marker(&self, marker: SetupMarker) {
        if let Some(token) = &self.setup_token {
            marker.write(token);
        }
    }

    fn start(&self) -> Result<!, ExecError> {
        let mut inputs = self.fetched_inputs.clone().map_or_else(|| self.fetch(), Ok)?;
        if let Some(confinement) = &self.confinement {
            return confinement.exec_second_stage(self, inputs).map_err(ExecError::Confinement);
        }

        if let Some(access) = self.mount_access {
            mount_access::adopt(access).map_err(|error| ExecError::Confinement(error.into()))?;
        }

        if let Some((model, folder)) = self.model.as_ref().zip(inputs.model.as_mut()) {
            *folder = model.convert_if_needed(folder)?;
        }
        if let Some(folder) = &inputs.model {
            std::env::set_current_dir(folder).map_err(file_error(folder))?;
            inputs.channels.insert(MODEL_CHANNEL.to_owned(), folder.clone());
        }

        if let Some(client) = &self.client {
            client.write().map_err(file_error(&client.folder))?;
        }

        let preloaded_image = self.container.as_ref().map_or(Ok(None), Container::preload)?;
        if let Some(working_folder) = &self.working_overlay {
            working_folder.enter().map_err(ExecError::Working)?;
        }
        if let Some(stored_data) = &self.protected_data {
            stored_data.protect(&mut inputs.channels)?;
        }
        // In `/opt/ml`, every channel gets an overlay anyway.
        if self.opt_ml.is_none() {
            channels::make_streams_writable(&inputs, &self.streaming);
        }

        let isolated_replica = self.replica.as_ref().filter(|_| self.network.is_some());
        let host_listener = isolated_replica
            .and_then(ReplicaSettings::bind_host_listener)
            .transpose()
            .map_err(ExecError::Network)?;
        mount_helper::activate();
        let (program, mut command) = self.prepare_command(&inputs, preloaded_image)?;
        let error = match &self.replica {
            Some(replica) => replica.run(command, host_listener),
            None => {
                self.write_marker(SetupMarker::Prepared);
                warm::wait_if_standby();
                command.exec()
            }
        };
        Err(ExecError::Program { program, error })
    }

    fn fetch(&self) -> Result<FetchedInputs, ExecError> {
        let channel_inputs = channels::fetch_channels(self)?;
        let jail = self.confinement.as_ref().and_then(|it| it.jail.as_ref());
        let model = self.model.as_ref().map(|model| model.fetch(&self.store, jail)).transpose()?;
        Ok(FetchedInputs {
            model,
            previous_packages: self.read_original_packages(),
            ..channel_inputs
        })
    }

    /// Reads the original run's package list, if this is a rerun.
    fn read_original_packages(&self) -> Option<PackageVersions> {
        let digest = self.previous_packages.as_deref()?;
        let read = || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
            runtime.block_on(async {
                let store = Store::open(&self.store, &self.store.uri).ok()?;
                read_packages(&store, [digest]).await.remove(digest)
            })
        };

        read().or_else(|| {
            eprintln!(
                "cluster: cannot read the list of the original run's packages; versions may differ"
            );
            None
        })
    }

    fn prepare_command(
        &self,
        inputs: &FetchedInputs,
        preloaded_image: Option<LoadedImage>,
    ) -> Result<(String, Command), ExecError> {
        let channels = &inputs.readable_channels();
        let original_packages = inputs.previous_packages.as_ref();
        let mut environment = BTreeMap::<String, OsString>::new();
        let mut argv = match self.expands_arguments {
            true => arguments::expand_folder_variables(&self.argv, channels),
            false => self.argv.clone(),
        };
        if argv.is_empty() && self.opt_ml.as_ref().is_some_and(|layout| layout.processing.is_none())
        {
            // These are the default arguments that SageMaker passes to an image.
            argv.push(if self.model.is_some() { "serve" } else { "train" }.into());
        }

        let secrets = self.secrets.clone().map_err(ExecError::Secret)?;
        let (git_secrets, secrets): (Vec<_>, Vec<_>) =
            secrets.into_iter().partition(|(name, _)| name.starts_with(GIT_SECRET_PREFIX));

        if let Some(opt_ml) = self.opt_ml.as_ref().filter(|_| warm::is_fork_server()) {
            // An earlier server may have left its files.
            for folder in [&opt_ml.folder, &opt_ml.changes_dir] {
                container::force_remove_dir(folder).map_err(file_error(folder))?;
            }
        }
        let opt_ml = self
            .opt_ml
            .as_ref()
            .map(|opt_ml| opt_ml.prepare(&argv, inputs, self.container.is_some()))
            .transpose()?;
        if let Some((models, opt_ml)) = self.models.as_ref().zip(self.opt_ml.as_ref()) {
            let link = opt_ml.folder.join("models");
            std::os::unix::fs::symlink(models, &link).map_err(file_error(&link))?;
        }

        let is_notebook = || argv.first().is_some_and(|path| notebook::is_notebook(path));
        let (builtin_module, extra_packages) =
            match self.notebook.as_ref().filter(|_| is_notebook()) {
                Some(notebook) => {
                    argv.splice(..0, notebook.argv_prefix());
                    (Some(&notebook.module), Some(&notebook.extra_packages))
                }
                None => (self.module.as_ref(), self.extra_packages.as_ref()),
            };
        let module = builtin_module.map(BuiltinModule::unpack).transpose()?;
        if self.python.is_none()
            && let Some(interpreter) = builtin_module.and_then(|module| module.interpreter.as_ref())
            && let Some(program) = argv.first_mut()
        {
            program.clone_from(interpreter);
        }

        // A built-in Python module normally gets its own environment. If the plan has
        // `extra_packages`, as when serving a model, the module's packages are added to the
        // existing environment instead.
        let standalone_module = module.as_ref().filter(|_| extra_packages.is_none());
        let python = self.python.as_ref().or(standalone_module.and_then(|it| it.python.as_ref()));
        let python = python.map(|python| python.resolve_paths(channels)).transpose()?;

        let mut image_workdir = None;
        let mut image = None;
        // Open the report file now, because paths change once we enter an image.
        let report_file = self.prepared_file.as_deref().and_then(|path| {
            std::fs::create_dir_all(path.parent()?).and_then(|()| File::create(path)).ok()
        });

        let installer_variables = python::installer_variables();
        let package = module.as_ref().map(|it| it.folder.clone());
        let package = package.or_else(|| {
            module::try_unpack_package(self.package.as_ref()?, self.site_dir.as_ref()?)
        });
        if let Some(container) = &self.container {
            let data_paths = inputs.paths_to_expose().map(|(_, path)| path);
            let local_changes = self.working_overlay.as_ref().and_then(|it| it.local_changes_dir());
            let mounted_paths =
                data_paths.chain(&self.models).chain(&package).chain(&local_changes);
            let container_state = container.enter(preloaded_image, &argv, mounted_paths)?;
            // Make Cohort's Python package read-only, because programs outside the image run the
            // same files.
            let _ = package.as_deref().map(namespace::make_read_only);
            // A fork server must not run the image's entry point.
            if !warm::is_fork_server() {
                argv = container_state.argv;
            }
            environment = container_state.environment;
            image_workdir = container_state.folder;
            image = Some(container_state.image);
        }

        for (name, value) in installer_variables {
            environment.entry(name.to_owned()).or_insert(value);
        }
        if let Some(python) = python.as_ref().filter(|_| self.container.is_none()) {
            environment.extend(python.prepare(&git_secrets, original_packages)?);
        }
        if let Some(RequirementsToKeep { requirements, destination, cache }) =
            &self.saved_requirements
        {
            bundle_requirements(requirements, destination, cache)
                .map_err(file_error(requirements))?;
        }

        if let Some(extra_packages) = extra_packages.filter(|_| self.container.is_none()) {
            let package_path = match builtin_module {
                Some(module) => extra_packages
                    .install_missing(module::requirements(&module.name), &environment)?,
                None => {
                    extra_packages.install_onnx_runtime(channels.get(MODEL_CHANNEL), &environment)
                }
            };
            package_path.inspect(|folder| module::prepend_python_path(folder, &mut environment));
        }

        if let Some(module) = &module {
            if extra_packages.is_none() {
                // The user's modules must not shadow pinned ones.
                environment.insert(module::PYTHONPATH.into(), Default::default());
                // Allow bytecode caching. Otherwise each run would compile NumPy and SciPy again.
                environment.insert("PYTHONDONTWRITEBYTECODE".into(), Default::default());
            }
            module::prepend_python_path(&module.folder, &mut environment);
            // Keep the working folder off `sys.path`, so that its files cannot shadow the pinned
            // packages.
            environment.insert("PYTHONSAFEPATH".into(), "1".into());
        }

        if let Some(added) = self.added_packages.as_ref().filter(|_| self.container.is_none()) {
            if added.modules.iter().any(|name| name == engine::SPARK_MODULE) {
                engine::check_java(&environment)?;
            }
            for name in &added.modules {
                let requirements = module::requirements(name);
                if let Some(folder) = added.installer.install_missing(requirements, &environment)? {
                    module::prepend_python_path(&folder, &mut environment);
                }
            }
        }

        if let Some(site) =
            self.site_dir.as_ref().filter(|site| module::write_site(site, package.as_deref()))
        {
            if self.container.is_some() {
                // Do not inherit the worker's `PYTHONPATH`, whose folders do not exist in the
                // image.
                environment.entry(module::PYTHONPATH.into()).or_default();
            }
            module::prepend_python_path(site, &mut environment);
        } else if self.needs_site {
            std::process::exit(1);
        }

        let tracking_uri = environment.get(TrackingIdentity::URI_VARIABLE).map(|it| it.to_str());
        let planned_uri = self.mlflow.get(TrackingIdentity::URI_VARIABLE).map(String::as_str);
        let has_custom_server =
            tracking_uri.is_some_and(|tracking_uri| tracking_uri != planned_uri);
        if !has_custom_server {
            environment.extend(self.mlflow.iter().map(|(name, it)| (name.clone(), it.into())));
        }

        environment.extend(secrets.into_iter().map(|(name, value)| (name, value.into())));
        let inherited_variable =
            |name: &str| std::env::var_os(name).filter(|_| self.container.is_none());
        let is_set =
            |name: &str| environment.contains_key(name) || inherited_variable(name).is_some();
        let offline_variables = api::offline::program_env(is_set);
        environment
            .extend(offline_variables.into_iter().map(|(name, it)| (name.to_owned(), it.into())));
        if self.client.is_some()
            || !has_custom_server && self.mlflow.contains_key(TrackingIdentity::URI_VARIABLE)
        {
            let hosts = no_proxy(|name| {
                environment.get(name).cloned().or_else(|| inherited_variable(name))
            });
            environment.extend(hosts.map(|hosts| ("no_proxy".to_owned(), hosts)));
        }

        for (name, path) in channels {
            environment.insert(format!("CLUSTER_DATA_{}", variable_suffix(name)), path.into());
        }
        if let Some(opt_ml) = opt_ml {
            opt_ml.enter(
                &argv,
                &mut environment,
                self.container.is_some(),
                standalone_module.is_some(),
            )?;
        }

        if let Some(container) = &self.container {
            if let Some(python) = &python {
                // Install only now, because requirements can name files in `/opt/ml`.
                python.install_in_image(&argv, &environment, &git_secrets, original_packages)?;
            }
            if let Some(folder) = &image_workdir {
                // Create the folder only now, since it may be in `/opt/ml`. An image may name a
                // folder that it does not contain.
                let _ = std::fs::create_dir_all(folder);
                std::env::set_current_dir(folder).map_err(file_error(folder))?;
            }
            container.apply_read_only()?;
        }

        if let Some(mut file) = report_file {
            let read_variable =
                |name: &str| environment.get(name).cloned().or_else(|| inherited_variable(name));
            let packages = python::packages_for_program(
                argv.first().map_or("", String::as_str),
                read_variable,
            );
            // Run the program even if the report cannot be written.
            let _ = file.write_all(&serde_json::to_vec(&SetupReport { image, packages })?);
        }

        mount_helper::finish();
        offer_view();
        if let Some(working_folder) = &self.working_overlay {
            environment.insert(PRIVATE_DIR_VARIABLE.into(), working_folder.run_dir().into());
            working_folder.enable_syscall_interception().map_err(ExecError::Working)?;
        }
        if let Some(network) = &self.network {
            network.enter().map_err(ExecError::Network)?;
        }

        if let Some(mpi) = &self.mpi {
            if mpi.is_multi_host() && self.container.is_some() {
                let text = "an image does not contain the tools to reach them; use one host, or remove --image";
                return Err(ExecError::Mpi(io::Error::other(text)));
            }
            mpi.check_open_mpi(&environment).map_err(ExecError::NoMpi)?;
            match mpi.join(&environment).map_err(ExecError::Mpi)? {
                Some(variables) => environment.extend(variables),
                None => std::process::exit(0),
            }
        }

        if builtin_module.is_some_and(|module| module.name == BUILD_MODULE) {
            build::enter().map_err(ExecError::Build)?;
        }

        if self.has_engine {
            argv.splice(..0, engine::launcher_argv(package.as_deref())?);
        }

        let program = argv.first().cloned().unwrap_or_default();
        let executable = select_program(program.clone());
        check_runnable(&executable, &environment, self.container.is_some())
            .map_err(|error| ExecError::Program { program: program.clone(), error })?;

        let mut command = Command::new(executable);
        if self.container.is_some() {
            command.env_clear();
        } else if let Some(folder) = corrected_pwd() {
            command.env("PWD", folder);
        }
        command.args(argv.iter().skip(1)).envs(environment).stdin(Stdio::null());
        command.env_remove(warm::SERVER_VARIABLE);
        Ok((program, command))
    }
}

/// Returns the current folder, unless `PWD` already names it. The inherited value is the worker's
/// folder, and only shells correct it themselves.
fn corrected_pwd() -> Option<PathBuf> {
    let current_dir = std::env::current_dir().ok()?;
    let named_dir = std::env::var_os("PWD").and_then(|path| std::fs::canonicalize(path).ok());
    (named_dir.as_ref() != Some(&current_dir)).then_some(current_dir)
}

/// Converts a name for use in an environment variable: `train-a` becomes `TRAIN_A`.
fn variable_suffix(name: &str) -> String {
    let sanitize = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
    name.chars().map(sanitize).collect()
}

/// The image and packages that `cluster exec` set up, written to a file just before the program
/// starts.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SetupReport {
    pub(crate) image: Option<String>,
    pub(crate) packages: PackageVersions,
}

/// Returns a `no_proxy` value that lets a program reach loopback directly, or `None` if the program
/// uses no proxy. `read_variable` reads the program's environment.
pub(crate) fn no_proxy(read_variable: impl Fn(&str) -> Option<OsString>) -> Option<OsString> {
    let read_any_case = |name: &str| {
        [name, &name.to_uppercase()]
            .into_iter()
            .filter_map(&read_variable)
            .find(|it| !it.is_empty())
    };
    read_any_case("http_proxy").or_else(|| read_any_case("all_proxy"))?;

    let Some(mut hosts) = read_any_case("no_proxy") else { return Some("127.0.0.1".into()) };
    // `*` already covers loopback, and would lose its meaning as part of a list.
    if hosts != "*" {
        hosts.push(",127.0.0.1");
    }
    Some(hosts)
}
