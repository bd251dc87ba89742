//! The input of `cluster exec`, which sets up a program's environment and then runs the program. A
//! worker builds the plan. A replica (a server process of an endpoint) may adjust the plan before
//! starting the program.

mod sections;

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::RawFd;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub use self::sections::{
    ContainerSection, ImageSection, ModelSection, ModuleSection, OpaqueFields, OptMlSection,
    PlanSection, PlanSections, ReplicaSections,
};
use crate::config::StoreSection;
use crate::provenance::PackageVersions;
use crate::spec::buckets::ObjectSelection;
use crate::units::ByteSize;

/// A program to run, and everything that must be set up for it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct ExecPlan<S: PlanSections = ReplicaSections> {
    /// The program and its arguments, as for `docker run` if there is an image.
    pub argv: Vec<String>,
    /// Whether the arguments can refer to folders by variables such as `$CLUSTER_MODEL_DIR`.
    #[serde(default)]
    pub expands_arguments: bool,
    /// The secret environment variables, or the reason why they are unavailable.
    pub secrets: Result<BTreeMap<String, String>, String>,
    /// The MLflow environment variables, used unless the image names another server.
    #[serde(default)]
    pub mlflow: BTreeMap<String, String>,
    /// The URI of each data channel, by name.
    pub channels: BTreeMap<String, String>,
    /// The object selection rules of the channels that have one.
    #[serde(default)]
    pub selections: BTreeMap<String, ObjectSelection>,
    /// The channels that are fetched while the program reads them.
    #[serde(default)]
    pub streaming: StreamingSettings,
    /// The store settings for downloading the channels.
    pub store: StoreSection,
    /// The program's Python environment.
    pub python: Option<S::PythonEnvironment>,
    /// The module of Cohort's embedded Python package to run.
    #[serde(default)]
    pub module: Option<S::Module>,
    /// The caches for Python packages that are installed in addition to the model's own packages.
    #[serde(default)]
    #[serde(rename = "added")]
    pub extra_packages: Option<S::ExtraPackages>,
    /// The packages that the command needs in addition to its environment, such as its engine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub added_packages: Option<AddedPackages<S::ExtraPackages>>,
    /// Whether the program is started by the launcher of Spark and Ray.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_engine: bool,
    /// Replaces `module` and `extra_packages` if the program turns out to be a notebook.
    #[serde(default)]
    pub notebook: Option<S::Notebook>,
    /// The program's `/opt/ml`, if it follows SageMaker's conventions.
    pub opt_ml: Option<S::OptMl>,
    /// The model to serve. The program runs in the folder with the model's files.
    pub model: Option<S::StoredModel>,
    /// The container image in which the program runs.
    pub container: Option<S::Container>,
    /// The peer processes, if the program is `mpirun`.
    pub mpi: Option<S::Mpi>,
    /// Extra settings if a replica started this process.
    pub replica: Option<ReplicaSettings>,
    /// For a rerun, the digest of the original run's packages.
    #[serde(default)]
    #[serde(rename = "former_packages")]
    pub previous_packages: Option<String>,
    /// The file in which `cluster exec` reports its setup results to the worker.
    #[serde(default)]
    #[serde(rename = "prepared")]
    pub prepared_file: Option<PathBuf>,
    /// The token that identifies the output lines in which `cluster exec` reports on its setup.
    /// `None` if no worker reads the output.
    #[serde(default)]
    pub setup_token: Option<String>,
    /// The folder for the program's `sitecustomize.py`.
    #[serde(default)]
    #[serde(rename = "site")]
    pub site_dir: Option<PathBuf>,
    /// Whether `sitecustomize.py` is required. This applies to the server process that speeds up
    /// restarts: without the file, that process would run the user's program itself.
    #[serde(default)]
    pub needs_site: bool,
    /// The host's copies of Cohort's Python package, which `sitecustomize.py` makes importable.
    #[serde(default)]
    pub package: Option<S::HostCache>,
    /// The size limit of the host's caches, from `worker.cache_size`.
    #[serde(default)]
    pub cache_size: Option<ByteSize>,
    /// How the process drops the worker's privileges, if roles are on.
    #[serde(default)]
    pub confinement: Option<S::Confinement>,
    /// The environment variables to set after dropping privileges.
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
    /// The inputs that have already been downloaded.
    #[serde(default)]
    #[serde(rename = "fetched")]
    pub fetched_inputs: Option<FetchedInputs>,
    /// How the program's user can mount. Set by a root worker when it drops its privileges.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mount_access: Option<MountAccess>,
    /// The task's credentials for calls to the cluster.
    #[serde(default)]
    pub client: Option<S::Client>,
    /// The package requirements to save with the model.
    #[serde(default)]
    #[serde(rename = "kept")]
    pub saved_requirements: Option<S::SavedRequirements>,
    /// The folder with a multi-model replica's models, unless it is inside `/opt/ml`.
    #[serde(default)]
    pub models: Option<PathBuf>,
    /// The processes that the program may reach, if its network is isolated.
    #[serde(default)]
    pub network: Option<S::Network>,
    /// A private overlay of the working folder, if other runs must not see the program's writes.
    #[serde(default)]
    #[serde(rename = "working")]
    pub working_overlay: Option<S::WorkingOverlay>,
    /// The shared data that is protected from the program's writes.
    #[serde(default)]
    #[serde(rename = "stored")]
    pub protected_data: Option<S::StoredData>,
    /// The container's name in a model with several containers. The replica puts it before each line of output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// A note that the replica logs when it starts this container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// Whether `cluster serve` or `cluster predict` starts the program, without a worker.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_standalone: bool,
}

/// The requirements of some modules of `python/cohort`, and the means to install them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AddedPackages<Installer> {
    /// The names of the modules.
    pub modules: Vec<String>,
    /// The host's caches.
    pub installer: Installer,
}

/// An inherited descriptor that lets a project's user mount, on a host that may refuse user
/// namespaces to unprivileged users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountAccess {
    /// A user namespace that the user owns, without ID maps.
    UserNamespace(RawFd),
    /// A connection to a child process that mounts on the user's behalf.
    Helper {
        /// The connection.
        socket: RawFd,
        /// The child's process ID.
        pid: i32,
    },
}

/// The channels that a program asked to stream.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StreamingSettings {
    /// The names of the channels.
    pub channels: BTreeSet<String>,
    /// Holds the files that the program writes into those channels.
    pub changes_dir: PathBuf,
    /// The process that streams the channels. `None` if the program has neither streams nor pipes.
    pub server: Option<ChannelServerAddress>,
}

/// How `cluster exec` reaches its task's `cluster channel-server` process.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ChannelServerAddress {
    /// The name of an abstract Unix socket, to which any process can connect.
    pub socket_name: String,
    /// Proves that a connection comes from `cluster exec`, before it has dropped its privileges.
    pub secret: String,
}

/// How a program reaches the process that streams one of its channels.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ChannelStream {
    /// The folder in which the channel is mounted, or `None` if FUSE is unavailable.
    pub mount_point: Option<PathBuf>,
    /// In Pipe mode, an inherited socket for sending pipes to that process.
    pub pipe_socket: Option<RawFd>,
}

/// The inputs that were downloaded from the store for a program.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FetchedInputs {
    /// The local path of each data channel.
    pub channels: BTreeMap<String, PathBuf>,
    /// The channels of which only this process's shard was fetched.
    #[serde(default)]
    pub presharded_channels: BTreeSet<String>,
    /// The channels that are being streamed.
    #[serde(default)]
    pub streams: BTreeMap<String, ChannelStream>,
    /// The folder with the model's files.
    pub model: Option<PathBuf>,
    /// For a rerun, the original run's packages.
    #[serde(rename = "former")]
    pub previous_packages: Option<PackageVersions>,
}

impl FetchedInputs {
    /// Returns the folder in which a streamed channel is mounted.
    pub fn mount_point(&self, channel: &str) -> Option<&PathBuf> {
        self.streams.get(channel)?.mount_point.as_ref()
    }

    /// Returns each channel's name, with the path that a sandbox or container must expose for it.
    pub fn paths_to_expose(&self) -> impl Iterator<Item = (&String, &PathBuf)> {
        self.channels.iter().map(|(name, path)| (name, self.mount_point(name).unwrap_or(path)))
    }

    /// Returns the channels that a program can open by path. That excludes a channel which is
    /// streamed only through pipes.
    pub fn readable_channels(&self) -> BTreeMap<String, PathBuf> {
        let mut channels = self.channels.clone();
        channels.retain(|name, _| {
            self.streams.get(name).is_none_or(|stream| stream.mount_point.is_some())
        });
        channels
    }
}

/// The settings that a replica adds to its program's plan.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReplicaSettings {
    /// An inherited pipe. When the program starts, its port is written to the pipe as two bytes, or
    /// 0 if the program is not a server. Any number of [`Self::IMAGE_PROGRESS`] may come first.
    pub pipe: RawFd,
    /// Whether the program serves HTTP requests itself.
    pub is_server: bool,
}

impl ReplicaSettings {
    /// Says on the pipe that fetching the image has made progress. No program gets this port.
    pub const IMAGE_PROGRESS: u16 = 1;
}

impl ExecPlan {
    /// Returns the name of the embedded Python module that the program runs, if any.
    pub fn module_name(&self) -> Option<&str> {
        self.module.as_ref().map(|module| module.name.as_str())
    }
}

/// The plans of the programs that serve one model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum ModelPlans {
    /// One entry for each container. A built-in model has no plan.
    Chain(Vec<Option<ExecPlan>>),
    /// The plan of the model's only program.
    Single(Box<ExecPlan>),
}

impl ModelPlans {
    /// Returns the plan of the container at `index` in a chain.
    pub fn container(&self, index: usize) -> Option<&ExecPlan> {
        match self {
            Self::Chain(plans) => plans.get(index)?.as_ref(),
            Self::Single(_) => None,
        }
    }

    /// Lists all plans, in the order of the containers.
    pub fn into_plans(self) -> Vec<ExecPlan> {
        match self {
            Self::Chain(plans) => plans.into_iter().flatten().collect(),
            Self::Single(plan) => vec![*plan],
        }
    }
}
