//! Implements `cluster exec`, the setup step of a command's process. It prepares the data,
//! packages, image and isolation, and then replaces itself with the user's program.
//!
//! The worker passes an [`ExecPlan`] on standard input, so that no secret appears in a command
//! line.

mod arguments;
pub(crate) mod build;
mod cache;
mod confinement;
pub(crate) mod container;
mod driver;
mod image;
mod model;
mod module;
mod mpi;
pub(crate) mod namespace;
mod network;
mod notebook;
mod opt_ml;
mod python;
mod registry;
mod replica;
pub(crate) mod seccomp;
pub(crate) mod start;
mod stored;
pub(crate) mod subprocess;
#[cfg(test)]
mod tests;
mod user;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use api::config::StoreSection;
use api::exec::{Fetched, PlanSections, Replica};
use api::protocol::environment::APART_VARIABLE;
use api::provenance::Packages;
use api::spec::buckets::Selection;
use api::spec::command::{BUILD_MODULE, GIT_SECRET};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use store::{Identity, Store, StoreError, read_packages};

pub(crate) use cache::HostCache;
pub(crate) use cache::cleaner::CacheCleaner;
pub(crate) use confinement::{Client, Confinement};
pub(crate) use container::Container;
pub(crate) use image::Image;
pub(crate) use model::StoredModel;
pub(crate) use module::Module;
pub(crate) use mpi::Mpi;
pub use mpi::is_mpi;
pub use mpi::start_on_host;
pub(crate) use network::Network;
pub(crate) use notebook::Notebook;
pub(crate) use opt_ml::{OPT_ML, OptMl};
pub(crate) use python::{
    Added, COMPILE_VARIABLE, FOLDER_VARIABLE, PythonEnvironment, keep_requirements, package_folder,
    use_package_folder,
};
pub use python::{Filled, PythonSupport, fill_folder, python_support, requirements};
pub(crate) use registry::OwnRegistry;
use replica::ReplicaLauncher;
pub(crate) use start::Start;
pub(crate) use stored::StoredData;

use crate::setup::Marker;
use crate::tasks::run_folder::view::offer_view;
use crate::working::Working;

/// Exit code if there is no such program, as in a shell.
pub const EXIT_NOT_FOUND: u8 = 127;
/// Exit code if the program cannot be started for another reason.
const EXIT_NOT_STARTED: u8 = 126;

/// The variable that holds the Python environment's folder.
const ENVIRONMENT_VARIABLE: &str = "VIRTUAL_ENV";
/// The name of the data channel that holds a served model.
const MODEL: &str = "model";

/// The plan of a program, with the worker's types for its sections.
pub(crate) type ExecPlan = api::exec::ExecPlan<WorkerSections>;

/// Selects the types with which `cluster exec` prepares the host.
#[derive(Clone, Debug)]
pub(crate) struct WorkerSections;

impl PlanSections for WorkerSections {
    type PythonEnvironment = PythonEnvironment;
    type Module = Module;
    type Added = Added;
    type Notebook = Notebook;
    type OptMl = OptMl;
    type StoredModel = StoredModel;
    type Container = Container;
    type Mpi = Mpi;
    type HostCache = HostCache;
    type Confinement = Confinement;
    type Client = Client;
    type Kept = Kept;
    type Network = Network;
    type Working = Working;
    type StoredData = StoredData;
}

/// Carries out one plan, in the process `cluster exec`.
#[derive(Debug)]
pub struct Executor {
    plan: ExecPlan,
}

/// The arguments of [`keep_requirements`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Kept {
    pub(crate) requirements: PathBuf,
    pub(crate) to: PathBuf,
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
    /// The model cannot be fetched.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// `mpirun` cannot use the other hosts.
    #[error("cannot use the other hosts for `mpirun`: {0}")]
    Mpi(io::Error),
    /// The host lacks what SageMaker's distribution `mpi` needs.
    #[error(
        "the distribution `mpi` needs Open MPI, but {0}; install it on every worker, such as with `apt install openmpi-bin`"
    )]
    NoMpi(&'static str),
    /// The process cannot be confined to its project.
    #[error("cannot start the program for its project: {0}")]
    Confinement(io::Error),
    /// A private working folder cannot be set up.
    #[error(
        "cannot give the run a working folder of its own: {0}; with --shared-folder it needs none"
    )]
    Working(io::Error),
    /// The host cannot build images.
    #[error(
        "cannot build an image on this host: {0}; allow user namespaces there, or choose another host with --host-label"
    )]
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
        "cannot decrypt the secret `{0}`: it was encrypted with another token or for another project; run the command again"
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
    pub fn read() -> Result<Self, ExecError> {
        // Fails only for an invalid signal.
        let _ = set_pdeathsig(Signal::SIGKILL);
        let plan: ExecPlan = serde_json::from_reader(io::stdin())?;
        cache::set_size_limit(plan.cache_size);
        if let Some(confinement) = &plan.confinement {
            confinement.limit(&plan).inspect_err(|_| plan.write_marker(Marker::Failed))?;
        }
        Ok(Self { plan })
    }

    /// The names and addresses of the data channels that the caller must fetch.
    pub fn channels(&self) -> &BTreeMap<String, String> {
        &self.plan.channels
    }

    /// The rules by which some channels select objects.
    pub fn selections(&self) -> &BTreeMap<String, Selection> {
        &self.plan.selections
    }

    /// The store settings for fetching the channels.
    pub fn store(&self) -> &StoreSection {
        &self.plan.store
    }

    /// Replaces this process with the program, and returns only on failure. `channels` holds each
    /// data channel's local path. If another process runs `mpirun`, or the program is a server,
    /// this process waits for it to end and then exits.
    pub fn exec(&self, channels: &BTreeMap<String, PathBuf>) -> ExecError {
        let Err(error) = self.plan.start(channels);
        // A secret is as wrong on any host, and `mpirun` may have run the user's program already.
        if !matches!(error, ExecError::Secret(_) | ExecError::Mpi(_)) {
            self.report_setup_failure();
        }
        error
    }

    /// Reports to the worker that this process is exiting without having started the user's
    /// program.
    pub fn report_setup_failure(&self) {
        self.plan.write_marker(Marker::Failed);
    }
}

/// The steps of an [`Executor`]. They form a trait because the plan's type belongs to `api`.
trait ExecSteps {
    fn write_marker(&self, marker: Marker);
    fn start(&self, channels: &BTreeMap<String, PathBuf>) -> Result<Infallible, ExecError>;
    fn fetch(&self, channels: &BTreeMap<String, PathBuf>) -> Result<Fetched, ExecError>;
    fn read_former_packages(&self) -> Option<Packages>;
    fn prepare(
        &self,
        channels: &BTreeMap<String, PathBuf>,
        former: Option<Packages>,
    ) -> Result<(String, Command), ExecError>;
}

impl ExecSteps for ExecPlan {
    fn write_marker(&self, marker: Marker) {
        if let Some(token) = &self.setup_token {
            marker.write(token);
        }
    }

    fn start(&self, channels: &BTreeMap<String, PathBuf>) -> Result<Infallible, ExecError> {
        let fetched = self.fetched.clone().map_or_else(|| self.fetch(channels), Ok)?;
        if let Some(confinement) = &self.confinement {
            return confinement.hand_over(self, fetched).map_err(ExecError::Confinement);
        }

        let Fetched { mut channels, model, former } = fetched;
        if let Some(folder) = model {
            std::env::set_current_dir(&folder).map_err(file_error(&folder))?;
            channels.insert(MODEL.to_owned(), folder);
        }

        if let Some(client) = &self.client {
            client.write().map_err(file_error(&client.folder))?;
        }
        if let Some(working) = &self.working {
            working.enter().map_err(ExecError::Working)?;
        }
        if let Some(stored) = &self.stored {
            stored.protect(&mut channels)?;
        }

        let isolated = self.replica.as_ref().filter(|_| self.network.is_some());
        let door = isolated.and_then(Replica::door).transpose().map_err(ExecError::Network)?;
        let (program, mut command) = self.prepare(&channels, former)?;
        let error = match &self.replica {
            Some(replica) => replica.run(command, door),
            None => {
                self.write_marker(Marker::Prepared);
                command.exec()
            }
        };
        Err(ExecError::Program { program, error })
    }

    fn fetch(&self, channels: &BTreeMap<String, PathBuf>) -> Result<Fetched, ExecError> {
        let jail = self.confinement.as_ref().and_then(|it| it.jail.as_ref());
        let model = self.model.as_ref().map(|model| model.fetch(&self.store, jail)).transpose()?;
        Ok(Fetched { channels: channels.clone(), model, former: self.read_former_packages() })
    }

    /// Reads the original run's package list, if this is a rerun.
    fn read_former_packages(&self) -> Option<Packages> {
        let digest = self.former_packages.as_deref()?;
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
                "cluster: cannot read the list of the original's packages; versions may differ"
            );
            None
        })
    }

    fn prepare(
        &self,
        channels: &BTreeMap<String, PathBuf>,
        former: Option<Packages>,
    ) -> Result<(String, Command), ExecError> {
        let mut environment = BTreeMap::<String, OsString>::new();
        let mut argv = match self.expands_arguments {
            true => arguments::with_folders(&self.argv, channels),
            false => self.argv.clone(),
        };
        if argv.is_empty() && self.opt_ml.as_ref().is_some_and(|of| of.processing.is_none()) {
            // These are the default arguments that SageMaker passes to an image.
            argv.push(if self.model.is_some() { "serve" } else { "train" }.into());
        }

        let secrets = self.secrets.clone().map_err(ExecError::Secret)?;
        let (git, secrets): (Vec<_>, Vec<_>) =
            secrets.into_iter().partition(|(name, _)| name.starts_with(GIT_SECRET));

        let opt_ml =
            self.opt_ml.as_ref().map(|opt_ml| opt_ml.write(&argv, channels)).transpose()?;
        if let Some((models, opt_ml)) = self.models.as_ref().zip(self.opt_ml.as_ref()) {
            let link = opt_ml.folder.join("models");
            std::os::unix::fs::symlink(models, &link).map_err(file_error(&link))?;
        }

        let is_notebook = || argv.first().is_some_and(|path| notebook::is_notebook(path));
        let (own_module, added) = match self.notebook.as_ref().filter(|_| is_notebook()) {
            Some(notebook) => {
                argv.splice(..0, notebook.start());
                (Some(&notebook.module), Some(&notebook.added))
            }
            None => (self.module.as_ref(), self.added.as_ref()),
        };
        let module = own_module.map(Module::unpack).transpose()?;

        // With a model, the module's packages are added to the model's instead of forming their own
        // environment.
        let of_module = module.as_ref().filter(|_| added.is_none());
        let python = self.python.as_ref().or(of_module.and_then(|it| it.python.as_ref()));
        let python = python.map(|python| python.locate(channels)).transpose()?;

        let (mut own_folder, mut image) = (None, None);
        // Open the report file now, because paths change once we enter an image.
        let prepared = self.prepared.as_deref().and_then(|path| {
            std::fs::create_dir_all(path.parent()?).and_then(|()| File::create(path)).ok()
        });

        let installers = python::installer_variables();
        let package = module.as_ref().map(|it| it.folder.clone());
        let package =
            package.or_else(|| module::offer(self.package.as_ref()?, self.site.as_ref()?));
        if let Some(container) = &self.container {
            let data = channels.values().chain(&self.models).chain(&package);
            let entered = container.enter(&argv, data)?;
            // Protect the package, because programs outside the image run the same files.
            let _ = package.as_deref().map(namespace::protect);
            (argv, environment, own_folder) = (entered.argv, entered.environment, entered.folder);
            image = Some(entered.image);
        }

        for (name, value) in installers {
            environment.entry(name.to_owned()).or_insert(value);
        }
        if let Some(python) = python.as_ref().filter(|_| self.container.is_none()) {
            environment.extend(python.prepare(&git, former.as_ref())?);
        }
        if let Some(Kept { requirements, to, cache }) = &self.kept {
            keep_requirements(requirements, to, cache).map_err(file_error(requirements))?;
        }

        if let Some(added) = added.filter(|_| self.container.is_none()) {
            let found = match own_module {
                Some(module) => added.provide(module::requirements(&module.name), &environment)?,
                None => added.provide_runtime(channels.get(MODEL), &environment),
            };
            found.inspect(|folder| module::search_first(folder, &mut environment));
        }

        if let Some(module) = &module {
            if added.is_none() {
                // The user's modules must not shadow pinned ones.
                environment.insert(module::PATH.into(), Default::default());
                // Otherwise each run would compile NumPy and SciPy again.
                environment.insert("PYTHONDONTWRITEBYTECODE".into(), Default::default());
            }
            module::search_first(&module.folder, &mut environment);
            // Files in the working folder must not shadow them either.
            environment.insert("PYTHONSAFEPATH".into(), "1".into());
        }

        if let Some(site) =
            self.site.as_ref().filter(|site| module::write_site(site, package.as_deref()))
        {
            if self.container.is_some() {
                // The worker's folders are not in the image.
                environment.entry(module::PATH.into()).or_default();
            }
            module::search_first(site, &mut environment);
        } else if self.needs_site {
            std::process::exit(1);
        }

        let named = environment.get(Identity::URI_VARIABLE).map(|it| it.to_str());
        let planned = self.mlflow.get(Identity::URI_VARIABLE).map(String::as_str);
        let has_server = named.is_some_and(|named| named != planned);
        if !has_server {
            environment.extend(self.mlflow.iter().map(|(name, it)| (name.clone(), it.into())));
        }

        environment.extend(secrets.into_iter().map(|(name, value)| (name, value.into())));
        let own = |name: &str| std::env::var_os(name).filter(|_| self.container.is_none());
        let has = |name: &str| environment.contains_key(name) || own(name).is_some();
        let switches = api::outside::variables_of_program(has);
        environment.extend(switches.into_iter().map(|(name, it)| (name.to_owned(), it.into())));
        if self.client.is_some() || !has_server && self.mlflow.contains_key(Identity::URI_VARIABLE)
        {
            let hosts = no_proxy(|name| environment.get(name).cloned().or_else(|| own(name)));
            environment.extend(hosts.map(|hosts| ("no_proxy".to_owned(), hosts)));
        }

        for (name, data) in channels {
            environment.insert(format!("CLUSTER_DATA_{}", variable(name)), data.into());
        }
        if let Some(opt_ml) = opt_ml {
            opt_ml.enter(&argv, &mut environment, self.container.is_some(), of_module.is_some())?;
        }

        if let Some(container) = &self.container {
            if let Some(python) = &python {
                // Requirements can name files in `/opt/ml`.
                python.install_in_image(&argv, &environment, &git, former.as_ref())?;
            }
            if let Some(folder) = &own_folder {
                // Create the folder only now, since it may be in `/opt/ml`. An image may name a
                // folder that it does not contain.
                let _ = std::fs::create_dir_all(folder);
                std::env::set_current_dir(folder).map_err(file_error(folder))?;
            }
            container.protect()?;
        }

        if let Some(mut file) = prepared {
            let variable = |name: &str| environment.get(name).cloned().or_else(|| own(name));
            let packages = python::of_program(argv.first().map_or("", String::as_str), variable);
            // Run the program even if the report cannot be written.
            let _ = file.write_all(&serde_json::to_vec(&Prepared { image, packages })?);
        }

        offer_view();
        if let Some(working) = &self.working {
            environment.insert(APART_VARIABLE.into(), working.own().into());
            working.offer_appends().map_err(ExecError::Working)?;
        }
        if let Some(network) = &self.network {
            network.enter().map_err(ExecError::Network)?;
        }

        if let Some(mpi) = &self.mpi {
            if mpi.has_hosts() && self.container.is_some() {
                let text =
                    "an image does not contain what reaches them; use one host, or no --image";
                return Err(ExecError::Mpi(io::Error::other(text)));
            }
            mpi.check(&environment).map_err(ExecError::NoMpi)?;
            match mpi.join(&environment).map_err(ExecError::Mpi)? {
                Some(variables) => environment.extend(variables),
                None => std::process::exit(0),
            }
        }

        if own_module.is_some_and(|module| module.name == BUILD_MODULE) {
            build::enter().map_err(ExecError::Build)?;
        }

        let program = argv.first().cloned().unwrap_or_default();
        let mut command = Command::new(&program);
        if self.container.is_some() {
            command.env_clear();
        }
        command.args(argv.iter().skip(1)).envs(environment).stdin(Stdio::null());
        Ok((program, command))
    }
}

/// Converts a name for use in an environment variable: `train-a` becomes `TRAIN_A`.
fn variable(name: &str) -> String {
    let legal = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
    name.chars().map(legal).collect()
}

/// The image and packages that `cluster exec` set up, written to a file just before the program
/// starts.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Prepared {
    pub(crate) image: Option<String>,
    pub(crate) packages: Packages,
}

/// Returns a `no_proxy` value that lets a program reach loopback directly, or `None` if the program
/// uses no proxy. `read_variable` reads the program's environment.
pub(crate) fn no_proxy(variable: impl Fn(&str) -> Option<OsString>) -> Option<OsString> {
    let either = |name: &str| {
        [name, &name.to_uppercase()].into_iter().filter_map(&variable).find(|it| !it.is_empty())
    };
    either("http_proxy").or_else(|| either("all_proxy"))?;

    let Some(mut hosts) = either("no_proxy") else { return Some("127.0.0.1".into()) };
    // `*` only counts if it stands alone.
    if hosts != "*" {
        hosts.push(",127.0.0.1");
    }
    Some(hosts)
}
