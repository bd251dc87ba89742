//! Algorithms implemented by a Python library. Each is a folder in `cohort/algorithms` with a
//! `schema.toml`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use api::JobSpec;
use api::job::{
    CheckpointPolicy, DeviceKind, RecoveryPolicy, changes_only_encoding, content_type_override,
};
use api::resources::TaskResources;
use api::schema::{
    AUTO, AlgorithmSchema, Engine, Hyperparameter, HyperparameterKind, HyperparameterValue,
    MetricDirection, channel, metric,
};
use api::spec::command::CommandSpec;
pub use api::spec::command::DATA_FILES_VARIABLE;
use api::spec::limit::TimeLimit;
use serde::Deserialize;
use toml::Spanned;

/// The environment variable that holds a job's seed.
pub const SEED_VARIABLE: &str = "COHORT_SEED";
/// The module that trains with XGBoost.
pub const XGBOOST_MODULE: &str = "algorithms.xgboost";
/// The module name that selects XGBoost's build for CUDA 13.
pub const GPU_XGBOOST_MODULE: &str = "algorithms.xgboost.gpu";
/// The environment variable that holds the content types of a job's channels, as a JSON object.
pub(crate) const CONTENT_TYPES_VARIABLE: &str = "COHORT_CONTENT_TYPES";

static LIBRARY_ALGORITHMS: LazyLock<Vec<LibraryAlgorithm>> = LazyLock::new(|| {
    let parse_schema = |(path, text): (&str, &str)| {
        let folder = path.strip_suffix("/schema.toml")?;
        let file = toml::from_str(text).unwrap_or_else(|error| panic!("{path}: {error}"));
        Some(LibraryAlgorithm::new(folder, file))
    };
    crate::files_under("algorithms/").filter_map(parse_schema).collect()
});

/// Returns all library algorithms.
pub fn libraries() -> &'static [LibraryAlgorithm] {
    &LIBRARY_ALGORITHMS
}

/// An algorithm implemented by a Python library.
#[derive(Debug, PartialEq)]
pub struct LibraryAlgorithm {
    /// The algorithm's hyperparameters, channels and metrics.
    pub schema: AlgorithmSchema,
    /// The Python training module, such as `algorithms.lightgbm`.
    pub module: String,
    /// The hyperparameters that select this library over a built-in algorithm of the same name.
    pub chosen_by: Vec<String>,
    /// Whether each instance reads only its share of a large table. Workers then mount the
    /// channels instead of downloading them.
    pub partitions_tables: bool,
    is_cpu_only: bool,
}

/// A TOML table whose keys carry their source positions, so the file order can be restored.
type SpannedTable<T> = BTreeMap<Spanned<String>, T>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SchemaFile {
    name: String,
    description: String,
    request_types: Vec<String>,
    #[serde(default)]
    chosen_by: Vec<String>,
    #[serde(default)]
    partitions_tables: bool,
    #[serde(default)]
    #[serde(rename = "is_for_processor")]
    is_cpu_only: bool,
    hyperparameters: SpannedTable<HyperparameterEntry>,
    channels: SpannedTable<ChannelEntry>,
    metrics: SpannedTable<MetricEntry>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct HyperparameterEntry {
    default: Option<HyperparameterValue>,
    range: Option<[HyperparameterValue; 2]>,
    log: bool,
    options: Vec<String>,
    required: bool,
    ignored: bool,
    description: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ChannelEntry {
    content_types: Vec<String>,
    description: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MetricEntry {
    direction: MetricDirection,
    description: String,
}

fn convert_in_file_order<T, U>(table: SpannedTable<T>, convert: impl Fn(&str, T) -> U) -> Vec<U> {
    let mut entries = Vec::from_iter(table);
    entries.sort_by_key(|(name, _)| name.span().start);
    entries.into_iter().map(|(name, entry)| convert(name.get_ref(), entry)).collect()
}

fn convert_hyperparameter(name: &str, entry: HyperparameterEntry) -> Hyperparameter {
    let HyperparameterEntry { default, range, log, options, required, ignored, description } =
        entry;
    let default =
        default.unwrap_or(HyperparameterValue::Text(options.first().cloned().unwrap_or_default()));
    let kind = match range {
        Some([HyperparameterValue::Integer(min), HyperparameterValue::Integer(max)]) => {
            HyperparameterKind::Integer { min, max }
        }
        Some([HyperparameterValue::Float(min), HyperparameterValue::Float(max)]) => {
            HyperparameterKind::Float { min, max, log }
        }
        Some(_) => panic!("the range of `{name}` needs two numbers of one type"),
        None if !options.is_empty() => HyperparameterKind::Choice { options },
        None if matches!(default, HyperparameterValue::Bool(_)) => HyperparameterKind::Bool,
        None => HyperparameterKind::Text,
    };

    let tunable = kind != HyperparameterKind::Text;
    Hyperparameter { name: name.into(), kind, default, description, tunable, required, ignored }
}

impl LibraryAlgorithm {
    fn new(folder: &str, file: SchemaFile) -> Self {
        let SchemaFile { name, description, request_types, chosen_by, is_cpu_only, .. } = file;
        let convert_channel = |name: &str, entry: ChannelEntry| {
            let content_types = Vec::from_iter(entry.content_types.iter().map(String::as_str));
            channel(name, &content_types, &entry.description)
        };

        let schema = AlgorithmSchema {
            name,
            description,
            hyperparameters: convert_in_file_order(file.hyperparameters, convert_hyperparameter),
            channels: convert_in_file_order(file.channels, convert_channel),
            metrics: convert_in_file_order(file.metrics, |name, entry| {
                metric(name, entry.direction, &entry.description)
            }),
            request_types,
            engine: Engine::Library,
        };
        Self {
            schema,
            module: format!("algorithms.{folder}"),
            chosen_by,
            partitions_tables: file.partitions_tables,
            is_cpu_only,
        }
    }

    /// Returns the algorithm with this name.
    pub fn find_by_name(name: &str) -> Option<&'static Self> {
        // Every job calls this function, so search the raw schema text first. Jobs that use no
        // library then avoid parsing all schemas at startup.
        let mentions_name =
            |(path, text): (&str, &str)| path.ends_with("/schema.toml") && text.contains(name);
        crate::files_under("algorithms/").find(|file| mentions_name(*file))?;
        LIBRARY_ALGORITHMS.iter().find(|it| it.schema.name == name)
    }

    /// Returns the library, if any, that trains a job with this algorithm name and these
    /// hyperparameters.
    pub fn select_for_job(
        name: &str,
        hyperparameters: &BTreeMap<String, impl ToString>,
    ) -> Option<&'static Self> {
        let is_enabled = |name: &String| {
            let text = hyperparameters
                .get(name)
                .map(|it| it.to_string().to_lowercase())
                .unwrap_or_default();
            !["", "0", "false", AUTO].contains(&text.trim_matches('"'))
        };
        Self::find_by_name(name)
            .filter(|it| it.chosen_by.is_empty() || it.chosen_by.iter().any(is_enabled))
    }

    /// Returns the algorithm that a command runs.
    pub fn from_command(command: &CommandSpec) -> Option<&'static Self> {
        LIBRARY_ALGORITHMS.iter().find(|it| command.module() == Some(&it.module))
    }

    /// Returns whether the library can train on a GPU.
    pub fn can_use_gpu(&self) -> bool {
        !self.is_cpu_only
    }

    /// Returns the packages needed for training and serving, one per line.
    pub fn requirements(&self) -> &'static str {
        crate::requirements_path(&self.module)
            .and_then(|path| crate::file(&path))
            .unwrap_or_default()
    }

    /// Builds the command for a job that has already been resolved against the schema.
    ///
    /// # Errors
    /// If the job has a setting that would have no effect.
    pub fn build_command(&self, job: &JobSpec) -> Result<CommandSpec, LibraryJobError> {
        let JobSpec { algorithm, resources, stop, .. } = job;
        let has_gpu = resources.device == DeviceKind::Cuda;
        let unsupported_settings = [
            ("[model]", job.model.is_some()),
            ("[checkpoint]", job.checkpoint != CheckpointPolicy::default()),
            ("[output]", job.output.requests_shards()),
            ("[recovery]", job.recovery != RecoveryPolicy::default()),
            ("stop.max_steps", stop.max_steps.is_some()),
            ("allow_skipped", job.allow_skipped),
            ("resources.device", has_gpu && self.is_cpu_only),
        ];
        if let Some((key, _)) = unsupported_settings.into_iter().find(|(_, is_set)| *is_set) {
            return Err(LibraryJobError::UnsupportedSetting { algorithm: algorithm.clone(), key });
        }

        let hyperparameter_strings =
            job.hyperparameters.iter().map(|(name, value)| (name.clone(), value.to_string()));
        // Omit hyperparameters that are still at an empty or `auto` default.
        let should_pass = |(name, text): &(String, String)| {
            let mut definitions = self.schema.hyperparameters.iter().filter(|it| it.name == *name);
            !definitions.any(|it| ["", AUTO].contains(&&**text) && it.default.to_string() == *text)
        };

        let content_types = job.channels.iter();
        let content_types = content_types
            .filter_map(|(name, channel_spec)| Some((name, channel_spec.content_type.as_ref()?)));
        let environment = [
            (SEED_VARIABLE, job.seed.to_string()),
            (DATA_FILES_VARIABLE, "dataset".to_owned()),
            ("COHORT_THREADS", resources.threads_per_rank.to_string()),
            (
                CONTENT_TYPES_VARIABLE,
                serde_json::json!(BTreeMap::from_iter(content_types)).to_string(),
            ),
        ];

        let limits = [(TimeLimit::Running, stop.max_time), (TimeLimit::Queued, stop.max_wait)];
        let mut tags = job.tags.clone();
        tags.entry("algorithm".into()).or_insert_with(|| algorithm.clone());

        Ok(CommandSpec {
            experiment: job.experiment.clone(),
            ranks: resources.ranks,
            limits: limits
                .into_iter()
                .filter_map(|(limit, duration)| Some((limit, duration?)))
                .collect(),
            channels: job.channel_uris(),
            selections: job.selections(),
            streamed_channels: job.streamed_channels().cloned().collect(),
            sagemaker: true,
            hyperparameters: Some(hyperparameter_strings.filter(should_pass).collect()),
            rules: job.rules.clone(),
            queue: job.queue.clone(),
            resources: TaskResources { cpus: None, memory: resources.memory, gpus: has_gpu.into() },
            tags,
            environment: environment.map(|(name, value)| (name.to_owned(), value)).into(),
            origin: job.origin.clone(),
            ..CommandSpec::from_module(job.name.clone(), &self.module, [""; 0])
        })
    }
}

/// Applies `--set` to the command of a library's job that is being resumed.
///
/// # Errors
/// If an override changes anything but the encoding of a channel.
pub fn change_encodings(
    command: &mut CommandSpec,
    overrides: &[String],
) -> Result<(), LibraryJobError> {
    let json = command.environment.get(CONTENT_TYPES_VARIABLE);
    let mut content_types: BTreeMap<String, String> =
        json.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default();

    for text in overrides {
        let change = content_type_override(text).filter(|&(name, new)| {
            let old = content_types.get(name).map(String::as_str);
            command.channels.contains_key(name) && changes_only_encoding(old, new)
        });
        let (name, content_type) =
            change.ok_or_else(|| LibraryJobError::UnsupportedChange { text: text.clone() })?;
        content_types.insert(name.to_owned(), content_type.to_owned());
    }

    let json = serde_json::json!(content_types).to_string();
    command.environment.insert(CONTENT_TYPES_VARIABLE.to_owned(), json);
    Ok(())
}

/// A job cannot run with an algorithm of a Python library.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum LibraryJobError {
    /// The job has a setting that the algorithm does not use.
    #[error(
        "`{algorithm}` does not use {key}: remove it. `cluster algorithms {algorithm}` lists \
         its channels and hyperparameters"
    )]
    UnsupportedSetting {
        /// The algorithm's name.
        algorithm: String,
        /// The setting.
        key: &'static str,
    },
    /// A resumed job would change more than an encoding or a header setting.
    #[error(
        "--set {text}: only the `sheet`, `header` and `charset` in channels.NAME.content_type can \
         change when this job is resumed; submit a new job instead"
    )]
    UnsupportedChange {
        /// The override.
        text: String,
    },
}

api::error_into_message!(LibraryJobError);
