//! The job that takes a raw table to a model. The command line, pipelines and the console all start this command.

mod error;

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use api::Name;
use api::job::{Elastic, Ranks};
use api::records::{WorkerState, WorkerView};
use api::resources::{Instance, InstanceSize};
use api::spec::command::CommandSpec;
use api::units::ByteSize;
use serde_json::json;

pub use self::error::TrainingOptionsError;
use crate::SEED_VARIABLE;
use crate::flow::{self, Flow};

/// The name of the algorithm.
pub const ALGORITHM: &str = "automl";
/// The module that trains.
pub const MODULE: &str = "algorithms.automl";
/// The file with the result, in the output folder and in the model.
pub const REPORT_FILE: &str = "report.json";
/// The file with the flow, in the same places.
pub const FLOW_FILE: &str = "flow.toml";
/// The seconds of a job that has neither a time nor a number of trials.
pub const SECONDS_DEFAULT: u64 = 300;
/// The values of `problem`.
pub const PROBLEMS: [&str; 5] = ["auto", "classification", "binary", "multiclass", "regression"];
/// The values of `metric`.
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
/// Why a pipeline does not deploy a model, with the placeholders of `pipeline.toml`.
pub const NOT_DEPLOYED: &str = "{steps.register.model} is not deployed: its test score is {steps.train.metrics.score}, and the \
    baseline's {steps.train.metrics.baseline}. Its gain of {steps.train.metrics.gain} is below min_gain = \
    {parameters.min_gain}; a run with min_gain=-1 deploys any model";
const TRAIN: &str = "train";
const TEST: &str = "test";

/// What to train. The job has a default for whatever is absent. Addresses are absolute.
#[derive(Clone, Debug, Default)]
pub struct Training {
    /// The raw table. With a flow, it replaces the flow's source.
    pub data: Option<String>,
    /// Raw rows for the test. Then none of `data` are held out.
    pub test: Option<String>,
    /// The column to predict; absent: that of the flow.
    pub target: Option<String>,
    /// How the table is prepared; absent: the job drafts a flow.
    pub flow: Option<Flow>,
    /// The `uri` in the drafted flow.
    pub source: Option<String>,
    /// For the job's process; absent: no limit with `trials`, else [`SECONDS_DEFAULT`].
    pub seconds: Option<u64>,
    /// Most candidates.
    pub trials: Option<u32>,
    /// One of [`PROBLEMS`].
    pub problem: Option<String>,
    /// One of [`METRICS`].
    pub metric: Option<String>,
    /// For all that is random.
    pub seed: u32,
    /// For a drafted flow: the share of the rows that is held out.
    pub test_fraction: Option<f64>,
    /// For a drafted flow: the latest rows by this column are held out.
    pub split_time: Option<String>,
    /// For a drafted flow: rows with the same value in this column stay together.
    pub split_group: Option<String>,
    /// For a drafted flow: the columns to drop.
    pub ignore: Vec<String>,
    /// For a drafted flow: the columns to keep although they look like ids or leaks.
    pub keep: Vec<String>,
    /// The steps of a forecast.
    pub horizon: Option<u32>,
    /// For a forecast: the column with the times.
    pub time_column: Option<String>,
    /// For a forecast: the columns that tell series apart.
    pub series: Vec<String>,
    /// For a forecast: the time between two steps.
    pub frequency: Option<String>,
    /// It only checks the table, and writes the flow and the start of the report.
    pub is_draft: bool,
}

impl Training {
    /// The command, with one process. [`spread`] gives it all workers.
    ///
    /// # Errors
    /// If the table or the target is missing, or if an option would have no effect.
    pub fn command(&self, name: Name) -> Result<CommandSpec, TrainingOptionsError> {
        self.check()?;
        let (mut channels, mut hyperparameters) = (BTreeMap::new(), self.hyperparameters());
        channels.extend(self.data.clone().map(|uri| (TRAIN.to_owned(), uri)));
        if let Some(mut flow) = self.flow.clone() {
            flow.source.extend(self.data.clone().map(|uri| ("uri".to_owned(), uri.into())));
            flow.target = flow.target.or_else(|| self.target.clone());
            let mut alone = flow.command(name.clone(), None)?;
            channels = alone.channels;
            let main = channels.remove(flow::SOURCE);
            channels.extend(main.map(|uri| (TRAIN.to_owned(), uri)));
            let plain = alone.environment.remove(flow::VARIABLE);
            hyperparameters.extend(plain.map(|json| ("flow".to_owned(), json)));
        }
        channels.extend(self.test.clone().map(|uri| (TEST.to_owned(), uri)));
        Ok(CommandSpec {
            channels,
            sagemaker: true,
            hyperparameters: Some(hyperparameters),
            tags: [("algorithm".to_owned(), ALGORITHM.to_owned())].into(),
            environment: [(SEED_VARIABLE.to_owned(), self.seed.to_string())].into(),
            ..CommandSpec::of_module(name, MODULE, [""; 0])
        })
    }

    /// The least value of the job's metric `gain` with which a pipeline deploys the model.
    pub fn min_gain(&self) -> f64 {
        // The naive forecast is often the best, and the test of an equal one can be a little worse.
        if self.horizon.is_some() { -0.1 } else { 0.01 }
    }

    fn check(&self) -> Result<(), TrainingOptionsError> {
        let first = |all: &[(&'static str, bool)]| all.iter().find(|it| it.1).map(|it| it.0);
        let splitting = first(&[
            ("test-fraction", self.test_fraction.is_some()),
            ("split-time", self.split_time.is_some()),
            ("split-group", self.split_group.is_some()),
        ]);
        let dropping =
            first(&[("ignore", !self.ignore.is_empty()), ("keep", !self.keep.is_empty())]);
        let forecasting = first(&[
            ("time-column", self.time_column.is_some()),
            ("series", !self.series.is_empty()),
            ("frequency", self.frequency.is_some()),
        ]);
        if let Some(option) = forecasting.filter(|_| self.horizon.is_none()) {
            return Err(TrainingOptionsError::MissingHorizon { option });
        }
        if let Some(option) = splitting.filter(|_| self.horizon.is_some()) {
            return Err(TrainingOptionsError::SplitWithForecast { option });
        }
        if self.test.is_some() && self.test_fraction.is_some() {
            return Err(TrainingOptionsError::TestFractionWithTestTable);
        }
        let target = self.flow.as_ref().and_then(|flow| flow.target.as_ref());
        match (target, &self.target) {
            (None, None) => return Err(TrainingOptionsError::MissingTarget),
            (Some(own), Some(given)) if own != given => {
                let (own, given) = (own.escape_debug(), given.escape_debug());
                return Err(TrainingOptionsError::TargetMismatch {
                    flow_target: own.to_string(),
                    requested: given.to_string(),
                });
            }
            _ => {}
        }
        let Some(flow) = &self.flow else {
            return self.data.as_ref().map(drop).ok_or(TrainingOptionsError::MissingData);
        };
        if let Some(option) = splitting.or(dropping) {
            return Err(TrainingOptionsError::OptionWithFlow { option });
        }
        match [TRAIN, TEST].into_iter().find(|name| flow.tables.contains_key(*name)) {
            Some(name) => Err(TrainingOptionsError::ReservedTableName { name }),
            None => Ok(()),
        }
    }

    fn hyperparameters(&self) -> BTreeMap<String, String> {
        // The job takes the quotes off a value that is a text in JSON.
        let text = |given: &Option<String>| {
            let is_quoted = |text: &str| text.trim_start().starts_with('"');
            given.as_ref().map(|it| if is_quoted(it) { json!(it).to_string() } else { it.clone() })
        };
        let list = |all: &[String]| (!all.is_empty()).then(|| json!(all).to_string());
        let usual = if self.trials.is_some() { 0 } else { SECONDS_DEFAULT };
        let all = [
            ("target", text(&self.target).filter(|_| self.flow.is_none())),
            ("source", text(&self.source)),
            ("time", Some(self.seconds.unwrap_or(usual).to_string())),
            ("trials", self.trials.map(|it| it.to_string())),
            ("problem", self.problem.clone()),
            ("metric", self.metric.clone()),
            ("test_fraction", self.test_fraction.map(|it| it.to_string())),
            ("split_time", text(&self.split_time)),
            ("split_group", text(&self.split_group)),
            ("ignore", list(&self.ignore)),
            ("keep", list(&self.keep)),
            ("horizon", self.horizon.map(|it| it.to_string())),
            ("time_column", text(&self.time_column)),
            ("series_columns", list(&self.series)),
            ("frequency", text(&self.frequency)),
            ("draft_only", self.is_draft.then(|| "true".to_owned())),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
    }
}

/// Lets a command use all cores of these workers, with as few processes as possible, because each holds the table.
///
/// It starts as soon as one slot is free, and reserves no cores. What the workers do at the moment has no effect on the
/// result, so a pipeline's cache stays valid.
pub fn spread(command: &mut CommandSpec, workers: &[WorkerView]) {
    let is_usable = |it: &&WorkerView| {
        it.slots > 0 && matches!(it.state, WorkerState::Attached | WorkerState::Checking)
    };
    let workers = Vec::from_iter(workers.iter().filter(is_usable));
    let cores = |worker: &WorkerView| worker.resources.cpus.max(1);
    let Some(cpus) = workers.iter().map(|it| cores(it)).min().and_then(NonZeroU32::new) else {
        return;
    };
    // A larger host gets several processes.
    let ranks = workers.iter().map(|it| (cores(it) / cpus).min(it.slots)).sum();
    if let Some(max) = NonZeroU32::new(ranks).filter(|it| it.get() > 1) {
        command.ranks = Ranks::Elastic(Elastic { min: NonZeroU32::MIN, max });
        // Without it, the leader puts all processes on one worker.
        let size = InstanceSize { cpus, memory: ByteSize(0), gpus: 0, accelerator: None };
        command.instance = Some(Instance { name: "worker".into(), size });
    }
    // Each worker of `cluster up` reports all cores of the machine.
    let beside = |one: &&WorkerView| workers.iter().filter(|it| it.host == one.host).count() as u32;
    if let Some(sharing) = workers.iter().map(beside).max().filter(|it| *it > 1) {
        let threads = cpus.get().div_ceil(sharing);
        command.environment.insert("COHORT_THREADS".into(), threads.to_string());
    }
}
