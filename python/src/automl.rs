//! Builds the command that runs an AutoML job, which trains a model from a raw table. The CLI,
//! pipelines and the console all use it.
//!
//! A flow is the list of steps that prepare the table. If the user supplies none, the job generates
//! one from the data, which is called drafting.

mod error;

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use api::Name;
use api::job::{ElasticRange, RankCount};
use api::records::{WorkerState, WorkerView};
use api::resources::{InstanceSize, InstanceType};
use api::spec::command::CommandSpec;
use api::units::ByteSize;
use serde_json::json;

pub use self::error::TrainingOptionsError;
use crate::SEED_VARIABLE;
use crate::flow::{self, Flow};
use crate::library::{CONTENT_TYPES_VARIABLE, DATA_FILES_VARIABLE};

/// The name of the algorithm.
pub const ALGORITHM: &str = "automl";
/// The Python module that runs the training.
pub const MODULE: &str = "algorithms.automl";
/// The report file, written to both the output folder and the model.
pub const REPORT_FILE: &str = "report.json";
/// The flow file, written to both the output folder and the model.
pub const FLOW_FILE: &str = "flow.toml";
/// The time limit of a job that specifies neither a time nor a number of trials.
pub const DEFAULT_TIME_LIMIT_SECONDS: u64 = 300;
/// The valid values of `problem`.
pub const PROBLEM_TYPES: [&str; 5] =
    ["auto", "classification", "binary", "multiclass", "regression"];
/// The valid values of `metric`.
pub const METRICS: [&str; 12] = [
    "auto",
    "auc",
    "accuracy",
    "balanced_accuracy",
    "f1",
    "precision",
    "recall",
    "log_loss",
    "r2",
    "rmse",
    "mse",
    "mae",
];
/// Explains why a pipeline did not deploy a model. The placeholders are those of `pipeline.toml`.
pub const NOT_DEPLOYED_MESSAGE: &str = "{steps.register.model} is not deployed: the gain that its check confirms, \
    {steps.train.metrics.checked_gain}, is below min_gain = {parameters.min_gain}. If it failed the check, \
    the training's warning gives the reason; a run with min_gain=-1 deploys any model";
const TRAIN_CHANNEL: &str = "train";
const TEST_CHANNEL: &str = "test";

/// The options of an AutoML job. Unset options use the job's defaults. URIs must be absolute.
#[derive(Clone, Debug, Default)]
pub struct AutoMlRequest {
    /// The raw table. Overrides the flow's source if there is a flow.
    pub data_uri: Option<String>,
    /// A raw test table. If set, no rows of `data_uri` are held out.
    pub test_uri: Option<String>,
    /// The encoding of the raw table and the test table. Overrides that of the flow's source.
    pub encoding: Option<String>,
    /// The sheet of the raw table and the test table. Overrides that of the flow's source.
    pub sheet: Option<String>,
    /// The column to predict. Defaults to the flow's target.
    pub target: Option<String>,
    /// The steps that prepare the table. If unset, the job drafts a flow.
    pub flow: Option<Flow>,
    /// The `uri` in the drafted flow.
    pub source_uri: Option<String>,
    /// The time limit of the job's process. Defaults to no limit if `max_trials` is set, and to
    /// [`DEFAULT_TIME_LIMIT_SECONDS`] otherwise.
    pub time_limit_seconds: Option<u64>,
    /// The maximum number of candidate models.
    pub max_trials: Option<u32>,
    /// The problem type, from [`PROBLEM_TYPES`].
    pub problem: Option<String>,
    /// The metric to optimize, from [`METRICS`].
    pub metric: Option<String>,
    /// For two classes: the one that precision, recall and F1 describe. Defaults to the rarer one.
    pub positive_class: Option<String>,
    /// The column with the weight of each row.
    pub weight_column: Option<String>,
    /// The seed for all random choices.
    pub seed: u32,
    /// For a drafted flow: the fraction of rows to hold out.
    pub test_fraction: Option<f64>,
    /// For a drafted flow: the latest rows by this column are held out.
    pub split_time: Option<String>,
    /// For a drafted flow: rows with the same value in this column stay together.
    pub split_group: Option<String>,
    /// For a drafted flow: the columns to drop.
    pub ignore_columns: Vec<String>,
    /// For a drafted flow: the columns to keep although they look like ids or leaks.
    pub keep_columns: Vec<String>,
    /// The number of time steps to forecast.
    pub horizon: Option<u32>,
    /// For a forecast: the timestamp column.
    pub time_column: Option<String>,
    /// For a forecast: the columns that identify a series.
    pub series_columns: Vec<String>,
    /// For a forecast: the time between two steps.
    pub frequency: Option<String>,
    /// For a forecast: the columns whose future values are known, such as prices and holidays.
    pub known_columns: Vec<String>,
    /// Whether the job only checks the table and writes the flow and the first part of the report.
    pub draft_only: bool,
}

impl AutoMlRequest {
    /// Builds a single-process command. Use [`spread_across_workers`] to run it on all workers.
    ///
    /// # Errors
    /// If the table or the target is missing, or if an option would have no effect.
    pub fn build_command(&self, name: Name) -> Result<CommandSpec, TrainingOptionsError> {
        self.validate()?;

        let mut channels = BTreeMap::new();
        let mut hyperparameters = self.hyperparameters();
        channels.extend(self.data_uri.clone().map(|uri| (TRAIN_CHANNEL.to_owned(), uri)));
        let mut flow = self.flow.clone();
        if let Some(flow) = &mut flow {
            flow.source.extend(self.data_uri.clone().map(|uri| ("uri".to_owned(), uri.into())));
            flow.target = flow.target.take().or_else(|| self.target.clone());
            let mut flow_command = flow.build_command(name.clone(), None)?;
            channels = flow_command.channels;
            let main_table_uri = channels.remove(flow::SOURCE_CHANNEL);
            channels.extend(main_table_uri.map(|uri| (TRAIN_CHANNEL.to_owned(), uri)));
            let flow_json = flow_command.environment.remove(flow::FLOW_VARIABLE);
            hyperparameters.extend(flow_json.map(|json| ("flow".to_owned(), json)));
        }
        channels.extend(self.test_uri.clone().map(|uri| (TEST_CHANNEL.to_owned(), uri)));

        let mut command = CommandSpec {
            channels,
            sagemaker: true,
            hyperparameters: Some(hyperparameters),
            tags: [("algorithm".to_owned(), ALGORITHM.to_owned())].into(),
            environment: [
                (SEED_VARIABLE.to_owned(), self.seed.to_string()),
                (DATA_FILES_VARIABLE.to_owned(), "dataset".to_owned()),
            ]
            .into(),
            ..CommandSpec::from_module(name, MODULE, [""; 0])
        };
        let charset = self.encoding.iter().map(|name| format!("; charset={name}"));
        let sheet = self.sheet.iter().map(|name| format!("; sheet={name}"));
        let parameters: String = charset.chain(sheet).collect();
        if !parameters.is_empty() {
            // The job reads only the parameters, and detects the format itself.
            let content_type = format!("text/csv{parameters}");
            let content_types =
                BTreeMap::from([(TRAIN_CHANNEL, &content_type), (TEST_CHANNEL, &content_type)]);
            let content_types = json!(content_types).to_string();
            command.environment.insert(CONTENT_TYPES_VARIABLE.to_owned(), content_types);
        }
        if let Some(flow) = flow {
            flow.add_source_clients(&mut command);
        }
        Ok(command)
    }

    /// Returns the minimum `gain` (the improvement over the baseline) at which a pipeline deploys
    /// the model.
    pub fn min_gain(&self) -> f64 {
        // Forecasts may have a slightly negative gain. Their baseline, the naive forecast, is often
        // the best possible, and an equally good model can score slightly worse on the test set.
        if self.horizon.is_some() { -0.1 } else { 0.01 }
    }

    fn validate(&self) -> Result<(), TrainingOptionsError> {
        let first_set_option =
            |options: &[(&'static str, bool)]| options.iter().find(|it| it.1).map(|it| it.0);
        let split_option = first_set_option(&[
            ("test-fraction", self.test_fraction.is_some()),
            ("split-time", self.split_time.is_some()),
            ("split-group", self.split_group.is_some()),
        ]);
        let column_option = first_set_option(&[
            ("ignore", !self.ignore_columns.is_empty()),
            ("keep", !self.keep_columns.is_empty()),
        ]);
        let forecast_option = first_set_option(&[
            ("time-column", self.time_column.is_some()),
            ("series", !self.series_columns.is_empty()),
            ("frequency", self.frequency.is_some()),
            ("known", !self.known_columns.is_empty()),
        ]);
        let table_option = first_set_option(&[
            ("positive", self.positive_class.is_some()),
            ("weight", self.weight_column.is_some()),
        ]);

        if let Some(option) = forecast_option.filter(|_| self.horizon.is_none()) {
            return Err(TrainingOptionsError::MissingHorizon { option });
        }
        if let Some(option) = split_option.filter(|_| self.horizon.is_some()) {
            return Err(TrainingOptionsError::SplitWithForecast { option });
        }
        if let Some(option) = table_option.filter(|_| self.horizon.is_some()) {
            return Err(TrainingOptionsError::OptionWithForecast { option });
        }
        if self.test_uri.is_some() && self.test_fraction.is_some() {
            return Err(TrainingOptionsError::TestFractionWithTestTable);
        }

        let flow_target = self.flow.as_ref().and_then(|flow| flow.target.as_ref());
        match (flow_target, &self.target) {
            (None, None) => return Err(TrainingOptionsError::MissingTarget),
            (Some(existing_target), Some(requested_target))
                if existing_target != requested_target =>
            {
                let existing_target = existing_target.escape_debug();
                let requested_target = requested_target.escape_debug();
                return Err(TrainingOptionsError::TargetMismatch {
                    flow_target: existing_target.to_string(),
                    requested: requested_target.to_string(),
                });
            }
            _ => {}
        }

        let Some(flow) = &self.flow else {
            return self.data_uri.as_ref().map(drop).ok_or(TrainingOptionsError::MissingData);
        };
        if let Some(option) = split_option.or(column_option) {
            return Err(TrainingOptionsError::OptionWithFlow { option });
        }

        match [TRAIN_CHANNEL, TEST_CHANNEL].into_iter().find(|name| flow.tables.contains_key(*name))
        {
            Some(name) => Err(TrainingOptionsError::ReservedTableName { name }),
            None => Ok(()),
        }
    }

    fn hyperparameters(&self) -> BTreeMap<String, String> {
        // The job unquotes values that are JSON strings, so a value that starts with a quote must
        // be encoded.
        let encode_string = |value: &Option<String>| {
            let is_quoted = |text: &str| text.trim_start().starts_with('"');
            value.as_ref().map(|it| if is_quoted(it) { json!(it).to_string() } else { it.clone() })
        };
        let encode_list = |items: &[String]| (!items.is_empty()).then(|| json!(items).to_string());

        // 0 means no time limit.
        let default_seconds =
            if self.max_trials.is_some() { 0 } else { DEFAULT_TIME_LIMIT_SECONDS };
        let entries = [
            ("target", encode_string(&self.target).filter(|_| self.flow.is_none())),
            ("source", encode_string(&self.source_uri)),
            ("time", Some(self.time_limit_seconds.unwrap_or(default_seconds).to_string())),
            ("trials", self.max_trials.map(|it| it.to_string())),
            ("problem", self.problem.clone()),
            ("metric", self.metric.clone()),
            ("positive", encode_string(&self.positive_class)),
            ("weight", encode_string(&self.weight_column)),
            ("test_fraction", self.test_fraction.map(|it| it.to_string())),
            ("split_time", encode_string(&self.split_time)),
            ("split_group", encode_string(&self.split_group)),
            ("ignore", encode_list(&self.ignore_columns)),
            ("keep", encode_list(&self.keep_columns)),
            ("horizon", self.horizon.map(|it| it.to_string())),
            ("time_column", encode_string(&self.time_column)),
            ("series_columns", encode_list(&self.series_columns)),
            ("frequency", encode_string(&self.frequency)),
            ("known", encode_list(&self.known_columns)),
            ("draft_only", self.draft_only.then(|| "true".to_owned())),
        ];
        entries.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
    }
}

/// Configures a command to use all cores of these workers. Each process holds the whole table, so
/// the command uses as few processes as possible.
///
/// The command starts as soon as one worker has a free slot, and reserves no cores. Its settings
/// ignore the workers' current load, because a command that changed between runs would miss the
/// pipeline cache.
pub fn spread_across_workers(command: &mut CommandSpec, workers: &[WorkerView]) {
    let is_usable = |worker: &&WorkerView| {
        worker.slots > 0 && matches!(worker.state, WorkerState::Attached | WorkerState::Checking)
    };
    let workers = Vec::from_iter(workers.iter().filter(is_usable));
    let core_count = |worker: &WorkerView| worker.resources.cpus.max(1);
    let Some(cpus) = workers.iter().map(|it| core_count(it)).min().and_then(NonZeroU32::new) else {
        return;
    };

    // A larger host gets several processes.
    let ranks = workers.iter().map(|it| (core_count(it) / cpus).min(it.slots)).sum();
    if let Some(max_ranks) = NonZeroU32::new(ranks).filter(|it| it.get() > 1) {
        command.ranks = RankCount::Elastic(ElasticRange { min: NonZeroU32::MIN, max: max_ranks });
        // Without an instance size, the leader would place all processes on one worker.
        let size = InstanceSize { cpus, memory: ByteSize(0), gpus: 0, accelerator: None };
        command.instance = Some(InstanceType { name: "worker".into(), size });
    }

    // Each worker started by `cluster up` reports all of the machine's cores, so workers on one
    // host must share them.
    let workers_on_same_host =
        |worker: &&WorkerView| workers.iter().filter(|it| it.host == worker.host).count() as u32;
    if let Some(workers_per_host) =
        workers.iter().map(workers_on_same_host).max().filter(|it| *it > 1)
    {
        let threads = cpus.get().div_ceil(workers_per_host);
        command.environment.insert("COHORT_THREADS".into(), threads.to_string());
    }
}
