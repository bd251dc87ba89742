//! Commands: workloads that run a user's own program on the cluster, started with `cluster run`.
//!
//! A command's *generation* increases each time its processes restart or regroup.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::ops::Range;
use std::path::PathBuf;

use api_job::origin::Origin;
use api_job::request;
use serde::{Deserialize, Serialize};

use crate::ids::{Generation, Name, Rank, Secret};
use crate::job::{CheckpointPolicy, RankCount, RecoveryPolicy};
use crate::protocol::session::level::{CURRENT_LEVEL, OLDEST_LEVEL};
use crate::queue::QueueOptions;
use crate::records::checkpoint::CheckpointInfo;
use crate::resources::{InstanceType, TaskResources};
use crate::rules::{MetricWatch, MilestoneSchedule, Rules};
pub use crate::spec::buckets::SourceId;
use crate::spec::buckets::{ObjectSelection, OutputSpec};
use crate::spec::data_engine::DataEngine;
use crate::spec::limit::TimeLimit;
use crate::spec::model::ModelArtifact;
use crate::spec::transform::BatchWork;
use crate::units::TimeSpan;

/// Kind of command records; the key is the workload's id.
pub const KIND_COMMAND: &str = "command";

/// The name prefix of secrets that hold a URL with credentials, for installing packages. The rest
/// of the name is the URL without its credentials.
pub const GIT_SECRET_PREFIX: &str = "git ";

/// The prefix of an environment variable's value that the leader has encrypted.
pub const SEALED_PREFIX: &str = "sealed:";

/// The environment variable that makes an algorithm choose its files as the built-in ones do. The
/// jobs of earlier releases lack it, and so resume on all files.
pub const DATA_FILES_VARIABLE: &str = "COHORT_DATA_FILES";

/// The readiness timeout of a replica's program, in seconds. Without this variable, only the
/// leader's limit applies.
pub const PING_VARIABLE: &str = "COHORT_PING_SECONDS";

/// Starts the program from scratch every time, without warm restarts. Set by `--cold`.
pub const COLD_VARIABLE: &str = "COHORT_COLD";
/// Makes Hugging Face's Trainer and Lightning save and resume automatically. Set by `--recover`.
pub const RECOVER_VARIABLE: &str = "COHORT_RECOVER";
/// The seconds without a step after which `--recover` restarts training. Set by `--hang-min`.
pub const HANG_MIN_VARIABLE: &str = "COHORT_HANG_MIN_SECONDS";
/// The number of processes in a replica group, which hold one copy of a sharded model between
/// them. Set by `--group-size`.
pub const GROUP_SIZE_VARIABLE: &str = "COHORT_GROUP_SIZE";
/// A process's position in its replica group, which never changes. Set by the leader.
pub const GROUP_RANK_VARIABLE: &str = "COHORT_GROUP_RANK";
/// The address at which the first process of a replica group awaits the others. Set by the leader.
pub const GROUP_ADDRESS_VARIABLE: &str = "COHORT_GROUP_ADDRESS";
/// The comma-separated modules of `python/cohort` whose requirements are installed in addition to
/// the command's own. Set by [`CommandSpec::add_packages`].
pub const ADDED_PACKAGES_VARIABLE: &str = "COHORT_ADDED_PACKAGES";
/// Limit on the process counts that a program may report as fitting its batch.
pub const MAX_FITTING_SIZES: usize = 128;
/// The folder, in a command's stored code, with the copy of the binary that it was submitted with.
pub const BINARY_COPY_DIR: &str = ".cohort-bin";
/// The path of that copy for a command that runs in the user's folder. Part of
/// [`CommandSpec::shell`].
pub const BINARY_COPY_VARIABLE: &str = "COHORT_BINARY_COPY";
/// The path of the socket through which a program talks to its worker.
pub const RANK_SOCKET_VARIABLE: &str = "COHORT_RANK_SOCKET";
/// The address, without a port, at which a program acting as a rank listens for its peers.
pub const RANK_HOST_VARIABLE: &str = "COHORT_RANK_HOST";
/// A placeholder that a user's program reports as its numeric fingerprint. Built-in ranks report
/// what affects their bit-exact results, such as the CPU type.
pub const PROGRAM_FINGERPRINT: &str = "program";

/// The import name of `python/cohort`. The name `cohort` belongs to an unrelated Python package.
pub const COHORT_PYTHON_PACKAGE: &str = "_cohort";

/// The Python module that runs a built-in model's neural network with ONNX Runtime. The model
/// server handles the rest of each request.
pub const NETWORK_MODULE: &str = "serving.network";

/// The module that builds an image.
pub const BUILD_MODULE: &str = "build";

/// The module that reads the offline feature store. The channels with the groups' histories are
/// named `group0`, `group1` and so on.
pub const FEATURES_MODULE: &str = "features";

/// The module that feeds a feature group from a stream.
pub const FOLLOW_MODULE: &str = "features.follow";

/// The module that calls a Lambda function.
pub const FUNCTION_MODULE: &str = "function.run";

/// The variables that name the active Python environment of a shell.
pub const ACTIVE_ENVIRONMENT_VARIABLES: [&str; 2] = ["VIRTUAL_ENV", "CONDA_PREFIX"];
/// The variables that hold the search paths for programs, libraries and modules.
pub const SEARCH_PATH_VARIABLES: [&str; 3] = ["PATH", "LD_LIBRARY_PATH", "PYTHONPATH"];

/// A program that runs in one or more processes at the same time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommandSpec {
    /// The command's name.
    pub name: Name,
    /// The name of the command's experiment, which is created if necessary. On submission, the
    /// leader clears this field and records the experiment in the status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub experiment: Option<String>,
    /// The program and its arguments. With an image, these are appended to the entrypoint; if
    /// empty, the image's default command runs.
    #[serde(serialize_with = "super::address::for_program")]
    pub argv: Vec<String>,
    /// Number of processes.
    pub ranks: RankCount,
    /// How many times all processes restart after one of them fails. Processes killed from outside
    /// and lost hosts do not count.
    #[serde(default)]
    pub retries: u32,
    /// How to recover from a failed process, if the processes are ranks. Defaults to
    /// [`CommandSpec::DEFAULT_RECOVERY`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Box<RecoveryPolicy>>,
    /// The retention policy for checkpoints saved through the worker. The default is the same as
    /// for a job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "keep")]
    pub checkpoint_retention: Option<Box<CheckpointPolicy>>,
    /// The command is stopped when it reaches one of these time limits.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<TimeLimit, TimeSpan>,
    /// The folder from which the command was submitted. Without `source`, it runs there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(serialize_with = "super::address::subfolder")]
    pub folder: Option<PathBuf>,
    /// How the command is isolated from other runs in that folder. With `None`, they all write to
    /// it directly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "apart")]
    pub folder_isolation: Option<FolderIsolation>,
    /// The stored copy of the folder in which the command runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<SourceId>,
    /// The checkpoints that are present at the first start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoints: Option<SourceId>,
    /// The URI of each data channel, as for a job.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(serialize_with = "super::address::read")]
    pub channels: BTreeMap<String, String>,
    /// The object selection of each channel that has a non-default one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub selections: BTreeMap<String, ObjectSelection>,
    /// The saved folders to publish.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outputs: Vec<OutputSpec>,
    /// The channels that are named pipes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub pipes: BTreeSet<String>,
    /// The channels whose files are sharded across the processes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[serde(rename = "sharded")]
    pub sharded_channels: BTreeSet<String>,
    /// The channels that are fetched while the program reads them, instead of before it starts.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub streamed_channels: BTreeSet<String>,
    /// The seed of each channel whose files are shuffled before they are sharded or piped.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub shuffle_seeds: BTreeMap<String, i64>,
    /// Whether the command runs in the environment of a SageMaker training job.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sagemaker: bool,
    /// The input and output paths in that environment, for a processing job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processing: Option<ProcessingPaths>,
    /// The contents of SageMaker's `hyperparameters.json`. By default, they are taken from the
    /// command line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hyperparameters: Option<BTreeMap<String, String>>,
    /// The Python environment to run in. Defaults to the host's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub python: Option<PythonSpec>,
    /// The container image to run in. With `None`, the command uses the host's file system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageSpec>,
    /// Regular expressions that find metrics in the output of process 0, keyed by metric name. The
    /// first capture group is the value.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub metrics: BTreeMap<String, String>,
    /// The rules that monitor the command.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rules: Rules,
    /// The metric values that a hyperparameter search needs immediately.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "marks")]
    pub milestones: Option<MilestoneSchedule>,
    /// The resources of each process.
    #[serde(default)]
    pub resources: TaskResources,
    /// The command's priority, and the hosts on which it may run.
    #[serde(default, skip_serializing_if = "QueueOptions::is_default")]
    pub queue: QueueOptions,
    /// The preferred instance type of each process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<InstanceType>,
    /// The variables from the submitting shell that select the Python environment and the programs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub shell: BTreeMap<String, String>,
    /// User-defined key-value pairs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
    /// Environment variables with encrypted values, see `store/src/encryption/secrets.rs`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, String>,
    /// Environment variables that the user has set.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
    /// A note to print before the command's output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// The SageMaker API request that created the command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<serde_json::Value>,
    /// The work to do if the command belongs to a batch transform. `argv` is then only descriptive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transform: Option<Box<BatchWork>>,
    /// The input model. The command runs in the folder with this model's files. If the command
    /// saves a new model, its parent record registers that model.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<Box<InputModel>>,
    /// Whether the command is an app, whose program serves browser requests. See
    /// [`crate::protocol::app`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub app: bool,
    /// The engine that the processes form. Only process 0 then runs the program.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<DataEngine>,
    /// Whether the processes can reach only each other over the network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub network_isolation: bool,
    /// The provenance recorded by the submitting client.
    #[serde(default, skip_serializing_if = "Origin::is_empty")]
    #[serde(serialize_with = "super::address::origin")]
    pub origin: Origin,
}

impl CommandSpec {
    /// Returns the lowest compatibility level of a worker that can run this command.
    pub fn min_worker_level(&self) -> u32 {
        let is_revised_transform =
            self.transform.as_ref().is_some_and(|work| work.batch.revision > 0);
        // A worker of level 8 would read all files, unlike the other ranks or a later attempt.
        let selects_files =
            !self.channels.is_empty() && self.environment.contains_key(DATA_FILES_VARIABLE);

        if is_revised_transform || selects_files { CURRENT_LEVEL } else { OLDEST_LEVEL }
    }

    /// The default recovery policy. A user's program may pause for any length of time between two
    /// steps. By default, a suspected hang is therefore reported, but no rank is replaced.
    pub const DEFAULT_RECOVERY: RecoveryPolicy = RecoveryPolicy {
        max_failures: 5,
        wait_for_replacement: TimeSpan::millis(0),
        spares: 0,
        hang_min: TimeSpan::millis(0),
        stragglers: crate::job::StragglerPolicy::Tell,
        straggler_min: TimeSpan::seconds(20),
    };

    /// Creates a single-process command that runs directly on its host, with default settings.
    pub fn new(name: Name, argv: Vec<String>) -> Self {
        Self {
            name,
            experiment: None,
            argv,
            ranks: RankCount::Fixed(NonZeroU32::MIN),
            retries: 0,
            recovery: None,
            checkpoint_retention: None,
            limits: BTreeMap::new(),
            folder: None,
            folder_isolation: None,
            source: None,
            checkpoints: None,
            channels: BTreeMap::new(),
            selections: BTreeMap::new(),
            outputs: Vec::new(),
            pipes: BTreeSet::new(),
            sharded_channels: BTreeSet::new(),
            streamed_channels: BTreeSet::new(),
            shuffle_seeds: BTreeMap::new(),
            sagemaker: false,
            processing: None,
            hyperparameters: None,
            python: None,
            image: None,
            metrics: BTreeMap::new(),
            rules: Rules::new(),
            milestones: None,
            resources: TaskResources::default(),
            queue: QueueOptions::default(),
            instance: None,
            shell: BTreeMap::new(),
            tags: BTreeMap::new(),
            secrets: BTreeMap::new(),
            environment: BTreeMap::new(),
            note: None,
            request: None,
            transform: None,
            model: None,
            app: false,
            engine: None,
            network_isolation: false,
            origin: Origin::default(),
        }
    }

    /// Creates a single-process command that runs a module of `python/cohort`, such as `optimize`.
    /// The worker provides the package, and installs the module's requirements.
    pub fn from_module(
        name: Name,
        module: &str,
        arguments: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        let argv_prefix =
            ["python3".to_owned(), "-m".to_owned(), format!("{COHORT_PYTHON_PACKAGE}.{module}")];
        Self::new(
            name,
            argv_prefix.into_iter().chain(arguments.into_iter().map(Into::into)).collect(),
        )
    }

    /// Stores a `CreateTrainingJob` or `CreateProcessingJob` request, and takes the tags, limits,
    /// outputs and network isolation from it.
    #[must_use]
    pub fn with_request(self, sagemaker_request: serde_json::Value) -> Self {
        Self {
            tags: request::tags(&sagemaker_request),
            limits: request::limits(&sagemaker_request),
            outputs: request::outputs(&sagemaker_request),
            network_isolation: [&sagemaker_request, &sagemaker_request["NetworkConfig"]]
                .iter()
                .any(|part| part["EnableNetworkIsolation"] == true),
            request: Some(sagemaker_request),
            ..self
        }
    }

    /// Returns the module of `python/cohort` that the command runs, if any.
    pub fn module(&self) -> Option<&str> {
        let [_, option, module, ..] = &self.argv[..] else { return None };
        module.strip_prefix(COHORT_PYTHON_PACKAGE)?.strip_prefix('.').filter(|_| option == "-m")
    }

    /// Makes the worker also install the requirements of a module such as `reading.athena`.
    pub fn add_packages(&mut self, module: &str) {
        let modules = self.environment.entry(ADDED_PACKAGES_VARIABLE.to_owned()).or_default();
        if modules.is_empty() {
            modules.push_str(module);
        } else if !modules.split(',').any(|it| it == module) {
            modules.extend([",", module]);
        }
    }

    /// Returns the modules whose requirements are installed in addition to the command's own.
    pub fn added_modules(&self) -> Vec<&str> {
        let requested = self.environment.get(ADDED_PACKAGES_VARIABLE);
        let requested = requested.into_iter().flat_map(|modules| modules.split(','));
        requested.chain(self.engine_modules().iter().copied()).collect()
    }

    /// Returns whether process 0 serves pages to browsers, as an app or as an engine's UI.
    pub fn serves_pages(&self) -> bool {
        self.app || self.engine.is_some()
    }

    /// Returns the Jupyter notebook that the command runs, if any. With an image, `argv` goes to
    /// the entrypoint instead.
    pub fn notebook(&self) -> Option<&str> {
        let runs_directly = self.image.is_none() && self.request.is_none();
        self.argv.first().map(String::as_str).filter(|it| runs_directly && it.ends_with(".ipynb"))
    }

    /// Returns the conditions that workers watch for in the command's metric points.
    pub fn metric_watch(&self) -> MetricWatch {
        MetricWatch { rules: self.rules.clone(), marks: self.milestones.clone() }
    }

    /// Returns the number of processes that are placed and replaced together, which is 1 without
    /// replica groups.
    pub fn group_size(&self) -> u32 {
        let text = self.environment.get(GROUP_SIZE_VARIABLE);
        text.and_then(|text| text.parse().ok()).map_or(1, NonZeroU32::get)
    }

    /// Returns the number of spare processes that the user has asked for.
    pub fn spares(&self) -> u32 {
        self.recovery.as_ref().map_or(0, |recovery| recovery.spares)
    }

    /// Returns the number of GPUs that each process needs or prefers.
    pub fn requested_gpus(&self) -> u32 {
        self.instance.as_ref().map_or(0, |instance| instance.size.gpus).max(self.resources.gpus)
    }
}

/// How a run is isolated from others that share its working folder. Its own changes reach the
/// folder when it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FolderIsolation {
    /// The run sees the files of runs that ended before it started. Used for schedules and
    /// triggers.
    Run,
    /// The run does not see files created by other trials of its search.
    Trial,
}

/// A model on which a command works.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InputModel {
    /// The model version, if the model is in the registry.
    pub id: Option<String>,
    /// The model's files.
    #[serde(rename = "fact")]
    pub artifact: ModelArtifact,
}

/// The folders of a SageMaker processing job, below `/opt/ml`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProcessingPaths {
    /// The path of each input channel.
    pub inputs: BTreeMap<String, PathBuf>,
    /// The paths to save as output, keyed by the name of the saved folder.
    pub outputs: BTreeMap<String, PathBuf>,
}

/// The Python packages of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PythonSpec {
    /// A requirements.txt, pyproject.toml or uv.lock, relative to the folder in which the command runs.
    pub requirements: PathBuf,
    /// Whether to reinstall the packages on each host.
    #[serde(default)]
    #[serde(rename = "is_fresh")]
    pub force_reinstall: bool,
}

/// A container image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImageSpec {
    /// The image name as for podman and docker, or a path starting with `./` in the command's
    /// folder.
    pub name: String,
    /// Whether each host checks the registry for a newer image.
    #[serde(default)]
    #[serde(rename = "is_fresh")]
    pub always_pull: bool,
    /// Whether the program can write only to its own folders and `/tmp`.
    #[serde(default)]
    pub is_read_only: bool,
    /// The manifest digest, if the project stores the image. Set by the leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
}

/// The assignment for one process of a command.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CommandAssignment {
    /// The command.
    pub spec: CommandSpec,
    /// The generation of the processes.
    pub generation: Generation,
    /// The number of this process, from 0.
    pub rank: Rank,
    /// Number of this process among those on the same worker, from 0.
    pub local_rank: u32,
    /// Number of processes on the same worker.
    pub local_world_size: u32,
    /// The index of this process's worker among the command's workers.
    #[serde(default)]
    pub group_rank: u32,
    /// Number of these workers.
    #[serde(default)]
    pub group_world_size: u32,
    /// Number of GPUs granted to the process.
    #[serde(default)]
    pub gpus: u32,
    /// The GPUs of all the command's processes on this worker, by local rank. If each process has
    /// one GPU, all of these are made visible to it, as with torchrun. If the list is empty, the
    /// process sees only its own GPUs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub local_gpus: Vec<u32>,
    /// An address for each process, by rank, at which it may listen for the others.
    #[serde(default)]
    pub peers: Vec<SocketAddr>,
    /// The user who has submitted the command.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// The conditions that the worker watches for in the metric points. Not part of `spec`, because
    /// workers of level 8 read them here.
    #[serde(default, skip_serializing_if = "MetricWatch::is_empty")]
    pub watch: MetricWatch,
    /// The command's folder isolation, kept out of `spec` for the same reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "apart")]
    pub folder_isolation: Option<FolderIsolation>,
    /// The id of the record that started the command, such as a search or a pipeline run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,
    /// For a pipeline step, the URI under which the pipeline keeps the outputs of all its runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outputs: Option<String>,
    /// Number of processes in the generation. 0 means as many as `peers`.
    #[serde(default)]
    pub world_size: u32,
    /// The newest committed checkpoint that the program has saved through a worker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<CheckpointInfo>,
    /// The generation's secret. `None` for the program of a replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Secret>,
    /// Whether the process is a spare: a standby that can replace a lost rank. `rank` is then
    /// higher than any active rank.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spare: bool,
    /// Whether the process joins a command that is already running, as a spare or a new rank. The
    /// command's folders are then already in use.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_joining: bool,
    /// Whether the task is a standby: a spare of a command that restarts as a whole. It prepares its
    /// host for a warm start, and never runs the program. `spare` and `is_joining` are set too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_standby: bool,
    /// Whether the command has asked for spares, whose hosts need to know what the program imports.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_spares: bool,
    /// Where the command's in-memory checkpoints are, if it has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshots: Option<SnapshotPeers>,
}

/// The other workers with which a worker exchanges a command's snapshots (in-memory checkpoints).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotPeers {
    /// Only snapshots of this epoch are valid. It changes when a user resumes the command, but not
    /// at a restart or with a new leader.
    pub epoch: u64,
    /// The worker that gets a copy of this worker's snapshots, on another host if possible.
    pub neighbor: Option<SocketAddr>,
    /// The connected workers that run the command or have run it, and so may hold its snapshots.
    pub holders: Vec<SocketAddr>,
}

/// Returns the options on a command line as hyperparameters, such as `epochs` and `lr` for
/// `--epochs 3 --lr=0.1`.
pub fn hyperparameters(argv: &[String]) -> BTreeMap<String, String> {
    parse_options(argv).into_iter().map(|(name, (value, _))| (name, value)).collect()
}

/// Returns each option's value, and the range of `argv` that it occupies. If an option is repeated,
/// the last one wins.
pub fn parse_options(argv: &[String]) -> BTreeMap<String, (String, Range<usize>)> {
    let mut parsed_options = BTreeMap::new();
    for (index, argument) in argv.iter().enumerate() {
        let Some(option) = argument.strip_prefix("--").filter(|option| !option.is_empty()) else {
            continue;
        };

        let next_argument =
            argv.get(index + 1).filter(|next_argument| !next_argument.starts_with("--"));
        let (name, value) = option
            .split_once('=')
            .unwrap_or((option, next_argument.map_or("true", String::as_str)));
        let argument_count = if option.contains('=') || next_argument.is_none() { 1 } else { 2 };
        parsed_options.insert(name.to_owned(), (value.to_owned(), index..index + argument_count));
    }

    parsed_options
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_job_that_selects_its_files_needs_a_worker_that_does_so() {
        let mut spec = CommandSpec::new("a".parse().expect("a name"), vec!["true".into()]);
        spec.environment.insert(DATA_FILES_VARIABLE.into(), "dataset".into());
        assert_eq!(spec.min_worker_level(), OLDEST_LEVEL, "without channels, it reads no files");

        spec.channels.insert("train".into(), "file:///data".into());
        assert_eq!(spec.min_worker_level(), CURRENT_LEVEL);

        spec.environment.clear();
        assert_eq!(spec.min_worker_level(), OLDEST_LEVEL, "a job of an earlier release");
    }

    #[test]
    fn hyperparameters_come_from_the_command_line() {
        let argv =
            ["python", "train.py", "--epochs", "3", "--lr=0.1", "--fast", "--name", "a b", "x"];
        let expected = json!({ "epochs": "3", "lr": "0.1", "fast": "true", "name": "a b" });
        assert_eq!(json!(hyperparameters(&argv.map(String::from))), expected);
    }
}
