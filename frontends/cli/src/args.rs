//! Command-line arguments, with one struct per command. Settings live in files; flags select those
//! files and override single values.
//!
//! In the help texts, a "command" is often a workload: a user's program started with `cluster run`.
//! A "job" trains a built-in algorithm from a job file, and a "generation" is one start of a job's
//! ranks. A "slot" is a worker's capacity for one process.

use std::net::SocketAddr;
use std::path::PathBuf;

use ::queue::RequestId;
use api::Name;
use api::units::{ByteSize, TimeSpan};
use clap::{Args, Subcommand, ValueEnum};

mod bench;
mod chaos;
mod collective;
mod cost;
mod hosts;
mod install;
mod launch;
mod own_cluster;
mod plan;
mod queue;
mod replay;
mod resources;
mod run;

pub use bench::{
    BenchCheckpointArgs, BenchCollectiveArgs, BenchCommand, BenchFault, BenchRecoveryArgs,
    BenchTrainArgs, CollectiveOperation, TransportChoice,
};
pub use chaos::{ChaosCommand, ChaosRunArgs};
pub use collective::{MeasurementFlags, Pacing};
pub use cost::{BudgetFlags, CleanupFlags, PriceFlags};
pub use hosts::{CertsArgs, CoordinatorArgs, EnvArgs, InviteArgs, JoinArgs, WorkerArgs};
pub use install::{CompletionsArgs, ExampleArgs, ManualArgs};
pub use launch::{LaunchArgs, LaunchTarget};
pub use plan::PlanArgs;
pub use queue::{QueueFlags, QuotaFlags, parse_count, parse_label};
pub use replay::{ChaosReplayArgs, ChaosSampleArgs, RecoveryTimeFlags, ReplayMode};
pub use resources::ResourceFlags;
pub use run::RunArgs;

/// Options that every command accepts.
#[derive(Clone, Debug, Args)]
pub struct GlobalArgs {
    /// Print results as JSON, one document per line.
    #[arg(long, global = true)]
    pub json: bool,
    /// Folder of the cluster to use, as given to `cluster up` [default: .cohort].
    #[arg(long, global = true, env = "COHORT_DIR", value_name = "FOLDER")]
    pub dir: Option<PathBuf>,
    /// The cluster.toml of the cluster to use, or of the coordinator or worker to run. `cluster up`,
    /// `cluster restore` and --local default to ./cluster.toml.
    #[arg(long, global = true, env = "COHORT_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Project that new work belongs to and that lists are limited to [default: your only one, or
    /// `default`].
    #[arg(long, global = true, env = "COHORT_PROJECT", value_name = "NAME")]
    pub project: Option<Name>,
    /// Log more: -v info, -vv debug, -vvv trace. The variable COHORT_LOG sets a filter instead.
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,
    /// True if the workload runs with --local, or is only being validated.
    #[arg(skip)]
    pub is_local: bool,
    /// Whether the command starts its own cluster.
    #[command(flatten)]
    pub own_cluster: own_cluster::StartsOwnCluster,
}

impl GlobalArgs {
    /// Returns a copy with `is_local` set, for work that must not import a model into the cluster.
    pub fn for_local_run(&self) -> Self {
        Self { is_local: true, ..self.clone() }
    }
}

/// Arguments of `cluster start-on-host`.
#[derive(Debug, Args)]
pub struct StartOnHostArgs {
    /// File that describes the hosts.
    pub hosts: PathBuf,
    /// The arguments that `ssh` would receive.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub words: Vec<String>,
}

/// Arguments of `cluster up`.
#[derive(Debug, Args)]
pub struct UpArgs {
    /// Number of workers, 1 to 64.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub workers: u32,
    /// Number of coordinators: 1, 3 or 5.
    #[arg(long, default_value_t = 1)]
    pub coordinators: u32,
    /// Slots per worker. Each rank uses one. 0 splits the CPU cores among the workers and adds
    /// endpoint slots, so that small endpoints and notebooks never block a job. With any other
    /// number, they share the slots with jobs.
    #[arg(long, default_value_t = 0)]
    pub slots: u32,
    /// Port of the first coordinator. The others use the next ports. Their HTTP ports are 10 higher, unless
    /// cluster.toml changes http.listen. 0 chooses free ports.
    #[arg(long, default_value_t = 7070)]
    pub port: u16,
}

/// A job file and its `--set` overrides.
#[derive(Clone, Debug, Args)]
pub struct JobFileArgs {
    /// The job file.
    #[arg(value_name = "JOB.toml")]
    pub path: PathBuf,
    /// Change a value of the job file, such as `--set resources.ranks=4`. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub overrides: Vec<String>,
}

/// Arguments of `cluster submit`.
#[derive(Debug, Args)]
pub struct SubmitArgs {
    /// The job to run.
    #[command(flatten)]
    pub job: JobFileArgs,
    /// The experiment that the run belongs to. A new experiment is created automatically.
    #[arg(long, value_name = "NAME")]
    pub experiment: Option<String>,
    /// Run the job on this machine without a cluster, and wait until it ends. Its files are in
    /// `.cohort/runs/NAME`, or in the folder given with --dir.
    #[arg(long)]
    pub local: bool,
    /// Show the progress until the job ends. --local always does this.
    #[arg(long, short)]
    pub follow: bool,
    /// Resume the job if it is unfinished in this cluster or the store, do nothing if it has
    /// succeeded, and otherwise start it.
    #[arg(long)]
    pub resume: bool,
}

/// Arguments of `cluster run`. Searches and schedules accept only the options in the `run` field.
#[derive(Debug, Args)]
pub struct RunOnceArgs {
    /// Resume the command if it is unfinished in this cluster or the store, do nothing if it has
    /// succeeded, and otherwise start it. Needs --name.
    #[arg(long)]
    pub resume: bool,
    /// The program to run, and its options.
    #[command(flatten)]
    pub run: RunArgs,
}

/// The name of a job. Some commands also accept an endpoint or a command of `cluster run`.
#[derive(Debug, Args)]
pub struct NameArgs {
    /// The name or id, as shown by `cluster jobs`.
    pub name: String,
}

/// Arguments of `cluster flight`, which shows the most recent operations of a job's ranks.
#[derive(Debug, Args)]
pub struct FlightArgs {
    /// The job's name or id.
    pub name: String,
    /// Show this rank only, with its last operations.
    #[arg(long)]
    pub rank: Option<u32>,
    /// Show the saved data of this generation [default: the running one, or the last one saved].
    #[arg(long)]
    pub generation: Option<u64>,
    /// Show the stack of every thread of the running ranks.
    #[arg(long, conflicts_with = "generation")]
    pub stacks: bool,
}

/// Arguments of `cluster resume`.
#[derive(Debug, Args)]
pub struct ResumeArgs {
    /// The job's name or id.
    pub name: String,
    /// Change a value of the job, such as `--set stop.max_epochs=40`, which trains a finished job further. May be
    /// repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub overrides: Vec<String>,
    /// For a command from another cluster: supply a secret again, as with `cluster run`. May be
    /// repeated.
    #[arg(long, value_name = "NAME")]
    pub secret: Vec<String>,
    /// For a command from another cluster: resume with this number of processes.
    #[arg(long, value_name = "N")]
    pub ranks: Option<std::num::NonZeroU32>,
    /// Continue a command although its data have changed, or a job whose images cannot be compared
    /// with its checkpoint.
    #[arg(long)]
    pub allow_changed_data: bool,
    /// For a run from another cluster: continue without its oldest checkpoints if their list is damaged.
    #[arg(long)]
    pub allow_lost_checkpoints: bool,
    /// Run the job on this machine without a cluster. Needs --dir with the folder of its first run, or --config with its store.
    #[arg(long)]
    pub local: bool,
    /// Show the progress until the job ends. --local always does this.
    #[arg(long, short)]
    pub follow: bool,
    /// For a command: print its output and return its exit code, as `cluster run` does. Also works
    /// if it is already running.
    #[arg(long, conflicts_with_all = ["local", "follow", "overrides"])]
    pub attach: bool,
}

/// Arguments of `cluster drain`.
#[derive(Debug, Args)]
pub struct DrainArgs {
    /// The worker's name.
    pub worker: String,
    /// Kill tasks that still run on the worker after this time, such as 2m [default:
    /// worker.stop_timeout in the worker's cluster.toml].
    #[arg(long, value_name = "TIME")]
    pub deadline: Option<TimeSpan>,
}

/// Arguments of the commands that take only a worker's name.
#[derive(Debug, Args)]
pub struct WorkerNameArgs {
    /// The worker's name.
    pub worker: String,
}

/// Subcommands of `cluster checkpoint`.
#[derive(Debug, Subcommand)]
pub enum CheckpointCommand {
    /// Read checkpoints completely and compare their checksums.
    Verify {
        /// The job's name or id.
        job: String,
        /// Verify the checkpoint of this step only.
        #[arg(long)]
        step: Option<u64>,
    },
    /// Show which tensors differ between two checkpoints, and by how much.
    Diff {
        /// The job's name or id.
        job: String,
        /// Step of the first checkpoint [default: the one before the second].
        #[arg(long, value_name = "STEP")]
        from: Option<u64>,
        /// Step of the second checkpoint [default: the newest].
        #[arg(long, value_name = "STEP")]
        to: Option<u64>,
    },
    /// List files that no checkpoint needs, with their sizes.
    Gc {
        /// The job's name or id.
        job: String,
        /// Delete these files. The job must have ended.
        #[arg(long)]
        delete: bool,
    },
    /// Write the weights of a checkpoint to one safetensors file.
    Export {
        /// The job's name or id.
        job: String,
        /// The file to write.
        #[arg(long, short, value_name = "FILE")]
        output: PathBuf,
        /// Step of the checkpoint [default: the newest].
        #[arg(long)]
        step: Option<u64>,
    },
}

/// Arguments of `cluster serve`.
#[derive(Debug, Args)]
pub struct ServeArgs {
    /// The model: NAME, NAME:VERSION or NAME@ALIAS; a job, a run or a logged model; a folder; or `hf://ORG/NAME`.
    pub model: String,
    /// Address to listen on [default: serve.listen in cluster.toml].
    #[arg(long)]
    pub listen: Option<SocketAddr>,
    /// Also answer other Unix users of this host, such as a proxy's user. They need no credentials.
    #[arg(long)]
    pub allow_other_users: bool,
    /// Compute on the first GPU that CUDA_VISIBLE_DEVICES allows. A language model that does not
    /// fit there uses all of them, with vLLM.
    #[arg(long)]
    pub gpu: bool,
    /// Number of GPUs for a language model. With several, vLLM serves it.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub gpus: Option<u32>,
    /// Engine for a language model: `auto` or `vllm`.
    #[arg(long, default_value = "auto")]
    pub engine: api::spec::engine::ServingEngine,
    /// Context length in vLLM [default: the longest that fits the GPUs].
    #[arg(long, value_name = "TOKENS")]
    pub max_model_len: Option<u32>,
    /// With roles enabled: run the Python code of another user's model on this machine, with your
    /// permissions.
    #[arg(long)]
    pub trust_code: bool,
    /// Standard input is a socket to a process that runs the neural network, as for an optimised
    /// model.
    #[arg(long, hide = true)]
    pub network_on_stdin: bool,
}

/// Arguments of `cluster predict`.
#[derive(Debug, Args)]
pub struct PredictArgs {
    /// An endpoint or its URL. Or a model to run on this machine, as for `cluster serve`.
    pub model: String,
    /// File with the request (.csv, .tsv, .xlsx, .parquet, .json, .jsonl, .png, .jpg or .txt); `-` for standard input.
    #[arg(long, short, value_name = "FILE", conflicts_with_all = ["text", "chat"])]
    pub input: Option<PathBuf>,
    /// Text for a language model to continue.
    #[arg(long, short, conflicts_with = "chat")]
    pub text: Option<String>,
    /// Message for a chat model to answer.
    #[arg(long, value_name = "TEXT")]
    pub chat: Option<String>,
    /// Maximum number of tokens to generate [default: 64; with --chat, no limit].
    #[arg(long)]
    pub max_tokens: Option<u32>,
    /// Sampling temperature. 0 always picks the most likely token.
    #[arg(long, default_value_t = 0.8)]
    pub temperature: f32,
    /// Sample only from this many of the most likely tokens [default: the model's own number, or all].
    #[arg(long)]
    pub top_k: Option<u32>,
    /// Random seed. The same seed gives the same text [default: random].
    #[arg(long)]
    pub seed: Option<u64>,
    /// Print a language model's output as it is generated.
    #[arg(long, conflicts_with = "input")]
    pub stream: bool,
    /// Show how much each column changed each prediction, compared with a typical training row.
    #[arg(long, conflicts_with_all = ["text", "chat", "stream", "queue"])]
    pub explain: bool,
    /// For an endpoint of `cluster deploy --many`: the model to call, as its path in the folder.
    #[arg(long, value_name = "PATH")]
    pub target_model: Option<String>,
    /// For a model of `cluster combine --direct`: the container to call.
    #[arg(long, value_name = "NAME")]
    pub container: Option<String>,
    /// Compute on the first GPU that CUDA_VISIBLE_DEVICES allows. Not for an endpoint.
    #[arg(long)]
    pub gpu: bool,
    /// With roles enabled: run the Python code of another user's model on this machine, with your
    /// permissions.
    #[arg(long)]
    pub trust_code: bool,
    #[command(flatten)]
    pub queued: AsyncRequestFlags,
}

/// Arguments of `cluster download`.
#[derive(Debug, Args)]
pub struct DownloadArgs {
    /// A command, or another run.
    pub name: String,
    /// Folder to write; it must not exist yet [default: NAME in the current folder].
    #[arg(long, short, value_name = "FOLDER")]
    pub output: Option<PathBuf>,
}

/// Arguments of `cluster export`.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// The model: NAME, NAME:VERSION or NAME@ALIAS; a job, a run or a logged model; a folder; or `hf://ORG/NAME`.
    pub model: String,
    /// The output format.
    #[arg(long, value_enum)]
    pub format: ExportFormat,
    /// The language model adapter to export or merge into the weights, or `base` for none [default:
    /// the model's default adapter].
    #[arg(long, value_name = "NAME")]
    pub adapter: Option<String>,
    /// The type of the exported weights [default: f32, or a sharded model's own type].
    #[arg(long, value_enum, value_name = "TYPE")]
    pub dtype: Option<ExportDtype>,
    /// Split a language model into files of at most this size, with Hugging Face's index [default:
    /// one file, or 5GB for a sharded model].
    #[arg(long, value_name = "SIZE")]
    pub max_shard_size: Option<ByteSize>,
    /// File or folder to write; it must not exist yet [default: MODEL.onnx or MODEL-FORMAT in the
    /// current folder].
    #[arg(long, short, value_name = "PATH")]
    pub output: Option<PathBuf>,
}

/// The types that `cluster export` can write weights in.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum ExportDtype {
    /// 32-bit floats.
    #[value(aliases = ["float32", "fp32"])]
    F32,
    /// 16-bit floats.
    #[value(alias = "bfloat16")]
    Bf16,
}

/// Arguments of `cluster import`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// A model on the Hugging Face hub as `hf://ORG/NAME[@REVISION][/FILE.gguf]`, a folder in the
    /// hub's layout (config.json, tokenizer.json, *.safetensors), a .gguf file, or a folder with a
    /// model that Cohort trained.
    pub path: PathBuf,
    /// The model's name [default: the name of the repository, file or folder].
    #[arg(long)]
    pub name: Option<Name>,
    /// Convert the weights to this type [default: no conversion].
    #[arg(long, value_enum, value_name = "TYPE")]
    pub weights: Option<WeightFormatArg>,
    /// Import the model even if its generation_config.json has unsupported settings.
    #[arg(long)]
    pub ignore_generation_config: bool,
}

/// The types that `cluster import` can convert weights to.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum WeightFormatArg {
    /// 32-bit floats.
    F32,
    /// 16-bit floats.
    Bf16,
    /// 8.5 bits: Q8_0 of llama.cpp.
    Int8,
    /// 4.5 bits: Q4_0 of llama.cpp, with Q8_0 for the output layer.
    Int4,
}

/// The output formats of `cluster export`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ExportFormat {
    /// A folder with the weights under PyTorch's names. `transformers` loads a language model from
    /// it.
    Safetensors,
    /// One file for ONNX Runtime.
    Onnx,
    /// Like `safetensors`, plus a model.py for models that `transformers` does not support.
    Pytorch,
    /// A folder with only a language model's adapter, for PEFT to load.
    Peft,
    /// The files that a command of `cluster run` left in CLUSTER_MODEL_DIR, or those of a built-in
    /// algorithm such as `kmeans`. For `blazingtext` they are fastText's.
    Files,
}

/// Subcommands of `cluster data`.
#[derive(Debug, Subcommand)]
pub enum DataCommand {
    /// Read data as a job would, and report what is used and what is left out.
    Check(DataCheckArgs),
    /// Convert text files into one file of tokens.
    Pack(DataPackArgs),
    /// Read every sample of a built-in network without training, and measure the speed.
    Scan(DataScanArgs),
}

/// Arguments of `cluster data check`.
#[derive(Debug, Args)]
pub struct DataCheckArgs {
    /// A job file, or the data itself: files, folders or s3:// URIs. The first is checked as
    /// training data, the others as validation data. NAME=PATH checks the data as channel NAME. If
    /// a folder has both training and test files, `train=` checks the training files and
    /// `validation=` checks the test files.
    #[arg(required = true, value_name = "DATA")]
    pub channels: Vec<String>,
    /// Accept the data even if more than 1 % of the samples, or a whole class, cannot be used.
    #[arg(long)]
    pub allow_skipped: bool,
    /// Read the data as rows of features, even if it could be images or text.
    #[arg(long)]
    pub rows: bool,
    /// The sheet to read, if a workbook has several.
    #[arg(long, value_name = "NAME", value_parser = parse_sheet)]
    pub sheet: Option<String>,
    /// The encoding of text without a byte order mark, such as cp1252 [default: UTF-8]. A job file
    /// names it in a channel's content type instead.
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    pub encoding: Option<String>,
}

/// Checks a sheet's name that will be passed in a content type, where `;` ends a value.
pub(crate) fn parse_sheet(name: &str) -> Result<String, &'static str> {
    if name.is_empty() {
        return Err("expected the name of a sheet");
    }
    if name.contains(';') {
        return Err("a sheet with `;` in its name cannot be selected: rename it in the workbook");
    }
    Ok(name.to_owned())
}

/// Checks the name of an encoding.
pub(crate) fn parse_encoding(name: &str) -> Result<String, &'static str> {
    table_reader::find_encoding(name).map(|_| name.to_owned()).map_err(|_| {
        "unknown encoding: expected a name such as cp1252 (Windows' \"ANSI\" in Western Europe and \
         the Americas), cp1251 or shift_jis"
    })
}

/// Keeps the positions of samples from overflowing.
const MAX_SCAN_STEPS: u64 = 1_000_000_000;

/// Arguments of `cluster data scan`.
#[derive(Debug, Args)]
pub struct DataScanArgs {
    /// The job whose data are read.
    #[command(flatten)]
    pub job: JobFileArgs,
    /// Read only the share of this data-parallel rank.
    #[arg(long, value_name = "R", default_value_t = 0)]
    pub rank: u32,
    /// The number of ranks that share the data.
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub ranks: u32,
    /// Skip this many steps, as a resumed job would.
    #[arg(long, value_name = "STEP", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=MAX_SCAN_STEPS))]
    pub start_step: u64,
    /// The number of steps to read [default: all training data, and then the validation data].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=MAX_SCAN_STEPS))]
    pub steps: Option<u64>,
    /// Consume this many samples per second, to see how long a model of that speed would wait.
    #[arg(long, value_name = "SAMPLES", value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
}

/// Arguments of `cluster data pack`.
#[derive(Debug, Args)]
pub struct DataPackArgs {
    /// Files and folders with text.
    pub inputs: Vec<PathBuf>,
    /// The file to write.
    #[arg(long, short, value_name = "FILE")]
    pub output: PathBuf,
    /// A tokenizer.json [default: one token per byte].
    #[arg(long, value_name = "FILE")]
    pub tokenizer: Option<PathBuf>,
    /// The token between texts, or '' for none [default: a usual one such as <|endoftext|>, else
    /// the one in the tokenizer_config.json next to the tokenizer].
    #[arg(long, value_name = "TOKEN", requires = "tokenizer")]
    pub end_token: Option<String>,
    /// The key or column that holds each row's text [default: detected].
    #[arg(long, value_name = "NAME")]
    pub text_column: Option<String>,
    /// The encoding of files without a byte order mark, such as cp1252 [default: UTF-8].
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    pub encoding: Option<String>,
    /// Use only files with these extensions, separated by commas [default: all text files].
    #[arg(long, value_delimiter = ',')]
    pub extensions: Vec<String>,
    /// Skip files that cannot be read instead of failing.
    #[arg(long)]
    pub allow_skipped: bool,
    /// Also pack the sources of Rust crates, from cargo's registry folder. The file has one crate
    /// name per line.
    #[arg(long, value_name = "FILE", requires = "lock")]
    pub crates: Option<PathBuf>,
    /// The Cargo.lock with the versions of these crates.
    #[arg(long, value_name = "FILE")]
    pub lock: Option<PathBuf>,
}

/// Arguments of `cluster algorithms`.
#[derive(Debug, Args)]
pub struct AlgorithmsArgs {
    /// The algorithm to describe [default: list all].
    pub name: Option<String>,
    /// Describe all algorithms in Markdown, as in docs/reference/algorithms.md.
    #[arg(long, conflicts_with = "name")]
    pub markdown: bool,
}

/// Arguments of `cluster catalogue`.
#[derive(Debug, Args)]
pub struct CatalogueArgs {
    /// The entry to describe [default: list all].
    pub id: Option<String>,
    /// List only the entries of this task, such as text-generation.
    #[arg(long, conflicts_with = "id")]
    pub task: Option<String>,
    /// List only the entries that contain these words.
    #[arg(long, value_name = "WORDS", conflicts_with = "id")]
    pub search: Option<String>,
    /// Print a job file that fine-tunes the entry.
    #[arg(long, requires = "id")]
    pub job: bool,
}

/// The options of `cluster predict` for asynchronous endpoints.
#[derive(Debug, Args)]
#[command(next_help_heading = "Asynchronous requests")]
#[command(group = clap::ArgGroup::new("queue").multiple(true))]
pub struct AsyncRequestFlags {
    /// Put the request into the endpoint's queue, and print its id. The input can be up to 1 GiB.
    #[arg(long = "async", conflicts_with_all = ["gpu", "stream"], group = "queue")]
    pub is_async: bool,
    /// Print the output of the request with this id.
    #[arg(long, value_name = "ID", conflicts_with_all = ["input", "text", "chat", "gpu", "backlog", "ttl", "timeout"], group = "queue")]
    pub result: Option<RequestId>,
    /// List the unfinished requests.
    #[arg(long, conflicts_with_all = ["input", "text", "chat", "gpu", "wait", "output", "ttl", "timeout"], group = "queue")]
    pub backlog: bool,
    /// Wait until the request has ended, and print its output.
    #[arg(long, requires = "queue")]
    pub wait: bool,
    /// Wait, and write the output to this file.
    #[arg(long, short, value_name = "FILE", requires = "queue")]
    pub output: Option<PathBuf>,
    /// The request fails if no replica has taken it within this time [default and limit: 6h].
    #[arg(long, value_name = "TIME", requires = "is_async")]
    pub ttl: Option<TimeSpan>,
    /// The request fails if the model takes longer than this [default: 15m; limit: 1h].
    #[arg(long, value_name = "TIME", requires = "is_async")]
    pub timeout: Option<TimeSpan>,
}
