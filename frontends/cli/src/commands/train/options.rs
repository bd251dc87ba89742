//! The options that `cluster train` shares with the table `train` of a pipeline's step.

use std::path::PathBuf;

use api::units::Span;
use api::{JobSpec, Name};
use clap::Args;
use python::automl::{METRICS, PROBLEMS, Training};

use crate::commands::{flow, table};
use crate::error::{CliError, Result};

/// What to predict, and how to search.
#[derive(Clone, Debug, Args)]
#[group(skip)]
pub struct Options {
    /// The column to predict.
    #[arg(long, value_name = "COLUMN")]
    pub target: Option<String>,
    /// How long it may take, such as 90s or 1h [default: 5m; with --trials, no limit].
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    pub time: Option<u64>,
    /// Try at most so many models. Without --time, the same table always gives the same result.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub trials: Option<u32>,
    /// What the target is [default: found from its values].
    #[arg(long, value_parser = PROBLEMS)]
    pub problem: Option<String>,
    /// What the search improves [default: auc for two classes, accuracy for more, r2 for a number].
    #[arg(long, value_parser = METRICS)]
    pub metric: Option<String>,
    /// For the split and the search [default: 0].
    #[arg(long, value_name = "N")]
    pub seed: Option<u32>,
    /// Columns that the model must not use, with commas. May be repeated.
    #[arg(long, value_name = "COLUMNS")]
    pub ignore: Vec<String>,
    /// Columns to use although they look like ids or leaks, with commas. May be repeated.
    #[arg(long, value_name = "COLUMNS")]
    pub keep: Vec<String>,
    /// For a flow that reads a database, its password: NAME takes its value from this shell, NAME=FILE from a file.
    #[arg(long, value_name = "NAME")]
    pub secret: Vec<String>,
    /// A table for the test. Then all other rows are used for training.
    #[arg(long, value_name = "FILE", help_heading = "The test")]
    pub test: Option<String>,
    /// The share of the rows that is kept apart for the test [default: 0.2].
    #[arg(long, value_name = "FRACTION", help_heading = "The test")]
    pub test_fraction: Option<f64>,
    /// Test on the latest rows by this column.
    #[arg(long, value_name = "COLUMN", help_heading = "The test")]
    pub split_time: Option<String>,
    /// Keep rows with the same value in this column together, such as those of one customer.
    #[arg(long, value_name = "COLUMN", help_heading = "The test")]
    pub split_group: Option<String>,
    /// Forecast the target for so many steps.
    #[arg(long, value_name = "N", help_heading = "Forecasts", value_parser = clap::value_parser!(u32).range(1..))]
    pub horizon: Option<u32>,
    /// The column with the times [default: the only column of dates].
    #[arg(long, value_name = "COLUMN", help_heading = "Forecasts")]
    pub time_column: Option<String>,
    /// The columns that tell series apart, with commas. May be repeated.
    #[arg(long, value_name = "COLUMNS", help_heading = "Forecasts")]
    pub series: Vec<String>,
    /// The time between two steps [default: found from the times].
    #[arg(long, value_name = "STEP", help_heading = "Forecasts")]
    pub frequency: Option<String>,
}

/// A plain number is seconds, so that a pipeline's parameter can stand for it.
fn seconds(text: &str) -> Result<u64, String> {
    let span = || text.parse::<Span>().map(|it| it.0.as_secs()).map_err(|it| it.to_string());
    match text.parse().or_else(|_| span())? {
        0 => Err("expected at least a second".into()),
        seconds => Ok(seconds),
    }
}

/// The absolute address of a path, whatever its first character is.
pub(super) fn address(name: &str, text: &str) -> Result<String> {
    Ok(JobSpec::of_channel(name, text)?.channel_uris().into_values().collect())
}

impl Options {
    /// The training, still without its table and its flow.
    pub(super) fn training(&self) -> Result<Training> {
        let own = self.clone();
        Ok(Training {
            test: own.test.map(|text| address("test", &text)).transpose()?,
            target: own.target,
            seconds: own.time,
            trials: own.trials,
            problem: own.problem,
            metric: own.metric,
            seed: own.seed.unwrap_or_default(),
            test_fraction: own.test_fraction,
            split_time: own.split_time,
            split_group: own.split_group,
            ignore: own.ignore,
            keep: own.keep,
            horizon: own.horizon,
            time_column: own.time_column,
            series: own.series,
            frequency: own.frequency,
            ..Training::default()
        })
    }
}

/// The keys of a step.
#[derive(Debug, Args)]
struct Step {
    #[arg(long)]
    flow: Option<PathBuf>,
    #[arg(long)]
    data: Option<String>,
    /// Other addresses for the flow's other tables, as `TABLE=URI`.
    #[arg(long, requires = "flow")]
    tables: Vec<String>,
    #[arg(long)]
    name: Name,
    #[command(flatten)]
    options: Options,
}

/// The table `train` of a pipeline's step.
pub fn step(origin: &str, keys: &toml::Table) -> Result<flow::Checked> {
    let Step { flow, data, tables, name, options } = table::options(origin, "train", keys, vec![])?;
    if flow.is_none() && (data.is_none() || options.target.is_none()) {
        return Err(CliError::usage("expected `data` and `target`, or flow = \"flow.toml\""));
    }
    let flow = flow.map(|file| flow::located(file, tables)).transpose()?;
    let data = data.map(|text| address("data", &text)).transpose()?;
    let training = Training { flow, data, ..options.training()? };
    let command = training.command(name).map_err(CliError::usage)?;
    let flow = training.flow.unwrap_or_default();
    let has_server = |keys: &python::flow::Keys| {
        keys.get("uri").and_then(|it| it.as_str()).is_some_and(python::flow::is_server)
    };
    let reads_server = flow.tables.values().any(has_server)
        || (training.data.is_none() && has_server(&flow.source));
    Ok(flow::Checked { command, secrets: flow::secrets(&flow, &options.secret)?, reads_server })
}
