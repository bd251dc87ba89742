//! job.toml: what to train, on which data, with which resources, and when to stop.
//!
//! [`JobSpec`] is the parsed file, with defaults filled in, `--set` overrides applied and paths
//! made absolute. It is stored in the job's record and never changes.

mod batch;
mod checks;
mod output;
mod overrides;
mod parallel;
mod paths;
mod ranks;
mod unset;

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU32;
use std::path::Path;

use serde::{Deserialize, Serialize};

pub use self::batch::{BatchConfig, DEFAULT_LANES, MAX_LANES};
use self::checks::invalid_uri_error;
pub use self::output::{OutputConfig, OutputDtype};
pub use self::overrides::{apply_overrides, changes_only_encoding, content_type_override};
pub use self::parallel::{
    Determinism, GradientPrecision, ParallelConfig, PipelineSchedule, PlanningMode, Recompute,
};
pub use self::ranks::{ElasticRange, RankCount};
pub use self::unset::UnsetSettings;
use crate::buckets::{self, ObjectSelection, OutputSpec};
pub use crate::channel::{BASE_CHANNEL, Channel, is_training_channel};
use crate::document::{self, DocumentError};
use crate::ids::{Name, Step};
use crate::origin::Origin;
use crate::queue::QueueOptions;
use crate::request::SageMakerRequest;
use crate::rules::{MetricWatch, MilestoneSchedule, Rules};
use crate::schema::{HyperparameterValue, SchemaError};
use crate::units::{ByteSize, TimeSpan};

/// The kind (record type) under which jobs are stored. A job's record is keyed by its workload id.
pub const KIND_JOB: &str = "job";

/// A job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobSpec {
    /// The job's name.
    pub name: Name,
    /// The experiment to which the run belongs. It is created with its first run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub experiment: Option<String>,
    /// The algorithm; `cluster algorithms` lists them.
    pub algorithm: String,
    /// Seed of all random numbers of the job.
    #[serde(default)]
    pub seed: u64,
    /// The model that training starts from. If unset, the weights are random.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<ModelSection>,
    /// The data: `train`, and any other channels that the algorithm accepts.
    #[serde(default)]
    pub channels: BTreeMap<String, Channel>,
    /// Whether to train even if loading skips unreadable data, a whole class, or more than 1 % of
    /// the samples.
    #[serde(default)]
    pub allow_skipped: bool,
    /// Settings of the algorithm and the optimiser; `cluster algorithms` describes them.
    #[serde(default)]
    pub hyperparameters: BTreeMap<String, HyperparameterValue>,
    /// Number of samples per step.
    #[serde(default)]
    pub batch: BatchConfig,
    /// The hardware that the job runs on.
    #[serde(default)]
    pub resources: JobResources,
    /// The job's priority, and the hosts on which it may run.
    #[serde(default, skip_serializing_if = "QueueOptions::is_default")]
    pub queue: QueueOptions,
    /// How the work is split across the ranks.
    #[serde(default)]
    pub parallel: ParallelConfig,
    /// When checkpoints are written, and which are kept.
    #[serde(default)]
    pub checkpoint: CheckpointPolicy,
    /// How the final model is stored.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub output: OutputConfig,
    /// When the job ends.
    #[serde(default)]
    pub stop: StopConditions,
    /// How often validation runs.
    #[serde(default)]
    pub evaluate: EvaluationConfig,
    /// How the job recovers when a rank fails.
    #[serde(default)]
    pub recovery: RecoveryPolicy,
    /// Rules that monitor training, keyed by name, such as `loss-not-decreasing = { stop = true }`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rules: Rules,
    /// The metric values by which a tuning job compares its trials. Set by the tuning job, and not
    /// allowed in the job file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub marks: Option<MilestoneSchedule>,
    /// Any key = value pairs.
    #[serde(default)]
    pub tags: BTreeMap<String, String>,
    /// The job's provenance, such as its git commit. Set by the client, and not allowed in the job
    /// file.
    #[serde(default, skip_serializing_if = "Origin::is_empty")]
    pub origin: Origin,
    /// The SageMaker request that created the job. Set by the SageMaker API, and not allowed in the
    /// job file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requested: Option<Box<SageMakerRequest>>,
    /// The settings that Cohort may choose when the job is submitted.
    #[serde(skip)]
    pub unset: UnsetSettings,
}

/// The model that a job starts from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ModelSection {
    /// A registered model, such as `smollm2` or `smollm2:1`, or a folder with model.safetensors and
    /// model.json. A relative path starts at the folder of job.toml.
    pub from: String,
}

/// Converts a nonzero constant to a `NonZeroU32`.
const fn non_zero(number: u32) -> NonZeroU32 {
    NonZeroU32::new(number).expect("not zero")
}

/// The device that a rank computes on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DeviceKind {
    /// The CPU.
    #[default]
    Cpu,
    /// An NVIDIA GPU.
    Cuda,
}

impl fmt::Display for DeviceKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The precision to which matrix multiplication inputs are rounded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Precision {
    /// No rounding: 32-bit floats.
    #[default]
    F32,
    /// TensorFloat-32, on a GPU: the range of f32, with 11 significant bits.
    Tf32,
    /// bfloat16: the range of f32, with 8 significant bits. Sums and weights keep 32 bits.
    Bf16,
    /// Like `Bf16`, with 8-bit floats in the products of a transformer's layers, on a GPU.
    Fp8,
}

impl Precision {
    /// Returns whether activations are in bf16 on a GPU.
    pub fn uses_bf16(self) -> bool {
        matches!(self, Self::Bf16 | Self::Fp8)
    }
}

impl fmt::Display for Precision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The hardware that a job runs on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct JobResources {
    /// The device that ranks compute on.
    pub device: DeviceKind,
    /// The precision of matrix multiplication inputs. Some CPUs multiply `bf16` in half the time.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub precision: Precision,
    /// Number of ranks, or `{ min, max }` for a job that can run on different numbers of ranks.
    pub ranks: RankCount,
    /// Number of threads with which each rank computes.
    pub threads_per_rank: NonZeroU32,
    /// Memory limit of each rank. A rank that uses more is killed. Unlimited by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<ByteSize>,
}

impl Default for JobResources {
    fn default() -> Self {
        Self {
            device: DeviceKind::Cpu,
            precision: Precision::F32,
            ranks: RankCount::Fixed(non_zero(1)),
            threads_per_rank: non_zero(1),
            memory: None,
        }
    }
}

/// Compression of checkpoint shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Compression {
    /// No compression, because trained weights hardly become smaller.
    #[default]
    None,
    /// zstd, level 1.
    Zstd,
}

/// When checkpoints are written, and which are kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CheckpointPolicy {
    /// Steps between checkpoints. With 0, a checkpoint is written only at the end.
    pub every_steps: u64,
    /// Number of the newest checkpoints that are kept. Older ones are deleted.
    pub keep: NonZeroU32,
    /// Checkpoints at multiples of this step are never deleted. 0 disables this.
    pub keep_every_steps: u64,
    /// If set, also keep the best checkpoints by a metric.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_best: Option<KeepBest>,
    /// Compression of the files.
    pub compression: Compression,
    /// The action to take if the previous checkpoint is still being written.
    pub when_behind: WhenBehind,
    /// Only write tensors that have changed since the previous checkpoint.
    pub incremental: bool,
}

/// The action to take if a checkpoint is due while the previous one is still being written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WhenBehind {
    /// Training waits until the previous one is written.
    #[default]
    Wait,
    /// The new checkpoint is skipped.
    Skip,
}

/// Which checkpoints are kept because of their metrics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeepBest {
    /// A metric such as `validation:loss`, measured at the step of the checkpoint.
    pub metric: String,
    /// Whether the smallest or the largest value is best.
    pub mode: BestMode,
    /// Number of checkpoints that are kept.
    #[serde(default = "KeepBest::default_count")]
    pub count: NonZeroU32,
}

/// Which value of a metric is best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BestMode {
    /// The smallest, for example of a loss.
    Min,
    /// The largest, for example of an accuracy.
    Max,
}

impl KeepBest {
    const fn default_count() -> NonZeroU32 {
        non_zero(1)
    }
}

impl CheckpointPolicy {
    /// Returns whether the checkpoint at `step` is never deleted.
    pub fn is_kept_permanently(&self, step: Step) -> bool {
        self.keep_every_steps > 0 && step.0.is_multiple_of(self.keep_every_steps)
    }
}

impl Default for CheckpointPolicy {
    fn default() -> Self {
        Self {
            every_steps: 100,
            keep: non_zero(3),
            keep_every_steps: 0,
            keep_best: None,
            compression: Compression::None,
            when_behind: WhenBehind::Wait,
            incremental: false,
        }
    }
}

/// The action to take when the loss or the gradient is not finite.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DivergencePolicy {
    /// The job fails.
    #[default]
    Stop,
    /// The step is skipped, and training continues with the next one.
    Skip,
}

/// When the job ends. A neural network needs `max_steps` or `max_epochs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StopConditions {
    /// Number of steps.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_steps: Option<u64>,
    /// Number of passes over the training data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_epochs: Option<u64>,
    /// Maximum running time, after which the job writes a checkpoint and stops.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_time: Option<TimeSpan>,
    /// Maximum time in the queue, including waits after interruptions. The job then stops and keeps
    /// its checkpoints. Unlimited by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_wait: Option<TimeSpan>,
    /// The action to take when the loss or the gradient is not finite.
    pub divergence: DivergencePolicy,
    /// Number of consecutive steps that may be skipped before the job fails.
    pub max_skips: NonZeroU32,
}

impl Default for StopConditions {
    fn default() -> Self {
        Self {
            max_steps: None,
            max_epochs: None,
            max_time: None,
            max_wait: None,
            divergence: DivergencePolicy::Stop,
            max_skips: non_zero(10),
        }
    }
}

/// How often validation runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EvaluationConfig {
    /// Steps between validations. With 0, validation runs only at the end.
    pub every_steps: u64,
}

/// How a job recovers when a rank fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RecoveryPolicy {
    /// Number of failures without progress that are tolerated. The next failure fails the job.
    /// Progress means a new checkpoint, or a new step whose result is still held by a surviving
    /// rank.
    pub max_failures: u32,
    /// How long an elastic job waits for a lost rank to be replaced before it continues with fewer
    /// ranks. With 0, it does not wait.
    pub wait_for_replacement: TimeSpan,
    /// Number of spare processes. They have read the data and built the model, and replace a lost
    /// rank at once.
    pub spares: u32,
    /// Minimum time without a report before training counts as hung. The silence must also last ten
    /// times the longest interval between steps so far. The rank at fault is then replaced. 0
    /// disables this.
    pub hang_min: TimeSpan,
    /// How to handle a rank that is persistently slower than the others.
    pub stragglers: StragglerPolicy,
    /// How long a rank must be slower before action is taken. It must also be slower for at least
    /// 20 steps.
    pub straggler_min: TimeSpan,
}

/// How to handle a rank that is persistently slower than the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StragglerPolicy {
    /// Do nothing.
    Ignore,
    /// Report it in the job's history.
    #[default]
    Tell,
    /// Report it, and replace it as soon as another process is available.
    Replace,
}

impl Default for RecoveryPolicy {
    fn default() -> Self {
        Self {
            max_failures: 3,
            wait_for_replacement: TimeSpan::millis(0),
            spares: 0,
            hang_min: TimeSpan::seconds(30),
            stragglers: StragglerPolicy::Tell,
            straggler_min: TimeSpan::seconds(20),
        }
    }
}

/// An invalid job file.
#[derive(Debug, thiserror::Error)]
pub enum JobError {
    /// The file cannot be read as a job.
    #[error(transparent)]
    Document(#[from] DocumentError),
    /// `--set` is malformed.
    #[error("`--set {text}`: expected KEY=VALUE, such as `--set stop.max_steps=100`")]
    Override {
        /// The argument.
        text: String,
    },
    /// A value is not allowed, or conflicts with another one.
    #[error("{0}")]
    InvalidValue(String),
    /// The job has more data-parallel ranks than lanes.
    #[error(
        "resources.ranks = {ranks} is too high for batch.lanes = {lanes}: ranks that compute \
         different samples need at least one lane each. Use at most {max_ranks} ranks, or \
         {alternative}"
    )]
    TooFewLanes {
        /// The requested number of ranks.
        ranks: u32,
        /// The job's number of lanes.
        lanes: u32,
        /// The most ranks that these lanes allow.
        max_ranks: u32,
        /// What the user can do instead of lowering the ranks.
        alternative: String,
    },
    /// The algorithm does not allow a value.
    #[error(transparent)]
    Schema(#[from] SchemaError),
}

impl JobSpec {
    /// Reads and checks a job file. `overrides` are the values of `--set`.
    pub fn load(path: &Path, overrides: &[String]) -> Result<Self, JobError> {
        let text = document::read_text(path)?;
        let folder = path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
        Self::parse(&text, &path.display().to_string(), folder, overrides)
    }

    /// Returns the URI of each data channel.
    pub fn channel_uris(&self) -> BTreeMap<String, String> {
        self.channels.iter().map(|(name, channel)| (name.clone(), channel.uri.clone())).collect()
    }

    /// Returns the names of the channels that must be streamed.
    pub fn streamed_channels(&self) -> impl Iterator<Item = &String> {
        self.channels.iter().filter(|(_, channel)| channel.is_streamed()).map(|(name, _)| name)
    }

    /// Returns the object selection of each channel that has a non-default one.
    pub fn selections(&self) -> BTreeMap<String, ObjectSelection> {
        if let Some(requested) = &self.requested {
            return requested.selections.clone();
        }

        let references_files = |channel: &Channel| {
            let names =
                buckets::manifest_attributes(channel.content_type.as_deref().unwrap_or_default());
            channel.uri.ends_with(".manifest")
                || names.iter().any(|name| name.ends_with(buckets::REFERENCE_SUFFIX))
        };

        let augmented_selection =
            ObjectSelection { rule: buckets::SelectionRule::Augmented, buckets: None };
        let manifests = self.channels.iter().filter(|(_, channel)| references_files(channel));
        manifests.map(|(name, _)| (name.clone(), augmented_selection.clone())).collect()
    }

    /// Returns where the job's model is published.
    pub fn outputs(&self) -> &[OutputSpec] {
        self.requested.as_ref().map_or(&[], |it| &it.outputs)
    }

    /// Parses and validates the text of a job file. Relative paths start at `folder`, and
    /// `source_name` identifies the text in errors.
    pub fn parse(
        text: &str,
        source_name: &str,
        folder: &Path,
        overrides: &[String],
    ) -> Result<Self, JobError> {
        // Parsed without the overrides first, so that an error in the file names its line.
        let mut spec: Self = document::parse(text, source_name)?;
        let mut table: toml::Table = document::parse(text, source_name)?;
        apply_overrides(&mut table, overrides)?;
        let unset = UnsetSettings::from_job_file(&table);
        if !overrides.is_empty() {
            spec = document::from_table(table, &format!("{source_name} with --set"))?;
        }

        spec.unset = unset;
        spec.batch.has_automatic_lanes = unset.lanes;
        spec.choose_lanes();

        let reserved_keys = [
            ("marks", spec.marks.is_some()),
            ("origin", !spec.origin.is_empty()),
            ("requested", spec.requested.is_some()),
        ];
        if let Some((key, _)) = reserved_keys.into_iter().find(|(_, is_set)| *is_set) {
            let message = format!("`{source_name}`: remove `{key}`, which only the cluster sets");
            return Err(JobError::InvalidValue(message));
        }

        for (name, channel) in &mut spec.channels {
            channel.uri = crate::channel::resolve_uri(&channel.uri, folder)
                .map_err(|problem| invalid_uri_error(name, &channel.uri, &problem))?;
        }
        spec.resolve_tokenizer_path(folder)?;

        spec.validate()?;
        Ok(spec)
    }

    /// Builds a job with a single channel, for inspecting its data. A relative path is resolved
    /// against the current folder.
    pub fn from_channel(name: &str, uri: &str) -> Result<Self, JobError> {
        let mut table = toml::Table::new();
        table.insert("name".into(), "data".into());
        table.insert("algorithm".into(), String::new().into());
        let mut spec: Self = document::from_table(table, "the channel")?;
        spec.stop.max_steps = Some(1);

        let uri = crate::channel::resolve_uri(uri, Path::new("."))
            .map_err(|problem| invalid_uri_error(name, uri, &problem))?;
        spec.channels.insert(name.to_owned(), Channel::new(uri));

        spec.validate()?;
        Ok(spec)
    }

    /// Returns the conditions that workers watch for in the job's metric points.
    pub fn metric_watch(&self) -> MetricWatch {
        MetricWatch { rules: self.rules.clone(), marks: self.marks.clone() }
    }

    /// Returns whether the job has validation data: a channel, or a fraction of the training data.
    pub fn has_validation_data(&self) -> bool {
        let fraction = self.hyperparameters.get("validation_fraction");
        self.channels.contains_key("validation")
            || matches!(fraction, Some(HyperparameterValue::Float(fraction)) if *fraction > 0.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINIMAL_JOB: &str = "name = \"a\"\nalgorithm = \"transformer\"\n[stop]\nmax_steps = 1\n";

    fn parse(text: &str, overrides: &[&str]) -> Result<JobSpec, JobError> {
        let overrides: Vec<String> = overrides.iter().map(|&s| s.to_owned()).collect();
        JobSpec::parse(text, "job.toml", Path::new("/data"), &overrides)
    }

    fn parse_error(text: &str, overrides: &[&str]) -> String {
        parse(text, overrides).expect_err("accepted").to_string()
    }

    #[test]
    fn overrides_reach_nested_keys_and_keep_types() {
        let set = ["resources.ranks=3", "batch.global=24", "name=b", "tags.team=vision"];
        let spec = parse(MINIMAL_JOB, &set).expect("valid");
        assert_eq!((spec.resources.ranks.max(), spec.batch.global.get()), (3, 24));
        assert_eq!((spec.name.as_str(), spec.tags["team"].as_str()), ("b", "vision"));
    }

    #[test]
    fn relative_paths_are_taken_from_the_job_file() {
        let text = format!("{MINIMAL_JOB}[channels.train]\nuri = \"file://x.csv\"\n");
        assert_eq!(parse(&text, &[]).expect("valid").channels["train"].uri, "file:///data/x.csv");
    }

    #[test]
    fn conflict_errors_name_both_values() {
        let ranks_error = parse_error(MINIMAL_JOB, &["resources.ranks=9", "batch.lanes=8"]);
        assert!(
            ranks_error.contains("resources.ranks = 9") && ranks_error.contains("batch.lanes = 8")
        );

        let mesh_error = parse_error(
            MINIMAL_JOB,
            &["resources.ranks=6", "parallel.pipeline=4", "parallel.data=2"],
        );
        assert!(
            mesh_error.contains("ranks = 6 is not parallel.data = 2 × parallel.pipeline = 4"),
            "{mesh_error}"
        );

        let batch_error = parse_error(MINIMAL_JOB, &["batch.global=20", "batch.lanes=8"]);
        assert!(batch_error.contains("not a multiple"));
        assert!(parse_error(MINIMAL_JOB, &["batch.microbatch=3"]).contains("does not divide"));
        assert!(parse_error(MINIMAL_JOB, &["resources.rank=2"]).contains("did you mean `ranks`?"));
        assert!(
            parse_error(MINIMAL_JOB, &["resources.device=gpu"]).contains("did you mean `cuda`?")
        );
        assert!(parse_error(MINIMAL_JOB, &["nonsense"]).contains("KEY=VALUE"));

        let channel_error = parse_error(MINIMAL_JOB, &["channels.train=x.csv"]);
        assert!(
            channel_error.contains("expected a table such as { uri = \"train.csv\" }"),
            "{channel_error}"
        );

        let wait_error = parse_error(MINIMAL_JOB, &["stop.max_wait=0s"]);
        assert!(wait_error.starts_with("stop.max_wait = 0s: expected at least 1s"), "{wait_error}");
        assert!(parse_error(MINIMAL_JOB, &["stop.max_wait=8hours"]).contains("\"2h\""));
        assert!(parse(MINIMAL_JOB, &["stop.max_wait=2h"]).is_ok());

        // 16 ranks exceed the default of 8 lanes, but automatic planning may use the extra ranks as
        // pipeline stages.
        assert!(parse(MINIMAL_JOB, &["resources.ranks=16", "parallel.plan=auto"]).is_ok());
    }
}
