//! The algorithms that a library trains: the folders of `cohort/algorithms` with a `schema.toml`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use api::JobSpec;
use api::job::{CheckpointPolicy, DeviceKind, Recovery};
use api::resources::TaskResources;
use api::schema::{
    AUTO, AlgorithmSchema, Direction, Engine, Hyperparameter, Kind, Value, channel, metric,
};
use api::spec::command::CommandSpec;
use api::spec::limit::Limit;
use serde::Deserialize;
use toml::Spanned;

/// The variable with the seed of a job.
pub const SEED_VARIABLE: &str = "COHORT_SEED";

static ALL: LazyLock<Vec<Library>> = LazyLock::new(|| {
    let read = |(path, text): (&str, &str)| {
        let folder = path.strip_suffix("/schema.toml")?;
        let file = toml::from_str(text).unwrap_or_else(|error| panic!("{path}: {error}"));
        Some(Library::new(folder, file))
    };
    crate::below("algorithms/").filter_map(read).collect()
});

/// All of them.
pub fn libraries() -> &'static [Library] {
    &ALL
}

/// One algorithm.
#[derive(Debug, PartialEq)]
pub struct Library {
    /// Its hyperparameters, channels and metrics.
    pub schema: AlgorithmSchema,
    /// The module that trains, such as `algorithms.lightgbm`.
    pub module: String,
    /// If our own algorithm has the same name: the hyperparameters that ask for the library.
    pub chosen_by: Vec<String>,
    is_for_processor: bool,
}

/// A table whose keys know their places, and so their order.
type Listed<T> = BTreeMap<Spanned<String>, T>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    name: String,
    description: String,
    request_types: Vec<String>,
    #[serde(default)]
    chosen_by: Vec<String>,
    #[serde(default)]
    is_for_processor: bool,
    hyperparameters: Listed<Rule>,
    channels: Listed<Data>,
    metrics: Listed<Measure>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Rule {
    default: Option<Value>,
    range: Option<[Value; 2]>,
    log: bool,
    options: Vec<String>,
    required: bool,
    ignored: bool,
    description: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Data {
    content_types: Vec<String>,
    description: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Measure {
    direction: Direction,
    description: String,
}

fn in_order<T, U>(listed: Listed<T>, convert: impl Fn(&str, T) -> U) -> Vec<U> {
    let mut all = Vec::from_iter(listed);
    all.sort_by_key(|(name, _)| name.span().start);
    all.into_iter().map(|(name, it)| convert(name.get_ref(), it)).collect()
}

fn hyperparameter(name: &str, rule: Rule) -> Hyperparameter {
    let Rule { default, range, log, options, required, ignored, description } = rule;
    let default = default.unwrap_or(Value::Text(options.first().cloned().unwrap_or_default()));
    let kind = match range {
        Some([Value::Integer(min), Value::Integer(max)]) => Kind::Integer { min, max },
        Some([Value::Float(min), Value::Float(max)]) => Kind::Float { min, max, log },
        Some(_) => panic!("the range of `{name}` needs two numbers of one type"),
        None if !options.is_empty() => Kind::Choice { options },
        None if matches!(default, Value::Bool(_)) => Kind::Bool,
        None => Kind::Text,
    };
    let tunable = kind != Kind::Text;
    Hyperparameter { name: name.into(), kind, default, description, tunable, required, ignored }
}

impl Library {
    fn new(folder: &str, file: File) -> Self {
        let File { name, description, request_types, chosen_by, is_for_processor, .. } = file;
        let data = |name: &str, it: Data| {
            let types = Vec::from_iter(it.content_types.iter().map(String::as_str));
            channel(name, &types, &it.description)
        };
        let schema = AlgorithmSchema {
            name,
            description,
            hyperparameters: in_order(file.hyperparameters, hyperparameter),
            channels: in_order(file.channels, data),
            metrics: in_order(file.metrics, |name, it| metric(name, it.direction, &it.description)),
            request_types,
            engine: Engine::Library,
        };
        Self { schema, module: format!("algorithms.{folder}"), chosen_by, is_for_processor }
    }

    /// The one with this name.
    pub fn named(name: &str) -> Option<&'static Self> {
        // Every job asks, and parsing all files would delay the start of those that need no library.
        let is_in =
            |(path, text): (&str, &str)| path.ends_with("/schema.toml") && text.contains(name);
        crate::below("algorithms/").find(|file| is_in(*file))?;
        ALL.iter().find(|it| it.schema.name == name)
    }

    /// The one that trains a job with this algorithm and these hyperparameters, if any does.
    pub fn chosen(name: &str, given: &BTreeMap<String, impl ToString>) -> Option<&'static Self> {
        let is_on = |name: &String| {
            let text = given.get(name).map(|it| it.to_string().to_lowercase()).unwrap_or_default();
            !["", "0", "false", AUTO].contains(&text.trim_matches('"'))
        };
        Self::named(name).filter(|it| it.chosen_by.is_empty() || it.chosen_by.iter().any(is_on))
    }

    /// The one that a command runs.
    pub fn of_command(command: &CommandSpec) -> Option<&'static Self> {
        ALL.iter().find(|it| command.module() == Some(&it.module))
    }

    /// The packages that train and serve, one in each line.
    pub fn requirements(&self) -> &'static str {
        crate::requirements(&self.module).and_then(|path| crate::file(&path)).unwrap_or_default()
    }

    /// The command that does a job, which has been resolved with its schema.
    ///
    /// # Errors
    /// If the job has a setting that would have no effect.
    pub fn command(&self, job: &JobSpec) -> Result<CommandSpec, LibraryJobError> {
        let JobSpec { algorithm, resources, stop, .. } = job;
        let has_gpu = resources.device == DeviceKind::Cuda;
        let unused = [
            ("[model]", job.model.is_some()),
            ("[checkpoint]", job.checkpoint != CheckpointPolicy::default()),
            ("[recovery]", job.recovery != Recovery::default()),
            ("stop.max_steps", stop.max_steps.is_some()),
            ("allow_skipped", job.allow_skipped),
            ("resources.device", has_gpu && self.is_for_processor),
        ];
        if let Some((key, _)) = unused.into_iter().find(|(_, is_set)| *is_set) {
            return Err(LibraryJobError::UnsupportedSetting { algorithm: algorithm.clone(), key });
        }
        let texts = job.hyperparameters.iter().map(|(name, it)| (name.clone(), it.to_string()));
        let is_set = |(name, text): &(String, String)| {
            let mut usual = self.schema.hyperparameters.iter().filter(|it| it.name == *name);
            !usual.any(|it| ["", AUTO].contains(&&**text) && it.default.to_string() == *text)
        };
        let types = job.channels.iter();
        let types = types.filter_map(|(name, it)| Some((name, it.content_type.as_ref()?)));
        let environment = [
            (SEED_VARIABLE, job.seed.to_string()),
            ("COHORT_THREADS", resources.threads_per_rank.to_string()),
            ("COHORT_CONTENT_TYPES", serde_json::json!(BTreeMap::from_iter(types)).to_string()),
        ];
        let limits = [(Limit::Running, stop.max_time), (Limit::Queued, stop.max_wait)];
        let mut tags = job.tags.clone();
        tags.entry("algorithm".into()).or_insert_with(|| algorithm.clone());
        Ok(CommandSpec {
            experiment: job.experiment.clone(),
            ranks: resources.ranks,
            limits: limits.into_iter().filter_map(|(limit, span)| Some((limit, span?))).collect(),
            channels: job.channel_uris(),
            selections: job.selections(),
            sagemaker: true,
            hyperparameters: Some(texts.filter(is_set).collect()),
            rules: job.rules.clone(),
            queue: job.queue.clone(),
            resources: TaskResources { cpus: None, memory: resources.memory, gpus: has_gpu.into() },
            tags,
            environment: environment.map(|(name, value)| (name.to_owned(), value)).into(),
            origin: job.origin.clone(),
            ..CommandSpec::of_module(job.name.clone(), &self.module, [""; 0])
        })
    }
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
}

api::error_into_message!(LibraryJobError);
